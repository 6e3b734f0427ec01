"""Drafts tokens for speculative decoding with a model's own multi-token prediction (MTP) layer.

For each token, the layer takes the model's last hidden state and the embedding of the following token. It has its own
KV cache, which starts at the first token that was not in the prefix cache. Hidden states are buffered until a draft is
requested, or until there are enough for a prefill step. For each draft token after the first, the layer takes its own
previous output. It runs where the model's head is (`meshmoe.engine.backends.native.drafters.gpu`).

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
from meshmoe.engine.backends.native.drafters.gpu import DrafterDevice, DrafterParts
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.weights import norm_offset, require
from meshmoe.engine.kvcache.blocks import ROWS_MAX, BlockPool, HostMemory, KvSequence, NoBlocksError
from meshmoe.engine.speculative import DraftSequence, common_length
from meshmoe.model.architecture import find_experts_modules
from meshmoe.model.experts import expert_shapes, load_expert_matrices
from meshmoe.model.formats.tensors import aligned_buffer, bytes_of
from meshmoe.model.mtp import MtpLayer
from meshmoe.model.store.unit_names import digest_of
from meshmoe.model.trunk import load_trunk
from meshmoe.native.gpu_model import DrafterTable
from meshmoe.native.library import (
    ROW,
    ExpertTable,
    Kind,
    LayerTable,
    MatrixTable,
    Mixer,
    ModelTable,
    SamplingTable,
    ThreadPool,
    WorkspaceTable,
    library,
)
from meshmoe.native.matrix import PANEL, Matrix, pack, packed_bytes, plain_matrix
from meshmoe.native.packed_files import PackedFiles, pack_trunk

type Floats = NDArray[np.float32]


MEMORY_SHARE_MAX = 1 / 8
"""The fraction of the machine's free memory that the layer may use. Beyond that, experts are a better use for it."""


_ROWS = 256 * PANEL
"""How many rows of a head are quantized at a time."""

_PREFILL_ROWS = 32
"""From this many buffered hidden states on, the layer computes only their keys and values, in steps of their own."""


class MtpModel:
    """The MTP layer, packed for the C library. It is read-only, so several engines may share it.

    Attributes:
        table: Its description for the library. An empty layer comes first, because running layer 0 would overwrite the
            input with embeddings.
        prefill_table: The same without the feed-forward part, which the KV cache does not depend on.
        native: The layer as a model of its own.
        size_bytes: Size of its weights, without the embedding and the head.
        weight_bytes: The memory that it adds to the model's, which includes its own 4-bit copy of the head.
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
        trunk_files = files if main.mapped_files else None
        modules = find_experts_modules(module)
        self.native = NativeModel(module, modules, main.dtype, trunk.matrices, kinds[0], files=trunk_files)
        (self._joining,) = pack_trunk(trunk_files, [layer.joining], None, kinds[0])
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
        has_own_head = rounded and is_worth_quantizing(self._head.size_bytes, size_bytes)
        if has_own_head:
            self._head = kept("mtp-head", size_bytes, lambda: {"head": quantize_head(self._head)})["head"]
        self.table.embedding = main.table.embedding
        self.table.head = self._head.table
        self._prefill_layers = (LayerTable * 2)(*self._layers)
        self._prefill_layers[1].moe = -1
        self._prefill_layers[1].dense = ExpertTable()
        self._prefill_layers[1].dense_mix = MatrixTable()
        self.prefill_table = ModelTable.from_buffer_copy(self.table)
        self.prefill_table.layers = addressof(self._prefill_layers)
        self._main = main
        self.size_bytes = self.native.token_trunk_bytes + sum(expert.size_bytes for expert in self._experts)
        self.weight_bytes = self.size_bytes + self._joining.size_bytes + (size_bytes if has_own_head else 0)

    def release_pages(self) -> None:
        """Free the RAM of the weights that are mapped from files, until a draft needs them."""
        self.native.release_all_pages()
        for matrix in (self._joining, self._head, *(expert.up for expert in self._experts)):
            matrix.release_pages()

    def gpu_parts(self, blocks: int) -> DrafterParts:
        """Describe the layer for a GPU, with a KV cache of so many blocks. There it shares the model's head."""
        table = ModelTable.from_buffer_copy(self.table)
        table.layers = addressof(self._layers[1])
        table.layer_count = 1
        table.head = self._main.table.head
        table.head.panels = None
        weights = DrafterTable(self.table.embedding, self._joining.table, embedding_scale=1.0)
        weights.embedding_norm = self._embedding_norm.ctypes.data
        weights.hidden_norm = self._hidden_norm.ctypes.data
        size_bytes = self.size_bytes + self._joining.size_bytes
        return DrafterParts(table, weights, size_bytes, self._experts, 0, self.native.block_bytes, blocks)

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


def is_worth_quantizing(head_bytes: int, quantized_bytes: int) -> bool:
    """Return whether an MTP layer gets a 4-bit copy of the model's head. Smaller heads have about 4 bits already."""
    return head_bytes > 1.2 * quantized_bytes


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
    """Run a model from layer ``first`` on, for `ROW` entries whose inputs are ``x``.

    Returns:
        The last row's logits, ``[vocabulary]``, if it wants them, and its normalized output, ``[1, H]``.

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
        self._last: Tensor | None = None
        """On a GPU, the last hidden state that the layer has processed. To continue a draft, it starts there again."""
        self._ahead: list[int] = []
        """On the CPU, the unverified tokens at the end of the KV cache."""
        self._outputs: list[tuple[Tensor, Floats]] = []
        """The results of `MtpDrafts.read` for the last verified token, and for each of those."""

    @property
    def reads_prompt(self) -> bool:
        """See `DraftSequence.reads_prompt`."""
        return self._drafts.reads_prompts

    @property
    def drafts_runs(self) -> bool:
        """See `DraftSequence.drafts_runs`."""
        return self._drafts.device.gpu is not None

    def note(self, begin: int, hidden: Tensor) -> None:
        """Buffer the hidden states ``[n, H]`` of the tokens from position `begin` on.

        Unless it `reads_prompt`, the layer keeps only the last `ROWS_MAX` of a large chunk.
        """
        self._follow_device()
        if len(hidden) > ROWS_MAX and not self.reads_prompt:
            begin += len(hidden) - ROWS_MAX
            hidden = hidden[-ROWS_MAX:].clone()
        if begin != self._end or self._end - self._begin >= ROWS_MAX:  # a gap, or the buffer is full
            self.close()
            self._begin = begin
        self._hidden.append(hidden)
        self._end = begin + len(hidden)

    def catch_up(self, ids: Sequence[int]) -> None:
        """See `DraftSequence.catch_up`."""
        self._follow_device()
        if self.reads_prompt and self._end < len(ids):
            self._prefill(ids)

    def logits(self, ids: Sequence[int], ahead: Sequence[int]) -> Tensor | None:
        """See `DraftSequence.logits`. The model must have processed all of `ids` but the last."""
        if not self._prepare(ids):
            return None
        if (gpu := self._drafts.device.gpu) is not None:
            logits = gpu.new_logits()
            return logits if self._run_on_gpu(ids, ahead, 1, SamplingTable(), logits) else None
        same = 0 if self._hidden else common_length(self._ahead, ahead)
        self._keep_ahead(same)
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

    def draft_run(
        self, ids: Sequence[int], ahead: Sequence[int], count: int, sampling: SamplingTable
    ) -> list[tuple[int, float]]:
        """See `DraftSequence.draft_run`."""
        return self._run_on_gpu(ids, ahead, count, sampling) if self._prepare(ids) else []

    def close(self) -> None:
        """Free the KV cache and the buffered hidden states."""
        self._sequence.close()
        self._hidden = []
        self._begin = self._end
        self._last = None
        self._ahead = []
        self._outputs = []

    def _follow_device(self) -> None:
        """Start again if the layer has moved to another device, because its KV cache has not."""
        self._drafts.update_device()
        if self._sequence.lost:
            self.close()

    def _prepare(self, ids: Sequence[int]) -> bool:
        """Leave only a few hidden states in the buffer. Returns whether a draft can follow ``ids``."""
        self._follow_device()
        if self._end != len(ids) - 1:
            return False
        self._prefill(ids)
        return bool(self._hidden or self._outputs) or self._last is not None

    def _keep_ahead(self, count: int) -> None:
        self._sequence.truncate(self._sequence.length - len(self._ahead) + count)
        del self._ahead[count:], self._outputs[count + 1 :]

    def _prefill(self, ids: Sequence[int]) -> None:
        """If many hidden states are buffered, add all but the last to the KV cache."""
        if self._end - self._begin < _PREFILL_ROWS:
            return
        self._keep_ahead(0)
        hidden = torch.cat(self._hidden)
        self._hidden = [hidden[-1:].clone()]
        for part in torch.split(hidden[:-1], ROWS_MAX):
            if not self._drafts.prefill(self._sequence, ids[self._begin + 1 : self._begin + 1 + len(part)], part):
                self.close()
                return
            self._begin += len(part)

    def _run_on_gpu(
        self,
        ids: Sequence[int],
        ahead: Sequence[int],
        count: int,
        sampling: SamplingTable,
        logits: Tensor | None = None,
    ) -> list[tuple[int, float]]:
        """Run the buffered hidden states, then the tokens ``ahead``, and sample ``count`` tokens after them."""
        gpu = self._drafts.device.gpu
        sequence = self._sequence
        if gpu is None:
            return []
        if not self._hidden and self._last is not None:
            self._hidden = [self._last]
            sequence.truncate(sequence.length - 1)
        hidden = torch.cat(self._hidden)
        try:
            rows = self._drafts.rows(sequence, len(hidden) - 1, len(ahead) + count)
            found = gpu.run(rows, hidden, [*ids[-len(hidden) :], *ahead], sampling, logits)
        except NoBlocksError:
            found = None
        if found is None:
            self.close()
            return []
        sequence.length = sequence.reading = sequence.length + len(hidden)
        self._last = hidden[-1:]
        self._hidden = []
        self._begin = self._end
        return found


class MtpDrafts:
    """The MTP layer's working state and KV cache in one engine. Only the compute thread may use it."""

    def __init__(
        self, model: MtpModel, kv_bytes: int, threads: ThreadPool, backend: Callable[[], Any] | None = None
    ) -> None:
        """Begin on the CPU. With a weak reference to a ``backend``, the layer follows its head to a GPU."""
        self.model = model
        self.blocks = BlockPool(model.native.block_bytes, kv_bytes)
        self.device = DrafterDevice(model.gpu_parts(self.blocks.capacity), backend)
        self._threads = threads
        self._workspace = WorkspaceTable()
        finalize(self, library().meshmoe_clear, byref(self._workspace))

    @property
    def reads_prompts(self) -> bool:
        """Whether the layer processes whole prompts. On the CPU, it would hold up the prefill of this node's GPU."""
        return not self.device.problem

    def sequence(self) -> MtpSequence:
        """Begin drafting for one request."""
        return MtpSequence(self)

    def update_device(self) -> None:
        """Call `DrafterDevice.update`, and give the layer a new KV cache if it has moved."""
        if self.device.update():
            there = None if self.device.gpu is None else self.device.gpu.memory
            self.blocks.lose(HostMemory if there is None else lambda *_: there)

    def rows(self, sequence: KvSequence, silent: int, with_logits: int) -> list[tuple[Any, ...]]:
        """Reserve and describe a sequence's next rows: some without logits, then some with. Raises `NoBlocksError`."""
        sequence.reserve(silent + with_logits)
        positions = self.model.native.positions
        return [
            (sequence.table_at, 0, 0, *positions.rotations(at, long=False), at, 0, wanted, 1.0, 0, 0)
            for at, wanted in enumerate([0] * silent + [1] * with_logits, sequence.length)
        ]

    def prefill(self, sequence: KvSequence, tokens: Sequence[int], hidden: Tensor) -> bool:
        """Extend the KV cache by tokens, each with the output of the model's last layer for the token before it.

        Returns:
            Whether there was enough memory.
        """
        model = self.model
        threads = self._threads.address
        try:
            rows = self.rows(sequence, len(tokens), 0)
            if self.device.gpu is None:
                x = model.join(tokens, model.told(hidden.float().numpy()), threads)
                run_layers(model.prefill_table, self._workspace, threads, rows, x, 1)
            elif self.device.gpu.run(rows, hidden, tokens) is None:
                return False
        except (NoBlocksError, MemoryError):
            return False
        sequence.length = sequence.reading = sequence.length + len(tokens)
        return True

    def read(self, sequence: KvSequence, tokens: Sequence[int], hidden: Floats) -> tuple[Tensor, Floats]:
        """Run the layer on the CPU for tokens, each paired with the last hidden state of the token before it.

        Returns:
            The logits after the last token, ``[vocabulary]``, and that token's normalized output, ``[1, H]``.

        Raises:
            NoBlocksError: The KV cache is full.
            MemoryError: The workspace cannot be allocated.
        """
        model = self.model
        threads = self._threads.address
        rows = self.rows(sequence, len(tokens) - 1, 1)
        found = run_layers(model.table, self._workspace, threads, rows, model.join(tokens, hidden, threads), 1)
        sequence.length = sequence.reading = sequence.length + len(tokens)
        return found
