"""``meshmoe join``: start a node, which creates a mesh or joins one.

Slow imports come after the flags are validated, so that ``--help`` and a misspelled flag get an immediate response.
"""

from __future__ import annotations

__lazy_modules__ = [
    "meshmoe.api.chats.moving",
    "meshmoe.cli.logs",
    "meshmoe.cli.manage.pull",
    "meshmoe.cli.starting.last_start",
    "meshmoe.cli.starting.next_start",
    "meshmoe.library.places",
    "meshmoe.network.returning",
    "meshmoe.node.new_mesh",
    "meshmoe.planning.topology",
    "meshmoe.state.security",
    "rich.console",
    "trio",
    "zmq",
]

import dataclasses
import ipaddress
import logging
import os
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click
import trio
import zmq
from rich.console import Console

from meshmoe.api.chats.moving import move_chats
from meshmoe.api.http.lan import load_tls, parse_network
from meshmoe.api.http.listeners import (
    listen_http,
    listening_unix_socket,
    parse_http_address,
    parse_origin,
    read_api_key,
)
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.cli.join_options import SAMPLING_DEFAULTS, JoinCommand, is_dry_run, join_options, keys_from_settings
from meshmoe.cli.logs import Log
from meshmoe.cli.manage.pull import fetched
from meshmoe.cli.options import MODEL, MODEL_OR_NAME
from meshmoe.cli.starting.api_key import keep_api_key, kept_api_key, kept_key_path
from meshmoe.cli.starting.crashes import recording_crashes
from meshmoe.cli.starting.last_start import dropped_flags
from meshmoe.cli.starting.next_start import NextStart
from meshmoe.cli.starting.own_mesh import (
    leaving_warnings,
    note_chosen_state,
    require_no_insecure_mesh,
    state_to_resume,
    take_over_from_last_node,
)
from meshmoe.cli.starting.records import required_http
from meshmoe.core.config import Profile, parse_capacity, parse_profile
from meshmoe.core.errors import CheckpointError, ConfigError, MeshmoeError, SocketInUseError, StartAgainError, cause
from meshmoe.core.files import SOCKET_NAME, at_home, cache_dir, is_usable, private_dir, settings_path
from meshmoe.core.ids import NodeId, node_id
from meshmoe.core.process.blas import import_numpy_single_threaded
from meshmoe.core.process.kept_sockets import inherit_sockets, local_address, pass_on_sockets, tcp_address
from meshmoe.core.process.starting import remove_background_note, starting_note
from meshmoe.core.process.threads import checked_thread_starts
from meshmoe.core.resources import DESCRIPTORS_MIN, descriptor_limit, limit_memory
from meshmoe.core.system import system
from meshmoe.core.system.base import BACKGROUND_VARIABLE
from meshmoe.core.token import parse_address, parse_peer
from meshmoe.core.units import parse_keep_alive_s, parse_memory_size, parse_size, parse_tokens
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.library.finding import Flags, Start, choose_model
from meshmoe.library.history import absolute_path, log_following, log_using_peers, read_history
from meshmoe.library.lm_studio import lm_studio_dirs
from meshmoe.library.places import list_copies, own_models_dir
from meshmoe.model.files.ollama import ollama_dirs
from meshmoe.network.addresses import LOOPBACK, everywhere, is_here_only, loopback_warning
from meshmoe.network.returning import is_returning, knows_members
from meshmoe.node.new_mesh import set_mesh_aside
from meshmoe.planning.topology import emulated_links
from meshmoe.state.paths import (
    is_absent,
    own_state,
    read_data_file,
    settle,
    state_before_renaming,
    state_dir,
    state_dirs,
    was_member,
)
from meshmoe.state.security import has_api_keys, has_invited, member_keys, name_in_mesh, own_key_pair
from meshmoe.state.settings import NodeSettings, auto_threads, auto_threads_max, default_node_name

logger = logging.getLogger("meshmoe")

_HELP = """Start a node on this machine.

Without options, the node joins the mesh that it finds on this network, or starts a new mesh. On a terminal it then
offers the best recommended model for this machine, and elsewhere it serves the bundled test model. With --model it
starts a mesh, and with --peer it joins a specific one. A joining node needs no model files, because it fetches the
weights from the other nodes.

\b
Start a mesh with a recommended model, one from Hugging Face, or a local one:
  meshmoe join --model gemma4:26b
  meshmoe join --model ibm-granite/granite-3.1-1b-a400m-instruct
  meshmoe join --model ~/models/Qwen3-30B-A3B --http 127.0.0.1:11434

\b
Join it, with the token that the first node or `meshmoe token new` prints:
  meshmoe join --peer mm1-kZKt...
  meshmoe join --peer mm1-kZKt... --capacity 6GiB

\b
Keep an option for every later start, also of the service:
  meshmoe settings set http 127.0.0.1:11434
"""


@click.command(cls=JoinCommand, help=_HELP, context_settings={"show_default": True})
@join_options
def join(  # noqa: D103 - the help text stands above
    *,
    model: str | None,
    new_mesh: bool,
    peers: tuple[str, ...],
    listen: str | None,
    advertise: str | None,
    capacity: str | None,
    name: str | None,
    socket_path: Path,
    http: str | None,
    api_key_file: Path | None,
    trusted_networks: tuple[str, ...],
    tls_cert: Path | None,
    tls_key: Path | None,
    cors_origins: tuple[str, ...],
    images_from: tuple[str, ...],
    profile: str | None,
    drafts: str,
    draft_model: str | None,
    local_models: tuple[str, ...],
    threads: int | None,
    kv_cache: str | None,
    kv_cache_disk: str,
    context: str | None,
    spare_experts: float,
    local_memory: str | None,
    memory: str | None,
    keep_alive: str,
    state: Path | None,
    links: str | None,
    discovery: bool | None,
    log_format: str,
    verbose: bool,
    system_prompt: str | None,
    reasoning: str | None,
    shared_keep_alive: str | None,
    **unparsed: Any,
) -> tuple[NodeSettings, Path | str | None] | None:
    if new_mesh and peers:
        raise ConfigError("--new-mesh starts a mesh and --peer joins one: give only one of them")
    if context is not None and kv_cache is not None:
        raise ConfigError("--context and --kv-cache both size the KV cache: give only one of them")
    if not is_dry_run():
        import_numpy_single_threaded()
    chosen_state = state
    resumed = None
    if name is None and state is None:
        state = state_before_renaming(default_node_name())
        resumed = None if new_mesh or peers else state_to_resume(state or state_dir(default_node_name()), socket_path)
        state = resumed or state
    node = node_id(name) if name is not None else _kept_name(state) or _name_of(resumed) or default_node_name()
    machine = parse_profile(*read_data_file("nodes", profile, "--profile")) if profile is not None else Profile()
    api_key = read_api_key(api_key_file) if http is not None or api_key_file is not None else None
    warnings = list[str]()
    if http is not None and _outlasts_this_start():
        api_key = _lasting_key(api_key, api_key_file, warnings)
    networks = tuple(map(parse_network, trusted_networks))
    if http is None and (networks or tls_cert is not None):
        raise ConfigError(f"{'--trust-network' if networks else '--tls-cert'} needs a port: add --http 0.0.0.0:11434")
    own_capacity = parse_capacity(capacity) if capacity is not None else machine.parsed_capacity()
    state = state or state_dir(node)
    if draft_model is not None and parse_draft_mode(drafts).kind in ("off", "lookup"):
        raise ConfigError(f"--drafts {drafts} does not use a --draft-model: give only one of them")
    if socket_path == private_dir() / SOCKET_NAME and not is_usable(socket_path.parent):
        socket_path = state / SOCKET_NAME
    if not is_dry_run() and (elsewhere := settle(state)) is not None:
        warnings.append(elsewhere)
    limit_memory(None if memory is None else parse_size(memory))
    local_memory_bytes = None
    if local_memory is not None:
        local_memory_bytes = 0 if local_memory == "off" else parse_size(local_memory)
    threads = threads or machine.threads
    sampling = {name: value for name in SAMPLING_DEFAULTS if (value := unparsed.pop(name, None)) is not None}
    settings = NodeSettings(
        node=node,
        peers=tuple(parse_peer(peer) for peer in peers),
        listen=parse_address(listen, "--listen", port_min=0) if listen is not None else (everywhere(), None),
        advertise=_host(advertise) if advertise is not None else None,
        model=None,
        model_asked=model or "",
        capacity=own_capacity,
        drafts=parse_draft_mode(drafts),
        threads=threads or auto_threads(),
        threads_max=threads or auto_threads_max(),
        kv_cache_bytes=parse_memory_size(kv_cache) if kv_cache is not None else None,
        context_tokens=parse_tokens(context) if context is not None else None,
        kv_disk_bytes=0 if kv_cache_disk in ("off", "0") else parse_size(kv_cache_disk),
        spare_share=spare_experts,
        socket_path=socket_path,
        http=None if http is None else _http_address(http, state, keyed=api_key is not None or bool(networks)),
        api_key=api_key,
        trusted_networks=networks,
        tls=load_tls(tls_cert, tls_key),
        cors_origins=tuple(parse_origin(origin, keyed=api_key is not None) for origin in cors_origins),
        images_from=_places(images_from, warnings),
        local_models=tuple(_local_model(text, warnings) for text in local_models),
        defaults=RequestDefaults(system_prompt or "", reasoning, sampling),
        models_dir=own_models_dir(),
        ollama_dirs=ollama_dirs(),
        lm_studio_dirs=lm_studio_dirs(),
        offers_hub_cache=True,
        local_memory_bytes=local_memory_bytes,
        keep_alive_s=parse_keep_alive_s(keep_alive),
        shared_keep_alive_s=None if shared_keep_alive is None else parse_keep_alive_s(shared_keep_alive),
        state_dir=state,
        cache_dir=cache_dir(),
        **unparsed,  # flags that need no parsing and have the same names as their settings
    )
    start = Start(None) if model is None else _start(model, settings, new_mesh=new_mesh)
    named = None if start.model is None or start.is_optional else MODEL_OR_NAME.convert(start.model, None, None)
    if links is not None:
        settings = _on_emulated_links(settings, links)
    if is_dry_run():  # only the hosts can be checked, because a running node may hold the ports
        check_ports(settings.http and (settings.http[0], 0), (settings.listen[0], 0))
        return settings, named
    next_start = NextStart()
    inherit_sockets([local_address(socket_path), *([] if settings.http is None else [tcp_address(*settings.http)])])
    if not (settings.insecure or new_mesh or peers):
        require_no_insecure_mesh(state)
    if (name is not None or chosen_state is not None) and not (new_mesh or peers):
        warnings += leaving_warnings(state, socket_path)
    is_private = listen is None and not discovery and _stays_private(settings)
    if listen is not None and (warning := loopback_warning(settings.listen[0])):
        warnings.append(warning)
    if discovery is None:
        discovery = not is_here_only(settings.listen[0])
    if is_private:
        settings = dataclasses.replace(settings, listen=(LOOPBACK, None), is_private=True)
    _allow_descriptors()
    system.interleave_memory(settings.threads_max)  # before other threads start, because they inherit it
    _require_own_socket(socket_path, model)
    check_places(settings)

    from meshmoe.cli.serve import live

    log = Log(log_format, verbose=verbose, node=node)
    invocation = click.get_current_context()
    if keys := keys_from_settings(invocation):
        log.console().print(f"from {settings_path()}: {', '.join(keys)}", markup=False, soft_wrap=True)
    with (
        own_state(state, socket_path),
        recording_crashes(socket_path, state),
        checked_thread_starts(),
        starting_note(socket_path) as note,
    ):
        if peers:
            take_over_from_last_node(state, socket_path)
        move_chats(state, state)  # they return if they have followed the node to another name
        warnings += dropped_flags(invocation, state, node)
        if chosen_state is not None:
            note_chosen_state(chosen_state, socket_path)
        if resumed is not None:
            logger.info("returning to the mesh of the last start, as %s in %s", node, state)
        for warning in warnings:
            logger.warning("%s", warning)
        if not settings.insecure:
            own_key_pair(state)  # report an unwritable directory now, before the slow import of torch
        if model is not None and start.follows is not None:
            log_following(model, start.follows)
        settings = dataclasses.replace(settings, model=fetched(named, log.console(), note, asked=model or ""))
        if start.model is not None and start.is_optional:
            settings = _with_model_if_available(settings, start.model, log.console(), note)
        if draft_model is not None:
            settings = _with_draft_model(settings, draft_model, log.console(), note)
        note("")
        if new_mesh and (aside := set_mesh_aside(state)) is not None:
            logger.warning("starting a new mesh; to return to the old one, use --state %s", aside)
        seeks_mesh = model is None and not new_mesh and not settings.no_model
        serve = partial(live, settings, discovery, log, seeks_mesh, note, next_start)
        try:
            trio.run(serve, restrict_keyboard_interrupt_to_checkpoints=True)
        except Exception as error:
            if not isinstance(cause(error), StartAgainError):
                raise
            logger.warning("%s", cause(error))
            next_start.prepare()
            remove_background_note(socket_path)
            pass_on_sockets()
            system.restart()
    return None


def _stays_private(settings: NodeSettings) -> bool:
    """Return whether a node runs in the background, and nothing suggests that another machine will join it."""
    if BACKGROUND_VARIABLE not in os.environ or settings.peers or settings.insecure or settings.advertise:
        return False
    return not has_invited(settings.state_dir)


def _http_address(text: str, state: Path, *, keyed: bool) -> tuple[str, int]:
    """Parse ``--http``. A mesh with API keys may serve other machines, which then need one. Raises `ConfigError`."""
    parse_http_address(text, keyed=True)  # A malformed address fails before the slow import.
    with suppress(ConfigError):
        return parse_http_address(text, keyed=keyed)
    return parse_http_address(text, keyed=any(map(has_api_keys, (state, *state_dirs()))))


def _outlasts_this_start() -> bool:
    """Return whether the API's port is one that a start at login opens: that of the settings, or of the service."""
    stored = click.get_current_context().default_map
    return stored is not None and ("http" in stored or BACKGROUND_VARIABLE in os.environ)


def _lasting_key(given: str | None, file: Path | None, warnings: list[str]) -> str | None:
    """Keep the API key for later starts, or use that of an earlier one. Raises `ConfigError`."""
    if given is not None:
        if not is_dry_run():
            keep_api_key(file)
        return given
    if (kept := kept_api_key()) is not None:
        warnings.append(f"--http needs the API key of an earlier start: to do without one, delete {kept_key_path()}")
    return kept


def _start(model: str, settings: NodeSettings, *, new_mesh: bool) -> Start:
    """Read what `choose_model` needs, and call it."""
    history = read_history(settings.state_dir)
    if not history.models:
        return Start(model)
    if not settings.peers and len(member_keys(settings.state_dir)) <= 1:  # it returns to the model that the user chose
        history = history.with_choice_restored()
    path = absolute_path(model)
    is_on_disk = path is not None and not is_absent(path)
    flags = Flags(model, path, is_on_disk, new_mesh, bool(settings.peers), is_returning(settings))
    return choose_model(flags, history, list_copies(settings.state_dir), knows_members=knows_members(settings))


def _with_model_if_available(
    settings: NodeSettings, text: str, console: Console, note: Callable[[str], None]
) -> NodeSettings:
    """Find or download a ``--model`` that the node could also get from its peers."""
    try:
        return dataclasses.replace(settings, model=fetched(MODEL_OR_NAME.convert(text, None, None), console, note))
    except (MeshmoeError, OSError) as error:
        log_using_peers(error)
        return settings


def _with_draft_model(settings: NodeSettings, text: str, console: Console, note: Callable[[str], None]) -> NodeSettings:
    """Find or download the ``--draft-model``. A node generates the same tokens without it, so a failure only warns."""
    try:
        return dataclasses.replace(
            settings, draft_model=fetched(MODEL_OR_NAME.convert(text, None, None), console, note)
        )
    except (MeshmoeError, OSError) as error:
        warning = f"--draft-model is off: {error}"
        logger.warning("%s", warning)
        return dataclasses.replace(settings, draft_warning=warning)


def _local_model(text: str, warnings: list[str]) -> Path:
    """Resolve a ``--local-model``. A missing one only adds a warning, because the node keeps looking for its files."""
    try:
        return MODEL.convert(text, None, None)
    except (CheckpointError, OSError):
        if not text.strip() or not is_absent(at_home(text)):
            raise
    warnings.append(f"--local-model {text} is missing, and is offered once it is there")
    return at_home(text)


def _kept_name(state: Path | None) -> NodeId | None:
    """Return the name that the node already has in its mesh, even if the host name has changed since."""
    if state is None or not was_member(state):
        return None
    return name_in_mesh(state)


def _name_of(state: Path | None) -> NodeId | None:
    """Return the ``--name`` that selects a state directory, if one does. An insecure node stores no other."""
    with suppress(ConfigError):
        if state is not None and state == state_dir(state.name):
            return node_id(state.name)
    return None


def _require_own_socket(socket_path: Path, model: str | None) -> None:
    """Raise `ConfigError` if a node runs at the socket, such as one that ``meshmoe run`` has left there."""
    try:
        with listening_unix_socket(socket_path):
            return
    except SocketInUseError as error:
        switch = "" if model is None else f"switch it with `meshmoe model use {system.shell_word(model)}`, or "
        raise ConfigError(
            f"{error.problem}: {switch}stop it with `meshmoe leave` and repeat this command. A second node on this "
            "machine needs its own --name and --socket, and --no-settings"
        ) from None


def check_places(settings: NodeSettings) -> None:
    """Bind and release every address that the node will listen on, so that a conflict is reported early.

    Raises:
        ConfigError: A port or the socket is in use or cannot be bound.
    """
    with listening_unix_socket(settings.socket_path):
        check_ports(required_http(settings), settings.listen)


def check_ports(http: tuple[str, int] | None, listen: tuple[str, int | None]) -> None:
    """Bind and release the ports of ``--http`` and ``--listen``. Raises `ConfigError`."""
    from meshmoe.transport.zmq.options import DEFAULT_KNOBS, bind_lanes

    if http is not None:
        listen_http(*http, keyed=True).close()  # parsing has checked for the key
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(2)
    try:
        host, port = listen
        _, bound = bind_lanes(context, host, port or 0, DEFAULT_KNOBS, None)
        for raw in bound.values():
            raw.close()
    finally:
        context.term()


def _on_emulated_links(settings: NodeSettings, topology: str) -> NodeSettings:
    links = emulated_links(topology, settings.node)
    from meshmoe.transport.emulation.links import open_impaired_transport  # slow, so validate the topology first

    return dataclasses.replace(settings, links=links, emulate=open_impaired_transport, links_file=topology)


def _places(texts: tuple[str, ...], warnings: list[str]) -> tuple[str, ...]:
    """Parse ``--images-from``. A missing absolute path only adds a warning, because its drive may be mounted later."""
    if not texts:
        return ()
    from meshmoe.api.prompt.files.image_files import parse_image_source

    places = []
    for text in texts:
        path = at_home(text)
        if path.is_absolute() and not path.exists():
            warnings.append(f"--images-from {text} is missing")
            places.append(path.resolve().as_uri())
        else:
            places.append(parse_image_source(text))
    return tuple(places)


def _host(text: str) -> str:
    """Validate ``--advertise``. Peers receive it unchanged, and could only report that it is unreachable."""
    host = text.removeprefix("[").removesuffix("]")
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        if not re.fullmatch(r"[0-9A-Za-z]([0-9A-Za-z_.-]{0,252})", host):
            raise ConfigError(
                f"--advertise: {text!r} is not a host: write a name or an address without a port, like 192.168.1.20"
            ) from None
    return host


def _allow_descriptors() -> None:
    """Raise the soft limit on open files. Each peer takes about a dozen descriptors, and each local client one."""
    wanted = descriptor_limit()
    system.raise_descriptor_limit(wanted)
    if wanted < DESCRIPTORS_MIN:
        raise ConfigError(
            f"this process may open only {wanted} files, and needs {DESCRIPTORS_MIN} for a small mesh: raise the limit "
            "with `ulimit -n 4096`"
        )
