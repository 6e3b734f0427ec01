"""Decides whether a node with ``--peer`` is returning to its own mesh.

A newcomer whose peers do not answer has probably been given a wrong address, so it exits with an error. A returning
node has more likely booted before its peers, its network or its name server, so it carries on as it would without
``--peer``.
"""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.core.system import system
from meshmoe.mesh.gossip.whereabouts import MemberRecord, Standing
from meshmoe.state.paths import ROSTER_FILE
from meshmoe.state.security import member_keys, name_in_mesh
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

JOINED_FILE = "joined-through"
"""In the state directory of an insecure node, which has no member list: the ``--peer`` addresses of its last join."""


def is_returning(settings: NodeSettings) -> bool:
    """Return whether the node has been in a mesh with others, and no ``--peer`` leads to another mesh. Reads files."""
    if settings.insecure:
        return not _joined_through(settings.state_dir).isdisjoint(_addresses(settings))
    keys = member_keys(settings.state_dir)
    if len(keys) < 2 or name_in_mesh(settings.state_dir) != settings.node:
        return False
    # An address without a token cannot admit the node to any mesh but its own.
    return all(peer.key is None or peer.key in keys for peer in settings.peers)


def knows_members(settings: NodeSettings) -> bool:
    """Return whether the node is insecure and remembers another member of its mesh. Reads a file."""
    if not settings.insecure:  # the member list decides, because a roster also has those that were expelled
        return False
    try:
        records = msgspec.msgpack.decode((settings.state_dir / ROSTER_FILE).read_bytes(), type=list[MemberRecord])
    except (OSError, msgspec.MsgspecError, ValueError):
        return False
    return any(record.standing is not Standing.FORGOTTEN for record in records)


def remember_join(settings: NodeSettings) -> None:
    """Record that the node has joined through its ``--peer``, for `is_returning` at the next start. Writes a file."""
    if not settings.insecure:
        return
    try:
        system.make_private_directory(settings.state_dir)
        write_whole(settings.state_dir / JOINED_FILE, "\n".join(_addresses(settings)).encode())
    except (MeshmoeError, OSError) as error:
        logger.warning("cannot record the join, so the next start needs a running peer: %s", error)


def _addresses(settings: NodeSettings) -> list[str]:
    return [f"{host}:{port}" for peer in settings.peers for host, port in peer.addresses]


def _joined_through(directory: Path) -> set[str]:
    try:
        return set((directory / JOINED_FILE).read_text(encoding="utf-8", errors="replace").split())
    except OSError:
        return set()
