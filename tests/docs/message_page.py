"""Writes docs/messages.md from the message types: ``python -m tests.docs.message_page``."""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path

from meshmoe.transport.codec import CODEC
from meshmoe.transport.messages import PROTOCOL_VERSION

PAGE = Path(__file__).parents[2] / "docs" / "messages.md"

HEAD = f"""# Message index

A message of [protocol](protocol.md) version {PROTOCOL_VERSION} is one msgpack map with the tag `t`, the version `v`
and the fields of its type. The type's definition and docstrings are the reference for each field and its limits. Nested
structures that are declared `array_like` are encoded as arrays of their fields in order, and the others as maps.

`python -m tests.docs.message_page` generates this index of tags and types.

| module | messages |
|---|---|
"""


def page() -> str:
    """Return the whole page."""
    by_module: dict[str, list[str]] = defaultdict(list)
    for message_type in CODEC.message_types:
        by_module[message_type.__module__].append(f"`{message_type.__struct_config__.tag}` {message_type.__name__}")
    return HEAD + "".join(f"| `{module}` | {', '.join(messages)} |\n" for module, messages in by_module.items())


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    sys.stdout.write(f"{PAGE}\n")
