"""``meshmoe join``: start a node; begin a mesh, or join one.

What takes time to import is imported once the flags are known to be good: ``--help`` and a misspelled flag are answered
at once.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import logging
import os
import re
import resource
import sys
from pathlib import Path
from typing import Any

import click

from meshmoe.api.http.listeners import (
    listen_http,
    listening_unix_socket,
    parse_http_address,
    parse_origin,
    read_api_key,
)
from meshmoe.cli.options import MODEL_OR_NAME, PATH, RenamedOption, socket_option
from meshmoe.core.config import parse_capacity, parse_profile
from meshmoe.core.errors import ConfigError, StartAgainError, cause
from meshmoe.core.files import SOCKET_NAME, is_usable, private_dir
from meshmoe.core.ids import NodeId, node_id
from meshmoe.core.resources import DESCRIPTORS_MIN, descriptor_limit
from meshmoe.core.threads import checked_thread_starts
from meshmoe.core.token import parse_address, parse_peer
from meshmoe.core.units import parse_size
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.node.cluster.addresses import everywhere, is_here_only
from meshmoe.node.paths import (
    cache_dir,
    own_state,
    read_data_file,
    settle,
    state_before_renaming,
    state_dir,
    was_member,
)
from meshmoe.node.settings import DEFAULT_PORT, NodeSettings, auto_threads, capacity_of, default_node_name

_HELP = """Start a node on this box.

Told nothing, it joins the mesh that it finds on this network, and begins one if there is none. With --peer it joins
that one; with --model it begins one. A box without the model's files gets what it needs from the others.

\b
  meshmoe join                                       join the mesh of this network, or begin one (bundled model)
  meshmoe join --model ibm-granite/granite-3.1-1b-a400m-instruct    begin a mesh with a model of the hub
  meshmoe join --model ~/models/Qwen3-30B-A3B        begin a mesh with a model of your own
  meshmoe join --peer mm1-kZKt...                    join, with the token that a member shows
  meshmoe join --peer mm1-kZKt... --capacity 6GiB
"""


@click.command(help=_HELP, context_settings={"show_default": True})
@click.option(
    "--model",
    type=MODEL_OR_NAME,
    metavar="NAME|DIR",
    help="A model of the Hugging Face hub, OWNER/NAME[:TAG], which is fetched if it is not here; or where one lies.",
)
@click.option("--peer", "peers", multiple=True, metavar="TOKEN|ADDR", help="A token of the mesh; may be repeated.")
@click.option("--listen", metavar="HOST:PORT", help=f"Where peers reach this node.  [default: 0.0.0.0:{DEFAULT_PORT}]")
@click.option("--advertise", metavar="HOST", help="Address that peers should use, where it is another than --listen's.")
@click.option("--capacity", metavar="SIZE", help="For experts: 6GiB, or 40% of the model's.  [default: what is free]")
@click.option("--name", metavar="NAME", help="Of this node, one of a kind in the mesh.  [default: the host name]")
@socket_option
@click.option(
    "--http",
    metavar="HOST:PORT",
    help="Serve page and API on this TCP port too; beyond loopback only with a key.",
)
@click.option(
    "--api-key-file",
    type=PATH,
    metavar="FILE",
    help="Its first line is the key that requests to --http must bring.  [else $MESHMOE_API_KEY]",
)
@click.option(
    "--cors-origin",
    "cors_origins",
    multiple=True,
    metavar="ORIGIN",
    help="Let web pages of https://chat.lan, say, use --http; may be repeated; '*' for all, with a key.",
)
@click.option(
    "--served-model-name",
    "served_model_names",
    multiple=True,
    metavar="NAME",
    help="Another name by which programs may ask for the model; may be repeated.",
)
@click.option("--profile", metavar="FILE", help="What this box is: a file, or the name of one in nodes/.")
@click.option(
    "--device",
    type=click.Choice(["auto", "cpu", "cuda"]),
    default="auto",
    help="Compute on an NVIDIA card beside the processor: if there is one, never, or else do not start.",
)
@click.option(
    "--drafts",
    default="auto",
    metavar="MODE",
    help="Tokens guessed ahead to save round trips, never changing the text: auto, off, lookup, or how many a pass.",
)
@click.option(
    "--weights",
    type=click.Choice(["published", "8bit", "4bit"]),
    default="published",
    help="Round plain weights while loading them; 4bit is for experts, and 8 bits for the rest.",
)
@click.option("--threads", type=click.IntRange(1, 1024), metavar="N", help="Compute threads.")
@click.option(
    "--kv-cache",
    metavar="SIZE",
    help="Room for the keys and values of all requests.  [default: a quarter of what is free, at most]",
)
@click.option(
    "--kv-cache-type",
    type=click.Choice(["auto", "q8_0"]),
    default="auto",
    help="q8_0 keeps keys and values in eight bits, twice as many of them; all nodes of a mesh alike.",
)
@click.option(
    "--kv-cache-disk",
    default="4GiB",
    metavar="SIZE",
    help="Disk for the keys and values of long prompts, to go on from after a restart; `off` keeps nothing.",
)
@click.option(
    "--decode",
    type=click.Choice(["auto", "lean", "generic"]),
    default="auto",
    help="For debugging: compiled code, or transformers' own.",
)
@click.option("--dtype", type=click.Choice(["auto", "float32", "bfloat16", "float16"]), default="auto")
@click.option("--state", type=PATH, metavar="DIR", help="Where fetched weights are kept.")
@click.option("--membership", type=click.Choice(["lan", "wan"]), default="lan", help="Failure detector.")
@click.option("--links", metavar="TOPOLOGY", help="Emulate the links that a topology file gives this node (no root).")
@click.option("--express/--no-express", hidden=True, expose_value=False)
@click.option("--spin", is_flag=True, hidden=True, expose_value=False)
@click.option("--hedge", is_flag=True, hidden=True, expose_value=False)
@click.option(
    "--spans/--no-spans",
    default=True,
    help="Have runs of layers computed by the peers that hold them, instead of asking at every layer.",
)
@click.option(
    "--discovery/--no-discovery",
    default=None,
    help="Look for a mesh by multicast DNS, and be found.  [default: yes, unless --listen is loopback]",
)
@click.option(
    "--spot-check",
    type=click.FloatRange(0, 1),
    default=0.0,
    metavar="RATE",
    help="Have this share of what peers compute computed by another peer, too, and compare.",
)
@click.option(
    "--images-from",
    "--pictures-from",
    cls=RenamedOption,
    multiple=True,
    metavar="PLACE",
    help="Fetch pictures that requests name by addresses below https://HOST/, or in a directory; may be repeated.",
)
@click.option("--insecure", is_flag=True, help="No encryption, no admission: everybody who connects is believed.")
@click.option(
    "--half-life",
    "demand_half_life_s",
    type=click.FloatRange(1.0, 1e7),
    default=600.0,
    metavar="SECONDS",
    help="How soon this node forgets what it was used for; experts are placed by what it remembers.",
)
@click.option("--seed", type=int, metavar="N", help="Of this node's own chance (probe order, emulated jitter).")
@click.option(
    "--log-format",
    type=click.Choice(["auto", "human", "json"]),
    default="auto",
    help="auto: for people on a terminal, JSON lines elsewhere.",
)
@click.option("-v", "--verbose", is_flag=True, help="Log more.")
def join(  # noqa: D103 - the help text stands above
    *,
    model: Path | str | None,
    peers: tuple[str, ...],
    listen: str | None,
    advertise: str | None,
    capacity: str | None,
    name: str | None,
    socket_path: Path,
    http: str | None,
    api_key_file: Path | None,
    cors_origins: tuple[str, ...],
    images_from: tuple[str, ...],
    profile: str | None,
    drafts: str,
    threads: int | None,
    kv_cache: str | None,
    kv_cache_disk: str,
    state: Path | None,
    links: str | None,
    discovery: bool | None,
    log_format: str,
    verbose: bool,
    **as_told: Any,
) -> None:
    if name is None:
        state = state or state_before_renaming(default_node_name())
    node = node_id(name) if name is not None else _kept_name(state) or default_node_name()
    box = None
    if profile is not None:
        text, where = read_data_file("nodes", profile, "--profile")
        box = parse_profile(text, where)
    api_key = read_api_key(api_key_file) if http is not None or api_key_file is not None else None
    flag = parse_capacity(capacity) if capacity is not None else None
    state = state or state_dir(node)
    if socket_path == private_dir() / SOCKET_NAME and not is_usable(socket_path.parent):
        socket_path = state / SOCKET_NAME
    elsewhere = settle(state)
    settings = NodeSettings(
        node=node,
        peers=tuple(parse_peer(peer) for peer in peers),
        listen=parse_address(listen, "--listen", port_min=0) if listen is not None else (everywhere(), None),
        advertise=_host(advertise) if advertise is not None else None,
        model=None,
        capacity=capacity_of(flag, box),
        drafts=parse_draft_mode(drafts),
        threads=threads or (box.threads if box is not None else None) or auto_threads(),
        kv_cache_bytes=parse_size(kv_cache) if kv_cache is not None else None,
        kv_disk_bytes=0 if kv_cache_disk in ("off", "0") else parse_size(kv_cache_disk),
        socket_path=socket_path,
        http=parse_http_address(http, keyed=api_key is not None) if http is not None else None,
        api_key=api_key,
        cors_origins=tuple(parse_origin(origin, keyed=api_key is not None) for origin in cors_origins),
        images_from=_places(images_from),
        state_dir=state,
        cache_dir=cache_dir(),
        **as_told,  # flags that need no reading, under the names that they have there
    )
    if links is not None:
        settings = _on_emulated_links(settings, links)
    if discovery is None:
        discovery = not is_here_only(settings.listen[0])
    _allow_descriptors()
    check_places(settings)

    import trio

    from meshmoe.cli.logs import Log
    from meshmoe.cli.model_fetch import fetched
    from meshmoe.cli.serve import live
    from meshmoe.node.cluster.security import own_key_pair

    log = Log(log_format, verbose=verbose, node=node)
    if elsewhere is not None:
        logging.getLogger("meshmoe").warning("%s", elsewhere)
    with own_state(state, socket_path), checked_thread_starts():
        if not settings.insecure:
            own_key_pair(state)  # a place that cannot be written is told now, and not once torch is loaded
        settings = dataclasses.replace(settings, model=fetched(model, log.console()))
        try:
            trio.run(live, settings, discovery, log, restrict_keyboard_interrupt_to_checkpoints=True)
        except Exception as error:
            if not isinstance(cause(error), StartAgainError):
                raise
            logging.getLogger("meshmoe").warning("%s", cause(error))
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - as it was started


def _kept_name(state: Path | None) -> NodeId | None:
    """What a node is called in its mesh, whatever the box or the container is called by now."""
    if state is None or not was_member(state):
        return None
    from meshmoe.node.cluster.security import name_in_mesh

    return name_in_mesh(state)


def check_places(settings: NodeSettings) -> None:
    """Open everything that the node will listen on, and close it again.

    Raises:
        ConfigError: A port or the socket is in use, or cannot be had.
    """
    import zmq

    from meshmoe.transport.zmq_options import DEFAULT_KNOBS, bind_lanes

    with listening_unix_socket(settings.socket_path):
        if settings.http is not None:
            listen_http(*settings.http, keyed=settings.api_key is not None).close()
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(2)
        try:
            host, port = settings.listen
            _, bound = bind_lanes(context, host, port or 0, DEFAULT_KNOBS, None)
            for raw in bound.values():
                raw.close()
        finally:
            context.term()


def _on_emulated_links(settings: NodeSettings, topology: str) -> NodeSettings:
    from meshmoe.lab.topology import emulated_links

    links = emulated_links(topology, settings.node)
    from meshmoe.lab.emulation.links import open_impaired_transport  # takes time, which a wrong name should not cost

    return dataclasses.replace(settings, links=links, emulate=open_impaired_transport, links_file=topology)


def _places(texts: tuple[str, ...]) -> tuple[str, ...]:
    if not texts:
        return ()
    from meshmoe.api.prompt.image_files import parse_image_source

    return tuple(map(parse_image_source, texts))


def _host(text: str) -> str:
    """Check ``--advertise``: peers are told it as it stands, and could only say that they cannot reach it."""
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
    """Raise the soft limit of open files: a peer takes a dozen descriptors, a local client one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = descriptor_limit()
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    if wanted < DESCRIPTORS_MIN:
        raise ConfigError(
            f"this process may open {wanted} files only, and needs {DESCRIPTORS_MIN} for a small mesh: raise the limit "
            "with `ulimit -n 4096`"
        )
