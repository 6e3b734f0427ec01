"""Locates the tensors in a ``pytorch_model.bin``, the only format in which some embedding models are published."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.model.formats.tensors import DTYPE_CODES, TensorFiles, TensorPlace, TensorSpec, file_bytes


class PickledFiles(TensorFiles):
    """The tensors of one file in torch's zip format. torch's restricted unpickler reads it, so no code in it runs."""

    def __init__(self, path: Path) -> None:
        """Read the file's table of contents. Raises `CheckpointError`."""
        self.paths = (path,)
        self._open(self.paths, _scan)


def _scan(path: Path, descriptor: int) -> Iterator[tuple[str, TensorPlace]]:
    try:
        for key, tensor in torch.load(path, map_location="meta", weights_only=True).items():
            begin = tensor.untyped_storage()._checkpoint_offset + tensor.storage_offset() * tensor.element_size()
            spec = TensorSpec(DTYPE_CODES[tensor.dtype], tuple(tensor.shape))
            if key.endswith("position_ids"):  # a broadcast view that transformers rebuilds
                continue
            if not tensor.is_contiguous() or begin + spec.size_bytes > file_bytes(path):
                raise ValueError(key)
            yield key, TensorPlace(path, begin, spec)
    except Exception as error:  # torch raises many kinds, with advice to turn its protection off
        raise CheckpointError(
            f"{path} is damaged, older than torch 1.6, or holds more than plain tensors: download it again, or use the "
            "model's safetensors or GGUF version"
        ) from error
