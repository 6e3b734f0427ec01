"""Reports a command's failure as one line on standard error and an exit code. MESHMOE_DEBUG adds the traceback.

The standard streams may be closed, full or unread. Standard output carries a command's result, so failing to write it
is an error. Standard error is for a user who may be gone, so failures are ignored: a closed terminal, a killed ``tee``
or a full disk must not stop a node that serves other nodes.
"""

from __future__ import annotations

import errno
import importlib
import io
import os
import re
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Any

import click

from meshmoe.cli.advice import addressed, note_socket
from meshmoe.core.errors import CapacityError, ConfigError, MeshmoeError, cause
from meshmoe.core.system import system

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_EXIT_INTERRUPTED = 130
_EXIT_BROKEN_PIPE = 141
_EXIT_INTERNAL = 70
"""The first two are 128 + SIGINT and 128 + SIGPIPE, as in shells. 70 is EX_SOFTWARE from sysexits.h."""

PATIENCE_S = 0.2
"""How long to wait for a blocked log reader, such as a terminal after Ctrl-S. Lines are then dropped until it reads."""

_UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EROFS)


def guarded(call: Callable[[], Any]) -> int:
    """Run a command, report any failure, and return the exit code."""
    prepare()
    try:
        result = call()
        sys.stdout.flush()
        return result if isinstance(result, int) else 0
    except SystemExit as end:
        if isinstance(end.__context__, BrokenPipeError) or stdout_is_broken():  # rich and click would exit with 1
            return _EXIT_BROKEN_PIPE
        return end.code if isinstance(end.code, int) else 1
    except BaseException as error:
        return _report(error)
    finally:
        note_socket(None)


def import_torch() -> None:
    """Import torch, and act on Ctrl-C only afterwards, because its C++ code can abort on a `KeyboardInterrupt`.

    A second Ctrl-C takes effect at once.
    """
    before = signal.getsignal(signal.SIGINT)

    def defer(*_: object) -> None:
        signal.signal(signal.SIGINT, before)

    if not callable(before) or threading.current_thread() is not threading.main_thread():
        importlib.import_module("torch")
        return
    signal.signal(signal.SIGINT, defer)
    try:
        importlib.import_module("torch")
    finally:
        was_interrupted = signal.signal(signal.SIGINT, before) is not defer
    if was_interrupted:
        raise KeyboardInterrupt


def import_node() -> None:
    """Import all that a node does. The process then takes about as much memory as a node without a model."""
    import_torch()
    for module in ("meshmoe.model.quick_imports", "meshmoe.api.http.server"):  # The first speeds up the second.
        importlib.import_module(module)
    importlib.import_module("networkx")  # A node imports it when it opens a shared model.


def _report(error: BaseException) -> int:
    """Print the error and return its exit code."""
    if os.environ.get("MESHMOE_DEBUG"):
        traceback.print_exception(error)
    if _is_interrupt(error):
        return _EXIT_INTERRUPTED
    error = cause(error)
    if isinstance(error, BrokenPipeError) or _is_write_to_closed_pipe(error):
        _discard_output()  # the reader has closed the pipe
        return _EXIT_BROKEN_PIPE
    if isinstance(error, OSError) and error.errno in _UNWRITABLE:
        _discard_output()
        _print_error(f"{error.filename or 'standard output'} cannot be written: {error.strerror}")
        return MeshmoeError.exit_code
    if isinstance(error, UnicodeEncodeError) and error.reason == "surrogates not allowed":
        _print_error(f"{_not_utf8()} is not UTF-8 text: convert it, for instance with `iconv -f latin1 -t utf-8`")
        return ConfigError.exit_code
    if isinstance(error, MemoryError):
        _print_error("this machine is out of memory: free some, or lower --capacity and --context")
        return CapacityError.exit_code
    if _is_full_gpu(error):
        _print_error("the GPU is out of memory: free some, or lower --capacity and --context")
        return CapacityError.exit_code
    if isinstance(error, click.UsageError):
        command = error.ctx.command_path if error.ctx else "meshmoe"
        _print_error(f"{_usage_problem(error)}: see `{command} --help`")
        return error.exit_code
    if isinstance(error, click.ClickException):
        _print_error(error.format_message())
        return error.exit_code
    if isinstance(error, MeshmoeError):
        _print_error(str(error))
        return error.exit_code
    if advice := system.library_advice(error):  # torch's and other packages' libraries
        _print_error(f"{str(error).rstrip('.')}. {advice}")
        return MeshmoeError.exit_code
    _print_error(f"internal error: {type(error).__name__}: {error} (MESHMOE_DEBUG=1 shows where)")
    return _EXIT_INTERNAL


def _usage_problem(error: click.UsageError) -> str:
    """Describe a wrong usage. A missing argument gets its choices, or else the first example from the help."""
    problem = error.format_message().rstrip(".")
    context = error.ctx
    if not isinstance(error, click.MissingParameter) or context is None:
        return problem
    if isinstance(error.param, click.Argument) and isinstance(error.param.type, click.Choice):
        return f"Missing argument, which is one of {', '.join(map(str, error.param.type.choices))}"
    helps = "\n".join(one.command.help or "" for one in (context, context.parent) if one is not None)
    found = re.search(rf"^ +({re.escape(context.command_path)}(?: [^\s\\]+)+)(?:  |$)", helps, re.MULTILINE)
    return f"{problem}, as in `{found[1]}`" if found else problem


def _is_write_to_closed_pipe(error: BaseException) -> bool:
    """Recognize the error that Windows gives in place of `BrokenPipeError`."""
    return isinstance(error, OSError) and error.errno == errno.EINVAL and stdout_is_broken()


def _not_utf8() -> str:
    """Name the argument that is not valid UTF-8. Python represents its invalid bytes as surrogates."""
    raw = next((os.fsencode(argument) for argument in sys.argv if re.search("[\ud800-\udfff]", argument)), None)
    return "an argument or setting" if raw is None else f"the argument {ascii(raw)[1:]}"


def _is_interrupt(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(KeyboardInterrupt) is not None
    return isinstance(error, KeyboardInterrupt | click.Abort)


def _is_full_gpu(error: BaseException) -> bool:
    torch = sys.modules.get("torch")  # importing takes seconds, and without torch this error cannot occur
    return torch is not None and isinstance(error, torch.OutOfMemoryError)


def _print_error(message: str) -> None:
    print(f"meshmoe: {addressed(' '.join(message.split()))}", file=sys.stderr)


class _StandardError(io.FileIO):
    """File descriptor 2, with writes that never fail."""

    patient = True

    def __init__(self) -> None:
        super().__init__(2, "wb", closefd=False)
        self._stuck = False

    def write(self, data: ReadableBuffer) -> int:
        """Write ``data``, or drop it if writing fails or would block for long."""
        whole = memoryview(data).cast("B")
        try:
            if self.patient:
                return super().write(whole) or 0
            ready_bytes = system.wait_writable(self.fileno(), 0 if self._stuck else PATIENCE_S)
            self._stuck = not ready_bytes
            return len(whole) if self._stuck else super().write(whole[:ready_bytes]) or 0
        except OSError:
            return len(whole)


class _UnpolledStream(io.RawIOBase):
    """Like `_StandardError`, where a stream cannot be polled: a thread does the writes that must not block.

    A Windows console blocks its writers for as long as the user has text selected.
    """

    patient = True

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._writing: threading.Thread | None = None

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._stream.fileno()

    def isatty(self) -> bool:
        return self._stream.isatty()

    def write(self, data: ReadableBuffer) -> int:
        """Write ``data``, or drop it if writing fails or an earlier write is still blocked."""
        whole = bytes(data)
        if self.patient:
            self._write_all(whole)
        elif self._writing is None or not self._writing.is_alive():
            with suppress(RuntimeError, MemoryError):  # no thread can be started
                self._writing = threading.Thread(target=self._write_all, args=(whole,), daemon=True)
                self._writing.start()
                self._writing.join(PATIENCE_S)
        return len(whole)

    def _write_all(self, data: bytes) -> None:
        with suppress(OSError):
            while data and (written := self._stream.write(data)):
                data = data[written:]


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
        sys.stdout.reconfigure(encoding=system.pipe_encoding, errors="replace")
    if sys.stderr is None or (sys.stderr is sys.__stderr__ and _descriptor() == 2):
        encoding = system.pipe_encoding or (sys.stderr.encoding if sys.stderr is not None else "utf-8")
        if system.can_poll_streams or sys.stderr is None:
            raw: io.RawIOBase = _StandardError()
        else:  # Python's own stream knows how to write Unicode to a console
            buffer: Any = sys.stderr.buffer  # with -u, it is the raw stream
            raw = _UnpolledStream(getattr(buffer, "raw", buffer))
        sys.stderr = io.TextIOWrapper(io.BufferedWriter(raw), encoding, "backslashreplace", line_buffering=True)


def make_nonblocking() -> None:
    """From now on, drop log lines instead of blocking the process on them."""
    buffer = getattr(sys.stderr, "buffer", None)
    raw = getattr(buffer, "raw", None)
    if isinstance(raw, _StandardError | _UnpolledStream):
        raw.patient = False


def stdout_is_broken() -> bool:
    """Return whether standard output is a pipe that its reader has closed."""
    return system.is_broken_pipe(1)


def _discard_output() -> None:
    """Discard buffered output, which the interpreter would otherwise fail to flush at exit."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _descriptor() -> int:
    with suppress(OSError, ValueError):
        return sys.stderr.fileno()
    return -1
