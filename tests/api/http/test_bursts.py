"""A burst of connections delays only its own sender."""

from contextlib import ExitStack

import trio

from meshmoe.api.http.bursts import BurstPacer
from tests.lab.mock_clock import mock_clock_test


def request_of(key):
    return f"POST /v1/completions HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {key}\r\n\r\n{{}}".encode()


@mock_clock_test
async def test_another_key_overtakes_a_burst_and_no_data_is_lost():
    pacer = BurstPacer()
    sent = [*[request_of("job")] * 100, request_of("chat"), b""]
    received = []

    async def serve(connection, data):
        await pacer.pace(connection)
        received.append(await connection.recv(1000) if data else b"")

    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            for data in sent:
                client, connection = map(stack.enter_context, trio.socket.socketpair())
                await client.send(data)
                nursery.start_soon(serve, connection, data)
    assert sorted(received) == sorted(sent)
    assert received.index(request_of("chat")) <= 33
