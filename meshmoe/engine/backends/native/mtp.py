"""Drafts tokens for speculative decoding with a model's own multi-token prediction (MTP) layer.

For each token, the layer takes the model's last hidden state and the embedding of the following token. It has its own
KV cache, which can start at any position: at the last chunk of a prompt that this node prefilled through all layers, or
at the first generated token if peers compute the last layers. While no drafts are requested, hidden states are
buffered, and the layer catches up later. For each draft token after the first, it takes its own previous output.

Drafts affect only the speed of generation, never its tokens. So the layer is quantized more coarsely than the model,
and a model works without it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from ctypes import POINTER, addressof, byref, c_float, c_int32, cast
from typing import Any
from weakref import finalize

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import Expert, expert_bytes
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.weights import norm_offset, require
from meshmoe.engine.kvcache.blocks import ROWS_MAX, BlockPool, KvSequence, NoBlocksError
from meshmoe.engine.speculative import DraftSequence, common_length
from meshmoe.model.architecture import find_experts_modules
from meshmoe.model.experts import expert_shapes, load_expert_matrices
from meshmoe.model.formats.tensors import aligned_buffer, bytes_of
from meshmoe.model.mtp import MtpLayer
from meshmoe.model.store.unit_names import digest_of
from meshmoe.model.trunk import load_trunk
from meshmoe.native.library import (
    ROW,
    Kind,
    LayerTable,
    MatrixTable,
    Mixer,
    ModelTable,
    ThreadPool,
    WorkspaceTable,
    library,
)
from meshmoe.native.matrix import PANEL, Matrix, pack, packed_bytes, plain_matrix
from meshmoe.native.packed_files import PackedFiles

Floats = NDArray[np.float32]


MEMORY_SHARE_MAX = 1 / 8
"""The fraction of the machine's free memory that the layer may use. Beyond that, experts are a better use for it."""


_ROWS = 256 * PANEL
"""How many rows of a head are quantized at a time."""


class MtpModel:
    """The MTP layer, packed for the C library. It is read-only, so several engines may share it.

    Attributes:
        table: Its description for the library. An empty layer comes first, because running layer 0 would overwrite the
            input with embeddings.
        native: The layer as a model of its own.
        size_bytes: Size of its weights, without the embedding and the head.
    """

    def __init__(
        self, layer: MtpLayer, main: NativeModel, files: PackedFiles | None = None, *, rounded: bool = True
    ) -> None:
        """Pack the layer.

        Args:
            layer: Its tensors.
            main: The model whose embedding, head and final norm it uses.
            files: The on-disk cache of packed weights; None to pack them in memory.
            rounded: Whether to quantize float weights: experts to 4 bits, and the rest to 8.

        Raises:
            CheckpointError: Tensors are missing or damaged.
            UnsupportedModelError: The layer uses something that the library lacks, or needs too much memory.
        """
        kinds = (Kind.Q8_0, Kind.Q4_0) if rounded else (None, None)
        count = layer.checkpoint.layers[0].n_experts
        each_bytes = expert_bytes(expert_shapes(layer.checkpoint, 0, main.dtype), kinds[1])
        needed_bytes = count * each_bytes
        fits = needed_bytes <= MEMORY_SHARE_MAX * memory().available_bytes
        require(fits, f"it needs {format_size(needed_bytes)} of memory, which is more than an eighth of what is free")
        trunk = load_trunk(layer.checkpoint, main.dtype)
        module: Any = trunk.module
        gated = getattr(module.model, "hyper_connection_mixer", None)
        offset = norm_offset((module.model.norm if gated is None else gated.hc_norm).__class__)
        self.native = NativeModel(module, find_experts_modules(module), main.dtype, trunk.matrices, kinds[0])
        self._joining = pack(layer.joining, None, kinds[0])
        self._embedding_norm, self._hidden_norm = (
            (norm.float() + offset).numpy() for norm in (layer.embedding_norm, layer.hidden_norm)
        )
        # The cache belongs to the model's digest, which does not tell one MTP file from another.
        tag = digest_of(bytes_of(layer.joining.codes).tobytes() + str(layer.checkpoint.formats).encode()).hex()[:8]
        kept = _in_memory if files is None else files.load

        def expert(index: int) -> Expert:
            def packed() -> Mapping[str, Matrix]:
                stored = load_expert_matrices(layer.checkpoint, ExpertId(0, index), main.dtype)
                return Expert.of(stored, kinds[1]).matrices

            found = kept(f"mtp-{tag}-{index:03}", each_bytes, packed)
            return Expert(found.get("gate"), found["up"], found["down"])

        self._experts = [expert(index) for index in range(count)]
        self._addresses = np.array([expert.address for expert in self._experts], np.uint64)
        self._layers = (LayerTable * 2)(LayerTable(moe=-1, mixer=Mixer.NONE, scale=1.0), self.native.layers[0])
        self._layers[1].experts = self._addresses.ctypes.data
        self.table = ModelTable.from_buffer_copy(self.native.table)
        self.table.layers = addressof(self._layers)
        self.table.layer_count = 2
        self._head = Matrix(main.table.head)
        size_bytes = packed_bytes(Kind.Q4_0, self._head.outputs, self._head.inputs)
        if rounded and self._head.size_bytes > 1.2 * size_bytes:  # smaller heads have about 4 bits already
            self._head = kept("mtp-head", size_bytes, lambda: {"head": quantize_head(self._head)})["head"]
        self.table.embedding = main.table.embedding
        self.table.head = self._head.table
        self._main = main
        self.size_bytes = self.native.token_trunk_bytes + sum(expert.size_bytes for expert in self._experts)

    def join(self, tokens: Sequence[int], hidden: Floats, threads: int) -> Tensor:
        """Compute the layer's input ``[n, H]`` from tokens and the last hidden states of the tokens before them.

        With hyper-connections, each of a token's streams is joined with the same embedding.
        """
        eps = self.table.norm_eps
        size = self.table.hidden
        streams = _normed(hidden.reshape(len(tokens), -1, size), self._hidden_norm.reshape(-1, size), eps)
        embeddings = _normed(embeddings_of(self.table, tokens), self._embedding_norm, eps)
        both = np.concatenate([np.broadcast_to(embeddings[:, None], streams.shape), streams], 2)
        return self._joining(torch.from_numpy(both.reshape(-1, 2 * size)), threads).reshape(len(tokens), -1)

    def ended(self, hidden: Floats, table: ModelTable) -> Floats:
        """Apply the final norm of `table`, which is this layer's or the main model's, to hidden states."""
        return final_norm(table, hidden)

    def told(self, hidden: Floats) -> Floats:
        """Turn the output of the main model's last layer into the hidden states that `join` takes."""
        return self.ended(hidden, self._main.table)


def _normed(x: Floats, weight: Floats, eps: float) -> Floats:
    found: Floats = x / np.sqrt(np.square(x).mean(-1, keepdims=True) + eps) * weight
    return found


def final_norm(table: ModelTable, hidden: Floats) -> Floats:
    """Apply a model's last RMS norm to hidden states ``[n, H]``. Qwen4 has none."""
    if not table.norm:
        return hidden
    return _normed(hidden, np.ctypeslib.as_array(cast(table.norm, POINTER(c_float)), (table.hidden,)), table.norm_eps)


def embeddings_of(table: ModelTable, tokens: Sequence[int]) -> Floats:
    """Return the rows ``[n, H]`` of a model's embedding for some tokens, without its scale."""
    return np.concatenate([Matrix(table.embedding).unpack(token, token + 1) for token in tokens])


def run_layers(
    model: ModelTable, workspace: WorkspaceTable, threads: int, rows: Sequence[tuple[Any, ...]], x: Tensor, first: int
) -> tuple[Tensor, Floats]:
    """Run a model from layer ``first`` on, for `ROW` entries whose inputs are ``x``. The last one must want logits.

    Returns:
        Its logits, ``[vocabulary]``, and its normalized output, ``[1, H]``.

    Raises:
        MemoryError: The workspace cannot be allocated.
    """
    workspace.threads = threads
    if not library().meshmoe_fit(byref(workspace), byref(model), len(rows), 1):
        raise MemoryError
    size = np.dtype(ROW).itemsize // 4
    np.ctypeslib.as_array(cast(workspace.rows, POINTER(c_int32)), (len(rows) * size,)).view(ROW)[:] = rows
    size = x.shape[1]
    between = cast(workspace.x if size == model.hidden else workspace.streams, POINTER(c_float))
    states = np.ctypeslib.as_array(between, (len(rows), -(-size // PANEL) * PANEL))[:, :size]
    states[:] = x.numpy()
    if library().meshmoe_run(byref(model), byref(workspace), first, model.layer_count) != model.layer_count:
        raise MemoryError
    logits = np.ctypeslib.as_array(cast(workspace.logits, POINTER(c_float)), (int(model.head.outputs),))
    return torch.from_numpy(logits.copy()), final_norm(model, states[-1:].copy())


def quantize_head(head: Matrix) -> Matrix:
    """Quantize a head to 4 bits. Reading the head is a large part of a draft's cost, and this at least halves it."""
    panels = aligned_buffer(packed_bytes(Kind.Q4_0, head.outputs, head.inputs))
    each_bytes = len(panels) // -(-head.outputs // PANEL)
    for begin in range(0, head.outputs, _ROWS):
        end = min(begin + _ROWS, head.outputs)
        room = panels[begin // PANEL * each_bytes : -(-end // PANEL) * each_bytes]
        part = pack(plain_matrix(torch.from_numpy(head.unpack(begin, end))), None, Kind.Q4_0, room)
    table = MatrixTable.from_buffer_copy(part.table)
    table.panels = panels.data_ptr()
    table.outputs = head.outputs
    return Matrix(table, panels)


def _in_memory(_name: str, _size_bytes: int, make: Callable[[], Mapping[str, Matrix]]) -> Mapping[str, Matrix]:
    return make()


class MtpSequence(DraftSequence):
    """One sequence's KV cache in the MTP layer, and the hidden states that the layer has not processed yet."""

    def __init__(self, drafts: MtpDrafts) -> None:
        self._drafts = drafts
        self._sequence = KvSequence(drafts.blocks)
        self._begin = self._end = 0
        """The range of positions whose hidden states are buffered."""
        self._hidden: list[Tensor] = []
        self._ahead: list[int] = []
        """The unverified tokens at the end of the KV cache."""
        self._outputs: list[tuple[Tensor, Floats]] = []
        """The results of `MtpDrafts.read` for the last verified token, and for each of those."""

    def note(self, begin: int, hidden: Tensor) -> None:
        """Buffer the hidden states ``[n, H]`` of the tokens from position `begin` on.

        Only the last `ROWS_MAX` of a large chunk are kept, because the CPU computes this layer.
        """
        if len(hidden) > ROWS_MAX:
            begin += len(hidden) - ROWS_MAX
            hidden = hidden[-ROWS_MAX:].clone()
        if begin != self._end or begin + len(hidden) - self._begin > ROWS_MAX:  # a gap, or the buffer is full
            self.close()
            self._begin = begin
        self._hidden.append(hidden)
        self._end = begin + len(hidden)

    def logits(self, ids: Sequence[int], ahead: Sequence[int]) -> Tensor | None:
        """See `DraftSequence.logits`. The model must have processed all of `ids` but the last."""
        if self._end != len(ids) - 1 or not (self._hidden or self._outputs):
            return None
        same = 0 if self._hidden else common_length(self._ahead, ahead)
        self._sequence.truncate(self._sequence.length - len(self._ahead) + same)
        del self._ahead[same:], self._outputs[same + 1 :]
        try:
            if self._hidden:
                hidden = self._drafts.model.told(torch.cat(self._hidden).float().numpy())
                self._outputs = [self._drafts.read(self._sequence, ids[self._begin + 1 :], hidden)]
                self._hidden = []
                self._begin = self._end
            for token in ahead[same:]:
                self._outputs.append(self._drafts.read(self._sequence, [token], self._outputs[-1][1]))
                self._ahead.append(token)
        except (NoBlocksError, MemoryError):  # generation continues without drafts
            self.close()
            return None
        return self._outputs[-1][0]

    def close(self) -> None:
        """Free the KV cache and the buffered hidden states."""
        self._sequence.close()
        self._hidden = []
        self._begin = self._end
        self._ahead = []
        self._outputs = []


class MtpDrafts:
    """The MTP layer's working state and KV cache in one engine. Only the compute thread may use it."""

    def __init__(self, model: MtpModel, kv_bytes: int, threads: ThreadPool) -> None:
        self.model = model
        self.blocks = BlockPool(model.native.block_bytes, kv_bytes)
        self._threads = threads
        self._workspace = WorkspaceTable()
        finalize(self, library().meshmoe_clear, byref(self._workspace))

    def sequence(self) -> MtpSequence:
        """Begin drafting for one request."""
        return MtpSequence(self)

    def read(self, sequence: KvSequence, tokens: Sequence[int], hidden: Floats) -> tuple[Tensor, Floats]:
        """Run the layer on tokens, each paired with the last hidden state of the token before it.

        Returns:
            The logits after the last token, ``[vocabulary]``, and that token's normalized output, ``[1, H]``.

        Raises:
            NoBlocksError: The KV cache is full.
            MemoryError: The workspace cannot be allocated.
        """
        model = self.model
        threads = self._threads.address
        begin = sequence.length
        sequence.reserve(len(tokens))
        rows = [
            (sequence.table_at, 0, 0, *model.native.positions.rotations(at, long=False), at, token, wanted, 1.0, 0, 0)
            for at, (token, wanted) in enumerate(zip(tokens, [0] * (len(tokens) - 1) + [1], strict=True), begin)
        ]
        found = run_layers(model.table, self._workspace, threads, rows, model.join(tokens, hidden, threads), 1)
        sequence.length = sequence.reading = begin + len(tokens)
        return found
