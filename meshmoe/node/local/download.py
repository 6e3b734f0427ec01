"""Downloads a model for ``/api/pull`` by running ``meshmoe pull``.

A child process keeps the hashing and the hub's client away from inference, can be stopped at any point, and cannot take
the node down. It obeys the node's environment, such as ``HF_ENDPOINT``, and it resumes an interrupted download.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.core.files import SOCKET_VARIABLE
from meshmoe.library.matching import NAME_CHARS_MAX, without_host
from meshmoe.library.recommended import name_to_pull
from meshmoe.model.files.names import HubName

_NAME = re.compile(r"(?!.*(?:\.\.|//))(?:[\w.-]+/){0,2}[\w.-]+(?:[:@][\w./:@-]+)?", re.ASCII)

_BRANCH_PAGE = re.compile(r"(?<=\w)/tree/([\w.-]+)/?\Z")
"""The end of the address under which the hub shows a model's files."""


_OLLAMA_PAGE = re.compile(r"\Ahttps?://(?:www\.)?(?=ollama\.com/)|/\Z", re.IGNORECASE)
"""What the address of a model's page at Ollama has beyond its name."""


class DownloadProgress(msgspec.Struct, frozen=True):
    """One line of ``meshmoe pull --json``."""

    activity: str
    done_bytes: int
    total_bytes: int


def pullable_name(text: str) -> HubName | None:
    """Parse ``[hf.co/]OWNER/NAME[:TAG][@REVISION]`` or a name of Ollama's. Returns None for anything else."""
    name = _BRANCH_PAGE.sub(r"@\1", _OLLAMA_PAGE.sub("", without_host(text)))
    with suppress(CheckpointError):
        if len(name) <= NAME_CHARS_MAX and _NAME.fullmatch(name):
            return name_to_pull(name)
    return None


async def download(
    name: HubName | str, report: Callable[[DownloadProgress], Awaitable[None]], socket_path: Path
) -> None:
    """Download or update a model for the node at a socket, whose peers may have it. Cancelling ends the child process.

    Raises:
        MeshmoeError: The download failed. The message is that of ``meshmoe pull``.
    """
    # -P keeps modules in the node's working directory from being imported.
    command = [sys.executable, "-P", "-m", "meshmoe", "pull", "--json", str(name)]
    with tempfile.TemporaryFile() as log:
        environment = {**os.environ, SOCKET_VARIABLE: str(socket_path)}
        child = await trio.lowlevel.open_process(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, env=environment
        )
        assert child.stdout is not None
        try:
            rest = b""
            async for data in child.stdout:
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    with suppress(msgspec.MsgspecError):  # the last line is the result
                        await report(msgspec.json.decode(line, type=DownloadProgress))
            await child.wait()
        finally:
            child.kill()
            with trio.CancelScope(shield=True):
                await child.wait()
                await child.stdout.aclose()
        if child.returncode:
            log.seek(0)
            errors = re.findall("^meshmoe: (.*)", log.read().decode(errors="replace"), re.MULTILINE)
            stopped = f"the download of {name} was stopped (exit code {child.returncode}): pull it again to resume"
            raise MeshmoeError(errors[-1] if errors else stopped)
