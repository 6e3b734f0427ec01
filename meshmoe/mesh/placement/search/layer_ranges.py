"""Searches for the range of layers that each node should hold, in a simplified cost model.

A node holds as many consecutive layers as fit in its memory (pipeline parallelism), or forms a *team* with neighbors.
A team holds a longer range, and each member holds a part of every layer's experts, so that they are computed in
parallel (expert parallelism). If its members are wired CPUs, they also divide the trunk, as a group.

The search simulates best responses. The teams take turns, and each picks the range that minimizes the mean time per
token given the others' ranges, until none moves. The outcome depends on the teams and their order, so many random
starts are simulated at once. `meshmoe.mesh.placement.search.plan` judges the best outcomes with the full cost model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from meshmoe.mesh.placement.cost.groups import divided_s, prefill_wire_s, wired_team
from meshmoe.mesh.placement.cost.inputs import DISK_BYTES_PER_S, LARGE, Floats, Ints, Mask, MeshCosts
from meshmoe.mesh.placement.cost.paging import mean_miss_times, trunk_read_s
from meshmoe.mesh.placement.cost.prefill import row_times
from meshmoe.mesh.placement.cost.token_time import LACK_S
from meshmoe.mesh.placement.settings import SETTINGS

_STARTS = 20
"""The number of starts in a small mesh. A large mesh gets fewer, because each takes longer."""

_HOMES_MAX = 8
"""Maximum number of simulated home nodes. In a larger mesh, nodes that are far apart represent the others."""

ROUNDS_MAX = 8

_GROUPS_MAX = 24
"""Maximum number of layer groups in the search. Neighboring layers of a deeper model are merged."""

_RESULTS = 4
"""The number of best outcomes with different team sizes that are evaluated in full. A large mesh uses one fewer."""

_TOKENS_PER_S_MIN = 10.0
"""The token rate assumed for an idle mesh. It will be used later, and moving weights now disturbs nobody."""

_GENERATIONS = 3
"""Search rounds. The first has random teams, and later ones mutate the best outcomes. A large mesh has one round."""

SIZES = ((1, 1), (2, 2), (1, 3), (3, 3), (1, 4))
"""The minimum and maximum team size of successive starts."""

type Team = tuple[int, ...]


class SearchResult(NamedTuple):
    """The outcome of one start of the search.

    Attributes:
        cost_s: The cost in the search's simplified model.
        teams: The groups of nodes that hold a layer range together.
        begins: ``[teams]``, the byte offset at which each team's range begins; see `_Search`.
    """

    cost_s: float
    teams: tuple[Team, ...]
    begins: Floats

    @property
    def kind(self) -> tuple[int, ...]:
        """How many nodes are in each team."""
        return tuple(sorted(map(len, self.teams)))


def best_results(mesh: MeshCosts, current: Mask, rng: np.random.Generator) -> list[SearchResult]:
    """Return the best outcomes that differ in the sizes of their teams, given the current placement."""
    count = max(4, min(_STARTS, _STARTS * 8 // len(mesh.nodes)))
    tries = [SearchResult(0.0, _teams(mesh, rng, *SIZES[start % len(SIZES)]), np.zeros(0)) for start in range(count)]
    results: list[SearchResult] = []
    for _ in range(_GENERATIONS if 3 < len(mesh.nodes) <= LARGE else 1):
        results += _Search(mesh, current, tries).settle(rng)
        results = sorted(results, key=attrgetter("cost_s"))[:count]
        tries = [_changed(mesh, rng, results[int(len(results) * rng.random() ** 2)]) for _ in range(count)]
    kinds = {result.kind: result for result in reversed(results)}
    kept = _RESULTS if len(mesh.nodes) <= LARGE else _RESULTS - 1
    return sorted(kinds.values(), key=attrgetter("cost_s"))[:kept]


def nearby_result(mesh: MeshCosts, current: Mask) -> SearchResult:
    """Return the outcome of a start in which each node has about its present range, so that few of them move."""
    line = _line(mesh)
    layer_bytes = (current * mesh.model.expert_bytes).sum(axis=2)[:, _layer_order(mesh)]
    first = (layer_bytes > 0).argmax(axis=1)
    begins = np.where(layer_bytes.any(axis=1), line[first + 1] - layer_bytes[np.arange(len(first)), first], -np.inf)
    begins = np.minimum(begins, np.maximum(0.0, line[-1] - mesh.capacity_bytes))
    start = SearchResult(0.0, tuple((node,) for node in range(len(first))), begins)
    return _Search(mesh, current, [start]).settle(np.random.default_rng(0))[0]


def own_result(mesh: MeshCosts, current: Mask, node: int) -> SearchResult:
    """Return the best range of one node while all others stay as they are."""
    teams = tuple((one,) for one in range(len(mesh.nodes)))
    search = _Search(mesh, current, [SearchResult(0.0, teams, np.full(len(teams), -np.inf))])
    return SearchResult(0.0, (teams[node],), np.array([search.choose_alone(node)]))


def move_times(mesh: MeshCosts) -> Floats:
    """Return, for each node, the amortized seconds per token for each byte of weights that moves to it."""
    alone = np.eye(len(mesh.nodes), dtype=bool)
    byte_s = np.where(alone, np.inf, mesh.byte_s).min(axis=0) if len(alone) > 1 else np.zeros(1)
    storing = [name in mesh.storing for name in mesh.nodes]
    weights_s = np.where(storing, np.minimum(byte_s, 1 / DISK_BYTES_PER_S), byte_s)
    kv_cache_s = byte_s * mesh.context_bytes / mesh.model.total_bytes
    each: Floats = (weights_s + kv_cache_s) / (SETTINGS.repaid_s * max(_TOKENS_PER_S_MIN, mesh.tokens_per_s))
    return each


def _simplified(mesh: MeshCosts) -> MeshCosts:
    """Return costs that add up along a route: each includes a token's share of the prompt, and of the reads from disk.

    The nodes of a pipeline prefill at the same time, so each counts for its part of the prompt.
    """
    expert_s = mesh.expert_s + mean_miss_times(mesh)
    row = row_times(mesh)
    prefill = mesh.prefill._replace(prompt_tokens=mesh.prefill.prompt_tokens / len(mesh.nodes))
    sent_s = prefill.rows * mesh.model.row_bytes * mesh.byte_s
    return replace(
        mesh,
        trunk_s=mesh.trunk_s + prefill.rows * row.trunk_s,
        expert_s=expert_s + prefill.rows * row.experts_s.mean(axis=1) / mesh.model.mean_reads,
        hop_s=mesh.hop_s + mesh.model.streams * sent_s,
        ask_s=mesh.ask_s + 2 * sent_s,
        prefill=prefill,
    )


def _teams(mesh: MeshCosts, rng: np.random.Generator, least: int, most: int) -> tuple[Team, ...]:
    """Divide nodes into teams of neighbours; one that cannot hold a single layer grows until it can."""
    layer_bytes = int(mesh.model.expert_bytes.sum(axis=1).max())
    free = dict.fromkeys(rng.permutation(len(mesh.nodes)).tolist())
    teams = []
    while free:
        node = next(iter(free))
        near = sorted(free, key=lambda other: round(float(mesh.ask_s[node, other]), 4))
        size = int(rng.integers(least, most + 1)) if mesh.capacity_bytes[node] < mesh.model.total_bytes else 1
        wired = wired_team(mesh, [node, *(other for other in near if other != node)])
        if len(wired) > 1 and rng.random() < 0.5:
            size = len(wired) if rng.random() < 0.5 else int(rng.integers(2, len(wired) + 1))
            near = list(dict.fromkeys([*wired, *near]))
        while size < len(near) and mesh.capacity_bytes[near[:size]].sum() < layer_bytes:
            size += 1
        teams.append(tuple(sorted(near[:size])))
        for member in teams[-1]:
            del free[member]
    return tuple(teams)


def _changed(mesh: MeshCosts, rng: np.random.Generator, result: SearchResult) -> SearchResult:
    """Mutate an outcome by moving two random nodes to other or new teams. Unchanged teams keep their ranges."""
    teams = [set(team) for team in result.teams]
    for node in rng.integers(len(mesh.nodes), size=2).tolist():
        for team in teams:
            team.discard(node)
        to = int(rng.integers(len(teams) + 1))
        if to == len(teams):
            teams.append({node})
        else:
            teams[to].add(node)
    before = dict(zip(result.teams, result.begins.tolist(), strict=True))
    now = [tuple(sorted(team)) for team in teams if team]
    return SearchResult(0.0, tuple(now), np.array([before.get(team, -np.inf) for team in now]))


def _homes(mesh: MeshCosts) -> tuple[Ints, Floats]:
    """Choose home nodes that are far apart, and return them with the share of all tokens that each represents."""
    chosen = [int(mesh.share.argmax())]
    while len(chosen) < min(_HOMES_MAX if len(mesh.nodes) <= LARGE else _HOMES_MAX // 2, len(mesh.nodes)):
        far_s = mesh.ask_s[chosen].min(axis=0)
        far_s[chosen] = -1.0
        chosen.append(int(far_s.argmax()))
    stands_for = mesh.ask_s[chosen].argmin(axis=0)
    return np.array(chosen, np.int64), np.bincount(stands_for, mesh.share, len(chosen)).astype(np.float64)


def parts_of(mesh: MeshCosts, result: SearchResult) -> Floats:
    """``[team, layer]``: the part of each layer that a team holds."""
    until = _line(mesh)
    capacity = np.array([min(until[-1], mesh.capacity_bytes[list(team)].sum()) for team in result.teams])
    return _parts(until, result.begins, capacity)[:, _layer_order(mesh).argsort()]


def _layer_order(mesh: MeshCosts) -> Ints:
    """Return the layers in the order in which ranges take them. A loop comes first, and the layers before it last."""
    # Otherwise, every division in two would cut a loop in the middle of the model:
    # test_one_of_two_nodes_holds_the_loop_and_the_other_the_layers_around_it.
    return np.roll(np.arange(len(mesh.model.expert_bytes)), -mesh.model.loop.start)


def _line(mesh: MeshCosts) -> Floats:
    """Return the byte offsets of the layer boundaries, with the experts laid end to end in `_layer_order`."""
    layer_bytes = mesh.model.expert_bytes.sum(axis=1, dtype=np.float64)
    return np.concatenate([[0.0], np.cumsum(layer_bytes[_layer_order(mesh)])])


def _parts(until: Floats, begin: Floats, capacity: Floats) -> Floats:
    """Return the fraction of each layer within a byte range. A range that begins at minus infinity is empty."""
    low = until[:-1]
    high = until[1:]
    inside = np.minimum((begin + capacity)[..., None], high) - np.maximum(begin[..., None], low)
    parts: Floats = np.maximum(0.0, inside) / (high - low)
    return np.where(parts > 1 - 1e-9, 1.0, parts)


class _Search:
    """Simulates all starts at once. Arrays are indexed ``[start, team, ...]``, padded with teams of zero capacity.

    The layers' experts are laid end to end, and each team holds one byte range. If a range ends within a layer, the
    team holds a part of that layer and must call others for the rest.
    """

    def __init__(self, mesh: MeshCosts, current: Mask, starts: Sequence[SearchResult]) -> None:
        mesh = _simplified(mesh)
        self._mesh = mesh
        self._starts = starts
        line = _line(mesh)
        # Merge the layers of a loop, and neighboring layers of a deep model.
        order = _layer_order(mesh)
        begins = np.flatnonzero(np.isin(order, mesh.model.begins))
        begins = begins[:: -(-len(begins) // _GROUPS_MAX)]
        self._until = np.append(line[begins], line[-1])
        depth = (len(line) - 1) / (len(self._until) - 1)
        self._visits = np.add.reduceat(mesh.model.visits[order], begins) / depth if mesh.model.loop else 1.0
        self._homes, self._weights = _homes(mesh)
        shape = len(starts), max(len(start.teams) for start in starts)
        layers = len(self._until) - 1
        homes = len(self._homes)
        leader = np.zeros(shape, np.int64)
        self._begin = np.full(shape, -np.inf)
        self._current = np.zeros((*shape, layers))
        self._capacity = np.zeros(shape)
        self._read_s = np.full(shape, np.inf)
        self._trunk_s = np.full(shape, np.inf)
        self._home_s = np.full((shape[0], homes, shape[1]), np.inf)
        move_s = move_times(mesh)
        self._move_s = np.zeros(shape)
        self._is_backup = np.zeros(shape, bool)
        backups = mesh.backups
        here = np.searchsorted(self._until, line[:-1], side="right") - 1
        held = np.zeros((len(current), layers))
        np.add.at(held.T, here, (current * mesh.model.expert_bytes).sum(axis=2).T[order])
        held /= np.diff(self._until)
        known: dict[Team, tuple[int, float, float]] = {}
        for number, start in enumerate(starts):
            self._begin[number, : len(start.begins)] = start.begins
            for at, team in enumerate(start.teams):
                if team not in known:
                    known[team] = self._leader(team)
                leader[number, at], self._trunk_s[number, at], self._read_s[number, at] = known[team]
                some = list(team)
                self._capacity[number, at] = min(self._until[-1], mesh.capacity_bytes[some].sum())
                self._home_s[number, :, at] = np.where(
                    np.isin(self._homes, some), 0.0, mesh.hop_s[self._homes, leader[number, at]]
                )
                self._current[number, at] = np.minimum(1.0, held[some].sum(axis=0))
                self._move_s[number, at] = move_s[some].mean()
                self._is_backup[number, at] = backups[some].all()
        self._read_s = depth * self._read_s
        self._trunk_s = depth * self._trunk_s
        there = np.isfinite(self._trunk_s)
        same = np.arange(shape[1])
        self._hop_s = np.where(
            there[:, :, None] & there[:, None], mesh.hop_s[leader[:, :, None], leader[:, None]], np.inf
        )
        self._hop_s[:, same, same] = 0.0
        self._hop_from = np.ascontiguousarray(self._hop_s.transpose(1, 0, 2)[:, :, None])  # the reduced axis is first
        self._hop_to = np.ascontiguousarray(self._hop_s.transpose(2, 0, 1)[:, :, None])
        ask_s = depth * mesh.ask_s[leader[:, :, None], leader[:, None]] + self._read_s[:, None]
        ask_s[:, same, same] = 0.0
        self._lack_s = depth * mesh.model.top_k * LACK_S
        self._nearest = ask_s.argsort(axis=2, kind="stable")  # [start, team, rank], the team itself first
        self._ask_s = np.minimum(self._lack_s, np.sort(ask_s, axis=2))
        self._fixed: Floats | None = None
        self._single_s = SETTINGS.second_copy_worth * float(np.median(self._trunk_s[there] + self._read_s[there]))

    def _leader(self, team: Team) -> tuple[int, float, float]:
        """Return the member that leads a team, and a layer's times: the trunk's, and the slowest member's experts'."""
        mesh = self._mesh
        some = np.array(team)
        parts = np.cumsum(mesh.capacity_bytes[some]) / max(1, int(mesh.capacity_bytes[some].sum()))
        who = np.searchsorted(parts[:-1], np.random.default_rng(0).random((64, max(1, round(mesh.model.mean_reads)))))
        count = (who[:, :, None] == np.arange(len(some))).sum(axis=1)  # [token, member]
        asked_s = mesh.ask_s[np.ix_(some, some)][:, None] + count * mesh.expert_s[some]
        read_s = np.where(count > 0, asked_s, 0.0).max(axis=2).mean(axis=1)
        best = int((mesh.trunk_s[some] + read_s).argmin())
        trunk_s = float(mesh.trunk_s[some[best]])
        if len(team) > 1 and mesh.lacks_layers[some[best]]:  # The team's range is longer than its own.
            trunk_s += trunk_read_s(mesh)
        found = int(some[best]), trunk_s, float(read_s[best])
        if len(team) > 1 and len(wired_team(mesh, team)) == len(team):
            trunk_s, expert_s = divided_s(mesh, team)
            trunk_s += mesh.prefill.rows * prefill_wire_s(mesh, team)
            experts_s = float((count * expert_s).max(axis=1).mean())
            found = min(found, (int(some[mesh.share[some].argmax()]), trunk_s, experts_s), key=lambda one: sum(one[1:]))
        return found

    def settle(self, rng: np.random.Generator) -> list[SearchResult]:
        """Let teams choose in turn until nobody moves."""
        begin = self._begin
        starts, teams = self._capacity.shape
        moved_s = np.zeros((starts, teams))
        order = rng.permuted(np.tile(np.arange(teams), (starts, 1)), axis=1)
        total_s = np.zeros(starts)
        for _ in range(ROUNDS_MAX if teams <= LARGE else 3):
            before = begin.copy()
            for mover in order.T:
                total_s = self._choose(begin, moved_s, mover)
            if (before == begin).all():
                break
        results = zip(total_s.tolist(), self._starts, begin, strict=True)
        return [SearchResult(cost_s, start.teams, run[: len(start.teams)]) for cost_s, start, run in results]

    def choose_alone(self, node: int) -> float:
        """Return the best start of one node's range while the others stay as they are. There is only one start."""
        there = self._current[0] > 0.5
        first = there.argmax(axis=1)
        length = np.where(there.any(axis=1), there.shape[1] - there[:, ::-1].argmax(axis=1) - first, 0)
        own = np.arange(len(there)) == node
        self._fixed = np.where(own[:, None], 0.0, self._current[0])
        self._begin[0] = np.where(own | (length == 0), -np.inf, self._until[first])
        self._capacity[0] = np.where(own, self._capacity[0], self._until[first + length] - self._until[first])
        self._choose(self._begin, np.zeros_like(self._capacity), np.array([node]))
        return float(self._begin[0, node])

    def _choose(self, begin: Floats, moved_s: Floats, mover: Ints) -> Floats:
        """Move one team per start to the range that is best for all, and return each start's total cost."""
        rows = np.arange(len(mover))
        parts = _parts(self._until, begin, self._capacity) if self._fixed is None else self._fixed[None]
        others = parts.sum(axis=1) - parts[rows, mover]
        ask_s = self._ask_times(parts, mover, np.maximum(0.0, 1 - others))
        entry_s, exit_s, without_s = self._around(self._layer_s(parts, ask_s, slice(None)), mover)
        capacity = self._capacity[rows, mover][:, None]
        edges = np.concatenate([np.zeros((len(rows), 1)), begin, begin + self._capacity], axis=1)
        edges = np.concatenate([np.maximum(edges, 0.0), np.full((len(rows), 1), self._until[-1])], axis=1)
        floor = self._until[np.searchsorted(self._until, edges, side="right") - 1]
        ceil = self._until[np.searchsorted(self._until, edges, side="left")]
        tries = np.concatenate([edges, floor, edges - capacity, ceil - capacity], axis=1)
        tries = np.clip(tries, 0.0, self._until[-1] - capacity)
        now = begin[rows, mover][:, None]
        tries = np.concatenate([np.where(np.isfinite(now), now, tries[:, :1]), tries], axis=1)
        held = _parts(self._until, tries, capacity)  # [start, try, layer]
        layer_s = self._layer_s(held, ask_s[rows, mover][:, None], (rows, mover))
        inside_s = np.full((*tries.shape, len(self._homes)), np.inf)
        route_s = without_s[:, None]
        for layer in range(held.shape[2]):
            inside_s = np.minimum(inside_s, entry_s[layer][:, None]) + layer_s[:, :, layer, None]
            route_s = np.minimum(route_s, inside_s + exit_s[layer + 1][:, None])
        copies = others[:, None] + held
        moves_s = np.maximum(0.0, held - self._current[rows, mover][:, None]) @ np.diff(self._until)
        moves_s *= self._move_s[rows, mover][:, None]
        total_s = route_s @ self._weights + moves_s
        total_s += self._lack_s * np.maximum(0.0, 1 - copies).sum(axis=2)
        total_s += self._single_s * np.clip(2 - copies, 0.0, 1.0).sum(axis=2)
        # A node's model files are a copy only while it lives: test_the_model_outlives_the_only_node_that_stores_it.
        if self._is_backup.any():
            backed = parts * self._is_backup[:, :, None]
            own = held * self._is_backup[rows, mover, None, None]
            backed = (backed.sum(axis=1) - backed[rows, mover])[:, None] + own
            total_s += self._single_s * np.maximum(0.0, 1 - backed).sum(axis=2)
        total_s[:, 0] *= 1 - 1e-6  # break ties in favor of the current range
        best = total_s.argmin(axis=1)
        begin[rows, mover] = tries[rows, best]
        moved_s[rows, mover] = 0.0
        found: Floats = total_s[rows, best] + moved_s.sum(axis=1)
        moved_s[rows, mover] = moves_s[rows, best]
        return found

    def _ask_times(self, parts: Floats, mover: Ints, lacking: Floats) -> Floats:
        """Return how long each team waits for the experts that it lacks, as ``[start, team, layer]``.

        A team calls the nearest holders until it has the whole layer, and waits for the farthest of them. The range
        of ``mover`` is still open, so it counts only with what the others are ``lacking``, which it has to take.
        """
        rows = np.arange(len(mover))
        parts = parts.copy()
        parts[rows, mover] = lacking
        offered = parts[rows[:, None, None], self._nearest]  # [start, team, rank, layer]
        nearer = offered.cumsum(axis=2) - offered
        # The nearest team may not hold the layer: test_the_layers_that_a_node_lacks_go_to_its_wired_peer.
        is_called = (offered > 0) & (nearer.astype(np.float32) < 1)  # fractions that add up to 1 are inexact
        ask_s: Floats = np.where(is_called, self._ask_s[..., None], 0.0).max(axis=2)
        return ask_s

    def _layer_s(self, parts: Floats, ask_s: Floats, of: slice | tuple[Ints, Ints]) -> Floats:
        """Return the time of each layer on teams that hold ``parts`` of it and wait ``ask_s`` for the rest."""
        shape = self._capacity[of].shape
        shape += (1,) * (parts.ndim - len(shape))
        trunk_s, read_s = (each[of].reshape(shape) for each in (self._trunk_s, self._read_s))
        partly_s = np.maximum(np.where(parts > 0, read_s, 0.0) * parts, ask_s)
        time_s: Floats = self._visits * (trunk_s + np.where(parts == 1.0, read_s, partly_s))
        return time_s

    def _around(self, layer_s: Floats, mover: Ints) -> tuple[list[Floats], list[Floats], Floats]:
        """Return the best times over the other teams: to ``mover`` before each layer, home after it, and without it."""
        rows = np.arange(len(mover))
        layer_s[rows, mover] = np.inf
        layers = layer_s.shape[2]
        arrives_s = self._home_s
        entry_s = [arrives_s[rows, :, mover]]
        for layer in range(1, layers):
            done_s = arrives_s + layer_s[:, None, :, layer - 1]
            arrives_s = (done_s.transpose(2, 0, 1)[..., None] + self._hop_from).min(axis=0)
            entry_s.append(arrives_s[rows, :, mover])
        without_s = (arrives_s + layer_s[:, None, :, -1] + self._home_s).min(axis=2)
        leaves_s = self._home_s
        exit_s = [leaves_s[rows, :, mover]]
        for layer in range(layers - 1, -1, -1):
            on_s = leaves_s + layer_s[:, None, :, layer]
            leaves_s = (on_s.transpose(2, 0, 1)[..., None] + self._hop_to).min(axis=0)
            exit_s.append(leaves_s[rows, :, mover])
        return entry_s, exit_s[::-1], without_s
