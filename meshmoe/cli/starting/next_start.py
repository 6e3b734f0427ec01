"""Has a running node's next start checked, before the node stops for a restart.

The check is a process of its own, with the node's command line, directory and environment. So it reads the settings
and the files that the next start will, and after an upgrade it runs the new code.
"""

from __future__ import annotations

import os
import re
import sys

import msgspec
import psutil
import trio

from meshmoe.cli.starting.service_environment import Launch, service_variables, with_changes
from meshmoe.core.errors import ConfigError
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


class NextStart:
    """The command line and the environment of the next process. Create it when this one starts."""

    def __init__(self) -> None:
        self._variables = service_variables()
        self._checked: Launch | None = None

    async def check(self, settings: NodeSettings, *, has_gpu: bool) -> None:
        """Check the next start of the node in this process, and download its model.

        Raises:
            ConfigError: The node would not come back.
        """
        try:
            launch = with_changes(_own_launch(), self._variables)
            await _check(launch, _running_node(settings, has_gpu=has_gpu))
        except ConfigError as error:
            raise ConfigError(f"{settings.node} keeps running, because it would not start again: {error}") from None
        self._checked = launch

    def prepare(self) -> None:
        """Give this process what the next one inherits. A service's changes apply only if they have been checked."""
        launch = self._checked or _own_launch()
        sys.orig_argv = launch.words
        if self._checked is not None:
            for name in os.environ.keys() - launch.environment.keys():
                del os.environ[name]
            os.environ.update(launch.environment)


def _own_launch() -> Launch:
    """Return this process's launch, for a node that stays in the mesh that this one has begun."""
    return Launch([word for word in sys.orig_argv if word != "--new-mesh"], dict(os.environ))


def _running_node(settings: NodeSettings, *, has_gpu: bool) -> RunningNode:
    listening = (one.laddr for one in psutil.Process().net_connections("tcp") if one.status == psutil.CONN_LISTEN)
    paths = os.fsencode(settings.socket_path.absolute()), os.fsencode(settings.state_dir.absolute())
    addresses = [(host, port) for host, port in listening]
    return RunningNode(*paths, addresses, str(settings.device), has_gpu)


async def _check(launch: Launch, running: RunningNode) -> None:
    words = [sys.executable, *launch.words[1:]]
    words[len(sys.orig_argv) - len(sys.argv) + 1] = CHECK_COMMAND
    try:
        check = await trio.run_process(
            words,
            stdin=msgspec.json.encode(running),
            env=launch.environment,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
    except OSError as error:
        remedy = "stop the node with `meshmoe leave`, and start it"
        raise ConfigError(f"{sys.executable} cannot be run ({error.strerror}): {remedy}") from None
    if check.returncode:
        raise ConfigError(_last_error(check.stderr) or f"its check has ended with code {check.returncode}")


def _last_error(output: bytes) -> str:
    last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
    return re.sub("^meshmoe: ", "", last_line)
