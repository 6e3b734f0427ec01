"""The real router, scheduler and layer servers keep a pipeline nearly as busy as an oracle does. Virtual time."""

from dataclasses import replace
from random import Random
from statistics import fmean

import networkx as nx
import numpy as np
import pytest
import trio

from meshmoe.engine.kvcache.remote import PrefillRoute
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.speculative import OFF
from meshmoe.lab.models import tiny
from meshmoe.lab.sim.engine import models
from meshmoe.lab.sim.engine import nodes as simulated
from meshmoe.lab.sim.engine.network import Network
from meshmoe.lab.sim.engine.threads import Simulation
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine, ModelBytes
from meshmoe.mesh.placement.router import Router
from meshmoe.sharing.drivers.routes import pipelines_of, with_steps
from tests.engine.pipeline.oracle import Arrival, Device, Line, best_time_s
from tests.engine.scheduler.virtual_mesh import tokens
from tests.engine.support import complete

pytestmark = pytest.mark.xdist_group("pipelines against the oracle")  # They share their model.

LAYERS = 12
EXPERTS = 4
HEAD_LAYERS = 3
"""The output head takes as long as so many layers do for one row."""

CPU = Device(0.002, 1 / 4)
SLOW_CPU = Device(0.004, 1 / 4)
GPU = Device(0.0005, 1 / 50)
SLOW_GPU = Device(0.001, 1 / 30)


def line_of(*nodes, home=-1, latency_s=1e-4):
    """Describe nodes, each a device with its share of the layers. Each also holds a layer of either neighbor."""
    devices = [device for device, _ in nodes]
    ends = np.cumsum([layers for _, layers in nodes]).tolist()
    assert ends[-1] == LAYERS
    held = [range(max(0, end - own - 1), min(LAYERS, end + 1)) for end, (_, own) in zip(ends, nodes, strict=True)]
    return Line(devices, held, home % len(nodes), HEAD_LAYERS, 1.5 * latency_s)


LINES = {
    "2 CPUs": line_of((CPU, 6), (CPU, 6)),
    "2 CPUs, asked at the first": line_of((CPU, 6), (CPU, 6), home=0),
    "2 unequal CPUs": line_of((SLOW_CPU, 4), (CPU, 8)),
    "2 GPUs on Wi-Fi": line_of((GPU, 6), (GPU, 6), latency_s=4e-3),
    "a GPU and a CPU": line_of((CPU, 4), (GPU, 8)),
    "a GPU and a CPU, asked at the GPU": line_of((GPU, 8), (CPU, 4), home=0),
    "3 CPUs, asked in the middle": line_of((CPU, 4), (CPU, 4), (CPU, 4), home=1),
    "3 unequal GPUs": line_of((GPU, 5), (SLOW_GPU, 2), (GPU, 5)),
    "4 CPUs": line_of(*[(CPU, 3)] * 4),
    "5 CPUs and GPUs": line_of((GPU, 4), (CPU, 2), (SLOW_CPU, 2), (CPU, 2), (SLOW_GPU, 2)),
    "6 CPUs": line_of(*[(CPU, 2)] * 6),
    "6 GPUs": line_of(*[(GPU, 2)] * 6),
}


def come_and_go(line):
    """Return requests of all lengths, which arrive about as fast as the pipeline serves them."""
    rng = Random(0)
    lengths = [(rng.choice((8, 30, 100, 400)), rng.randrange(10, 70)) for _ in range(14)]
    speed = sum(1 / (device.layer_s * (device.row_share + 1 / 40)) for device in line.devices) / LAYERS
    step_s = LAYERS * min(device.layer_s for device in line.devices)
    period_s = sum(map(sum, lengths)) / speed + 100 * step_s
    return [Arrival(period_s * rng.random(), *one) for one in lengths]


WORKLOADS = {
    "a long prompt": lambda _: [Arrival(0.0, 2048, 1)],
    "4 responses": lambda _: [Arrival(0.0, 4, 48)] * 4,
    "16 responses": lambda _: [Arrival(0.0, 4, 32)] * 16,
    "requests that come and go": come_and_go,
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    config = tiny.tiny_config("qwen3_moe")
    config.update({"num_hidden_layers": LAYERS})
    kind = models.KINDS["full attention"]._replace(context_tokens=4096)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny, "tiny_config", lambda _: config)
        return models._load(kind, tmp_path_factory.mktemp("deep") / "model")


def give_routes(home, router, line, rate_bytes_per_s):
    """Give the home node what the router finds. Its cost model differs from the simulation's, as it does from life."""
    model = ModelBytes(np.full((LAYERS, EXPERTS), 50_000), trunk_bytes=500, row_bytes=128, top_k=2, kv_bytes=1024)
    model = replace(model, head_bytes=round(line.head_layers * model.layer_bytes))
    graph = nx.complete_graph([f"n{at}" for at in range(len(line.devices))])
    held = np.zeros((len(graph), LAYERS, EXPERTS), bool)
    for at, (name, device) in enumerate(zip(graph, line.devices, strict=True)):
        read_s = device.layer_s / model.layer_bytes
        graph.nodes[name][MACHINE_KEY] = Machine(10**9, read_s, row_share=device.row_share)
        held[at, line.held[at]] = True
    nx.set_edge_attributes(graph, 2 * line.hop_s, "rtt_s")
    nx.set_edge_attributes(graph, rate_bytes_per_s, "rate_bytes_per_s")
    backend = home.engine.backend
    routes = router.update(mesh_of(model, graph), held, [])
    prefill = routes.prefill and PrefillRoute(pipelines_of(home.node, routes.prefill.nodes), routes.prefill.saved_s)
    table = with_steps(backend.routes, home.node, router)
    backend.routes = replace(table, usual=pipelines_of(home.node, routes.decode), prefill=prefill)


def misjudged(line, node, slower=2):
    """Return the line as a probe finds it while another program takes a part of a node's core."""
    devices = list(line.devices)
    devices[node] = devices[node]._replace(layer_s=slower * devices[node].layer_s)
    return line._replace(devices=devices)


def serve(model, line, arrivals, rate_bytes_per_s=125e6, *, jitter=0.0, probed=None):
    """Return the mean time from a request's arrival to its end on the simulated nodes, and the responses.

    The router begins with the speeds of ``probed``, by default the true ones.
    """
    simulation = Simulation(0)
    limits = EngineLimits(drafts=OFF, kv_cache_bytes=2000 * model.plain.native.block_bytes)
    responses = {}
    times_s = []

    async def ask(engine, seed, arrival):
        await trio.sleep(arrival.at_s)
        began_s = trio.current_time()
        prompt = tokens(seed, arrival.prompt_tokens)
        responses[seed] = (await complete(engine, prompt, max_tokens=arrival.response_tokens, ignore_eos=True)).ids
        times_s.append(trio.current_time() - began_s)

    async def main():
        network = Network(Random(0), line.hop_s / 1.5, rate_bytes_per_s)
        mesh = simulated.Mesh(simulation, network, model, Random(0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(network.run)
            for at, (layer_s, row_share) in enumerate(line.devices):
                machine = simulated.Machine(f"n{at}", model.plain, limits, model.plain.experts, layer_s, 0.0)
                machine = replace(machine, row_share=row_share, head_s=line.head_s(at), jitter=jitter)
                await nursery.start(simulated.Node(mesh, machine).run)
            home = mesh.members[f"n{line.home}"]
            router = Router(home.node, home.engine.backend.sizes.moe)
            give_routes(home, router, probed or line, rate_bytes_per_s)
            async with trio.open_nursery() as clients:
                for seed, arrival in enumerate(arrivals):
                    clients.start_soon(ask, home.engine, seed, arrival)
            nursery.cancel_scope.cancel()

    simulation.run(main)
    return fmean(times_s), responses


QUICK = {("2 CPUs", "4 responses"), ("3 unequal GPUs", "a long prompt")}
SHORTFALLS = {
    ("3 CPUs, asked in the middle", "4 responses"): 0.85,
    ("3 CPUs, asked in the middle", "16 responses"): 0.8,
    ("6 CPUs", "4 responses"): 0.8,
    ("6 GPUs", "a long prompt"): 0.7,
}
"""The oracle chooses a cut for each workload, and one layer is a large part of these stages."""
CASES = [
    pytest.param(line, workload, marks=() if (line, workload) in QUICK else pytest.mark.slow)
    for line in LINES
    for workload in WORKLOADS
]


@pytest.mark.parametrize("line, workload", CASES)
def test_a_pipeline_reaches_most_of_the_best_schedules_speed(model, line, workload, record_property):
    arrivals = WORKLOADS[workload](LINES[line])
    took_s, _ = serve(model, LINES[line], arrivals)
    share = best_time_s(LINES[line], arrivals) / took_s
    record_property("share of the oracle's speed", share)
    assert share >= SHORTFALLS.get((line, workload), 0.88)


@pytest.mark.slow
@pytest.mark.parametrize("node", [0, 1], ids=["the peer", "the home node"])
def test_a_long_prompt_loses_little_to_a_node_that_seems_a_quarter_slower(model, node):
    line = LINES["2 CPUs"]._replace(held=[range(6), range(6, LAYERS)])
    arrivals = WORKLOADS["a long prompt"](line)
    took_s, _ = serve(model, line, arrivals, probed=misjudged(line, node, 1.25))
    assert best_time_s(line, arrivals) / took_s >= 0.97


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["a long prompt", "4 responses", "16 responses"])
@pytest.mark.parametrize("line", ["2 CPUs", "4 CPUs"])
def test_the_plan_tolerates_stages_whose_times_vary_by_half(model, line, workload):
    """The oracle's stages have the same mean, but do not vary."""
    arrivals = WORKLOADS[workload](LINES[line])
    took_s, _ = serve(model, LINES[line], arrivals, jitter=0.5)
    assert best_time_s(LINES[line], arrivals) / took_s >= 0.83


@pytest.mark.slow
def test_micro_batches_and_chunks_change_no_token(model):
    line = LINES["4 CPUs"]
    arrivals = come_and_go(line)
    assert serve(model, line, arrivals)[1] == serve(model, line_of((CPU, LAYERS)), arrivals)[1]


def test_requests_succeed_if_a_burst_would_be_fastest_without_the_pipeline(model):
    """The home node holds all layers. Its faster peer helps one response, but a burst would wait for the link."""
    line = Line([Device(0.0002, 1 / 4), Device(0.002, 1 / 20)], [range(LAYERS - 1), range(LAYERS)], 1, 0.0, 1e-4)
    arrivals = [Arrival(0.0, 4, 8)] * 4
    assert serve(model, line, arrivals, 30e3)[1] == serve(model, line_of((CPU, LAYERS)), arrivals)[1]
