"""Which of peers' steps are computed next, while others come."""

import math
from types import SimpleNamespace
from unittest.mock import Mock

import torch
import trio

from meshmoe.core.messages import SequenceRows
from meshmoe.engine.remote_interface import PassRows, PeerStep, PipelineError
from meshmoe.engine.runtime.thread import open_compute
from meshmoe.engine.scheduler.layer_server import RUNNING_S, LayerServer


def test_a_step_that_comes_while_the_next_is_chosen_waits():
    server = LayerServer(SimpleNamespace(blocks=SimpleNamespace(states=None), on_wait=[], relay=None))
    step = PeerStep(
        "home", 0, 1, PassRows([SequenceRows(7, 0, 1)], [5], True, [0], 1, may_relay=True), None, math.inf, None
    )

    class Looked(PeerStep):
        @property
        def expires_s(self):
            server.submit(step)  # on another thread, as a rule
            return math.inf

    first = Looked(*step)
    server.submit(first)
    assert server._schedule() == [first]
    assert server._queued() == [step]


def test_a_retry_replaces_its_equal_step_in_the_queue():
    server = LayerServer(SimpleNamespace(blocks=SimpleNamespace(states=None), on_wait=[], relay=None))
    rows = PassRows([SequenceRows(7, 0, 1)], [], True, [0], 1, may_relay=True)
    refused = []
    for call in (2, 1):  # The retry has overtaken the step.
        server.submit(PeerStep("home", 1, 2, rows, torch.ones(1, 8), math.inf, refused.append, call))
    assert [step.call for step in server._schedule()] == [2]
    assert list(map(str, refused)) == ["a later step has replaced this one"]


def test_a_step_that_makes_the_worker_fail_is_refused():
    backend = SimpleNamespace(blocks=SimpleNamespace(states=None), on_wait=[], relay=None, batch=lambda _: Mock())
    server = LayerServer(backend)
    answers = []

    async def main():
        async with open_compute(threads=1, jobs_max=8) as compute, trio.open_nursery() as nursery:
            nursery.start_soon(server.run, compute)
            server.submit(PeerStep("home", 0, 1, None, None, math.inf, answers.append))
            with trio.fail_after(60):
                while not answers:
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert [type(answer) for answer in answers] == [PipelineError]


def test_a_sequence_whose_steps_the_relay_computes_counts_as_running(monkeypatch):
    now_s, relay = 100.0, SimpleNamespace(steps=0)
    monkeypatch.setattr("meshmoe.engine.scheduler.layer_server.perf_counter", lambda: now_s)
    server = LayerServer(SimpleNamespace(blocks=SimpleNamespace(states=None), on_wait=[], relay=relay))
    server.sequences = ["a peer's sequence"]
    assert not server.running
    relay.steps += 1
    assert server.running
    now_s += RUNNING_S
    assert not server.running
