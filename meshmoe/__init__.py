"""meshmoe: serve one LLM, Mixture-of-Experts or dense, from a leaderless mesh of machines.

The API that we recommend is small:

- `meshmoe.connect` and `meshmoe.connect_async`, which return a client of a running node;
- the types in `meshmoe.client`: ``Mesh``, ``AsyncMesh``, ``Answer``, ``Message`` and ``Options``;
- the exceptions in `meshmoe.core.errors`.

All other packages implement the node and the ``meshmoe`` command, and their names may change in any release.
docs/contributing.md has a map of the code.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from meshmoe.client import connect, connect_async

VERSION_FILE = "version.txt"
"""The build writes the version into this file of the package, which is faster to read than the package's metadata."""

try:
    __version__ = Path(__file__).with_name(VERSION_FILE).read_text(encoding="ascii").strip()
except FileNotFoundError:  # a source tree that has not been installed
    __version__ = "0.2.0"

__all__ = ["__version__", "connect", "connect_async"]


def __getattr__(name: str) -> Any:
    """Import the client on first use, because the node and the commands do not need it."""
    if name in ("connect", "connect_async"):
        from meshmoe import client

        return getattr(client, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
