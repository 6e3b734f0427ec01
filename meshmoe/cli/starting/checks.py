"""Runs the checks that ``meshmoe join`` makes with the stored settings, and starts nothing.

Each step calls the code that a start runs. Only caches are written. A model that has yet to be downloaded is not
checked. A large one is opened but not loaded if it has never been hashed, or if free memory is short.
"""

from __future__ import annotations

import dataclasses
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from meshmoe.cli.failures import import_torch
from meshmoe.cli.join import check_places, join
from meshmoe.cli.join_options import dry_run
from meshmoe.cli.settings.schema import checked_settings
from meshmoe.core.errors import ConfigError
from meshmoe.core.resources import memory
from meshmoe.library.history import read_history
from meshmoe.network.addresses import local_addresses
from meshmoe.network.reachability import check_peers
from meshmoe.network.returning import is_returning
from meshmoe.state.paths import is_running, own_state, was_member
from meshmoe.state.security import KEY_FILE, member_keys, own_key_pair
from meshmoe.state.settings import DEFAULT_PORT, NodeSettings

_HASHED_BYTES_MAX = 1 << 30
"""Computing the digest of a larger model would take too long for a check."""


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
    state = settings.state_dir
    if is_running(state):
        with own_state(state, socket_path):  # raises, and names the node that runs there
            pass
    check_places(settings if ports else dataclasses.replace(settings, http=None, listen=(settings.listen[0], 0)))
    if not settings.insecure:
        _check_key(state)
    if ports and settings.peers and not is_returning(settings):
        host, port = settings.listen
        own = {(own, port or DEFAULT_PORT) for own in (host, *(one.host for one in local_addresses()))}
        trio.run(partial(check_peers, settings.node, settings.peers, own, member=was_member(state)))
    if settings.device not in ("auto", "cpu"):
        _check_gpus(settings.device)
    has_company = not settings.insecure and len(member_keys(state)) > 1
    needs_own_files = not has_company and not settings.peers and any(one.path for one in read_history(state).models)
    if isinstance(model, Path) or (model is None and needs_own_files):
        with suppress(_NotHashedError):
            _check_model(dataclasses.replace(settings, model=model), has_company=has_company)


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


def _check_model(settings: NodeSettings, *, has_company: bool) -> None:
    """Choose and open the model as a starting node does, and load its trunk on trial."""
    import_torch()
    import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
    from meshmoe.node.arrival import Arrival
    from meshmoe.node.switch.driver import SwitchDriver
    from meshmoe.sharing.drivers.custody.file import CustodyFile
    from meshmoe.sharing.weights.source import load_for_node

    class Unrecorded(SwitchDriver):
        """Leaves the node's history as it is."""

        async def save(self, **_: object) -> None:
            await trio.lowlevel.checkpoint()

        async def remember(self, *_: object, **__: object) -> None:
            await trio.lowlevel.checkpoint()

    def refuse_long_hashing(_what: str, done_bytes: int, total_bytes: int) -> None:
        if total_bytes - done_bytes > _HASHED_BYTES_MAX:
            raise _NotHashedError

    async def load() -> None:
        last = CustodyFile(settings.state_dir).state
        arrival = Arrival(settings, Unrecorded(settings, lambda: None))
        await arrival.open_first_model(
            last.model_digest if last is not None else None,
            refuse_long_hashing,
            is_member=not settings.peers or is_returning(settings),
            has_company=has_company,
        )
        # A trial needs the whole trunk in RAM, which a start does not.
        if arrival.own is not None and 2 * arrival.own.source.trunk_bytes < memory().available_bytes:
            load_for_node(settings, arrival.own, trial=True)

    trio.run(load)
