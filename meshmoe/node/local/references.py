"""Remembers what the names of local models have meant at this node, so that no further machine changes that."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

import msgspec
import trio

from meshmoe.core.errors import MeshmoeError, should_log
from meshmoe.core.files import write_whole
from meshmoe.node.local.ranking import Reference

logger = logging.getLogger(__name__)


_NAMES_MAX = 1024
"""Beyond this number, the names that were used longest ago are dropped."""


class _Stored(msgspec.Struct):
    """The content of the file."""

    references: dict[str, Reference] = {}
    full_names: dict[str, str] = {}


class References:
    """Each model's `Reference`, and the model that each short name has selected.

    Attributes:
        on_change: Called when there is something to `save`.
    """

    def __init__(self, path: Path | None = None) -> None:
        """Read what earlier runs have stored at ``path``, unless that is None."""
        self._path = path
        self._stored = _Stored()
        self._is_saved = True
        self._write_failures = 0
        self.on_change: Callable[[], None] = lambda: None
        try:
            if path is not None:
                self._stored = msgspec.msgpack.decode(path.read_bytes(), type=_Stored)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it is damaged"
            logger.warning("%s cannot be read (%s): a peer's other revision of a model may answer", path, reason)

    def get(self, model: str) -> Reference | None:
        """Return the reference for a model's full name."""
        return self._stored.references.get(model)

    def put(self, model: str, reference: Reference) -> None:
        """Record the reference for a model's full name."""
        known = self.get(model)
        revisions = {one.copy.revision for one in (known, reference) if one is not None and one.copy is not None}
        if known is not None and known.node != reference.node and len(revisions) > 1:
            logger.warning("%s now means the revision on %s, not that on %s", model, reference.node, known.node)
        self._put(self._stored.references, model, reference)

    def full_name(self, asked: str) -> str | None:
        """Return the model that a name has selected before, if that has another full name."""
        return self._stored.full_names.get(asked)

    def put_full_name(self, asked: str, model: str) -> None:
        """Record the model that a name has selected."""
        if asked != model or asked in self._stored.full_names:
            self._put(self._stored.full_names, asked, model)

    def _put[Value](self, table: dict[str, Value], name: str, value: Value) -> None:
        known = table.pop(name, None)
        table[name] = value
        if len(table) > _NAMES_MAX:
            del table[next(iter(table))]
        if value != known:
            self._is_saved = False
            self.on_change()

    async def save(self) -> None:
        """Write any changes to the disk."""
        if self._is_saved or self._path is None:
            return
        self._is_saved = True
        try:
            await trio.to_thread.run_sync(write_whole, self._path, msgspec.msgpack.encode(self._stored), 0o600)
        except MeshmoeError as error:
            self._write_failures += 1
            if should_log(self._write_failures):
                logger.warning("the revisions of local models will not be remembered after a restart: %s", error)
