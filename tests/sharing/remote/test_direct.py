"""Which decode steps are passed on without Python, and what is left of a layer's calls when one of them fails."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from meshmoe.core.messages import LayerRange, SequenceRows
from meshmoe.engine.backends.native.relay import RelayAnswer
from meshmoe.engine.backends.peer_calls import PeerCalls
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.remote_interface import PassRows
from meshmoe.engine.runtime.job import Priority
from meshmoe.engine.runtime.thread import open_compute
from meshmoe.network.transfers.calls import CallTable, CallTimeouts
from meshmoe.network.transfers.peer_times import PeerTimes
from meshmoe.sharing.remote.direct import Chain, DirectCalls


def step(length, rows=1):
    return PassRows([SequenceRows(7, length, rows)], [], True, list(range(rows)), rows, may_relay=True)


def chain_behind(length):
    chain = Chain((LayerRange("here", 1, 3), LayerRange("there", 3, 4)))
    chain.by_python(step(0, length))
    return chain


@pytest.mark.parametrize(
    ("read", "length", "rows", "plain"),
    [
        (33, 33, 2, True),
        (33, 62, 2, True),
        (32, 32, 1, False),  # begins a page
        (33, 63, 2, False),  # leaves it
        (34, 31, 1, False),  # wrong drafts have led into the next one
        (250, 255, 1, False),  # a recurrent state is copied behind it
        (1, 1, 30, False),  # more than a recurrent state can take back
    ],
)
def test_steps_are_plain_within_the_prepared_page(read, length, rows, plain):
    assert chain_behind(read).takes(step(length, rows)) == plain
    assert not chain_behind(read).takes(replace(step(length, rows), decode=False))


@pytest.mark.parametrize(("every", "least", "most"), [(1, 4, 10), (5, 20, 100), (500, 2800, 3000)])
def test_a_chain_that_refuses_often_is_seldom_tried(every, least, most):
    chain, tried = chain_behind(5), 0
    for _ in range(3000):
        if chain.takes(step(5)):
            tried += 1
            if tried % every:
                chain.answered(0.001)
                continue
            chain.failed()
        chain.by_python(step(5))
    assert least <= tried <= most


def test_a_chain_is_named_from_its_third_refusal_until_a_step_is_answered():
    chain = chain_behind(5)
    named = []
    for _ in range(3):
        chain.failed()
        chain.by_python(step(5))
        named.append(chain.is_refused)
    assert named == [False, False, True]
    while not chain.takes(step(5)):
        chain.by_python(step(5))
    chain.answered(0.001)
    assert not chain.is_refused


def test_one_refusal_leaves_no_call_behind():
    calls, asked = CallTable(), []

    def ask_experts(workspace, layer, experts, peer, call):
        asked.append(peer)
        if len(asked) == 1:
            calls.settle(call, peer, RelayAnswer(call, peer, None, 0.0))
        return 1

    relay = SimpleNamespace(reached={"a", "b"}, row_bytes=8, lacking=lambda *_: {0: 1, 1: 1}, ask_experts=ask_experts)
    mesh = SimpleNamespace(holders=lambda expert: ["c", "ab"[expert.index]], call_time_s=lambda *_: 0.001)
    client = SimpleNamespace(times=PeerTimes(), patience=CallTimeouts(), checks=None)

    def ask(job, direct):
        batch = PeerCalls(SimpleNamespace(waits=lambda: None), job)
        batch.rows = [Row(None, 0, GenerationStats())]
        return direct.experts(batch, 0, lambda: asked.append("home"))

    async def main():
        async with open_compute(threads=1, jobs_max=1) as compute:
            return await compute.run(Priority.DECODE, ask, DirectCalls(relay, client, None, calls, mesh))

    assert not trio.run(main)
    assert (asked, len(calls)) == (["a", "b", "home"], 0)
