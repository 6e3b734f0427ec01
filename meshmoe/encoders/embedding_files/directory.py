"""Reads an embedding model or a cross-encoder from a directory in the layout of sentence-transformers.

``modules.json`` lists the steps after the transformer, and each step has its settings in a subdirectory. A download by
meshmoe has no subdirectories, so it stores ``1_Pooling/config.json`` as ``1_Pooling.config.json``. Both are read.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from tokenizers import Tokenizer, normalizers

from meshmoe.core.errors import CheckpointError
from meshmoe.encoders.embedding_files.description import TOKENS_MAX, EmbeddingModel, Projection, Weight
from meshmoe.encoders.embedding_files.pickled import PickledFiles
from meshmoe.model.config_file import load_config
from meshmoe.model.files.local import has_pickle
from meshmoe.model.files.names import PICKLE_FILE
from meshmoe.model.formats.quantization import split_key
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.model.kinds import (
    MODULES_FILE,
    ModuleStep,
    Pooling,
    is_masked_model,
    kind_of_directory,
    read_json,
)
from meshmoe.model.tokenizer import load_tokenizer

_SETTINGS_FILE = re.compile(r"(modules|sentence_[\w-]+_config|config_sentence_transformers)\.json\Z")
_STEP_FILE = re.compile(r"\d+_(Pooling|Dense|LogitScore)/(config\.json|model\.safetensors)\Z")

_PLAIN_HEADS = ("qwen2", "qwen3", "llama", "mistral")
"""Families of language models whose logits are a plain product with the head, without a scale or a cap."""

_HARMLESS_ARGUMENTS = {"trust_remote_code", "add_pooling_layer", "attn_implementation", "dtype", "torch_dtype"}
_HARMLESS_ARGUMENTS |= {"padding_side", "unpad_inputs", "use_memory_efficient_attention"}

_OFFSET_POSITIONS = frozenset({"roberta", "xlm-roberta", "xlm-roberta-xl", "camembert", "mpnet"})
"""Families whose positions start after the padding token's id, which leaves two fewer for the input."""


class _Modality(msgspec.Struct):
    method: Literal["forward"] = "forward"
    method_output_name: Literal["last_hidden_state", "logits"] = "last_hidden_state"
    format: Literal["flat", "structured"] = "flat"


class _TransformerSettings(msgspec.Struct):
    max_seq_length: Annotated[int, msgspec.Meta(ge=4)] | None = None
    do_lower_case: bool = False
    modality_config: dict[str, _Modality] = {}
    processing_kwargs: dict[str, dict[str, Any]] | None = None


class _PromptSettings(msgspec.Struct):
    prompts: dict[str, str | None] | None = None
    default_prompt_name: str | None = None
    truncate_dim: Annotated[int, msgspec.Meta(ge=1)] | None = None


class _ScoreSettings(msgspec.Struct):
    true_token_id: int
    false_token_id: int | None = None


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
    module_input_name: str = "sentence_embedding"


def files_to_download(names: Collection[str]) -> dict[str, str]:
    """Select a repository's sentence-transformers files. Returns the local name of each."""
    if MODULES_FILE not in names:
        return {}
    return {name: name.replace("/", ".") for name in names if _SETTINGS_FILE.match(name) or _STEP_FILE.match(name)}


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
    if "AutoModel" in (getattr(config, "auto_map", None) or {}) and not is_masked_model(config.model_type):
        raise CheckpointError(f"{origin} needs its own code, which is never run: choose another model")
    steps = [step.kind for step in read_json(directory / MODULES_FILE, list[ModuleStep], [])]
    has_table = config.model_type in (*_OFFSET_POSITIONS, "bert")
    if has_table and (positions := getattr(config, "position_embedding_type", None)) not in (None, "absolute"):
        raise CheckpointError(f"{origin}: position_embedding_type {positions!r} is not supported: choose another model")
    if kind_of_directory(directory) == "rerank":
        is_cross_encoder = (
            is_masked_model(config.model_type) and config.num_labels == 1 and steps in ([], ["Transformer"])
        )
        if not is_cross_encoder and (config.model_type not in _PLAIN_HEADS or steps != ["Transformer", "LogitScore"]):
            raise CheckpointError(
                f"{origin} is not a supported reranker: use a cross-encoder with one score, or Qwen3-Reranker"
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
    files = PickledFiles(directory / PICKLE_FILE) if has_pickle(directory) else TensorFiles(directory)
    settings = _transformer_settings(directory)
    prompts = read_json(directory / "config_sentence_transformers.json", _PromptSettings, _PromptSettings())
    named: dict[str, str | None] = {name: text or "" for name, text in (prompts.prompts or {}).items()}
    prompt = named.get(prompts.default_prompt_name or "") or ""
    steps = read_json(directory / MODULES_FILE, list[ModuleStep], [])
    pooling: tuple[Pooling, ...] = ()
    projections = [_projection(directory, step) for step in steps if step.kind == "Dense"]
    for step in steps:
        if step.kind == "LogitScore":
            pooling = ("lasttoken",)
            projections = [_head(directory, step, files, config)]
        if step.kind == "Pooling":
            found = read_json(_step_file(directory, step, "config.json"), _PoolingSettings)
            if prompt and not found.include_prompt:
                raise CheckpointError(f"{directory}: a default prompt that is left out of the pooling is not supported")
            pooling = found.modes
            named |= {name: None for name, text in named.items() if text and not found.include_prompt}
    wrapper = load_tokenizer(directory)
    if not hasattr(wrapper, "backend_tokenizer"):
        raise CheckpointError(
            f"{directory}: the tokenizer needs a tokenizer.json: use a copy of the model that has one"
        )
    for key in files.tensors:
        if (part := split_key(key)) is not None and part[0] in files.tensors:
            raise CheckpointError(f"{directory}: nothing would use the tensor {key}; use a GGUF file of the model")
    tokenizer: Tokenizer = wrapper.backend_tokenizer
    if settings.do_lower_case:
        tokenizer.normalizer = normalizers.Sequence(list(filter(None, (normalizers.Lowercase(), tokenizer.normalizer))))
    positions = getattr(config, "max_position_embeddings", TOKENS_MAX) - 2 * (config.model_type in _OFFSET_POSITIONS)
    return EmbeddingModel(
        origin=str(directory),
        kind=kind_of_directory(directory),
        config=config,
        files=files,
        weights={key: Weight(key, spec.shape) for key, spec in files.tensors.items() if key != "lm_head.weight"},
        tokenizer=tokenizer,
        tokens_max=min(settings.max_seq_length or int(wrapper.model_max_length), positions, TOKENS_MAX),
        uses_token_types="token_type_ids" in wrapper.model_input_names,
        pooling=pooling,
        projections=tuple(projections),
        normalizes=any(step.kind == "Normalize" for step in steps),
        prompt=prompt,
        prompts=named,
        template=partial(_as_chat, wrapper, settings) if "message" in settings.modality_config else None,
        dimensions_max=prompts.truncate_dim,
        truncates_end=wrapper.truncation_side == "right",
    )


def _transformer_settings(directory: Path) -> _TransformerSettings:
    """Read the settings of the first step, and refuse those that would change the result but are not applied."""
    path = min(directory.glob("sentence_*_config.json"), default=None, key=lambda one: "_bert_" not in one.name)
    if path is None:
        return _TransformerSettings()
    settings = read_json(path, _TransformerSettings)
    for name, value in read_json(path, dict[str, Any]).items():
        if name == "processing_kwargs":
            is_applied = all(set(options) <= {"add_generation_prompt"} for options in (value or {}).values())
        elif name.endswith(("_args", "_kwargs")) and isinstance(value, dict):
            is_applied = value.keys() <= _HARMLESS_ARGUMENTS
        else:
            is_applied = not value or name not in ("query_length", "document_length", "query_expansion")
        if not is_applied:
            raise CheckpointError(f"{path}: this value of {name} is not supported: choose another model")
    return settings


def _as_chat(wrapper: Any, settings: _TransformerSettings, prompt: str, texts: Sequence[str]) -> str:
    """Apply the chat template to a text or to a query and a document, with the roles of sentence-transformers."""
    turns = [("system", prompt)] if prompt else []
    turns += zip(("query", "document") if len(texts) == 2 else ("user",), texts, strict=True)
    is_flat = settings.modality_config["message"].format == "flat"
    chat = [{"role": role, "content": text if is_flat else [{"type": "text", "text": text}]} for role, text in turns]
    options = (settings.processing_kwargs or {}).get("chat_template", {})
    return str(wrapper.apply_chat_template(chat, tokenize=False, **options))


def _head(directory: Path, step: ModuleStep, files: TensorFiles, config: Any) -> Projection:
    path = _step_file(directory, step, "config.json")
    found = read_json(path, _ScoreSettings)
    name = "model.embed_tokens" if config.tie_word_embeddings else "lm_head"
    rows = tuple(row for row in (found.true_token_id, found.false_token_id) if row is not None)
    spec = files.tensors.get(f"{name}.weight")
    if spec is None or not all(0 <= row < spec.shape[0] for row in rows):
        raise CheckpointError(f"{path} names tokens that {name}.weight lacks; download the model again")
    return Projection(files, False, name, rows)


def _projection(directory: Path, step: ModuleStep) -> Projection:
    path = _step_file(directory, step, "config.json")
    settings = read_json(path, _DenseSettings)
    activation = settings.activation_function.rpartition(".")[2]
    if (
        activation not in ("Tanh", "Identity")
        or settings.use_residual
        or settings.module_input_name != "sentence_embedding"
    ):
        raise CheckpointError(f"{path}: only a linear layer, optionally followed by Tanh, is supported")
    weights = _step_file(directory, step, "model.safetensors")
    files = TensorFiles.of_file(weights)
    if "linear.weight" not in files.tensors:
        raise CheckpointError(f"{weights} has no tensor linear.weight; download it again")
    return Projection(files, activation == "Tanh")


def _step_file(directory: Path, step: ModuleStep, name: str) -> Path:
    nested = directory / step.path / name
    flat = directory / f"{step.path}.{name}"
    found = next((path for path in (flat, nested) if step.path and path.is_file()), None)
    if found is None:
        raise CheckpointError(f"{nested} is missing, although {MODULES_FILE} names it; download the model again")
    return found
