"""A node in the foreground of a terminal: its API open, found by others, telling people how it goes."""

from __future__ import annotations

import dataclasses
import gc
import logging
import shlex
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

import click
import trio
from rich.console import Console

from meshmoe.api.http.listeners import is_loopback_name
from meshmoe.cli.logs import Log
from meshmoe.cli.progress import (
    better_model,
    first_request,
    print_join_command,
    show_progress,
    wait_until_served,
    waiting,
)
from meshmoe.core.errors import ConfigError, JoinError
from meshmoe.core.files import default_socket_path
from meshmoe.core.messages import Endpoints
from meshmoe.core.token import Contact, parse_peer
from meshmoe.core.units import format_size
from meshmoe.node.cluster.addresses import endpoints_now, has_network, is_of_link, local_addresses
from meshmoe.node.cluster.discovery import Beacon, open_beacon, places_now
from meshmoe.node.cluster.reachability import check_peers, name_taken
from meshmoe.node.paths import was_member
from meshmoe.node.settings import DEFAULT_PORT, NodeSettings

if TYPE_CHECKING:
    from meshmoe.api.http.server import ApiAddresses
    from meshmoe.node.node import Node

NETWORK_WAIT_S = 60.0
"""For a box that starts its node before it has an address: a radio takes some seconds, a lease some more."""


async def live(settings: NodeSettings, discovery: bool, log: Log) -> None:
    """Be a node until it has left or is stopped.

    Args:
        settings: Of the node.
        discovery: Whether to look for a mesh by multicast DNS, and to be found.
        log: Where people are told.
    """
    if not discovery:
        await _live_announced(settings, None, log)
        return
    places = partial(places_now, settings.listen[0], settings.advertise)
    async with open_beacon(settings.node, places) as beacon, trio.open_nursery() as nursery:
        nursery.start_soon(beacon.follow)
        await _live_announced(settings, beacon, log)
        nursery.cancel_scope.cancel()


async def _live_announced(settings: NodeSettings, beacon: Beacon | None, log: Log) -> None:
    console = log.console()
    known = not settings.insecure and was_member(settings.state_dir)
    if settings.peers:
        hosts = {host for peer in settings.peers for host, _ in peer.addresses}
        if not any(is_loopback_name(host) or is_of_link(host) for host in hosts):
            await wait_for_network(console)
        host, port = settings.listen
        own = {(own, port or DEFAULT_PORT) for own in (host, *(one.host for one in local_addresses()))}
        with waiting(console, "looking for the mesh"):
            await check_peers(settings.node, settings.peers, own, member=known)
    with waiting(console, "starting"), interruptible():  # for seconds, in which discovery listens in threads
        gc.disable()
        import meshmoe.transport.zmq_transport  # long enough to hear of a namesake, and short beside the rest

        if beacon is not None and not known and (other := beacon.namesake()) is not None:
            raise JoinError(f"{other.address}: {name_taken(settings.node)}")
        import meshmoe.model.quick_imports  # noqa: F401 - before what it imports
        from meshmoe.api.http.server import serve_api
        from meshmoe.node.node import Node

        _freeze_gc()
        gc.set_threshold(700, 10, 200)  # a full collection takes 0.2 s while thousands of experts load
        gc.enable()
    if beacon is not None and not settings.peers and settings.model is None:
        found = await find_peer(beacon, console, member=known)
        if found is not None:
            settings = dataclasses.replace(settings, peers=(found,))
    api_scope, api_ended = trio.CancelScope(), trio.Event()

    async def api(*, task_status: trio.TaskStatus[ApiAddresses]) -> None:
        with api_scope:
            await serve_api(
                node,
                settings.socket_path,
                settings.http,
                api_key=settings.api_key,
                origins=settings.cors_origins,
                task_status=task_status,
            )
        api_ended.set()

    async def stop_api() -> None:
        api_scope.cancel()
        await api_ended.wait()

    node = Node(settings, heard=beacon.members if beacon is not None else tuple, before_stop=stop_api)
    log.bind(generation=node.generation)
    async with trio.open_nursery() as nursery:
        addresses: ApiAddresses = await nursery.start(api)
        nursery.start_soon(_mind_signals, node, console, nursery)
        if settings.links_file is not None:
            nursery.start_soon(_mind_hangups, node, settings.links_file)
        nursery.start_soon(_announce, node, addresses.http, console, beacon)
        await node.run()
        nursery.cancel_scope.cancel()


@contextmanager
def interruptible() -> Iterator[None]:
    """Have Ctrl-C end the block at once, where trio would wait for its next checkpoint; not where it is ignored."""
    before = signal.getsignal(signal.SIGINT)
    if callable(before):
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _freeze_gc() -> None:
    """Have no collection of garbage look again at what is here now: it lasts as long as the node.

    With torch and transformers that is half a million objects. A full collection that looked at them all would keep the
    event loop waiting for 0.4 s, now and then [measured].
    """
    gc.freeze()


async def _announce(node: Node, http: tuple[str, int] | None, console: Console, beacon: Beacon | None) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(show_progress, node, console)
        await node.ready.wait()
        gc.collect()  # of what loading left, before it would last, too; and before thousands of experts are here
        status = node.status()
        assert status.model is not None
        if beacon is not None and node.network is not None:  # others may have to join before this one can serve
            port = node.network.endpoints.control_port
            await beacon.announce(port, status.model.name, status.model.digest, needs_token=status.secured)
        await wait_until_served(node, console)
        nursery.cancel_scope.cancel()
    _freeze_gc()
    me = status.peers[0]
    console.print(
        f"[bold]{status.node}[/] serves [bold]{status.model.name}[/] on {node.settings.socket_path}", soft_wrap=True
    )
    if http is not None:
        host = endpoints_now(Endpoints(http[0], http[1]), None).host  # a wildcard cannot be opened
        url = f"http://{f'[{host}]' if ':' in host else host}:{http[1]}"
        console.print(f"  page: {url}/      API: {url}/v1", markup=False, soft_wrap=True)
    console.print(
        f"  capacity for {status.part}s: {format_size(me.capacity_bytes)} of "
        f"{format_size(status.model.expert_bytes_total)}"
    )
    if status.gpu is not None:
        console.print(f"  card: {status.gpu.name}, {format_size(status.gpu.memory_bytes)}", markup=False)
    print_join_command(console, status)
    socket = node.settings.socket_path
    where = "" if socket == default_socket_path() else f" --socket {shlex.quote(str(socket))}"
    example = first_request(status.model.name, chats=bool(node.tokenizer.chat_template))
    console.print(f"  try it: {example}{where}", markup=False, soft_wrap=True)
    console.print(f"  look: meshmoe status{where}", markup=False, soft_wrap=True)
    hint = better_model(status.model.name)
    if hint is not None and console.is_terminal and len(status.peers) == 1:
        console.print(f"  {hint}", markup=False, soft_wrap=True)


async def _mind_hangups(node: Node, topology: str) -> None:
    """Read the file of ``--links`` again at every SIGHUP; a link that is no longer in it is blocked."""
    from meshmoe.lab.topology import emulated_links

    with trio.open_signal_receiver(signal.SIGHUP) as signals:
        async for _ in signals:
            try:
                node.reshape_links(emulated_links(topology, node.settings.node))
            except ConfigError as error:
                logging.getLogger("meshmoe").warning("the links stay as they are: %s", error)


async def _mind_signals(node: Node, console: Console, nursery: trio.Nursery) -> None:
    """The first signal leaves in good order, the second one at once.

    A terminal that closes sends SIGHUP; not to who was started with ``nohup``, and with ``--links`` it means that file.
    """
    ends = {signal.SIGINT, signal.SIGTERM}
    if node.settings.links_file is None and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        ends.add(signal.SIGHUP)
    with trio.open_signal_receiver(*ends) as signals:
        leaving = False
        async for _ in signals:
            if node.is_stopping and not leaving:
                leaving = True  # it ends by itself, and says why
                continue
            if leaving or not node.ready.is_set():
                node.stop()
                raise KeyboardInterrupt
            leaving = True
            console.print("leaving (once more to stop at once) ...")

            async def leave() -> None:
                part = node.status().part
                async with node.leave() as steps:
                    async for step in steps:
                        if step.remaining:
                            console.print(f"  {step.text}: {step.remaining} of {step.total} {part}s to go")

            nursery.start_soon(leave)


async def wait_for_network(console: Console) -> bool:
    """Wait until this box has an address; returns whether it had none before and has one now."""
    if has_network():
        return False
    what = f"this box has no network yet: waiting for it, {NETWORK_WAIT_S:.0f} s at most"
    with waiting(console, what), trio.move_on_after(NETWORK_WAIT_S):
        while not has_network():  # noqa: ASYNC110 - nobody tells
            await trio.sleep(0.5)
    return has_network()


async def find_peer(beacon: Beacon, console: Console, *, member: bool) -> Contact | None:
    """Whom to join through; None if this node is to begin a mesh.

    Args:
        beacon: Open.
        console: To tell what is found.
        member: Whether this node has been a member of a mesh and may need no token.

    Raises:
        JoinError: A mesh is there, but needs a token and nobody can be asked for it; or it is not clear which to join.
    """
    with waiting(console, "looking for a mesh on this network"):
        found = await beacon.find_mesh()
    if found is None and member and await wait_for_network(console):
        found = await beacon.find_mesh()
    if found is None:
        return None
    console.print(
        f"found a mesh that serves {found.model}: {found.node} at {found.address}", markup=False, highlight=False
    )
    if member or not found.needs_token:
        return found.contact
    if not sys.stdin.isatty():
        raise JoinError(
            f"the mesh of {found.node} at {found.address} admits nobody without a token: `meshmoe status` there shows "
            "it, give it with --peer; --no-discovery begins a mesh of its own"
        )
    console.print(f"  it needs a token: `meshmoe status` on {found.node} shows it")
    with interruptible():  # in this thread: Python aborts if another one reads the terminal when it ends
        asked = click.prompt("  token", err=True)
    return parse_peer(str(asked).strip().split()[-1])
