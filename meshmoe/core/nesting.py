"""Limits how deeply outside input may nest, and decodes it within that limit.

The decoders' own limits are of no use. They differ between Python versions, and since 3.14 they accept input so deep
that the code which recurses on the result fails instead.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import accumulate, chain
from typing import Any, overload

import msgpack
import msgspec

_msgpack: Any = msgpack  # It ships no types.

DEPTH_MAX = 100
"""The most arrays and objects that may enclose each other. A schema takes two to five for each of its objects.

A higher limit leaves too little room below Python's 1000 frames.
"""

_PIECE_BYTES = 1 << 15
"""JSON is scanned in pieces of this size, which bounds the memory that hostile input can take."""

_MARKS = b'"\\[]{}'
_TO_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_IGNORED = bytes(set(range(256)) - set(b'"[]{}'))

_MSGPACK_ARRAYS = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_MSGPACK_MAPS = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_MSGPACK_OTHERS = bytes(set(range(256)) - _MSGPACK_ARRAYS - _MSGPACK_MAPS)
"""The first bytes of msgpack's arrays, of its maps, and of all other values."""


class NestingError(msgspec.DecodeError, ValueError):
    """Input is nested too deeply. Callers treat it as malformed, and add where it is and what to do."""

    def __init__(self, depth_max: int = DEPTH_MAX) -> None:
        super().__init__(f"it is nested more than {depth_max} levels deep")


def check_json(text: bytes | bytearray | str, *, outer_levels: int = 0) -> None:
    """Raise `NestingError` if JSON text is nested too deeply. It takes linear time, and the text may be malformed.

    Args:
        text: The text. Bytes must be UTF-8.
        outer_levels: The levels that meshmoe itself has put around outside input, which do not count.
    """
    if len(text) <= DEPTH_MAX:
        return
    data = text.encode(errors="replace") if isinstance(text, str) else text
    depths = accumulate(chain.from_iterable(_steps(data)))
    if DEPTH_MAX + outer_levels + 1 in depths:
        raise NestingError


def _steps(data: bytes | bytearray) -> Iterator[memoryview]:
    """Yield for each piece of JSON text how the depth changes: 1 or -1 for the brackets outside strings."""
    open_quote = b""
    open_escape = b""
    for at in range(0, len(data), _PIECE_BYTES):
        piece = data[at : at + _PIECE_BYTES]
        if not any(mark in piece for mark in _MARKS):  # Images and token arrays pass at the speed of memchr.
            open_escape = b""
            continue
        piece = open_quote + open_escape + piece
        if b"\\" in piece:
            piece = piece.replace(b"\\\\", b"").replace(b'\\"', b"")
        # Dropping "" and ][ leaves the greatest depth as it is, and removes most of what real input has.
        parts = piece.translate(_TO_STEPS, _IGNORED).replace(b'""', b"").split(b'"')
        steps = b"".join(parts[::2]).replace(b"\xff\x01", b"")
        open_quote = b'"' if len(parts) % 2 == 0 else b""
        open_escape = b"\\" if piece.endswith(b"\\") else b""
        yield memoryview(steps).cast("b")


@overload
def parse_json(text: bytes | bytearray | str) -> Any: ...
@overload
def parse_json[T](text: bytes | bytearray | str, kind: type[T]) -> T: ...
def parse_json(text: bytes | bytearray | str, kind: Any = Any) -> Any:
    """Decode JSON with msgspec. Raises as that does, or `NestingError`."""
    check_json(text)
    return msgspec.json.decode(text, type=kind)


def parse_lenient_json(text: bytes | str) -> Any:
    """Decode JSON with `json.loads`, which also takes NaN and UTF-16. Raises as that does, or `NestingError`."""
    if isinstance(text, bytes):
        text = text.decode(json.detect_encoding(text), "surrogatepass")
    check_json(text)
    return json.loads(text)


def check_msgpack(data: bytes | bytearray) -> None:
    """Raise `NestingError` if msgpack is nested too deeply. msgspec recurses even into the fields that it skips."""
    if len(data.translate(None, _MSGPACK_OTHERS)) <= DEPTH_MAX:
        return
    unpacker = _msgpack.Unpacker(max_buffer_size=len(data))
    unpacker.feed(data)
    unread = [1]  # the number of items at each open level
    with suppress(IndexError, ValueError, _msgpack.OutOfData):  # The decoder reports malformed data.
        while 0 < len(unread) <= DEPTH_MAX + 1:
            if not unread[-1]:
                unread.pop()
                continue
            unread[-1] -= 1
            first = data[unpacker.tell()]
            if first in _MSGPACK_ARRAYS:
                unread.append(unpacker.read_array_header())
            elif first in _MSGPACK_MAPS:
                unread.append(2 * unpacker.read_map_header())
            else:
                unpacker.skip()
    if len(unread) > DEPTH_MAX + 1:
        raise NestingError


def check_value(value: Any) -> None:
    """Raise `NestingError` if the lists and dicts of a decoded value are nested too deeply."""
    check_tree(_containers_in([value]), _containers_in)


def _containers_in(container: list[Any] | dict[Any, Any]) -> list[Any]:
    """Return the lists and dicts that are directly inside a list or dict."""
    items = container.values() if isinstance(container, dict) else container
    return [item for item in items if isinstance(item, list | dict)]


def check_tree[Node](roots: list[Node], children_of: Callable[[Node], Iterable[Node]]) -> None:
    """Raise `NestingError` if trees have too many levels. The roots are the first."""
    level = roots
    for _ in range(DEPTH_MAX):
        if not level:
            return
        level = [child for node in level for child in children_of(node)]
    if level:
        raise NestingError
