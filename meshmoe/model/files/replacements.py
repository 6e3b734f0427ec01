"""Names the download on Hugging Face that can replace a file of Ollama's. This module does not import torch."""

from __future__ import annotations

import re
from pathlib import Path

from meshmoe.model.files.ollama import ollama_models

_SIZES = {
    "gemma4": ("unsloth/gemma-4-{}-it-GGUF", ("E4B", "E2B", "26B-A4B", "31B")),
    "glm-4.7-flash": ("unsloth/GLM-4.7-Flash-GGUF", ("",)),
    "gpt-oss": ("ggml-org/gpt-oss-{}-GGUF", ("20b", "120b")),
    "qwen3-next": ("unsloth/Qwen3-Next-{}-Thinking-GGUF", ("80B-A3B",)),
    "qwen3-vl": ("unsloth/Qwen3-VL-{}-Thinking-GGUF", ("8B", "2B", "4B", "32B", "30B-A3B", "235B-A22B")),
    "qwen3.5": ("unsloth/Qwen3.5-{}-GGUF", ("9B", "0.8B", "2B", "4B", "27B", "35B-A3B", "122B-A10B")),
    "qwen3.6": ("unsloth/Qwen3.6-{}-GGUF", ("35B-A3B", "27B")),
    "qwen3.8": ("unsloth/Qwen3.8-{}-GGUF", ("27B",)),
}
"""By the model's name in Ollama's library: the repositories' name, and their sizes. The first size is ``latest``."""

_MODELS = "|".join(map(re.escape, _SIZES))
_NAME = re.compile(rf"({_MODELS})(?:[:-]latest|[:-](e?[\d.]+b))?(?:[:-](?:a\d+b|it|thinking|i?q\d\w*|(?:bf|fp)16))*")
"""Matches ``MODEL:TAG`` and ``MODEL-TAG``, unless the tag names a variant that was trained separately."""


def replacement_of(name: str) -> str:
    """Return the repository with the same model and size as a name in Ollama's library, or an empty string."""
    found = _NAME.fullmatch(name.lower())
    if found is None:
        return ""
    repository, sizes = _SIZES[found[1]]
    fitting = [size for size in sizes if not size or found[2] in (None, size.lower().partition("-")[0])]
    return repository.format(fitting[0]) if fitting else ""


def replacement_for(path: Path) -> str:
    """Return `replacement_of` a file in Ollama's store, or of one from its registry, which is named after its model."""
    names = [path.name.removesuffix(".gguf")]
    if path.parent.name == "blobs":
        names = [name for name, blob in ollama_models([path.parent.parent]).items() if blob == path]
    return next(filter(None, map(replacement_of, names)), "")
