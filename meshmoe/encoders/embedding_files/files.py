"""Tells embedding and reranking models from text generators, and opens them in either format."""

from __future__ import annotations

from pathlib import Path

import msgspec

from meshmoe.core.errors import CheckpointError
from meshmoe.encoders.embedding_files.description import EmbeddingModel
from meshmoe.encoders.embedding_files.directory import open_directory
from meshmoe.encoders.embedding_files.gguf import open_gguf
from meshmoe.model.files.local import finish_commit, has_safetensors
from meshmoe.model.gguf.files import GgufFiles, find_gguf, read_metadata
from meshmoe.model.kinds import KIND_NAMES, ModelKind, kind_of_directory, kind_of_metadata


class EncoderSummary(msgspec.Struct):
    """What ``meshmoe show`` prints for an embedding or reranking model.

    Before a download, ``context_tokens`` and ``pooling`` are known only for a GGUF file.
    """

    kind: ModelKind
    family: str
    size_bytes: int
    context_tokens: int | None = None
    pooling: tuple[str, ...] = ()


def kind_of(path: Path) -> ModelKind:
    """Tell what the model in a directory or GGUF file is for. Only its configuration or header is read.

    Raises:
        CheckpointError: A directory has several GGUF models, or shards are missing.
    """
    finish_commit(path)
    if gguf := _gguf_files(path):
        return kind_of_metadata(read_metadata(gguf[0], vocabulary=False))
    return kind_of_directory(path)


def open_embedding_model(path: Path) -> EmbeddingModel:
    """Open an embedding or reranking model in a directory or GGUF file.

    Raises:
        CheckpointError: It is damaged, not supported, or a text generation model.
    """
    if (kind := kind_of(path)) == "generate":
        raise CheckpointError(f"{path} is {KIND_NAMES[kind]}: choose an embedding or reranking model")
    gguf = _gguf_files(path)
    return open_gguf(GgufFiles(gguf)) if gguf else open_directory(path)


def summarize_encoder(path: Path) -> EncoderSummary | None:
    """Describe an embedding or reranking model. Returns None for any other model. Raises `CheckpointError`."""
    if kind_of(path) == "generate":
        return None
    found = open_embedding_model(path)
    return EncoderSummary(found.kind, found.config.model_type, found.size_bytes, found.tokens_max, found.pooling)


def _gguf_files(path: Path) -> tuple[Path, ...]:
    return () if has_safetensors(path) else find_gguf(path)
