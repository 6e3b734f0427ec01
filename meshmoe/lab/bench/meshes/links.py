"""``meshmoe bench links``: measure the links between machines over plain TCP, and print them for a topology file.

One machine listens (`serve_links`) and the other connects (`measure_link`). Latency is measured by echoing a small
message with Nagle's algorithm off, like the expert call for one token. Bandwidth is measured by streaming zeros for a
few seconds in each direction. The listener serves one client at a time, for a bounded time, and stores nothing.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress

import click
import msgspec
import numpy as np
import trio

from meshmoe.core.errors import PeerError
from meshmoe.core.tcp import connect_failure
from meshmoe.core.token import parse_address
from meshmoe.lab.bench.output import table

PORT = 7340
_CALL_BYTES = 2048
"""About the hidden state of one token in bfloat16, with its frame."""

ROUND_TRIPS = 400
BULK_S = 3.0
_BULK_BYTES = 256 << 10
_VISIT_S_MAX = 60.0
_CONNECT_S_MAX = 5.0

_ECHO = b"e"
_TAKE = b"t"
_GIVE = b"g"

_COUNT = struct.Struct("!Q")


class LinkFigures(msgspec.Struct):
    """A measured link.

    Attributes:
        host: The other end.
        rtt_ms, rtt_p99_ms: Round trip of a message of `_CALL_BYTES`, median and 99th percentile.
        jitter_ms: Half of the spread between the 5th and the 95th percentile of round trips, a one-way figure.
        rate_out_bytes_per_s, rate_in_bytes_per_s: The bulk transfer rates to and from the host.
    """

    host: str
    rtt_ms: float
    rtt_p99_ms: float
    jitter_ms: float
    rate_out_bytes_per_s: float
    rate_in_bytes_per_s: float


async def serve_links(host: str, port: int, ready: Callable[[int], None]) -> None:
    """Answer measurements until cancelled.

    Args:
        host: The address to listen on.
        port: The port to listen on. 0 picks a free one.
        ready: Called with the port once it is listening.
    """
    turn = trio.Lock()

    async def visit(stream: trio.SocketStream) -> None:
        async with turn:  # trio closes the stream when this returns.
            with trio.move_on_after(_VISIT_S_MAX), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await _visit(stream)

    listeners = await trio.open_tcp_listeners(port, host=host, backlog=4)
    ready(listeners[0].socket.getsockname()[1])
    await trio.serve_listeners(visit, listeners)


async def _visit(stream: trio.SocketStream) -> None:
    """Serve one measurement. Closing the connection afterwards signals the end to a client that is still waiting."""
    what = await stream.receive_some(1)
    if what == _ECHO:
        for _ in range(ROUND_TRIPS):
            await stream.send_all(await _exactly(stream, _CALL_BYTES))
    elif what == _TAKE:
        await stream.send_all(_COUNT.pack(await _drain(stream)))
    elif what == _GIVE:
        await _flood(stream)


async def measure_link(host: str, port: int) -> LinkFigures:
    """Measure the link to a machine that runs `serve_links`.

    Raises:
        PeerError: Nothing is listening there, or the connection was lost.
    """
    try:
        round_trips = np.array(await _connected(host, port, _round_trips)) * 1000
        out = await _connected(host, port, _push)
        back = await _connected(host, port, _pull)
    except (OSError, trio.TooSlowError, trio.BrokenResourceError) as error:
        reason = str(connect_failure(error) if isinstance(error, OSError) else error) or "no answer in time"
        raise PeerError(
            f"cannot measure the link to {host}:{port} ({reason}): is `meshmoe bench links --listen` running there?"
        ) from None
    low, median, high, late = np.percentile(round_trips, [5, 50, 95, 99]).tolist()
    return LinkFigures(host, median, late, (high - low) / 2, out, back)


async def _connected[Result](host: str, port: int, work: Callable[[trio.SocketStream], Awaitable[Result]]) -> Result:
    with trio.fail_after(_CONNECT_S_MAX):
        stream = await trio.open_tcp_stream(host, port)
    async with stream:
        with trio.fail_after(_VISIT_S_MAX):
            return await work(stream)


async def _round_trips(stream: trio.SocketStream) -> list[float]:
    stream.setsockopt(trio.socket.IPPROTO_TCP, trio.socket.TCP_NODELAY, 1)
    await stream.send_all(_ECHO)
    took_s = []
    for _ in range(ROUND_TRIPS):
        begun = trio.current_time()
        await stream.send_all(bytes(_CALL_BYTES))
        await _exactly(stream, _CALL_BYTES)
        took_s.append(trio.current_time() - begun)
    return took_s[ROUND_TRIPS // 10 :]


async def _push(stream: trio.SocketStream) -> float:
    await stream.send_all(_TAKE)
    begun = trio.current_time()
    await _flood(stream)
    await stream.send_eof()
    (count,) = _COUNT.unpack(await _exactly(stream, _COUNT.size))
    return float(count) / (trio.current_time() - begun)


async def _pull(stream: trio.SocketStream) -> float:
    await stream.send_all(_GIVE)
    begun = trio.current_time()
    count = 0
    while trio.current_time() < begun + BULK_S * 0.9:  # stop before the sender does
        data = await stream.receive_some(_BULK_BYTES)
        if not data:
            break
        count += len(data)
    return count / (trio.current_time() - begun)


async def _flood(stream: trio.SocketStream) -> None:
    end = trio.current_time() + BULK_S
    zeros = bytes(_BULK_BYTES)
    while trio.current_time() < end:
        await stream.send_all(zeros)


async def _drain(stream: trio.SocketStream) -> int:
    count = 0
    while data := await stream.receive_some(_BULK_BYTES):
        count += len(data)
    return count


async def _exactly(stream: trio.SocketStream, length: int) -> bytes:
    data = bytearray()
    while len(data) < length:
        piece = await stream.receive_some(length - len(data))
        if not piece:
            raise trio.BrokenResourceError("the other end closed")
        data += piece
    return bytes(data)


def run_links(hosts: tuple[str, ...], listen: str | None, as_json: bool) -> None:
    """Run ``meshmoe bench links``. Its ``--help`` describes the arguments."""
    if listen is not None:
        host, port = parse_address(listen, "--listen", port_min=0)
        click.echo("listening; press Ctrl-C to stop", err=True)
        trio.run(serve_links, host, port, lambda got: click.echo(f"port {got}", err=True))
        return
    if not hosts:
        raise click.UsageError("name the machines to measure the links to, or pass --listen")
    addresses = [parse_address(host if ":" in host else f"{host}:{PORT}", "HOST") for host in hosts]
    figures: list[LinkFigures] = []
    for host, port in addresses:
        click.echo(f"{host} ...", err=True)
        figures.append(trio.run(measure_link, host, port))
    if as_json:
        sys.stdout.write(msgspec.json.encode(figures).decode() + "\n")
        return
    rows = [
        [one.host, f"{one.rtt_ms:.2f}", f"{one.rtt_p99_ms:.2f}", f"{one.jitter_ms:.2f}"]
        + [f"{rate * 8 / 1e6:.0f}" for rate in (one.rate_out_bytes_per_s, one.rate_in_bytes_per_s)]
        for one in figures
    ]
    click.echo(table(["to", "rtt ms", "p99 ms", "jitter ms", "Mbit/s out", "Mbit/s in"], rows))
    for one in figures:
        rate = min(one.rate_out_bytes_per_s, one.rate_in_bytes_per_s) * 8 / 1e6
        click.echo(
            f'\n[[links]]\nbetween = ["here", "{one.host}"]\nrtt = "{one.rtt_ms:.2f}ms"\nrate = "{rate:.0f}Mbit/s"\n'
            f'jitter = "{one.jitter_ms:.2f}ms"'
        )
