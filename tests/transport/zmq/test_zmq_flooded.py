"""Connections that break while messages wait in libzmq, which pings such a one once more and aborts the process."""

import subprocess
import sys
from contextlib import suppress

import pytest
import trio
import trio.lowlevel
import zmq

from meshmoe.core.messages import Endpoints, Lane
from meshmoe.transport.base import QueueFullError
from meshmoe.transport.zmq.options import DEFAULT_KNOBS
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.transport.support import A, B, free_port, trio_test, until

BREAKS_S = 3 * DEFAULT_KNOBS.heartbeat_interval_ms / 1000


async def flood():
    async with open_zmq_transport(B, 1) as b:
        async with open_zmq_transport(A, 1) as a:
            a.connect(B, b.endpoints)
            with suppress(QueueFullError):
                while True:
                    a.post(B, Lane.DATA, [bytes(10_000)])
                    await trio.lowlevel.checkpoint()
            await until(lambda: a.stats(B).sent_parcels >= 64)  # the queue can fill before there is a connection
            await trio.sleep(0.5)
        await trio.sleep(BREAKS_S)
        sys.stdout.write(f"lives {(await b.receive(Lane.DATA)).sender}\n")


@pytest.mark.slow
def test_a_peer_that_goes_while_its_messages_wait_ends_nobody():
    command = [sys.executable, "-m", "tests.transport.zmq.test_zmq_flooded"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, done.stdout) == (0, f"lives {A}\n"), done.stderr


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
    trio.run(flood)
