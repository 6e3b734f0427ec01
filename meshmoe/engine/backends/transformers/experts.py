"""Computes one layer's local and remote experts for the transformers backend.

A layer groups the router's choices by expert and takes references to the resident experts' weights. It then sends one
call for all missing experts, computes the resident ones, waits for the reply, and sums the outputs.

The result does not depend on where an expert runs. Each expert computes exactly its own rows, gathered into fresh
memory, both here and on a peer; this matters because torch's kernels choose their code path by shape and alignment. The
sum follows transformers' eager implementation: each output is multiplied by its router weight, rounded to the hidden
dtype, and added to zeros in ascending order of experts. Router weights are never sent to peers.
"""

from __future__ import annotations

import types
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol

import torch
import torch.nn.functional as functional
from torch import Tensor, nn
from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

from meshmoe.model.architecture import ExpertsModule, experts_kind, find_experts_modules
from meshmoe.model.formats.tensors import ALIGNMENT_BYTES

CALL_ROWS_MAX = 8192
"""The most tokens in one step. Peers refuse calls with more."""


class LayerRunner(Protocol):
    """The callbacks that a forward pass of transformers' modules makes for each layer and its experts.

    Attributes:
        position: Number of tokens of the sequence before those in this pass.
        threads: The address of a `meshmoe.native.library.ThreadPool`.
    """

    position: int
    threads: int

    def run(self, experts: ExpertsModule, hidden: Tensor, index: Tensor, weights: Tensor) -> Tensor:
        """Compute a layer's routed experts.

        Args:
            experts: The layer.
            hidden: Its input, ``[T, H]``.
            index: The selected experts, ``[T, k]``. Indices from ``experts.n_experts`` on are identity experts.
            weights: The router's weights, ``[T, k]``.

        Returns:
            ``[T, H]`` in the dtype of `hidden`.
        """

    def enter(self, layer: int, hidden: Tensor, compute: Callable[[Tensor], Any]) -> Any:
        """Return a layer's output for the input ``[1, T, H]``, either by calling `compute` or from elsewhere."""


current_runner: ContextVar[LayerRunner] = ContextVar("current_runner")
"""The runner of the current forward pass. Each greenlet has its own context, so requests do not mix."""


_IMPLEMENTATION = "meshmoe"


def bind_experts(trunk: nn.Module) -> tuple[ExpertsModule, ...]:
    """Make every MoE layer of a trunk call `current_runner`, and return those layers in the model's order.

    Families with transformers' experts decorator find the function in its registry, under the name ``meshmoe``. For
    other families it is bound on the module. Llama 4 scales an expert's input by the router weight instead of its
    output, so its whole block gets a new ``forward``. So does a dense block, which calls all of its slices.
    """
    layers = find_experts_modules(trunk)
    for experts in layers:
        module: Any = experts.module
        module.meshmoe = experts
        if experts.kind == "decorated":
            module.config._experts_implementation = _IMPLEMENTATION
        elif experts.kind == "slices":
            module.forward = types.MethodType(_all_slices, module)
        elif experts.kind == "llama4":
            experts.parent.forward = types.MethodType(_llama4_block, experts.parent)
        else:
            module.forward = types.MethodType(_routed_experts, module)
    return layers


def _routed_experts(module: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    hidden = hidden_states.reshape(-1, hidden_states.shape[-1])
    out = current_runner.get().run(module.meshmoe, hidden, top_k_index, top_k_weights)
    return out.view(hidden_states.shape)


def _all_slices(module: Any, hidden_states: Tensor) -> Tensor:
    """A dense block's forward: every token calls each of its slices."""
    tokens = hidden_states.shape[:-1].numel()
    count = module.meshmoe.n_experts
    ones = torch.ones(tokens, count, dtype=hidden_states.dtype)
    return _routed_experts(module, hidden_states, torch.arange(count).expand(tokens, count), ones)


def _llama4_block(block: Any, hidden_states: Tensor) -> tuple[Tensor, Tensor]:
    """``Llama4TextMoe.forward``, without running the unselected experts on zeros."""
    hidden = hidden_states.reshape(-1, block.hidden_dim)
    logits = functional.linear(hidden, block.router.weight)
    values, chosen = torch.topk(logits, block.top_k, dim=1)
    scores = torch.sigmoid(values.float()).to(hidden.dtype)
    scaled = (hidden.unsqueeze(1) * scores.unsqueeze(-1)).reshape(-1, block.hidden_dim)
    ones = torch.ones(chosen.numel(), 1, dtype=hidden.dtype)
    routed = current_runner.get().run(block.experts.meshmoe, scaled, chosen.reshape(-1, 1), ones)
    out: Tensor = block.shared_expert(hidden)
    out.add_(routed.view(hidden.shape[0], block.top_k, -1).sum(dim=1))
    return out, logits


ALL_EXPERTS_FUNCTIONS.register(_IMPLEMENTATION, _routed_experts)


class Group(NamedTuple):
    """The rows of one expert in a layer call, in canonical order.

    Attributes:
        rows: ``[n]`` int64, the tokens routed to it.
        weights: ``[n, 1]``, the router's weights of those tokens, in its dtype.
    """

    rows: Tensor
    weights: Tensor


def group_by_expert(index: Tensor, weights: Tensor) -> dict[int, Group]:
    """Group the (token, slot) pairs of a router's choice by expert. ``index`` and ``weights`` are ``[T, k]``.

    In the canonical order, experts ascend, and the pairs of one expert go by slot and then by token. It is the order
    of transformers' eager forward, which matters to the last bit: some kernels round a row of a matrix product
    differently in another place among its neighbours (seen with MKL on an AVX-512 machine, not on an older one).
    """
    # Slot after slot, so that a stable sort keeps the pairs of an expert in canonical order.
    experts_of_pairs, pairs = torch.sort(index.t().reshape(-1), stable=True)
    experts, counts = torch.unique_consecutive(experts_of_pairs, return_counts=True)
    own_rows = torch.split(pairs % len(index), counts.tolist())
    own_weights = torch.split(weights.t().reshape(-1, 1)[pairs], counts.tolist())
    return dict(zip(experts.tolist(), map(Group, own_rows, own_weights), strict=True))


def aligned(hidden: Tensor) -> Tensor:
    """Return `hidden` if it is contiguous and aligned, and otherwise a copy that is."""
    # Kernels choose their path by alignment, so inputs start on this boundary on every node (torch allocates so).
    if hidden.is_contiguous() and hidden.data_ptr() % ALIGNMENT_BYTES == 0:
        return hidden
    return hidden.clone(memory_format=torch.contiguous_format)


def combine(module: nn.Module, hidden: Tensor, groups: dict[int, Group], outputs: dict[int, Tensor]) -> Tensor:
    """Sum the experts' outputs as transformers does: weighted, rounded, and added in ascending order.

    Args:
        module: The layer's experts module.
        hidden: ``[T, H]``, which gives the result's shape and dtype.
        groups: The result of `group_by_expert`.
        outputs: For each expert, the outputs for its group's rows, ``[n, H]``.
    """
    dtype = hidden.dtype
    if experts_kind(module) == "slices":  # They are parts of one product, which is rounded only once.
        dtype = torch.float32
    elif type(module).__name__ == "NemotronHExperts":
        dtype = next(iter(groups.values())).weights.dtype
    total = torch.zeros_like(hidden, dtype=dtype)
    # One index_add_ of all pairs would round bfloat16 once per token, while transformers rounds once per expert.
    for expert, (rows, weights) in groups.items():
        total.index_add_(0, rows, (outputs[expert] * weights).to(dtype))
    return total.to(hidden.dtype)
