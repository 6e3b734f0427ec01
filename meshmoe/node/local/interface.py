"""What the API needs of a model, whether the mesh shares it or one node runs it alone."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

from meshmoe.engine.generation import GenerationEvent, GenerationRequest
from meshmoe.model.embedding.description import ModelKind as ModelKind
from meshmoe.node.instance.vision import VisionService


class ServedModel(Protocol):
    """A model that generates text. `meshmoe.node.node.Node` is the mesh's, and `LocalModel` is a local one."""

    @property
    def model_name(self) -> str:
        """The name under which the model is listed. Empty while the node has no model."""

    @property
    def model_aliases(self) -> Sequence[str]:
        """Other names under which it is listed."""

    @property
    def fingerprint(self) -> str:
        """Identifies the software version and the rounding options."""

    @property
    def tokenizer(self) -> Any:
        """The transformers tokenizer."""

    @property
    def vision(self) -> VisionService | None:
        """The service that encodes images."""

    @property
    def vocabulary_size(self) -> int:
        """The number of token ids."""

    @property
    def context_tokens(self) -> int:
        """The most tokens of a prompt and its completion together."""

    @property
    def sampling(self) -> Mapping[str, float]:
        """The model's default sampling parameters."""

    def require_ready(self) -> None:
        """Raise a `MeshmoeError` unless a request would be served now."""

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[AsyncIterator[GenerationEvent]]:
        """Run a generation. Leaving the context early cancels it."""
