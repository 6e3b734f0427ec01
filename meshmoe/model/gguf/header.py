"""Parses the header of a GGUF file. This module does not import torch.

The gguf library takes seconds for a vocabulary of 150,000 tokens.
"""

from __future__ import annotations

import os
import re
import struct
from typing import Any, BinaryIO

from meshmoe.core.nesting import DEPTH_MAX, NestingError

_SCALARS = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}
_STRING = 8
_ARRAY = 9

_OTHER_SPELLINGS = {"glm5next": "glm5-next"}
"""Architectures whose files were published before llama.cpp chose their name, and differ only in that."""

_VOCABULARY = frozenset(f"tokenizer.ggml.{name}" for name in ("tokens", "merges", "scores", "token_type"))
"""The lists that are nearly all of a header. Only generating the tokenizer's files needs them."""

_CHUNK_BYTES = 1 << 20


class Header:
    """Reads a GGUF header sequentially. Raises ValueError or struct.error if it is invalid."""

    def __init__(self, file: BinaryIO, size_bytes: int) -> None:
        self._file = file
        self._size_bytes = size_bytes
        if file.read(4) != b"GGUF":
            raise ValueError("it does not begin with GGUF")
        (version,) = self._take("I")
        if version not in (2, 3):
            raise ValueError(f"version {version if version < 1 << 16 else 'for big-endian machines'} is not known")
        self.tensor_count, self._entry_count = self._take("QQ")

    def metadata(self, *, vocabulary: bool = True) -> dict[str, Any]:
        """Read the metadata, with the architecture spelled as llama.cpp spells it.

        Without ``vocabulary``, the lists of tokens, merges, scores and token types are left out. The file must then be
        seekable.
        """
        entries = {}
        for _ in range(self._entry_count):
            key = self._text()
            (kind,) = self._take("I")
            if vocabulary or key not in _VOCABULARY or kind != _ARRAY:
                entries[key] = self._value(kind)
            else:
                self._skip_list()
        stated = str(entries.get("general.architecture"))
        if (usual := _OTHER_SPELLINGS.get(stated)) is None:
            return entries
        renamed = {re.sub(rf"\A{stated}\.", f"{usual}.", key): value for key, value in entries.items()}
        return renamed | {"general.architecture": usual}

    def tensor(self) -> tuple[str, int, tuple[int, ...], int]:
        """Read a tensor's name, ggml type number, shape (slowest axis first) and offset in bytes."""
        name = self._text()
        (axes,) = self._take("I")
        shape = self._take(f"{axes}Q") if axes <= 8 else ()
        kind, offset_bytes = self._take("IQ")
        return name, kind, tuple(reversed(shape)), offset_bytes

    def _take(self, layout: str) -> tuple[Any, ...]:
        layout = "<" + layout
        return struct.unpack(layout, self._file.read(struct.calcsize(layout)))

    def _text(self) -> str:
        return self._texts(1)[0]

    def _value(self, kind: int, depth: int = 0) -> Any:
        """Read a value that lies inside ``depth`` lists."""
        if kind == _STRING:
            return self._text()
        if kind != _ARRAY:
            return self._take(_SCALARS[kind])[0]
        if depth == DEPTH_MAX:
            raise NestingError
        return self._items(*self._list_head(), depth + 1)

    def _list_head(self) -> tuple[int, int]:
        """Read the type and the number of a list's items."""
        kind, count = self._take("IQ")
        if count > self._size_bytes:
            raise ValueError("a list is longer than the file")
        return kind, count

    def _skip_list(self) -> None:
        kind, count = self._list_head()
        if kind in _SCALARS:
            self._file.seek(count * struct.calcsize(f"<{_SCALARS[kind]}"), os.SEEK_CUR)
        elif kind == _STRING:
            self._skip_texts(count)
        else:
            self._items(kind, count, 1)

    def _skip_texts(self, count: int) -> None:
        """Pass over strings, each of which follows its length."""
        unpack = struct.Struct("<Q").unpack_from
        while count:
            chunk = self._file.read(_CHUNK_BYTES)
            last = max(0, len(chunk) - 8)  # at the file's end, `unpack` raises
            at = 0
            size_bytes = 0
            while count and at <= last:
                (size_bytes,) = unpack(chunk, at)
                at += 8 + size_bytes
                count -= 1
            if size_bytes > self._size_bytes:
                raise ValueError("a string is longer than the file")
            self._file.seek(at - len(chunk), os.SEEK_CUR)

    def _items(self, kind: int, count: int, depth: int) -> list[Any]:
        if kind in _SCALARS:
            return list(self._take(f"{count}{_SCALARS[kind]}"))
        if kind == _STRING:
            return self._texts(count)
        return [self._value(kind, depth) for _ in range(count)]

    def _texts(self, count: int) -> list[str]:
        """Read strings in one tight loop, because a vocabulary and its merges have up to a million."""
        read = self._file.read
        unpack = struct.Struct("<Q").unpack
        texts = []
        for _ in range(count):
            (size_bytes,) = unpack(read(8))
            if size_bytes > self._size_bytes:
                raise ValueError("a string is longer than the file")
            texts.append(read(size_bytes).decode("utf-8", "replace"))
        return texts
