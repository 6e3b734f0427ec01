"""How a command fails: one line on standard error and an exit code, never a traceback unless MESHMOE_DEBUG is set.

Standard input, output and error are as they are in real life: closed, full, or with nobody who reads. What a command
prints is its result, so a failure to write it is an error. Standard error is for people who may have gone: a closed
terminal, a killed ``tee``, a full disk must not end a node that serves others.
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
"""128 + SIGINT and 128 + SIGPIPE, as shells have it; 70 is EX_SOFTWARE of sysexits.h."""

PATIENCE_S = 0.2
"""For a reader of the log that takes no more, like a terminal after Ctrl-S; lines are left out then until it does."""

_UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EROFS)


def guarded(call: Callable[[], Any]) -> int:
    """Run a command.

    Args:
        call: Does what the user asked for; click has parsed nothing yet.

    Returns:
        The exit code; what went wrong has been said.
    """
    prepare()
    try:
        result = call()
        sys.stdout.flush()
        return result if isinstance(result, int) else 0
    except SystemExit as end:
        if isinstance(end.__context__, BrokenPipeError) or stdout_is_broken():  # rich and click make it a 1
            return EXIT_BROKEN_PIPE
        return end.code if isinstance(end.code, int) else 1
    except BaseException as error:
        return _report(error)


def _report(error: BaseException) -> int:
    """Say what went wrong; returns the exit code."""
    if os.environ.get("MESHMOE_DEBUG"):
        traceback.print_exception(error)
    if _is_interrupt(error):
        return EXIT_INTERRUPTED
    error = cause(error)
    if isinstance(error, BrokenPipeError):
        discard_output()  # its reader has gone
        return EXIT_BROKEN_PIPE
    if isinstance(error, OSError) and error.errno in _UNWRITABLE:
        discard_output()
        _say(f"{error.filename or 'what this command prints'} cannot be written: {error.strerror}")
        return MeshmoeError.exit_code
    if isinstance(error, UnicodeEncodeError) and error.reason == "surrogates not allowed":
        _say(f"{_not_utf8()} is not UTF-8 text: convert it, for instance with `iconv -f latin1 -t utf-8`")
        return ConfigError.exit_code
    if isinstance(error, MemoryError):
        _say("this box has no memory left: free some, or give less with --capacity and --kv-cache")
        return CapacityError.exit_code
    if _is_full_gpu(error):
        _say("the card has no memory left: free some, or give less with --capacity and --kv-cache")
        return CapacityError.exit_code
    if isinstance(error, click.UsageError):
        command = error.ctx.command_path if error.ctx else "meshmoe"
        _say(f"{error.format_message().rstrip('.')}: see `{command} --help`")
        return error.exit_code
    if isinstance(error, click.ClickException):
        _say(error.format_message())
        return error.exit_code
    if isinstance(error, MeshmoeError):
        _say(str(error))
        return error.exit_code
    _say(f"internal error: {type(error).__name__}: {error} (MESHMOE_DEBUG=1 shows where)")
    return EXIT_INTERNAL


def _not_utf8() -> str:
    """The argument that has bytes which are no text, as Python keeps them in surrogates."""
    raw = next((os.fsencode(argument) for argument in sys.argv if not argument.isascii() and _is_odd(argument)), None)
    return "an argument or setting" if raw is None else f"the argument {ascii(raw)[1:]}"


def _is_odd(text: str) -> bool:
    return any("\ud800" <= character <= "\udfff" for character in text)


def _is_interrupt(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(KeyboardInterrupt) is not None
    return isinstance(error, KeyboardInterrupt | click.Abort)


def _is_full_gpu(error: BaseException) -> bool:
    torch = sys.modules.get("torch")  # takes seconds to import; who has not done that has filled no card
    return torch is not None and isinstance(error, torch.OutOfMemoryError)


def _say(message: str) -> None:
    print(f"meshmoe: {' '.join(message.split())}", file=sys.stderr)


class _StandardError(io.FileIO):
    """Descriptor 2, which takes whatever is written to it."""

    patient = True

    def __init__(self) -> None:
        super().__init__(2, "wb", closefd=False)
        self._stuck = False

    def write(self, data: ReadableBuffer) -> int:
        """Write, or leave it out where that fails, or would wait for long."""
        piece = memoryview(data).cast("B")[: select.PIPE_BUF]  # a pipe that can be written to takes so much at once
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
    """Make all three streams usable, whatever this process was started with."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:  # closed: else the next file or connection that is opened would be standard output
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
    if sys.stdin is None:
        sys.stdin = open(0, closefd=False)  # noqa: SIM115 - it lasts as long as the process
    if sys.stdout is None:
        sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper):
        # What a model writes may be more than a terminal's encoding has; a question mark is better than no text.
        sys.stdout.reconfigure(errors="replace")
    if sys.stderr is None or (sys.stderr is sys.__stderr__ and _descriptor() == 2):
        encoding = sys.stderr.encoding if sys.stderr is not None else "utf-8"
        buffer = io.BufferedWriter(_StandardError())
        sys.stderr = io.TextIOWrapper(buffer, encoding, "backslashreplace", line_buffering=True)


def make_nonblocking() -> None:
    """Have no line of the log hold this process up from now on."""
    buffer = getattr(sys.stderr, "buffer", None)
    raw = getattr(buffer, "raw", None)
    if isinstance(raw, _StandardError):
        raw.patient = False


def stdout_is_broken() -> bool:
    """Whether standard output is a pipe whose reader has gone."""
    poll = select.poll()
    poll.register(1, 0)
    return any(event & select.POLLERR for _, event in poll.poll(0))


def discard_output() -> None:
    """Let what was not written yet go nowhere; the interpreter would fail over it when it ends."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _descriptor() -> int:
    with suppress(OSError, ValueError):
        return sys.stderr.fileno()
    return -1
