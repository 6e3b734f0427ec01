"""The gossip entry with which a node reports what each API key uses."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.mesh.admission.api_keys import KeyName

KEYS_SHOWN_MAX = 48
"""The most keys in an entry. So many fit even with the longest names."""

type _Requests = Annotated[int, Meta(ge=0, lt=1 << 32)]
type _Total = Annotated[int, Meta(ge=0, lt=1 << 53)]


class KeyUsage(msgspec.Struct, array_like=True):
    """One key's counts on one node. `meshmoe.status.usage.KeyUsageStatus` describes the fields."""

    name: KeyName
    running: _Requests = 0
    waiting: _Requests = 0
    requests: _Total = 0
    prompt_tokens: _Total = 0
    completion_tokens: _Total = 0


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """The counts of the keys that use a node most. Its key is ``usage``."""

    keys: Annotated[tuple[KeyUsage, ...], Meta(max_length=KEYS_SHOWN_MAX)]
