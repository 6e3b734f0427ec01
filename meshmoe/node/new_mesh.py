"""``meshmoe join --new-mesh``: sets a node's membership aside, so that it starts a mesh as if for the first time."""

from __future__ import annotations

from itertools import count
from pathlib import Path

from meshmoe.core.errors import ConfigError
from meshmoe.core.system import system
from meshmoe.library.history import HISTORY_FILE
from meshmoe.network.returning import JOINED_FILE
from meshmoe.state.paths import CUSTODY_FILE, EARLIER_CUSTODY, MESH_FILE, REMOVALS_FILE, ROSTER_FILE
from meshmoe.state.security import KEY_FILE

_FORMER_MESHES = "former-meshes"
"""The subdirectory of the state directory that has one numbered directory for each mesh that was set aside."""

_MEMBERSHIP = (
    MESH_FILE,
    ROSTER_FILE,
    JOINED_FILE,
    HISTORY_FILE,
    REMOVALS_FILE,
    CUSTODY_FILE,
    EARLIER_CUSTODY,
    KEY_FILE,
)
"""Weights and KV caches are not listed. They are stored by digest, so any mesh may reuse them."""


def set_mesh_aside(state: Path) -> Path | None:
    """Move a node's key, member list, claims and model history into a directory that is itself a valid ``--state``.

    The caller must hold the state directory's lock.

    Returns:
        That directory, or None if there was nothing to move.

    Raises:
        ConfigError: The files cannot be moved.
    """
    present = [name for name in _MEMBERSHIP if (state / name).exists()]
    if not set(present) - {KEY_FILE}:
        return None
    aside = next(path for number in count(1) if not (path := state / _FORMER_MESHES / str(number)).exists())
    try:
        system.make_private_directory(aside)
        for name in present:
            (state / name).rename(aside / name)
    except OSError as error:
        raise ConfigError(f"--new-mesh: cannot move the old state to {aside}: {error.strerror}") from error
    return aside
