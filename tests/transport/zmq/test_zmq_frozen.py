"""A peer that is stopped (SIGSTOP): its kernel still takes bytes, its process does not."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial

import pytest
import trio

from meshmoe.core.ids import node_id
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.transport.base import QueueFullError, UnreachableError
from meshmoe.transport.zmq.options import DEFAULT_KNOBS, ZmqKnobs
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.transport.support import LENIENT_KNOBS, A, B, C, contents, free_port, receive_all, trio_test, until

PATIENT = node_id("patient")
PATIENT_KNOBS = replace(DEFAULT_KNOBS, heartbeat_timeout_ms=4500)

# Reads from every lane and answers the number of bytes to the sender's control lane.
_PEER = """
import json, sys, trio
from contextlib import suppress
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.core.ids import NodeId
from meshmoe.transport.base import UnreachableError
from meshmoe.transport.zmq.options import ZmqKnobs
from meshmoe.transport.zmq.transport import open_zmq_transport

async def serve(transport, lane):
    while True:
        parcel = await transport.receive(lane)
        with suppress(UnreachableError):  # its own connection broke while it was stopped: it is asked again
            await transport.send(NodeId("a"), Lane.CONTROL, [b"%d" % sum(map(len, parcel.frames))])

async def main():
    knobs = ZmqKnobs(**json.loads(sys.argv[3]))
    async with open_zmq_transport(NodeId("b"), 1, "127.0.0.1", int(sys.argv[1]), knobs=knobs) as transport:
        transport.connect(NodeId("a"), Endpoints("127.0.0.1", int(sys.argv[2])))
        async with trio.open_nursery() as nursery:
            for lane in Lane:
                nursery.start_soon(serve, transport, lane)

trio.run(main)
"""


@pytest.fixture
def port():
    return free_port()


class Peer:
    def __init__(self, port: int, back: int, knobs: ZmqKnobs = LENIENT_KNOBS) -> None:
        self.process = subprocess.Popen([sys.executable, "-c", _PEER, str(port), str(back), json.dumps(asdict(knobs))])

    def signal(self, number: int) -> None:
        os.kill(self.process.pid, number)
        if number == signal.SIGSTOP:
            os.waitpid(self.process.pid, os.WUNTRACED)  # its threads run on until the signal is delivered

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()


@pytest.mark.slow
@trio_test
async def test_a_frozen_peer_costs_bounded_memory_and_nobody_else(port):
    async with (
        open_zmq_transport(A, 1) as a,
        open_zmq_transport(C, 1) as c,
        open_zmq_transport(PATIENT, 1, knobs=PATIENT_KNOBS) as patient,
    ):
        knobs = replace(DEFAULT_KNOBS, heartbeat_ttl_ms=0)  # it would tell all how long to be patient
        with Peer(port, a.endpoints.control_port, knobs) as peer:
            for transport in (a, patient):
                transport.connect(B, Endpoints("127.0.0.1", port, port + 1, port + 2))
            a.connect(C, c.endpoints)
            await a.send(B, Lane.BULK, [b"1234"])
            assert contents(await a.receive(Lane.CONTROL)) == [b"4"]
            await until(lambda: patient.connected(B, Lane.BULK))

            peer.signal(signal.SIGSTOP)
            with pytest.raises(QueueFullError):  # without a checkpoint, so the heartbeat cannot come first
                for _ in range(60):
                    a.post(B, Lane.BULK, [bytes(1 << 20)])
            assert a.reachable(B, Lane.BULK)
            for lane in Lane:
                a.post(C, lane, [b"alive"])
                assert contents(await c.receive(lane)) == [b"alive"]

            # The heartbeat gives up on it within interval + timeout, and what waited is dropped.
            while a.reachable(B, Lane.BULK):
                with suppress(QueueFullError):
                    a.post(B, Lane.BULK, [bytes(1 << 20)])
                await trio.sleep(0.01)
            assert a.stats(B).sent_parcels + a.stats(B).dropped_parcels < 60
            assert patient.reachable(B, Lane.BULK), "2 s by the heartbeat, not 5 as by a slower one, nor minutes by TCP"
            with pytest.raises(UnreachableError):
                a.post(B, Lane.BULK, [b"x"])
            assert a.stats(B).dropped_parcels > 0

            peer.signal(signal.SIGCONT)
            await until(lambda: a.reachable(B, Lane.DATA) and a.reachable(B, Lane.CONTROL), within_s=30)
            answer = b""
            while answer != b"77":  # before it come answers to what had reached its kernel, and one of ours may be lost
                with suppress(UnreachableError):
                    await a.send(B, Lane.DATA, [bytes(77)])
                with trio.move_on_after(0.5):
                    while answer != b"77":
                        (answer,) = contents(await a.receive(Lane.CONTROL))


@trio_test
async def test_a_short_freeze_loses_nothing(port):
    """The freeze is short compared with the heartbeat's timeout, however late this process ends it."""
    async with open_zmq_transport(A, 1, knobs=LENIENT_KNOBS) as a:
        with Peer(port, a.endpoints.control_port) as peer:
            a.connect(B, Endpoints("127.0.0.1", port, port + 1, port + 2))
            await a.send(B, Lane.DATA, [b"1234"])
            await a.receive(Lane.CONTROL)
            peer.signal(signal.SIGSTOP)
            sizes = [1000 + number for number in range(200)]
            async with trio.open_nursery() as nursery:

                async def send_all():
                    for size in sizes:
                        await a.send(B, Lane.DATA, [bytes(size)])

                nursery.start_soon(send_all)
                await trio.sleep(0.4)
                peer.signal(signal.SIGCONT)
                got = await receive_all(a, Lane.CONTROL, len(sizes))
            assert [int(frames[0]) for frames in got] == sizes
            assert a.stats(B).dropped_parcels == 0


@trio_test
async def test_a_message_may_take_longer_on_its_link_than_a_heartbeat_allows(monkeypatch):
    apply_sending = ZmqKnobs.apply_sending
    hasty = replace(LENIENT_KNOBS, heartbeat_interval_ms=10, heartbeat_timeout_ms=30, heartbeat_ttl_ms=100)

    def apply_hasty(knobs, raw, lane, *rest):
        apply_sending(hasty if lane is Lane.DATA else knobs, raw, lane, *rest)

    async def copy(source, sink):
        with suppress(trio.BrokenResourceError):
            while data := await source.receive_some(4096):
                await trio.sleep(0.01)
                await sink.send_all(data)

    async def slow_link(near):
        async with await trio.open_tcp_stream("127.0.0.1", b.endpoints.data_port) as far, trio.open_nursery() as ways:
            ways.start_soon(copy, near, far)
            ways.start_soon(copy, far, near)

    monkeypatch.setattr(ZmqKnobs, "apply_sending", apply_hasty)
    async with (
        open_zmq_transport(A, 1, knobs=LENIENT_KNOBS) as a,
        open_zmq_transport(B, 1) as b,
        trio.open_nursery() as nursery,
    ):
        (listener,) = await nursery.start(partial(trio.serve_tcp, slow_link, 0, host="127.0.0.1"))
        data_port = listener.socket.getsockname()[1]
        a.connect(B, Endpoints("127.0.0.1", b.endpoints.control_port, data_port, b.endpoints.bulk_port))
        await a.send(B, Lane.DATA, [bytes(120_000)])
        assert contents(await b.receive(Lane.DATA)) == [bytes(120_000)]
        assert a.stats(B).lost_connections == 0
        nursery.cancel_scope.cancel()


@trio_test
async def test_a_killed_peer_is_noticed_without_a_heartbeat(port):
    async with open_zmq_transport(A, 1, knobs=replace(DEFAULT_KNOBS, heartbeat_timeout_ms=60_000)) as a:
        with Peer(port, a.endpoints.control_port) as peer:
            a.connect(B, Endpoints("127.0.0.1", port, port + 1, port + 2))
            await a.send(B, Lane.DATA, [b"1234"])
            await a.receive(Lane.CONTROL)
            peer.signal(signal.SIGKILL)
            await until(lambda: not a.reachable(B, Lane.DATA))
