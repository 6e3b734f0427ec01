"""``meshmoe plan`` with the machines of a running mesh, and with imagined ones."""

import json
import re
import shutil

import pytest
from msgspec.structs import replace

from meshmoe.memory.needs import MemoryOffer
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.status.schema import LinkStatus


@pytest.fixture
def mesh(served, monkeypatch):
    """Two nodes with memory for 60% of the experts each, which tests may change."""
    status = served.service.status()
    offer = MemoryOffer(8 << 30, capacity_share=0.6)
    status.peers = [
        replace(peer, node=name, state="alive", memory_offer=offer, read_bytes_per_s=10**10, rtt_min_ms=None)
        for name, peer in zip("ab", status.peers, strict=True)
    ]
    status.links = [LinkStatus(nodes=("a", "b"), rtt_ms=20.0, rate_bytes_per_s=6e6)]
    status.model = replace(status.model, path=str(bundled_model_dir()))
    monkeypatch.setattr(served.service, "status", lambda: status)
    return status


def said(result):
    assert result.exit_code == 0, result.output
    return " ".join(result.stdout.split())


def speed(text):
    return float(re.search(r"about ([\d,.]+) tokens/s", text)[1].replace(",", ""))


def test_the_measured_link_sets_the_speed_of_the_meshs_own_model(mesh, invoke):
    text = said(invoke("plan"))
    assert "fits in the memory of a and b" in text and "speeds that it has measured with edge-12m" in text
    assert 40 < speed(text) < 50


def test_the_measured_machine_sets_the_speed(mesh, invoke):
    mesh.peers[0].memory_offer = MemoryOffer(8 << 30)
    mesh.peers[1].state = "dead"
    fast = said(invoke("plan", str(bundled_model_dir())))
    mesh.peers[0].read_bytes_per_s //= 4
    assert speed(fast) == pytest.approx(4 * speed(said(invoke("plan"))), rel=0.01)
    assert "b: left out, because it is not running" in fast


@pytest.mark.parametrize("gpu_rate", [0, 3 * 10**11], ids=["unmeasured", "measured"])
def test_a_running_gpu_counts(mesh, invoke, gpu_rate):
    offer = MemoryOffer(8 << 30).with_gpus(10 << 30, 10 << 30)
    mesh.peers = [replace(mesh.peers[0], memory_offer=offer, gpu_name="NVIDIA RTX 4070", read_bytes_per_s=gpu_rate)]
    text = said(invoke("plan"))
    assert ("its GPU's speed is from the data sheet" in text) == (not gpu_rate)


@pytest.mark.parametrize("can_page, words", [(True, "is read from disk"), (False, "cannot hold the model together")])
def test_paging_is_predicted_only_for_a_node_that_can_page(mesh, invoke, monkeypatch, can_page, words):
    monkeypatch.setattr("meshmoe.native.packed_files.SIZE_BYTES_MIN", 0)
    mesh.peers = [replace(mesh.peers[0], experts_held=1, can_page=can_page)]
    assert words in " ".join(invoke("plan").output.split())


def test_an_imagined_machine_makes_the_model_fit(mesh, invoke):
    del mesh.peers[1]
    assert "cannot hold the model together" in invoke("plan").output
    text = said(invoke("plan", "--add", "ram=16GB, link=wifi"))
    assert "fits in the memory of a and new" in text and "Without new, the model does not fit." in text


@pytest.mark.slow
def test_an_imagined_machine_nearby_replaces_a_distant_one(mesh, invoke):
    assert float(re.search(r"With new, decode is ([\d.]+)×", said(invoke("plan", "--add", "ram=16GB")))[1]) > 5


@pytest.mark.slow
def test_typical_machines_can_still_be_compared(mesh, invoke):
    assert "profile" in json.loads(invoke("plan", str(bundled_model_dir()), "--typical", "--json").stdout)[0]


@pytest.mark.parametrize(
    ("machine", "words"),
    [
        ("", "memory is missing"),
        ("gpu=RTX 4070", "memory is missing"),
        ("32GB", "is not known"),
        ("cpu=fast,ram=8GB", "is not known"),
        ("ram=lots", "--add: 'lots'"),
        ("ram=8GB,ram=4GB", "given twice"),
        ("ram=8GB,link=pigeon", "preset 'pigeon' is not known"),
        ("ram=8GB", "start a node, or give a topology"),
    ],
)
def test_a_wrong_imagined_machine_gets_one_line(invoke, machine, words):
    result = invoke("plan", "--add", machine)
    assert result.exit_code != 0 and words in " ".join(result.output.split())


def test_a_model_from_the_hubs_cache_is_called_by_its_name(mesh, invoke, tmp_path):
    del mesh.peers[1]
    mesh.peers[0].memory_offer = MemoryOffer(8 << 30)
    snapshot = shutil.copytree(bundled_model_dir(), tmp_path / "models--acme--mine" / "snapshots" / ("0" * 40))
    assert said(invoke("plan", str(snapshot))).startswith("acme/mine (")
