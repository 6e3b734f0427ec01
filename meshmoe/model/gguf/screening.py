"""Tells from its header whether a file of Ollama's can be served. This module does not import torch."""

from __future__ import annotations

import struct
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from meshmoe.core.errors import CheckpointError
from meshmoe.model.gguf import ollama
from meshmoe.model.gguf.config import config_of
from meshmoe.model.gguf.header import Header
from meshmoe.model.gguf.metadata import Metadata


class _Tensor(NamedTuple):
    """What `config_of` needs of a tensor. The dtype only selects that of the activations."""

    shape: tuple[int, ...]
    dtype: str = "F32"


def is_servable(path: Path) -> bool:
    """Return False if a GGUF file is cut off, or its family or settings are not supported.

    This takes a tenth of a second for each new file. Opening one that passes may still find an unknown tensor.
    """
    try:
        return _is_servable(path, path.stat().st_size)
    except OSError:
        return False


@lru_cache(maxsize=256)
def _is_servable(path: Path, size_bytes: int) -> bool:
    try:
        with path.open("rb") as file:
            header = Header(file, size_bytes)
            metadata = header.metadata(vocabulary=False)
            tensors = [header.tensor() for _ in range(header.tensor_count)]
            is_whole = file.tell() + max(offset_bytes for *_, offset_bytes in tensors) < size_bytes
        architecture = metadata["general.architecture"]
        if "bert" not in architecture and f"{architecture}.pooling_type" not in metadata:
            _check_generator(metadata, {name: shape for name, _, shape, _ in tensors}, str(path))
    except (CheckpointError, struct.error, LookupError, TypeError, ValueError, ArithmeticError):
        return False
    return is_whole


def _check_generator(metadata: dict[str, Any], shapes: ollama.Shapes, origin: str) -> None:
    if ollama.is_ollama_file(metadata, shapes):
        metadata = ollama.corrected_architecture(ollama.translate_metadata(metadata, origin, shapes), shapes)
        shapes = {new: shape for name, shape in shapes.items() if (new := ollama.tensor_name(name, metadata))}
    tensors: dict[str, Any] = {name: _Tensor(shape) for name, shape in shapes.items()}
    config_of(Metadata(metadata, tensors), origin)
