"""The format of KV blocks on the wire and on disk. It is the same for every CPU, GPU and operating system.

A block is a series of *records*, one per layer in ascending order. A record is a little-endian header of 32 bytes,
followed by the layer's page exactly as it lies in the KV cache:

====== ===== ==========================================================================
offset bytes field
====== ===== ==========================================================================
0      4     ``MKV1``
4      16    a hash of the model, its arithmetic, the block's name and its kind
20     4     the layer
24     4     the size of the page
28     4     the CRC-32 of the page
====== ===== ==========================================================================

A reader knows what it asked for, so it computes every header itself and compares. Nothing is parsed.
"""

from __future__ import annotations

import hashlib
import struct
import zlib

from meshmoe.engine.kvcache.layout import DIGEST_BYTES, BlockLayout, Pages, layers_in

_MAGIC = b"MKV1"
_HEADER = struct.Struct("<4s16sIII")


class BadRecordError(Exception):
    """A record is damaged, truncated, or belongs to another block or model."""


class RecordFormat:
    """Encodes and checks the records of one model's KV blocks, or of its recurrent states. Thread-safe.

    Attributes:
        salt: Differs between any two formats whose records are not interchangeable.
    """

    def __init__(self, identity: str, layout: BlockLayout, *, state: bool) -> None:
        """``identity`` stands for everything other than the tokens that determines a block's bits."""
        self._layout = layout
        self.salt = _MAGIC + f"{identity} {state} {layout.pages} ".encode()

    def size_bytes(self, layers: int) -> int:
        """Return the size of the records of some layers."""
        return self._layout.size_bytes(layers) + _HEADER.size * layers.bit_count()

    def layers_within(self, layers: int, begin: int, end: int) -> tuple[int, int]:
        """Return which of a block's records overlap a range of its bytes, and the offset of the first of them."""
        found = 0
        first = 0
        at = 0
        for layer in layers_in(layers):
            after = at + _HEADER.size + self._layout.page_bytes(layer)
            if at < end and begin < after:
                first = first if found else at
                found |= 1 << layer
            at = after
        return found, first

    def encode(self, name: bytes, pages: Pages) -> list[bytes | memoryview]:
        """Return the headers and pages of a block, to be concatenated."""
        key = self._key(name)
        return [part for layer in sorted(pages) for part in (_header(key, layer, pages[layer]), pages[layer])]

    def decode(self, name: bytes, layers: int, data: memoryview) -> Pages:
        """Check that ``data`` is exactly the records of these layers of a block, and return views of the pages.

        Raises:
            BadRecordError: It is not.
        """
        if len(data) != self.size_bytes(layers):
            raise BadRecordError(f"it has {len(data)} bytes instead of {self.size_bytes(layers)}")
        key = self._key(name)
        pages: Pages = {}
        at = 0
        for layer in layers_in(layers):
            begin = at + _HEADER.size
            end = begin + self._layout.page_bytes(layer)
            pages[layer] = data[begin:end]
            if data[at:begin] != _header(key, layer, pages[layer]):
                raise BadRecordError(f"layer {layer} is damaged or belongs to another block")
            at = end
        return pages

    def _key(self, name: bytes) -> bytes:
        return hashlib.blake2b(self.salt + name, digest_size=DIGEST_BYTES).digest()


def _header(key: bytes, layer: int, page: memoryview) -> bytes:
    return _HEADER.pack(_MAGIC, key, layer, len(page), zlib.crc32(page))
