"""Two nodes pool their emulated GPUs, send each other large chunks, and generate one node's tokens."""

import random
import shutil
from dataclasses import replace

import pytest
import trio

from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.mesh.placement import view
from tests.emulated_gpu.device import EmulatedGpu
from tests.node.speeds import FixedLinks
from tests.node.support import GREEDY, open_test_mesh, written, written_alone
from tests.sharing.remote.kv.support import long_model, until
from tests.sharing.remote.pipelines import fix_routes, in_chunks_of, run_pipelines

CHUNK_ROWS = 512
PROMPTS = [tuple(random.Random(seed).choices(range(3, 200), k=2 * CHUNK_ROWS + 40)) for seed in range(2)]


@pytest.fixture
def model(tmp_path):
    return long_model("qwen3_moe", tmp_path / "model", num_hidden_layers=2)


@pytest.fixture
def offloading_speeds(monkeypatch):
    """An emulator's speeds mean nothing, so the nodes plan for GPUs that hold half of the model, on a slow bus."""
    published = view._machine

    def machine(model, *arguments):
        layer_s = 1 / model.layer_bytes
        speeds = {"read_s": layer_s, "gpu_s": 0.02 * layer_s, "bus_s": layer_s, "row_share": 1e-4, "cpu_row_share": 0.1}
        return replace(published(model, *arguments), gpu_bytes=model.total_bytes // 2, **speeds)

    monkeypatch.setattr(view, "_machine", machine)
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", CHUNK_ROWS)


def record_chunks(node, on_chunk=lambda: None):
    """Return a list that gets the size of each chunk that the node computes for peers."""
    sizes = []
    engine = node.worker.engine
    compute = engine.compute_layers

    def recorded(step):
        if not step.rows.decode:
            sizes.append(step.rows.size)
            on_chunk()
        compute(step)

    engine.compute_layers = recorded
    return sizes


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
@pytest.mark.usefixtures("offloading_speeds")
def test_two_gpus_prefill_in_large_chunks_and_survive_a_kill(tmp_path, model):
    """These nodes measure, because only a large pass reveals how many rows fit on a GPU."""
    expected = trio.run(written_alone, model, PROMPTS, [GREEDY])

    async def main():
        async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as of_peer:
            settings = {"kv_cache_bytes": 16 << 20, "drafts": parse_draft_mode("off")}
            home = await mesh.add("a", model, 1.0, FixedLinks(), device=EmulatedGpu(), **settings)
            others = mesh.nursery
            mesh.nursery = of_peer
            peer = await mesh.add("b", model, 1.0, FixedLinks(), device=EmulatedGpu(number=1), **settings)
            mesh.nursery = others
            await mesh.settle()
            backend = home.worker.engine.backend
            route = ((LayerRange("b", 1, 2),),)
            with trio.fail_after(120):
                await until(
                    lambda: route in backend.routes.costs and backend.routes.costs[route].chunk_rows_max == CHUNK_ROWS
                )
            assert backend.routes.gpu_shares == (1, 0)
            token = trio.lowlevel.current_trio_token()

            def kill_in_second_prompt():
                if sum(sizes[:-1]) > len(PROMPTS[0]):
                    token.run_sync_soon(of_peer.cancel_scope.cancel)

            sizes = record_chunks(peer, kill_in_second_prompt)
            assert await written(home, PROMPTS[0], GREEDY) == expected[0]
            assert sum(sizes) == len(PROMPTS[0]) and ROWS_MAX < max(sizes) <= CHUNK_ROWS
            with trio.fail_after(120):  # The GPU is timed once it is idle.
                await until(lambda: home.worker.rates.gpu_prefill.row_byte_s < float("inf"))
            with trio.CancelScope(shield=True):
                assert await written(home, PROMPTS[1], GREEDY) == expected[1]
            assert of_peer.cancel_scope.cancel_called

    trio.run(main)


@pytest.mark.slow
def test_a_peer_gets_no_more_than_it_accepts(tmp_path, model):
    """The home node is told a route and a chunk size, as if the peer's limits had changed since."""
    expected = trio.run(written_alone, model, PROMPTS, [GREEDY])
    route = ((LayerRange("b", 0, 2),),)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            home = await mesh.add("a", model, 1.0)
            peer = await mesh.add("b", model, 1.0)
            await mesh.settle()
            run_pipelines(home, route)
            home.worker.routes._apply = lambda *_: None
            backend = home.worker.engine.backend
            fix_routes(home, costs={route: in_chunks_of(CHUNK_ROWS, route)}, compute_bound=())
            sizes = record_chunks(peer)

            backend.routes = replace(backend.routes, peer_kv_bytes={})  # as for a peer that states its limit in tokens
            backend.routes = replace(backend.routes, peer_tokens_max={"b": len(PROMPTS[0]) - 1})
            assert await written(home, PROMPTS[0], GREEDY) == expected[0]
            assert not sizes

            backend.routes = replace(backend.routes, peer_tokens_max={})
            peer.worker.engine.backend._cpu_rows_max = ROWS_MAX
            assert await written(home, PROMPTS[1], GREEDY) == expected[1]
            assert sizes[0] > ROWS_MAX and home.worker.client.pipeline_calls["failed"]

    trio.run(main)
