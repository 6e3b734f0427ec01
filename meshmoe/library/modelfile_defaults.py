"""The defaults for requests that a model from Ollama brings with it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from meshmoe.chat.defaults import Modelfile, RequestDefaults
from meshmoe.chat.formats.modelfile import (
    apply_template,
    keep_modelfile,
    messages_of,
    modelfile_in,
    sampling_of,
    stops_of,
)
from meshmoe.library.matching import best_match
from meshmoe.model.files.ollama import ollama_models, read_modelfile


def defaults_in(modelfile: Modelfile, tokenizer: Any) -> RequestDefaults:
    """Return a Modelfile's system prompt, sampling, stop strings and messages. Raises `CheckpointError`."""
    stops = stops_of(modelfile, tokenizer)
    return RequestDefaults(modelfile.system, None, sampling_of(modelfile), stops, messages_of(modelfile))


def modelfile_named(name: str, weights: Path) -> Modelfile | None:
    """Return the Modelfile that a name has in Ollama's store, if it is one of the names of these weights. Blocks.

    Raises:
        MeshmoeError: It is damaged, or the name fits several of them.
    """
    if not name or weights.parent.name != "blobs":
        return None
    names = [one for one, blob in ollama_models([weights.parents[1]]).items() if blob.name == weights.name]
    match = best_match(name, [(), names])
    return None if match is None else read_modelfile(match[1], weights)


def add_modelfile(modelfile: Modelfile | None, tokenizer: Any) -> None:
    """Give a model in Ollama's store what a pulled one has in its tokenizer's files. Raises `CheckpointError`."""
    if modelfile is not None:
        keep_modelfile(modelfile, tokenizer)
        apply_template(modelfile, tokenizer)


def pulled_defaults(tokenizer: Any) -> RequestDefaults | None:
    """Return the defaults of a model from Ollama's registry or store, and None for any other model."""
    modelfile = modelfile_in(tokenizer)
    return None if modelfile is None else defaults_in(modelfile, tokenizer)
