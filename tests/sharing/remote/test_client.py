"""Late and missing peers, as the caller of experts meets them: in virtual time, over the in-memory transport."""

import functools
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import torch
import trio
import trio.testing
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import HEADER_BYTES_MAX, PARCEL_BYTES_MAX, Lane
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.remote_interface import LayerCall
from meshmoe.network.transfers.calls import CallTable, pack_tensor, split_call, unpack_tensor
from meshmoe.network.transfers.peer_times import DEADLINE_S_MIN
from meshmoe.sharing.remote.client import CallTimeouts, Client
from meshmoe.transport.messages import CallCancel, CallFailed, ExpertCall, ExpertReply
from meshmoe.transport.messenger import Messenger
from tests.transport.memory import MemoryHub

SLOW, FAST = NodeId("a-slow"), NodeId("b-fast")


class Peer:
    """Answers calls after `delay_s` with twice the hidden states; or not at all, or with a refusal."""

    def __init__(self, messenger, nursery):
        self.delay_s = 0.001
        self.silent = self.busy = False
        self.calls = self.cancels = 0
        self._messenger, self._nursery = messenger, nursery
        messenger.on(ExpertCall, self._called)
        messenger.on(CallCancel, self._cancelled)

    def _called(self, parcel, decoded):
        self.calls += 1
        if not self.silent:
            self._nursery.start_soon(self._answer, parcel.sender, decoded)

    def _cancelled(self, parcel, decoded):
        self.cancels += 1

    async def _answer(self, sender, decoded):
        await trio.sleep(self.delay_s)
        if self.busy:
            self._messenger.try_post(sender, Lane.DATA, CallFailed(id=decoded.message.id, reason="busy"))
            return
        hidden = unpack_tensor(decoded.tensor)
        outputs = torch.cat([2 * (hidden[one.rows] if one.rows else hidden) for one in decoded.message.experts])
        assert outputs.nbytes <= PARCEL_BYTES_MAX - HEADER_BYTES_MAX, "a holder refuses such a call"
        self._messenger.post(sender, Lane.DATA, ExpertReply(id=decoded.message.id), tensor=pack_tensor(outputs))


class Knowledge:
    def __init__(self):
        self.of = SLOW, FAST

    def holders(self, expert):
        return self.of

    def is_lost(self, expert):
        return False

    def call_time_s(self, peer, payload_bytes):
        return 0.001 if peer == SLOW else 0.002  # the slow one is asked first

    async def wait_changed(self):
        await trio.sleep_forever()


class Bench:
    """A client and two peers."""

    def __init__(self, client, knowledge, peers):
        self.client, self.knowledge = client, knowledge
        self.slow, self.fast = peers
        self.stats = GenerationStats()

    async def ask(self, *, decode=True):
        hidden = torch.arange(4.0).reshape(1, 4)
        call = LayerCall(0, hidden, {0: [0], 1: [0]}, decode, self.stats)
        began = trio.current_time()
        outputs = await self.client.compute(call)
        assert all(torch.equal(out, 2 * hidden) for out in outputs.values()) and len(outputs) == 2
        return trio.current_time() - began


@asynccontextmanager
async def open_bench(*, patience=None):
    hub, knowledge = MemoryHub(), Knowledge()
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        names = (NodeId("me"), SLOW, FAST)
        transports = [await stack.enter_async_context(hub.attach(name, 1)) for name in names]
        for one in transports:
            for name, other in zip(names, transports, strict=True):
                if one is not other:
                    one.connect(name, other.endpoints)
        mine, *theirs = [Messenger(transport) for transport in transports]
        for messenger in (mine, *theirs):
            nursery.start_soon(messenger.run)
        client = Client(mine, CallTable(), knowledge, patience)
        yield Bench(client, knowledge, [Peer(messenger, nursery) for messenger in theirs])
        nursery.cancel_scope.cancel()


def virtual(test):
    @functools.wraps(test)
    def run():
        trio.run(test, clock=trio.testing.MockClock(autojump_threshold=0))

    return run


@virtual
async def test_a_silent_peer_is_reported_and_another_one_is_called():
    async with open_bench() as bench:
        for _ in range(40):
            await bench.ask()
        assert bench.fast.calls == 0
        bench.slow.silent = True
        assert await bench.ask() == pytest.approx(DEADLINE_S_MIN, abs=0.01)
        assert bench.stats.retries == 1
        assert await bench.ask() < 0.01  # it is passed over for a while
        assert (bench.slow.calls, bench.slow.cancels, bench.fast.calls) == (41, 1, 2)


@virtual
async def test_a_late_call_is_waited_for():
    async with open_bench() as bench:
        for _ in range(40):
            await bench.ask()
        bench.slow.delay_s = 0.2
        assert await bench.ask() == pytest.approx(0.2, abs=0.01)
        assert bench.fast.calls == 0


@virtual
async def test_patience_is_of_the_whole_request():
    async with open_bench(patience=CallTimeouts(attempt_s=1.0, total_s=10.0)) as bench:
        bench.slow.silent = bench.fast.silent = True
        began = trio.current_time()

        async def answer_again_later():
            await trio.sleep(6.5)
            bench.slow.silent = bench.fast.silent = False

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer_again_later)
            await bench.ask()  # spends 6 to 8 of 10 seconds, and is served
        assert 6.0 < bench.stats.stalled_s < 9.0
        assert await bench.ask() < 0.1, "what is answered at once needs no patience"
        bench.slow.silent = bench.fast.silent = True
        with pytest.raises(ExpertUnavailableError, match=r"0/0, 0/1.* has waited 1[01] s in all"):
            await bench.ask()
        assert trio.current_time() - began < 12.0
        with pytest.raises(ExpertUnavailableError):
            await bench.ask()  # a first attempt, and no more
        assert trio.current_time() - began < 14.0


@virtual
async def test_an_expert_that_nobody_holds_is_waited_for_no_longer_than_the_request_may():
    async with open_bench(patience=CallTimeouts(total_s=5.0)) as bench:
        bench.knowledge.of = ()
        began = trio.current_time()
        with pytest.raises(ExpertUnavailableError, match="no node holds it"):
            await bench.ask()
        assert 4.9 < trio.current_time() - began < 6.1


@virtual
async def test_a_slow_peer_that_no_other_can_replace_is_waited_for():
    async with open_bench() as bench:
        bench.knowledge.of = (SLOW,)
        bench.slow.delay_s = 2.5 * CallTimeouts().prefill_attempt_s
        await bench.ask(decode=False)
        retries = bench.stats.retries
        for _ in range(48):
            assert await bench.ask(decode=False) == pytest.approx(bench.slow.delay_s, abs=0.01)
        assert bench.stats.retries == retries


@virtual
async def test_the_experts_of_a_large_chunk_are_computed_although_one_reply_cannot_hold_them():
    hidden = torch.arange(1200.0)[:, None].repeat(1, 7168)
    rows = {0: list(range(1200)), 1: list(range(1199, 0, -2)), 2: list(range(0, 1200, 2))}
    async with open_bench() as bench:
        outputs = await bench.client.compute(LayerCall(0, hidden, rows, False, bench.stats))
    assert all(torch.equal(outputs[expert], 2 * hidden[own]) for expert, own in rows.items())
    assert bench.stats.retries == 0


@settings(derandomize=True, max_examples=30, deadline=None)
@given(st.lists(st.integers(1, 4096), min_size=1, max_size=12), st.sampled_from([64, 2048, 2880, 7168]))
@example([4096] * 8, 7168)
def test_the_parts_of_a_call_fit_in_a_message_and_have_each_row_once(counts, width):
    rows = {expert: list(range(count)) for expert, count in enumerate(counts)}
    parts = split_call(LayerCall(0, torch.empty(4096, width, device="meta"), rows, False, GenerationStats()))
    for part in parts:
        assert 0 < 4 * width * sum(map(len, part.rows.values())) <= PARCEL_BYTES_MAX - HEADER_BYTES_MAX
    assert {expert: [row for part in parts for row in part.rows.get(expert, ())] for expert in rows} == rows
