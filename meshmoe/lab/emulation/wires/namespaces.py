"""Named network namespaces. They need Linux, root, and iproute2's ``ip``.

A run has one namespace per node, named after the process that owns it. That process removes them when it exits, even if
its parent was killed. If the owner itself is killed, the next run recognizes the leftovers by name and removes them.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from meshmoe.core.errors import ConfigError
from meshmoe.core.system import system

DIRECTORY = Path("/run/netns")
"""The directory in which ``ip netns`` keeps namespaces."""


def require_namespaces(flag: str) -> None:
    """Check that this user can create namespaces on this machine.

    Args:
        flag: The option that asked for namespaces, for the error message.

    Raises:
        ConfigError: A requirement is missing; the message names it.
    """
    if system.name != "Linux":
        raise ConfigError(f"{flag} needs Linux: without it, links are emulated by the nodes themselves")
    if os.geteuid() != 0:
        raise ConfigError(f"{flag} needs root: without it, links are emulated by the nodes themselves")
    ip("-Version", asked_by=flag)


def ip(*words: str, check: bool = True, asked_by: str = "network namespaces") -> str:
    """Run iproute2's ``ip`` and return its output.

    Args:
        words: Its arguments.
        check: Whether to raise if it fails.
        asked_by: The option or feature that needs it, for the error message.

    Raises:
        ConfigError: The command is not installed, or it failed.
    """
    try:
        done = subprocess.run(["ip", *words], capture_output=True, text=True, check=False)  # noqa: S607 - of the PATH
    except FileNotFoundError:
        raise ConfigError(f"{asked_by} needs the command `ip` (iproute2)") from None
    if check and done.returncode:
        raise ConfigError(f"{asked_by}: `ip {' '.join(words)}`: {done.stderr.strip() or done.returncode}")
    return done.stdout


@contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Move this thread into a namespace for the block. Sockets and devices opened there stay in that namespace.

    Nothing may be awaited in the block.
    """
    with Path("/proc/thread-self/ns/net").open() as before, (DIRECTORY / namespace).open() as there:
        os.setns(there, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(before, os.CLONE_NEWNET)


def exec_prefix(namespace: str) -> list[str]:
    """Return the prefix that runs a command in a namespace."""
    return ["ip", "netns", "exec", namespace]


NODES_MAX = 250
"""A node's number is the last byte of its address."""

_NAME = re.compile(r"mmw(\d+)-(\d+)")
_NETWORK = "10.77.0"
"""The namespaces are isolated, so these addresses cannot conflict with any others."""


def space_name(owner: int, number: int) -> str:
    """Return the name of the namespace of node ``number``, counted from 0. ``owner`` is a process id."""
    return f"mmw{owner}-{number}"


def host(number: int) -> str:
    """The address of a node."""
    return f"{_NETWORK}.{number + 1}"


def remove_spaces(owner: int) -> None:
    """Remove all existing namespaces of a process."""
    for name, whose in _present():
        if whose == owner:
            ip("netns", "del", name, check=False)


def remove_leftovers() -> list[str]:
    """Remove the namespaces whose process has died; returns their names."""
    left = [name for name, owner in _present() if not psutil.pid_exists(owner)]
    for name in left:
        ip("netns", "del", name, check=False)
    return left


def _present() -> list[tuple[str, int]]:
    names: list[str] = []
    with suppress(FileNotFoundError):  # no namespace has been created yet
        names = sorted(path.name for path in DIRECTORY.iterdir())
    return [(name, int(match[1])) for name in names if (match := _NAME.fullmatch(name))]
