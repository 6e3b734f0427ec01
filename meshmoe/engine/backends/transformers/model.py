"""A model as transformers' modules compute it: for families that the C library does not know.

What is needed of it is found by running it once on a few tokens, without its experts: whether its layers take a hidden
state and give one, and nothing else, so that each can be computed apart from the others, at another node. Its linear
layers compute few-bit weights by the library's products, in their own bits.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from transformers.cache_utils import (
    DynamicCache,
    DynamicLayer,
    DynamicSlidingWindowLayer,
    LinearAttentionCacheLayerMixin,
)

from meshmoe.engine.backends.transformers.experts import current_runner
from meshmoe.model.architecture import ExpertsModule
from meshmoe.model.trunk import Trunk
from meshmoe.native.matrix import Matrix, pack

_log = logging.getLogger(__name__)

_PROBED = (5, 7, 3)
"""Tokens."""


class TransformersModel:
    """See the module. Read-only, so several engines may share it.

    Attributes:
        moe: For each layer the ordinal of its experts, -1 for a dense one; of a model that cannot be divided, only
            layers with experts count.
        divisible: Whether a run of layers can be computed apart from the others.
        hidden: Size of a hidden state.
        top_k: Experts a token is routed to, at most of all layers.
        vocabulary: Rows of the embedding.
        dtype: Of hidden states.
        cache: How its caches behave.
    """

    def __init__(self, trunk: Trunk, experts: tuple[ExpertsModule, ...], config: Any, dtype: torch.dtype) -> None:
        """Take a trunk whose MoE layers are bound (`meshmoe.engine.backends.transformers.experts`)."""
        self._trunk: Any = trunk.module
        accepted = inspect.signature(self._trunk.forward).parameters
        self._keeps_logits, self._takes_positions = "logits_to_keep" in accepted, "position_ids" in accepted
        self._shares_keys = bool(getattr(config, "num_kv_shared_layers", 0))
        self._pack_trunk(trunk, config)
        self.hidden, self.dtype = int(config.hidden_size), dtype
        self.vocabulary = int(trunk.module.get_input_embeddings().num_embeddings)  # type: ignore[operator]
        layers, ordinals = _layers_of(self._trunk, experts)
        for at, layer in enumerate(layers):
            layer.forward = _entered(at, layer.forward)
        probe = _Probe()
        self._try(probe, _PROBED)
        self.top_k = probe.top_k
        why = self._why_whole(probe, len(layers)) if self.cache.chunks else "its state is made of a whole prompt"
        self.divisible = not why
        self.moe = ordinals if self.divisible else list(range(len(experts)))
        if why:
            _log.info("%s: all layers are computed here, none by peers: %s", config.model_type, why)
            for layer in layers:
                del layer.forward

    def read(self, ids: Sequence[int], position: int, cache: Any, wanted: Sequence[int] = ()) -> tuple[Tensor, Any]:
        """Read tokens, on the thread of the caller, under the `current_runner` of its context.

        Args:
            ids: The tokens.
            position: How many tokens were read before. Said here and not left to the model, because a cache whose
                first layer is recurrent does not know.
            cache: What was read before; grows by ``ids``.
            wanted: Which of the tokens' logits are; at least one is computed.

        Returns:
            ``[tokens, V]`` in the model's dtype, those of the wanted tokens or of the last, and the cache.
        """
        options: dict[str, Any] = {}
        rows = list(wanted) or [len(ids) - 1]
        if self._keeps_logits:
            # Some know only a number; for one Gemma 4 E2B leaves out rows before the experts of its last layers.
            one = rows == [len(ids) - 1] and not self._shares_keys
            options["logits_to_keep"] = 1 if one else torch.tensor(rows)
        if self._takes_positions:
            options["position_ids"] = torch.arange(position, position + len(ids)).unsqueeze(0)
        out = self._trunk(input_ids=torch.tensor([list(ids)]), past_key_values=cache, use_cache=True, **options)
        logits = out.logits[0]
        return (logits if len(logits) == len(rows) else logits[rows]), out.past_key_values

    def _try(self, probe: _Probe, tokens: Sequence[int]) -> None:
        """Read tokens as far as the head."""
        token = current_runner.set(probe)
        try:
            with torch.no_grad():
                self._trunk.base_model(input_ids=torch.tensor([list(tokens)]), use_cache=True)
        finally:
            current_runner.reset(token)

    def _why_whole(self, probe: _Probe, layers: int) -> str:
        """The reason why layers cannot be computed apart from each other; empty if they can."""
        whole, before = probe.seen, None
        if [layer for layer, _, _ in whole] != list(range(layers)) or not layers:
            return "its layers are not passed one after the other"
        for layer, hidden, out in whole:
            if not isinstance(out, Tensor) or out.shape != (1, len(_PROBED), self.hidden) or out.dtype != self.dtype:
                return f"layer {layer} gives more than a hidden state"
            if before is not None and hidden is not before:
                return f"layer {layer} does not take what the one before gives"
            before = out
        for layer, hidden, out in whole:
            probe.only, probe.seen = (layer, hidden), []
            try:
                self._try(probe, [0] * len(_PROBED))  # other tokens: who gets a hidden state does not know them
            except Exception as error:  # whatever a layer makes of others' absence
                return f"layer {layer} needs others: {error}"
            if not torch.equal(probe.seen[0][2], out):
                return f"layer {layer} needs more than its input"
        return ""

    def _pack_trunk(self, trunk: Trunk, config: Any) -> None:
        """Have few-bit weights computed as such, and find out about the cache; else in the dtype of the rest."""
        packed: dict[str, Matrix] = {}
        done = [module for name in trunk.matrices if (module := _packed(trunk, name, packed))]
        trunk.dequantize(name for name in trunk.matrices if _owner(trunk.module, name) not in done)
        try:
            self.cache: CacheTraits = probe_cache(trunk.module, config)
        except (RuntimeError, NotImplementedError) as error:
            if not done:
                raise
            _log.info("%s: its trunk is computed in %s, since it needs more than products: %s", config.model_type,
                      next(trunk.module.parameters()).dtype, error)  # fmt: skip
            for module in done:
                del module.forward
            trunk.dequantize(trunk.matrices)
            self.cache = probe_cache(trunk.module, config)


def _owner(model: nn.Module, parameter: str) -> Any:
    return model.get_submodule(parameter.partition("/")[0].rpartition(".")[0])


def _packed(trunk: Trunk, name: str, known: dict[str, Matrix]) -> Any:
    """Have a module compute with few-bit weights; returns it, or None if it does more than `nn.Linear`."""
    module = _owner(trunk.module, name)
    if type(module) not in (nn.Linear, nn.Embedding) or not name.endswith(".weight") or "/" in name:
        return None
    bias = getattr(module, "bias", None)
    tied = trunk.matrices.same(name)[0]
    own = known.get(tied)
    if own is None or bias is not None:
        own = known[tied] = pack(trunk.matrices[name], None if bias is None else bias.data)
    module.forward = functools.partial(_product if type(module) is nn.Linear else _look_up, own, module.weight.dtype)
    return module


def _product(weights: Matrix, _dtype: torch.dtype, x: Tensor) -> Tensor:
    rows = x.reshape(-1, x.shape[-1]).float()
    return weights(rows, current_runner.get().threads).to(x.dtype).view(*x.shape[:-1], weights.outputs)


def _look_up(weights: Matrix, dtype: torch.dtype, ids: Tensor) -> Tensor:
    rows = [torch.from_numpy(weights.unpack(at, at + 1)) for at in ids.flatten().tolist()]
    return torch.cat(rows).to(dtype).view(*ids.shape, weights.inputs)


def _layers_of(model: nn.Module, experts: tuple[ExpertsModule, ...]) -> tuple[list[Any], list[int]]:
    """The list of layers that has all experts, and for each layer the ordinal of its own; nothing if there is none."""
    for name, module in model.named_modules():
        if isinstance(module, nn.ModuleList) and all(one.name.startswith(f"{name}.") for one in experts):
            places = [int(one.name.removeprefix(f"{name}.").partition(".")[0]) for one in experts]
            ordinals = {place: one.layer for place, one in zip(places, experts, strict=True)}
            if len(ordinals) == len(experts):
                return list(module), [ordinals.get(at, -1) for at in range(len(module))]
    return [], []


def _entered(at: int, forward: Callable[..., Any]) -> Callable[..., Any]:
    """A layer's forward by way of the runner."""

    @functools.wraps(forward)
    def enter(*args: Any, **kwargs: Any) -> Any:
        if not args:
            return forward(**kwargs)
        return current_runner.get().enter(at, args[0], lambda x: forward(x, *args[1:], **kwargs))

    return enter


class _Probe:
    """Experts answer zero; layers are watched, or all but one are left out.

    Attributes:
        seen: Each layer that was come to, its input and its output.
        only: The one layer to compute, with its input.
        top_k: Experts a token is routed to, at most.
    """

    position = 0
    threads = 0

    def __init__(self) -> None:
        self.seen: list[tuple[int, Tensor, Any]] = []
        self.only: tuple[int, Tensor] | None = None
        self.top_k = 0

    def run(self, experts: ExpertsModule, hidden: Tensor, index: Tensor, weights: Tensor) -> Tensor:
        self.top_k = max(self.top_k, index.numel() // len(_PROBED))
        return torch.zeros_like(hidden)

    def enter(self, layer: int, hidden: Tensor, compute: Callable[[Tensor], Any]) -> Any:
        if self.only is None or self.only[0] == layer:
            out = compute(hidden if self.only is None else self.only[1])
            self.seen.append((layer, hidden, out))
            return out
        return hidden


PREFILL_CHUNK_TOKENS = 256
"""Long enough that weights are read once for many tokens, short enough that others get their turn."""

_GROWTH_TOKENS = 256
"""Room is added for at least this many tokens at a time, and at least an eighth of what there is."""


@dataclass(frozen=True, slots=True)
class CacheTraits:
    """Properties of a model's KV cache, found by running the model on a few tokens without its experts.

    Attributes:
        stock: Whether the model works with transformers' plain ``DynamicCache``; otherwise it makes its own.
        chunks: Whether a prompt may be read in chunks. Recurrent state (linear attention, state space, convolution)
            is computed over the whole prompt by other kernels than those that continue it, so there it may not.
        token_bytes: Growth a token of context.
        fixed_bytes: Size apart from that.
        switch_tokens: A context longer than this has other position frequencies (LongRoPE, Ding et al. 2024) from its
            first token on, so a cache that was made before the switch is useless after it; None where there is no such
            switch.
    """

    stock: bool
    chunks: bool
    token_bytes: int
    fixed_bytes: int
    switch_tokens: int | None = None

    def bytes_for(self, tokens: int) -> int:
        """Estimated size at a context of ``tokens``; sliding windows make it smaller in the end."""
        return self.fixed_bytes + tokens * self.token_bytes

    def piece(self, begin: int, prompt: int, length: int) -> int:
        """How many tokens of a text are read at once: always the same, whatever else happens, as bits depend on it.

        Args:
            begin: Tokens that have been read.
            prompt: Tokens of the prompt; those behind it are read one by one, as they were when they were written.
            length: Of the text.
        """
        long = self.switch_tokens is not None and length > self.switch_tokens
        until = max(prompt, (self.switch_tokens or 0) + 1) if long else prompt
        step = PREFILL_CHUNK_TOKENS if self.chunks and not long else until
        return min(step, until - begin) if begin < until else 1


class GrowingLayer(DynamicLayer):  # type: ignore[no-untyped-call]  # transformers' __init_subclass__
    """A ``DynamicLayer`` with room to grow: a new token is written in place instead of copying the whole past."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._room: tuple[Tensor, Tensor] | None = None
        self._length = 0

    def update(self, key_states: Tensor, value_states: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        """Append keys ``[1, heads, T, d]`` and values ``[1, heads, T, d']``; returns views of all there are."""
        if not self.is_initialized:
            self.lazy_initialization(key_states, value_states)
        begin, end = self._length, self._length + key_states.shape[-2]
        if self._room is None or end > self._room[0].shape[-2]:
            capacity = end + max(_GROWTH_TOKENS, end // 8)
            self._room = (
                self._grown(key_states, self._room and self._room[0], capacity),
                self._grown(value_states, self._room and self._room[1], capacity),
            )
        keys, values = self._room
        keys[..., begin:end, :] = key_states
        values[..., begin:end, :] = value_states
        self._length = end
        self.keys, self.values = keys[..., :end, :], values[..., :end, :]
        return self.keys, self.values

    def _grown(self, new: Tensor, old: Tensor | None, capacity: int) -> Tensor:
        room = new.new_empty((*new.shape[:-2], capacity, new.shape[-1]))
        if old is not None:
            room[..., : self._length, :] = old[..., : self._length, :]
        return room


class SequenceCache(DynamicCache):
    """Goes by the text's length, not by a layer's: that may be at a peer, or further than others."""

    def get_seq_length(self, layer_idx: int = 0) -> int:
        """Tokens before those that are read now."""
        return current_runner.get().position

    def get_mask_sizes(self, query_length: int, layer_idx: int) -> tuple[int, int]:
        """For a mask: how many keys a layer will have, and the position of the first."""
        layer, position = self.layers[layer_idx], current_runner.get().position
        if type(layer) not in (GrowingLayer, DynamicSlidingWindowLayer):
            found: tuple[int, int] = super().get_mask_sizes(query_length, layer_idx)
            return found
        seen = min(position, layer.sliding_window - 1) if type(layer) is DynamicSlidingWindowLayer else position
        return seen + query_length, position - seen


def new_cache(config: Any, traits: CacheTraits) -> DynamicCache | None:
    """An empty cache for one text; None where the model makes its own in its first pass."""
    if not traits.stock:
        return None
    cache = SequenceCache(config=config)
    cache.layers = [GrowingLayer() if type(layer) is DynamicLayer else layer for layer in cache.layers]
    return cache


def cache_bytes(cache: Any) -> int:
    """Bytes of the memory that a cache holds on to, counted once however many views there are of it."""
    storages: dict[int, int] = {}
    _collect(cache, storages)
    return sum(storages.values())


def probe_cache(trunk: Any, config: Any) -> CacheTraits:
    """Run the trunk on a few tokens, with experts that answer zero, and look at the cache that it makes."""
    token = current_runner.set(_Probe())
    try:
        with torch.no_grad():
            sizes = []
            for length in (2, 4):
                out = trunk(input_ids=torch.zeros(1, length, dtype=torch.int64), use_cache=True)
                sizes.append(cache_bytes(out.past_key_values))
    finally:
        current_runner.reset(token)
    token_bytes = (sizes[1] - sizes[0]) // 2
    stock = type(out.past_key_values) is DynamicCache
    recurrent = any(isinstance(layer, LinearAttentionCacheLayerMixin) for layer in out.past_key_values.layers)
    return CacheTraits(
        stock=stock,
        chunks=stock and not recurrent,
        token_bytes=token_bytes,
        fixed_bytes=sizes[0] - 2 * token_bytes,
        switch_tokens=switch_tokens(config),
    )


def switch_tokens(config: Any) -> int | None:
    """See `CacheTraits`."""
    rope = getattr(config, "rope_parameters", None) or {}
    kinds = [rope, *(value for value in rope.values() if isinstance(value, dict))]  # one for all layers, or by type
    lengths = [int(kind["original_max_position_embeddings"]) for kind in kinds if kind.get("rope_type") == "longrope"]
    return min(lengths, default=None)


def _collect(value: Any, storages: dict[int, int]) -> None:
    if isinstance(value, Tensor):
        storage = value.untyped_storage()
        storages[storage.data_ptr()] = storage.nbytes()
    elif isinstance(value, dict):
        for item in value.values():
            _collect(item, storages)
    elif isinstance(value, (list, tuple)):
        for item in value:
            _collect(item, storages)
    elif hasattr(value, "__dict__") and not isinstance(value, (nn.Module, type)):
        _collect(vars(value), storages)
