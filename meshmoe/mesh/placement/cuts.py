"""Predicts the stages of a route, and fixes a pipeline's *cut*: the layers at which one node hands over to the next.

A single response waits for all stages, so it hardly matters to it where the cut is. Prompts and concurrent responses go
at the pace of the slowest stage, and they disagree about which that is, because only responses need the output head on
the last stage. The cut is the one at which neither loses much. It does not follow the load, since each change would
move the KV cache of the layers in between.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import groupby, product

import numpy as np

from meshmoe.mesh.placement.cost.chunks import PromptCosts, stage_order
from meshmoe.mesh.placement.cost.inputs import CHUNK_ROWS, Floats, Ints, MeshCosts
from meshmoe.mesh.placement.cost.routing import balanced_routes
from meshmoe.mesh.placement.cost.token_time import LayerCosts
from meshmoe.routes.stages import HOME, PipelineCosts, Stage

_BURST_ROWS = 8
"""The size of the micro-batches for which a cut is balanced."""

_UNFIT_FACTOR = 100
"""Makes a layer so slow on a node that cannot compute it alone that no balanced route has it there."""

_HEAD_SLOWER_MAX = 2.0
"""A last node that takes up to so many times as long for the head still saves the home node a pass. Above it, as for a
CPU behind a GPU, hidden states return instead of tokens."""

_SHARE_MIN = 0.05
"""The least share of a small step's time that is predicted to be fixed, and of a large one's to depend on its rows."""

_UNPACK_SHARE = 0.7
"""A CPU unpacks a layer's experts once per chunk, which takes at least this share of the time to read them. A lower
value makes a pipeline try chunks of a few dozen rows, which take twice as long per row."""


def head_node(mesh: MeshCosts, home: int, last: int) -> int:
    """Return the node that computes the output head of a route: its last, unless that is far slower than its home."""
    return home if mesh.head_s[last] > _HEAD_SLOWER_MAX * mesh.head_s[home] else last


class StagePrices:
    """The times of each layer on each node, for one home node's steps of any size."""

    def __init__(
        self, mesh: MeshCosts, home: int, costs: LayerCosts, layer_s: Floats, prompt: PromptCosts, moe_layers: Ints
    ) -> None:
        """``layer_s`` is ``[nodes, layers]`` for one row, and ``moe_layers`` has each layer's MoE index, or -1."""
        model = mesh.model
        self._mesh = mesh
        self._home = home
        self._costs = costs
        self._prompt = prompt
        self._moe_layers = moe_layers
        self._is_moe = moe_layers >= 0
        self._layer_s = layer_s
        # A batch reads the trunk once, and those experts of a further row that no other one calls.
        unshared = (1 - model.layer_top_k / model.exists.sum(axis=1)) * model.layer_reads
        read_s = self._is_moe * unshared[moe_layers] * mesh.expert_s[:, None]
        multiplied_s = mesh.prefill.byte_s[:, None] * np.where(self._is_moe, model.layer_bytes, model.trunk_bytes)
        self._row_s = np.minimum((1 - _SHARE_MIN) * layer_s, np.maximum(read_s, multiplied_s))
        # The head's rows are multiplied while its weights are read, so the first few add about half of their time.
        self._head_row_s = np.minimum(costs.head_s, model.head_bytes * mesh.prefill.byte_s) / 2

    def pipeline_costs(self, route: Ints, chunk_rows_max: int) -> PipelineCosts:
        """Predict the stages of a route, given the node of each layer."""
        mesh = self._mesh
        home = self._home
        row_s = self._by_node(route, self._row_s)
        fixed_s = self._by_node(route, self._layer_s) - row_s
        last = head_node(mesh, home, int(route[-1]))
        fixed_s[last] += self._costs.head_s[last] - self._head_row_s[last]
        row_s[last] += self._head_row_s[last]
        places = [home, *route.tolist(), home]
        attention_bytes = mesh.model.attention_bytes
        attention_tokens = mesh.model.prefill_bytes(0) / attention_bytes if attention_bytes else math.inf
        return PipelineCosts(
            decode=self._stages(route, fixed_s, row_s, returns_rows=True),
            prefill=self._prefill_stages(route, chunk_rows_max, attention_tokens),
            latency_s=float(mesh.hop_s[places[:-1], places[1:]].sum()),
            chunk_rows_max=chunk_rows_max,
            attention_tokens=attention_tokens,
        )

    def _prefill_stages(self, route: Ints, rows_max: int, attention_tokens: float) -> tuple[Stage, ...]:
        """Return the lines through the times of the smallest and the largest chunk."""
        at = route[self._is_moe]
        small = self._prompt.sized(CHUNK_ROWS)
        large = self._prompt.sized(max(rows_max, 2 * CHUNK_ROWS))
        small_s = self._by_node(at, small.layer_s[self._home])
        large_s = self._by_node(at, large.layer_s[self._home])
        row_s = (large_s - small_s) / (large.rows - small.rows)
        row_s = np.clip(row_s, _SHARE_MIN * small_s / large.rows, (1 - _SHARE_MIN) * small_s / small.rows)
        mesh = self._mesh
        read_s = np.outer(mesh.expert_s * ~mesh.has_gpu, mesh.model.exists.sum(axis=1) * mesh.model.expert_scale)
        fixed_s = np.maximum(small_s - small.rows * row_s, _UNPACK_SHARE * self._by_node(at, read_s))
        row_s /= 1 + self._prompt.tokens / 2 / attention_tokens  # The prices are those in the middle of a prompt.
        returns_rows = mesh.nodes[self._home] in mesh.mtp_readers
        return self._stages(route, fixed_s, row_s, returns_rows=returns_rows)

    def _by_node(self, route: Ints, layer_s: Floats) -> Floats:
        """Return each node's sum of the ``[nodes, layers]`` times of its layers."""
        return np.bincount(route, layer_s[route, np.arange(len(route))], len(layer_s)).astype(np.float64)

    def _stages(self, route: Ints, fixed_s: Floats, row_s: Floats, *, returns_rows: bool) -> tuple[Stage, ...]:
        """Return a route's nodes with these times, and the links that carry every row. Tokens leave as their ids."""
        mesh = self._mesh
        home = self._home
        nodes = [node for node, _ in groupby([*route.tolist(), home])]
        row_bytes = mesh.model.streams * mesh.model.row_bytes
        stages = []
        for at, node in enumerate(nodes):
            is_way_home = at == len(nodes) - 1 and route[-1] != home
            if at and (returns_rows or not is_way_home):
                stages.append(Stage(None, 0.0, float(row_bytes * mesh.byte_s[nodes[at - 1], node])))
            if node not in nodes[:at]:
                name = HOME if node == home else mesh.nodes[node]
                stages.append(Stage(name, float(fixed_s[node]), float(row_s[node]), int((route == node).sum())))
        return tuple(stages)

    def balanced_cuts(self, usual: Ints, taken: Collection[int], begins: Sequence[int]) -> list[Ints]:
        """Return the cuts of a pipeline that balance a burst, a prompt, or a mixture. Idle nodes may get layers.

        Args:
            usual: The node of each layer of the pipeline.
            taken: The nodes of the spare routes, which have their own work in a burst.
            begins: The layers at which a node may take over.
        """
        mesh = self._mesh
        costs = self._costs
        own_order = [node for node, _ in groupby(usual.tolist())]
        orders = [own_order] if len(own_order) == len(set(own_order)) else []
        orders.append([node for node in stage_order(costs) if node in own_order or node not in taken])
        is_whole = (costs.held | ~mesh.model.exists).all(axis=2) & (costs.paged == 0)
        is_fit = np.where(self._is_moe, is_whole[:, self._moe_layers], True) & ~mesh.lacks_kv[:, None]
        is_fit[list(taken)] = False
        layers = np.arange(len(usual))
        is_fit[usual, layers] = True
        sent_s = _BURST_ROWS * mesh.model.streams * mesh.model.row_bytes * mesh.byte_s
        hop_s = np.where(np.isfinite(mesh.hop_s), sent_s, np.inf) * ~np.eye(len(sent_s), dtype=bool)
        found = list[Ints]()
        burst, prompt = self._loads()
        between = burst[0], burst[1] / 2
        for (layer_s, head_s), order in product((burst, between, prompt), orders):
            unfit_s = _UNFIT_FACTOR * (self._by_node(usual, layer_s).sum() + head_s.max())
            units_s = np.add.reduceat(np.where(is_fit, layer_s, unfit_s), begins, axis=1)
            extra_s = head_s * (np.arange(len(head_s)) == head_node(mesh, self._home, order[-1]))
            balanced = balanced_routes(self._home, hop_s, units_s, order, extra_s)[-1]
            found.append(np.repeat(balanced, np.diff([*begins, len(usual)])))
        return [cut for cut in found if is_fit[cut, layers].all() and self._has_memory(cut, usual)]

    def best_cut(self, cuts: Sequence[Ints]) -> Ints:
        """Return the first of the cuts whose greater loss, in a burst or in a prompt, is the least."""
        periods_s = np.array([[self._period_s(cut, *load) for load in self._loads()] for cut in cuts])
        losses = (periods_s / periods_s.min(axis=0)).max(axis=1)
        return cuts[int(losses.round(6).argmin())]

    def _loads(self) -> list[tuple[Floats, Floats]]:
        """Return the times of the ``[nodes, layers]`` and of each node's output head, in a burst and in a prompt."""
        further = _BURST_ROWS - 1
        head_s = self._costs.head_s + further * self._head_row_s
        chunk = self._prompt.sized()
        chunk_s = np.where(self._is_moe, chunk.layer_s[self._home][:, self._moe_layers], chunk.trunk_s[:, None])
        return [(self._layer_s + further * self._row_s, head_s), (chunk_s * _BURST_ROWS / chunk.rows, 0 * head_s)]

    def _period_s(self, route: Ints, layer_s: Floats, head_s: Floats) -> float:
        """Return the time of a route's slowest stage or link for `_BURST_ROWS` rows."""
        mesh = self._mesh
        stage_s = self._by_node(route, layer_s)
        head = head_node(mesh, self._home, int(route[-1]))
        stage_s[head] += head_s[head]
        sent_s = _BURST_ROWS * mesh.model.streams * mesh.model.row_bytes * mesh.byte_s[route[:-1], route[1:]]
        return float(max(stage_s.max(), sent_s.max()))

    def _has_memory(self, route: Ints, usual: Ints) -> bool:
        """Return whether the nodes that gain layers have the memory for their trunk and KV cache."""
        limits = self._mesh.layer_limits
        if limits is None:
            return True
        counts, usual_counts = (np.bincount(one, minlength=len(limits)) for one in (route, usual))
        return bool((counts <= np.maximum(limits, usual_counts)).all())
