"""Tags, by which every node finds the KV blocks of a chat that has been deleted.

A chat's requests have a ``cache_salt`` that ends in its tag. The digest and the name of each of their blocks then begin
with that tag, and so does the name of the block's file, for any model and on any node. A tag reveals nothing else.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

TAG_BYTES = 4

SHORT_TAG_BYTES = 1
"""If more chats have been deleted than gossip can list, it has only this much of each tag. That deletes more blocks."""

_MARK = b"\xfeC"
"""Precedes the tag in a digest. Another digest may begin like this too, which at worst costs it its place on disk."""


def tag_for(chat_number: int) -> bytes:
    """Return the tag of a chat, given a number that is its own for life."""
    return hashlib.blake2b(str(chat_number).encode(), digest_size=TAG_BYTES).digest()


def salt_for(tag: bytes) -> str:
    """Return the ``cache_salt`` for a chat's requests."""
    return f"meshmoe chat {tag.hex()}"


def prefix_for(tag: bytes) -> bytes:
    """Return how the digests and the names of a chat's blocks begin. The tag may be short."""
    return _MARK + tag


def prefix_for_salt(salt: str) -> bytes:
    """Return `prefix_for` the tag in a salt, or nothing if it has none."""
    found = re.search(r"meshmoe chat ([0-9a-f]{8})\Z", salt)
    return prefix_for(bytes.fromhex(found[1])) if found else b""


def prefix_in(digest: bytes) -> bytes:
    """Return the `prefix_for` with which a digest or a name begins, or nothing."""
    return digest[: len(_MARK) + TAG_BYTES] if digest.startswith(_MARK) else b""


def is_of_deleted_chat(name: bytes, directory: Path) -> bool:
    """Return whether a block's tag is in a node's directory of deleted chats (`meshmoe.state.deleted_chats`)."""
    tag = prefix_in(name).removeprefix(_MARK)
    return bool(tag) and any((directory / tag[:size].hex()).exists() for size in (TAG_BYTES, SHORT_TAG_BYTES))
