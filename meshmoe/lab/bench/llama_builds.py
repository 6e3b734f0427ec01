"""Tells llama.cpp from its fork ik_llama.cpp, whose programs have the same names but other options."""

from __future__ import annotations

import subprocess
from pathlib import Path

LLAMA = "llama.cpp"
IK_LLAMA = "ik_llama.cpp"

LARGE_BATCHES = ("-ub", "1024")
"""Both programs prefill an MoE model faster on a CPU with this than with their default of 512 tokens."""

_OUTPUT_S_MAX = 30.0


def project_of(program: Path) -> str:
    """Return `IK_LLAMA` if a ``llama-bench`` or a ``llama-server`` is that fork's, and else `LLAMA`."""
    return IK_LLAMA if "--run-time-repack" in output_of(program, "--help") else LLAMA


def output_of(program: Path, *arguments: str) -> str:
    """Return all that a short run of a program prints, even if it fails. It is empty if the program does not run."""
    command = [str(program), *arguments]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=_OUTPUT_S_MAX)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout + done.stderr
