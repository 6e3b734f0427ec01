"""Finds the programs of llama.cpp, or of its fork ik_llama.cpp, which have the same names but other options."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from meshmoe.core.errors import ConfigError

LLAMA = "llama.cpp"
IK_LLAMA = "ik_llama.cpp"

_RPC_SERVERS = ("ggml-rpc-server", "rpc-server")
"""The RPC server's name, and its earlier one."""

_HELP_S_MAX = 30.0


@dataclass(frozen=True)
class LlamaBuild:
    """A value of ``--program``, with its ``--program-options``.

    Attributes:
        directory: The directory of its programs.
        project: `LLAMA` or `IK_LLAMA`.
        options: The user's options for it.
    """

    directory: Path
    project: str = LLAMA
    options: Sequence[str] = ()

    def program(self, name: str) -> Path:
        """Return one of its programs. Raises `ConfigError` if that cannot be run."""
        return _require_program(self.directory, name)

    def rpc_server(self) -> Path:
        """Return its RPC server. Raises `ConfigError` if it has none."""
        for name in _RPC_SERVERS:
            if found := _find_program(self.directory, name):
                return found
        raise ConfigError(f"--program: {self.directory} has no RPC server: build it with -DGGML_RPC=ON")


def find_build(path: Path, needed: str, options: Sequence[str] = ()) -> LlamaBuild:
    """Open a build, given its directory or one of its programs. Raises `ConfigError` if it lacks the ``needed`` one."""
    directory = (path.parent if path.is_file() else path).absolute()
    command = [str(_require_program(directory, needed)), "--help"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=_HELP_S_MAX)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"--program: {command[0]} does not run ({error}): give llama.cpp's build/bin") from None
    return LlamaBuild(directory, IK_LLAMA if "--run-time-repack" in done.stdout + done.stderr else LLAMA, options)


def _find_program(directory: Path, name: str) -> Path | None:
    found = shutil.which(name, path=os.fspath(directory))
    return None if found is None else Path(found)


def _require_program(directory: Path, name: str) -> Path:
    if found := _find_program(directory, name):
        return found
    raise ConfigError(f"--program: {directory} has no {name} that can be run: give llama.cpp's build/bin")
