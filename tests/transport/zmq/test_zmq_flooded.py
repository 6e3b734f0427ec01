"""Peers that send more than a node reads. A fault in libzmq aborts the process, so those cases run in a child."""

import socket
import struct
import subprocess
import sys

import pytest
import trio
import zmq

from meshmoe.core.messages import Endpoints, Lane
from meshmoe.transport.keyring import Identity, identity_bytes
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.transport.support import LENIENT_KNOBS, A, B, contents, fill, free_port, receive_all, trio_test, until

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")
BACKLOG = 1000


def zmtp_frame(body, is_command=False):
    return bytes([4 * is_command, len(body)]) + body


def wait_for(connection, command):
    answers = b""
    while command not in answers:
        answers += connection.recv(4096)


def ping_and_vanish(port, lane):
    """Send parcels with a ping after each, as any ZeroMQ program with heartbeats does, and reset the connection."""
    name = identity_bytes(Identity(lane, 1, 1, A))
    ready = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER\x08Identity" + struct.pack(">I", len(name)) + name
    with socket.create_connection(("127.0.0.1", port), timeout=30) as connection:
        connection.sendall(GREETING + zmtp_frame(ready, is_command=True))
        wait_for(connection, b"READY")
        connection.sendall(BACKLOG * (zmtp_frame(b"\x01x") + zmtp_frame(b"\x04PING\0\0", is_command=True)))
        wait_for(connection, b"PONG")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


async def read_late():
    async with open_zmq_transport(B, 1) as b:
        for lane in Lane:
            ping_and_vanish(b.endpoints.port(lane), lane)
        await trio.sleep(0.2)
        for lane in Lane:
            assert contents(await b.receive(lane)) == [b"x"]
            with trio.move_on_after(0.2):
                while True:
                    await b.receive(lane)
    sys.stdout.write("lives\n")


def test_a_peer_that_pings_and_vanishes_while_its_messages_wait_aborts_nobody():
    command = [sys.executable, "-m", "tests.transport.zmq.test_zmq_flooded"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, done.stdout) == (0, "lives\n"), done.stderr


@pytest.mark.parametrize("lane", Lane)
@trio_test
async def test_unread_parcels_are_bounded_and_none_is_lost(lane):
    async with open_zmq_transport(A, 1, knobs=LENIENT_KNOBS) as a, open_zmq_transport(B, 1) as b:
        a.connect(B, b.endpoints)
        await until(lambda: a.connected(B, lane))
        count = await fill(a, B, lane, [bytes(100_000)])
        assert count < 500
        got = await receive_all(b, lane, count)
        assert [int(frames[0]) for frames in got] == list(range(count))
        assert (a.stats(B).lost_connections, b.bad_messages) == (0, 0)


@trio_test
async def test_the_window_of_the_data_lane_moves_when_threads_send_and_receive():
    async with open_zmq_transport(A, 1, knobs=LENIENT_KNOBS) as a, open_zmq_transport(B, 1) as b:
        got = []
        b.hand_data(lambda parcel: got.append(int(bytes(parcel.frames[0]))))
        a.connect(B, b.endpoints)
        for number in range(100):
            frames = [b"%d" % number, bytes(1 << 20)]
            if not await trio.to_thread.run_sync(a.post_data, B, frames):
                await a.send(B, Lane.DATA, frames)
        await until(lambda: len(got) == 100, within_s=50)
        assert got == list(range(100))


@trio_test
async def test_a_new_connection_has_a_whole_window():
    async with open_zmq_transport(A, 1, knobs=LENIENT_KNOBS) as a:
        async with open_zmq_transport(B, 1) as b:
            a.connect(B, b.endpoints)
            await fill(a, B, Lane.BULK, [bytes(1 << 20)])
        await until(lambda: not a.reachable(B, Lane.BULK))
        async with open_zmq_transport(B, 2, listen_port=b.endpoints) as again:
            await until(lambda: a.connected(B, Lane.BULK), within_s=30)
            a.post(B, Lane.BULK, [b"again"])
            assert contents(await again.receive(Lane.BULK)) == [b"again"]


@trio_test
async def test_who_writes_where_he_may_only_read_is_cut_off():
    port = free_port()
    context = zmq.Context()
    with context, context.socket(zmq.ROUTER) as hostile:
        hostile.set(zmq.LINGER, 0)
        hostile.bind(f"tcp://127.0.0.1:{port + Lane.DATA}")
        async with open_zmq_transport(A, 1) as a:
            a.connect(B, Endpoints("127.0.0.1", port, port + 1, port + 2))
            await a.send(B, Lane.DATA, [b"x"])
            sender, *_ = await trio.to_thread.run_sync(hostile.recv_multipart)
            for _ in range(100):
                hostile.send_multipart([sender, b"x"])
            await until(lambda: not a.reachable(B, Lane.DATA))
            assert a.reachable(B, Lane.CONTROL)


if __name__ == "__main__":
    trio.run(read_late)
