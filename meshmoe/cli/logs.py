"""Logging for ``meshmoe join``: readable lines on a terminal, and one JSON object per line elsewhere.

A JSON line has ``time`` (UTC), ``level``, ``module``, ``message``, ``node``, ``generation`` (which identifies the
process run, once the node has started), and any fields that the caller adds: ``expert``, ``peer``, the claim's
``epoch``, ``migration`` and its ``outcome``. The command's own console output becomes such lines too.
"""

from __future__ import annotations

import io
import json
import logging
import sys
import time
from typing import IO, Any, cast

from rich.console import Console

from meshmoe.cli.failures import make_nonblocking

_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}

log = logging.getLogger("meshmoe.join")


class Log:
    """The log of this process. ``log_format`` is ``human``, ``json``, or ``auto`` for ``human`` only on a terminal."""

    def __init__(self, log_format: str, *, verbose: bool, node: str) -> None:
        self._bound: dict[str, Any] = {"node": node}
        self._json = log_format == "json" or (log_format == "auto" and not sys.stderr.isatty())
        # Logs and progress bars share one console, so that log lines appear above the bars.
        self._people = Console(stderr=True, highlight=False)
        make_nonblocking()
        logging.basicConfig(level=logging.WARNING, handlers=[self._handler()])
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
            from rich.logging import RichHandler

            handler = RichHandler(console=self._people, show_path=False, log_time_format="%H:%M:%S")
            handler.setFormatter(logging.Formatter("%(message)s"))
        else:
            handler = logging.StreamHandler()
            handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
        return handler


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
