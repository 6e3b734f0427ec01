"""Routes change, caches overflow and nodes die in the middle of slow transfers. No token may change."""

import random

import msgspec
import pytest
import trio

from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.remote.kv.source import KvSource
from meshmoe.transport.messages import LayerRange
from tests.node.support import SEEDED, written_alone
from tests.remote.kv.support import SHORT, ask, long_model, run_mesh, until
from tests.remote.test_pipelines import run_pipelines

PROMPTS = [SHORT + SHORT[at : at + length] for at, length in ((0, 20), (0, 230), (7, 100), (50, 1))]
SAMPLING = msgspec.structs.replace(SEEDED, max_tokens=70)
ROUNDS = 3

soak = [pytest.param(family, seed, marks=pytest.mark.soak) for family in ("qwen3_moe", "qwen3_next") for seed in (2, 3)]


def random_route(rng, peers):
    """Give each of the three layers to the home node or to a peer."""
    route, previous = [], None
    for layer in range(3):
        node = rng.choice([None, *peers])
        if node is not None:
            route += [()] * (previous is None)
            route[-1] += (LayerRange(node, layer, layer + 1),)
        previous = node
    return tuple(route)


def is_drained(engine):
    """Whether no block has leaked, once the sequences that peers have not released are evicted."""
    pool = engine.backend.blocks
    engine.compute.hub.tell(lambda _: pool.reclaim(), None)
    return not pool.lent and not pool.used_bytes


@pytest.mark.parametrize(("family", "seed"), [pytest.param("qwen3_next", 1, marks=pytest.mark.slow), *soak])
def test_the_tokens_never_change(tmp_path, family, seed, monkeypatch):
    model, rng, serve = long_model(family, tmp_path / "model"), random.Random(seed), KvSource._serve
    reading = []

    async def serve_slowly(source, peer, read):
        reading.extend([source._link.peers.node, peer])
        await trio.sleep(0.05 * rng.random())
        await serve(source, peer, read)

    monkeypatch.setattr(KvSource, "_serve", serve_slowly)
    monkeypatch.setattr("meshmoe.remote.kv.plan.KV_READ_BLOCKS_MAX", 2)
    for name, value in (("LONG_BLOCKS", 8), ("TAIL_TOKENS", 64), ("RETRY_S", 0.1), ("LOOK_S", 0.05)):
        monkeypatch.setattr(f"meshmoe.engine.scheduler.kv_transfers.{name}", value)

    async def case(mesh, a, b, *victims):
        wanted = await written_alone(model, PROMPTS, [SAMPLING])

        async def client():
            for _ in range(ROUNDS):
                at = rng.randrange(len(PROMPTS))
                assert (await ask(rng.choice([a, b]), PROMPTS[at], SAMPLING)).tokens == wanted[at]

        async def disturb():
            while True:
                for home in (a, b):
                    run_pipelines(home, random_route(rng, home.worker.kv.keepers()))
                engine = rng.choice(mesh.nodes).worker.engine
                engine.compute.hub.tell(lambda pool: pool.reclaim(), engine.backend.blocks)
                await trio.sleep(rng.random())

        async def kill(victim):
            await until(lambda: victim.settings.node in reading)
            with trio.CancelScope(shield=True):
                await mesh.remove(victim)

        async with trio.open_nursery() as faults:
            faults.start_soon(disturb)
            for victim in victims:
                faults.start_soon(kill, victim)
            async with trio.open_nursery() as clients:
                for _ in range(3):
                    clients.start_soon(client)
            faults.cancel_scope.cancel()
        assert sum(home.worker.kv.status().received_bytes for home in (a, b))
        await until(lambda: all(is_drained(home.worker.engine) for home in (a, b)))

    run_mesh(tmp_path, model, case, "abcd", drafts=parse_draft_mode("2"), kv_cache_bytes=1 << 20)
