"""`meshmoe plan` and `meshmoe show` agree with simple arithmetic on the bytes of the full-size replicas."""

import json
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.core.config import Profile
from meshmoe.lab.models.random_gguf import byte_vocabulary
from meshmoe.library.needs import needs_of
from meshmoe.memory.needs import ModelNeeds
from meshmoe.mesh.placement.cost.inputs import DISK_BYTES_PER_S, READ_BYTES_PER_S
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.planning.forecast import profiles_of
from meshmoe.planning.machines import describe
from meshmoe.planning.topology import parse_topology
from meshmoe.state.paths import read_data_file, shipped_names
from tests.replicas.models import REPLICAS

FACTOR = 3

QUICK = {("qwen3.8", "two-gpu-pcs"), ("qwen3.8", "three-rooms"), ("inkling", "gpu-pc-and-mini")}
"""The replicas and topologies that `make slow` plans. The others are soak tests."""

CASES = [
    pytest.param(key, name, marks=pytest.mark.slow if (key, name) in QUICK else pytest.mark.soak)
    for key in REPLICAS
    for name in shipped_names("topology")
]


class Model(NamedTuple):
    """A replica's file, the memory that it needs, and the bytes that a token reads of its head, trunk and experts."""

    file: Path
    needs: ModelNeeds
    head_bytes: float
    trunk_bytes: float
    expert_bytes: float


class Memory(NamedTuple):
    """A place for experts. Its machine reads the trunk at ``trunk_rate``. Rates are in bytes/s."""

    rate: float
    trunk_rate: float
    size_bytes: int


def read_bytes(metadata, tensors):
    """Add up what a token reads of the head, the trunk and the experts, from the tensors of a file."""
    settings = {key.partition(".")[2]: value for key, value in metadata.items()}
    layers = settings["block_count"] - settings.get("nextn_predict_layers", 0)
    loop = range(settings.get("loop.start", 0), settings.get("loop.end", 0))
    is_dense = not settings.get("expert_count")
    expert_names = ("ffn_gate.weight", "ffn_up.weight", "ffn_down.weight") if is_dense else ("_exps.weight",)
    called = 1 if is_dense else settings["expert_used_count"] / settings["expert_count"]
    head_bytes = tensors.get("output.weight", tensors["token_embd.weight"]).size_bytes
    trunk_bytes = 0
    expert_bytes = 0
    for name, tensor in tensors.items():
        if not name.startswith("blk.") or (layer := int(name.split(".")[1])) >= layers:
            continue
        size_bytes = tensor.size_bytes * (settings["loop.count"] if layer in loop else 1)
        if name.endswith(expert_names):
            expert_bytes += called * size_bytes
        else:
            trunk_bytes += size_bytes
    return head_bytes, trunk_bytes, expert_bytes


@pytest.fixture(scope="module")
def model(request, tmp_path_factory):
    replica = replace(REPLICAS[request.param], vocabulary=partial(byte_vocabulary, 300))
    file = replica.write(tmp_path_factory.mktemp("replica"), replica.published, sparse=True)
    return Model(file, needs_of(Checkpoint.open(file)), *read_bytes(*replica.model(replica.published)))


def memories_of(topology, name, needs):
    """Return a machine's GPU memory, its RAM and its disk."""
    node = topology.nodes[name]
    profile, capacity, _ = describe(node, profiles_of(topology).get(node.profile, Profile()), needs)
    ram_rate = profile.memory_rate_bytes_per_s or READ_BYTES_PER_S
    gpu_rate = profile.gpu_rate_bytes_per_s or ram_rate
    return [
        Memory(gpu_rate, gpu_rate, profile.gpu_bytes),
        Memory(ram_rate, gpu_rate, capacity.resolve(needs.expert_bytes) - profile.gpu_bytes),
        Memory(profile.disk_rate_bytes_per_s or DISK_BYTES_PER_S, gpu_rate, needs.expert_bytes),
    ]


def read_s(model, memories):
    """Return the time that a token takes if the experts fill the fastest of these memories first."""
    left = 1.0
    time_s = 0.0
    for memory in sorted(memories, reverse=True):
        share = min(left, memory.size_bytes / model.needs.expert_bytes)
        time_s += share * (model.expert_bytes / memory.rate + model.trunk_bytes / memory.trunk_rate)
        left -= share
    return time_s


def simple_token_s(model, topology):
    """Return each node's time per token with the best choice of machines, each of which costs a round trip."""
    memories = {name: memories_of(topology, name, model.needs) for name in topology.nodes}
    rtt_s = {frozenset(pair): link.rtt_s for pair, link in topology.links.items()}
    found = dict.fromkeys(memories, float("inf"))
    for count in range(1, len(memories) + 1):
        for names in combinations(memories, count):
            time_s = read_s(model, [memory for name in names for memory in memories[name]])
            for home in found:
                network_s = sum(rtt_s.get(frozenset((home, name)), 0.0) for name in names)
                head_s = model.head_bytes / memories[home][0].trunk_rate
                found[home] = min(found[home], head_s + time_s + network_s)
    return found


def output_of(*arguments):
    result = CliRunner().invoke(cli, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.slow
@pytest.mark.parametrize("model", REPLICAS, indirect=True)
def test_model_info_gives_the_bytes_that_a_token_reads(model):
    touched_bytes = output_of("show", model.file, "--json")["touched_bytes"]
    assert 1 / FACTOR < touched_bytes / (model.head_bytes + model.trunk_bytes + model.expert_bytes) < FACTOR


@pytest.mark.parametrize(("model", "name"), CASES, indirect=["model"], scope="module")
def test_predicted_speeds_are_near_those_of_simple_arithmetic(model, name, monkeypatch):
    monkeypatch.setattr("meshmoe.cli.plan.prediction.POLICIES", ())  # The baselines would take most of the time.
    topology = parse_topology(*read_data_file("topology", name, "topology"))
    (ours,) = output_of("plan", name, model.file, "--json")
    expected_s = simple_token_s(model, topology)
    ratios = {node["node"]: node["token_ms"] / 1e3 / expected_s[node["node"]] for node in ours["nodes"]}
    assert all(1 / FACTOR < ratio < FACTOR for ratio in ratios.values()), ratios
