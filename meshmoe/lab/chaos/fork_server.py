"""Starts commands by forking a process that has imported torch and transformers, and done nothing else.

Those imports take most of a node's start, and chaos runs and tests start nodes again and again. A forked process runs
the real command in a session of its own. multiprocessing's fork server would import the caller's script again, and
outlive a caller that is killed.

Run as a program, this module is the server of a chaos run, whose nodes have a draft model that is sometimes wrong
(`meshmoe.lab.emulation.eager_drafts`).
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

import psutil

from meshmoe.core.system import system
from meshmoe.lab.local_mesh import NodeFailedError, Running, start_process

NODE_MODULES = (
    "meshmoe.model.quick_imports",
    "meshmoe.cli.join",
    "meshmoe.cli.serve",
    "meshmoe.node.node",
    "meshmoe.api.http.server",
    "transformers.models.qwen3_moe.modeling_qwen3_moe",
)
"""The modules that a node imports before it does anything else."""

_SPOILER = "meshmoe.lab.emulation.eager_drafts"
_POLL_S = 0.02


class ForkServer:
    """The connection to the process that forks. Made by `open_fork_server`."""

    def __init__(self, connection: TextIO, log_path: Path) -> None:
        self._connection = connection
        self._log_path = log_path
        self._lock = threading.Lock()

    def launch(
        self, prefix: Sequence[str], arguments: Sequence[str], environment: Mapping[str, str], log: Path, stdin: int
    ) -> Running:
        """Start a node like `start_process`. One with a prefix, such as a namespace's, cannot be forked."""
        if prefix:
            return start_process([*prefix, sys.executable, "-m", _SPOILER], arguments, environment, log, stdin)
        return self.fork(arguments, environment, log, log)

    def fork(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        stdout: Path,
        stderr: Path,
        stdin: str = os.devnull,
    ) -> Running:
        """Start ``meshmoe`` with these arguments, and with its standard streams in these files."""
        stdout.touch()
        stderr.touch()
        streams = [stdin, str(stdout), str(stderr)]
        request = {
            "arguments": [*arguments],
            "environment": {**environment},
            "streams": streams,
            "cwd": str(Path.cwd()),
        }
        return _Forked(self, self.ask(request))

    def ask(self, request: Mapping[str, Any]) -> int:
        """Have the server fork a node, or collect an exit code. Raises `NodeFailedError` if it has ended."""
        try:
            with self._lock:
                print(json.dumps(request), file=self._connection, flush=True)
                return int(self._connection.readline())
        except (OSError, ValueError) as error:
            last_words = self._log_path.read_text("utf-8", "replace").strip().rpartition("\n")[2]
            raise NodeFailedError(f"the process that starts the nodes has ended: {last_words}") from error


class _Forked:
    """Implements `Running`. A node that has ended stays a zombie until it is polled, so its id is never reused."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self.pid = pid
        self._server = server
        self._process = psutil.Process(pid)
        self._exit_code: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self._exit_code is None and self._process.status() == psutil.STATUS_ZOMBIE:
                self._exit_code = self._server.ask({"reap": self.pid})
            return self._exit_code

    def wait(self, timeout: float | None = None) -> int:
        began_s = time.monotonic()
        while (code := self.poll()) is None:
            if timeout is not None and time.monotonic() > began_s + timeout:
                raise subprocess.TimeoutExpired("meshmoe join", timeout)
            time.sleep(_POLL_S)
        return code

    def send_signal(self, sig: int) -> None:
        with self._lock:
            if self._exit_code is None:
                os.kill(self.pid, sig)


@contextmanager
def open_fork_server(log_path: Path, program: Sequence[str] = ("-m", __name__)) -> Iterator[ForkServer]:
    """Run a fork server for the duration of the block. It ends with this process, and its nodes end with it.

    ``program`` has Python's arguments for a program that calls `serve`.
    """
    ours, theirs = socket.socketpair()
    with ours, ours.makefile("rw", encoding="utf-8") as connection:
        with theirs, log_path.open("ab") as log:
            # The server ends when the socket closes. `system.start_child` would end it with the calling thread.
            process = subprocess.Popen(
                [sys.executable, *program], stdin=theirs.fileno(), stdout=log, stderr=log, start_new_session=True
            )
        try:
            yield ForkServer(connection, log_path)
        finally:
            process.kill()
            process.wait()


def _answer_requests() -> dict[str, Any]:
    """Answer the requests on standard input, a socket. Returns only in a forked process, with its request."""
    for line in sys.stdin:
        request: dict[str, Any] = json.loads(line)
        if "reap" in request:
            answer = os.waitstatus_to_exitcode(os.waitpid(request["reap"], 0)[1])
        else:
            answer = os.fork()
            if not answer:
                return request
        os.write(0, f"{answer}\n".encode())
    sys.exit()


def serve(preloaded: Sequence[str]) -> None:
    """Import these modules, and fork on request. Returns only in a forked process, which must then run ``meshmoe``."""
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")  # as the command does before these imports
    gc.disable()  # A node enables it again once it has frozen what these imports have created.
    for name in preloaded:
        importlib.import_module(name)
    request = _answer_requests()
    system.prepare_child()
    os.setsid()
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    for number, path in enumerate(request["streams"]):
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_NOCTTY)
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.argv = ["meshmoe", *request["arguments"]]


def _main() -> None:
    serve(["meshmoe.cli.main", *NODE_MODULES, _SPOILER])
    importlib.import_module(_SPOILER).spoil_drafts()
    runpy.run_module("meshmoe", run_name="__main__")


if __name__ == "__main__":
    _main()
