"""A pseudo-terminal for the tests of the chat."""

import os
import pty
import select
import subprocess
import sys
import termios
import time
from functools import partial
from pathlib import Path


class Terminal:
    """A command that a person uses."""

    def __init__(self, *arguments: str, stdin: bytes | None = None, **variables: str) -> None:
        self._leader, follower = pty.openpty()
        termios.tcsetwinsize(follower, (24, 80))
        environment = {**os.environ, "TERM": "xterm", **variables}
        command = [sys.executable, "-m", "meshmoe.cli.main", *arguments]
        if stdin is not None:
            command = ["sh", "-c", 'printf %s "$0" | "$@"', stdin.decode(), *command]
        self.process = subprocess.Popen(command, env=environment, preexec_fn=partial(os.login_tty, follower))
        os.close(follower)
        self.shown = b""
        self._read = 0

    def until(self, text: bytes = b"") -> None:
        """Read on until behind ``text``, or to the end."""
        while not text or text not in self.shown[self._read :]:
            assert select.select([self._leader], [], [], 120)[0], f"{text!r} does not come: {self.shown!r}"
            try:
                self.shown += os.read(self._leader, 4096)
            except OSError:
                assert not text, self.shown
                return
        self._read = self.shown.index(text, self._read) + len(text)

    def type(self, text: bytes) -> None:
        """Once the command waits: between its prompt and its read, Ctrl-C is not seen before the next key."""
        status = Path(f"/proc/{self.process.pid}/stat")
        while status.read_text().rpartition(")")[2].split()[0] == "R":
            time.sleep(0.002)
        os.write(self._leader, text)

    def end(self) -> int:
        self.until()
        os.close(self._leader)
        return self.process.wait(10)
