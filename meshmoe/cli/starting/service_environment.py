"""Applies the changes in ``~/.config/meshmoe.env`` to a service's restart.

systemd and launchd read that file only when they start a process, and a restart replaces the program within one.
"""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path
from typing import NamedTuple

from meshmoe.core.errors import ConfigError
from meshmoe.core.system import system
from meshmoe.core.system.base import BACKGROUND_VARIABLE

DETACHED = "detached"
"""The value of `BACKGROUND_VARIABLE` for a node that a command has started, which has not read the file."""

_FLAGS = "MESHMOE_FLAGS"

_ASSIGNMENT = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?(\w+)[ \t]*=((?:"(?:\\.|[^"\\])*"|'[^']*'|\\.|[^\n])*)""", re.M | re.S
)


class Launch(NamedTuple):
    """The command line and the environment of a process."""

    words: list[str]
    environment: dict[str, str]


def service_variables() -> dict[str, str] | None:
    """Read the file's assignments, with their quotes. None if this process is no service, or the file is unreadable."""
    if os.environ.get(BACKGROUND_VARIABLE, DETACHED) == DETACHED or system.name == "Windows":
        return None
    try:
        return dict(_ASSIGNMENT.findall(os.fsdecode(_file().read_bytes()).replace("\r\n", "\n")))
    except FileNotFoundError:
        return {}
    except (OSError, RuntimeError):
        return None


def with_changes(launch: Launch, at_start: dict[str, str] | None) -> Launch:
    """Apply what has changed since `service_variables` returned ``at_start``. Raises `ConfigError`."""
    if at_start is None:
        return launch
    if (now := service_variables()) is None:
        raise ConfigError(f"{_file()} cannot be read")
    removed = at_start.keys() - now.keys()
    environment = {name: value for name, value in launch.environment.items() if name not in removed}
    for name, quoted in now.items():
        if quoted != at_start.get(name):
            expanded = os.path.expandvars(quoted) if system.name == "macOS" else quoted  # there, a shell reads the file
            environment[name] = " ".join(_split(name, expanded.replace("\\\n", "")))
    if environment.get(_FLAGS) == launch.environment.get(_FLAGS):
        return Launch(launch.words, environment)
    earlier = [word for word in _flags_in(launch.environment) if word != "--new-mesh"]
    kept = len(launch.words) - len(earlier)
    if launch.words[kept:] != earlier:
        raise ConfigError(f"its command line does not end with ${_FLAGS}: restart the service itself")
    return Launch([*launch.words[:kept], *_flags_in(environment)], environment)


def _flags_in(environment: dict[str, str]) -> list[str]:
    """Split the flags as the service does: systemd respects quotes within them, and a shell does not."""
    flags = environment.get(_FLAGS, "")
    return flags.split() if system.name == "macOS" else _split(_FLAGS, flags)


def _split(name: str, text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError:
        raise ConfigError(f"{name} in {_file()} lacks a closing quote") from None


def _file() -> Path:
    return Path.home() / ".config" / "meshmoe.env"
