"""Has a running node's next start checked, before the node stops for a restart.

The check is a process of its own, with the node's command line, directory and environment. So it reads the settings
and the files that the next start will, and after an upgrade it runs the new code.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.core.system.base import BACKGROUND_VARIABLE
from meshmoe.state.settings import NodeSettings

CHECK_COMMAND = "check-restart"
"""The hidden command that takes the flags of ``meshmoe join``, and a `RunningNode` as its input."""


class RunningNode(msgspec.Struct):
    """What a node holds until it stops, and what therefore is no obstacle to its next start.

    Attributes:
        socket_path, state_dir: Absolute paths.
        addresses: The hosts and ports of its TCP listeners.
        device: Its ``--device``.
        has_gpu: Whether its shared model is on a GPU.
    """

    socket_path: bytes
    state_dir: bytes
    addresses: list[tuple[str, int]]
    device: str
    has_gpu: bool


def next_command_line() -> list[str]:
    """Return `sys.orig_argv` for the next start, which stays in the mesh that this one has begun."""
    return [word for word in sys.orig_argv if word != "--new-mesh"]


async def check_next_start(settings: NodeSettings, *, has_gpu: bool) -> str:
    """Check the next start of the node in this process, and download its model. Returns a warning, if there is one.

    Raises:
        ConfigError: The node would not come back.
    """
    listening = (one.laddr for one in psutil.Process().net_connections("tcp") if one.status == psutil.CONN_LISTEN)
    paths = os.fsencode(settings.socket_path.absolute()), os.fsencode(settings.state_dir.absolute())
    addresses = [(host, port) for host, port in listening]
    running = RunningNode(*paths, addresses, str(settings.device), has_gpu)
    words = [sys.executable, *next_command_line()[1:]]
    words[len(sys.orig_argv) - len(sys.argv) + 1] = CHECK_COMMAND
    try:
        check = await trio.run_process(
            words, stdin=msgspec.json.encode(running), capture_stdout=True, capture_stderr=True, check=False
        )
    except OSError as error:
        problem = f"{sys.executable} cannot be run ({error.strerror}): stop the node with `meshmoe leave`, and start it"
    else:
        if not check.returncode:
            return _environment_warning()
        problem = _last_error(check.stderr) or f"its check has ended with code {check.returncode}"
    raise ConfigError(f"{settings.node} keeps running, because it would not start again: {problem}")


def _last_error(output: bytes) -> str:
    last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
    return re.sub("^meshmoe: ", "", last_line)


def _environment_warning() -> str:
    """Warn if the service's file of variables is newer than its process, which keeps its environment."""
    with suppress(OSError, RuntimeError):
        file = Path.home() / ".config" / "meshmoe.env"
        if BACKGROUND_VARIABLE in os.environ and file.stat().st_mtime > psutil.Process().create_time() + 1:
            advice = "run `systemctl --user restart meshmoe`, or on macOS log in again"
            return f"the changes in {file} apply only when the service starts: {advice}"
    return ""
