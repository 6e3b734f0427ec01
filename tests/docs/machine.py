"""A machine on which a reader types the manual's commands."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from meshmoe.lab.local_mesh import Running
from tests import forked
from tests.transport.support import free_port

WAIT_S_MAX = 600.0
PAGES_PORT = "11434"

_MOVING = re.compile(r'"topic":"Placement"|"cause":"loading"')


class Machine:
    """A user's directories and node. Its name and a loopback address are in its settings before the reader starts.

    Attributes:
        home: The directory of all its files.
        port: The free port that stands in for the one that the pages use.
        environment: That of its commands.
    """

    def __init__(self, name: str, home: Path, environment: Mapping[str, str]) -> None:
        home.mkdir()
        self.home = home
        settings = home / "settings.toml"
        first = free_port(5)  # Fixed ports let restarted nodes find each other without multicast.
        self.port = str(first)
        settings.write_text(f'name = "{name}"\nlisten = "127.0.0.1:{first + 2}"\nlog-format = "human"\n')
        places = {f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("STATE", "CACHE", "DATA")}
        inherited = {key: value for key, value in environment.items() if key != "MESHMOE_SOCKET"}
        self.environment = inherited | places | {"XDG_RUNTIME_DIR": str(home), "MESHMOE_SETTINGS": str(settings)}
        self._log = home / "log"
        self._node: Running | None = None

    @property
    def pid(self) -> int:
        """The id of its node's process."""
        assert self._node is not None
        return self._node.pid

    def type(self, command: str) -> str:
        """Run a command, and return its output. ``meshmoe join`` returns once its node serves, and keeps running."""
        words = shlex.split(command.replace(PAGES_PORT, self.port) if "127.0.0.1" in command else command)
        if words[:2] == ["meshmoe", "join"]:
            self.start(*words[2:])
            return self.wait_for_log("check it:")
        if words[0] == "meshmoe":
            done = forked.run(words[1:], self.environment, WAIT_S_MAX)
        else:
            done = subprocess.run(words, capture_output=True, text=True, timeout=WAIT_S_MAX, check=False)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        if words[:2] == ["meshmoe", "leave"] and self._node is not None:
            assert self._node.wait(WAIT_S_MAX) == 0
        return done.stdout + done.stderr

    def start(self, *flags: str) -> None:
        """Start the node without waiting for it."""
        assert self._node is None or self._node.poll() is not None, "this machine's node is still running"
        self._log.write_text("")
        self._node = forked.fork(["join", *flags], self.environment, [self._log, self._log])

    def wait_for_log(self, words: str) -> str:
        """Wait until the node has printed ``words``, and return all that it has printed."""
        assert self._node is not None
        deadline_s = time.monotonic() + WAIT_S_MAX
        while words not in (text := self._log.read_text()):
            assert self._node.poll() is None and time.monotonic() < deadline_s, text
            time.sleep(0.2)
        return text

    def wait_for_status(self, *phrases: str) -> str:
        """Repeat ``meshmoe status`` until it has all the phrases, on whichever lines, and no weights are moving."""
        deadline_s = time.monotonic() + WAIT_S_MAX
        while True:
            text = forked.run(["status"], self.environment, WAIT_S_MAX).stdout
            is_shown = all(phrase in " ".join(text.split()) for phrase in phrases) and "loading" not in text.split()
            if is_shown and not _MOVING.search(forked.run(["status", "--json"], self.environment, WAIT_S_MAX).stdout):
                return text
            assert time.monotonic() < deadline_s, text
            time.sleep(3.0)

    def cut_power(self) -> None:
        """Kill the node, if it runs. One that a command has started in the background is asked to leave instead."""
        if self._node is not None:
            self._node.send_signal(signal.SIGKILL)
            self._node.wait()
        elif list(self.home.rglob("*.sock")):
            forked.run(["leave", "--force"], self.environment, WAIT_S_MAX)
