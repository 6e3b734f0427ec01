"""An image as a part of a prompt."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Mapping
from hashlib import sha256

import torch
from torch import Tensor

BLIND = "this model reads text"


class PreparedImage:
    """A preprocessed image, ready for the vision encoder.

    Attributes:
        digest: SHA-256 of the encoder's digest, the scaling and the image file. It keys the caches, so they never
            return what another encoder computed.
        text: The image's placeholder in a prompt.
        row_count: The number of embedding rows that the image takes.
        grid: int64 ``[1, 3]``: frames, patch rows and patch columns, for families that derive positions from them.
        rows: The encoder's output, ``[n, H]``, or None until it is computed. DeepStack features, which are added after
            the first layers, are concatenated along the second axis.
        inputs: The image processor's output, about 50 MB for a screenshot. It may be emptied at any time to save
            memory, because `VisionEncoder.read` can compute it again from ``file``.
        file: The image file, until ``rows`` are computed.
        rows_digest: Identifies the image together with its ``rows``, whose last bits can differ between machines in
            torch. It names the image's KV blocks, so it outlives the rows. It is empty until they are first computed.
    """

    def __init__(
        self, digest: bytes, text: str, row_count: int, inputs: Mapping[str, Tensor], file: bytes = b""
    ) -> None:
        self.file = file
        self.digest = digest
        self.text = text
        self.row_count = row_count
        self.inputs = inputs
        self.grid = inputs.get("image_grid_thw")
        self.rows: Tensor | None = None
        self.rows_digest = b""

    def complete(self, rows: Tensor) -> None:
        """Keep the encoder's output, and free what it was computed from."""
        if not self.rows_digest:
            checksum = zlib.crc32(rows.contiguous().view(torch.uint8).numpy().data)
            self.rows_digest = sha256(self.digest + checksum.to_bytes(4, "little")).digest()
        self.rows = rows
        self.inputs = {}
        self.file = b""

    def emptied(self, file: bytes = b"") -> PreparedImage:
        """Return a copy without its tensors, which can be encoded only if it is given its ``file`` again."""
        empty = copy.copy(self)
        empty.rows = None
        empty.inputs = {}
        empty.file = file
        return empty

    @property
    def size_bytes(self) -> int:
        """The memory that it occupies."""
        inputs_bytes = sum(one.nbytes for one in self.inputs.values())
        return len(self.file) + len(self.text) + inputs_bytes + (0 if self.rows is None else self.rows.nbytes)
