"""An embedding model's forward pass. Its matrices stay in their stored format, so it takes as much memory as its files.

transformers finds and checks the tensors. The C library computes the layers of the common families
(`meshmoe.encoders.embedding.families`), and for the others only the products with 16-bit or quantized matrices.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from math import sqrt
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING, MODEL_MAPPING

from meshmoe.core.errors import CheckpointError, brief
from meshmoe.encoders.embedding.families import NativeFamily, has_native_layers
from meshmoe.encoders.embedding.inputs import Tokens
from meshmoe.encoders.embedding_files.description import EmbeddingModel, Projection, read_tensor
from meshmoe.model.architecture import quiet_transformers
from meshmoe.model.building import building
from meshmoe.model.gguf.matrices import gguf_matrix, read_factor
from meshmoe.model.kinds import Pooling
from meshmoe.native.encoder.description import Ungated
from meshmoe.native.encoder.gpu import GpuSource
from meshmoe.native.encoder.operations import activated, ordered_sum
from meshmoe.native.encoder.stack import EncoderStack
from meshmoe.native.library import ThreadPool
from meshmoe.native.matrix import Matrix, StoredMatrix, dequantize, pack, plain_matrix


class _PackedLinear(nn.Module):
    def __init__(self, matrix: StoredMatrix, bias: Tensor | None, threads: ThreadPool) -> None:
        super().__init__()
        self.matrix = pack(matrix, bias)
        self._threads = threads
        self.weight = torch.empty(0)  # some models read its dtype

    def forward(self, x: Tensor) -> Tensor:
        y = self.matrix(x.reshape(-1, x.shape[-1]), self._threads.address)
        return y.contiguous().view(*x.shape[:-1], -1)


class _StoredEmbedding(nn.Module):
    def __init__(self, matrix: StoredMatrix, scale: float) -> None:
        super().__init__()
        self._matrix = matrix
        self._scale = scale
        self.weight = torch.empty(0)

    def forward(self, ids: Tensor) -> Tensor:
        distinct, places = torch.unique(ids, return_inverse=True)
        return (torch.from_numpy(dequantize(self._matrix.rows(distinct))) * self._scale)[places]


class _Projection(NamedTuple):
    """A linear layer for pooled vectors, and whether tanh follows it."""

    matrix: Matrix
    tanh: bool


class Network:
    """A loaded model. It must be used on one thread at a time.

    Attributes:
        is_native: Whether the C library computes its layers. Otherwise transformers does, and batches are padded.
    """

    def __init__(
        self,
        model: EmbeddingModel,
        threads: ThreadPool,
        before_layer: Callable[[], None],
        gpus: GpuSource | None = None,
    ) -> None:
        """Load the weights. ``before_layer`` is called between layers, and may raise to end a forward pass.

        Raises:
            CheckpointError: Tensors are missing, do not fit the configuration, or cannot be read.
        """
        self._model = model
        self._threads = threads
        self._before_layer = before_layer
        self.is_native = has_native_layers(model)
        self._module = _load(model, threads, packs_all=self.is_native)
        self._pooling = model.pooling
        self._projections = [_load_projection(one) for one in model.projections]
        self._native: tuple[NativeFamily, EncoderStack] | None = None
        if self.is_native:
            family = NativeFamily(model, self._module)
            self._native = family, EncoderStack(family.description, gpus)
            if family.head:
                dense, classifier = family.head
                self._pooling = ("cls",)
                self._projections = [_Projection(dense.matrix, True), _Projection(classifier.matrix, False)]
            return
        for layers in self._module.modules():
            if not isinstance(layers, nn.ModuleList):
                continue
            for layer in layers:
                layer.register_forward_pre_hook(lambda *_: before_layer())

    @property
    def gpu_warning(self) -> str:
        """Why it has given up its GPU; empty as a rule."""
        return "" if self._native is None else self._native[1].gpu_warning

    @property
    def gpu_name(self) -> str:
        """The GPU that computed the latest batch; empty for the CPU."""
        return "" if self._native is None else self._native[1].gpu_name

    @property
    def vram_bytes(self) -> int:
        """The memory that its weights take on a GPU now."""
        return 0 if self._native is None else self._native[1].vram_bytes

    def close(self) -> None:
        """Free the working memory and the VRAM."""
        if self._native is not None:
            self._native[1].close()

    @torch.inference_mode()
    def forward(self, batch: Sequence[Tokens]) -> Tensor:
        """Return each input's vector before normalization, or for a reranker its score as a vector of one logit."""
        if self._native is not None:
            family, stack = self._native
            rows = family.embed(batch)
            stack.run(rows, self._threads, self._before_layer)
            states = list(rows.x.split_with_sizes(list(rows.lengths)))
        else:
            output = self._forward_padded(batch)
            if not self._pooling:
                return output
            states = [own[: len(tokens.ids)] for own, tokens in zip(output, batch, strict=True)]
        vectors = torch.cat([torch.stack([_pool(mode, own) for own in states]) for mode in self._pooling], dim=1)
        for matrix, tanh in self._projections:
            if matrix.inputs != vectors.shape[1]:
                raise RuntimeError(f"a projection takes {matrix.inputs} dimensions, but gets {vectors.shape[1]}")
            vectors = matrix(vectors, self._threads.address)
            if tanh:
                vectors = activated(vectors, Ungated.TANH, self._threads)
        return vectors

    def _forward_padded(self, batch: Sequence[Tokens]) -> Tensor:
        """Return transformers' first output: the hidden states with their padding, or a classifier's logits."""
        lengths = torch.tensor([len(tokens.ids) for tokens in batch])
        longest = int(lengths.max())
        padding = getattr(self._model.config, "pad_token_id", None) or 0
        positions = torch.arange(longest)
        mask = positions < lengths[:, None]
        ids = torch.tensor([tokens.ids + [padding] * (longest - len(tokens.ids)) for tokens in batch])
        inputs = {"input_ids": ids, "attention_mask": mask.long()}
        if self._model.uses_token_types:
            second_from = torch.tensor([tokens.second_from for tokens in batch])
            inputs["token_type_ids"] = ((positions >= second_from[:, None]) & mask).long()
        output: Tensor = self._module(**inputs)[0]
        return output


def _pool(mode: Pooling, states: Tensor) -> Tensor:
    """Pool one input's ``[tokens, hidden]`` states."""
    count = len(states)
    if mode == "cls":
        return states[0]
    if mode == "lasttoken":
        return states[-1]
    if mode == "max":
        return states.amax(dim=0)
    if mode == "weightedmean":
        states = states * torch.arange(1, count + 1)[:, None]
        count = count * (count + 1) // 2
    # With a plain number as the divisor, torch may multiply by its reciprocal instead.
    return ordered_sum(states) / torch.tensor([sqrt(count) if mode == "mean_sqrt_len_tokens" else float(count)])


def _load_projection(projection: Projection) -> _Projection:
    files = projection.files
    name = projection.name
    spec = files.tensors[f"{name}.weight"]
    stored = read_tensor(files, f"{name}.weight", projection.rows)
    matrix = gguf_matrix(spec, stored, read_factor(files, f"{name}.weight"))
    weight = torch.from_numpy(dequantize(matrix))
    if projection.rows:
        weight = weight[:1] - weight[1:].sum(dim=0)
    bias = read_tensor(files, f"{name}.bias").float() if f"{name}.bias" in files.tensors else None
    if bias is not None and bias.shape != weight.shape[:1]:
        raise CheckpointError(f"{files.paths[0]}: {name}.bias does not fit its weights; download the model again")
    return _Projection(pack(plain_matrix(weight), bias), projection.tanh)


def _load(model: EmbeddingModel, threads: ThreadPool, *, packs_all: bool) -> nn.Module:
    """Build the transformers model, and move its matrices to the C library: float32 ones only with ``packs_all``.

    ``from_pretrained`` knows the tensor names of every family's safetensors, but no GGUF format. So it gets a
    placeholder without memory for each GGUF matrix, which is read afterwards.
    """
    state: dict[str, Tensor] = {}
    later: set[str] = set()
    for name, weight in model.weights.items():
        if model.is_gguf and len(weight.shape) == 2 and model.files.tensors[weight.key].dtype != "F32":
            later.add(name)
            state[name] = torch.zeros(()).expand(weight.shape)
        else:
            state[name] = model.tensor(name)
    module = _from_pretrained(model, state, max(state.values(), key=Tensor.numel).dtype)
    state.clear()  # so that packing a matrix frees its stored form
    for path in [path for path, _ in module.named_modules()]:
        part: Any = module.get_submodule(path)
        if (name := f"{path}.weight") in later:
            matrix = model.matrix(name)
        elif (packs_all and type(part) is nn.Linear) or (
            isinstance(part, nn.Linear | nn.Embedding) and part.weight.dtype != torch.float32
        ):
            matrix = plain_matrix(part.weight.data)
        else:
            continue
        if type(part) is nn.Linear:
            bias = None if part.bias is None else part.bias.data.float()
            module.set_submodule(path, _PackedLinear(matrix, bias, threads))
        elif part is module.get_input_embeddings():
            module.set_submodule(path, _StoredEmbedding(matrix, float(getattr(part, "embed_scale", 1.0))))
        else:
            part.weight = nn.Parameter(torch.from_numpy(dequantize(matrix)))
    converted: nn.Module = module.float().requires_grad_(False)
    return converted


def _from_pretrained(model: EmbeddingModel, state: dict[str, Tensor], dtype: torch.dtype) -> Any:
    config = copy.deepcopy(model.config)
    config.use_cache = False
    classes: Any = MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING if not model.pooling else MODEL_MAPPING
    with building(), quiet_transformers():
        try:
            module, info = classes[type(config)].from_pretrained(
                None,
                config=config,
                state_dict=state,
                dtype=dtype,
                output_loading_info=True,
                ignore_mismatched_sizes=True,  # reported below, in one line
            )
        except Exception as error:
            raise CheckpointError(f"{model.origin} cannot be loaded: {brief(error)}") from error
    for name, stored, wanted in sorted(info["mismatched_keys"]):
        raise CheckpointError(
            f"{model.origin}: {name} has the shape {list(stored)}, but the configuration says {list(wanted)}; "
            "the files do not belong together"
        )
    # BERT's own pooler feeds only classification heads, so embedding models often leave it out.
    for name in sorted(name for name in info["missing_keys"] if not name.startswith("pooler.")):
        raise CheckpointError(f"{model.origin}: tensors for {name} are missing; the checkpoint is incomplete")
    return module
