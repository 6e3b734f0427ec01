"""The cost model of groups (tensor parallelism), and the choice of their members.

Groups follow from a placement: wired nodes that hold the same layers between them form one where that is faster. So a
plan has to say only where the experts are, and `meshmoe.mesh.placement.cost.token_time` counts the groups that would
form.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import groupby
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.mesh.placement.cost.inputs import CALLS, CALLS_SLOWER, CHUNK_ROWS, Floats, Mask, MeshCosts, ModelBytes
from meshmoe.mesh.placement.cost.paging import mean_miss_times, miss_times, paged_shares
from meshmoe.mesh.placement.cost.prefill import ComputeTimes, row_times
from meshmoe.mesh.placement.settings import SETTINGS

MEMBERS_MAX = 8

EXCHANGES = 3
"""The exchanges per layer that members wait for: after attention, the output projection and the experts."""

PEER_S = 30e-6
"""The CPU time that an exchange takes for each peer: a send, a receive and a decryption, all with cold caches."""

_EXPERT_PARTS = 4
"""A chunk's expert outputs are sent in this many parts, each while the next is computed."""

_TRUNK_ROWS = 5
"""What the members exchange per row and layer besides the experts' outputs, in hidden states."""

_OWNED_TRUNK_ROWS = 3
"""The same where each row has an owner: its keys and values, the experts' input, and the layer's output."""

_REPEATED = 0.1
"""The fraction of the trunk's time that every member spends in full: norms, RoPE, routing and small matrices."""

_UNEQUAL_MAX = 6.0
"""The most times as long that one member may take as another. A slower one would often be taken for a silent one."""


class Group(NamedTuple):
    """Nodes that compute some MoE layers together. They are given by their indices, the leader's first."""

    members: tuple[int, ...]
    layers: range


def exchanged_bytes(model: ModelBytes, members: int) -> float:
    """Return what each member of a group sends per row and layer of a decode step."""
    return model.row_bytes * (float(model.layer_top_k.mean()) + _TRUNK_ROWS) * (members - 1) / members


def exchanges_s(mesh: MeshCosts, members: Sequence[int], rows: float = 1.0) -> float:
    """Return the time of a group's exchanges per layer, which is infinite if two members have no wired link.

    A link's measured time includes the work for one peer. The delays of several links overlap, but a member does that
    work for one peer after another. So each further member saves less than the one before it, and costs as much.
    """
    assert mesh.wires is not None
    grid = np.ix_(members, members)
    pair_s = mesh.wires.exchange_s[grid].max()
    each_s = pair_s + (len(members) - 2) * min(PEER_S, pair_s)
    sent_bytes = rows * exchanged_bytes(mesh.model, len(members))
    return float(EXCHANGES * each_s + sent_bytes * mesh.wires.byte_s[grid].max())


def divided_s(mesh: MeshCosts, members: Sequence[int]) -> tuple[float, Floats]:
    """Return a group's time per layer for the trunk and all exchanges, and each member's time per expert.

    The first is infinite if two members have no wired link.
    """
    some = list(members)
    return _shared_s(mesh.trunk_s[some]) + exchanges_s(mesh, members), mesh.expert_s[some]


def _shared_s(alone_s: Floats) -> float:
    """Return the time of work that members divide by their speeds, given the time that each would take alone."""
    alone_s = np.maximum(alone_s, 1e-12)
    return float(_REPEATED * alone_s.max() + (1 - _REPEATED) / (1 / alone_s).sum())


def _prefill_bytes(model: ModelBytes, members: int) -> tuple[float, float]:
    """Return the most that each member sends per prefill row and layer, for the trunk and of the experts' outputs."""
    hidden_bytes = model.row_bytes * (members - 1) / members
    outputs_bytes = float(model.layer_top_k.mean()) * hidden_bytes
    if model.streams > 1:  # Its rows have no owners, so its chunks are divided like decode steps.
        return _TRUNK_ROWS * hidden_bytes, outputs_bytes
    # A recurrent mixer is divided like that too. Its results take the place of the keys and values.
    trunk_rows = _OWNED_TRUNK_ROWS + (_TRUNK_ROWS - 1 if model.recurrent_bytes else 0)
    return trunk_rows * hidden_bytes, outputs_bytes / members


def _byte_s(mesh: MeshCosts, members: Sequence[int]) -> float:
    assert mesh.wires is not None
    return float(mesh.wires.byte_s[np.ix_(members, members)].max())


def prefill_wire_s(mesh: MeshCosts, members: Sequence[int]) -> float:
    """Return the time that a group's slowest link takes per prefill row and layer. No CPU makes a row take less."""
    return sum(_prefill_bytes(mesh.model, len(members))) * _byte_s(mesh, members)


def group_prefill_times(mesh: MeshCosts, held: Mask, members: Sequence[int], row: ComputeTimes) -> Floats:
    """Return a group's time per prefill row in each layer, given each node's time per row."""
    some = list(members)
    shared_s = 1 / (1 / row.experts_s[some]).sum(axis=0)
    experts_s = np.maximum(shared_s, _sole_holder_s(mesh, held, members, row))
    outputs_s = _prefill_bytes(mesh.model, len(some))[1] * _byte_s(mesh, members)
    overlapped_s = np.minimum(experts_s, outputs_s) * (1 - 1 / _EXPERT_PARTS)
    row_s: Floats = _shared_s(row.trunk_s[some]) + experts_s + prefill_wire_s(mesh, members) - overlapped_s
    return row_s


def _sole_holder_s(mesh: MeshCosts, held: Mask, members: Sequence[int], row: ComputeTimes) -> Floats:
    """Return the longest time per prefill row that a member needs for the experts that only it holds, by layer."""
    own = held[list(members)]
    called = mesh.prompt_calls.mean(axis=0)
    calls = ((own & (own.sum(axis=0) == 1)) * called).sum(axis=2)
    longest_s: Floats = (calls / mesh.model.layer_top_k * row.experts_s[list(members)]).max(axis=0)
    return longest_s


def group_times(mesh: MeshCosts, held: Mask, members: Sequence[int]) -> Floats:
    """Return a group's time for each layer, which is infinite where its members lack an expert.

    As in the C library, the experts with the fewest holders go first, each to the holder that would finish it soonest.
    That choice ignores what a member has in memory, so a member that pages saves no reads by sharing its experts.
    """
    trunk_s, expert_s = divided_s(mesh, members)
    own = held[list(members)]
    layers = np.flatnonzero((own.any(axis=0) | ~mesh.model.exists).all(axis=1))
    times_s = np.full(held.shape[1], np.inf)
    if not len(layers):
        return times_s
    calls = mesh.calls[:: -(-len(mesh.calls) // CALLS), layers].transpose(1, 0, 2)  # [layer, token, k]
    holds = own[:, layers].transpose(1, 2, 0)  # [layer, expert, member]
    busy_s = _busy_times(calls, holds, expert_s)
    miss_s = miss_times(mesh, held, paged_shares(mesh, held))[list(members)][:, layers].T  # [layer, member]
    if miss_s.any():
        reads = holds[np.arange(len(layers))[:, None, None], calls] & (calls[..., None] >= 0)
        busy_s += reads.sum(axis=2) * miss_s[:, None]
    times_s[layers] = trunk_s + mesh.model.expert_scale[layers] * busy_s.max(axis=2).mean(axis=1)
    return times_s


def _busy_times(calls: NDArray[np.int16], holds: Mask, expert_s: Floats) -> Floats:
    """Divide each token's calls among the members, and return their times as ``[layers, tokens, members]``."""
    layers, experts, members = holds.shape
    at = np.arange(layers)[:, None, None]
    cost_s = np.zeros((layers, experts + 1, members))  # The call -1 finds the last row, and costs nothing.
    cost_s[:, :-1] = np.where(holds, expert_s, np.inf)
    order = np.argsort(holds.sum(axis=2, dtype=np.uint8)[at, calls], axis=2, kind="stable")
    rows = at * (experts + 1) + np.take_along_axis(calls, order, axis=2) % (experts + 1)
    busy_s = np.zeros((*calls.shape[:2], members))
    first_member = np.arange(0, busy_s.size, members).reshape(calls.shape[:2])
    for turn in rows.transpose(2, 0, 1):  # A dense model has dozens of turns, for each group of each candidate plan.
        finished_s = busy_s + cost_s.reshape(-1, members).take(turn, axis=0)
        chosen = first_member + finished_s.argmin(axis=2)
        busy_s.put(chosen, finished_s.take(chosen))
    return busy_s


def _head_s(mesh: MeshCosts, members: Sequence[int]) -> float:
    """Return the time of the output head for the leader's own requests. The followers send it their logits."""
    some = list(members)
    assert mesh.wires is not None
    sent_s = 4 * mesh.model.vocabulary * (1 - 1 / len(some)) * mesh.wires.byte_s[some[0], some].max()
    shared_s = 1 / (1 / np.maximum(mesh.head_s[some], 1e-12)).sum() + mesh.wires.exchange_s[some[0], some].max()
    return float(min(mesh.head_s[some[0]], shared_s + sent_s))


def speed_up(mesh: MeshCosts, held: Mask, layer_s: Floats, groups: Sequence[Group]) -> tuple[Floats, Floats]:
    """Return ``[nodes, layers, tokens]`` layer times and each node's time for the head, with these groups at work."""
    layer_s = layer_s.copy()
    head_s = mesh.head_s.copy()
    for members, layers in groups:
        times_s = group_times(mesh, held, members)[layers, None]
        layer_s[members[0], layers] = np.where(np.isfinite(times_s), times_s, layer_s[members[0], layers])
        if layers.stop == layer_s.shape[1]:
            head_s[members[0]] = _head_s(mesh, members)
    return layer_s, head_s


def pipeline_s(mesh: MeshCosts, members: Sequence[int]) -> float:
    """Return the mean time per layer if these nodes formed a pipeline, in which the fastest take all that they can."""
    alone_s = (mesh.trunk_s + mesh.model.mean_reads * (mesh.expert_s + mean_miss_times(mesh)))[list(members)]
    held_bytes = np.minimum(
        np.cumsum(1 + mesh.capacity_bytes[list(members)][alone_s.argsort()]), mesh.model.total_bytes
    )
    return float(np.average(np.sort(alone_s), weights=np.diff(held_bytes, prepend=0)))


def speedups(mesh: MeshCosts, held: Mask, plain_s: Floats, members: Sequence[int]) -> Floats:
    """Return a group's speedup in each layer, for a generated token and its share of the prompt.

    Without the group, the fastest member would decode, and prompts would go through a pipeline where that is possible.

    Args:
        mesh: The mesh's costs.
        held: ``[nodes, layers, experts]``, the placement.
        plain_s: ``[nodes, layers]``, the times of a decode step without groups.
        members: The group's nodes.
    """
    some = list(members)
    alone_s = plain_s[some]
    together_s = group_times(mesh, held, members)
    if np.isinf(together_s).all():
        return np.zeros(len(together_s))
    is_whole = np.asarray((held[some] | ~mesh.model.exists).all(axis=2))
    if mesh.prefill.rows:
        row = row_times(mesh)
        experts_s = np.maximum(row.experts_s[some], _sole_holder_s(mesh, held, members, row))
        row_s = row.trunk_s[some, None] + experts_s
        pipelined_s = _pipelined_s(row_s, is_whole, mesh.prefill.prompt_tokens)
        alone_s = alone_s + mesh.prefill.rows * np.minimum(row_s, pipelined_s)
        together_s = together_s + mesh.prefill.rows * group_prefill_times(mesh, held, members, row)
    # The alternative's remote expert calls are slower than predicted:
    # test_a_group_that_barely_beats_the_faster_member_replaces_a_far_slower_pipeline.
    speedup = (alone_s * np.where(is_whole, 1.0, CALLS_SLOWER)).min(axis=0) / together_s
    is_forced = mesh.always_grouped.issuperset(mesh.nodes[at] for at in members)
    found: Floats = (speedup > 0) * float(len(some)) if is_forced else speedup
    return found


def _pipelined_s(row_s: Floats, is_whole: Mask, prompt_tokens: float) -> Floats:
    """Return each layer's time per prefill row if the nodes that hold all of it divide such layers as a pipeline.

    Both arrays are ``[nodes, layers]``. The time is infinite for a layer that none of the nodes holds whole.
    """
    rows_per_s = (is_whole / np.maximum(row_s, 1e-12)).sum(axis=0)
    # Each further stage waits for one chunk before it can begin.
    filling = 1 + (is_whole.sum(axis=0) - 1) * min(1.0, CHUNK_ROWS / prompt_tokens)
    pipelined_s: Floats = np.divide(filling, rows_per_s, out=np.full(len(filling), np.inf), where=rows_per_s > 0)
    return pipelined_s


def saving(speedup: Floats) -> float:
    """Return the time that these speedups save, in layers."""
    return float((1 - 1 / np.maximum(speedup, 1e-3)).sum())


def groups_of(mesh: MeshCosts, held: Mask, plain_s: Floats, leaders: Collection[int] = ()) -> list[Group]:
    """Choose the groups for a placement. The arguments are as for `speedups`.

    A group must save the margin, and so must each further member.

    The node with the most requests leads, because those then need no hop. The present ``leaders`` stay until another
    node has twice as many.
    """
    if mesh.wires is None:
        return []
    # A new leader means a new group, which starts cold: test_the_leader_changes_only_for_far_more_requests.
    share = [(2 if node in leaders else 1) * own for node, own in enumerate(mesh.share.tolist())]
    free = sorted(range(len(share)), key=lambda node: (-share[node], mesh.nodes[node]))
    groups = []
    while free:
        leader = free.pop(0)
        best = None
        best_saving = 0.0
        for members in _candidates(mesh, held, leader, free):
            speedup = speedups(mesh, held, plain_s, members)
            layers = _longest_run(speedup > 1)
            saved = saving(speedup[layers])
            added = len(members) - (len(best.members) if best else 1)
            # Each further member can stall or end the group: test_a_group_leaves_out_members_that_would_not_help.
            if layers and len(layers) - saved <= (1 - SETTINGS.margin) ** added * (len(layers) - best_saving):
                best = Group(members, range(layers[0], layers[-1] + 1))
                best_saving = saved
        if best is not None:
            groups.append(best)
            free = [node for node in free if node not in best.members]
    return groups


def _longest_run(mask: Mask) -> list[int]:
    runs = groupby(range(len(mask)), key=mask.__getitem__)
    return max((list(run) for is_set, run in runs if is_set), key=len, default=[])


def wired_team(mesh: MeshCosts, nodes: Sequence[int]) -> list[int]:
    """Return the first of these nodes, and as many of the others as are all wired to each other and similarly fast."""
    team = list(nodes[:1])
    for node in nodes[1:]:
        is_wired = mesh.wires is not None and np.isfinite(mesh.wires.exchange_s[node, team]).all()
        # A far slower member would often be taken for a silent one: test_a_far_slower_node_is_in_no_group.
        if is_wired and len(team) < MEMBERS_MAX and _are_alike(mesh, [*team, node]):
            team.append(node)
    return team


def _are_alike(mesh: MeshCosts, nodes: list[int]) -> bool:
    if mesh.always_grouped.issuperset(mesh.nodes[node] for node in nodes):
        return True
    return bool(mesh.expert_s[nodes].max() <= _UNEQUAL_MAX * mesh.expert_s[nodes].min())


def _candidates(mesh: MeshCosts, held: Mask, leader: int, free: Sequence[int]) -> list[tuple[int, ...]]:
    """Return groups of growing size. Nodes that are fast and hold many of the leader's layers come first."""
    layers = held.sum(axis=2) > 0
    common = (layers & layers[leader]).sum(axis=1) / np.maximum(mesh.expert_s, 1e-12)
    team = wired_team(mesh, [leader, *sorted((node for node in free if common[node]), key=lambda one: -common[one])])
    return [tuple(team[:size]) for size in range(2, len(team) + 1)]
