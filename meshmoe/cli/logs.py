"""Logging for ``meshmoe join``: readable lines on a terminal, and one JSON object per line elsewhere.

A JSON line has ``time`` (UTC), ``level``, ``module``, ``message``, ``node``, ``generation`` (which identifies the
process run, once the node has started), and any fields that the caller adds: ``expert``, ``peer`` and a
migration's ``outcome``. The command's own console output becomes such lines too.
"""

from __future__ import annotations

__lazy_modules__ = ["rich.logging"]

import io
import json
import logging
import re
import sys
import time
from contextlib import suppress
from typing import IO, Any, cast

from rich.console import Console
from rich.logging import RichHandler

from meshmoe.cli.failures import make_nonblocking

_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}

_ABOUT_ONE_UNIT = re.compile(r"\b(expert|slice) \d+/\d+|\bdamaged\b")

_QUIET_S = 60.0
"""How long similar messages about single experts are left out after the first two."""

_LEFT_OUT = " (further messages like this one are left out for a minute; -v shows all)"

_PLAIN_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"

log = logging.getLogger("meshmoe.join")


class Log:
    """The log of this process. ``log_format`` is ``human``, ``json``, or ``auto`` for ``human`` only on a terminal."""

    def __init__(self, log_format: str, *, verbose: bool, node: str) -> None:
        self._bound: dict[str, Any] = {"node": node}
        self._json = log_format == "json" or (log_format == "auto" and not sys.stderr.isatty())
        # Logs and progress bars share one console, so that log lines appear above the bars.
        self._people = Console(stderr=True, highlight=False)
        make_nonblocking()
        handler = self._handler()
        if not verbose:
            handler.addFilter(RepeatFilter())
        logging.basicConfig(level=logging.WARNING, handlers=[handler])
        logging.getLogger("meshmoe").setLevel(logging.DEBUG if verbose else logging.INFO)
        # zeroconf logs a traceback for each address that the machine loses, although discovery handles that.
        logging.getLogger("zeroconf").setLevel(logging.WARNING if verbose else logging.ERROR)

    def bind(self, **values: Any) -> None:
        """Add ``values`` to every later line."""
        self._bound |= values

    def console(self) -> Console:
        """Return the console for progress and other messages to the user."""
        if self._json:
            return Console(file=cast("IO[str]", _LogWriter()), highlight=False, width=10_000)
        return self._people

    def _handler(self) -> logging.Handler:
        handler: logging.Handler
        if self._json:
            handler = logging.StreamHandler()
            handler.setFormatter(_JsonFormatter(self._bound))
        elif sys.stderr.isatty():
            handler = RichHandler(console=self._people, show_path=False, log_time_format="%H:%M:%S")
            handler.setFormatter(logging.Formatter("%(message)s"))
        else:
            handler = logging.StreamHandler()
            handler.setFormatter(logging.Formatter(_PLAIN_FORMAT))
        return handler


class LogCopy(logging.Handler):
    """Writes readable lines to a further file, and drops them if its disk is full."""

    def __init__(self, file: IO[str]) -> None:
        super().__init__()
        self._file = file
        self.setFormatter(logging.Formatter(_PLAIN_FORMAT))
        self.addFilter(RepeatFilter())

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record."""
        self.write(self.format(record))

    def write(self, line: str) -> None:
        """Write one line."""
        with suppress(OSError):
            print(line, file=self._file, flush=True)


class RepeatFilter(logging.Filter):
    """Keeps one event, such as a full disk or a failed peer, from printing a line for each expert that it affects."""

    def __init__(self) -> None:
        super().__init__()
        self._seen: dict[tuple[str, int], tuple[float, int]] = {}
        """By logging call: when it last began to log about experts, and how often it has since."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to show a record. The last one that is shown says that more may be left out."""
        message = record.getMessage()
        if not _ABOUT_ONE_UNIT.search(message):
            return True
        call = record.pathname, record.lineno
        since_s, count = self._seen.get(call, (record.created, 0))
        if not 0 <= record.created - since_s < _QUIET_S:
            since_s = record.created
            count = 0
        self._seen[call] = since_s, count + 1
        if count == 1 and not message.endswith(_LEFT_OUT):  # another handler may have added it
            record.msg = message + _LEFT_OUT
            record.args = None
        return count < 2


class _JsonFormatter(logging.Formatter):
    """Formats a record as one JSON object. The caller's ``extra`` values become fields."""

    def __init__(self, bound: dict[str, Any]) -> None:
        super().__init__()
        self._bound = bound

    def format(self, record: logging.LogRecord) -> str:
        """Return the JSON line, without a newline."""
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        line: dict[str, Any] = {
            "time": f"{stamp}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "module": record.name,
            "message": record.getMessage(),
            **self._bound,
        }
        line |= {name: value for name, value in vars(record).items() if name not in _STANDARD}
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False, default=str)


class _LogWriter(io.TextIOBase):
    """A file whose lines are log records."""

    def __init__(self) -> None:
        self._rest = ""

    def write(self, text: str) -> int:
        """Log every whole line."""
        *lines, self._rest = (self._rest + text).split("\n")
        for line in lines:
            if line.strip():
                log.info("%s", line.strip())
        return len(text)
