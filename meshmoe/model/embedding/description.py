"""What an embedding or reranking model computes, independent of its file format."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from tokenizers import Tokenizer
from torch import Tensor

from meshmoe.model.formats.tensors import TensorFiles, aligned_buffer, bytes_of, view_as
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.native.matrix import Scheme, StoredMatrix

ModelKind = Literal["generate", "embed", "rerank"]

KIND_NAMES: dict[ModelKind, str] = {
    "generate": "a text generation model",
    "embed": "an embedding model",
    "rerank": "a reranking model",
}

ROUTES: dict[ModelKind, str] = {"embed": "/v1/embeddings", "rerank": "/v1/rerank"}

Pooling = Literal["cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean", "lasttoken"]
"""How the hidden states of an input's tokens become one vector. The names are those of sentence-transformers."""

TOKENS_MAX = 8192
"""The longest input for any model. It bounds the memory of a forward pass, and is OpenAI's limit too."""


@dataclass(frozen=True)
class Projection:
    """A linear layer that is applied to the pooled vector.

    Attributes:
        files: Holds ``linear.weight`` and, optionally, ``linear.bias``.
        tanh: Whether tanh is applied to the result.
    """

    files: TensorFiles
    tanh: bool


@dataclass(frozen=True)
class Weight:
    """A parameter's place in the files.

    Attributes:
        key: The stored tensor.
        shape: The parameter's shape.
        first_row: Where the parameter begins, if the tensor holds several.
    """

    key: str
    shape: tuple[int, ...]
    first_row: int = 0


@dataclass(frozen=True, kw_only=True)
class EmbeddingModel:
    """An embedding or reranking model whose files are open. No weights have been read.

    Attributes:
        origin: Its directory or file, for messages.
        kind: ``embed`` or ``rerank``.
        config: The transformers configuration.
        files: The weight files.
        weights: The stored tensors, by the names that transformers expects in a checkpoint.
        tokenizer: Adds the model's special tokens to one text or to a pair.
        tokens_max: The longest input, including special tokens.
        uses_token_types: Whether the model is told which text of a pair each token belongs to.
        pooling: The pooled vectors, which are concatenated. Empty for a reranker.
        projections: Applied in order after pooling.
        normalizes: Whether the final vector is scaled to unit length.
        prompt: Text that is put before every input.
    """

    origin: str
    kind: ModelKind
    config: Any
    files: TensorFiles
    weights: Mapping[str, Weight]
    tokenizer: Tokenizer
    tokens_max: int
    uses_token_types: bool
    pooling: tuple[Pooling, ...] = ()
    projections: tuple[Projection, ...] = ()
    normalizes: bool = False
    prompt: str = ""

    @property
    def size_bytes(self) -> int:
        """The total size of the weights."""
        all_files = (self.files, *(projection.files for projection in self.projections))
        return sum(spec.size_bytes for files in all_files for spec in files.tensors.values())

    @property
    def is_gguf(self) -> bool:
        """Whether the files are in GGUF format."""
        return isinstance(self.files, GgufFiles)

    def tensor(self, name: str) -> Tensor:
        """Read one of `weights`. Returns and raises as `read_tensor`."""
        weight = self.weights[name]
        stored = read_tensor(self.files, weight.key)
        if stored.dim() < len(weight.shape):
            return stored[None]
        return stored[weight.first_row : weight.first_row + weight.shape[0]] if weight.shape else stored

    def matrix(self, name: str) -> StoredMatrix:
        """Read a two-dimensional one of `weights` without dequantizing it. Raises as `read_tensor`."""
        weight = self.weights[name]
        outputs, inputs = weight.shape
        return StoredMatrix(Scheme(self.files.tensors[weight.key].dtype), outputs, inputs, self.tensor(name))


def read_tensor(files: TensorFiles, key: str) -> Tensor:
    """Read a tensor into new memory. Quantized blocks are returned as bytes.

    Raises:
        CheckpointError: The file cannot be read.
        CapacityError: There is not enough memory.
    """
    spec = files.tensors[key]
    buffer = aligned_buffer(spec.size_bytes)
    files.read_into(key, 0, bytes_of(buffer))
    return view_as(buffer, spec)
