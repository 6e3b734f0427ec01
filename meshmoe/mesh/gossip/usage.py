"""The gossip entry with which a node reports what each person has used of it."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.token import WallClockS

CALLERS_SHOWN_MAX = 128
"""The most callers in an entry. So many fit even with the highest counts."""

type _Id = Annotated[str, Meta(max_length=16)]
type _Count = Annotated[int, Meta(ge=0, lt=1 << 32)]
type _Total = Annotated[int, Meta(ge=0, lt=1 << 53)]


class KeyUsage(msgspec.Struct, array_like=True):
    """One caller's counts on one node. `meshmoe.status.usage.KeyUsageStatus` describes most fields.

    Attributes:
        caller: The id of a person (`meshmoe.mesh.admission.api_keys`), or of one of the callers without a named key.
        chats: The number of its chats that the node keeps.
    """

    caller: _Id
    running: _Count = 0
    waiting: _Count = 0
    requests: _Total = 0
    prompt_tokens: _Total = 0
    completion_tokens: _Total = 0
    chats: _Count = 0


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """The counts of a node's latest callers. Its key is ``usage``.

    Attributes:
        book: Identifies the counts, which last as long as the node's state directory.
        since_s: The Unix time at which they began.
        callers: The counts.
    """

    book: _Id
    since_s: WallClockS
    callers: Annotated[tuple[KeyUsage, ...], Meta(max_length=CALLERS_SHOWN_MAX)]
