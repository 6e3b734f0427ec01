"""The recommended models and their short names, which are Ollama's where it has the model.

A short name stands for its model on Hugging Face unless this machine has something else of that name, such as Ollama's
own download. `meshmoe.library.choosing` says which of these models fit.
"""

from __future__ import annotations

from dataclasses import dataclass

from meshmoe.core.errors import RequestError
from meshmoe.model.files.names import HubName, library_name, parse_hub_name
from meshmoe.model.files.ollama import is_registry_off


@dataclass(frozen=True, slots=True)
class RecommendedModel:
    """A model that docs/models.md recommends.

    Attributes:
        name: Its short name.
        hub_name: Its name on Hugging Face.
        download_gb: The size of all its files, in units of 10⁹ bytes.
        description: A few words for a list of choices.
        needs_gpu: Whether it is too slow on a CPU to be suggested there.
    """

    name: str
    hub_name: str
    download_gb: float
    description: str
    needs_gpu: bool = False

    @property
    def download(self) -> str:
        """The size of the download as the hub shows it, such as ``18.6 GB``."""
        return f"{self.download_gb} GB"


RECOMMENDED = (
    RecommendedModel("qwen3.5:2b", "unsloth/Qwen3.5-2B-GGUF", 1.9, "Dense, for any machine"),
    RecommendedModel("qwen3.5:4b", "unsloth/Qwen3.5-4B-GGUF", 3.4, "Dense, for small machines"),
    RecommendedModel("qwen3.5:9b", "unsloth/Qwen3.5-9B-GGUF", 6.6, "Dense, for laptops"),
    RecommendedModel("qwen3.8:27b", "unsloth/Qwen3.8-27B-GGUF:UD-Q4_K_M", 17.4, "Dense, for GPUs", needs_gpu=True),
    RecommendedModel("inkling-2-mini", "ggml-org/Inkling-2-Mini-GGUF:IQ4_NL", 18.3, "MoE, always reasons"),
    RecommendedModel("gemma4:26b", "unsloth/gemma-4-26B-A4B-it-GGUF", 18.6, "MoE, 4B active parameters"),
    RecommendedModel("qwen3.6:35b", "unsloth/Qwen3.6-35B-A3B-GGUF:UD-Q4_K_M", 23.0, "MoE, 3B active parameters"),
    RecommendedModel("qwen3.8:27b-q8_0", "unsloth/Qwen3.8-27B-GGUF:Q8_0", 30.0, "Dense, in 8 bits", needs_gpu=True),
    RecommendedModel("gpt-oss:120b", "ggml-org/gpt-oss-120b-GGUF", 63.4, "MoE, 5B active parameters"),
    RecommendedModel("minimax-m2.5", "unsloth/MiniMax-M2.5-GGUF:Q4_K_M", 138.3, "MoE, 10B active parameters"),
)
"""Of two models that fit, the later one is suggested."""


def recommended_model(name: str) -> RecommendedModel | None:
    """Return the model that a short name stands for, in any letter case and with or without ``:latest``."""
    wanted = name.strip().lower().removesuffix(":latest")
    return next((model for model in RECOMMENDED if model.name == wanted), None)


def recommended_as(hub_name: str) -> RecommendedModel | None:
    """Return the model that has exactly this name on Hugging Face, in any letter case."""
    return next((model for model in RECOMMENDED if model.hub_name.lower() == hub_name.lower()), None)


def name_to_pull(text: str) -> HubName | None:
    """Return what a name downloads: a recommended model, one on Hugging Face, or else one of Ollama's library.

    Raises:
        CheckpointError: The text is a URL, but not that of a model.
    """
    return parse_hub_name(full_name(text)) or (None if is_registry_off() else library_name(text))


def require_hub_name(text: str) -> str:
    """Return `name_to_pull` as a text. Raises as that does, and `RequestError` if the text is no such name."""
    if (name := name_to_pull(text)) is None:
        raise RequestError(f"{text!r} is not a name on the hub: write OWNER/NAME, or a name from Ollama's library")
    return str(name)


def full_name(name: str) -> str:
    """Return the name on Hugging Face for a short name, and any other text unchanged."""
    model = recommended_model(name)
    return name if model is None else model.hub_name
