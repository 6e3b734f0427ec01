"""A node's KV cache follows the division of the mesh's memory."""

from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshmoe.core.errors import CapacityError
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.node.drivers.memory import MemoryDriver
from meshmoe.switching.fit import ContextNeeds, MemoryOffer, ModelNeeds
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
                node.require_ready()
            assert not node.status().serving.ready
            return node.status().model.context_tokens, node.worker.kv_tokens_max

    assert trio.run(main) == (0, 1), "a published 0 would mean the whole context"


def test_the_cache_grows_with_a_second_machine_and_shrinks_only_for_experts():
    offer = MemoryOffer(12 * GIB, maps_trunk=True)
    views, pinned, blocks = {}, [0], SimpleNamespace(budget_bytes=0)

    async def resize(kv_bytes, _):
        blocks.budget_bytes = kv_bytes

    engine = SimpleNamespace(resize_kv_cache=resize, backend=SimpleNamespace(blocks=blocks, gpu_shares=()))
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


@pytest.mark.parametrize(("layer_share", "pooled_share"), [(1 / 30, 0.5), (0.75, 0.75)], ids=["plain", "looped"])
def test_a_gpu_keeps_the_context_for_all_layers_until_the_routes_pool_it_with_another(layer_share, pooled_share):
    needs = replace(NEEDS, context=msgspec.structs.replace(NEEDS.context, layer_share=layer_share))
    offer = MemoryOffer(28 * GIB, maps_trunk=True, context_tokens=65_536).with_gpus(10 * GIB, 10 * GIB)
    views = {"b": SimpleNamespace(info=SimpleNamespace(memory=offer))}
    backend = SimpleNamespace(blocks=SimpleNamespace(budget_bytes=0), gpu_shares=())

    async def resize(kv_bytes, _):
        backend.blocks.budget_bytes = kv_bytes

    engine = SimpleNamespace(resize_kv_cache=resize, backend=backend)
    driver = MemoryDriver(offer, needs, engine, SimpleNamespace(node="a", serving=lambda: views), lambda: 0)

    def share_after(gpu_shares):
        backend.gpu_shares = gpu_shares
        trio.run(driver.update)
        return backend.blocks.budget_bytes / NEEDS.context.size_bytes(65_536)

    assert share_after(()) == share_after((0.5,) * 30) == 1
    assert share_after((1.0,) * 15 + (0.0,) * 15) == pytest.approx(pooled_share)
    views.clear()
    assert share_after(()) == 1
