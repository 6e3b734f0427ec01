"""Machines that a topology file describes by their RAM and GPU."""

import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core.config import Profile, parse_profile
from meshmoe.core.errors import ConfigError
from meshmoe.library.choosing import outline_of
from meshmoe.library.recommended import recommended_model
from meshmoe.memory.division import divide_memory
from meshmoe.memory.needs import ModelNeeds
from meshmoe.planning.gpu_models import parse_gpu
from meshmoe.planning.machines import describe, offer_of
from meshmoe.planning.topology import TopologyNode, parse_topology
from meshmoe.state.paths import read_data_file

GB = 10**9
GIB = 1 << 30
NEEDS = ModelNeeds(2 * GB, 60 * GB, 13 * 10**6, 60 * GB)


def described(needs=NEEDS, **keys):
    text = "[nodes.pc]\n" + "".join(f'{key} = "{value}"\n' for key, value in keys.items())
    node = parse_topology(text, "home.toml").nodes["pc"]
    profile = parse_profile(*read_data_file("nodes", node.profile, "profile")) if node.profile else Profile()
    return describe(node, profile, needs)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("NVIDIA GeForce RTX 4090", (1, 24 * GIB, 1008e9)),
        ("rtx3060", (1, 12 * GIB, 360e9)),
        ("4060 Ti (16 GB)", (1, 16 * GIB, 288e9)),
        ("2x RTX 3090", (2, 24 * GIB, 936e9)),
        ("2x24GB", (2, 24 * GIB, 0)),
        ("2 × 12GB", (2, 12 * GIB, 0)),
        ("12288 MiB", (1, 12 * GIB, 0)),
        ("Strix Halo", (1, 0, 256e9)),
        ("none", None),
        ("RTX 2060 12GB", (1, 12 * GIB, 336e9)),
        ("AMD Radeon RX 6700 XT", (1, 12 * GIB, 384e9)),
        ("Intel(R) Arc(TM) A770 Graphics 16 GB", (1, 16 * GIB, 560e9)),
        ("12GB RTX3080", (1, 12 * GIB, 912e9)),
        ("RTX 3060-12G GDDR6", (1, 12 * GIB, 360e9)),
        ("RX 7900 XTX x2", (2, 24 * GIB, 960e9)),
        ("dual RTX 3090 24GB", (2, 24 * GIB, 936e9)),
        ("RTX 4070 Laptop GPU, 8 GB VRAM", (1, 8 * GIB, 0)),
        ("RTX 6800 24GB", (1, 24 * GIB, 0)),
        ("RX 6800M 12GB", (1, 12 * GIB, 0)),
        ("Radeon 780M", (1, 0, 0)),
    ],
)
def test_a_gpu_is_read_as_people_write_it(text, expected):
    assert parse_gpu(text) == expected


@settings(max_examples=150)
@given(
    st.integers(1, 8),
    st.from_regex(r"(RTX|RX|Arc|Quadro) [AB]?[1-9][0-9]{2,3}( Ti| XT| Super| Mobile|M)?", fullmatch=True),
    st.integers(2, 192),
)
@example(2, "RTX 4091", 24)
@example(1, "RX 7700", 16)
def test_a_gpu_with_its_memory_is_accepted_and_every_suggestion_is_read_rightly(units, name, memory_gib):
    assert parse_gpu(f"{units}x {name} {memory_gib}GB")[:2] == (units, memory_gib * GIB)
    try:
        parse_gpu(f"{units}x {name}")
    except ConfigError as error:
        suggestions = re.findall("'(.*?)'", str(error))[1:]
        assert suggestions
        for suggested in suggestions:
            assert parse_gpu(suggested).units == units
            assert re.search(r"\d{3}", name)[0] in suggested


@pytest.mark.parametrize("gpu", ["GTX 1080 Ti 11GB", "Apple M3 Max", "RX 580 8GB", "Tesla P40 24GB"])
def test_an_unsupported_gpu_is_planned_as_unused(gpu):
    machine = described(ram="32GB", gpu=gpu)
    assert machine.capacity == described(ram="32GB").capacity
    assert "not of a supported series" in machine.notes[-1]


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"ram": "32"}, "'32' is not a size"),
        ({"ram": "32768"}, "write it like 32768MiB or 32GB"),
        ({"memory": "32791552"}, "write it like 32791552KiB"),
        ({"ram": "2GB"}, "has too little RAM"),
        ({"ram": "32GB", "gpu": "12"}, "give its memory, like '12GB'"),
        ({"ram": "32GB", "gpu": "RTX 3090 24GB + RTX 3060"}, "give their total memory"),
        ({"ram": "32GB", "gpu": "RTX 4091"}, "did you mean 'RTX 4090'"),
        ({"ram": "32GB", "gpu": "12MB"}, "too little memory"),
        ({"ram": "32GB", "gpu": "Strix Halo 96GB"}, "give the size as ram"),
        ({"ram": "32GB", "gpu_rate": "1TB/s"}, "gpu_rate needs gpu"),
        ({"ram": "32GB", "disk_rate": "0GB/s"}, "must be above 0"),
        ({"ram": "32GB", "link": "cable"}, "(in [nodes.pc])"),
        ({"gpu": "12GB"}, "add its RAM"),
    ],
)
def test_a_wrong_machine_is_one_clear_line(keys, words):
    with pytest.raises(ConfigError) as caught:
        described(**keys)
    assert words in str(caught.value) and "\n" not in str(caught.value)


@settings(max_examples=20, derandomize=True)
@given(ram_gb=st.integers(4, 512), gpu_gb=st.integers(1, 96))
@example(ram_gb=32, gpu_gb=12)
def test_experts_never_get_the_memory_of_the_trunk(ram_gb, gpu_gb):
    profile, capacity, _ = described(ram=f"{ram_gb}GB", gpu=f"{gpu_gb}GB")
    assert profile.gpu_bytes <= max(0, gpu_gb * GIB - NEEDS.trunk_bytes)
    trunk_in_ram_bytes = NEEDS.trunk_bytes if profile.gpu_rate is None else 0
    assert 0 <= capacity.size_bytes - profile.gpu_bytes <= 0.9 * ram_gb * GB - trunk_in_ram_bytes


def test_a_pc_described_inline_has_what_its_profile_leaves_for_other_programs_too():
    inline = described(ram="32GB", gpu="RTX 3060")
    bundled = described(profile="desktop-12gb-gpu")
    assert bundled.capacity.size_bytes < inline.capacity.size_bytes < 0.9 * (32 * GB + 12 * GIB) - NEEDS.trunk_bytes
    assert bundled.profile.gpu_bytes < inline.profile.gpu_bytes < 12 * GIB - NEEDS.trunk_bytes
    assert inline.notes and not bundled.notes


def test_unified_memory_counts_once():
    without_gpu = described(ram="64GB").capacity
    for keys in ({"gpu": "Strix Halo"}, {"profile": "unified-128gb"}):
        profile, capacity, _ = described(ram="64GB", **keys)
        assert 0.85 * without_gpu.size_bytes < capacity.size_bytes <= without_gpu.size_bytes
        assert profile.gpu_bytes == capacity.size_bytes


def test_a_gpu_that_is_too_small_for_the_trunk_is_unused():
    profile, _, notes = described(ram="32GB", gpu="2GB")
    assert profile.gpu_rate is None and "its GPU is unused" in notes[-1]


def test_an_unnamed_unified_gpu_is_as_fast_as_the_ram():
    profile = described(ram="128GB", gpu="unified", memory_rate="120GB/s").profile
    assert profile.gpu_rate == "120GB/s"


def test_a_second_machine_adds_context_with_or_without_a_gpu():
    needs = outline_of(recommended_model("qwen3.8:27b")).needs
    for keys in ({"ram": "16GB"}, {"ram": "8GB", "gpu": "12GB"}):
        offer = offer_of(TopologyNode(**keys), Profile(), needs)
        one, two = (divide_memory(needs, [offer] * count).context_tokens for count in (1, 2))
        assert 0 < one < two
