"""Keeps a start from leaving the node's mesh unless the user has asked for that.

A node's membership is in its state directory, which ``--name`` and ``--state`` select. Without the flag that it had
last time, a start would take another directory, and begin a new mesh there.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.cli.starting.records import last_start_s, recorded_flags
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import default_socket_path, user_dir, write_whole
from meshmoe.node.paths import MESH_FILE, ROSTER_FILE, is_running, state_dirs, was_member


def other_members(state: Path) -> set[str]:
    """Return the names of the other members that a state directory's node remembers."""
    from meshmoe.admission.member_list import MemberListState  # these would delay the report of a misspelled flag
    from meshmoe.gossip.whereabouts import MemberRecord, Standing
    from meshmoe.node.cluster.security import name_in_mesh

    with suppress(OSError, msgspec.MsgspecError, ValueError):
        if "insecure" in recorded_flags(state) or not was_member(state):
            roster = msgspec.msgpack.decode((state / ROSTER_FILE).read_bytes(), type=list[MemberRecord])
            return {record.node for record in roster if record.standing is not Standing.FORGOTTEN}
        members = msgspec.msgpack.decode((state / MESH_FILE).read_bytes(), type=MemberListState)
        return {record.node for record in members.records} - {name_in_mesh(state)}
    return set()


def state_to_resume(usual: Path, socket_path: Path) -> Path | None:
    """Return the state directory that a start without ``--name`` and ``--state`` takes instead of its ``usual`` one.

    That is the one that was last started at this socket, if its node has other members and the usual one has none.
    An insecure node is not resumed, because a start is never insecure unasked.
    """
    started = [state for state in (*state_dirs(), *_chosen_state()) if _socket_of(state) == socket_path.absolute()]
    latest = max(started, key=last_start_s, default=None)
    if latest is None or latest == usual or is_running(latest) or not was_member(latest):
        return None
    return latest if other_members(latest) and not other_members(usual) else None


def require_no_insecure_mesh(state: Path) -> None:
    """Raise `ConfigError` if a node has last run in a mesh with ``--insecure``, which a secured start would leave."""
    if "insecure" in recorded_flags(state) and other_members(state):
        raise ConfigError(
            "this node's mesh runs with --insecure: give that flag again, keep it with `meshmoe settings set insecure "
            "true`, or start a secured mesh with --new-mesh"
        )


def note_chosen_state(state: Path, socket_path: Path) -> None:
    """Remember the ``--state`` of a start at the default socket, which no search would find. Never fails."""
    with suppress(MeshmoeError):
        if socket_path == default_socket_path():
            write_whole(chosen_state_note(), os.fsencode(state.absolute()))


def chosen_state_note() -> Path:
    """Return the file that `note_chosen_state` writes. Raises `ConfigError` without a home directory."""
    return user_dir("state") / ".last-state"


def _chosen_state() -> list[Path]:
    with suppress(OSError, MeshmoeError):
        return [Path(os.fsdecode(chosen_state_note().read_bytes()))]
    return []


def _socket_of(state: Path) -> Path:
    given = recorded_flags(state).get("socket")
    return Path(given[0]) if given else default_socket_path().absolute()
