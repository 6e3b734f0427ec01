"""Builds every command that a message advises, so that it works when the user types it now.

A message states what the user wants done, as a command. `commands` turns that into what does it in this situation: it
adds the ``--socket`` that the user has given, starts a node first if one is needed, and never starts a second one.
Messages of all packages put such commands in backticks, and `addressed` adapts them where they are printed.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.starting.own_mesh", "meshmoe.state.paths"]

import re
from contextlib import suppress
from pathlib import Path

from meshmoe.cli.starting.own_mesh import other_members
from meshmoe.cli.starting.terminal import is_watched, node_runs
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import default_socket_path
from meshmoe.core.system import system
from meshmoe.state.paths import state_dirs

_STARTING_ONE = ("run", "open", "launch")
"""The commands that start a node for a user at a terminal."""

_NEEDING_ONE = (
    *("status", "ps", "stop", "forget", "expel", "model use"),
    *("token new", "token list", "token revoke", "token rotate", "key new", "key list", "key revoke"),
)

NODE_COMMANDS = (*_STARTING_ONE, *_NEEDING_ONE, "join", "start", "restart", "leave", "list", "show", "rm", "doctor")
"""The commands that take ``--socket``."""

_ADVISED = re.compile(r"(?<!as in )`meshmoe ([^`]+)`(?!(?: running)? there\b| on (?!this\b))")
"""Matches a command, unless it is an example of the syntax or is meant for another machine."""

_HOW_TO_START = re.compile(r"\b(?:join|start) (?:without --model|that node)\b")
"""Matches words with which a message has the user start a node already."""

_sockets: list[Path | None] = []
"""The socket of the running command if it has one, or None if it uses other machines' nodes.

Errors are printed after click's context has ended.
"""


def note_socket(socket_path: Path | None) -> None:
    """Record the socket for which advice is built. None restores the default one."""
    _sockets[:] = [] if socket_path is None else [socket_path]


def noted_socket() -> Path:
    """Return the socket of this machine's node, as the running command knows it. Raises `ConfigError`."""
    return next(filter(None, _sockets), None) or default_socket_path()


def note_remote_nodes() -> None:
    """Leave advice as it is, because the running command does not use this machine's node."""
    _sockets[:] = [None]


def socket_flag(socket_path: Path) -> str:
    """Return what a command needs at its end to reach the node at a socket, which is usually nothing."""
    return "" if socket_path == default_socket_path() else f" --socket {system.shell_word(str(socket_path))}"


def commands(wanted: str) -> list[str]:
    """Return the command lines to type, in order, for what ``meshmoe WANTED`` does where it can be typed."""
    if _is_one_of(wanted, NODE_COMMANDS) and not re.search(r" --(socket|help)\b", wanted):
        with suppress(MeshmoeError):  # the settings or the socket's path are invalid, which is being reported
            socket_path = _sockets[0] if _sockets else default_socket_path()
            if socket_path is not None:
                return [f"meshmoe {step}{socket_flag(socket_path)}" for step in _steps(wanted, socket_path)]
    return [f"meshmoe {wanted}"]


def command(wanted: str) -> str:
    """Return `commands` as a part of a sentence."""
    return ", then ".join(commands(wanted))


def addressed(message: str) -> str:
    """Replace each command in backticks by its `commands`."""

    def adapted(found: re.Match[str]) -> str:
        lines = commands(found[1])
        if _HOW_TO_START.search(message, 0, found.start()):
            lines = [line for line in lines if not line.startswith("meshmoe start")]
        return ", then ".join(f"`{line}`" for line in lines or [f"meshmoe {found[1]}"])

    return _ADVISED.sub(adapted, message)


def _steps(wanted: str, socket_path: Path) -> list[str]:
    has_node = node_runs(socket_path)
    if model := re.fullmatch(r"join --model (\S+|'.*'|\".*\")", wanted):
        switch = f"model use {model[1]}"
        if has_node:
            return [switch]
        return ["start", switch] if is_in_mesh() else [wanted]  # a member cannot bring another model
    if wanted == "restart" and not has_node:
        return ["start"]
    if wanted.startswith("join ") and has_node:
        return ["leave", wanted]
    needs_node = _is_one_of(wanted, _NEEDING_ONE) or (_is_one_of(wanted, _STARTING_ONE) and not is_watched())
    return ["start", wanted] if needs_node and not has_node else [wanted]


def is_in_mesh() -> bool:
    """Return whether a node of this user remembers other members of its mesh."""
    return any(map(other_members, state_dirs()))


def _is_one_of(wanted: str, names: tuple[str, ...]) -> bool:
    return any(f"{wanted} ".startswith(f"{name} ") for name in names)
