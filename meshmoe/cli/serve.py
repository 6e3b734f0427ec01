"""Runs a node in the foreground: opens its API, announces it on the network, handles signals and reports progress."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.native.cuda", "meshmoe.planning.topology"]

import dataclasses
import gc
import logging
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

import click
import trio
from rich.console import Console

from meshmoe.api.http.listeners import is_loopback_name, listen_http
from meshmoe.api.http.page_address import former_api_port
from meshmoe.cli.advice import command
from meshmoe.cli.failures import import_torch
from meshmoe.cli.logs import Log
from meshmoe.cli.progress import (
    better_model,
    first_request,
    print_join_command,
    show_loading,
    show_progress,
    show_switches,
    wait_until_served,
    waiting,
)
from meshmoe.cli.starting.model_offers import first_model, suggest_after_joins
from meshmoe.cli.starting.next_start import NextStart
from meshmoe.cli.starting.own_mesh import other_members
from meshmoe.cli.starting.records import required_http
from meshmoe.cli.starting.terminal import can_ask
from meshmoe.core.errors import CheckpointError, ConfigError, JoinError, NotReadyError
from meshmoe.core.messages import Endpoints
from meshmoe.core.process.start_phases import describe_start, start_phase
from meshmoe.core.process.starting import remove_background_note, remove_note
from meshmoe.core.system import system
from meshmoe.core.token import Contact, parse_peer
from meshmoe.core.units import format_size
from meshmoe.mesh.switching.records import NO_MODEL
from meshmoe.native.cuda import start_driver
from meshmoe.network.addresses import WILDCARDS, endpoints_now, everywhere, has_network, is_of_link, local_addresses
from meshmoe.network.discovery import Beacon, open_beacon, places_now
from meshmoe.network.reachability import check_peers, name_taken
from meshmoe.network.returning import is_returning
from meshmoe.network.stay_awake import stay_awake
from meshmoe.node.read_ahead import reading_ahead
from meshmoe.planning.topology import emulated_links
from meshmoe.state.paths import was_member
from meshmoe.state.saved_prompts import keep_expiring
from meshmoe.state.settings import DEFAULT_PORT, NodeSettings
from meshmoe.status.context import context_note
from meshmoe.status.slowdowns import paging_note

if TYPE_CHECKING:
    from meshmoe.api.http.server import ApiAddresses
    from meshmoe.node.node import Node

_NETWORK_WAIT_S = 60.0
"""How long to wait for a network address at boot. Wi-Fi association and a DHCP lease each take some seconds."""

_USUAL_HTTP = "127.0.0.1:11434"

_MAPPING_FAULT = (
    "error: a file of weights was truncated or became unreadable while this node computed with it: check the disk, and "
    "start the node again"
)


async def live(
    settings: NodeSettings,
    discovery: bool,
    log: Log,
    seeks_mesh: bool,
    note: Callable[[str], None],
    next_start: NextStart,
) -> None:
    """Run a node until it has left the mesh or is stopped.

    With ``discovery`` it looks for a mesh and announces itself by multicast DNS. ``seeks_mesh`` lets a node without a
    model and without peers join a mesh that it discovers, or else offer a model to a user at a terminal. ``note``
    receives what that offer is waiting for. ``next_start`` checks a restart.
    """
    system.explain_mapping_faults(_MAPPING_FAULT, CheckpointError.exit_code)
    if not discovery:
        await _live_announced(settings, None, log, seeks_mesh, note, next_start)
        return
    places = partial(places_now, everywhere() if settings.is_private else settings.listen[0], settings.advertise)
    async with (
        open_beacon(settings.node, places, is_silent=settings.is_private) as beacon,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(beacon.follow)
        await _live_announced(settings, beacon, log, seeks_mesh, note, next_start)
        nursery.cancel_scope.cancel()


async def _live_announced(
    settings: NodeSettings,
    beacon: Beacon | None,
    log: Log,
    seeks_mesh: bool,
    note: Callable[[str], None],
    next_start: NextStart,
) -> None:
    console = log.console()
    known = not settings.insecure and was_member(settings.state_dir)
    if settings.peers:
        hosts = {host for peer in settings.peers for host, _ in peer.addresses}
        if not any(is_loopback_name(host) or is_of_link(host) for host in hosts):
            await _wait_for_network(console)
        host, port = settings.listen
        own = {(own, port or DEFAULT_PORT) for own in (host, *(one.host for one in local_addresses()))}
        if not is_returning(settings):
            with waiting(console, "looking for the mesh"):
                await check_peers(settings.node, settings.peers, own, member=known)
    elif known and settings.listen[0] not in WILDCARDS and not is_loopback_name(settings.listen[0]):
        await _wait_for_network(console)  # an address that the machine does not have yet cannot be bound
    # The imports take seconds. Meanwhile, threads read the weights and listen for other nodes.
    reading = ExitStack()
    reading.enter_context(reading_ahead(settings))
    with waiting(console, "starting"), interruptible(), start_phase("imports"):
        gc.disable()
        import meshmoe.transport.zmq.transport  # a short import, but long enough to discover a node with our name

        if beacon is not None and not known and (other := beacon.namesake()) is not None:
            raise JoinError(f"{other.address}: {name_taken(settings.node)}")
        import_torch()
        if settings.device in ("auto", "cuda"):
            start_driver()
        import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
        from meshmoe.api.http.owner import OwnerAccess
        from meshmoe.api.http.server import serve_api
        from meshmoe.node.node import Node

        _freeze_gc()
        gc.set_threshold(700, 10, 200)  # a full collection takes 0.2 s while thousands of experts load
        gc.enable()
    if beacon is not None and seeks_mesh and not (settings.peers or settings.is_private) and settings.model is None:
        found = await _seek_mesh(beacon, console, settings, is_known=known)
        if found is not None:
            settings = dataclasses.replace(settings, peers=(found,))
    if seeks_mesh and not settings.peers and settings.model is None:
        with interruptible():
            chosen = first_model(settings, console, note)
        if chosen is not None:
            settings = dataclasses.replace(settings, model=chosen)
    api_scope = trio.CancelScope()
    api_ended = trio.Event()
    owner = OwnerAccess(settings.state_dir)

    async def api(http: tuple[str, int] | None, *, task_status: trio.TaskStatus[ApiAddresses]) -> None:
        with api_scope:
            await serve_api(
                node,
                settings.socket_path,
                http,
                api_key=settings.api_key,
                origins=settings.cors_origins,
                networks=settings.trusted_networks,
                tls=settings.tls,
                owner=owner,
                check_start=lambda: next_start.check(settings, has_gpu=node.status().gpu is not None),
                task_status=task_status,
            )
        api_ended.set()

    async def stop_api() -> None:
        api_scope.cancel()
        await api_ended.wait()

    async def end_reading() -> None:
        with reading:
            await node.ready.wait()  # from then on, the plan says which experts to read

    async def speak_once_open(beacon: Beacon) -> None:
        await node.is_open.wait()
        await beacon.end_silence()

    async def suggest() -> None:
        await announced.wait()
        await suggest_after_joins(node.status, console)

    announced = trio.Event()
    node = Node(settings, heard=beacon.members if beacon is not None else tuple, before_stop=stop_api)
    log.bind(generation=node.generation)
    async with trio.open_nursery() as nursery:
        addresses: ApiAddresses = await nursery.start(api, _usable_http(settings))
        remove_note(settings.socket_path)
        # A bookmark must work without `meshmoe open`. But the API may have left a port to make way for Ollama.
        if (owner.has_browsers or sys.stderr.isatty()) and former_api_port(settings.state_dir) is None:
            with suppress(ConfigError):  # `meshmoe open` reports it
                owner.page_url()
        nursery.start_soon(end_reading)
        if beacon is not None:
            nursery.start_soon(speak_once_open, beacon)
        nursery.start_soon(keep_expiring, settings.state_dir)
        nursery.start_soon(_handle_signals, node, console, nursery)
        if settings.links_file is not None and system.hangup_signal is not None:
            nursery.start_soon(_reload_links_on_hangup, node, settings.links_file, system.hangup_signal)
        nursery.start_soon(_announce_each_model, node, addresses.http, log, beacon, announced)
        nursery.start_soon(show_switches, node, console)
        if console.is_terminal:
            nursery.start_soon(suggest)
        if not settings.allow_sleep:
            nursery.start_soon(stay_awake, lambda: node.status().peers, lambda: node.shared.is_asleep)
        await node.run()
        nursery.cancel_scope.cancel()


def _usable_http(settings: NodeSettings) -> tuple[str, int] | None:
    """Return the API's address, or None if it is taken and the user has not chosen it."""
    if settings.http is None or required_http(settings) is not None:
        return settings.http
    try:
        listen_http(*settings.http).close()
    except ConfigError:
        logging.getLogger("meshmoe").warning(
            "the API's port is closed, because another program, such as Ollama, has port %d: stop that program or "
            "choose a port with `meshmoe settings set http 127.0.0.1:PORT`, and restart this node",
            settings.http[1],
        )
        return None
    return settings.http


@contextmanager
def interruptible() -> Iterator[None]:
    """Let Ctrl-C end the block at once instead of at trio's next checkpoint, unless SIGINT is ignored."""
    before = signal.getsignal(signal.SIGINT)
    if callable(before):
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _freeze_gc() -> None:
    """Exclude all existing objects from garbage collection, because they live as long as the node.

    With torch and transformers there are half a million of them. Each full collection that visited them all would block
    the event loop for 0.4 s [measured].
    """
    gc.freeze()


async def _announce_each_model(
    node: Node, http: tuple[str, int] | None, log: Log, beacon: Beacon | None, announced: trio.Event
) -> None:
    """Show the node's progress and announce it, at its start and after each switch. Then set ``announced``."""

    async def announce() -> None:
        if announced.is_set() and node.shared.machine.is_dormant:  # Another model's turn changes nothing for users.
            return
        await _announce(node, http, log.console(), beacon)
        if not announced.is_set():
            level = logging.DEBUG if log.console().is_terminal else logging.INFO  # a terminal has shown the progress
            logging.getLogger("meshmoe").log(level, "%s", describe_start())
        announced.set()
        await show_loading(node, log.console())

    def has_changed(before: int) -> bool:
        return node.shared.changes != before

    while True:
        changes = node.shared.changes
        async with trio.open_nursery() as nursery:
            nursery.start_soon(announce)
            await node.shared.until(partial(has_changed, changes))
            nursery.cancel_scope.cancel()
        log.bind(generation=node.generation)


async def _announce(node: Node, http: tuple[str, int] | None, console: Console, beacon: Beacon | None) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(show_progress, node, console)
        await node.ready.wait()
        gc.collect()  # free the garbage from loading before it is frozen, and before thousands of experts arrive
        status = node.status()
        if status.model is None and not node.shared.is_resting:  # the mesh has switched again
            await trio.sleep_forever()
        if beacon is not None and node.network is not None:  # others may have to join before this one can serve
            port = node.network.endpoints.control_port
            await beacon.announce(port, partial(_mesh_id, node), needs_token=status.secured)
        await wait_until_served(node, console)
        nursery.cancel_scope.cancel()
    _freeze_gc()
    status = node.status()
    if status.model is None and not node.shared.is_resting:  # the mesh has switched again
        return
    what = "loads models on request" if status.model is None else f"serves [bold]{status.model.name}[/]"
    console.print(f"[bold]{status.node}[/] {what} on {node.settings.socket_path}", soft_wrap=True)
    if http is not None:
        host = endpoints_now(Endpoints(http[0], http[1]), None).host  # a browser cannot open a wildcard address
        scheme = "http" if node.settings.tls is None else "https"
        url = f"{scheme}://{f'[{host}]' if ':' in host else host}:{http[1]}"
        console.print(f"  page: {url}/      API: {url}/v1", markup=False, soft_wrap=True)
    else:
        keep = f"`meshmoe settings set http {_USUAL_HTTP}` keeps that"
        console.print(f"  web page: {command('open')}", markup=False, soft_wrap=True)
        console.print(f"  API port: off; start with --http {_USUAL_HTTP} ({keep})", soft_wrap=True)
    if status.model is None or status.phase != "serving":
        print_join_command(console, status, node.settings, node.join_token)
        console.print(f"  check it: {command('status')}", markup=False, soft_wrap=True)
        return
    console.print(
        f"  capacity for {status.part}s: {format_size(status.peers[0].capacity_bytes)} of "
        f"{format_size(status.model.expert_bytes_total)}"
    )
    context = await trio.to_thread.run_sync(
        context_note, status.model, node.settings.state_dir, node.settings.kv_cache_bytes, node.settings.context_tokens
    )
    console.print(f"  {context}", markup=False, soft_wrap=True)
    if paging := paging_note(status):
        console.print(f"  {paging}: add a machine, or raise --capacity", style="yellow", markup=False, soft_wrap=True)
    if status.gpu is not None:
        console.print(f"  GPU: {status.gpu.name}, {format_size(status.gpu.memory_bytes)}", markup=False)
    print_join_command(console, status, node.settings, node.join_token)
    try:
        example = first_request(status.model.name, chats=bool(node.shared.loaded().tokenizer.chat_template))
    except NotReadyError:  # the mesh has switched again
        return
    console.print(f"  try it: {example}", markup=False, soft_wrap=True)
    console.print(f"  check it: {command('status')}", markup=False, soft_wrap=True)
    if console.is_terminal and len(status.peers) == 1 and (hint := better_model(status.model.name, status)):
        console.print(f"  {hint}", markup=False, soft_wrap=True)


def _mesh_id(node: Node) -> str:
    """Identify a node's mesh to discovery. An insecure one has no secret, and shows its model to anybody anyway."""
    if node.security is None:
        return (node.switcher.ledger.model or NO_MODEL).digest
    return "" if node.security.member_list is None else node.security.member_list.secret.public_id


async def _reload_links_on_hangup(node: Node, topology: str, hangup: signal.Signals) -> None:
    """Reload the file of ``--links`` on every SIGHUP. A link that is no longer in the file is blocked."""
    with trio.open_signal_receiver(hangup) as signals:
        async for _ in signals:
            try:
                node.reshape_links(emulated_links(topology, node.settings.node))
            except ConfigError as error:
                logging.getLogger("meshmoe").warning("the links stay as they are: %s", error)


async def _handle_signals(node: Node, console: Console, nursery: trio.Nursery) -> None:
    """Leave the mesh gracefully on the first signal, and stop at once on the second.

    SIGHUP, which a closing terminal sends, counts too, except under ``nohup`` and with ``--links``, where it reloads.
    """
    ends = system.stop_signals()
    hangup = system.hangup_signal
    if hangup is not None and node.settings.links_file is None and signal.getsignal(hangup) is not signal.SIG_IGN:
        ends.add(hangup)
    with trio.open_signal_receiver(*ends) as signals:
        leaving = False
        async for _ in signals:
            if node.is_stopping and not leaving:
                leaving = True  # the node is already stopping, and will report why
                continue
            remove_background_note(node.settings.socket_path)  # A logout may kill it before it has left.
            if leaving or not (node.ready.is_set() or node.shared.machine.is_dormant):
                node.stop()
                raise KeyboardInterrupt
            leaving = True
            console.print("leaving the mesh (press Ctrl-C again to stop at once) ...")

            async def leave() -> None:
                shown = ""
                async with node.leave() as steps:
                    async for step in steps:
                        if str(step) != shown:
                            shown = str(step)
                            console.print(f"  {shown}", markup=False, soft_wrap=True)

            nursery.start_soon(leave)


async def _wait_for_network(console: Console) -> bool:
    """Wait until this machine has a network address. Returns whether it had none before and has one now."""
    if has_network():
        return False
    what = f"this machine has no network yet: waiting for up to {_NETWORK_WAIT_S:.0f} s"
    with waiting(console, what), trio.move_on_after(_NETWORK_WAIT_S):
        while not has_network():  # noqa: ASYNC110 - there is no event to wait for
            await trio.sleep(0.5)
    return has_network()


async def _seek_mesh(beacon: Beacon, console: Console, settings: NodeSettings, *, is_known: bool) -> Contact | None:
    """Discover a node to join through. A node that has a mesh neither leaves it for another nor fails because of one.

    ``is_known`` says whether the node has run before, with a key. If it was alone, only a user can ask for a change.
    """
    members = await trio.to_thread.run_sync(other_members, settings.state_dir)
    if not members:
        return None if is_known and not can_ask() else await find_peer(beacon, console, member=is_known)
    with suppress(JoinError):  # there are several meshes
        await find_peer(beacon, console, member=True)
    return next((contact for contact in beacon.members() if contact.node in members), None)


async def find_peer(beacon: Beacon, console: Console, *, member: bool) -> Contact | None:
    """Discover a node to join through. Returns None if there is no mesh, so that this node starts one.

    A former ``member`` of a mesh may not need a token.

    Raises:
        JoinError: The mesh needs a token and there is no terminal to ask on, or it is unclear which mesh to join.
    """
    with waiting(console, "looking for a mesh on this network"):
        found = await beacon.find_mesh()
    if found is None and member and await _wait_for_network(console):
        found = await beacon.find_mesh()
    if found is None:
        return None
    console.print(f"found a mesh: {found.node} at {found.address}", markup=False, highlight=False)
    if member or not found.needs_token:
        return found.contact
    if not sys.stdin.isatty():
        raise JoinError(
            f"the mesh of {found.node} at {found.address} needs a join token: run `meshmoe token new` there and pass "
            "the token with --peer, or start a separate mesh with --no-discovery"
        )
    console.print(f"  it needs a token: run `meshmoe token new` on {found.node} to get one")
    with interruptible():  # prompt in this thread: Python aborts at exit if another thread is reading the terminal
        asked = click.prompt("  token", err=True)
    return parse_peer(str(asked).strip().split()[-1])
