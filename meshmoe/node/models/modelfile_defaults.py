"""The defaults for requests that a model from Ollama brings with it."""

from __future__ import annotations

from typing import Any

from meshmoe.model.chat_formats.modelfile import messages_of, modelfile_in, sampling_of, stops_of
from meshmoe.model.hub.ollama import Modelfile
from meshmoe.node.settings import RequestDefaults


def defaults_in(modelfile: Modelfile, tokenizer: Any) -> RequestDefaults:
    """Return a Modelfile's system prompt, sampling, stop strings and messages. Raises `CheckpointError`."""
    stops = stops_of(modelfile, tokenizer)
    return RequestDefaults(modelfile.system, None, sampling_of(modelfile), stops, messages_of(modelfile))


def pulled_defaults(tokenizer: Any) -> RequestDefaults | None:
    """Return the defaults of a model that was pulled from Ollama's registry, and None for any other model."""
    modelfile = modelfile_in(tokenizer)
    return None if modelfile is None else defaults_in(modelfile, tokenizer)
