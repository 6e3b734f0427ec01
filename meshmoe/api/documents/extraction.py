"""Runs the reader of PDF and Word files in a process of its own, and remembers the texts."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import OrderedDict
from contextlib import suppress
from hashlib import sha256
from typing import NamedTuple

import psutil
import trio
from trio.lowlevel import RunVar

from meshmoe.api.documents import reader
from meshmoe.core.errors import OverloadedError, cause
from meshmoe.core.units import format_size

FILE_BYTES_MAX = 32 << 20
"""A request may have 64 MiB, and base64 adds a third."""

_MEMORY_BYTES_MAX = 512 << 20
_CPU_S_MAX = 20.0
_CHECK_S = 0.02
"""How often the process is compared with those limits. In that time, it can take some tens of megabytes."""

_PROCESSES_MAX = 2
_REMEMBERED_CHARS_MAX = 16 << 20
_REMEMBERED_FILES_MAX = 1024


class UnreadableFileError(Exception):
    """A file has no text that could be used. The message continues a sentence that begins with the file's name."""


class _Result(NamedTuple):
    """A file's text, or the reason why it is refused."""

    text: str
    is_refused: bool = False


class _Extractor:
    """Clients send a conversation's files again with every message, so results are kept by the files' digests."""

    def __init__(self) -> None:
        self._processes = trio.CapacityLimiter(_PROCESSES_MAX)
        self._results: OrderedDict[bytes, _Result] = OrderedDict()

    async def result(self, data: bytes) -> _Result:
        digest = (await trio.to_thread.run_sync(sha256, data)).digest()
        if digest not in self._results:
            async with self._processes:
                self._results[digest] = self._results.get(digest) or await _read_in_process(data)
        self._results.move_to_end(digest)
        result = self._results[digest]
        chars = sum(len(one.text) for one in self._results.values())
        while chars > _REMEMBERED_CHARS_MAX or len(self._results) > _REMEMBERED_FILES_MAX:
            chars -= len(self._results.popitem(last=False)[1].text)
        return result


_extractor = RunVar[_Extractor | None]("extractor", default=None)


async def document_text(data: bytes) -> str:
    """Return the text of a PDF or Word file.

    Raises:
        UnreadableFileError: It is of another kind, damaged, encrypted, without text, or beyond a limit.
        OverloadedError: The machine is too busy to read it.
    """
    if len(data) > FILE_BYTES_MAX:
        raise UnreadableFileError(f"is larger than {format_size(FILE_BYTES_MAX)}: attach a part of it")
    if not reader.is_document(data):
        raise UnreadableFileError("is neither a PDF nor a Word file")
    extractor = _extractor.get() or _Extractor()
    _extractor.set(extractor)
    result = await extractor.result(data)
    if result.is_refused:
        raise UnreadableFileError(result.text)
    return result.text


async def _read_in_process(data: bytes) -> _Result:
    command = [sys.executable, "-P", reader.__file__]
    try:
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
    except OSError as error:
        raise OverloadedError(f"no process can be started to read a file ({error.strerror}): try again") from None
    assert process.stdin is not None and process.stdout is not None
    output = bytearray()
    try:
        with trio.fail_after(reader.WAIT_S_MAX - 1):
            async with process.stdout, trio.open_nursery() as nursery:
                nursery.start_soon(_send, process.stdin, data)
                async for piece in process.stdout:
                    if not output and (first_line := re.match(rb"(\d+)\n", piece)):
                        nursery.start_soon(_enforce_limits, int(first_line[1]))
                    output += piece
                await process.wait()
                nursery.cancel_scope.cancel()
    except trio.TooSlowError:
        raise OverloadedError("this machine is too busy to read the attached file: try again") from None
    except ExceptionGroup as group:
        if not isinstance(problem := cause(group), UnreadableFileError):
            raise
        return _Result(str(problem), is_refused=True)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
    if process.returncode not in (0, reader.REFUSED):
        return _Result(reader.DAMAGED, is_refused=True)
    return _Result(output.partition(b"\n")[2].decode(errors="replace"), is_refused=process.returncode == reader.REFUSED)


async def _send(stream: trio.abc.SendStream, data: bytes) -> None:
    with suppress(trio.BrokenResourceError):  # The exit code tells why.
        async with stream:
            await stream.send_all(data)


async def _enforce_limits(pid: int) -> None:
    """Raise `UnreadableFileError` once a process has taken too much memory or CPU time.

    It polls because macOS enforces no limit on a process's memory, and Windows has another mechanism than Linux.
    """
    with suppress(psutil.Error):  # It has ended.
        process = psutil.Process(pid)
        while True:
            if process.memory_info().rss > _MEMORY_BYTES_MAX:
                what = f"{format_size(_MEMORY_BYTES_MAX)} of memory"
                break
            if sum(process.cpu_times()[:2]) > _CPU_S_MAX:
                what = f"{_CPU_S_MAX:.0f} s"
                break
            await trio.sleep(_CHECK_S)
        process.kill()
        raise UnreadableFileError(f"takes more than {what} to read: attach a part of it")
