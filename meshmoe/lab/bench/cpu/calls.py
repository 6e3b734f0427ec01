"""Break down the latency of an 8 KiB expert call on loopback, from raw ZeroMQ up to a whole node.

These round trips are measured in interleaved turns:

- *raw*: two DEALER sockets with a blocking thread at each end, which is as fast as ZeroMQ gets in Python.
- *transport*: a parcel sent and echoed through meshmoe's transport on trio.
- *messages*: the same with an expert call and its reply, encoded, decoded and validated at both ends.
- *node*: a real call from the compute thread of one node to that of another, which computes the expert.
- *cold*: the same after a layer's worth of weights has evicted everything that a call needs from the CPU caches.
- *layers*: one token through two small layers on the other node.

The individual steps are also timed alone, in a tight loop.
"""

from __future__ import annotations

import gc
import multiprocessing
import tempfile
import time
import timeit
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from ctypes import POINTER, c_int32, cast
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from unittest import mock

import msgspec
import numpy as np
import torch
import trio
import zmq

from meshmoe.core.config import Capacity
from meshmoe.core.errors import PeerError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane, LayerRange, SequenceRows
from meshmoe.core.token import Contact, parse_peer
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.peer_calls import PeerCalls
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.remote_interface import PassRows
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.lab.bench.turns import Progress
from meshmoe.lab.emulation.fixed_plan import Follower
from meshmoe.lab.models.random_checkpoint import BenchShape, make_bench_checkpoint
from meshmoe.native.library import WorkspaceTable
from meshmoe.network.transfers.calls import pack_tensor, unpack_tensor
from meshmoe.node.node import Node
from meshmoe.sharing.drivers import placement as placement_driver
from meshmoe.state.settings import NodeSettings
from meshmoe.transport.codec import CODEC, Frame, seal, unseal
from meshmoe.transport.messages import ExpertCall, ExpertReply, ExpertRows
from meshmoe.transport.zmq.transport import open_zmq_transport

HIDDEN = 4096
"""In bfloat16 a row is 8 KiB."""

_SHAPE = BenchShape(
    hidden=HIDDEN, layers=2, heads=2, kv_heads=1, head_dim=64, experts=4, top_k=1, expert_width=16, vocab=288
)
_START_S = 60.0
_CALM_LOOKS = 3
_SPAWN = multiprocessing.get_context("spawn")
_ASKER = NodeId("asker")
_ECHO = NodeId("echo")
_PIPELINE = (LayerRange(_ECHO, 0, _SHAPE.layers),)
_PAYLOAD = b"x" * (2 * HIDDEN)


class CallFigure(msgspec.Struct, frozen=True):
    """Median times in microseconds. The module docstring describes each kind of round trip.

    Attributes:
        raw: The round trip over raw ZeroMQ.
        transport: The round trip through the transport.
        messages: The round trip including encoding, decoding and validation.
        node: A real expert call between two nodes.
        cold: A real expert call with cold CPU caches.
        layers: One token through two layers of the other node.
        steps: The time of each step alone. The steps of *messages* happen twice per round trip.
    """

    raw: float
    transport: float
    messages: float
    node: float
    cold: float
    layers: float
    steps: dict[str, float]


def measure_calls(rounds: int, turns: int, progress: Progress) -> CallFigure:
    """Measure every kind of round trip and every individual step.

    Args:
        rounds: Round trips per turn. The first tenth is warm-up.
        turns: The number of turns to take the median over.
        progress: Receives progress messages.
    """
    return trio.run(_measure, rounds, turns, progress)


async def _measure(rounds: int, turns: int, progress: Progress) -> CallFigure:
    found: dict[str, list[float]] = {}

    def note(kind: str, took_s: list[float]) -> None:
        found.setdefault(kind, []).append(1e6 * median(took_s[len(took_s) // 10 :]))

    with tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True) as directory:
        model = make_bench_checkpoint(Path(directory) / "model", _SHAPE)
        progress("starting two nodes")
        async with _two_nodes(Path(directory), model) as caller:
            for turn in range(turns):
                progress(f"turn {turn + 1} of {turns}")
                note("raw", await trio.to_thread.run_sync(_raw_rounds, rounds))
                note("transport", await _parcel_rounds(rounds, "parcel"))
                note("messages", await _parcel_rounds(rounds, "messages"))
                note("node", (await _node_rounds(caller, rounds, _ask_expert))[0])
                cold_s, served_s = await _node_rounds(caller, rounds // 20, _ask_expert, read_bytes=64 << 20)
                note("cold", cold_s)
                note("served", served_s)
                note("layers", (await _node_rounds(caller, rounds, _ask_layers))[0])
            steps = await _steps(caller)
    steps["the expert at the other node, after 64 MiB"] = median(found.pop("served"))
    medians = {kind: median(values) for kind, values in found.items()}
    return CallFigure(**medians, steps=steps)


# -- the whole node ------------------------------------------------------------------------------------------------


def _settings(
    directory: Path, name: NodeId, share: float, model: Path, peers: tuple[Contact, ...] = ()
) -> NodeSettings:
    return NodeSettings(
        node=name,
        listen=("127.0.0.1", 0),
        capacity=Capacity(share=share),
        model=model,
        peers=peers,
        socket_path=directory / f"{name}.sock",
        state_dir=directory / name,
        cache_dir=directory / "cache",
    )


def _run_holder(pipe: Connection, directory: Path, model: Path) -> None:
    """The other process: a node that holds everything."""

    async def live() -> None:
        node = Node(_settings(directory, _ECHO, 1.0, model))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await node.ready.wait()
            gc.freeze()
            pipe.send(node.join_token())
            await trio.to_thread.run_sync(pipe.recv, abandon_on_cancel=True)
            node.stop()

    trio.run(live)


@asynccontextmanager
async def _two_nodes(directory: Path, model: Path) -> AsyncIterator[Node]:
    """A node in this process that lacks experts, and one in another process that has them.

    This node's plan is fixed, because a planner may find it faster to page the experts than to call them.
    """
    held = np.zeros((_SHAPE.layers, _SHAPE.experts), bool)
    held[-1, -1] = True
    here, there = _SPAWN.Pipe()
    process = _SPAWN.Process(target=_run_holder, args=(there, directory, model), daemon=True)
    process.start()
    try:
        with trio.fail_after(_START_S):
            word = await trio.to_thread.run_sync(here.recv, abandon_on_cancel=True)
        node = Node(_settings(directory, _ASKER, 0.25, model, (parse_peer(word),)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            with trio.fail_after(_START_S), mock.patch.object(placement_driver, "Planner", partial(Follower, held)):
                await node.ready.wait()
                assert node.worker is not None
                custody = node.worker.custody
                calm = 0
                while calm < _CALM_LOOKS:  # weight transfers would compete with the calls
                    await trio.sleep(0.5)
                    moves = custody.machine.intakes or custody.machine.asked
                    calm = calm + 1 if _lacking(node) and not moves else 0
            gc.freeze()  # as `meshmoe join` does
            yield node
            node.stop()
        here.send(None)
    finally:
        process.join(5)
        process.kill()


def _lacking(node: Node) -> ExpertId | None:
    """An expert that only the other node holds."""
    worker = node.worker
    network = node.network
    assert worker is not None
    assert network is not None
    lacking = (expert for expert in worker.model.experts if expert not in worker.pool)
    return next((expert for expert in lacking if network.peers.holders(expert)), None)


def _ask_expert(node: Node, batch: PeerCalls) -> Callable[[], object]:
    assert node.worker is not None
    direct = node.worker.engine.backend.direct
    expert = _lacking(node)
    assert direct is not None and expert is not None
    chosen = cast(WorkspaceTable.from_address(batch.workspace).chosen, POINTER(c_int32))
    chosen[expert.layer] = expert.index  # overrides the router's choice
    return partial(direct.experts, batch, expert.layer, lambda: None)


def _ask_layers(node: Node, batch: PeerCalls) -> Callable[[], object]:
    """Return a function that runs a sequence's second token each time it is called."""
    assert node.worker is not None and node.worker.engine.backend.direct is not None
    rows = PassRows([SequenceRows(batch.rows[0].sequence.name, 1, 1)], [5], True, [0], 1, may_relay=True)
    return partial(node.worker.engine.backend.direct.layers, batch, _PIPELINE, rows)


async def _node_rounds(
    node: Node, rounds: int, ask: Callable[[Node, PeerCalls], Callable[[], object]], read_bytes: int = 0
) -> tuple[list[float], list[float]]:
    """Return the duration of each call and the peer's compute time for single experts, in seconds."""
    assert node.worker is not None
    backend = node.worker.engine.backend
    weights = torch.ones(read_bytes, dtype=torch.uint8)
    if backend.direct is None:
        raise PeerError("this pyzmq hides libzmq's functions, so the C library makes no calls: install pyzmq's wheel")

    def go_round(job: Job) -> tuple[list[float], list[float]]:
        took_s = []
        served_s = []
        with closing(backend.batch(job)) as batch, closing(backend.sequence()) as text:
            batch.forward([Row(text, 5, GenerationStats())], [_PIPELINE])  # fills the workspace
            call = ask(node, batch.peers)
            for _ in range(rounds):
                job.checkpoint()
                if read_bytes:
                    weights.amax()
                began = time.perf_counter()
                if call():
                    took_s.append(time.perf_counter() - began)
                    served_s.append(batch.peers.served_s)
        if rounds and not took_s:
            raise PeerError("the other node answered no calls: try again when this machine is less busy")
        return took_s, served_s

    async with trio.open_nursery() as nursery:
        return await node.worker.engine.compute.run(Priority.DECODE, go_round, nursery=nursery)


# -- below the node ------------------------------------------------------------------------------------------------


def _raw_echo(pipe: Connection) -> None:
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        pipe.send(socket.bind_to_random_port("tcp://127.0.0.1"))
        while message := socket.recv():
            socket.send(message)


def _raw_rounds(count: int) -> list[float]:
    here, there = _SPAWN.Pipe()
    process = _SPAWN.Process(target=_raw_echo, args=(there,), daemon=True)
    process.start()
    took_s = []
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.connect(f"tcp://127.0.0.1:{here.recv()}")
        for _ in range(count):
            began = time.perf_counter()
            socket.send(_PAYLOAD)
            socket.recv()
            took_s.append(time.perf_counter() - began)
        socket.send(b"")
    process.join()
    return took_s


async def _echo(pipe: Connection, kind: str) -> None:
    async with open_zmq_transport(_ECHO, 1) as transport:
        pipe.send(transport.endpoints)
        transport.connect(_ASKER, pipe.recv())
        while True:
            parcel = await transport.receive(Lane.DATA)
            if len(parcel.frames) == 1 and not len(parcel.frames[0]):
                return
            frames = [bytes(frame) for frame in parcel.frames]
            if kind == "messages":
                transport.post(_ASKER, Lane.DATA, _answered(parcel.frames))
            else:
                transport.post(_ASKER, Lane.DATA, frames)


async def _parcel_rounds(count: int, kind: str) -> list[float]:
    here, there = _SPAWN.Pipe()
    process = _SPAWN.Process(target=trio.run, args=(_echo, there, kind), daemon=True)
    process.start()
    hidden = torch.zeros(1, HIDDEN, dtype=torch.bfloat16)
    took_s = []
    async with open_zmq_transport(_ASKER, 1) as transport:
        transport.connect(_ECHO, await trio.to_thread.run_sync(here.recv))
        here.send(transport.endpoints)
        for number in range(count):
            began = time.perf_counter()
            frames = _asked(number, hidden) if kind == "messages" else [_PAYLOAD]
            transport.post(_ECHO, Lane.DATA, frames)
            parcel = await transport.receive(Lane.DATA)
            if kind == "messages":
                _taken(parcel.frames)
            took_s.append(time.perf_counter() - began)
        transport.post(_ECHO, Lane.DATA, [b""])
        await trio.to_thread.run_sync(process.join)
    return took_s


# -- single steps --------------------------------------------------------------------------------------------------


def _asked(number: int, hidden: torch.Tensor) -> list[Frame]:
    call = ExpertCall(id=number, layer=1, experts=[ExpertRows(2, [])], budget_ms=2000, decode=True)
    return CODEC.encode(call, tensor=pack_tensor(hidden))


def _answered(frames: Sequence[Frame]) -> list[Frame]:
    decoded = CODEC.decode(frames)
    assert isinstance(decoded.message, ExpertCall)
    assert decoded.tensor is not None
    return CODEC.encode(ExpertReply(id=decoded.message.id), tensor=pack_tensor(unpack_tensor(decoded.tensor)))


def _taken(frames: Sequence[Frame]) -> torch.Tensor:
    tensor = CODEC.decode(frames).tensor
    assert tensor is not None
    return unpack_tensor(tensor)


async def _steps(node: Node) -> dict[str, float]:
    """Medians of single steps, in microseconds."""
    assert node.worker is not None
    engine = node.worker.engine
    hidden = torch.randn(1, HIDDEN).to(torch.bfloat16)
    call = [memoryview(frame) for frame in _asked(1, hidden)]
    reply = [memoryview(frame) for frame in _answered(call)]
    decoded = CODEC.decode(call)
    assert decoded.tensor is not None
    tensor = decoded.tensor
    sealed = memoryview(seal(call))
    expert = next(iter(node.worker.pool.experts()))
    weights = node.worker.pool.get(expert)
    module = node.worker.model.layers[expert.layer].module
    assert isinstance(weights, Expert)

    def alone(step: Callable[[], object]) -> float:
        return 1e6 * median(timeit.repeat(step, number=20, repeat=50)) / 20

    def on_compute(job: Job) -> dict[str, float]:
        def go_to_trio() -> None:
            job.ask(trio.sleep, 0).wait()

        hop = 1e6 * median(timeit.repeat(go_to_trio, number=1, repeat=500))
        return {
            "compute the expert": alone(lambda: weights.compute(module, hidden)),
            "from the compute thread to trio and back": hop,
        }

    steps = {
        "encode a call": alone(lambda: _asked(1, hidden)),
        "decode a call": alone(lambda: CODEC.decode(call)),
        "decode a reply": alone(lambda: CODEC.decode(reply)),
        "copy a tensor out of a frame": alone(lambda: unpack_tensor(tensor)),
        "seal a parcel": alone(lambda: seal(call)),
        "unseal a parcel": alone(lambda: unseal(sealed)),
    }
    async with trio.open_nursery() as nursery:
        return steps | await engine.compute.run(Priority.DECODE, on_compute, nursery=nursery)


def call_table(figure: CallFigure) -> str:
    """Format the results as Markdown tables."""
    names = {
        "raw": "two blocking DEALER sockets (raw ZeroMQ)",
        "transport": "a parcel echoed through the transport on trio",
        "messages": "the same with an expert call and its reply, encoded, decoded and validated at both ends",
        "node": "from a node's compute thread to another's, which computes the expert, and back",
        "cold": "the same after 64 MiB of weights have been read",
        "layers": "a token through two small layers of another node",
    }
    lines = ["| | round trip, us | ratio to raw |", "|---|---|---|"]
    for kind, words in names.items():
        took_us = getattr(figure, kind)
        lines.append(f"| {words} | {took_us:.0f} | {took_us / figure.raw:.1f} |")
    lines += ["", "| one step alone | us |", "|---|---|"]
    return "\n".join(lines + [f"| {step} | {took_us:.1f} |" for step, took_us in figure.steps.items()])
