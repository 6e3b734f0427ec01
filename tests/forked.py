"""Runs commands and nodes through `meshmoe.lab.chaos.fork_server`, which saves seconds of imports for each.

Each test process starts one server at its first call. Unlike real starts, all of its commands hash strings alike.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path

from meshmoe.lab.chaos.fork_server import NODE_MODULES, ForkServer, open_fork_server, serve
from meshmoe.lab.local_mesh import Running, start_process
from tests.chance import seed_draws

_MODULES = (*NODE_MODULES, "meshmoe.cli.main", "meshmoe.library.hub.parts", "huggingface_hub.file_download")
_IN_NETWORK = ("ip", "netns", "exec")
_NETWORK_VARIABLE = "TEST_NETWORK_NAMESPACE"
_CLONE_NEWNET = 0x40000000
_lock = threading.Lock()


@cache
def _server() -> ForkServer:
    stack = ExitStack()
    atexit.register(stack.close)
    log_path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "log")
    root = str(Path(__file__).parents[1])
    program = f"import sys; sys.path.insert(0, {root!r}); from tests.forked import _main; _main()"
    return stack.enter_context(open_fork_server(log_path, ["-c", program]))


def fork(
    arguments: Sequence[str], environment: Mapping[str, str], said: Sequence[Path], stdin: str = os.devnull
) -> Running:
    """Start ``meshmoe`` with these arguments. ``said`` has the files for its standard output and standard error."""
    with _lock:
        server = _server()
    return server.fork([*map(str, arguments)], environment, *said, stdin)


def run(
    arguments: Sequence[str], environment: Mapping[str, str] = os.environ, timeout_s: float = 120
) -> subprocess.CompletedProcess[str]:
    """Run ``meshmoe`` with these arguments; returns what `subprocess.run` would."""
    with tempfile.TemporaryDirectory() as directory:
        said = [Path(directory, name) for name in ("out", "err")]
        process = fork(arguments, environment, said)
        try:
            code = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGKILL)
            raise
        out, err = (path.read_text() for path in said)
        return subprocess.CompletedProcess(list(arguments), code, out, err)


def launch(
    prefix: Sequence[str], arguments: Sequence[str], environment: Mapping[str, str], log_path: Path, stdin: int
) -> Running:
    """Start a node like `start_process`. Only a prefix that enters a network namespace allows a fork."""
    if prefix and tuple(prefix[:-1]) != _IN_NETWORK:
        return start_process(prefix, arguments, environment, log_path, stdin)
    network = {_NETWORK_VARIABLE: prefix[-1]} if prefix else {}
    terminal = os.devnull if stdin == subprocess.DEVNULL else os.ttyname(stdin)
    return fork(arguments, {**environment, **network}, [log_path, log_path], terminal)


def _main() -> None:
    serve(_MODULES)
    gc.freeze()  # Otherwise Python takes seconds to collect the imported modules when the command ends.
    if network := os.environ.pop(_NETWORK_VARIABLE, ""):
        with Path("/run/netns", network).open() as space:
            if ctypes.CDLL(None, use_errno=True).setns(space.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns")
    importlib.reload(sys.modules["huggingface_hub.constants"])  # It reads the environment when it is imported.
    seed_draws()
    sys.modules["meshmoe.cli.main"].main()
