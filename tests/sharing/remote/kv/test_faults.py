"""Whatever a source or a standby does, the tokens are the same, and no block is sent without its digest."""

from functools import partial
from time import perf_counter

import pytest
import trio

from meshmoe.cli.views.status_summary import summary_lines
from meshmoe.core.messages import Lane, LayerRange
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, Prefix
from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from meshmoe.engine.scheduler.request import block_digests
from meshmoe.sharing.remote.kv.pull import Want
from meshmoe.transport.kv_messages import KvData, KvProbe, KvRead
from meshmoe.transport.link_rates import LinkRates
from tests.sharing.remote.kv.support import ENDLESS, LONG, SHORT, ask, contexts, expected, full_blocks, run_mesh, until
from tests.sharing.remote.pipelines import run_pipelines

BLOCK_BYTES = 3 * 2 * 2 * 16 * 4 * BLOCK_TOKENS  # layers, keys and values, heads, width, bytes


def prompts():
    """Prompts without a common prefix."""
    return ((first, *SHORT[:130]) for first in range(3, 200))


def flipped(piece):
    return piece[:100] + bytes([piece[100] ^ 1]) + piece[101:]


def swapped(piece):
    """Intact records in another order, so that each belongs to another block."""
    return piece[len(piece) // 2 :] + piece[: len(piece) // 2]


def test_a_source_that_misbehaves_costs_only_the_recomputation(tmp_path, model, monkeypatch):
    async def case(mesh, a, b):
        source, fresh = a.worker.kv.exchange._source, prompts()
        honest = source._piece

        async def recomputed():
            prompt = next(fresh)
            first, second = await ask(a, prompt), await ask(b, prompt)
            assert (second.tokens, second.stats.shared_tokens) == (first.tokens, 0)

        async def changed(change, read):
            return change(bytes(await honest(read)))

        for count, change in enumerate((flipped, swapped, lambda piece: piece[:-1]), 1):
            source._piece = partial(changed, change)
            await recomputed()
            assert b.worker.kv.status().rejected == b.status().faults["bad_kv_block"] == count
        source._piece = partial(changed, lambda _: b"")  # evicted after the probe
        await recomputed()
        assert b.worker.kv.status().rejected == 3

        # Silence ends with the grace period, long before the timeout of a call.
        monkeypatch.setattr("meshmoe.sharing.remote.kv.link.STALL_S", 600.0)
        monkeypatch.setattr("meshmoe.sharing.remote.kv.pull.GRACE_S_MAX", 0.3)
        for kind in (KvRead, KvProbe):
            a.network.messenger.on(kind, lambda *_: None)
            await recomputed()

    run_mesh(tmp_path, model, case)


@pytest.mark.slow
def test_a_source_that_offers_blocks_and_sends_none_is_replaced(tmp_path, model):
    async def case(mesh, a, b, c):
        first, _ = await ask(a, SHORT), await ask(b, SHORT)

        async def nothing(read):
            return b""

        a.worker.kv.exchange._source._piece = nothing
        c.worker.kv.exchange._puller.rate = {"a": 2e9, "b": 1e9}.get
        second = await ask(c, SHORT)
        assert (second.tokens, second.stats.shared_tokens) == (first.tokens, full_blocks(SHORT))

    run_mesh(tmp_path, model, case, "abc")


@pytest.mark.slow
def test_a_paused_request_keeps_its_blocks_from_copies_until_its_home_node_is_gone(tmp_path, model, monkeypatch):
    async def case(mesh, a, b, c):
        prompt, pool = LONG[:300], b.worker.engine.backend.blocks
        await ask(c, prompt)
        run_pipelines(a, ((LayerRange("b", 1, 3),),))
        a.worker.engine.backend.remote_releases = None  # To b, the request is paused from its last step on.
        await ask(a, SHORT)
        await until(lambda: pool.lent_bytes)
        monkeypatch.setattr("meshmoe.engine.scheduler.layer_server.perf_counter", lambda: perf_counter() + 3600)
        pull, want = b.worker.kv.exchange._puller.pull, Want(Prefix(False, block_digests(prompt, [])), 0b111)
        assert await pull(want) == "full" and pool.lent_bytes
        await mesh.remove(a)
        await until(lambda: not pool.lent_bytes)
        assert await pull(want) == "" and b.worker.kv.exchange.cached_here(want.prefix) == 9

    run_mesh(tmp_path, model, case, "abc", b={"kv_cache_bytes": 12 * BLOCK_BYTES})


def test_blocks_go_only_to_who_presents_their_digest_and_only_if_that_is_faster(tmp_path, model, monkeypatch):
    async def case(mesh, a, b):
        run_pipelines(a, ((LayerRange("b", 1, 3),),))
        await ask(a, SHORT)
        exchange, prefix = b.worker.kv.exchange, Prefix(False, block_digests(SHORT, []))

        async def read(digests, layers, basis=exchange.link.basis):
            message = partial(
                KvRead, basis=basis, digests=digests[:1], layers=bytes([layers]), offset=0, length=1 << 20
            )
            return bool((await exchange.link.call("a", Lane.BULK, message, KvData))[1])

        assert await read(prefix.digests, 0b001)
        assert not await read(prefix.names(), 0b001), "a probe reveals names, which must not open a block"
        assert not await read(prefix.digests, 0b011), "layer 1 of that block is stale memory"
        assert not await read(prefix.digests, 0b001, basis=b"another")

        exchange.link.rates = LinkRates()  # without the node's probes
        exchange._puller.measured("a", 1, 1.0)
        assert await exchange._puller.pull(Want(prefix, 0b111, KvTransfers.token_s)) == "slow"
        assert not b.worker.kv.status().received_bytes

    run_mesh(tmp_path, model, case)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["the source", "the node that fetches"])
def test_a_node_dies_during_a_transfer(tmp_path, model, lost, monkeypatch):
    monkeypatch.setattr("meshmoe.sharing.remote.kv.plan.KV_READ_BLOCKS_MAX", 1)

    async def case(mesh, a, b, c):
        first, source = await ask(b, SHORT), b.worker.kv.exchange._source
        honest, early = source._piece, block_digests(SHORT, [])[:4]
        run_pipelines(a, ((LayerRange("c", 0, 3),),))

        async def stall(read):
            return await honest(read) if read.digests[0] in early else await trio.sleep_forever()

        async def kill():
            await until(lambda: c.worker.kv.exchange.cached_here(Prefix(False, early)) == 4)
            source._piece = honest
            await mesh.remove(b if lost == "the source" else c)

        source._piece = stall
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill)
            second = await ask(a, SHORT)
        assert second.tokens == first.tokens
        assert second.stats.shared_tokens == (4 * BLOCK_TOKENS if lost == "the source" else full_blocks(SHORT))

    run_mesh(tmp_path, model, case, "abc")


@pytest.mark.slow
def test_a_node_that_opts_out_neither_offers_nor_receives_and_still_caches_its_layers(tmp_path, model):
    async def case(mesh, a, b):
        for (first, second), prompt in zip(((a, b), (b, a)), prompts(), strict=False):
            await ask(first, prompt)
            assert not (await ask(second, prompt)).stats.shared_tokens
        run_pipelines(a, ((LayerRange("b", 1, 3),),))
        assert [(await ask(a, SHORT)).stats.shared_tokens for _ in range(2)] == [0, full_blocks(SHORT)]

        async def crash():
            await until(lambda: contexts(a) and "offers" in contexts(a)[0].unprotected)
            await until(lambda: "b does not receive KV blocks" in contexts(a)[0].unprotected)
            assert b.worker.kv.status().sent_bytes == b.worker.kv.status().received_bytes == 0
            await mesh.remove(b)

        answer = await ask(a, LONG, ENDLESS, crash)
        assert answer.tokens == await expected(model, LONG, ENDLESS)
        assert answer.stats.recomputed_tokens >= len(LONG)

    run_mesh(tmp_path, model, case, b={"kv_sharing": "off"})


def test_a_standby_without_memory_keeps_its_own_request_and_the_context_is_reported(tmp_path, model):
    async def case(mesh, a, b):
        async def look():
            await until(lambda: contexts(a) and contexts(a)[0].unprotected)
            assert contexts(a)[0].unprotected == "b has no room in its KV cache"
            assert contexts(a)[0].protected_tokens < 1024
            lines = [line.plain for line in summary_lines(a.status(), 200)]
            assert any("1 context of 1," in line and "tokens unprotected: b has no room" in line for line in lines)

        async def beside():
            await ask(a, LONG, ENDLESS, look)

        answer = await ask(b, SHORT, ENDLESS, beside)
        assert answer.tokens == await expected(model, SHORT, ENDLESS)
        assert not answer.stats.recomputed_tokens

    run_mesh(tmp_path, model, case, b={"kv_cache_bytes": 36 * BLOCK_BYTES})
