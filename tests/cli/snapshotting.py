"""Compares what commands show with the files in ``snapshots/``. With MESHMOE_SNAPSHOTS=update, it rewrites those."""

import difflib
import os
import pty
import subprocess
import sys
import termios
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path

import pyte

from tests import forked

COLUMNS = 80
WAIT_S_MAX = 600


def assert_snapshot(name, text):
    file = Path(__file__).with_name("snapshots") / f"{name}.txt"
    if os.environ.get("MESHMOE_SNAPSHOTS") == "update":
        file.write_text(text, encoding="utf-8")
    stored = file.read_text(encoding="utf-8")
    changes = "".join(difflib.unified_diff(stored.splitlines(True), text.splitlines(True), file.name, "now"))
    assert not changes, f"if this is right, run the test with MESHMOE_SNAPSHOTS=update:\n{changes}"


class Command:
    """A running command whose standard streams are all a terminal of 80 columns, or else files."""

    def __init__(self, arguments, environment, log, *, on_terminal):
        environment = {key: value for key, value in environment.items() if key not in ("COLUMNS", "NO_COLOR")}
        self._log = log
        self._on_terminal = on_terminal
        log.write_text("")
        if not on_terminal:
            self.process = forked.fork(arguments, environment, [log, log])
            return
        self._leader, follower = pty.openpty()
        termios.tcsetwinsize(follower, (24, COLUMNS))
        self.process = subprocess.Popen(
            [sys.executable, "-m", "meshmoe", *arguments],
            env=environment | {"TERM": "xterm"},
            preexec_fn=partial(os.login_tty, follower),
        )
        os.close(follower)
        self._copying = threading.Thread(target=self._copy, daemon=True)
        self._copying.start()

    def _copy(self):
        with self._log.open("ab", buffering=0) as file, suppress(OSError):
            while data := os.read(self._leader, 4096):
                file.write(data)
        os.close(self._leader)

    def wait(self):
        """Wait for the command's end, and return its exit code."""
        code = self.process.wait(WAIT_S_MAX)
        if self._on_terminal:
            self._copying.join(WAIT_S_MAX)
        return code

    def shown(self):
        """Return the text so far, without the progress bars that a terminal has erased. Long lines stay whole."""
        if not self._on_terminal:
            return self._log.read_text(encoding="utf-8")
        screen = pyte.Screen(400, 120)
        pyte.ByteStream(screen).feed(self._log.read_bytes())
        return "\n".join(line.rstrip() for line in screen.display).rstrip() + "\n"
