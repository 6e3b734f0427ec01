"""Reads an embedding model or a cross-encoder from a directory in the layout of sentence-transformers.

``modules.json`` lists the steps after the transformer, and each step has its settings in a subdirectory. A download by
meshmoe has no subdirectories, so it stores ``1_Pooling/config.json`` as ``1_Pooling.config.json``. Both are read.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec
from tokenizers import Tokenizer, normalizers
from transformers.models.auto.modeling_auto import MODEL_FOR_MASKED_LM_MAPPING_NAMES

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import decode_text
from meshmoe.model.config_file import brief, load_config
from meshmoe.model.embedding.description import TOKENS_MAX, EmbeddingModel, ModelKind, Pooling, Projection, Weight
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.model.tokenizer import load_tokenizer

MODULES_FILE = "modules.json"

_SETTINGS_FILES = (MODULES_FILE, "sentence_bert_config.json", "config_sentence_transformers.json")
_STEP_FILE = re.compile(r"\d+_(Pooling|Dense)/(config\.json|model\.safetensors)\Z")

_OFFSET_POSITIONS = frozenset({"roberta", "xlm-roberta", "xlm-roberta-xl", "camembert", "mpnet"})
"""Families whose positions start after the padding token's id, which leaves two fewer for the input."""

T = TypeVar("T")


class _Step(msgspec.Struct):
    type: str
    path: Annotated[str, msgspec.Meta(pattern=r"^[\w-]*$")] = ""

    @property
    def kind(self) -> str:
        library, _, name = self.type.rpartition(".")
        return name if library.startswith("sentence_transformers.") else self.type


class _Config(msgspec.Struct):
    model_type: str = ""
    architectures: list[str] | None = None


class _TransformerSettings(msgspec.Struct):
    max_seq_length: Annotated[int, msgspec.Meta(ge=4)] | None = None
    do_lower_case: bool = False


class _PromptSettings(msgspec.Struct):
    prompts: dict[str, str | None] | None = None
    default_prompt_name: str | None = None


class _PoolingSettings(msgspec.Struct):
    pooling_mode: Pooling | Annotated[list[Pooling], msgspec.Meta(min_length=1)] | None = None
    pooling_mode_cls_token: bool = False
    pooling_mode_max_tokens: bool = False
    pooling_mode_mean_tokens: bool = False
    pooling_mode_mean_sqrt_len_tokens: bool = False
    pooling_mode_weightedmean_tokens: bool = False
    pooling_mode_lasttoken: bool = False
    include_prompt: bool = True

    @property
    def modes(self) -> tuple[Pooling, ...]:
        if self.pooling_mode is not None:
            return (self.pooling_mode,) if isinstance(self.pooling_mode, str) else tuple(self.pooling_mode)
        flags: dict[Pooling, bool] = {
            "cls": self.pooling_mode_cls_token,
            "max": self.pooling_mode_max_tokens,
            "mean": self.pooling_mode_mean_tokens,
            "mean_sqrt_len_tokens": self.pooling_mode_mean_sqrt_len_tokens,
            "weightedmean": self.pooling_mode_weightedmean_tokens,
            "lasttoken": self.pooling_mode_lasttoken,
        }
        return tuple(mode for mode, is_on in flags.items() if is_on) or ("mean",)


class _DenseSettings(msgspec.Struct):
    activation_function: str = "torch.nn.modules.activation.Tanh"
    use_residual: bool = False


def files_to_download(names: Collection[str]) -> dict[str, str]:
    """Select a repository's sentence-transformers files. Returns the local name of each."""
    if MODULES_FILE not in names:
        return {}
    return {name: name.replace("/", ".") for name in names if name in _SETTINGS_FILES or _STEP_FILE.match(name)}


def kind_of_directory(directory: Path) -> ModelKind:
    """Tell what a checkpoint is for. With an unreadable configuration it counts as a generator, and fails to load."""
    try:
        config = _read(directory / "config.json", _Config, _Config())
    except CheckpointError:
        return "generate"
    classes = config.architectures or []
    if any(name.endswith("ForSequenceClassification") for name in classes):
        return "rerank"
    try:
        pools = any(step.kind == "Pooling" for step in _read(directory / MODULES_FILE, list[_Step], []))
    except CheckpointError:
        pools = True
    generates = any(name.endswith(("CausalLM", "LMHeadModel", "Generation")) for name in classes)
    return "embed" if pools or (_is_encoder(config.model_type) and not generates) else "generate"


def check_settings(directory: Path, origin: str) -> Any:
    """Check that a model is supported, as far as ``config.json`` and ``modules.json`` show. Returns its configuration.

    Raises:
        CheckpointError: It is not.
    """
    config = load_config(directory)
    if getattr(config, "quantization_config", None):
        raise CheckpointError(f"{origin}: quantized safetensors are not supported for embeddings; use a GGUF file")
    if config.is_encoder_decoder or config.get_text_config() is not config:
        raise CheckpointError(f"{origin}: {config.model_type} models are not supported for embeddings or reranking")
    if "AutoModel" in (getattr(config, "auto_map", None) or {}) and not _is_encoder(config.model_type):
        raise CheckpointError(f"{origin} needs its own code, which is never run: choose another model")
    steps = [step.kind for step in _read(directory / MODULES_FILE, list[_Step], [])]
    if kind_of_directory(directory) == "rerank":
        if not _is_encoder(config.model_type) or config.num_labels != 1 or steps not in ([], ["Transformer"]):
            raise CheckpointError(
                f"{origin} is not a cross-encoder with one score, the only supported kind of reranker"
            )
    elif not steps:
        raise CheckpointError(
            f"{origin} has no {MODULES_FILE}, which says how to pool its output: use a sentence-transformers model"
        )
    elif not re.fullmatch(r"Transformer Pooling( Dense)*( Normalize)?", " ".join(steps)):
        raise CheckpointError(f"{origin}: {MODULES_FILE} has the steps {', '.join(steps)}, which are not supported")
    return config


def open_directory(directory: Path) -> EmbeddingModel:
    """Open a model for which `kind_of_directory` is ``embed`` or ``rerank``.

    Raises:
        CheckpointError: It is damaged or not supported.
    """
    config = check_settings(directory, str(directory))
    files = TensorFiles(directory)
    settings = _read(directory / "sentence_bert_config.json", _TransformerSettings, _TransformerSettings())
    prompts = _read(directory / "config_sentence_transformers.json", _PromptSettings, _PromptSettings())
    prompt = (prompts.prompts or {}).get(prompts.default_prompt_name or "") or ""
    steps = _read(directory / MODULES_FILE, list[_Step], [])
    pooling: tuple[Pooling, ...] = ()
    for step in steps:
        if step.kind == "Pooling":
            found = _read(_step_file(directory, step, "config.json"), _PoolingSettings)
            if prompt and not found.include_prompt:
                raise CheckpointError(f"{directory}: a default prompt that is left out of the pooling is not supported")
            pooling = found.modes
    wrapper = load_tokenizer(directory)
    if not hasattr(wrapper, "backend_tokenizer"):
        raise CheckpointError(
            f"{directory}: the tokenizer needs a tokenizer.json: use a copy of the model that has one"
        )
    tokenizer: Tokenizer = wrapper.backend_tokenizer
    if settings.do_lower_case:
        tokenizer.normalizer = normalizers.Sequence(list(filter(None, (normalizers.Lowercase(), tokenizer.normalizer))))
    positions = getattr(config, "max_position_embeddings", TOKENS_MAX) - 2 * (config.model_type in _OFFSET_POSITIONS)
    return EmbeddingModel(
        origin=str(directory),
        kind=kind_of_directory(directory),
        config=config,
        files=files,
        weights={key: Weight(key, spec.shape) for key, spec in files.tensors.items()},
        tokenizer=tokenizer,
        tokens_max=min(settings.max_seq_length or int(wrapper.model_max_length), positions, TOKENS_MAX),
        uses_token_types="token_type_ids" in wrapper.model_input_names,
        pooling=pooling,
        projections=tuple(_projection(directory, step) for step in steps if step.kind == "Dense"),
        normalizes=any(step.kind == "Normalize" for step in steps),
        prompt=prompt,
    )


def _is_encoder(model_type: str) -> bool:
    return model_type in MODEL_FOR_MASKED_LM_MAPPING_NAMES


def _projection(directory: Path, step: _Step) -> Projection:
    path = _step_file(directory, step, "config.json")
    settings = _read(path, _DenseSettings)
    activation = settings.activation_function.rpartition(".")[2]
    if activation not in ("Tanh", "Identity") or settings.use_residual:
        raise CheckpointError(f"{path}: only a linear layer, optionally followed by Tanh, is supported")
    weights = _step_file(directory, step, "model.safetensors")
    files = TensorFiles.of_file(weights)
    if "linear.weight" not in files.tensors:
        raise CheckpointError(f"{weights} has no tensor linear.weight; download it again")
    return Projection(files, activation == "Tanh")


def _step_file(directory: Path, step: _Step, name: str) -> Path:
    nested, flat = directory / step.path / name, directory / f"{step.path}.{name}"
    found = next((path for path in (flat, nested) if step.path and path.is_file()), None)
    if found is None:
        raise CheckpointError(f"{nested} is missing, although {MODULES_FILE} names it; download the model again")
    return found


def _read(path: Path, kind: type[T], default: T | None = None) -> T:
    """Parse a JSON file. Returns ``default``, if there is one, for a file that does not exist."""
    if default is not None and not path.is_file():
        return default
    try:
        return msgspec.json.decode(decode_text(path.read_bytes()), type=kind)
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise CheckpointError(f"{path} cannot be used ({brief(error)}); download it again") from error
