"""Records the flags of each start in the state directory, and reports those that the next start drops.

A flag lasts for one start, unlike a setting. That surprises users, because a node remembers its mesh and its model.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import click
import msgspec
from click.core import ParameterSource

from meshmoe.cli.settings.schema import MAY_BE_PATHS
from meshmoe.cli.starting.records import FLAGS_FILE, Flags, last_start_s, recorded_flags
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import at_home, write_whole
from meshmoe.core.system import system
from meshmoe.state.paths import state_dirs

_NOT_RECORDED = ("model", "peer", "new-mesh", "state", "verbose", "log-format")
"""The node remembers its model and its mesh, and a join token must not be stored. The rest is meant for one start."""


def dropped_flags(context: click.Context, state: Path, node: str) -> list[str]:
    """Return a warning for each flag of the last start that is not in effect now, and record this start's flags.

    Args:
        context: That of ``meshmoe join``.
        state: The node's state directory, which the caller has locked.
        node: The node's name.
    """
    options = {_key(one): one for one in context.command.params if isinstance(one, click.Option) and one.expose_value}
    values = {key: _words(key, context.params[str(option.name)]) for key, option in options.items()}
    sources = {key: context.get_parameter_source(str(option.name)) for key, option in options.items()}
    given = {key for key, source in sources.items() if source is ParameterSource.COMMANDLINE}
    before = recorded_flags(state)
    before.pop("no-model", None)  # It is as a rule not the user's flag, but that of a start in the background.
    if not values["name"] and not values["state"]:
        before = _last_name(state, values["socket"] if "socket" in given else None) or before
    with suppress(MeshmoeError):  # a node also runs on a read-only disk
        write_whole(state / FLAGS_FILE, msgspec.json.encode({key: values[key] for key in given - set(_NOT_RECORDED)}))
    values["name"] = [node]
    uses_settings = context.default_map is not None
    return [
        _warning(key, before[key], options[key], uses_settings=uses_settings)
        for key in sorted(before)  # this puts the API key before the address that needs it
        if key in options and key not in given and before[key] != values[key]
    ]


def _key(option: click.Option) -> str:
    return next(flag for flag in option.opts if flag.startswith("--")).removeprefix("--")


def _words(key: str, value: object) -> list[str]:
    """Write a flag's value so that it means the same in any directory."""
    if value is None:
        return []
    if isinstance(value, tuple):
        return [word for one in value for word in _words(key, one)]
    if isinstance(value, bool):
        return [str(value).lower()]
    is_path = isinstance(value, Path) or (key in MAY_BE_PATHS and os.path.lexists(at_home(str(value))))
    text = str(at_home(str(value)).absolute() if is_path else value)
    return [text.encode(errors="replace").decode()]


def _last_name(state: Path, socket: list[str] | None) -> Flags:
    """Return the ``--name`` of this user's latest start with this ``--socket``, if that had another state directory."""
    with suppress(KeyError):
        states = [one for one in state_dirs() if recorded_flags(one).get("socket") == socket]
        latest = max(states, key=last_start_s, default=state)
        return {} if latest == state else {"name": recorded_flags(latest)["name"]}
    return {}


def _warning(key: str, words: list[str], option: click.Option, *, uses_settings: bool) -> str:
    quoted = [system.shell_word(word) for word in words]
    flag = " ".join(f"--{key} {word}" for word in quoted)
    if option.is_flag:
        flag = f"--{key}" if words == ["true"] else f"--no-{key}"
    keep = f"run `meshmoe settings set {key} {' '.join(quoted)}`" if uses_settings else "give it again"
    return f"the last start had {flag}, and this one does not: to keep it, {keep} and restart"
