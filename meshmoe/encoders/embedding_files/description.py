"""What an embedding or reranking model computes, independent of its file format."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenizers import Tokenizer
from torch import Tensor

from meshmoe.model.formats.tensors import TensorFiles, aligned_buffer, bytes_of, view_as
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.model.gguf.matrices import gguf_matrix, read_factor
from meshmoe.model.kinds import ModelKind, Pooling
from meshmoe.native.matrix import StoredMatrix

TOKENS_MAX = 8192
"""The longest input for any model. It bounds the memory of a forward pass, and is OpenAI's limit too."""


@dataclass(frozen=True)
class Projection:
    """A linear layer that is applied to the pooled vector.

    Attributes:
        files: Holds ``NAME.weight`` and, optionally, ``NAME.bias``.
        tanh: Whether tanh is applied to the result.
        name: The layer's name in the files.
        rows: For a language model that reranks, the rows of "yes" and "no" in its head. The result is their difference.
    """

    files: TensorFiles
    tanh: bool
    name: str = "linear"
    rows: tuple[int, ...] = ()


@dataclass(frozen=True)
class Weight:
    """A parameter's place in the files.

    Attributes:
        key: The stored tensor.
        shape: The parameter's shape.
        first_row: Where the parameter begins, if the tensor holds several.
        shift: What the converter has added to each element.
    """

    key: str
    shape: tuple[int, ...]
    first_row: int = 0
    shift: float = 0.0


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
        pooling: The pooled vectors, which are concatenated. Empty for a reranker with a classification head.
        projections: Applied in order after pooling.
        normalizes: Whether the final vector is scaled to unit length unless a request decides that.
        prompt: Text that is put before every input or query.
        prompts: Other such texts, by the name with which a request selects them. None if one cannot be applied.
        template: Formats a prompt and one text or a pair, special tokens included. None if there is no such format.
        dimensions_max: How many leading dimensions of a vector are kept; None for all.
        truncates_end: Whether a long input loses its end, as opposed to its start.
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
    prompts: Mapping[str, str | None] = field(default_factory=dict)
    template: Callable[[str, Sequence[str]], str] | None = None
    dimensions_max: int | None = None
    truncates_end: bool = True

    @property
    def size_bytes(self) -> int:
        """The total size of the weights."""
        all_files = {self.files, *(projection.files for projection in self.projections)}
        return sum(spec.size_bytes for files in all_files for spec in files.tensors.values())

    @property
    def is_gguf(self) -> bool:
        """Whether the files are in GGUF format."""
        return isinstance(self.files, GgufFiles)

    def tensor(self, name: str) -> Tensor:
        """Read one of `weights`. Returns and raises as `read_tensor`."""
        weight = self.weights[name]
        stored = read_tensor(self.files, weight.key)
        if weight.shift:
            return stored.float() - weight.shift
        if stored.dim() < len(weight.shape):
            return stored[None]
        return stored[weight.first_row : weight.first_row + weight.shape[0]] if weight.shape else stored

    def matrix(self, name: str) -> StoredMatrix:
        """Read a two-dimensional one of `weights` without dequantizing it. Raises as `read_tensor`."""
        weight = self.weights[name]
        return gguf_matrix(self.files.tensors[weight.key], self.tensor(name), read_factor(self.files, weight.key))


def read_tensor(files: TensorFiles, key: str, rows: Sequence[int] = ()) -> Tensor:
    """Read a tensor, or only some of its ``rows``, into new memory. Quantized blocks are returned as bytes.

    Raises:
        CheckpointError: The file cannot be read.
        CapacityError: There is not enough memory.
    """
    spec = files.tensors[key]
    spec = spec._replace(shape=(len(rows), *spec.shape[1:])) if rows else spec
    buffer = aligned_buffer(spec.size_bytes)
    for row, part in zip(rows or (0,), buffer.chunk(len(rows) or 1), strict=True):
        files.read_into(key, row * len(part), bytes_of(part))
    return view_as(buffer, spec)
