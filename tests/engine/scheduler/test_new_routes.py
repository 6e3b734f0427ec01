"""A request that waits for room in a peer's KV cache starts once the mesh has room for it."""

from dataclasses import replace

import pytest
import trio

from meshmoe.engine.routing.table import RouteTable
from meshmoe.sharing.drivers.routes import pipelines_of
from tests.engine.scheduler.virtual_mesh import tokens
from tests.engine.support import complete

pytestmark = pytest.mark.xdist_group("engine simulation")  # They share their models.

CHANGES = {
    "another route": {"usual": ()},
    "a larger KV cache on the peer": {"peer_kv_bytes": {"n1": 10**9}},
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("has_remote_cache", [True, False], ids=["with KV transfers", "without"])
def test_a_request_that_had_no_room_on_a_peer_does_not_wait_for_that_peers_step(on_a_mesh, change, has_remote_cache):
    async def case(engine, _mesh):
        backend = engine.backend
        if not has_remote_cache:
            backend.remote_cache = None
        route = pipelines_of("n0", ["n1"] * len(backend.sizes.moe))
        backend.routes = RouteTable(usual=route, peer_kv_bytes={"n1": 3 * backend.blocks.block_bytes})
        async with trio.open_nursery() as nursery:
            for seed in (1, 2):
                nursery.start_soon(lambda seed=seed: complete(engine, tokens(seed, 20), max_tokens=1))
                await trio.sleep(1)
            first, second = engine._scheduler._requests
            assert first.busy and not second.running
            backend.routes = replace(backend.routes, **CHANGES[change])
            await trio.sleep(0.5)
            assert first.busy and not first.computed
            assert second.step_number

    on_a_mesh(case, [1, 50])
