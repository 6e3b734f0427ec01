"""Tells text generators from embedding and reranking models, by their configuration or header alone."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from transformers.models.auto.modeling_auto import MODEL_FOR_MASKED_LM_MAPPING_NAMES

from meshmoe.core.errors import CheckpointError, brief
from meshmoe.core.files import decode_text
from meshmoe.core.nesting import parse_json

type ModelKind = Literal["generate", "embed", "rerank"]

KIND_NAMES: dict[ModelKind, str] = {
    "generate": "a text generation model",
    "embed": "an embedding model",
    "rerank": "a reranking model",
}

ROUTES: dict[ModelKind, str] = {"embed": "/v1/embeddings", "rerank": "/v1/rerank"}

type Pooling = Literal["cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean", "lasttoken"]
"""How the hidden states of an input's tokens become one vector. The names are those of sentence-transformers."""


MODULES_FILE = "modules.json"


class ModuleStep(msgspec.Struct):
    """An entry of sentence-transformers' ``modules.json``."""

    type: str
    path: Annotated[str, msgspec.Meta(pattern=r"^[\w-]*$")] = ""

    @property
    def kind(self) -> str:
        """The name of its class, without the package if that is sentence-transformers."""
        library, _, name = self.type.rpartition(".")
        return name if library.startswith("sentence_transformers.") else self.type


class BriefConfig(msgspec.Struct):
    """The fields of ``config.json`` that say what a model is for."""

    model_type: str = ""
    architectures: list[str] | None = None


def kind_of_directory(directory: Path) -> ModelKind:
    """Tell what a checkpoint is for. With an unreadable configuration it counts as a generator, and fails to load."""
    try:
        config = read_json(directory / "config.json", BriefConfig, BriefConfig())
    except CheckpointError:
        return "generate"
    classes = config.architectures or []
    if any(name.endswith("ForSequenceClassification") for name in classes):
        return "rerank"
    try:
        steps = [step.kind for step in read_json(directory / MODULES_FILE, list[ModuleStep], [])]
    except CheckpointError:
        return "embed"
    if "LogitScore" in steps:
        return "rerank"
    generates = any(name.endswith(("CausalLM", "LMHeadModel", "Generation")) for name in classes)
    return "embed" if "Pooling" in steps or (is_masked_model(config.model_type) and not generates) else "generate"


def is_masked_model(model_type: str) -> bool:
    """Return whether a family is trained as a masked language model, like BERT."""
    return model_type in MODEL_FOR_MASKED_LM_MAPPING_NAMES


def read_json[T](path: Path, kind: type[T], default: T | None = None) -> T:
    """Parse a JSON file. Returns ``default``, if there is one, for a file that does not exist."""
    if default is not None and not path.is_file():
        return default
    try:
        return parse_json(decode_text(path.read_bytes()), kind)
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, msgspec.MsgspecError) as error:
        raise CheckpointError(f"{path} cannot be used ({brief(error)}); download it again") from error


GGUF_POOLING: dict[int, Pooling] = {1: "mean", 2: "cls", 3: "lasttoken"}
_RANK = 4
"""Values of ``pooling_type``."""


def kind_of_metadata(entries: Mapping[str, Any]) -> ModelKind:
    """Tell what a GGUF model is for."""
    architecture = str(entries.get("general.architecture"))
    pooling = entries.get(f"{architecture}.pooling_type")
    if pooling in (*GGUF_POOLING,) or architecture == "gemma-embedding":
        return "embed"
    # The converter gives cross-encoders no pooling type.
    return "rerank" if pooling == _RANK or "bert" in architecture else "generate"


def require_generator(kind: ModelKind, origin: object) -> None:
    """Refuse to make an embedding or reranking model the model of a mesh.

    Raises:
        CheckpointError: It is one.
    """
    if kind != "generate":
        raise CheckpointError(
            f"{origin} is {KIND_NAMES[kind]}, and a mesh's model must generate text: every node serves the models that "
            f"it has fetched beside the mesh's, so name this one in a request to {ROUTES[kind]}"
        )
