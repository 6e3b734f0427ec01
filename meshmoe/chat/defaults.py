"""What is filled in where a request says nothing: a node's defaults, and the Modelfile of an Ollama model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class RequestDefaults:
    """What a node fills in where a request says nothing.

    Attributes:
        system_prompt: For chats without a system message; empty for none.
        reasoning: ``off``, ``on`` or a level of effort; None for the model's own default.
        sampling: Sampling parameters by the names of their request fields. They replace those that a model recommends.
    """

    system_prompt: str = ""
    reasoning: str | None = None
    sampling: Mapping[str, float] = field(default_factory=dict)


class Modelfile(NamedTuple):
    """The layers of a model other than its weights. Each is empty if the model lacks it.

    Attributes:
        name: The model's name.
        family: The architecture of its GGUF file.
        renderer: The name of the code in Ollama that formats its chats.
        template: The Go template that does so otherwise.
        system: The default system prompt.
        parameters: The default options, as a JSON object.
        messages: The messages that begin every chat, as a JSON array.
        is_ollamas: Whether the weights came from Ollama, whose defaults then apply.
        is_template_chosen: Whether a user has set the template, so that no other may stand in for it.
    """

    name: str
    family: str = ""
    renderer: str = ""
    template: str = ""
    system: str = ""
    parameters: str = ""
    messages: str = ""
    is_ollamas: bool = True
    is_template_chosen: bool = False
