"""A model's skeleton: its parameters and expert modules without weights, and their names in checkpoints.

The model is built once on the meta device, which allocates no weights, and then inspected. The code is independent of
the family: checkpoint tensor names are mapped to parameters by transformers' own conversion mapping, the one that
``from_pretrained`` applies.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib
import inspect
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

import torch
import transformers
from torch import Tensor, nn
from transformers.conversion_mapping import get_checkpoint_conversion_mapping, get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key
from transformers.initialization import no_init_weights
from transformers.modeling_outputs import CausalLMOutputWithPast
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING,
    MODEL_MAPPING,
)
from transformers.utils.generic import ContextManagers

from meshmoe.core.errors import CheckpointError, brief
from meshmoe.model.building import building
from meshmoe.model.formats.quantization import Quantization
from meshmoe.model.formats.tensors import TensorSpec
from meshmoe.model.shape import model_shape
from meshmoe.model.slices import computes_by_slices, feed_forward_of

_CONTEXT_LENGTH_DEFAULT = 8192
"""The context length of state-space models whose configuration sets none."""

_TEXT_PART = re.compile(r"^(thinker\.|(model\.)?(language|text)_model\.(model\.)?)")
"""The prefix of the language model's parameters in multimodal checkpoints."""

_ONE_EXPERT = re.compile(
    r"(?:model\.|language_model\.|backbone\.|thinker\.)*layers\.(\d+)\.(?:\w+\.)*?experts\.(?:experts\.)?\d+\."
    r"(gate_up|gate|up|down|w1|w2|w3)(?:_proj)?\.(weight|bias)\Z"
)
"""The names that quantizers give to an expert's matrices, even if the original stacks all experts in one tensor."""

_ROLES = {"w1": "gate", "w2": "down", "w3": "up"}
_BY_ITSELF = "expert's "
"""Prefixed to the role of such a matrix, to take the place of a transformers converter pattern."""


@dataclass(frozen=True, slots=True)
class ExpertsShape:
    """The shape of one MoE layer, or of a dense layer's feed-forward block before it is cut into slices.

    Attributes:
        name: Path of the experts module.
        n_experts: The number of routed experts; 1 for a dense layer.
        top_k: The number of experts that a token is routed to, or None if the model does not expose it.
        parameters: Shape of one expert's part of each experts parameter, by its name relative to the module.
        form: How these parameters hold the expert's matrices.
    """

    name: str
    n_experts: int
    top_k: int | None
    parameters: dict[str, tuple[int, ...]]
    form: ExpertForm


class Architecture:
    """A model's skeleton.

    Attributes:
        config: The transformers configuration that the model class is built from.
        model_class: The stock causal language model class.
        family: transformers model type, such as ``qwen3_moe``.
        shape: The dimensions of its trunk.
        experts: The MoE layers in the model's order.
        parameters: Shape of every parameter and persistent buffer, by full name.
        needed: The parameters that a checkpoint must provide.
        dense: Whether the model has no routed experts. Slices then take their place (`meshmoe.model.slices`).
        quantization: How to read its quantized weights.
    """

    def __init__(self, config: Any, origin: str) -> None:
        """Build the skeleton from a transformers configuration. ``origin`` names the checkpoint in error messages.

        Raises:
            CheckpointError: transformers has no causal language model for it or cannot build one, it can be split
                neither into experts nor into slices, or its quantization is not supported.
        """
        self.quantization = _take_quantization(config, origin)
        whole = config
        self.model_class, config = text_model(whole, origin)
        self.config = config
        self.family = str(config.model_type)
        with building(), quiet_transformers(), ContextManagers(_meta_contexts(self.model_class)):
            try:
                model = self.model_class(copy.deepcopy(config))
            except Exception as error:  # constructors raise all sorts of exceptions for a bad configuration
                raise CheckpointError(
                    f"{origin}/config.json: no {self.family} model can be built: {brief(error)}"
                ) from error
            transforms = get_model_conversion_mapping(model)
        self._is_part = config is not whole or self.model_class.__name__.endswith(_WITH_HEAD)
        if self._is_part:  # checkpoints use the tensor names of the whole multimodal model
            module = type(whole).__module__.split(".")[-2]  # some model types share their module's mapping
            named = map(get_checkpoint_conversion_mapping, (whole.model_type, module))
            outer = next(filter(None, named), None) or ()
            known = [(one.source_patterns, one.target_patterns) for one in outer]  # none may be applied twice
            transforms = [*outer, *(t for t in transforms if (t.source_patterns, t.target_patterns) not in known)]
        self._base_prefix = str(model.base_model_prefix)
        self._renamings = [t for t in transforms if isinstance(t, WeightRenaming)]
        self._converters = [t for t in transforms if isinstance(t, WeightConverter)]
        self._converter_of_pattern = {p: c for c in self._converters for p in c.source_patterns}
        self.parameters = {name: tuple(tensor.shape) for name, tensor in model.state_dict().items()}
        tied = dict(model.all_tied_weights_keys)
        tables = getattr(config, "tables", None) or {}  # buffers that GGUF files store as metadata
        spared = [*model._keys_to_ignore_on_load_missing, *(rf"\.{name}\Z" for name in tables), r"\Z."]
        is_spared = re.compile("|".join(spared)).search
        self.needed = {name for name in self.parameters.keys() - {*tied, *tied.values()} if not is_spared(name)}
        self.experts = tuple(
            ExpertsShape(
                found.name,
                found.n_experts,
                found.top_k or _top_k(config),
                {name: _expert_shape(found, self.parameters[f"{found.name}.{name}"]) for name in found.parameter_names},
                expert_form(found.module),
            )
            for found in find_experts_modules(model)
        )
        if unknown := _unknown_experts(model):
            raise CheckpointError(
                f"{origin} keeps its experts in {unknown} modules ({self.family}), which cannot be computed "
                "one by one; choose another checkpoint"
            )
        self.dense = all(one.form.sliced for one in self.experts)
        if not self.experts or (self.dense and not computes_by_slices(model.get_submodule(self.experts[0].name))):
            raise CheckpointError(
                f"{origin} has neither experts nor feed-forward blocks that can be cut into slices ({self.family}); "
                "choose another model"
            )
        try:
            self.shape = model_shape(model)
        except AttributeError as error:
            raise CheckpointError(
                f"{origin} has attention layers of an unknown kind ({self.family}); choose another model"
            ) from error
        except ValueError as error:
            raise CheckpointError(f"{origin}/config.json: {error}; compare it with the published one") from error

    @property
    def part(self) -> str:
        """The word for this model's experts in messages: "slice" for a dense model, else "expert"."""
        return "slice" if self.dense else "expert"

    @property
    def context_length(self) -> int:
        """The model's maximum sequence length, in tokens."""
        text = self.config.get_text_config()
        named = (getattr(text, name, None) for name in ("max_position_embeddings", "max_seq_len", "seq_length"))
        return next((int(value) for value in named if value), _CONTEXT_LENGTH_DEFAULT)

    def dtype(self, trunk: Iterable[TensorSpec]) -> torch.dtype:
        """The dtype of ``from_pretrained(dtype="auto")``: the configuration's, else that of the first tensor."""
        for config in (self.config, self.config.get_text_config()):
            if isinstance(config.dtype, torch.dtype):
                return config.dtype
        stored = (spec.torch_dtype for spec in trunk)
        return next((dtype for dtype in stored if dtype.is_floating_point), torch.float32)

    def resolve(self, key: str) -> tuple[str | None, str | None]:
        """Map a checkpoint's tensor name to a parameter.

        Returns:
            The parameter's name (None if the model does not use the tensor), and the pattern of the converter that the
            tensor must pass through (None if it is used as it is).
        """
        target, pattern = rename_source_key(key, self._renamings, self._converters, self._base_prefix, self.parameters)
        if target not in self.parameters and key in self.parameters:
            target, pattern = rename_source_key(key, [], [], self._base_prefix, self.parameters)
        if target not in self.parameters:
            target = _TEXT_PART.sub("", target)
            target = target if target in self.parameters else f"model.{target}"
        return (target, pattern) if target in self.parameters else self._expert_by_itself(key)

    def _expert_by_itself(self, key: str) -> tuple[str | None, str | None]:
        """Resolve a matrix of one expert, where the model has a single parameter for all experts of a layer."""
        match = _ONE_EXPERT.match(key)
        if match is None:
            return None, None
        role = _ROLES.get(match[2], match[2])
        is_weight = match[3] == "weight"
        for experts in self.experts:
            if f".layers.{match[1]}." in experts.name:
                weight = experts.form.down if role == "down" else experts.form.up
                name = weight if is_weight else bias_of(weight)
                return (f"{experts.name}.{name}", _BY_ITSELF + role) if name in experts.parameters else (None, None)
        return None, None

    def split_into(self, parameter: str, pattern: str | None) -> list[str]:
        """Return all parameters that a tensor holds, given the result of `resolve`. A fused tensor holds several."""
        converter = self._converter_of_pattern.get(pattern or "")
        targets = [] if converter is None else converter.target_patterns
        return [parameter, *(parameter.replace(targets[0], target) for target in targets[1:])]

    def has_own_names(self, key: str) -> bool:
        """Return whether transformers can map a tensor's name itself. It cannot for a multimodal model's text part."""
        return not self._is_part and _TEXT_PART.match(key) is None

    def convert(self, parameter: str, parts: Sequence[tuple[str, str | None, torch.Tensor]]) -> torch.Tensor:
        """Turn one expert's stored tensors into its part of a parameter, as transformers does for all experts at once.

        Args:
            parameter: Full name of the model's parameter.
            parts: ``(checkpoint key, converter pattern, tensor)``; all have a pattern, or there is one without.

        Returns:
            The converted tensor. It may be a view of a part, and may have an expert axis of length 1.
        """
        pattern = parts[0][1]
        if pattern is None:
            return parts[0][2]
        if pattern.startswith(_BY_ITSELF):
            return self._joined(parameter, {str(own).removeprefix(_BY_ITSELF): tensor for _, own, tensor in parts})
        converter: Any = copy.deepcopy(self._converter_of_pattern[pattern])
        for key, source_pattern, tensor in parts:
            converter.add_tensor(parameter, key, source_pattern, tensor)
        # Some converters check the parameter's shape, so show them one with only as many experts as are converted.
        wanted = torch.empty((parts[0][2].shape[0], *self.parameters[parameter][1:]), device="meta")
        model = SimpleNamespace(get_parameter=lambda _: wanted)
        converted = next(iter(converter.convert(parameter, model=model, config=self.config).values()))
        result: torch.Tensor = converted[0] if isinstance(converted, list) else converted
        return result

    def _joined(self, parameter: str, parts: dict[str, torch.Tensor]) -> torch.Tensor:
        """Assemble an expert's part of a parameter from its matrices ``[outputs, inputs]`` or biases, keyed by role."""
        form = next(one.form for one in self.experts if parameter.startswith(f"{one.name}."))
        whole = next(iter(parts.values()))
        if len(parts) > 1:
            both = [parts["gate"], parts["up"]]
            whole = torch.stack(both, 1).flatten(0, 1) if form.interleaved else torch.cat(both)
        return whole.T if parameter.rpartition(".")[2] in form.transposed else whole


@contextlib.contextmanager
def quiet_transformers() -> Iterator[None]:
    """Suppress transformers' progress bars and loading reports. Problems that matter are raised as our own errors."""
    library: Any = transformers.utils.logging
    verbosity = library.get_verbosity()
    bars = library.is_progress_bar_enabled()
    library.set_verbosity_error()
    library.disable_progress_bar()
    try:
        yield
    finally:
        library.set_verbosity(verbosity)
        if bars:
            library.enable_progress_bar()


def _take_quantization(config: Any, origin: str) -> Quantization:
    """Remove the quantization entry from a configuration, so that transformers does not use its own quantizer."""
    described: dict[str, Any] | None = None
    for part in (config, config.get_text_config()):
        of_mlx = part.__dict__.pop("quantization", None)
        described = part.__dict__.pop("quantization_config", None) or of_mlx or described
    return Quantization(described, origin)


def _meta_contexts(model_class: Any) -> Any:
    """Return transformers' contexts for building a model without allocating or initializing weights."""
    return [*model_class.get_init_context(torch.float32, False, False, None), no_init_weights()]


def _top_k(config: Any) -> int | None:
    """Read top-k from the configuration, for families whose MoE block does not expose it (gemma4)."""
    named = (getattr(config, name, None) for name in ("num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k"))
    return next((value for value in named if isinstance(value, int)), None)


def _expert_shape(found: ExpertsModule, shape: tuple[int, ...]) -> tuple[int, ...]:
    if found.kind == "slices":
        return shape
    if found.kind == "dbrx":  # the experts' matrices are stacked on top of each other, without an axis of their own
        return (shape[0] // found.n_experts, *shape[1:])
    return shape[1:]


def text_model(config: Any, origin: str) -> tuple[Any, Any]:
    """Return the causal language model's class and configuration for a ``config`` that may be a multimodal model's.

    For some multimodal models transformers has a causal language model class. For the others it has only the bare text
    model, to which this function adds an output head.

    Raises:
        CheckpointError: transformers has neither such a class nor a text model.
    """
    text = config.get_text_config()
    if text.model_type == "diffusion_gemma_text":  # its encoder would pass for a text model, and generate nonsense
        raise CheckpointError(f"{origin} generates text by diffusion, which is not supported; choose another model")
    found = _causal_class(text, config)
    if found is None and (base := _text_class(text)) is not None:
        found = _with_head(base)
    if found is None:
        text = config
        found = _causal_class(config, config)
    if found is None:
        raise CheckpointError(
            f"{origin}: transformers {transformers.__version__} has no causal language model for "
            f"{config.model_type!r}; choose a text model, or update transformers"
        )
    if text is not config:  # these settings are often only in the outer configuration
        text = copy.copy(text)
        text.dtype = text.dtype or config.dtype
        text.tie_word_embeddings = getattr(config, "tie_word_embeddings", False)
    return found, text


def _causal_class(config: Any, named_by: Any) -> Any:
    if type(config) not in MODEL_FOR_CAUSAL_LM_MAPPING:  # some text models are in the other list
        other: Any = MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING.get(type(config), object)
        return other if other.__name__.endswith("ForCausalLM") else None
    found: Any = MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    if not isinstance(found, (list, tuple)):
        return found
    named = {cls.__name__: cls for cls in found}
    return next((named[name] for name in named_by.architectures or () if name in named), found[0])


def _text_class(text: Any) -> Any:
    """Return the headless model class for a text configuration, or None if there is none."""
    if type(text) in MODEL_MAPPING:
        is_text_part = text.base_config_key == "text_config" or text.model_type.endswith("_text")
        return MODEL_MAPPING[type(text)] if is_text_part else None
    module = importlib.import_module(type(text).__module__.replace(".configuration_", ".modeling_"))
    found = (one for name, one in vars(module).items() if name.endswith("TextModel"))
    return next((one for one in found if one.config_class is type(text)), None)


_WITH_HEAD = "WithHead"


@cache
def _with_head(base: Any) -> Any:
    """Build a causal language model class around a headless text model class."""
    pretrained = base.__mro__[1]

    def init(self: Any, config: Any) -> None:
        pretrained.__init__(self, config)
        self.model = base(config)
        self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)
        self.post_init()

    def forward(
        self: Any,
        input_ids: Tensor,
        position_ids: Tensor | None = None,
        cache: Any = None,
        use_cache: bool | None = None,
        logits_to_keep: int = 0,
    ) -> CausalLMOutputWithPast:
        options = {"position_ids": position_ids, "cache": cache, "use_cache": use_cache}
        found = self.model(input_ids=input_ids, **options)
        logits = self.lm_head(found.last_hidden_state[:, -logits_to_keep:])
        if cap := getattr(self.config, "final_logit_softcapping", None):
            logits = torch.tanh(logits * getattr(self.config, "output_multiplier", 1.0) / cap) * cap
        return CausalLMOutputWithPast(logits=logits, cache=found.cache)

    members = {
        "__init__": init,
        "__module__": base.__module__,
        "forward": forward,
        "config_class": base.config_class,
        "base_model_prefix": "model",
        "_tied_weights_keys": {"lm_head.weight": "model.embed_tokens.weight"},
    }
    return type(f"{base.__name__}{_WITH_HEAD}", (pretrained,), members)


# The modules that hold routed experts are found by class and never by path. transformers 5 has four kinds:
#
# - *decorated*: the class carries ``@use_experts_implementation``; flags on the module (``has_gate``, ``has_bias``,
#   ``is_transposed``, ``has_post_expert_norm``) and its ``_apply_gate`` describe an expert. Nearly all families.
# - *undecorated*: the same ``forward(hidden_states, top_k_index, top_k_weights)`` and the same parameters, without the
#   decorator (longcat_flash, step3p7).
# - *dbrx*: all experts of a layer stacked along the first axis of three matrices in a submodule.
# - *llama4*: experts that receive tokens already scaled and sorted, with one batch row per expert.
#
# In a dense model the feed-forward blocks take their place, and *slices* of these are computed like experts.
#
# A module whose routed experts' parameters have been removed is *stripped*. It stays in the model and keeps its flags,
# activation and norms, and the backend supplies the weights.

type ExpertWeights = dict[str, torch.Tensor]
"""One expert's tensors by parameter name, without the expert axis, in the layout that the model computes with."""

type ExpertsKind = Literal["decorated", "undecorated", "dbrx", "llama4", "slices"]

_STACKED_NAMES = ("gate_up_proj", "gate_up_proj_bias", "up_proj", "up_proj_bias", "down_proj", "down_proj_bias")
_DBRX_NAMES = ("mlp.w1", "mlp.v1", "mlp.w2")
_ROUTED_FORWARD = ("self", "hidden_states", "top_k_index", "top_k_weights")


@dataclass(frozen=True, slots=True)
class ExpertsModule:
    """The module with one layer's routed experts. For a dense layer it is the feed-forward block, and its own parent.

    Attributes:
        layer: Ordinal of the MoE layer, as in ``ExpertId.layer``.
        name: Module path, such as ``model.layers.3.mlp.experts``.
        module: The module itself.
        parent: The module that calls it: the MoE block with router and shared experts.
        kind: How its experts compute; see above.
        n_experts: Routed experts; indices from ``n_experts`` on are identity experts (longcat_flash).
        top_k: The number of experts that a token is routed to, or None if the block does not expose it.
    """

    layer: int
    name: str
    module: nn.Module
    parent: nn.Module
    kind: ExpertsKind
    n_experts: int
    top_k: int | None

    @property
    def parameter_names(self) -> tuple[str, ...]:
        """The experts' parameters that the module still has, relative to it; empty once stripped."""
        names: tuple[str, ...] = _DBRX_NAMES if self.kind == "dbrx" else _STACKED_NAMES
        if self.kind == "slices":
            form = expert_form(self.module)
            weights = dict.fromkeys((form.gate or form.up, form.up, form.down))
            names = tuple(name for weight in weights for name in (weight, bias_of(weight)))
        return tuple(name for name in names if _parameter(self.module, name) is not None)


class ExpertForm(NamedTuple):
    """How a module's parameters hold an expert's matrices, which are ``[outputs, inputs]`` each.

    Attributes:
        gate: Name of the parameter with the gate; None for experts without.
        up: Name of the parameter with the up projection. Equal to ``gate`` if one parameter holds both.
        down: Name of the parameter with the down projection.
        transposed: Names of the parameters that are stored as ``[inputs, outputs]``.
        interleaved: Whether gate and up rows alternate in a fused parameter. Otherwise the gate's rows come first.
        sliced: Whether these are the matrices of a dense block, of which an expert is a slice.
    """

    gate: str | None
    up: str
    down: str
    transposed: frozenset[str]
    interleaved: bool
    sliced: bool = False


def bias_of(weight: str) -> str:
    """Return the name of the bias that belongs to an expert's weight."""
    return f"{weight.removesuffix('weight')}bias" if weight.endswith(".weight") else f"{weight}_bias"


def is_bias(parameter: str) -> bool:
    """Return whether an expert's parameter is a bias."""
    return parameter.endswith(("_bias", ".bias"))


def expert_form(module: nn.Module) -> ExpertForm:
    """Determine how an experts module stores its matrices. Its parameters may be on the meta device."""
    if (dense := feed_forward_of(module)) is not None and experts_kind(module) == "slices":
        gate, up, down = (name and f"{name}.weight" for name in dense)
        return ExpertForm(gate, str(up), str(down), frozenset(), False, sliced=True)
    if experts_kind(module) == "dbrx":
        return ExpertForm("mlp.w1", "mlp.v1", "mlp.w2", frozenset({"mlp.w2"}), False)
    gate = "gate_up_proj" if getattr(module, "has_gate", True) else None
    up = gate or "up_proj"
    transposed = getattr(module, "is_transposed", experts_kind(module) == "llama4")
    return ExpertForm(gate, up, "down_proj", frozenset({up, "down_proj"} if transposed else ()), _interleaved(module))


def _interleaved(module: Any) -> bool:
    """Probe the module with four inputs. If gate and up alternate, the second input affects the first output."""
    if not hasattr(module, "_apply_gate"):
        return False
    with torch.device("cpu"):
        one, other = torch.tensor([[1.0, 1.0, 1.0, 1.0], [1.0, 2.0, 1.0, 1.0]])
        return not torch.equal(module._apply_gate(one)[:1], module._apply_gate(other)[:1])


def experts_kind(module: nn.Module) -> ExpertsKind | None:
    """Return the kind of experts that ``module`` holds, or None if it holds none."""
    cls: Any = type(module)
    if not cls.__name__.endswith("Experts"):
        return "slices" if feed_forward_of(module) is not None else None
    if cls.__name__ == "DbrxExperts":
        return "dbrx"
    if cls.__name__ == "Llama4TextExperts":
        return "llama4"
    if hasattr(module, "is_transposed") and hasattr(module, "has_gate"):
        m: Any = module
        # Ergo's norm has weights for each expert, but an expert is computed without its index.
        return None if m.has_post_expert_norm and m.post_expert_norm.weight.dim() > 1 else "decorated"
    return "undecorated" if _has_routed_forward(cls) and hasattr(module, "down_proj") else None


def find_experts_modules(model: nn.Module) -> tuple[ExpertsModule, ...]:
    """Find each layer's experts module (or dense feed-forward block), stripped or not, in the model's order."""
    kinds = [(name, module, kind) for name, module in model.named_modules() if (kind := experts_kind(module))]
    if any(kind != "slices" for _, _, kind in kinds) or _unknown_experts(model):
        kinds = [one for one in kinds if one[2] != "slices"]  # dense layers, and shared experts
    found: list[ExpertsModule] = []
    for name, module, kind in kinds:
        if kind == "slices":
            count = int(getattr(module, "slice_count", 1))
            found.append(ExpertsModule(len(found), name, module, module, kind, count, count))
            continue
        parent = model.get_submodule(name.rpartition(".")[0])
        found.append(ExpertsModule(len(found), name, module, parent, kind, _n_experts(module), _routed_to(parent)))
    return tuple(found)


def _unknown_experts(model: nn.Module) -> str | None:
    """If the model's only experts modules are of an unknown kind, return their class name."""
    names = {type(module).__name__ for module in model.modules()}
    if any(experts_kind(module) not in (None, "slices") for module in model.modules()):
        return None
    return next((name for end in ("Experts", "MoE") for name in sorted(names) if name.endswith(end)), None)


def strip_experts(model: nn.Module) -> tuple[ExpertsModule, ...]:
    """Remove the parameters of all routed experts from ``model``; the modules stay.

    Returns:
        The result of ``find_experts_modules``, so that the caller can install its own forward methods.
    """
    modules = find_experts_modules(model)
    for experts in modules:
        for name in experts.parameter_names:
            path, _, leaf = name.rpartition(".")
            owner: Any = experts.module.get_submodule(path)
            # None, not a deleted attribute: code that asks for the parameter still finds the name.
            owner.register_parameter(leaf, None)
            # Nothing is left to initialize, and transformers would fail on the None. Some families do it in the parent.
            owner._is_hf_initialized = True
            parent: Any = experts.parent
            parent._is_hf_initialized = True
    return modules


@functools.cache
def _has_routed_forward(cls: Any) -> bool:
    """Recognize routed experts by their signature. Stacked shared experts (inkling) differ and belong to the trunk."""
    return tuple(inspect.signature(cls.forward).parameters) == _ROUTED_FORWARD


def _parameter(module: nn.Module, name: str) -> nn.Parameter | None:
    path, _, leaf = name.rpartition(".")
    return module.get_submodule(path)._parameters.get(leaf)


def _n_experts(module: nn.Module) -> int:
    count = getattr(module, "num_routed_experts", None)
    return int(count if count is not None else module.num_experts)  # type: ignore[arg-type]


def _routed_to(parent: nn.Module) -> int | None:
    """Look for ``top_k`` on the MoE block and on its router, where every family keeps it under one of these names."""
    for owner in (parent, *parent.children()):
        for name in ("top_k", "num_experts_per_tok", "top_k_experts"):
            value = getattr(owner, name, None)
            if isinstance(value, int):
                return value
    return None
