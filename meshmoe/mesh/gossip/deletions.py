"""The gossip entry that names deleted chats, so that every node deletes their KV blocks, even one that was off."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.chat_tags import SHORT_TAG_BYTES, TAG_BYTES
from meshmoe.core.token import WallClockS

_TAGS_MAX = 480
"""So many fit in an entry."""

type _Tag = Annotated[bytes, Meta(min_length=SHORT_TAG_BYTES, max_length=TAG_BYTES)]


class Deletions(msgspec.Struct, frozen=True, array_like=True):
    """The tags of deleted chats (`meshmoe.core.chat_tags`), each with the time of that. Its key is ``deletions``."""

    tags: Annotated[tuple[tuple[_Tag, WallClockS], ...], Meta(max_length=_TAGS_MAX)] = ()


def deletions_to_publish(known: Mapping[bytes, int], before: Iterable[Deletions]) -> Deletions:
    """Return a node's entry, given its tags and the entries of the present nodes whose names sort before its own.

    It leaves out what those cover, so as a rule only the mesh's first node lists the tags.
    """
    listed: dict[bytes, int] = {}
    for entry in before:
        for tag, at_s in entry.tags:
            listed[tag] = max(at_s, listed.get(tag, 0))
    tags = {
        tag: at_s for tag, at_s in known.items() if at_s > max(listed.get(tag, 0), listed.get(tag[:SHORT_TAG_BYTES], 0))
    }
    if len(tags) > _TAGS_MAX:
        tags = {tag[:SHORT_TAG_BYTES]: tags[tag] for tag in sorted(tags, key=tags.__getitem__)}
    return Deletions(tuple(sorted(tags.items())))
