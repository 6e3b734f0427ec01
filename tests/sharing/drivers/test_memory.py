"""A node's KV cache follows the division of the mesh's memory."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import trio
from trio.testing import MockClock

from meshmoe.cli.views.status_view import show_status
from meshmoe.core.errors import CapacityError
from meshmoe.core.messages import LayerRange
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.engine.routing.table import RouteTable
from meshmoe.memory.needs import ContextNeeds, MemoryOffer, ModelNeeds
from meshmoe.sharing.drivers.memory import MemoryDriver, release_buffers, release_workspaces
from tests.node.support import open_test_mesh

GIB = 1 << 30
NEEDS = ModelNeeds(2 * GIB, 14 * GIB, 1 << 20, 14 * GIB, GIB // 2, ContextNeeds(1 << 18, 40_000, layer_share=1 / 30))


@pytest.mark.parametrize("size_bytes", [1 << 60, 1 << 70])
def test_a_kv_cache_that_cannot_be_reserved_is_refused_in_one_line(size_bytes):
    with pytest.raises(CapacityError, match=r"cannot reserve .* for the KV cache; lower --context$"):
        BlockPool(1 << 20, size_bytes)


def test_a_node_without_a_kv_cache_is_not_ready_and_tells_its_peers(tmp_path, tiny):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", tiny(), 1.0, kv_cache_bytes=1)
            with pytest.raises(CapacityError, match="too small for any request: raise --kv-cache"):
                node.shared.require_ready()
            assert not node.status().serving.ready
            return node.status().model.context_tokens, node.worker.kv_tokens_max

    assert trio.run(main) == (0, 1), "a published 0 would mean the whole context"


def test_the_status_says_what_limits_each_part_of_the_memory(tmp_path, tiny, capsys):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            return (await mesh.add("a", tiny(), 1.0, kv_cache_bytes=1 << 20)).status()

    show_status(trio.run(main), verbose=True)
    printed = capsys.readouterr().out
    assert f"KV cache: {format_size(1 << 20)}, limited by --kv-cache" in printed
    assert "layers: 100%, limited by the model" in printed


def test_the_cache_grows_with_a_second_machine_and_shrinks_only_for_experts():
    offer = MemoryOffer(12 * GIB, maps_trunk=True)
    views, pinned, blocks = {}, [0], SimpleNamespace(budget_bytes=0)

    async def resize(kv_bytes, _):
        blocks.budget_bytes = kv_bytes

    engine = SimpleNamespace(resize_kv_cache=resize, backend=SimpleNamespace(blocks=blocks, gpu=None))
    driver = MemoryDriver(offer, NEEDS, engine, SimpleNamespace(node="a", serving=lambda: views), lambda: pinned[0])

    def size_bytes():
        trio.run(driver.update)
        return blocks.budget_bytes

    alone = size_bytes()
    views["b"] = SimpleNamespace(info=SimpleNamespace(memory=msgspec.structs.replace(offer)))
    together = size_bytes()
    assert together > 2 * alone
    views.clear()
    assert size_bytes() == together
    pinned[0] = 10 * GIB
    assert size_bytes() == alone


def test_a_node_that_pages_shrinks_its_cache_once_the_running_requests_fit():
    offer = MemoryOffer(12 * GIB, maps_trunk=True)
    views = {"b": SimpleNamespace(info=SimpleNamespace(memory=offer))}
    blocks = SimpleNamespace(budget_bytes=0, used_bytes=0)

    async def resize(kv_bytes, _):
        blocks.budget_bytes = kv_bytes

    engine = SimpleNamespace(resize_kv_cache=resize, backend=SimpleNamespace(blocks=blocks, gpu=None))
    peers = SimpleNamespace(node="a", serving=lambda: views)
    driver = MemoryDriver(offer, NEEDS, engine, peers, lambda: NEEDS.expert_bytes, can_page=True)
    trio.run(driver.update)
    together = blocks.budget_bytes
    views.clear()
    blocks.used_bytes = together
    trio.run(driver.update)
    assert blocks.budget_bytes == together
    blocks.used_bytes = 0
    trio.run(driver.update)
    assert blocks.budget_bytes == NEEDS.context.size_bytes(16_384) < together


def test_buffers_are_released_once_after_each_move(monkeypatch):
    view = SimpleNamespace(holders_version=0)
    released = []
    monkeypatch.setattr(system, "release_free_memory", lambda: released.append(view.holders_version))

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(release_buffers, SimpleNamespace(view=view, wait_changed=partial(trio.sleep, 1)))
            for moves in (1, 2):
                for _ in range(10):
                    await trio.sleep(0.7)
                    view.holders_version += 1
                while len(released) < moves:
                    await trio.sleep(30)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert released == [10, 20]


def test_workspaces_are_released_once_when_the_engine_has_become_idle(monkeypatch):
    work = SimpleNamespace(tokens_written=0, is_running=False)
    engine = SimpleNamespace(stats=lambda: work, is_computing=lambda within_s: work.is_running)
    released = []
    monkeypatch.setattr(system, "release_free_memory", lambda: released.append(work.tokens_written))

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(release_workspaces, engine)
            await trio.sleep(30.5)
            work.is_running = True
            await trio.sleep(30)
            work.is_running = False
            for count in (1, 2):
                work.tokens_written += 5  # The second request begins and ends between two checks.
                while len(released) < count:
                    await trio.sleep(30)
            await trio.sleep(30)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert released == [5, 10]


class GpuNode:
    """The memory driver of one of two equal nodes with GPUs, and a KV cache that has only a size."""

    def __init__(self, vram_gib, needs=NEEDS, context_tokens=65_536):
        offer = MemoryOffer(28 * GIB, maps_trunk=True, context_tokens=context_tokens)
        offer = offer.with_gpus(vram_gib * GIB, vram_gib * GIB)
        self.views = {"b": SimpleNamespace(info=SimpleNamespace(memory=offer))}
        self.is_gpu_full = False
        self.clock = MockClock(autojump_threshold=0)
        self.backend = SimpleNamespace(blocks=SimpleNamespace(budget_bytes=0), kv_cache_bytes=0, gpu=object())
        self.backend.sizes = SimpleNamespace(moe=range(30))
        self.route()
        engine = SimpleNamespace(resize_kv_cache=self._resize, backend=self.backend)
        peers = SimpleNamespace(node="a", serving=lambda: self.views, wait_changed=trio.sleep_forever)
        self.driver = MemoryDriver(offer, needs, engine, peers, lambda: 0)

    def route(self, gpu_shares=(), own_layers=30):
        self.backend.routes = RouteTable(gpu_shares=gpu_shares)
        self.backend.pipelines = ((LayerRange("b", own_layers, 30),),) if own_layers < 30 else ()

    def share_after(self, gpu_shares=(), own_layers=30):
        """Return the KV cache's share of that for all layers, once the routes have changed."""
        self.route(gpu_shares, own_layers)
        trio.run(self.driver.update, clock=self.clock)
        return self.backend.kv_cache_bytes / NEEDS.context.size_bytes(65_536)

    async def _resize(self, kv_bytes, _):
        if not self.is_gpu_full:
            self.backend.blocks.budget_bytes = kv_bytes
            self.backend.kv_cache_bytes = kv_bytes


HALF = (1.0,) * 15 + (0.0,) * 15


@pytest.mark.parametrize(("layer_share", "pooled_share"), [(1 / 30, 0.5), (0.75, 0.75)], ids=["plain", "looped"])
def test_a_gpu_keeps_the_context_for_all_layers_until_the_routes_pool_it_with_another(layer_share, pooled_share):
    node = GpuNode(10, replace(NEEDS, context=msgspec.structs.replace(NEEDS.context, layer_share=layer_share)))
    assert node.share_after() == node.share_after((0.5,) * 30) == 1
    assert node.share_after(HALF) == pytest.approx(pooled_share)
    node.views.clear()
    assert node.share_after() == 1


def test_a_pooled_gpu_keeps_the_context_if_the_routes_give_it_more_layers_than_its_share():
    node = GpuNode(10)
    assert node.share_after((1.0,) * 18 + (0.0,) * 12, 18) == pytest.approx(0.6)
    assert node.share_after(HALF, 15) == pytest.approx(0.6)


def test_a_gpu_gets_its_context_back_if_the_routes_leave_a_peer_that_stays():
    node = GpuNode(10)
    assert node.share_after(HALF, 15) == pytest.approx(0.5)
    assert node.share_after((0.5,) * 30) == 1


def test_a_gpu_counts_as_pooled_although_it_has_spare_memory_for_further_layers():
    node = GpuNode(14)
    assert node.share_after() == 1
    assert node.share_after((1.0,) * 22 + (0.0,) * 8, 15) == pytest.approx(0.5)


def test_a_gpu_that_holds_the_weights_alone_has_a_larger_cache_only_while_it_is_pooled():
    node = GpuNode(19, context_tokens=None)
    peer = node.views.pop("b")
    alone = node.share_after()
    assert alone == 3 * GIB / NEEDS.context.size_bytes(65_536)
    peer.info.memory = msgspec.structs.replace(peer.info.memory, context_tokens=1 << 18)
    node.views["b"] = peer
    pooled = node.share_after(HALF, 15)
    assert pooled > alone
    node.views.clear()
    node.backend.blocks.used_bytes = 1
    assert node.share_after() == pooled, "a running request may need it"
    node.backend.blocks.used_bytes = 0
    assert node.share_after() == alone


def test_a_cache_that_another_program_kept_from_growing_grows_once_that_has_ended():
    node = GpuNode(10)
    pooled_share = node.share_after(HALF, 15)
    node.views.clear()
    node.is_gpu_full = True
    assert node.share_after() == pooled_share
    node.is_gpu_full = False

    async def wait():
        with trio.move_on_after(130):
            await node.driver.run()

    trio.run(wait, clock=node.clock)
    assert node.backend.kv_cache_bytes == NEEDS.context.size_bytes(65_536)
