"""Fuzz targets for the relay's parsers in C. An input's first byte chooses the model, and the rest are messages."""

import ctypes
import struct
from functools import cache
from types import SimpleNamespace

import numpy as np
import zmq

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange, SequenceRows
from meshmoe.engine.backends.native.relay import RELAY_ROWS_MAX, Relay, pack_hops
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.remote_interface import PassRows
from meshmoe.engine.runtime.job import StopFlag
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.native.library import WorkspaceTable, library
from tests.engine.batches import IDS
from tests.fuzz.models import FAMILIES, new_bench

_HERE = NodeId("here")
_THERE = NodeId("there")
_SEPARATOR = b"|next|"
_LENGTH = 5
"""The tokens in the KV cache of each prepared sequence."""

_FIRST_LAYERS = pack_hops((LayerRange(_HERE, 0, 2), LayerRange(_THERE, 2, 3)))
_LAST_LAYERS = pack_hops((LayerRange(_HERE, 1, 3),))
_PREPARED = ((_THERE, 1, 0, 2), (_THERE, 2, 0, 2), (_THERE, 3, 1, 3), (_THERE, 4, 1, 3))


class _Node:
    """A relay with prepared sequences, and a socket through which its peer reaches it."""

    def __init__(self, family):
        self.bench = new_bench(family)
        self.relay = self._new_relay(_HERE)
        self.reported = []
        self.relay.blame = self.reported.append
        self.relay.answered = self.reported.append
        context = zmq.Context.instance()
        self._socket = context.socket(zmq.PAIR)
        self._socket.bind(f"inproc://fuzz-{family}")
        self.peer = context.socket(zmq.PAIR)
        self.peer.connect(f"inproc://fuzz-{family}")
        self.relay.follow(_THERE, self._socket.underlying)
        for key in _PREPARED:
            sequence = self.bench.engine.sequence()
            self.bench.read(sequence, IDS[:_LENGTH], decode=False)
            self.relay.prepare(key, 1, sequence)
        self._slots = self.relay._slots.copy()
        self.asker = self._new_relay(_THERE)
        self.asker.follow(_HERE, self._socket.underlying)
        self._workspace = WorkspaceTable()

    def _new_relay(self, node):
        relay = Relay(node, b"weights", SimpleNamespace(stop_flag=StopFlag()))
        relay.attach(self.bench.engine)
        return relay

    def workspace(self, rows):
        """Return the address of a batch whose rows have selected the first experts."""
        address = ctypes.addressof(self._workspace)
        assert library().meshmoe_fit(address, ctypes.byref(self.bench.engine.residents.model), rows, rows)
        chosen = ctypes.cast(self._workspace.chosen, ctypes.POINTER(ctypes.c_int32))
        top_k = self.bench.engine.sizes.top_k
        for at in range(rows * top_k):
            chosen[at] = at % top_k
        return address

    def serve(self, messages):
        """Have the relay serve messages from its initial state, and return what it has sent."""
        self.relay._slots[:] = self._slots
        self.reported.clear()
        for message in messages:
            self.peer.send_multipart([b"r/1/1/there", message])
        self.peer.send(b"end")
        assert self.relay.receive(self._socket.underlying) == b"end"
        while self.relay._table.steps_waiting:  # A run may end after a refusal.
            library().meshmoe_relay_run(self.relay._address)
        self.relay.look()
        sent = []
        while self.peer.poll(0):
            sent.append(self.peer.recv())
        return sent


def _step(names, rows, *, samples):
    """Describe a decode step that returns hidden states, and tokens too if it ``samples``."""
    sequences = [SequenceRows(name, _LENGTH, rows) for name in names]
    every = range(rows * len(names))
    sampled = every if samples else ()
    sampler = Sampler(SamplingParams(temperature=0.8, top_k=9, top_p=0.9, presence_penalty=1.0, seed=1), ())
    sampling = sampler.describe([5, 7]) * len(sampled)
    return PassRows(sequences, [], True, every, len(every), may_relay=True, sampled=sampled, sampling=sampling)


@cache
def _node(family):
    return _Node(family)


def _node_for(data):
    return _node(FAMILIES[sum(data[:1]) % len(FAMILIES)])


def relay_calls(data):
    """Calls from a member. Each is computed, refused or reported. Returns the number that were computed."""
    node = _node_for(data)
    messages = data[1:].split(_SEPARATOR, 32)
    refused_before = node.relay._table.refused
    sent = node.serve(messages)
    refusal = struct.pack("<i", 2)
    computed = sum(message[4:8] != refusal for message in sent)
    assert computed + node.relay._table.refused - refused_before + len(node.reported) == len(messages), data
    return computed


def relay_replies(data):
    """The content of a reply to a call with two rows. Returns whether it fits a call for layers or for experts."""
    node = _node_for(data)
    # A bytes object has spare room at its end, where the sanitizer would not notice a read.
    content = (ctypes.c_char * len(data[1:])).from_buffer(np.frombuffer(data[1:], np.uint8).copy())
    seconds = node.asker.take_experts(node.workspace(2), 0, [0, 1], content)
    steps = (_step([1], 2, samples=samples) for samples in (False, True))
    taken = [node.asker.take_layers(node.workspace(2), _FIRST_LAYERS, rows, content) for rows in steps]
    step = taken[0] or taken[1]
    sizes = node.bench.engine.sizes
    assert seconds is None or seconds >= 0
    assert step is None or 0 <= sum(step.pairs) <= 2 * 3 * sizes.top_k
    return seconds is not None or step is not None


def call_seeds():
    """Return valid inputs of `relay_calls`: steps from tokens and from hidden states, expert calls, and batches."""
    seeds = []
    for number, family in enumerate(FAMILIES):
        node = _node(family)
        steps = [(_FIRST_LAYERS, [1], 1), (_FIRST_LAYERS, [2], 3), (_LAST_LAYERS, [3], 1), (_LAST_LAYERS, [4, 3], 2)]
        calls = []
        for call, (hops, names, rows) in enumerate(steps, start=2):
            may_sample = hops is _FIRST_LAYERS or len(node.bench.engine.sizes.moe) == 3
            step = _step(names, rows, samples=rows > 1 and may_sample)
            assert node.asker.ask_layers(node.workspace(step.size), hops, step, call)
            calls.append(node.peer.recv())
        for rows in (1, 3, RELAY_ROWS_MAX):
            assert node.asker.ask_experts(node.workspace(rows), 0, [0, 1], _HERE, 9)
            calls.append(node.peer.recv())
        seeds += [bytes([number]) + call for call in (*calls, _SEPARATOR.join(calls[:5]))]
    return seeds


def reply_seeds():
    """Return valid inputs of `relay_replies`."""
    seeds = []
    for number, family in enumerate(FAMILIES):
        sizes = _node(family).bench.engine.sizes
        row = bytes(sizes.hidden * sizes.dtype.itemsize)
        chosen = np.ones((sum(moe >= 0 for moe in sizes.moe[:3]), 2, sizes.top_k), np.int16).tobytes()
        seeds += [bytes([number]) + content for content in (bytes(8) + 4 * row, 2 * row + chosen + bytes(8))]
    return seeds
