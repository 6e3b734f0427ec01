"""``meshmoe bench watchers``: measure how much status watchers and open dashboards slow down generation.

Many clients follow a node's status on its socket, and many have its web page open. They discard what they receive, so
the result is their cost to the node and not the cost of a browser running on the same machine.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from meshmoe.lab.bench.console import show_figures, show_progress
from meshmoe.lab.bench.load import LoadFigure, LoadResult, TimedRequest, load_table, run_load
from meshmoe.lab.bench.meshes.contest import Contestant, Wanted, in_turns, open_contestants
from meshmoe.lab.bench.openai_stream import ServerError
from meshmoe.lab.bench.turns import OPENINGS, short_prompt
from meshmoe.lab.local_mesh import LocalNode, open_socket_stream
from meshmoe.lab.topology import parse_topology
from meshmoe.node.paths import read_data_file

_PAGE = re.compile(r"page: http://127\.0\.0\.1:(\d+)/")


def run_watchers(
    watchers: int, pages: int, topology: str | None, streams: int, max_tokens: int, turns: int, as_json: bool
) -> None:
    """Run ``meshmoe bench watchers``. Its ``--help`` describes the arguments."""

    async def run() -> tuple[dict[str, LoadFigure], int, int]:
        events = received_bytes = 0
        parsed = parse_topology(*read_data_file("topology", topology, "--topology")) if topology is not None else None
        wanted = Wanted(None, "--http 127.0.0.1:0")
        async with open_contestants(wanted, parsed, topology or "", show_progress) as (mesh,):
            node = mesh.nodes[0]
            port = await _page_port(node)
            server = mesh.servers[0]

            async def load(contestant: Contestant, turn: int) -> LoadResult:
                nonlocal events, received_bytes
                domains = list(OPENINGS)
                asked = [
                    TimedRequest(server, short_prompt(domains[i % 5], turn * streams + i // 5), max_tokens)
                    for i in range(streams)
                ]
                async with AsyncExitStack() as stack:
                    if contestant is not watched:
                        return await run_load(asked)
                    looking = looking_on(node.socket_path, ("127.0.0.1", port), watchers, pages)
                    seen = await stack.enter_async_context(looking)
                    outcome = await run_load(asked)
                    events = events + seen.events
                    received_bytes = received_bytes + seen.received_bytes
                return outcome

            alone = Contestant("unwatched", mesh.servers[:1], mesh.nodes[:1])
            watched = Contestant(f"{watchers} watchers, {pages} pages", mesh.servers[:1], mesh.nodes[:1])
            return await in_turns([alone, watched], turns, load, show_progress), events, received_bytes

    figures, events, received_bytes = trio.run(run)
    note = f"watchers received {events} events, {received_bytes / 2**20:.1f} MiB with the page's files\n"
    show_figures(figures, load_table(figures), as_json, note, events=events, received_bytes=received_bytes)


async def _page_port(node: LocalNode) -> int:
    """Find the port of the node's web page in its log."""
    with trio.move_on_after(10):
        while True:
            text = await trio.Path(Path(node.log_path)).read_text("utf-8", "replace")
            if found := _PAGE.search(text):
                return int(found[1])
            await trio.sleep(0.1)
    raise ServerError(f"node {node.name} did not log the address of its web page: {node.last_words()}")


_FIRST_EVENT_TIMEOUT_S = 20.0

_PAGE_PATHS = ("/", "/page/style.css", "/page/main.js", "/page/vendor/cytoscape.min.js", "/mesh/history")


@dataclass(slots=True)
class Watched:
    """The totals that all watchers have received so far.

    Attributes:
        events: The number of server-sent events.
        received_bytes: The bytes received, including the page's static files.
    """

    events: int = 0
    received_bytes: int = 0


@asynccontextmanager
async def looking_on(socket_path: Path, page: tuple[str, int], statuses: int, pages: int) -> AsyncIterator[Watched]:
    """Run watchers for the duration of the block, which starts once each has received its first event.

    Args:
        socket_path: The node's socket.
        page: The host and port of its web page.
        statuses: The number of clients that follow the status on the socket.
        pages: The number of clients that open the page: its files, the last hour of history, then the events.

    Raises:
        ServerError: The node does not serve one of them.
    """
    watched = Watched()
    async with trio.open_nursery() as nursery:
        with trio.fail_after(_FIRST_EVENT_TIMEOUT_S):
            for _ in range(statuses):
                await nursery.start(_follow, await open_socket_stream(socket_path), watched)
            for _ in range(pages):
                for path in _PAGE_PATHS:
                    await _fetch(await trio.open_tcp_stream(*page), page, path, watched)
                await nursery.start(_follow, await trio.open_tcp_stream(*page), watched)
        yield watched
        nursery.cancel_scope.cancel()


def _request(path: str, connection: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: {connection}\r\n\r\n".encode()


async def _fetch(stream: trio.SocketStream, page: tuple[str, int], path: str, watched: Watched) -> None:
    async with stream:
        await stream.send_all(_request(path, "close"))
        first = True
        while data := await stream.receive_some(1 << 16):
            if first and not data.startswith(b"HTTP/1.1 200"):
                raise ServerError(f"http://{page[0]}:{page[1]}{path}: {data.splitlines()[0].decode()}")
            first = False
            watched.received_bytes += len(data)


async def _follow(
    stream: trio.SocketStream, watched: Watched, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    async with stream:
        await stream.send_all(_request("/mesh/events", "keep-alive"))
        started = False
        while data := await stream.receive_some(1 << 16):
            watched.received_bytes += len(data)
            watched.events += data.count(b"event: ")
            if not started and b"event: status" in data:
                started = True
                task_status.started()
    raise ServerError("the node closed a watcher's event stream")
