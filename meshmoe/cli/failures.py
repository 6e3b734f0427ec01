"""Reports a command's failure as one line on standard error and an exit code. MESHMOE_DEBUG adds the traceback.

The standard streams may be closed, full or unread. Standard output carries a command's result, so failing to write it
is an error. Standard error is for a user who may be gone, so failures are ignored: a closed terminal, a killed ``tee``
or a full disk must not stop a node that serves other nodes.
"""

from __future__ import annotations

import errno
import io
import os
import select
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from meshmoe.core.errors import CapacityError, ConfigError, MeshmoeError, cause

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

EXIT_INTERRUPTED = 130
EXIT_BROKEN_PIPE = 141
EXIT_INTERNAL = 70
"""The first two are 128 + SIGINT and 128 + SIGPIPE, as in shells. 70 is EX_SOFTWARE from sysexits.h."""

PATIENCE_S = 0.2
"""How long to wait for a blocked log reader, such as a terminal after Ctrl-S. Lines are then dropped until it reads."""

_UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EROFS)


def guarded(call: Callable[[], Any]) -> int:
    """Run a command and report any failure.

    Args:
        call: Parses the arguments and runs the command.

    Returns:
        The exit code.
    """
    prepare()
    try:
        result = call()
        sys.stdout.flush()
        return result if isinstance(result, int) else 0
    except SystemExit as end:
        if isinstance(end.__context__, BrokenPipeError) or stdout_is_broken():  # rich and click would exit with 1
            return EXIT_BROKEN_PIPE
        return end.code if isinstance(end.code, int) else 1
    except BaseException as error:
        return _report(error)


def _report(error: BaseException) -> int:
    """Print the error and return its exit code."""
    if os.environ.get("MESHMOE_DEBUG"):
        traceback.print_exception(error)
    if _is_interrupt(error):
        return EXIT_INTERRUPTED
    error = cause(error)
    if isinstance(error, BrokenPipeError):
        discard_output()  # the reader has closed the pipe
        return EXIT_BROKEN_PIPE
    if isinstance(error, OSError) and error.errno in _UNWRITABLE:
        discard_output()
        _print_error(f"{error.filename or 'standard output'} cannot be written: {error.strerror}")
        return MeshmoeError.exit_code
    if isinstance(error, UnicodeEncodeError) and error.reason == "surrogates not allowed":
        _print_error(f"{_not_utf8()} is not UTF-8 text: convert it, for instance with `iconv -f latin1 -t utf-8`")
        return ConfigError.exit_code
    if isinstance(error, MemoryError):
        _print_error("this machine is out of memory: free some, or lower --capacity and --kv-cache")
        return CapacityError.exit_code
    if _is_full_gpu(error):
        _print_error("the GPU is out of memory: free some, or lower --capacity and --kv-cache")
        return CapacityError.exit_code
    if isinstance(error, click.UsageError):
        command = error.ctx.command_path if error.ctx else "meshmoe"
        _print_error(f"{error.format_message().rstrip('.')}: see `{command} --help`")
        return error.exit_code
    if isinstance(error, click.ClickException):
        _print_error(error.format_message())
        return error.exit_code
    if isinstance(error, MeshmoeError):
        _print_error(str(error))
        return error.exit_code
    _print_error(f"internal error: {type(error).__name__}: {error} (MESHMOE_DEBUG=1 shows where)")
    return EXIT_INTERNAL


def _not_utf8() -> str:
    """Name the argument that is not valid UTF-8. Python represents its invalid bytes as surrogates."""
    raw = next((os.fsencode(argument) for argument in sys.argv if not argument.isascii() and _is_odd(argument)), None)
    return "an argument or setting" if raw is None else f"the argument {ascii(raw)[1:]}"


def _is_odd(text: str) -> bool:
    return any("\ud800" <= character <= "\udfff" for character in text)


def _is_interrupt(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(KeyboardInterrupt) is not None
    return isinstance(error, KeyboardInterrupt | click.Abort)


def _is_full_gpu(error: BaseException) -> bool:
    torch = sys.modules.get("torch")  # importing takes seconds, and without torch this error cannot occur
    return torch is not None and isinstance(error, torch.OutOfMemoryError)


def _print_error(message: str) -> None:
    print(f"meshmoe: {' '.join(message.split())}", file=sys.stderr)


class _StandardError(io.FileIO):
    """File descriptor 2, with writes that never fail."""

    patient = True

    def __init__(self) -> None:
        super().__init__(2, "wb", closefd=False)
        self._stuck = False

    def write(self, data: ReadableBuffer) -> int:
        """Write ``data``, or drop it if writing fails or would block for long."""
        piece = memoryview(data).cast("B")[: select.PIPE_BUF]  # a writable pipe accepts this much without blocking
        try:
            if not self.patient and not self._is_ready():
                return len(memoryview(data).cast("B"))
            return super().write(piece) or 0
        except OSError:
            return len(memoryview(data).cast("B"))

    def _is_ready(self) -> bool:
        poll = select.poll()
        poll.register(self.fileno(), select.POLLOUT)
        self._stuck = not poll.poll(0 if self._stuck else 1000 * PATIENCE_S)
        return not self._stuck


def prepare() -> None:
    """Make all three standard streams usable, however this process was started."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:  # it is closed, so the next file or socket to be opened would take its number
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
    if sys.stdin is None:
        sys.stdin = open(0, closefd=False)  # noqa: SIM115 - it lasts as long as the process
    if sys.stdout is None:
        sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper):
        # The model may generate characters that the terminal's encoding lacks. A question mark is better than an error.
        sys.stdout.reconfigure(errors="replace")
    if sys.stderr is None or (sys.stderr is sys.__stderr__ and _descriptor() == 2):
        encoding = sys.stderr.encoding if sys.stderr is not None else "utf-8"
        buffer = io.BufferedWriter(_StandardError())
        sys.stderr = io.TextIOWrapper(buffer, encoding, "backslashreplace", line_buffering=True)


def make_nonblocking() -> None:
    """From now on, drop log lines instead of blocking the process on them."""
    buffer = getattr(sys.stderr, "buffer", None)
    raw = getattr(buffer, "raw", None)
    if isinstance(raw, _StandardError):
        raw.patient = False


def stdout_is_broken() -> bool:
    """Return whether standard output is a pipe that its reader has closed."""
    poll = select.poll()
    poll.register(1, 0)
    return any(event & select.POLLERR for _, event in poll.poll(0))


def discard_output() -> None:
    """Discard buffered output, which the interpreter would otherwise fail to flush at exit."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _descriptor() -> int:
    with suppress(OSError, ValueError):
        return sys.stderr.fileno()
    return -1
