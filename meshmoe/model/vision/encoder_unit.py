"""The tower as nodes give it to each other: one safetensors file, made while it is read.

The manifest does not know it, so that a model has one name whether somebody has asked it about pictures or not. Its
last tensor is the digest of all bytes before that.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path

from meshmoe.core.errors import CheckpointError, WireError
from meshmoe.core.files import write_whole
from meshmoe.model.formats.tensors import SINGLE_FILE, TensorFiles, TensorSpec, aligned_buffer, bytes_of, read_range
from meshmoe.model.store.unit_names import DIGEST_BYTES, MODEL_FILES, PROCESSOR_FILES, new_digest

ENCODER_BYTES_MAX = 16 << 30

ENCODER_KEY = re.compile(r"(?:^|\.)(?:visual|vision_\w+|connector|multi_modal_projector|embed_vision)\.")
"""In keys of tensors."""

_DIGEST = "digest"
_CHUNK_BYTES = 4 << 20


def processor_files(directory: Path) -> list[Path]:
    """Those that a model has."""
    return [path for name in PROCESSOR_FILES if (path := directory / name).is_file()]


class EncoderUnit:
    """Bytes of a file that is nowhere.

    Attributes:
        size_bytes: Of the file.
    """

    def __init__(self, small: Iterable[Path], files: TensorFiles, keys: Iterable[str]) -> None:
        """Describe it.

        Args:
            small: Files that belong to it, too; they become tensors of bytes.
            files: Have the tensors.
            keys: Of the tower.
        """
        self._files, self._small = files, {path.name: path.read_bytes() for path in small}
        specs = {key: files.tensors[key] for key in sorted(keys)}
        specs |= {name: TensorSpec("U8", (len(content),)) for name, content in self._small.items()}
        header, at = {}, 0
        for key, spec in (specs | {_DIGEST: TensorSpec("U8", (DIGEST_BYTES,))}).items():
            offsets = [at, at + spec.size_bytes]
            header[key] = {"dtype": spec.dtype, "shape": spec.shape, "data_offsets": offsets}
            at = offsets[1]
        head = json.dumps(header).encode()
        head += b" " * (-len(head) % 8)
        self._head = struct.pack("<Q", len(head)) + head
        self._parts = [("", len(self._head)), *((key, spec.size_bytes) for key, spec in specs.items())]
        self.size_bytes = len(self._head) + at

    def read(self, offset_bytes: int, length_bytes: int) -> memoryview:
        """A part of it, shorter at its end. Raises `CheckpointError` if the model's files cannot be read."""
        found = self._read(offset_bytes, length_bytes)
        rest = offset_bytes + length_bytes - (self.size_bytes - DIGEST_BYTES)
        if rest > 0:
            found += self._digest[max(0, rest - length_bytes) : rest]
        return memoryview(found)

    @cached_property
    def _digest(self) -> bytes:
        state = new_digest()
        for offset_bytes in range(0, self.size_bytes - DIGEST_BYTES, _CHUNK_BYTES):
            state.update(self._read(offset_bytes, _CHUNK_BYTES))
        return state.digest()

    def _read(self, offset_bytes: int, length_bytes: int) -> bytearray:
        found, begin = bytearray(), 0
        for key, size_bytes in self._parts:
            first, last = max(0, offset_bytes - begin), min(size_bytes, offset_bytes + length_bytes - begin)
            begin += size_bytes
            if first >= last:
                continue
            if key in self._small or not key:
                found += self._small.get(key, self._head)[first:last]
            else:
                out = bytes_of(aligned_buffer(last - first))
                self._files.read_into(key, first, out)
                found += out
        return found


def unpack_encoder(received: Path, directory: Path) -> None:
    """Make a model's directory of a file that a peer has given, with which nothing but the tower can be loaded.

    Args:
        received: That file, which is moved.
        directory: Of the store; has the model's small files.

    Raises:
        WireError: The file is damaged, and deleted.
        CheckpointError: It cannot be read or written.
    """
    state, size_bytes = new_digest(), received.stat().st_size - DIGEST_BYTES
    for offset_bytes in range(0, size_bytes, _CHUNK_BYTES):
        state.update(read_range(received, offset_bytes, min(_CHUNK_BYTES, size_bytes - offset_bytes)))
    if size_bytes <= 0 or read_range(received, size_bytes, DIGEST_BYTES) != state.digest():
        received.unlink()
        raise WireError("what sees pictures has arrived damaged, and was deleted")
    place = received.parent
    try:
        for name in MODEL_FILES:
            if (directory / name).is_file():
                (place / name).unlink(missing_ok=True)
                (place / name).symlink_to(directory / name)
        received.rename(place / SINGLE_FILE)
        files = TensorFiles(place)
        for name in PROCESSOR_FILES:
            if name in files.tensors:
                content = bytes_of(aligned_buffer(files.tensors[name].size_bytes))
                files.read_into(name, 0, content)
                write_whole(place / name, bytes(content))
    except OSError as error:
        raise CheckpointError(f"{place} cannot be written: {error.strerror}") from error
