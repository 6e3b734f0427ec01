"""The file with what each person has used of each node (`meshmoe.node.serving.key_usage`)."""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec

from meshmoe.mesh.gossip.usage import KeyUsage

USAGE_FILE = "usage.msgpack"

logger = logging.getLogger(__name__)


class Book(msgspec.Struct):
    """The counts that one node has made since a Unix time, by caller."""

    node: str
    since_s: int
    callers: dict[str, KeyUsage] = {}


class Books(msgspec.Struct):
    """All books that a node knows. ``own`` is the id of the one in which it counts; if empty, it begins another."""

    own: str = ""
    by_id: dict[str, Book] = {}


def read_books(state: Path) -> Books:
    """Read a state directory's books, without open requests. A damaged file counts as empty, with a warning."""
    path = state / USAGE_FILE
    try:
        books = msgspec.msgpack.decode(path.read_bytes(), type=Books)
    except (FileNotFoundError, NotADirectoryError):
        return Books()
    except (OSError, msgspec.MsgspecError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is damaged"
        logger.warning("%s cannot be read (%s): this node counts usage anew", path, reason)
        return Books()
    for book in books.by_id.values():
        for usage in book.callers.values():
            usage.running = 0
            usage.waiting = 0
    return books
