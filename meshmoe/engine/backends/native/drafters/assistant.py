"""Drafts tokens for speculative decoding with the *assistant* of a Gemma 4 model.

An assistant is a few narrow layers without keys and values of their own. Each attends to the KV cache of the model's
last layer of the same kind, so it needs no prefill, but runs only on the device that has that cache and the model's
head. In a pipeline, the home node therefore asks the last node for each draft.

Its input is a token's embedding and the hidden state of the token before, which for later draft tokens is
its own previous output. All tokens of a draft have the position of the last verified one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from ctypes import addressof, byref
from typing import Any, NamedTuple
from weakref import finalize

import numpy as np
import torch
from torch import Tensor

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.native.drafters.gpu import DrafterDevice, DrafterParts
from meshmoe.engine.backends.native.drafters.mtp import Floats, embeddings_of, final_norm, quantize_head, run_layers
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.kvcache.blocks import KvSequence
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.remote_interface import Drafted, DraftRequest, Pipeline
from meshmoe.engine.sampling.sampler import sample_draft
from meshmoe.engine.speculative import DraftSequence, common_length
from meshmoe.model.mtp_files import MtpFiles
from meshmoe.native.gpu_model import DrafterTable
from meshmoe.native.library import (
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
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_files import PackedFiles, pack_trunk

_KEYS = {
    "pre": ("pre_projection.weight", "nextn.pre_projection.weight"),
    "post": ("post_projection.weight", "nextn.post_projection.weight"),
    "head": ("model.embed_tokens.weight", "token_embd.weight"),
    "norm": ("model.norm.weight", "output_norm.weight"),
    "in_norm": ("model.layers.{}.input_layernorm.weight", "blk.{}.attn_norm.weight"),
    "q": ("model.layers.{}.self_attn.q_proj.weight", "blk.{}.attn_q.weight"),
    "q_norm": ("model.layers.{}.self_attn.q_norm.weight", "blk.{}.attn_q_norm.weight"),
    "o": ("model.layers.{}.self_attn.o_proj.weight", "blk.{}.attn_output.weight"),
    "mixer_out_norm": ("model.layers.{}.post_attention_layernorm.weight", "blk.{}.post_attention_norm.weight"),
    "post_norm": ("model.layers.{}.pre_feedforward_layernorm.weight", "blk.{}.ffn_norm.weight"),
    "gate": ("model.layers.{}.mlp.gate_proj.weight", "blk.{}.ffn_gate.weight"),
    "up": ("model.layers.{}.mlp.up_proj.weight", "blk.{}.ffn_up.weight"),
    "down": ("model.layers.{}.mlp.down_proj.weight", "blk.{}.ffn_down.weight"),
    "out_norm": ("model.layers.{}.post_feedforward_layernorm.weight", "blk.{}.post_ffw_norm.weight"),
    "scale": ("model.layers.{}.layer_scalar", "blk.{}.layer_output_scale.weight"),
}
"""The key of each weight in a safetensors file and in a GGUF file."""

_GEOMETRY = ("kv_heads", "head_dim", "value_dim", "rotary", "rotary_dim", "window", "key_factors")
"""The fields of a layer that must be those of the layer whose KV cache it reads."""


class Assistant:
    """An assistant, packed for the C library. It is read-only, so several engines may share it.

    Attributes:
        main: The model that it drafts for.
        table: Its description for the library. Two empty layers come first, and stand for the two that it attends to.
        layers_read: The mask of those two among the model's layers.
        pre: Projects its input to its own width.
        post: Projects its output to the model's width.
        weight_bytes: The size of its matrices.
    """

    def __init__(
        self, found: MtpFiles, main: NativeModel, files: PackedFiles | None = None, *, rounded: bool = True
    ) -> None:
        """Pack an assistant. With ``rounded``, float weights are quantized to 8 bits, and the head to 4.

        If the model's trunk is mapped, so is the assistant, from ``files``. It then takes RAM only where it drafts.

        Raises:
            CheckpointError: Tensors are missing, or do not fit the model.
        """
        self.main = main
        self._kept = list[object]()
        self._found = found
        self._files = files if main.mapped_files else None
        self._kind = Kind.Q8_0 if rounded else None
        last = {layer.window > 0: at for at, layer in enumerate(main.layers) if not layer.kv_distance}
        if len(last) < 2 or not all(layer.values_normed or layer.kv_distance for layer in main.layers):
            raise CheckpointError(f"{found.origin} is an assistant for a Gemma 4 model, which this is not")
        self.layers_read = 1 << last[False] | 1 << last[True]
        self._width = len(found.tensor(self._key("norm")))
        self.pre = self._matrix("pre", 0, self._width, 2 * main.hidden)
        self.post = self._matrix("post", 0, main.hidden, self._width)
        read = main.layers[last[False]], main.layers[last[True]]
        layers = [LayerTable(moe=-1, mixer=Mixer.NONE, scale=1.0, cache_at=one.cache_at) for one in read]
        layers += [self._layer(at, read[slides], at + 2 - slides) for at, slides in enumerate(found.sliding)]
        self._layers = (LayerTable * len(layers))(*layers)
        table = self.table = ModelTable.from_buffer_copy(main.table)
        table.layers = addressof(self._layers)
        table.layer_count = len(layers)
        table.hidden = self._width
        table.norm = self._norm("norm", 0, self._width)
        table.logit_cap = 0.0
        table.layer_embedding = MatrixTable()
        head = self._matrix("head", 0, main.logits, self._width)
        if rounded:
            head = quantize_head(head)
            self._kept[-1] = head = head if self._files is None else self._files.move([head])[0]
        table.head = head.table
        self.weight_bytes = sum(one.size_bytes for one in self._kept if isinstance(one, Matrix))

    def stage_of(self, route: Sequence[Pipeline]) -> LayerRange | None:
        """Return the part of a route in which a peer has the model's head and the KV cache that this reads, if any."""
        last = route[-1][-1] if route else None
        if last is None or last.end < len(self.main.layers) or self.layers_read & ~layer_mask(last.begin, last.end):
            return None
        return last

    def gpu_parts(self) -> DrafterParts:
        """Describe the assistant for a GPU."""
        main = self.main.table
        weights = DrafterTable(main.embedding, self.pre.table, self.post.table, None, None, main.embedding_scale, 2)
        return DrafterParts(self.table, weights, self.weight_bytes, layers_read=self.layers_read)

    def _layer(self, at: int, read: LayerTable, distance: int) -> LayerTable:
        layer = LayerTable(moe=-1, mixer=Mixer.ATTENTION, kv_distance=distance, cache_table=read.cache_table)
        for name in _GEOMETRY:
            setattr(layer, name, getattr(read, name))
        for name in ("in_norm", "mixer_out_norm", "post_norm", "out_norm"):
            setattr(layer, name, self._norm(name, at, self._width))
        layer.q_norm = self._norm("q_norm", at, read.head_dim)
        layer.q = self._matrix("q", at, None, self._width).table
        layer.heads = max(1, layer.q.outputs // (read.head_dim * read.kv_heads)) * read.kv_heads
        self._require(layer.q.outputs == layer.heads * read.head_dim, "q", at)
        layer.o = self._matrix("o", at, self._width, layer.q.outputs).table
        gate = self._matrix("gate", at, None, self._width)
        up = self._matrix("up", at, gate.outputs, self._width)
        down = self._matrix("down", at, self._width, gate.outputs)
        layer.dense = ExpertTable(gate.table, up.table, down.table)
        layer.scale = float(self._found.tensor(self._key("scale", at)).flatten()[0])
        return layer

    def _key(self, name: str, at: int = 0) -> str:
        return _KEYS[name]["output_norm.weight" in self._found.files.tensors].format(at)

    def _require(self, fits: bool, name: str, at: int) -> None:
        if not fits:
            shape = list(self._found.files.tensors[self._key(name, at)].shape)
            raise CheckpointError(
                f"{self._found.origin} is another model's assistant: {self._key(name, at)} is {shape}"
            )

    def _matrix(self, name: str, at: int, outputs: int | None, inputs: int) -> Matrix:
        stored = self._found.matrix(self._key(name, at))
        self._require(stored.inputs == inputs and outputs in (None, stored.outputs), name, at)
        (matrix,) = pack_trunk(self._files, [stored], None, self._kind)
        self._kept.append(matrix)
        return matrix

    def _norm(self, name: str, at: int, size: int) -> int:
        self._kept.append(weight := self._found.tensor(self._key(name, at)).float())
        self._require(weight.shape == (size,), name, at)
        return weight.data_ptr()


class AssistantDrafts:
    """An assistant's working state in one engine. Only the compute thread may use it.

    Attributes:
        peer_problem: Why the last node of a pipeline has refused the latest draft for good; otherwise empty.
    """

    def __init__(self, model: Assistant, threads: ThreadPool, backend: Callable[[], Any] | None = None) -> None:
        """Begin on the CPU. With a weak reference to a ``backend``, the assistant follows its head to a GPU."""
        self.model = model
        self.device = DrafterDevice(model.gpu_parts(), backend)
        self.peer_problem = ""
        self._threads = threads
        self._workspace = WorkspaceTable()
        finalize(self, library().meshmoe_clear, byref(self._workspace))

    def sequence(self) -> AssistantSequence:
        """Begin drafting for one request."""
        return AssistantSequence(self)

    def update_device(self) -> None:
        """Call `DrafterDevice.update`."""
        self.device.update()

    def row(self, cache: KvSequence, position: int) -> tuple[Any, ...]:
        """Return the ``ROW`` entry of a token at a position, which attends to the tokens in ``cache`` before that."""
        rotations = self.model.main.positions.rotations(position, long=False, user=cache, index=position)
        return cache.table_at, 0, 0, *rotations, position - 1, 0, 1, 1.0, 0, cache.table_stride

    def read(self, cache: KvSequence, position: int, token: int, hidden: Floats) -> tuple[Tensor, Floats]:
        """Run the assistant on the CPU for a token at a position; see `row`.

        Returns:
            The logits, ``[vocabulary]``, and the hidden state for the next call, ``[1, H]``.

        Raises:
            MemoryError: The workspace cannot be allocated.
        """
        model = self.model
        main = self.model.main
        threads = self._threads.address
        embedding = embeddings_of(main.table, [token]) * main.table.embedding_scale
        x = model.pre(torch.from_numpy(np.concatenate([embedding, hidden], 1)), threads)
        logits, output = run_layers(model.table, self._workspace, threads, [self.row(cache, position)], x, 2)
        return logits, model.post(torch.from_numpy(output), threads).numpy()

    def draft_for_peer(self, cache: KvSequence, request: DraftRequest) -> Drafted:
        """Draft tokens for a peer's sequence. Its ``cache`` must reach the request's position."""
        self.update_device()
        if self.device.problem:
            return Drafted(problem=self.device.problem)
        if cache.lost or self.model.layers_read & ~cache.layers:
            return Drafted()
        sampling = SamplingTable.from_buffer_copy(request.sampling)
        if (gpu := self.device.gpu) is not None:
            rows = [self.row(cache, request.position)] * (len(request.tokens) - 1 + request.drafts)
            return Drafted(gpu.run(rows, request.hidden, request.tokens, sampling) or ())
        hidden = final_norm(self.model.main.table, request.hidden.float().numpy())
        unread = list(request.tokens)
        found = list[tuple[int, float]]()
        with suppress(MemoryError, MeshmoeError):  # Generation continues without drafts.
            while len(found) < request.drafts:
                logits, hidden = self.read(cache, request.position, unread.pop(0), hidden)
                if not unread:
                    found.append(sample_draft(sampling, logits))
                    unread.append(found[-1][0])
                    sampling.place += 1
        return Drafted(found)


class DraftingPeer(NamedTuple):
    """The peer that has a request's last layers, and a function that waits for its drafts."""

    layers: LayerRange
    ask: Callable[[DraftRequest], Drafted]


class AssistantSequence(DraftSequence):
    """One request's latest hidden state, and the assistant's outputs since.

    Attributes:
        cache: The request's KV cache in the model. It must be set before `logits` is called.
        peer: The node that drafts in place of this one, if any.
    """

    def __init__(self, drafts: AssistantDrafts) -> None:
        self.cache: KvSequence | None = None
        self.peer: DraftingPeer | None = None
        self._drafts = drafts
        self._end = 0
        self._hidden = torch.empty(0)
        self._tokens: list[int] = []
        self._outputs: list[tuple[Tensor, Floats]] = []
        """The result of `AssistantDrafts.read` for each of those tokens."""

    @property
    def drafts_runs(self) -> bool:
        """See `DraftSequence.drafts_runs`."""
        return self.peer is not None or self._drafts.device.gpu is not None

    def note(self, begin: int, hidden: Tensor) -> None:
        """Keep the last of the hidden states ``[n, H]`` of the tokens from position ``begin`` on."""
        self._end = begin + len(hidden)
        self._hidden = hidden[-1:]
        self._tokens = []

    def logits(self, ids: Sequence[int], ahead: Sequence[int]) -> Tensor | None:
        """See `DraftSequence.logits`. It returns None if the KV cache that the assistant reads is elsewhere."""
        if (cache := self._readable_cache(ids)) is None:
            return None
        if (gpu := self._drafts.device.gpu) is not None:
            logits = gpu.new_logits()
            rows = [self._drafts.row(cache, self._end)] * (len(ahead) + 1)
            return logits if gpu.run(rows, self._hidden, [ids[-1], *ahead], SamplingTable(), logits) else None
        model = self._drafts.model
        tokens = [ids[-1], *ahead]
        same = common_length(self._tokens, tokens)
        del self._tokens[same:], self._outputs[same:]
        for token in tokens[same:]:
            hidden = (
                self._outputs[-1][1] if self._outputs else final_norm(model.main.table, self._hidden.float().numpy())
            )
            try:
                self._outputs.append(self._drafts.read(cache, self._end, token, hidden))
            except MemoryError:  # generation continues without drafts
                return None
            self._tokens.append(token)
        return self._outputs[-1][0]

    def draft_run(
        self, ids: Sequence[int], ahead: Sequence[int], count: int, sampling: SamplingTable
    ) -> list[tuple[int, float]]:
        """See `DraftSequence.draft_run`."""
        if self.peer is not None:
            return self._ask(self.peer, ids, ahead, count, sampling)
        if (cache := self._readable_cache(ids)) is None or (gpu := self._drafts.device.gpu) is None:
            return []
        rows = [self._drafts.row(cache, self._end)] * (len(ahead) + count)
        return gpu.run(rows, self._hidden, [ids[-1], *ahead], sampling) or []

    def _ask(
        self, peer: DraftingPeer, ids: Sequence[int], ahead: Sequence[int], count: int, sampling: SamplingTable
    ) -> list[tuple[int, float]]:
        cache = self.cache
        if cache is None or not 0 < self._end == len(ids) - 1 <= cache.length:
            return []
        tokens = [ids[-1], *ahead]
        found = peer.ask(DraftRequest(peer.layers, cache.name, self._end, self._hidden, tokens, count, bytes(sampling)))
        self._drafts.peer_problem = found.problem and f"on {peer.layers.node}, {found.problem}"
        return list(found.tokens)

    def use_route(self, route: Sequence[Pipeline], ask: Callable[[DraftRequest], Drafted]) -> None:
        """Choose the node that drafts for the next step. Only that one needs the assistant on its GPU."""
        layers = self._drafts.model.stage_of(route)
        self.peer = None if layers is None else DraftingPeer(layers, ask)
        if layers is None:
            self._drafts.update_device()

    def _readable_cache(self, ids: Sequence[int]) -> KvSequence | None:
        """Return the KV cache if it has all of ``ids`` but the last, on the assistant's device."""
        self._drafts.update_device()
        cache = self.cache
        if cache is None or cache.lost or self._drafts.device.problem or self._drafts.model.layers_read & ~cache.layers:
            return None
        return cache if 0 < self._end == len(ids) - 1 <= cache.length else None

    def close(self) -> None:
        """Let go of the request's KV cache."""
        self.cache = None
        self.peer = None
