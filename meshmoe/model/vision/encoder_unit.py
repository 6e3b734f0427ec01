"""The vision encoder as nodes transfer it: one safetensors file, generated while it is read.

The manifest does not cover the encoder, so it has a digest of its own. A node receives that digest when it joins
(`Welcome.encoder_digest`), stores it, and checks the encoder against it on arrival and before every load. The file's
last tensor repeats the digest, which is computed over all bytes before it. That copy only detects damage, and is all
there is to check if the node joined through one that reports no digest.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from meshmoe.core.errors import CheckpointError, WireError
from meshmoe.core.files import write_whole
from meshmoe.core.system import system
from meshmoe.model.formats.tensors import (
    SINGLE_FILE,
    TensorFiles,
    TensorSpec,
    aligned_buffer,
    bytes_of,
    file_bytes,
    read_range,
)
from meshmoe.model.store.unit_names import DIGEST_BYTES, MODEL_FILES, PROCESSOR_FILES, new_digest

ENCODER_BYTES_MAX = 16 << 30

ENCODER_KEY = re.compile(r"(?:^|\.)(?:visual|vision_\w+|connector|multi_modal_projector|embed_vision)\.")
"""Matches the keys of the encoder's tensors."""

ENCODER = "tower"
"""The encoder's directory in a store."""

_DIGEST_FILE = "digest"
"""In that directory: the digest that the encoder must have, in hex."""

_DIGEST = "digest"
_CHUNK_BYTES = 4 << 20


def processor_files(directory: Path) -> list[Path]:
    """Return the image processor's files that exist in a model directory."""
    return [path for name in PROCESSOR_FILES if (path := directory / name).is_file()]


class EncoderUnit:
    """A virtual safetensors file with a checkpoint's vision encoder and its processor's files.

    Attributes:
        size_bytes: The file's size.
    """

    def __init__(self, small: Iterable[Path], files: TensorFiles, keys: Iterable[str]) -> None:
        """Lay out the file without reading any weights.

        Args:
            small: The processor's files, which become byte tensors.
            files: The checkpoint's tensors.
            keys: The keys of the encoder's tensors.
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
        """Read a range, which is cut off at the end of the file. Raises `CheckpointError` if reading fails."""
        found = self._read(offset_bytes, length_bytes)
        rest = offset_bytes + length_bytes - (self.size_bytes - DIGEST_BYTES)
        if rest > 0:
            found += self.digest[max(0, rest - length_bytes) : rest]
        return memoryview(found)

    @cached_property
    def digest(self) -> bytes:
        """The encoder's digest. The first access reads all of its weights."""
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


def expected_digest(place: Path) -> str:
    """Return the digest that the encoder in a store's `ENCODER` directory must have. Empty if none is stored."""
    with suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{40}", digest := (place / _DIGEST_FILE).read_text("ascii")):
            return digest
    return ""


def expect_digest(place: Path, digest: str) -> None:
    """Store the digest that the encoder must have. Raises as `write_whole`."""
    if digest != expected_digest(place):
        write_whole(place / _DIGEST_FILE, digest.encode())


def verify_encoder(file: Path) -> bytes:
    """Check a file in a store's `ENCODER` directory against the expected digest and its own. Returns the digest.

    Raises:
        WireError: The file is damaged or is another encoder. It has been deleted.
        CheckpointError: It cannot be read.
    """
    state, size_bytes = new_digest(), file_bytes(file) - DIGEST_BYTES
    for offset_bytes in range(0, size_bytes, _CHUNK_BYTES):
        state.update(read_range(file, offset_bytes, min(_CHUNK_BYTES, size_bytes - offset_bytes)))
    expected = expected_digest(file.parent)
    if size_bytes <= 0 or read_range(file, size_bytes, DIGEST_BYTES) != state.digest():
        problem = "is damaged"
    elif expected not in ("", state.hexdigest()):
        problem = f"has the digest {state.hexdigest()[:12]} instead of the mesh's {expected[:12]}"
    else:
        return state.digest()
    system.remove(file)
    raise WireError(f"the vision encoder from a peer {problem}, and was deleted")


def unpack_encoder(received: Path, directory: Path) -> bytes:
    """Verify an encoder from a peer, and turn its directory into one that `VisionEncoder` can load.

    Args:
        received: The file, in the store's `ENCODER` directory. It is renamed to ``model.safetensors``.
        directory: The store, which has the model's configuration and tokenizer.

    Returns:
        The encoder's digest.

    Raises:
        WireError: See `verify_encoder`.
        CheckpointError: The files cannot be read or written.
    """
    digest, place = verify_encoder(received), received.parent
    try:
        for name in MODEL_FILES:
            if (directory / name).is_file():
                (place / name).unlink(missing_ok=True)
                system.link_file(place / name, (directory / name).absolute())
        system.replace(received, place / SINGLE_FILE)
        files = TensorFiles(place)
        for name in PROCESSOR_FILES:
            (place / name).unlink(missing_ok=True)
            if name in files.tensors:
                content = bytes_of(aligned_buffer(files.tensors[name].size_bytes))
                files.read_into(name, 0, content)
                write_whole(place / name, bytes(content))
    except OSError as error:
        raise CheckpointError(f"{place} cannot be written: {error.strerror}") from error
    return digest
