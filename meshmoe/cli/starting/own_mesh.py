"""Keeps a start from leaving the node's mesh unless the user has asked for that.

A node's membership is in its state directory, which ``--name`` and ``--state`` select. Without the flag that it had
last time, a start would take another directory, and begin a new mesh there.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.mesh.admission.member_list", "meshmoe.mesh.gossip.whereabouts", "meshmoe.state.security"]

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.api.chats.moving import move_chats
from meshmoe.api.http.page_address import take_over_address
from meshmoe.cli.starting.records import ANSWER_FILE, last_start_s, recorded_flags
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import default_socket_path, path_setting, read_settings, user_dir, write_whole
from meshmoe.core.ids import in_words, node_id
from meshmoe.core.system import system
from meshmoe.mesh.admission.member_list import MemberListState
from meshmoe.mesh.gossip.whereabouts import MemberRecord, Standing
from meshmoe.state.paths import MESH_FILE, ROSTER_FILE, is_running, state_dir, state_dirs, was_member
from meshmoe.state.security import name_in_mesh
from meshmoe.state.settings import default_node_name


def other_members(state: Path) -> set[str]:
    """Return the names of the other members that a state directory's node remembers."""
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
    A first join that has failed does not count.
    """
    last = _last_mesh_instead_of(usual, socket_path)
    return None if last is None or is_running(last) else last


def usual_state(socket_path: Path) -> Path:
    """Return the state directory that the settings choose, or else that of the last start, or else the default."""
    name = next((setting.value for setting in read_settings() if setting.key == "name"), None)
    named = path_setting("state") or (state_dir(node_id(str(name))) if name else None)
    return named or _last_state(socket_path) or state_dir(default_node_name())


def _last_mesh_instead_of(other: Path, socket_path: Path) -> Path | None:
    latest = _last_state(socket_path)
    if latest is None or latest.absolute() == other.absolute():
        return None
    return latest if other_members(latest) and not other_members(other) else None


def _last_state(socket_path: Path) -> Path | None:
    started = [state for state in (*state_dirs(), *_chosen_state()) if _socket_of(state) == socket_path.absolute()]
    joined = [state for state in started if was_member(state) or "insecure" in recorded_flags(state)]
    return max(joined, key=last_start_s, default=None)


def take_over_from_last_node(state: Path, socket_path: Path) -> None:
    """Keep the page's address and chats, and the first start's answer, for a node that must join under a new name."""
    if was_member(state) or (last := _last_state(socket_path)) is None or is_running(last):
        return
    take_over_address(state, last)
    move_chats(last, state)
    with suppress(OSError, MeshmoeError):
        if not (state / ANSWER_FILE).exists():
            write_whole(state / ANSWER_FILE, (last / ANSWER_FILE).read_bytes())


def leaving_warnings(state: Path, socket_path: Path) -> list[str]:
    """Return a warning if the user's name or state directory for a node takes it out of the mesh of the last start."""
    if (last := _last_mesh_instead_of(state, socket_path)) is None:
        return []
    members = in_words(sorted(other_members(last)))
    back = f"--name {last.name}" if last.parent == user_dir("state") else f"--state {system.shell_word(str(last))}"
    problem = f"under this name or state directory, the node starts a new mesh without {members}"
    return [f"{problem}: to stay in the old one, keep {back}, or join it again with a token"]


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
