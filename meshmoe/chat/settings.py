"""Decides the settings of a request. Each comes from the first of these that has it:

1. the request;
2. the options of the node that the client talks to, such as ``--temperature``;
3. the model's Modelfile;
4. the model's files: generation_config.json, or ``general.sampling`` in GGUF;
5. Ollama's defaults, if the model came from Ollama;
6. the defaults of the request's API.

No setting depends on another, and only the last step depends on the route.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from meshmoe.chat.defaults import Modelfile, RequestDefaults
from meshmoe.chat.fields import GenerationFields
from meshmoe.chat.formats.modelfile import REPEAT_LAST_N_DEFAULT, messages_of, modelfile_in, sampling_of, stops_of

OLLAMA_DEFAULTS = {
    "temperature": 0.8,
    "top_k": 40,
    "top_p": 0.9,
    "repeat_last_n": REPEAT_LAST_N_DEFAULT,
    "max_tokens": -1,
}
"""Where Ollama's defaults differ from OpenAI's. Earlier versions of Ollama also had a ``repeat_penalty`` of 1.1."""

_SAMPLING_FIELDS = (
    "temperature",
    "top_k",
    "top_p",
    "min_p",
    "repetition_penalty",
    "frequency_penalty",
    "presence_penalty",
    "repeat_last_n",
    "seed",
)


class Model(Protocol):
    """A model, loaded or not."""

    @property
    def tokenizer(self) -> Any:
        """Its tokenizer, which has its Modelfile."""

    @property
    def sampling(self) -> Mapping[str, float]:
        """The sampling parameters that its files recommend."""


@dataclass(frozen=True, slots=True)
class Settings:
    """What a request runs with.

    Attributes:
        sampling: Sampling parameters and ``max_tokens``, by the names of their request fields. One that is missing has
            no effect: the temperature is 1, nothing is filtered or penalized, and the seed is random.
        stops: The stop strings.
        system_prompt: For a chat that has none; may be empty.
        is_modelfiles_system: Whether that is from a Modelfile. Only a chat's first message can then replace it.
        messages: The role and the content of each message that begins a chat.
    """

    sampling: Mapping[str, float]
    stops: tuple[str, ...]
    system_prompt: str
    is_modelfiles_system: bool
    messages: tuple[tuple[str, str], ...]


def resolve_settings(
    asked: GenerationFields, node: RequestDefaults, model: Model, api_defaults: Mapping[str, float] | None = None
) -> Settings:
    """Return the settings of a request, in this module's order.

    A request's stop strings replace those of the Modelfile, except the ones that end a turn of its chat format. An
    empty list replaces none, because many clients always send one. A list of only empty strings removes them.

    Raises:
        CheckpointError: The model's Modelfile is invalid.
    """
    modelfile = modelfile_in(model.tokenizer) or Modelfile("", is_ollamas=False)
    fields = {name: getattr(asked, name) for name in _SAMPLING_FIELDS} | {"max_tokens": asked.tokens_max}
    sampling = {
        **(api_defaults or {}),
        **(OLLAMA_DEFAULTS if modelfile.is_ollamas else {}),
        **model.sampling,
        **sampling_of(modelfile),
        **node.sampling,
        **{name: value for name, value in fields.items() if value is not None},
    }
    asked_stops = tuple(filter(None, [asked.stop] if isinstance(asked.stop, str) else asked.stop or ()))
    stops = stops_of(modelfile, model.tokenizer, only_of_format=bool(asked.stop))
    return Settings(
        sampling,
        stops=tuple(dict.fromkeys(asked_stops + stops)),
        system_prompt=node.system_prompt or modelfile.system,
        is_modelfiles_system=not node.system_prompt,
        messages=messages_of(modelfile),
    )
