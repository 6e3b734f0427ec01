"""The row ``calls`` of ``meshmoe bench kernels``: an 8 KiB expert call on loopback, against a bare round trip."""

from __future__ import annotations

import gc
import multiprocessing
import tempfile
import time
from collections.abc import AsyncIterator, Callable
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
from meshmoe.core.messages import LayerRange
from meshmoe.core.token import Contact, parse_peer
from meshmoe.engine.backends.peer_calls import PeerCalls
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.lab.bench.output import Progress
from meshmoe.lab.emulation.fixed_plan import Follower
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.native.library import WorkspaceTable
from meshmoe.node.node import Node
from meshmoe.sharing.drivers import placement as placement_driver
from meshmoe.state.settings import NodeSettings

HIDDEN = 4096
"""In bfloat16 a row is 8 KiB."""

_LAYERS = 2
_EXPERTS = 4
_SIZES = {
    "hidden_size": HIDDEN,
    "num_hidden_layers": _LAYERS,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 64,
    "num_experts": _EXPERTS,
    "num_experts_per_tok": 1,
    "moe_intermediate_size": 16,
}
_START_S = 60.0
_CALM_LOOKS = 3
_SPAWN = multiprocessing.get_context("spawn")
_ASKER = NodeId("asker")
_ECHO = NodeId("echo")
_PIPELINE = (LayerRange(_ECHO, 0, _LAYERS),)
_PAYLOAD = b"x" * (2 * HIDDEN)


class CallFigure(msgspec.Struct, frozen=True):
    """Median round trips in microseconds.

    Attributes:
        raw: Between two DEALER sockets with a blocking thread at each end, which is as fast as ZeroMQ gets in Python.
        node: A real call from the compute thread of one node to that of another, which computes the expert.
    """

    raw: float
    node: float

    def __str__(self) -> str:
        return f"an expert call takes {self.node:.0f} us, and a bare round trip over ZeroMQ {self.raw:.0f} us"


def measure_calls(rounds: int, turns: int, progress: Progress) -> CallFigure:
    """Measure both kinds of round trip in interleaved turns.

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
        progress("starting two nodes")
        async with _two_nodes(Path(directory)) as caller:
            for turn in range(turns):
                progress(f"turn {turn + 1} of {turns}")
                note("raw", await trio.to_thread.run_sync(_raw_rounds, rounds))
                note("node", await _node_rounds(caller, rounds))
    return CallFigure(raw=median(found["raw"]), node=median(found["node"]))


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
async def _two_nodes(directory: Path) -> AsyncIterator[Node]:
    """A node in this process that lacks experts, and one in another process that has them.

    This node's plan is fixed, because a planner may find it faster to page the experts than to call them.
    """
    model = make_tiny_checkpoint("qwen3_moe", directory / "model", dtype=torch.bfloat16, changes=_SIZES)
    held = np.zeros((_LAYERS, _EXPERTS), bool)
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


async def _node_rounds(node: Node, rounds: int) -> list[float]:
    """Return the duration of each call, in seconds."""
    assert node.worker is not None
    backend = node.worker.engine.backend
    if backend.direct is None:
        raise PeerError("this pyzmq hides libzmq's functions, so the C library makes no calls: install pyzmq's wheel")

    def go_round(job: Job) -> list[float]:
        took_s = []
        with closing(backend.batch(job)) as batch, closing(backend.sequence()) as text:
            batch.forward([Row(text, 5, GenerationStats())], [_PIPELINE])  # fills the workspace
            call = _ask_expert(node, batch.peers)
            for _ in range(rounds):
                job.checkpoint()
                began = time.perf_counter()
                if call():
                    took_s.append(time.perf_counter() - began)
        if not took_s:
            raise PeerError("the other node answered no calls: try again when this machine is less busy")
        return took_s

    async with trio.open_nursery() as nursery:
        return await node.worker.engine.compute.run(Priority.DECODE, go_round, nursery=nursery)


# -- raw ZeroMQ ----------------------------------------------------------------------------------------------------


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
