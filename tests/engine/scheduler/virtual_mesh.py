"""Meshes whose real router, schedulers and layer servers run in virtual time."""

from dataclasses import replace
from random import Random

import networkx as nx
import numpy as np
import trio

from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.kvcache.remote import PrefillRoute
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.speculative import OFF
from meshmoe.lab.sim.engine import nodes as simulated
from meshmoe.lab.sim.engine.models import load_kind
from meshmoe.lab.sim.engine.network import Network
from meshmoe.lab.sim.engine.threads import Simulation
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine, ModelBytes
from meshmoe.mesh.placement.router import Router
from meshmoe.sharing.drivers.routes import pipelines_of, route_offers, with_steps
from tests.engine.support import complete

CPU = 0.02, 1 / 8
FAST_CPU = 0.01, 1 / 16
GPU = 0.002, 1 / 100
"""The time of a layer, and the share of it that each row adds."""


def tokens(seed, count):
    return tuple(Random(seed).choices(range(3, 259), k=count))


def offer_routes(home, layers_s, row_share, moves_kv, with_prefill_route):
    """Give the home node the routes that the router finds for machines of these speeds."""
    backend = home.engine.backend
    layers = len(backend.sizes.moe)
    model = ModelBytes(np.full((layers, 32), 25_000), trunk_bytes=50_000, row_bytes=128, top_k=2, kv_bytes=1024)
    graph = nx.complete_graph(list(layers_s))
    for name, layer_s in layers_s.items():
        graph.nodes[name][MACHINE_KEY] = Machine(
            10**9, layer_s / model.layer_bytes, row_share=row_share, moves_kv=moves_kv
        )
    nx.set_edge_attributes(graph, 3e-4, "rtt_s")
    nx.set_edge_attributes(graph, 125e6, "rate_bytes_per_s")
    router = Router(home.node, backend.sizes.moe)
    router.update(mesh_of(model, graph), np.ones((len(graph), layers, 32), bool), [])
    prefill = router.routes.prefill if with_prefill_route else None
    backend.routes = replace(
        with_steps(backend.routes, home.node, router),
        offers=route_offers(home.node, router.speeds, []) if len(router.speeds) > 1 else {},
        prefill=prefill and PrefillRoute(pipelines_of(home.node, prefill.nodes), prefill.saved_s),
        prefill_decodes_slowly=router.prefill_decodes_slowly,
    )


def mesh_runner(monkeypatch):
    def run(case, slower=(1,), device=CPU, kind="full attention", moves_kv=True, with_prefill_route=False, blocks=2000):
        """Return the result of ``case(home engine, mesh)`` on nodes that take so many times as long as the device."""
        layer_s, row_share = device
        if device == GPU:  # The scheduler then prefills the requests that arrive together before any decodes.
            monkeypatch.setattr(Backend, "gpu_only", True)
        model = load_kind(kind)
        simulation = Simulation(0)
        limits = EngineLimits(drafts=OFF, kv_cache_bytes=blocks * model.plain.native.block_bytes)
        layers_s = {NodeId(f"n{at}"): factor * layer_s for at, factor in enumerate(slower)}
        machine = simulated.Machine(
            NodeId("n0"), model.plain, limits, model.plain.experts, layer_s, 0.0, row_share=row_share
        )

        async def main():
            network = Network(Random(0), 1e-4, 125e6)
            mesh = simulated.Mesh(simulation, network, model, Random(0))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(network.run)
                for name, own_s in layers_s.items():
                    await nursery.start(simulated.Node(mesh, replace(machine, name=name, layer_s=own_s)).run)
                offer_routes(mesh.members["n0"], layers_s, row_share, moves_kv, with_prefill_route)
                with trio.fail_after(5000):
                    result = await case(mesh.members["n0"].engine, mesh)
                nursery.cancel_scope.cancel()
            return result

        return simulation.run(main)

    return run


def burst_of(count, prompt_tokens=96, max_tokens=8):
    async def case(engine, _mesh):
        found = {}

        async def one(seed):
            result = await complete(engine, tokens(seed, prompt_tokens), max_tokens=max_tokens, ignore_eos=True)
            found[seed] = result.ids, result.logprobs

        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for seed in range(count):
                nursery.start_soon(one, seed)
        return trio.current_time() - began_s, found

    return case


async def note_tokens(engine, times_s, max_tokens, prompt=None):
    """Answer a prompt, by default a short one, and append the time of each token."""
    sampling = SamplingParams(max_tokens=max_tokens, ignore_eos=True)
    async with engine.generate(GenerationRequest(prompt_ids=prompt or tokens(1, 8), sampling=sampling)) as events:
        async for event in events:
            if isinstance(event, TokenEvent):
                times_s.append(trio.current_time())
