"""What comes from the network for a relay: whatever it is, only steps of sequences that are known are computed."""

from __future__ import annotations

import ctypes
import random
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import zmq

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange, SequenceRows
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.relay import Relay, pack_hops
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.remote_interface import PassRows
from meshmoe.engine.runtime.job import StopFlag
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import ThreadPool, WorkspaceTable, library
from tests.engine.support import pool_of

HERE, THERE = NodeId("here"), NodeId("there")
HOPS = pack_hops((LayerRange(HERE, 1, 2), LayerRange(THERE, 2, 3)))


def step_of(sequence, *, samples=False):
    rows = range(sequence.rows)
    if not samples:
        return PassRows([sequence], [], True, rows, len(rows), may_relay=True)
    sampling = Sampler(SamplingParams(temperature=1.0, presence_penalty=1.0, seed=1), ()).describe([5]) * len(rows)
    return PassRows([sequence], [], True, (), len(rows), may_relay=True, sampled=rows, sampling=sampling)


class Ends:
    """A relay, a connection to it, and a peer's relay with a batch of two rows."""

    def __init__(self, context, engine):
        self.engine = engine
        self.relay, self.asker = self.new_relay(HERE), self.new_relay(THERE)
        self.heard = []
        self.relay.blame, self.relay.answered = self.heard.append, self.heard.append
        self.socket = context.socket(zmq.ROUTER)
        port = self.socket.bind_to_random_port("tcp://127.0.0.1")
        self.peer, self.waker = context.socket(zmq.DEALER), context.socket(zmq.DEALER)
        self.peer.set(zmq.ROUTING_ID, b"r/1/1/there")
        for one in (self.peer, self.waker):
            one.set(zmq.LINGER, 0)
            one.connect(f"tcp://127.0.0.1:{port}")
        self.inlet, self.asked = context.socket(zmq.PAIR), context.socket(zmq.PAIR)
        self.asked.bind("inproc://asked")
        self.inlet.connect("inproc://asked")
        self.asker.follow(HERE, self.inlet.underlying)
        self.table = WorkspaceTable()
        self.workspace = ctypes.addressof(self.table)
        assert library().meshmoe_fit(self.workspace, ctypes.byref(engine.residents.model), 2, 2)
        chosen, top_k = ctypes.cast(self.table.chosen, ctypes.POINTER(ctypes.c_int32)), engine.sizes.top_k
        chosen[0], chosen[top_k], chosen[top_k + 1] = 2, 2, 5  # one expert computes both rows, one the second

    def new_relay(self, node, basis=b"weights"):
        relay = Relay(node, basis, SimpleNamespace(stop_flag=StopFlag()))
        relay.attach(self.engine)
        return relay

    def compute(self, *messages):
        """Have the relay take these, leave what others send to the caller, and compute what it can."""
        found = []
        thread = threading.Thread(target=lambda: found.append(self.relay.receive(self.socket.underlying)))
        thread.start()
        for message in messages:
            self.peer.send(message)
        while self.relay._table.steps_waiting + self.relay._table.answers_waiting < len(messages):
            pass
        self.waker.send(b"a parcel")
        thread.join(10)
        assert found and self.socket.recv() == b"a parcel"
        library().meshmoe_relay_run(self.relay._address)
        self.relay.look()


@pytest.fixture
def ends(tmp_path, request):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path))
    model = load_model(checkpoint, getattr(request, "param", torch.bfloat16))
    residents = ResidentExperts(model.native, pool_of(checkpoint, model, model.experts))
    residents.refresh()
    with zmq.Context() as context, ThreadPool(1) as threads:
        ends = Ends(context, NativeBackend(residents, None, 16 << 20, threads))
        yield ends
        library().meshmoe_clear(ends.workspace)
        context.destroy(0)


def test_an_invalid_step_is_reported_and_other_steps_are_answered(ends):
    ends.compute(b"nonsense", b"")
    assert ends.heard == ["there", "there"]


def changes_of(message, count=400):
    """A message cut, and with some bytes behind its number changed."""
    chance, found = random.Random(5), []
    for _ in range(count):
        changed = bytearray(message[: chance.choice([len(message), chance.randrange(len(message))])])
        for _ in range(chance.randrange(4)):
            if len(changed) > 24:
                changed[chance.randrange(24, min(len(changed), 400))] = chance.choice([0, 1, 127, 128, 255])
        found.append(bytes(changed))
    return found


def test_steps_that_are_cut_or_changed_are_refused(ends):
    """Every count in a message is looked at before it is used; no text is known, so nothing is computed."""
    sent_bytes = ends.asker.ask_layers(ends.workspace, HOPS, step_of(SequenceRows(7, 33, 2), samples=True), 9)
    assert ends.asker.traffic(HERE) == (sent_bytes, 0)
    messages = changes_of(ends.asked.recv())
    ends.compute(*messages)
    assert ends.relay._table.steps == 0 < ends.relay._table.refused
    assert ends.relay._table.refused + len(ends.heard) == len(messages)


def test_truncated_or_altered_expert_calls_are_refused_or_reported(ends):
    assert ends.asker.ask_experts(ends.workspace, 0, [2, 5], HERE, 9)
    messages = changes_of(ends.asked.recv())
    ends.compute(*messages)
    assert ends.relay.pairs > 0 < ends.relay._table.refused
    assert ends.relay._table.refused + len(ends.heard) < len(messages)


def test_expert_calls_are_reported_to_the_cache_a_step_at_a_time(ends, monkeypatch):
    reports = []
    monkeypatch.setattr(ends.engine, "note_relayed", lambda chosen, first: reports.append((chosen.copy(), first)))
    assert ends.asker.ask_experts(ends.workspace, 0, [2, 5], HERE, 9)
    ends.compute(*[ends.asked.recv()] * 17)
    assert ends.relay.waiting
    ends.relay._serve_queued()
    ((chosen, first),) = reports
    assert (first, *chosen.shape[:2]) == (0, 1, 32)
    assert sorted(chosen[chosen >= 0]) == [2] * 32 + [5] * 16


@pytest.mark.parametrize("basis", [b"weights", b"other weights"])
def test_only_the_same_weights_and_arithmetic_are_served(ends, basis):
    asker, text, called = ends.new_relay(THERE, basis), ends.engine.sequence(), []
    asker.follow(HERE, ends.inlet.underlying)
    text.reserve(1)
    ends.engine.blocks.fill(text.blocks[0], torch.zeros(ends.engine.blocks.block_bytes, dtype=torch.uint8))
    text.length = text.reading = 1
    ends.relay.prepare((THERE, 7, 1, 2), 1, text)
    assert asker.ask_layers(ends.workspace, HOPS, step_of(SequenceRows(7, 1, 2)), 2)
    assert asker.ask_experts(ends.workspace, 0, [2, 5], HERE, 3)
    ends.compute(ends.asked.recv(), ends.asked.recv())
    ends.relay.take_back((THERE, 7, 1, 2))
    ends.engine.residents.relayed = lambda chosen, _: called.append(int((chosen >= 0).sum()))
    ends.relay._serve_queued()
    expected = (3, 3, [2 * ends.engine.sizes.top_k]) if basis == b"weights" else (1, 0, [])
    assert (text.length, ends.relay.pairs, called) == expected


@pytest.mark.parametrize("ends", [torch.float32, torch.bfloat16, torch.float16], indirect=True)
def test_answers_that_do_not_fit_are_not_taken(ends):
    sizes = ends.engine.sizes

    def rows(count, last=1.0):
        hidden = torch.ones(count, sizes.hidden, dtype=sizes.dtype)
        hidden[-1, -1] = last
        return hidden.view(torch.uint8).numpy().tobytes()

    def chosen(expert=3):
        return np.full((2, 2, sizes.top_k), expert, np.int16).tobytes()

    took = (2000).to_bytes(8, "little")
    assert ends.asker.take_experts(ends.workspace, 0, [2, 5], took + rows(3)) == 2e-6
    for content in (b"", took + rows(2), took + rows(4), took + rows(3, torch.inf), took + rows(3, torch.nan)):
        assert ends.asker.take_experts(ends.workspace, 0, [2, 5], content) is None

    def take(content, times_s=(0.5, 0.25), *, samples=False):
        step = step_of(SequenceRows(7, 1, 2), samples=samples)
        return ends.asker.take_layers(ends.workspace, HOPS, step, content + np.array(times_s, np.float32).tobytes())

    for tokens, is_valid in (([0, 5], True), ([-1, 5], False), ([0, -2], False), ([0, 1 << 20], False), ([0], False)):
        assert (take(np.array(tokens, np.int32).tobytes() + chosen(), samples=True) is not None) == is_valid

    assert take(rows(2) + chosen()) == ([2 * sizes.top_k] * 2, (0.5, 0.25))
    for unusable in (0, -1, np.inf, np.nan):
        assert take(rows(2) + chosen(), (0.5, unusable)).computed_s == ()
    assert take(rows(2) + chosen(), [0.5]) is None
    for content in (b"", rows(2), rows(2, torch.nan) + chosen(), rows(2) + chosen(-2), rows(2) + chosen(999)):
        assert take(content) is None
