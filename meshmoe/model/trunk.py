"""Load the trunk, which is everything but the routed experts, into a stock transformers model."""

from __future__ import annotations

import copy
import math
import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
import transformers
from torch import nn
from transformers import GenerationConfig

from meshmoe import __version__
from meshmoe.core.checksums import new_checksum
from meshmoe.core.errors import CheckpointError, brief
from meshmoe.model.architecture import Architecture, find_experts_modules, quiet_transformers, strip_experts
from meshmoe.model.building import building
from meshmoe.model.config_file import CONFIG_FILES, in_utf8
from meshmoe.model.formats import mimo
from meshmoe.model.formats.quantization import FACTOR, WEIGHT, count_weights, is_plain
from meshmoe.model.formats.tensors import ALIGNMENT_BYTES, DTYPE_CODES, GGUF_FP8, TensorSpec, aligned_views
from meshmoe.model.gguf.matrices import gguf_matrix
from meshmoe.model.gguf.names import joined
from meshmoe.model.layout import TrunkWeight, is_table, trunk_weight_count
from meshmoe.model.store.source import WeightSource
from meshmoe.native.matrix import Scheme, StoredMatrix, dequantize, plain_matrix

_CHECKED_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
_CHECKED_SIZE_MAX = 1 << 22
"""Unquantized tensors up to this many elements (norms, biases and routers) are checked for NaN when they are read."""

_ROUTER = re.compile(r"\.(router|gate)\.")
"""Matches the parameters of routers. They are small, and some families' code needs them while it builds the model."""


class QuantizedWeights(Mapping[str, StoredMatrix]):
    """Quantized matrices by parameter name. They are read on demand, so they need not all be in memory at once.

    Attributes:
        identity: A text that determines each name's matrix, together with the model's digest; None if nothing does.
    """

    def __init__(
        self,
        read: Callable[[TrunkWeight], StoredMatrix],
        weights: Mapping[str, TrunkWeight],
        tied: Mapping[str, str],
        identity: str | None = None,
    ) -> None:
        """Index a trunk's weights. ``tied`` maps a parameter to the one whose weights it shares."""
        self.identity = identity
        self._read = read
        self._weights = weights
        self._tied = tied
        self._held: WeakValueDictionary[str, StoredMatrix] = WeakValueDictionary()

    def __getitem__(self, name: str) -> StoredMatrix:
        own = self._tied.get(name, name)
        found = self._held.get(own)
        if found is None:
            found = self._held[own] = self._read(self._weights[own])
        return found

    def __iter__(self) -> Iterator[str]:
        return iter((*self._weights, *self._tied))

    def __len__(self) -> int:
        return len(self._weights) + len(self._tied)

    def same(self, name: str) -> list[str]:
        """Return the names of all parameters that share their weights with `name`, including itself."""
        own = self._tied.get(name, name)
        return [own, *(other for other, theirs in self._tied.items() if theirs == own)]


class Trunk(NamedTuple):
    """Everything but the routed experts.

    Attributes:
        module: The stock causal language model with its experts stripped, in evaluation mode. Parameters that are in
            ``matrices`` are on the meta device.
        matrices: Quantized weights by parameter name, and the float matrices of a ``lazy`` load. Tied weights appear
            under each of their names.
    """

    module: nn.Module
    matrices: QuantizedWeights

    def dequantize(self, names: Iterable[str]) -> None:
        """Dequantize the named weights into the module's parameters."""
        parted: dict[str, dict[str, torch.Tensor]] = defaultdict(dict)
        for name in names:
            whole, _, part = name.partition("/")
            if part:
                parted[whole][part] = torch.from_numpy(dequantize(self.matrices[name]))
                continue
            path, _, leaf = name.rpartition(".")
            parameter = getattr(self.module.get_submodule(path), leaf)
            if parameter.is_meta:
                (private,) = aligned_views([TensorSpec(DTYPE_CODES[parameter.dtype], tuple(parameter.shape))])
                numbers = torch.from_numpy(dequantize(self.matrices[name]))
                weights = nn.Parameter(private.copy_(numbers), requires_grad=False)
                for tied in self.matrices.same(name):
                    path, _, leaf = tied.rpartition(".")
                    setattr(self.module.get_submodule(path), leaf, weights)
        for name, parts in parted.items():
            path, _, leaf = name.rpartition(".")
            owner: Any = self.module.get_submodule(path)
            whole_weights = joined(name, parts, self.module.config).to(getattr(owner, leaf).dtype)
            setattr(owner, leaf, nn.Parameter(whole_weights, requires_grad=False))


def load_trunk(source: WeightSource, dtype: torch.dtype | None = None, *, lazy: bool = False) -> Trunk:
    """Load everything but the routed experts, in ``dtype`` or else the checkpoint's own.

    ``from_pretrained`` does the work. It gets a subclass whose constructor drops the expert and quantized parameters,
    and a state dict that reads tensors on demand. Dtypes, tied weights, buffers and generation settings are therefore
    those of the stock model, while only the trunk uses memory.

    With ``lazy``, the float weights of linear layers and embeddings are read on demand too, like quantized ones.

    Returns:
        The module, with every parameter in private, 64-byte aligned memory, and the quantized weights.

    Raises:
        CheckpointError: Trunk tensors are missing or do not fit the configuration, or cannot be read.
    """
    source.verify_trunk()  # transformers reads on several threads, and each would report damage in its own way
    stock: Any = source.architecture.model_class
    reader = _TrunkReader(source)
    is_quantized_kind = {weight.name: weight for weight in source.layout.trunk_weights if reader.is_quantized(weight)}
    config = copy.deepcopy(source.config)
    dtype = dtype or source.dtype
    floats = _float_matrices(source, is_quantized_kind) if lazy else {}
    tied = _tied_names(source, is_quantized_kind | floats)
    on_demand = dict(is_quantized_kind)
    if tied:
        config.tie_word_embeddings = False
    absent: dict[str, nn.Parameter] = {}

    def init(self: Any, config: Any, *args: Any, **kwargs: Any) -> None:
        stock.__init__(self, config, *args, **kwargs)
        strip_experts(self)
        chosen = (name for name in floats if name in tied.values() or _is_usual(self, name, dtype))
        on_demand.update((name, floats[name]) for name in chosen)
        for name in {name.partition("/")[0] for name in (*on_demand, *tied)}:
            path, _, leaf = name.rpartition(".")
            owner = self.get_submodule(path)
            absent[name] = getattr(owner, leaf)
            owner.register_parameter(leaf, None)
            owner._is_hf_initialized = True  # as in `strip_experts`

    # The name and module stay, because transformers looks up the conversion mapping by them.
    trunk_class: Any = type(stock.__name__, (stock,), {"__init__": init, "__module__": stock.__module__})
    with building(), quiet_transformers():
        try:
            model, info = trunk_class.from_pretrained(
                None,
                config=config,
                state_dict=_named(source.architecture, reader, is_quantized_kind),
                dtype=dtype,
                output_loading_info=True,
                ignore_mismatched_sizes=True,  # reported below, in one line
            )
        except CheckpointError:
            raise
        except Exception as error:
            raise CheckpointError(f"{source.origin}: the trunk cannot be loaded: {brief(error)}") from error
    for name, stored, wanted in sorted(info["mismatched_keys"]):
        raise CheckpointError(
            f"{source.origin}: {name} has the shape {list(stored)}, but config.json says {list(wanted)}; "
            "the files do not belong together"
        )
    tables = getattr(source.config, "tables", None) or {}  # buffers that GGUF files store as metadata
    for name in sorted(info["missing_keys"]):
        if (table := tables.get(name.rpartition(".")[2])) is None:
            raise CheckpointError(f"{source.origin}: tensors for {name} are missing; the checkpoint is incomplete")
        model.get_buffer(name).copy_(torch.tensor(table))
    for experts, layer in zip(find_experts_modules(model), source.layers, strict=True):
        if experts.kind == "slices":
            owner: Any = experts.module
            owner.slice_count = layer.n_experts
    model.generation_config = generation_config_of(source)
    _align(model)
    for name, parameter in absent.items():
        path, _, leaf = name.rpartition(".")
        shape = parameter.shape
        empty = nn.Parameter(torch.empty(shape, dtype=dtype, device="meta"), requires_grad=False)
        setattr(model.get_submodule(path), leaf, empty)
    for module in {model.get_submodule(name.rpartition(".")[0]) for name in absent}:
        if module._non_persistent_buffers_set:  # such as Gemma's embedding scale, which loading has skipped
            model._init_weights(module)
    if tied:
        model.config.tie_word_embeddings = True

    def read(weight: TrunkWeight) -> StoredMatrix:
        return reader.float_matrix(weight, dtype) if weight.name in floats else reader.matrix(weight)

    identity = f"{dtype} {_reader_version()}" if lazy and source.is_identified else None
    return Trunk(model, QuantizedWeights(read, on_demand, tied, identity))


@cache
def _reader_version() -> str:
    """Identify the code that turns a model's files into matrices, so that no correction of it meets earlier results."""
    checksum = new_checksum(f"{__version__} {transformers.__version__}".encode())
    for path in sorted(Path(__file__).parent.rglob("*.py")):
        checksum.update(path.read_bytes())
    return checksum.hexdigest()


def _float_matrices(source: WeightSource, quantized: Container[str]) -> dict[str, TrunkWeight]:
    """Return the float matrices that become parameters as they are stored, by name."""
    shapes = source.architecture.parameters
    found = {
        weight.name: weight
        for weight in source.layout.trunk_weights
        if weight.name not in quantized and weight.pattern is None and len(shapes[weight.parameter]) == 2
    }
    # If a tied weight is stored twice, transformers decides whether the two are the same.
    stored = {weight.name for weight in source.layout.trunk_weights}
    twice = {one for name, owner in _tied_names(source, found).items() if name in stored for one in (name, owner)}
    return {name: weight for name, weight in found.items() if name not in twice}


def _is_usual(model: Any, name: str, dtype: torch.dtype) -> bool:
    """Return whether a parameter is the weight of a linear layer or an embedding, in the dtype of the whole model."""
    path, _, leaf = name.rpartition(".")
    owner = model.get_submodule(path)
    if leaf != "weight" or not isinstance(owner, nn.Linear | nn.Embedding) or _ROUTER.search(name):
        return False
    wider = (*(model._keep_in_fp32_modules or ()), *(model._keep_in_fp32_modules_strict or ()))
    is_wider = any(re.search(pattern.replace("*", ".*"), name) for pattern in wider)
    return owner.weight.dtype == dtype and not is_wider


def _named(architecture: Architecture, reader: _TrunkReader, apart: Container[str]) -> dict[str, Any]:
    """Build the state dict for ``from_pretrained``, leaving out the parameters in ``apart``."""
    found: dict[str, Any] = {}
    merged: dict[str, list[TrunkWeight]] = defaultdict(list)
    parted: dict[str, dict[str, torch.Tensor]] = defaultdict(dict)
    for weight in reader.weights:
        if weight.name in apart:
            continue
        if weight.name != weight.parameter:
            part = weight.name.removeprefix(f"{weight.parameter}/")
            parted[weight.parameter][part] = torch.from_numpy(dequantize(reader.matrix(weight)))
            continue
        if architecture.has_own_names(weight.key):
            found[weight.key] = _LazyTensor(reader, weight)
        elif weight.pattern is None:
            found[weight.parameter] = _LazyTensor(reader, weight)
        else:
            merged[weight.parameter].append(weight)
    for name, weights in merged.items():
        parts = [(weight.key, weight.pattern, reader.tensor(weight)) for weight in weights]
        found[name] = architecture.convert(name, parts)
    return found | {name: joined(name, parts, architecture.config) for name, parts in parted.items()}


def _tied_names(source: WeightSource, weights: Container[str]) -> dict[str, str]:
    """Map each parameter that is tied to one of some embeddings to that embedding."""
    if not getattr(source.config.get_text_config(), "tie_word_embeddings", False):  # not all families have it
        return {}
    tied: Any = getattr(source.architecture.model_class, "_tied_weights_keys", None) or {}
    return {name: owner for name, owner in dict(tied).items() if owner in weights}


class _TrunkReader:
    """Reads the trunk's weights."""

    def __init__(self, source: WeightSource) -> None:
        self._source = source
        self.weights = source.layout.trunk_weights

    def is_quantized(self, weight: TrunkWeight) -> bool:
        """Return whether a weight is a quantized matrix, or one part of a matrix that is stored in parts."""
        if len(self._source.architecture.parameters[weight.parameter]) != 2:
            return False
        if weight.parameter.endswith((".query", ".norm.scale")):  # stacked vectors, which nothing multiplies packed
            return False
        return weight.name != weight.parameter or (weight.pattern is None and not self._is_plain(weight))

    def tensor(self, weight: TrunkWeight) -> torch.Tensor:
        """Read a weight as an unquantized checkpoint would store it, for transformers' converters."""
        if not self._is_plain(weight):
            return torch.from_numpy(dequantize(self.matrix(weight)))
        stored = self._source.read_trunk_tensor(weight.parts[WEIGHT])
        gguf = self._source.layout.gguf
        if weight.rows is not None:
            stored = stored[slice(*weight.rows)]
        # Quantizing activations turns NaN into ordinary numbers, so the damage would not show in the logits. Minus
        # infinity is valid in a router's bias.
        if stored.dtype in _CHECKED_DTYPES and 0 < stored.numel() <= _CHECKED_SIZE_MAX and not stored.max() < math.inf:
            raise CheckpointError(
                f"{self._source.origin}: tensor {weight.parts[WEIGHT]} contains NaN or infinity; the file is damaged, "
                "download or convert it again"
            )
        if gguf is not None:
            return gguf.restore(weight.parameter, stored)
        architecture = self._source.architecture
        return architecture.quantization.restore(architecture.family, weight.parameter, stored)

    def float_matrix(self, weight: TrunkWeight, dtype: torch.dtype) -> StoredMatrix:
        """Read a float matrix, with the values that its parameter would have."""
        matrix = self.tensor(weight).to(dtype)
        self._check_shape(weight, tuple(matrix.shape))
        return plain_matrix(matrix)

    def _check_shape(self, weight: TrunkWeight, shape: tuple[int, ...]) -> None:
        wanted = self._source.architecture.parameters[weight.parameter]
        if shape != wanted:
            raise CheckpointError(
                f"{self._source.origin}: {weight.key} has the shape {list(shape)}, but "
                f"config.json says {list(wanted)}; the files do not belong together"
            )

    def matrix(self, weight: TrunkWeight) -> StoredMatrix:
        """Read a quantized weight without dequantizing it."""
        source = self._source
        specs = {part: source.trunk_spec(key) for part, key in weight.parts.items()}
        if is_table(weight.parameter):
            return self._table(weight, specs)
        tensors = {part: source.read_trunk_tensor(key) for part, key in weight.parts.items()}
        if source.layout.gguf is not None:
            matrix = gguf_matrix(specs[WEIGHT], tensors[WEIGHT], float(tensors.get(FACTOR, 1)))
            if weight.rows is not None:
                matrix = matrix.rows(slice(*weight.rows))
        else:
            try:
                bits = count_weights(specs.items(), trunk_weight_count(source.architecture, weight))[1]
                if weight.rows is None:
                    matrix = source.architecture.quantization.matrix(tensors, bits)
                else:
                    shards = source.config.num_key_value_heads
                    matrix = mimo.split_fused(source.architecture.quantization, tensors, shards, weight.rows)
            except CheckpointError as error:
                raise CheckpointError(f"{source.origin}: {weight.key}: {error}") from None
        if weight.name != weight.parameter:
            return matrix
        if weight.pattern is None:
            self._check_shape(weight, (matrix.outputs, matrix.inputs))
        return matrix if source.layout.gguf is None else source.layout.gguf.restore_matrix(weight.parameter, matrix)

    def _table(self, weight: TrunkWeight, specs: Mapping[str, TensorSpec]) -> StoredMatrix:
        """Memory-map a table that stays on disk. It may have one scale for all rows."""
        source = self._source
        kind, (count, inputs) = specs.get(WEIGHT) or next(iter(specs.values()))
        is_fp8 = kind in ("F8_E4M3", GGUF_FP8)
        scales = [part for part in specs if part != WEIGHT]
        factors = [FACTOR] if FACTOR in specs else []
        allowed = ["scales"] if kind == "F8_E4M3" else factors
        is_scaled_once = scales == allowed and all(math.prod(specs[part].shape) == 1 for part in scales)
        if not is_scaled_once or not (is_fp8 or kind in Scheme.__members__):
            raise CheckpointError(f"{source.origin}: {weight.key} is stored in {kind}, which is not supported")
        codes = source.read_trunk_tensor(weight.parts[WEIGHT], mapped=True)
        scale = source.read_trunk_tensor(weight.parts[scales[0]]).float() if scales else torch.ones(1)
        if is_fp8:
            return StoredMatrix(Scheme.FP8, count, inputs, codes.view(torch.uint8), scale.view(1, 1), group=inputs)
        return gguf_matrix(specs[WEIGHT], codes, float(scale))

    def _is_plain(self, weight: TrunkWeight) -> bool:
        return set(weight.parts) == {WEIGHT} and is_plain(self._source.trunk_spec(weight.parts[WEIGHT]))


class _LazyTensor:
    """A tensor that is read only when ``from_pretrained`` indexes it with ``[...]``."""

    def __init__(self, reader: _TrunkReader, weight: TrunkWeight) -> None:
        self._reader = reader
        self._weight = weight

    def __getitem__(self, index: Any) -> torch.Tensor:
        return self._reader.tensor(self._weight)[index]


def generation_config_of(source: WeightSource) -> GenerationConfig:
    """Read generation_config.json, falling back to config.json as ``from_pretrained`` does."""
    path = source.config_directory / "generation_config.json"
    options = dict[str, Any]()
    if not path.is_file():
        options = {"config_file_name": "config.json", "_from_model_config": True}
    with in_utf8(source.config_directory, CONFIG_FILES) as directory:
        try:
            found = GenerationConfig.from_pretrained(directory, local_files_only=True, **options)
            ends = found.eos_token_id if isinstance(found.eos_token_id, list) else [found.eos_token_id]
            if any(isinstance(end, str) for end in ends):
                raise ValueError(f"eos_token_id is {found.eos_token_id!r}, not a token id")
            return found
        except Exception as error:  # the file defines the end tokens, so no default may replace it
            raise CheckpointError(f"{path} cannot be used: {brief(error)}; fix it or download it again") from error


def _align(model: nn.Module) -> None:
    """Copy parameters that a converter cut out of a larger tensor into aligned memory of their own."""
    for parameter in model.parameters():
        if parameter.data_ptr() % ALIGNMENT_BYTES or not parameter.is_contiguous():
            spec = TensorSpec(DTYPE_CODES[parameter.dtype], tuple(parameter.shape))
            (private,) = aligned_views([spec])
            parameter.data = private.copy_(parameter.data)
