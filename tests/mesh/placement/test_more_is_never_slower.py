"""More RAM, more GPU memory, a faster link or disk, or another machine never makes requests slower."""

from dataclasses import replace
from functools import cache

import networkx as nx
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.library.choosing import outline_of
from meshmoe.library.recommended import recommended_model
from meshmoe.memory.machine import CONTEXT_TOKENS_WANTED
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine, ModelBytes, OwnUse
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.router import Router
from meshmoe.planning.agreed import agreed
from meshmoe.planning.forecast import OURS, judged, placements, setting_of
from meshmoe.planning.gpu_speeds import with_gpu
from meshmoe.planning.recorded import even_use
from meshmoe.planning.topology import parse_topology

MODEL = ModelBytes(
    np.full((12, 32), 53_000_000), 40_000_000, 4096, 2, 255_000_000, kv_bytes=98_304, attention_bytes=2e4
)
LINKS = ((0.3e-3, 125e6), (1.2e-3, 62.5e6), (5e-3, 12.5e6))
DENSE = "qwen3.8:27b"
UPGRADES = ("RAM", "GPU memory", "link", "disk", "machine")


def random_machine(rng):
    memory_bytes = int(rng.uniform(0.2, 1.1) * MODEL.total_bytes)
    machine = Machine(memory_bytes, 1 / rng.choice([10e9, 40e9, 80e9]), 1 / rng.choice([0.5e9, 3e9]))
    if rng.random() < 0.4:
        return machine
    return with_gpu(machine, int(rng.uniform(0.2, 1.0) * memory_bytes), rng.choice([360e9, 1000e9]))


def graph_of(machines, link):
    graph = nx.complete_graph("abcd"[: len(machines)])
    nx.set_node_attributes(graph, dict(zip(graph, machines, strict=True)), MACHINE_KEY)
    nx.set_edge_attributes(graph, link[0], "rtt_s")
    nx.set_edge_attributes(graph, link[1], "rate_bytes_per_s")
    return graph


def upgraded(machines, link, upgrade, rng):
    first, *others = machines
    added_bytes = int(rng.uniform(0.1, 1.0) * MODEL.total_bytes)
    match upgrade:
        case "RAM":
            first = replace(first, memory_bytes=first.memory_bytes + added_bytes)
        case "GPU memory":
            first = first if first.has_gpu else with_gpu(first, 0, 1000e9)
            first = replace(
                first, memory_bytes=first.memory_bytes + added_bytes, gpu_bytes=first.gpu_bytes + added_bytes
            )
        case "link":
            link = link[0] / 3, link[1] * 3
        case "disk":
            first = replace(first, disk_s=first.disk_s / 3)
        case "machine":
            others.append(random_machine(rng))
    return graph_of([first, *others], link)


def request_s(graph, prompt_rows, homes):
    """The mean time per generated token of the first so many nodes' requests, under the plan that all agree on."""
    held = agreed(MODEL, graph, OwnUse(prompt_rows=prompt_rows)).held()
    mesh = mesh_of(MODEL, graph, prompt_rows=prompt_rows)
    return request_times(mesh, held).token_s(mesh)[:homes].mean()


def slowdown(seed, upgrade):
    rng = np.random.default_rng(seed)
    machines = [random_machine(rng) for _ in range(rng.integers(2, 4))]
    link = LINKS[rng.integers(len(LINKS))]
    prompt_rows = rng.choice([4.0, 32.0])
    before_s = request_s(graph_of(machines, link), prompt_rows, len(machines))
    return request_s(upgraded(machines, link, upgrade, rng), prompt_rows, len(machines)) / before_s


@settings(max_examples=2, deadline=None, derandomize=True)
@given(st.integers(0, 10_000), st.sampled_from(UPGRADES))
@example(4, "RAM")
@example(0, "machine")
@pytest.mark.slow
def test_an_upgrade_never_slows_requests(seed, upgrade):
    assert slowdown(seed, upgrade) <= 1.05


@pytest.mark.slow
@pytest.mark.parametrize("upgrade", UPGRADES)
def test_an_upgrade_never_slows_requests_in_many_meshes(upgrade):
    assert max(slowdown(seed, upgrade) for seed in range(12)) <= 1.05


@cache
def planned(name, machines, context_tokens=None):
    """What ``meshmoe plan`` predicts for pairs of RAM and VRAM in GB: each one's time per token, and the context."""
    needs = outline_of(recommended_model(name)).needs
    layer_bytes = (needs.trunk_bytes - needs.head_bytes) // 16
    top_k = 8 if name == DENSE else 1
    model = ModelBytes(np.full((16, 8), needs.expert_bytes // 128), layer_bytes, 4096, top_k, needs.head_bytes)
    lines = ['default_link.preset = "lan"']
    for at, (ram_gb, vram_gb) in enumerate(machines):
        gpu = f"{vram_gb}GB" if vram_gb else "none"
        lines.append(f'nodes.pc{at} = {{ram = "{ram_gb}GB", gpu = "{gpu}"}}')
    topology = parse_topology("\n".join(lines), "home.toml")
    setting = setting_of(topology, {}, replace(model, needs=needs), even_use(model), needs, context_tokens)
    return judged(setting, placements(setting, ())[OURS]).token_s, setting.mesh().context_tokens


RAM_GB = st.sampled_from([16, 32, 64])
VRAM_GB = st.sampled_from([4, 8, 12, 24])


@pytest.mark.slow
@settings(max_examples=8, deadline=None, derandomize=True)
@given(st.sampled_from([DENSE, "gemma4:26b"]), RAM_GB, VRAM_GB, st.tuples(RAM_GB, st.just(0) | VRAM_GB))
@example(DENSE, 64, 8, (16, 12))
@example(DENSE, 16, 8, (16, 0))
def test_a_gpu_or_a_machine_costs_neither_decode_speed_nor_the_default_context(name, ram_gb, vram_gb, other):
    """A context that was below the default grows first, so speeds are then compared at the shorter one."""
    cpu = ram_gb, 0
    gpu = ram_gb, vram_gb
    gpu_added = [((cpu,), (gpu,)), ((cpu, other), (gpu, other))]
    machine_added = [((cpu,), (cpu, other)), ((gpu,), (gpu, other))]
    for before, after in gpu_added + machine_added:
        before_s, before_tokens = planned(name, before)
        after_s, after_tokens = planned(name, after)
        assert after_tokens >= min(before_tokens, CONTEXT_TOKENS_WANTED)
        if before_tokens < min(after_tokens, CONTEXT_TOKENS_WANTED):
            after_s, _ = planned(name, after, before_tokens)
        assert (after_s[: len(before)] <= 1.05 * before_s).all()


def test_a_cpu_keeps_no_layer_that_slows_its_prompts_if_a_gpu_decodes_it_as_fast():
    """The link is too slow to copy the KV cache, so prompts gain only if the decode steps take their route."""
    laptop = Machine(9_000_000_000, 1 / 40e9, 1 / 0.5e9)
    large = with_gpu(Machine(19_000_000_000, 1 / 10e9, 1 / 3e9), 15_000_000_000, 1000e9)
    small = with_gpu(Machine(14_000_000_000, 1 / 40e9, 1 / 3e9), 2_800_000_000, 360e9)
    mesh = mesh_of(MODEL, graph_of([laptop, large, small], LINKS[-1]), prompt_rows=32.0)
    held = np.zeros((3, *MODEL.exists.shape), bool)
    held[0, :5] = True
    held[1, 1:] = True
    held[2, :8] = True
    routes = Router("a", range(12)).update(mesh, held, [])
    assert (set(routes.decode), routes.prefill) == ({"b", "c"}, None)
    predicted = request_times(mesh, held)
    assert set(predicted.decode.at[0]) == set(predicted.prefill_at[0]) == {1, 2}


@settings(max_examples=10, deadline=None, derandomize=True)
@given(st.floats(0.85, 1.15))
@example(1.1)
def test_a_gpu_whose_kv_cache_is_too_small_changes_no_route(peer_speed):
    cpu = Machine(21_000_000_000, 1 / 10e9, 1 / 3e9)
    cpus = [cpu, replace(cpu, read_s=cpu.read_s / peer_speed)]
    gpu = replace(with_gpu(cpu, cpu.memory_bytes, 1000e9), kv_tokens=512)
    for machines in (cpus, [*cpus, gpu]):
        mesh = mesh_of(MODEL, graph_of(machines, LINKS[0]), prompt_rows=32.0)
        routes = Router("a", range(12)).update(mesh, np.stack([MODEL.exists] * len(machines)), [])
        assert set(routes.decode) == {"a"}
        assert routes.prefill is not None
        assert set(routes.prefill.nodes) == {"a", "b"}
