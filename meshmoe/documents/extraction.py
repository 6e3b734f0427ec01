"""Runs the reader of PDF and Word files in a process of its own, and remembers the texts."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import OrderedDict
from contextlib import suppress
from hashlib import sha256

import msgspec
import psutil
import trio
from trio.lowlevel import RunVar

from meshmoe.core.errors import OverloadedError, cause
from meshmoe.core.units import format_size
from meshmoe.documents import reader
from meshmoe.documents.document import DAMAGED, Document, UnreadableFileError

FILE_BYTES_MAX = 32 << 20
"""A request may have 64 MiB, and base64 adds a third."""

_MEMORY_BYTES_MAX = 512 << 20
_CPU_S_MAX = 30.0
_CPU_S_PER_PAGE = 0.25
"""Each finished page of a PDF extends the limit, so a long book is read, and a file that is stuck is refused early."""

_EXTENDED_CPU_S_MAX = 180.0

_CHECK_S = 0.02
"""How often the process is compared with those limits. In that time, it can take some tens of megabytes."""

_PROCESSES_MAX = 2
_REMEMBERED_CHARS_MAX = 32 << 20
_REMEMBERED_FILES_MAX = 1024


type _Result = Document | str
"""A file's content, or the reason why it is refused."""


def _length(result: _Result) -> int:
    return len(result) if isinstance(result, str) else len(result.text) + sum(map(len, result.images))


class _Extractor:
    """Clients send a conversation's files again with every message, so results are kept by the files' digests."""

    def __init__(self) -> None:
        self._processes = trio.CapacityLimiter(_PROCESSES_MAX)
        self._results: OrderedDict[tuple[bytes, int], _Result] = OrderedDict()

    async def result(self, data: bytes, images_max: int) -> _Result:
        key = (await trio.to_thread.run_sync(sha256, data)).digest(), images_max
        if key not in self._results:
            async with self._processes:
                self._results[key] = self._results.get(key) or await _read_in_process(data, images_max)
        self._results.move_to_end(key)
        result = self._results[key]
        chars = sum(map(_length, self._results.values()))
        while chars > _REMEMBERED_CHARS_MAX or len(self._results) > _REMEMBERED_FILES_MAX:
            chars -= _length(self._results.popitem(last=False)[1])
        return result


_extractor = RunVar[_Extractor | None]("extractor", default=None)


async def read_document(data: bytes, images_max: int = 0) -> Document:
    """Read a PDF or Word file. Up to ``images_max`` of its pages without usable text become images.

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
    result = await extractor.result(data, images_max)
    if isinstance(result, str):
        raise UnreadableFileError(result)
    return result


async def _read_in_process(data: bytes, images_max: int) -> _Result:
    command = [sys.executable, "-P", reader.__file__, str(images_max)]
    try:
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
    except OSError as error:
        raise OverloadedError(f"no process can be started to read a file ({error.strerror}): try again") from None
    assert process.stdin is not None and process.stdout is not None
    output = bytearray()
    try:
        with trio.fail_after(reader.WAIT_S_MAX - 1) as waiting:
            async with process.stdout, trio.open_nursery() as nursery:
                nursery.start_soon(_send, process.stdin, data)
                async for piece in process.stdout:
                    if not output and (first_line := re.match(rb"(\d+)\n", piece)):
                        nursery.start_soon(_enforce_limits, int(first_line[1]), output)
                    output += piece
                    waiting.deadline = trio.current_time() + reader.WAIT_S_MAX - 1
                await process.wait()
                nursery.cancel_scope.cancel()
    except trio.TooSlowError:
        raise OverloadedError("this machine is too busy to read the attached file: try again") from None
    except ExceptionGroup as group:
        if not isinstance(problem := cause(group), UnreadableFileError):
            raise
        return str(problem)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
    if process.returncode not in (0, reader.REFUSED):
        return DAMAGED
    written = output.partition(b"\n")[2].lstrip(b"\n")
    if process.returncode == reader.REFUSED:
        return written.decode(errors="replace")
    return msgspec.json.decode(written, type=Document)


async def _send(stream: trio.abc.SendStream, data: bytes) -> None:
    with suppress(trio.BrokenResourceError):  # The exit code tells why.
        async with stream:
            await stream.send_all(data)


async def _enforce_limits(pid: int, output: bytearray) -> None:
    """Raise `UnreadableFileError` once a process has taken too much memory or CPU time.

    ``output`` is what the process has written so far, which has a line for its id and for each finished page.

    It polls because macOS enforces no limit on a process's memory, and Windows has another mechanism than Linux.
    """
    with suppress(psutil.Error):  # It has ended.
        process = psutil.Process(pid)
        while True:
            if process.memory_info().rss > _MEMORY_BYTES_MAX:
                what = f"{format_size(_MEMORY_BYTES_MAX)} of memory"
                break
            cpu_s_max = min(_CPU_S_MAX + _CPU_S_PER_PAGE * (output.count(b"\n") - 1), _EXTENDED_CPU_S_MAX)
            if sum(process.cpu_times()[:2]) > cpu_s_max:
                what = f"{cpu_s_max:.0f} s"
                break
            await trio.sleep(_CHECK_S)
        process.kill()
        raise UnreadableFileError(f"takes more than {what} to read: attach a part of it")
