"""Runs the checks that ``meshmoe join`` makes, for ``doctor`` and before a restart, and starts nothing.

Each step calls the code that a start runs. Only caches are written, but a restart downloads its model first. A large
model is opened but not loaded if it has never been hashed, or if free memory is short.
"""

from __future__ import annotations

import dataclasses
import os
import sys
import tempfile
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec
import psutil
import trio
from rich.console import Console

from meshmoe.api.http.listeners import listening_unix_socket
from meshmoe.cli.failures import import_node, import_torch
from meshmoe.cli.join import check_places, check_ports, join
from meshmoe.cli.join_options import dry_run, dry_run_with_flags
from meshmoe.cli.manage.pull import fetched
from meshmoe.cli.settings.schema import PLACES, checked_settings, checked_value, option_for, options_by_key
from meshmoe.cli.starting.next_start import CHECK_COMMAND, RunningNode
from meshmoe.cli.starting.own_mesh import require_no_insecure_mesh
from meshmoe.cli.starting.records import required_http
from meshmoe.core.config import Setting
from meshmoe.core.errors import ConfigError
from meshmoe.core.messages import Lane
from meshmoe.core.resources import memory
from meshmoe.core.tcp import has_listener
from meshmoe.library.history import read_history
from meshmoe.memory.division import holdable_bytes
from meshmoe.network.addresses import WILDCARDS, local_addresses
from meshmoe.network.reachability import check_peers
from meshmoe.network.returning import is_returning
from meshmoe.state.paths import is_running, own_state, was_member
from meshmoe.state.security import KEY_FILE, member_keys, own_key_pair
from meshmoe.state.settings import DEFAULT_PORT, NodeSettings

_HASHED_BYTES_MAX = 1 << 30
"""Computing the digest of a larger model would take too long for a check."""

_OF_MODEL = ("model", "weights", "dtype", "decode")
"""The settings that decide whether a model loads."""


class _NotHashedError(Exception):
    """Ends the check of a model whose digest is not known yet."""


def check_start(socket_path: Path, *, has_node: bool, ports: bool) -> None:
    """Raise the `MeshmoeError` or click's error with which a start would fail.

    Args:
        socket_path: The node's socket.
        has_node: Whether a node runs there. It holds the ports, the state and the model, so only settings are checked.
        ports: Whether to bind the node's ports, and to connect to the peer of a first join.
    """
    settings, model = dry_run(join, checked_settings(join.params) | {"socket_path": socket_path})
    if has_node:
        return
    _require_free_state(settings)
    check_places(settings if ports else dataclasses.replace(settings, http=None, listen=(settings.listen[0], 0)))
    if ports:
        _check_peers(settings)
    if settings.device not in ("auto", "cpu"):
        _check_gpus(settings.device)
    _check_files(settings, model)


@click.command(CHECK_COMMAND, hidden=True, context_settings={"ignore_unknown_options": True}, add_help_option=False)
@click.argument("flags", nargs=-1, type=click.UNPROCESSED)
def check_restart(flags: tuple[str, ...]) -> None:
    """Fail as ``meshmoe join`` would once the running node has stopped. See `meshmoe.cli.starting.next_start`."""
    running = msgspec.json.decode(sys.stdin.buffer.read(), type=RunningNode)
    settings, model = dry_run_with_flags(join, flags)
    if not (settings.insecure or settings.peers):
        require_no_insecure_mesh(settings.state_dir)
    if os.fsencode(settings.state_dir.absolute()) != running.state_dir:
        _require_free_state(settings)
    if os.fsencode(settings.socket_path.absolute()) != running.socket_path:
        with listening_unix_socket(settings.socket_path):
            pass
    _check_next_ports(settings, running.addresses)
    _check_peers(settings)
    if settings.device not in ("auto", "cpu", running.device):
        _check_gpus(settings.device)
    import_node()  # An upgrade may have left the installation incomplete.
    path = fetched(model, Console(stderr=True, quiet=True), asked=settings.model_asked)
    _check_files(settings, path, needs_capacity=not running.has_gpu)


def check_settings(stored: Iterable[Setting], new: Container[str], state: Path) -> None:
    """Raise the error with which a stopped node would fail, if the settings with the ``new`` keys were added.

    ``stored`` has all of them. Unlike a restart, this downloads no model, and so refuses one that is not here.
    """
    options = options_by_key(join.params)
    values: dict[str, Any] = {}
    for setting in stored:
        if setting.problem:
            raise ConfigError(f"{setting.key[:60]} {setting.problem}")
        try:
            option = option_for(setting.key, options)
            value = checked_value(setting.key, setting.value, option)
        except ConfigError as error:
            raise ConfigError(f"{setting.key[:60]} {error}") from None
        if setting.key not in PLACES:
            values[str(option.name)] = value
        elif setting.key in new and not value.is_dir():
            raise ConfigError(f"{value} is not a directory")
    settings, model = dry_run(join, values | {"state": state})
    if "http" in new:
        check_ports(settings.http, (settings.listen[0], 0))
    if "device" in new and settings.device not in ("auto", "cpu"):
        _check_gpus(settings.device)
    if "model" in new and isinstance(model, str):
        raise ConfigError(f"{model} is not on this machine: run `meshmoe pull {model}`, and restore again")
    if isinstance(model, Path) and any(key in new for key in _OF_MODEL):
        with suppress(_NotHashedError):
            _check_model(dataclasses.replace(settings, model=model), has_company=False, needs_capacity=False)


def _require_free_state(settings: NodeSettings) -> None:
    if is_running(settings.state_dir):
        with own_state(settings.state_dir, settings.socket_path):  # raises, and names the node that runs there
            pass


def _check_next_ports(settings: NodeSettings, held: Sequence[tuple[str, int]]) -> None:
    """Check the ports of ``--http`` and ``--listen``, apart from the addresses that the running node has ``held``."""

    def to_bind(host: str, ports: range, flag: str) -> tuple[str, int]:
        """Return an address as it is, or with port 0 if the running node is in the way of binding it."""
        if not any(port in ports for _, port in held):
            return host, ports[0]
        for port in ports:
            own_hosts = {own_host for own_host, own_port in held if own_port == port}
            if own_hosts.isdisjoint(WILDCARDS) and has_listener(host, port, own_hosts):
                raise ConfigError(f"port {port} of {host} is in use: give another with {flag}")
        return host, 0

    listen_host, listen_port = settings.listen
    lane_ports = range(listen_port, listen_port + len(Lane)) if listen_port else range(1)
    http = required_http(settings)
    if http is not None and listen_port and http[1] in lane_ports:
        raise ConfigError(f"port {http[1]} is one of the three of --listen: give another with --http")
    http = http and to_bind(http[0], range(http[1], http[1] + 1), "--http")
    check_ports(http, to_bind(listen_host, lane_ports, "--listen"))


def _check_peers(settings: NodeSettings) -> None:
    if settings.peers and not is_returning(settings):
        host, port = settings.listen
        own = {(own, port or DEFAULT_PORT) for own in (host, *(one.host for one in local_addresses()))}
        trio.run(partial(check_peers, settings.node, settings.peers, own, member=was_member(settings.state_dir)))


def _check_files(settings: NodeSettings, model: Path | str | None, *, needs_capacity: bool = False) -> None:
    """Check the node's key and its model. With ``needs_capacity``, the RAM must suffice to take part in serving it."""
    state = settings.state_dir
    if not settings.insecure:
        _check_key(state)
    has_company = not settings.insecure and len(member_keys(state)) > 1
    needs_own_files = not has_company and not settings.peers and any(one.path for one in read_history(state).models)
    if isinstance(model, Path) or (model is None and needs_own_files):
        with suppress(_NotHashedError):
            _check_model(dataclasses.replace(settings, model=model), has_company, needs_capacity)


def _check_key(state: Path) -> None:
    """Read the node's key, or if there is none yet, make one where a start would and delete it."""
    try:
        if (state / KEY_FILE).exists():
            own_key_pair(state)
            return
        nearest = next(place for place in (state, *state.absolute().parents) if place.exists())
        with tempfile.TemporaryDirectory(dir=nearest) as trial:
            own_key_pair(Path(trial))
    except OSError as error:
        raise ConfigError(f"{state} cannot be written: {error.strerror}: fix that, or choose another --state") from None


def _check_gpus(device: str) -> None:
    import_torch()
    from meshmoe.engine.loaded_model import usable_gpus

    if not usable_gpus(device):
        raise ConfigError(f"--device {device} finds no GPU that can be used: omit it, or use --device cpu")


def _check_model(settings: NodeSettings, has_company: bool, needs_capacity: bool) -> None:
    """Choose and open the model as a starting node does, and load its trunk on trial."""
    import_torch()
    import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
    from meshmoe.library.needs import needs_of
    from meshmoe.loading.trunk import load_for_node
    from meshmoe.node.arrival import Arrival
    from meshmoe.node.local.usage import last_run
    from meshmoe.node.switch.driver import SwitchDriver
    from meshmoe.sharing.drivers.custody.file import CustodyFile
    from meshmoe.state.offers import memory_offer

    def refuse_long_hashing(_what: str, done_bytes: int, total_bytes: int) -> None:
        if total_bytes - done_bytes > _HASHED_BYTES_MAX:
            raise _NotHashedError

    async def load() -> None:
        last = CustodyFile(settings.state_dir).state
        switcher = SwitchDriver(settings)
        switcher.files.is_recorded = False
        arrival = Arrival(settings, switcher, last_run)
        await arrival.open_first_model(
            last.model_digest if last is not None else None,
            refuse_long_hashing,
            is_member=not settings.peers or is_returning(settings),
            has_company=has_company,
        )
        if arrival.own is not None and needs_capacity:
            offer = memory_offer(settings, max(0, memory().total_bytes - psutil.Process().memory_info().rss))
            holdable_bytes(offer, needs_of(arrival.own.source, settings.weights, settings.dtype))
        # A trial needs the whole trunk in RAM, which a start does not.
        if arrival.own is not None and 2 * arrival.own.source.trunk_bytes < memory().available_bytes:
            load_for_node(settings, arrival.own, trial=True)

    trio.run(load)
