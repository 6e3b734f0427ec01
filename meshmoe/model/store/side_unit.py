"""Units that a model's manifest does not cover: the vision encoder and the multi-token prediction (MTP) layer.

Each travels as one safetensors file, which is generated while it is read, and has a digest of its own. The file's last
tensor is that digest, computed over all bytes before it. This copy detects damage. To detect other weights, a node
compares it with the digest that the mesh has announced.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable, Mapping
from functools import cached_property
from pathlib import Path

from meshmoe.core.errors import WireError
from meshmoe.core.system import system
from meshmoe.model.formats.tensors import (
    BLOCKS,
    DTYPES,
    TensorFiles,
    TensorSpec,
    aligned_buffer,
    bytes_of,
    file_bytes,
    read_range,
)
from meshmoe.model.store.unit_names import DIGEST_BYTES, new_digest

SIDE_UNIT_BYTES_MAX = 16 << 30

_DIGEST = "digest"
_CHUNK_BYTES = 4 << 20


class SideUnit:
    """A virtual safetensors file with some of a checkpoint's tensors and some small files.

    The format lacks GGUF's quantized dtypes, so such a tensor is stored as bytes, under the key ``KEY:DTYPE``.
    """

    def __init__(self, small: Mapping[str, bytes], files: TensorFiles, keys: Iterable[str]) -> None:
        """Lay out the file without reading any weights. The ``small`` files, by name, become byte tensors."""
        self._files = files
        self._small = dict(small)
        specs = {key: files.tensors[key] for key in sorted(keys)}
        specs |= {name: TensorSpec("U8", (len(content),)) for name, content in self._small.items()}
        header = {}
        at = 0
        for key, spec in (specs | {_DIGEST: TensorSpec("U8", (DIGEST_BYTES,))}).items():
            offsets = [at, at + spec.size_bytes]
            name, dtype = (key, spec.dtype) if spec.dtype in DTYPES else (f"{key}:{spec.dtype}", "U8")
            header[name] = {"dtype": dtype, "shape": spec.torch_shape, "data_offsets": offsets}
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
        """The unit's digest. The first access reads all of its weights."""
        state = new_digest()
        for offset_bytes in range(0, self.size_bytes - DIGEST_BYTES, _CHUNK_BYTES):
            state.update(self._read(offset_bytes, _CHUNK_BYTES))
        return state.digest()

    def _read(self, offset_bytes: int, length_bytes: int) -> bytearray:
        found = bytearray()
        begin = 0
        for key, size_bytes in self._parts:
            first = max(0, offset_bytes - begin)
            last = min(size_bytes, offset_bytes + length_bytes - begin)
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


def verify_side_unit(file: Path, expected: str, what: str) -> bytes:
    """Check a received `SideUnit` against its own digest and the ``expected`` one, unless empty. Returns the digest.

    Raises:
        WireError: The file is damaged or has other weights. It has been deleted. The message begins with ``what``.
        CheckpointError: It cannot be read.
    """
    state = new_digest()
    size_bytes = file_bytes(file) - DIGEST_BYTES
    for offset_bytes in range(0, size_bytes, _CHUNK_BYTES):
        state.update(read_range(file, offset_bytes, min(_CHUNK_BYTES, size_bytes - offset_bytes)))
    if size_bytes <= 0 or read_range(file, size_bytes, DIGEST_BYTES) != state.digest():
        problem = "is damaged"
    elif expected not in ("", state.hexdigest()):
        problem = f"has the digest {state.hexdigest()[:12]} instead of the mesh's {expected[:12]}"
    else:
        return state.digest()
    system.remove(file)
    raise WireError(f"{what} from a peer {problem}, and was deleted")


def open_side_unit(file: Path) -> TensorFiles:
    """Open the tensors of a verified `SideUnit`, with their original keys and dtypes."""
    files = TensorFiles.of_file(file)
    del files.places[_DIGEST]
    for stored in [key for key in files.places if ":" in key]:
        key, _, dtype = stored.partition(":")
        place = files.places.pop(stored)
        numbers, block_bytes = BLOCKS[dtype]
        shape = place.spec.shape
        files.places[key] = place._replace(spec=TensorSpec(dtype, (*shape[:-1], shape[-1] // block_bytes * numbers)))
    return files
