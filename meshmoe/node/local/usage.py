"""The file ``own-models.msgpack`` in a node's state directory: what its user has run, whichever mesh it is in."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.state.settings import NodeSettings

if TYPE_CHECKING:
    from meshmoe.node.local.catalog import CatalogEntry

logger = logging.getLogger(__name__)

_FILE = "own-models.msgpack"

PATHS_MAX = 64
"""The number of paths that are remembered."""


class Usage(msgspec.Struct, frozen=True):
    """The file's contents.

    Attributes:
        last_name: The model that has last generated text for this node's clients; empty if none has.
        paths: The models that were run by their paths, the most recent first.
    """

    last_name: str = ""
    paths: tuple[str, ...] = ()


def read_usage(state_dir: Path) -> Usage:
    """Read the file. One that is missing or damaged counts as empty. Blocks."""
    try:
        return msgspec.msgpack.decode((state_dir / _FILE).read_bytes(), type=Usage)
    except (OSError, msgspec.MsgspecError, ValueError):
        return Usage()


def last_run(settings: NodeSettings) -> CatalogEntry | None:
    """Return the files of the model that was run last, if this machine still has them. Blocks."""
    from meshmoe.node.local.catalog import Catalog  # It imports torch, which a command that reads the file must not.

    usage = read_usage(settings.state_dir)
    if not usage.last_name:
        return None
    catalog = Catalog.of_node(settings)
    catalog.added = usage.paths
    return catalog.scan().get(usage.last_name)


def write_usage(state_dir: Path, usage: Usage) -> None:
    """Replace the file. A failure is only logged. Blocks."""
    try:
        write_whole(state_dir / _FILE, msgspec.msgpack.encode(usage))
    except (MeshmoeError, UnicodeError) as error:
        logger.warning("the last model will not be remembered after a restart: %s", error)
