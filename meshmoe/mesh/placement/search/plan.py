"""Chooses the experts that each node should hold (`best_plan`).

The candidates come from the best layer ranges (`meshmoe.mesh.placement.search.layer_ranges`). Within a shared layer,
experts that are called together go to different nodes, so that no node computes many for one token. Spare capacity goes
first to experts that no node holds, and then to the most called experts of the layers that the node already computes.

In further candidates, all or some nodes hold what their own requests call (`meshmoe.mesh.placement.search.locality`),
or the fastest node that can page holds the whole model. Routes then use its disk wherever that beats a peer.

Candidates are ranked by `cost_s`: the time per request, penalties for experts with only one holder and for cuts that
cannot move (`meshmoe.mesh.placement.search.overlaps`), the time to move the weights and their layers' KV cache, and a
penalty for the experts that working nodes replace. After a loss, a plan must also save the margin over one that moves
only what was lost (`meshmoe.mesh.placement.search.repair`).

A plan that works is never replaced by a slower one, so a new node can do no harm. One in which working nodes fetch from
peers must also save the margin over the best one in which they do not.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from meshmoe.mesh.placement.cost.from_graph import with_capacity
from meshmoe.mesh.placement.cost.groups import wired_team
from meshmoe.mesh.placement.cost.inputs import Floats, Ints, Mask, MeshCosts
from meshmoe.mesh.placement.cost.paging import in_memory_only
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.cost.token_time import LACK_S, token_times
from meshmoe.mesh.placement.search.layer_ranges import (
    SearchResult,
    best_results,
    move_times,
    nearby_result,
    own_result,
    parts_of,
)
from meshmoe.mesh.placement.search.locality import local_placement
from meshmoe.mesh.placement.search.overlaps import CenteredRanges, centered_ranges
from meshmoe.mesh.placement.search.repair import with_lost_layers
from meshmoe.mesh.placement.search.second_copies import displaced_layers, with_second_copies
from meshmoe.mesh.placement.settings import SETTINGS


class _Priced(NamedTuple):
    """A candidate with its `cost_s`, each home node's time per token, whether a group would form, and better ranges."""

    held: Mask
    cost_s: float
    token_s: Floats
    has_group: bool
    centered: CenteredRanges | None


def cost_s(mesh: MeshCosts, held: Mask, current: Mask) -> float:
    """Return a plan's cost in seconds per generated token, including penalties for missing copies and for moves.

    Args:
        mesh: The mesh's costs.
        held: ``[nodes, layers, experts]``, the plan.
        current: The current placement, in the same shape.
    """
    return _priced(mesh, held, current).cost_s


def _priced(mesh: MeshCosts, held: Mask, current: Mask) -> _Priced:
    times = request_times(mesh, held)
    exists = mesh.model.exists
    # A copy on disk does not count, or every node would fetch the whole model.
    copies = (held * (1 - times.costs.paged[:, :, None])).sum(axis=0)[exists]
    once = float(np.clip(2 - copies, 0, 1).mean()) if len(mesh.nodes) > 1 else 0.0
    # Penalize every expert without a holder, even if the sample never calls it, and every node above its capacity.
    excess_bytes = np.maximum(0, mesh.held_bytes(held) - mesh.limit_bytes)
    lacking = (exists & ~held.any(axis=0)).sum() + excess_bytes.sum() / mesh.model.expert_bytes.max()
    move_s = float(mesh.held_bytes(held & ~current) @ move_times(mesh))
    # A second copy keeps requests running when a node fails: test_who_sees_no_gain_refuses_and_nothing_happens.
    risk = SETTINGS.second_copy_worth * once
    # Custody would leave gaps in the layers: test_a_plan_leaves_custody_no_second_copy_to_make_in_its_place.
    gaps = 1 + SETTINGS.second_copy_worth * min(1.0, displaced_layers(mesh, held))
    # Noise favors some plan among so many: test_noise_moves_no_weights_in_an_idle_mesh.
    unrest = 1 + SETTINGS.reshuffle_margin * _replaced_share(mesh, held, current)
    # Moving weights and their KV cache takes time from requests: test_moving_layers_costs_their_kv_cache_too.
    total_s = times.mean_s(mesh) * gaps * (1 + risk) * unrest + LACK_S * float(lacking) + move_s
    centered = centered_ranges(mesh, times)
    if centered is not None:
        # A burst waits for the slowest stage: test_spare_memory_lets_a_burst_balance_a_pipeline.
        total_s += SETTINGS.burst_worth * centered.saved_s
    return _Priced(held, total_s, gaps * times.token_s(mesh), bool(times.decode.groups), centered)


def _replaced_share(mesh: MeshCosts, held: Mask, current: Mask) -> float:
    """Return what working nodes would load beyond their free capacity, as a share of the experts that they hold."""
    current_bytes = mesh.held_bytes(current)
    free_bytes = np.maximum(0, mesh.capacity_bytes - current_bytes)
    replaced_bytes = np.maximum(0, mesh.held_bytes(held & ~current) - free_bytes)[current_bytes > 0]
    return int(replaced_bytes.sum()) / max(1, int(current_bytes.sum()))


def works(mesh: MeshCosts, held: Mask) -> bool:
    """Return whether a placement gives every expert a holder, and no node more than it can hold."""
    return mesh.is_complete(held) and bool((mesh.held_bytes(held) <= mesh.limit_bytes).all())


def best_plan(mesh: MeshCosts, current: Mask, rng: np.random.Generator) -> tuple[Mask, float]:
    """Search for the best placement.

    Args:
        mesh: The mesh's costs.
        current: ``[nodes, layers, experts]``, the current placement.
        rng: Chooses the starts.

    Returns:
        The best placement, which may be ``current``, and the share of the current cost that it saves.
    """
    unchanged = _priced(mesh, current, current)
    results = best_results(mesh, current, rng)
    # Random starts give most nodes another range: test_a_spare_node_replaces_a_slow_one_while_the_others_stay.
    if current.any(axis=(1, 2)).sum() > 2:
        results.append(nearby_result(mesh, current))
    plans = _searched_plans(mesh, current, results, rng)
    # A node that holds everything calls no experts elsewhere, so the others can help it only with whole layers.
    pipelines = [
        assign_experts(mesh, current, result.teams, parts_of(mesh, result))
        for result in results
        if max(result.kind) == 1
    ]
    plans += _centered_plans(mesh, current, [unchanged, _cheapest(plans)])
    plans += _seconded_plans(mesh, current, [current, _cheapest(plans).held])
    beside_pager = [current, _cheapest(plans).held, *pipelines[:1]]
    for held in (*_paging_plans(mesh, beside_pager), *_refilled_plans(mesh, current)):
        if not any(np.array_equal(held, plan.held) for plan in (unchanged, *plans)):
            plans.append(_priced(mesh, held, current))
    if works(mesh, current):
        # Second copies must not slow down a mesh that works: test_second_copies_make_no_node_slower.
        plans = [plan for plan in plans if _does_no_harm(mesh, plan, unchanged) and _lasts(mesh, plan.held, current)]
    repairs = []
    # Other plans give most nodes another range: test_a_crash_moves_only_the_layers_that_were_lost.
    if current.any() and not mesh.is_complete(current):
        repairs = [_priced(mesh, held, current) for held in _repaired(mesh, current)]
    best = _cheapest([unchanged, *plans])
    if repairs and not SETTINGS.is_faster(best.cost_s, _cheapest(repairs).cost_s):
        best = _cheapest([unchanged, *repairs])
    plans += repairs
    local = _cheapest([unchanged, *(plan for plan in plans if not _needs_peers(mesh, plan.held, current))])
    # Transfers between working nodes disturb requests, unlike reads from their own disks:
    # test_a_machine_that_returns_with_less_memory_holds_only_what_fits.
    if not SETTINGS.is_faster(best.cost_s, local.cost_s):
        best = local
    return best.held, 1 - best.cost_s / unchanged.cost_s


def _cheapest(plans: Sequence[_Priced]) -> _Priced:
    return min(plans, key=lambda plan: plan.cost_s)


def _does_no_harm(mesh: MeshCosts, plan: _Priced, unchanged: _Priced) -> bool:
    """Return whether a plan is no slower for the requests that there are, or for any node's while there are none."""
    if not mesh.tokens_per_s and mesh.demand is None:
        return all(map(SETTINGS.is_no_slower, plan.token_s, unchanged.token_s))
    rates = mesh.share if mesh.demand is None else mesh.demand.sum(axis=(1, 2))
    return SETTINGS.is_no_slower(float(plan.token_s @ rates), float(unchanged.token_s @ rates))


def _lasts(mesh: MeshCosts, held: Mask, current: Mask) -> bool:
    """Return whether the weights that a plan sends over the network still pay once slowed nodes have recovered."""
    # A slowdown may end before the transfer is repaid:
    # test_no_weights_cross_the_network_to_avoid_a_node_that_is_slow_for_now.
    if not mesh.slowed or not _needs_peers(mesh, held, current):
        return True
    usual = mesh.at_usual_speeds()
    return SETTINGS.is_faster(cost_s(usual, held, current), cost_s(usual, current, current))


def _needs_peers(mesh: MeshCosts, held: Mask, current: Mask) -> bool:
    """Return whether a node that holds experts now would have to fetch others from its peers."""
    fetches = (held & ~current).any(axis=(1, 2)) & current.any(axis=(1, 2))
    return any(mesh.nodes[node] not in mesh.storing for node in np.flatnonzero(fetches))


def _searched_plans(
    mesh: MeshCosts, current: Mask, results: Sequence[SearchResult], rng: np.random.Generator
) -> list[_Priced]:
    """Return the candidates in which every node takes on its ``capacity_bytes`` at most."""
    plans = []
    for result in results:
        held = assign_experts(mesh, current, result.teams, parts_of(mesh, result))
        plans.append(_priced(mesh, held, current))
        if wired := [one for team in result.teams if 1 < len(team) == len(wired_team(mesh, team)) for one in team]:
            grouped = _priced(mesh, filled(mesh, held, wired, evenly=True), current)
            # A group needs replicas to balance its steps, so it is also judged with them:
            # test_modest_wired_cpus_share_all_layers_and_replicate_the_most_used_experts.
            if grouped.has_group:
                plans.append(grouped)
    plans += (_priced(mesh, held, current) for held in _gpu_plans(mesh, current, rng))
    plans.append(_priced(mesh, filled(mesh, _cheapest(plans).held, range(len(current))), current))
    # Layer ranges cannot use differences between the nodes' workloads: test_distinct_workloads_stay_at_home.
    if mesh.demand is not None and len(mesh.nodes) > 1:
        # If the memory suffices to survive a node's failure, locality must not take that away.
        copies = 2 if mesh.capacity_bytes.sum() >= 2 * mesh.model.total_bytes else 1
        local = _priced(mesh, local_placement(mesh, mesh.demand, copies, current), current)
        plans += [local, *_mixed_plans(mesh, current, local, _cheapest(plans), rng)]
    return plans


def _mixed_plans(
    mesh: MeshCosts, current: Mask, local: _Priced, ranged: _Priced, rng: np.random.Generator
) -> list[_Priced]:
    """Return a plan in which only the nodes that gain from it hold what they call, and the others have layer ranges."""
    is_local = np.array(list(map(SETTINGS.is_faster, local.token_s, ranged.token_s)))
    capacity_bytes = np.where(is_local, 0, mesh.capacity_bytes)
    if not is_local.any() or capacity_bytes.sum() < mesh.model.total_bytes:
        return []
    others = with_capacity(mesh, capacity_bytes)
    result, *_ = best_results(others, current, rng)
    held = assign_experts(others, current, result.teams, parts_of(others, result))
    held = filled(others, held, np.flatnonzero(~is_local).tolist())
    held[is_local] = local.held[is_local]
    # One narrow workload must not wait for the others: test_a_narrow_workload_stays_at_home_beside_broad_ones.
    return [_priced(mesh, held, current)]


def _centered_plans(mesh: MeshCosts, current: Mask, plans: Sequence[_Priced]) -> list[_Priced]:
    """Return the variants of some plans in which a pipeline's nodes overlap at the cuts that balance it."""
    found = []
    for plan in plans:
        if plan.centered is not None:
            held = plan.held.copy()
            held[plan.centered.nodes] = plan.centered.layers[:, :, None] & mesh.model.exists
            held = filled(mesh, held, plan.centered.nodes)
            if not mesh.backups.any() or mesh.is_complete(held[mesh.backups]):
                found.append(_priced(mesh, held, current))
    return found


def _seconded_plans(mesh: MeshCosts, current: Mask, plans: Sequence[Mask]) -> list[_Priced]:
    """Return the variants of some plans that have the second copies which custody would otherwise add."""
    found = []
    for held in plans:
        if displaced_layers(mesh, held):
            nodes = np.argsort(-mesh.held_bytes(held & (held.sum(axis=0) > 2)), kind="stable").tolist()
            found.append(_priced(mesh, with_second_copies(mesh, held, nodes), current))
    return found


def _gpu_plans(mesh: MeshCosts, current: Mask, rng: np.random.Generator) -> Iterator[Mask]:
    """Yield the best layer ranges if nodes with a GPU had as little RAM as the model needs, with and without copies."""
    if mesh.gpus is None or len(mesh.nodes) == 1:
        return
    least_bytes = np.where(mesh.has_gpu, np.minimum(mesh.gpus.memory_bytes, mesh.capacity_bytes), mesh.capacity_bytes)
    spare_bytes = mesh.capacity_bytes - least_bytes
    # Ranges of whole layers need a layer's worth of slack on each node.
    slack_bytes = len(mesh.nodes) * mesh.model.expert_bytes.sum(axis=1).max()
    needed_bytes = max(0, mesh.model.total_bytes + slack_bytes - least_bytes.sum())
    if needed_bytes >= spare_bytes.sum():
        return
    tight = with_capacity(mesh, least_bytes + (spare_bytes * (needed_bytes / spare_bytes.sum())).astype(np.int64))
    for result in best_results(tight, current, rng)[:2]:
        held = assign_experts(tight, current, result.teams, parts_of(tight, result))
        yield held
        yield filled(mesh, held, range(len(held)))


def _paging_plans(mesh: MeshCosts, others: Sequence[Mask]) -> Iterator[Mask]:
    """Yield placements with the whole model on the fastest node that can page, or on the fastest that stores it."""
    # A disk can be faster than a slow peer: test_a_machine_that_stays_slow_is_avoided_and_used_again.
    if mesh.disks is None:
        return
    able = np.flatnonzero(mesh.can_page & (mesh.capacity_bytes < mesh.model.total_bytes)).tolist()
    able.sort(key=lambda node: (mesh.expert_s[node], mesh.nodes[node]))
    storing = [node for node in able if mesh.nodes[node] in mesh.storing]
    for node in dict.fromkeys([*able[:1], *storing[:1]]):
        for other in others:
            held = other.copy()
            held[node] = mesh.model.exists
            yield held


def _repaired(mesh: MeshCosts, current: Mask) -> list[Mask]:
    """Return a placement that moves only the layers which lack experts, and one that moves only those experts."""
    placements = [with_lost_layers(mesh, current), current.copy()]
    for held in placements:
        _cover(mesh, held, np.maximum(0, mesh.capacity_bytes - mesh.held_bytes(held)))
    return placements


def _refilled_plans(mesh: MeshCosts, current: Mask) -> Iterator[Mask]:
    """Yield plans for a group in which only the nodes without experts change, or also those that store the model."""
    if mesh.wires is None:
        return
    empty = np.flatnonzero(~current.any(axis=(1, 2))).tolist()
    storing = [at for at, name in enumerate(mesh.nodes) if name in mesh.storing and at not in empty]
    # A new member can help a group without moving the others' experts:
    # test_a_node_fetches_only_what_it_keeps_and_a_third_moves_nothing_between_the_others.
    if empty:
        yield _refilled(mesh, current, empty)
    # A node with the model's files can change its experts without the network:
    # test_two_machines_that_join_a_group_together_fetch_each_expert_once.
    if storing:
        yield _refilled(mesh, current, [*empty, *storing])


def _refilled(mesh: MeshCosts, current: Mask, nodes: Sequence[int]) -> Mask:
    """Return the placement in which some nodes take what the others lack, and then copies of all layers' experts."""
    held = current.copy()
    held[nodes] = False
    _divide(mesh, current, held, np.array(nodes), mesh.model.exists & ~held.any(axis=0))
    return filled(mesh, held, nodes, evenly=True)


def first_plan(mesh: MeshCosts, current: Mask, newcomers: Sequence[int], rng: np.random.Generator) -> Mask:
    """Return the placement in which new nodes have their first experts. Others change only to make it work.

    Several new nodes take their parts of the best plan, unless that makes working nodes fetch from peers. So does one
    that is in a group there. Each other one takes its `own_choice`.
    """
    is_wired = mesh.wires is not None and np.isfinite(mesh.wires.exchange_s[newcomers[0]]).sum() > 1
    if len(newcomers) == 1 and not is_wired:
        return own_choice(mesh, current, newcomers[0])
    proposed, _ = best_plan(mesh, current, rng)
    sizes = mesh.held_bytes(proposed)
    placed = [node for node in newcomers if 0 < sizes[node] <= mesh.capacity_bytes[node]]
    is_joint = len(placed) == len(newcomers) > 1
    needs_peers = _needs_peers(mesh, proposed, current)
    if is_joint and not needs_peers and works(mesh, proposed) and not works(mesh, current):
        return proposed
    if len(newcomers) == 1 or needs_peers:
        # A range of layers would have to be exchanged again for the group:
        # test_a_node_fetches_only_what_it_keeps_and_a_third_moves_nothing_between_the_others.
        grouped = {node for group in token_times(mesh, proposed).groups for node in group.members}
        placed = [node for node in placed if node in grouped]
    held = current.copy()
    held[placed] = proposed[placed]
    for node in newcomers:
        if node not in placed:
            held = own_choice(mesh, held, node)
    if is_joint and mesh.is_complete(proposed) and not mesh.is_complete(held):
        return proposed
    return _backed_up(mesh, held) if set(np.flatnonzero(mesh.backups)) <= set(newcomers) else held


def _backed_up(mesh: MeshCosts, held: Mask) -> Mask:
    """Return the placement in which `MeshCosts.backups` hold what they lack together, in place of second copies.

    Custody would otherwise make them fetch that too, only to drop it again:
    test_nodes_that_join_together_hold_the_model_without_the_node_that_stores_it.
    """
    if not mesh.backups.any():
        return held
    is_backup = mesh.backups[:, None, None]
    repaired, _ = _repaired(replace(mesh, capacity_bytes=mesh.capacity_bytes * mesh.backups), held & is_backup)
    return np.where(is_backup, repaired, held)


def shrunk(mesh: MeshCosts, current: Mask, node: int) -> Mask | None:
    """Return the experts that a node above its ``capacity_bytes`` should keep; None if it should keep all.

    It should if some would be left without a holder, or if requests are faster with them on its disk.
    """
    plans = [own_choice(mesh, current, node)]
    if mesh.wires is not None:
        # What this node keeps decides whether the others must fetch again for a group:
        # test_a_node_that_pages_everything_keeps_what_the_new_member_of_its_group_lacks.
        plans.append(_refilled(mesh, current, [node]))
    allowed = [
        _priced(mesh, held, current)
        for held in plans
        if (held.any(axis=0) == current.any(axis=0)).all() and mesh.held_bytes(held)[node] <= mesh.capacity_bytes[node]
    ]
    if works(mesh, current):
        unchanged = _priced(mesh, current, current)
        # The next pass would undo a costlier plan:
        # test_a_node_keeps_paging_experts_that_would_otherwise_have_one_holder.
        allowed = [plan for plan in allowed if SETTINGS.is_no_slower(plan.cost_s, unchanged.cost_s)]
        # A slower peer's gain must not cost the requests that there are:
        # test_a_node_keeps_paging_if_only_a_slower_peer_would_gain_otherwise.
        allowed = [plan for plan in allowed if _does_no_harm(mesh, plan, unchanged)]
    if not allowed:
        return None
    own: Mask = _cheapest(allowed).held[node]
    return own


def own_choice(mesh: MeshCosts, current: Mask, node: int) -> Mask:
    """Return the placement in which one node takes its best range and all others stay as they are."""
    others = current.copy()
    others[node] = False
    # Nodes that join together would fetch experts only to exchange them:
    # test_two_machines_that_join_a_pipeline_together_fetch_each_expert_once.
    others = in_memory_only(mesh, _fetched_first(mesh, others))
    known = others.copy()
    known[node] = current[node]
    result = own_result(mesh, known, node)
    held = current.copy()
    held[node] = filled(mesh, assign_experts(mesh, current, result.teams, parts_of(mesh, result), others), [node])[node]
    # Nodes without a plan may yet hold the second copies.
    return with_second_copies(mesh, held, [node]) if held.any(axis=(1, 2)).all() else held


def _fetched_first(mesh: MeshCosts, held: Mask) -> Mask:
    """Return a placement in which each node without the model keeps only its first experts, up to its capacity.

    A node that has just joined may still be fetching in that order. What it has not reached is free for others.
    """
    until_bytes = (held * mesh.model.expert_bytes).reshape(len(held), -1).cumsum(axis=1).reshape(held.shape)
    most_bytes = np.where([name in mesh.storing for name in mesh.nodes], mesh.model.total_bytes, mesh.capacity_bytes)
    kept: Mask = held & (until_bytes <= most_bytes[:, None, None])
    return kept


# -- from layer ranges to experts --------------------------------------------------------------------------------------


STAYS = 0.8
"""The discount on an expert's cost at its current holder, which avoids moves for small gains."""


def assign_experts(
    mesh: MeshCosts, current: Mask, teams: Sequence[tuple[int, ...]], parts: Floats, others: Mask | None = None
) -> Mask:
    """Turn ``parts``, the ``[team, layer]`` fractions that the teams hold, into ``[nodes, layers, experts]``.

    ``others`` has the experts of nodes outside the teams, which stay where they are.
    """
    sizes = mesh.model.expert_bytes
    held = np.zeros_like(current) if others is None else others.copy()
    called = mesh.call_counts
    for team, whole in zip(teams, parts == 1, strict=True):
        _divide(mesh, current, held, np.array(team), mesh.model.exists & whole[:, None])
    for team, part in zip(teams, parts, strict=True):
        some = np.zeros_like(mesh.model.exists)
        for layer in np.flatnonzero((part > 0) & (part < 1)):
            # Prefer experts with the fewest holders, then those that the team already holds, then the most called.
            here = current[list(team), layer].any(axis=0)
            order = np.lexsort((-called[layer], ~here, held[:, layer].sum(axis=0)))
            some[layer, order[np.cumsum(sizes[layer, order]) <= part[layer] * sizes[layer].sum() + 1]] = True
        _divide(mesh, current, held, np.array(team), some & mesh.model.exists)
    free_bytes = mesh.capacity_bytes - (held * sizes).sum(axis=(1, 2))
    for node in np.flatnonzero(free_bytes < 0):  # shares are rounded layer by layer
        free_bytes[node] += _drop(mesh, held[node], held[node], -free_bytes[node])
    if others is None:
        _cover(mesh, held, free_bytes)
    return held


def _divide(mesh: MeshCosts, current: Mask, held: Mask, team: Ints, some: Mask) -> None:
    """Give each expert, most called first, to the team member with the fewest experts that are called with it."""
    if len(team) == 1:
        held[team[0]] |= some
        return
    layers = np.flatnonzero(some.any(axis=1))
    if not len(layers):
        return
    at = np.arange(len(layers))
    both = mesh.together[layers]
    often = np.where(some[layers], both.diagonal(axis1=1, axis2=2), -1.0)
    company = both + 1e-2 * often.clip(0)[:, None] + 1e-3
    # Round each layer's quotas to whole experts, so that the totals stay proportional to the members' capacities.
    until = np.concatenate([[0.0], np.cumsum(mesh.capacity_bytes[team] / max(1, int(mesh.capacity_bytes[team].sum())))])
    quota = np.diff(np.floor(until * some[layers].sum(axis=1)[:, None] + (0.618 * at % 1)[:, None]), axis=1)
    meets = np.zeros((len(layers), len(team), some.shape[1]))
    # Another sample of the same workload would otherwise shuffle a team's experts:
    # test_another_sample_of_the_same_workload_moves_few_of_a_teams_experts.
    stays = np.where(current[team][:, layers].transpose(1, 0, 2), STAYS, 1.0) * mesh.expert_s[team][:, None]
    for expert in np.argsort(-often, axis=1, kind="stable").T:  # one of each layer
        there = some[layers, expert]
        costs = np.where(quota > 0, meets[at, :, expert] * stays[at, :, expert], np.inf)
        member = costs.argmin(axis=1)
        held[team[member[there]], layers[there], expert[there]] = True
        quota[at[there], member[there]] -= 1
        meets[at, member] += company[at, expert]


def _drop(mesh: MeshCosts, own: Mask, spare: Mask, needed_bytes: int) -> int:
    """Free so many bytes of one node's experts, the least called of the ``spare`` ones first. Returns the bytes."""
    layer, expert = np.nonzero(spare)
    order = np.argsort(mesh.call_counts[layer, expert], kind="stable")
    sizes = mesh.model.expert_bytes[layer, expert][order]
    is_dropped = sizes.cumsum() - sizes < needed_bytes
    own[layer[order[is_dropped]], expert[order[is_dropped]]] = False
    return int(sizes[is_dropped].sum())


def _cover(mesh: MeshCosts, held: Mask, free_bytes: Ints) -> None:
    """Assign experts without a holder to nodes with space for them, where possible, and the largest first."""
    sizes = mesh.model.expert_bytes
    missing = mesh.model.exists & ~held.any(axis=0)
    for layer in np.argsort(-(sizes * missing).max(axis=1), kind="stable")[: missing.any(axis=1).sum()]:
        experts = np.flatnonzero(missing[layer])
        experts = experts[np.argsort(-sizes[layer, experts], kind="stable")]
        while len(experts):
            until_bytes = sizes[layer, experts].cumsum()
            if free_bytes.max() < until_bytes[0] and not _make_room(mesh, held, free_bytes, layer, until_bytes):
                experts = experts[sizes[layer, experts] < until_bytes[0]]
                continue
            able = np.flatnonzero(free_bytes >= until_bytes[0]).tolist()
            node = max(able, key=lambda one: (held[one, layer].sum(), free_bytes[one]))
            count = int((until_bytes <= free_bytes[node]).sum())
            held[node, layer, experts[:count]] = True
            free_bytes[node] -= until_bytes[count - 1]
            experts = experts[count:]


def _make_room(mesh: MeshCosts, held: Mask, free_bytes: Ints, layer: int, until_bytes: Ints) -> bool:
    """Let one node drop experts with a second holder, for those of a layer with these cumulative sizes.

    Returns whether at least the first of them fits then.
    """
    twice = held & (held.sum(axis=0) > 1)
    able = np.flatnonzero(free_bytes + mesh.held_bytes(twice) >= until_bytes[0]).tolist()
    if able:
        node = max(able, key=lambda one: held[one, layer].sum())
        free_bytes[node] += _drop(mesh, held[node], twice[node], until_bytes[-1] - free_bytes[node])
    return bool(able)


def filled(mesh: MeshCosts, held: Mask, nodes: Collection[int], *, evenly: bool = False) -> Mask:
    """Return the placement with the spare capacity of ``nodes`` filled. With ``evenly``, their layers take turns."""
    sizes = mesh.model.expert_bytes
    layers = np.arange(held.shape[1])
    held = held.copy()
    free_bytes = mesh.capacity_bytes - (held * sizes).sum(axis=(1, 2))
    called = mesh.call_counts
    for node in nodes:
        mine = np.flatnonzero(held[node].any(axis=1))
        if evenly and not len(mine):
            mine = layers
        far = np.abs(layers[:, None] - mine).min(axis=1) if len(mine) else layers
        layer, expert = np.nonzero(~held[node] & mesh.model.exists)
        turn = np.where(held[node], np.inf, -called).argsort(kind="stable").argsort()[layer, expert] * evenly
        copies = np.minimum(held[:, layer, expert].sum(axis=0), 2 if evenly else 1)
        order = np.lexsort((-called[layer, expert], turn, far[layer], copies))
        order = order[np.cumsum(sizes[layer, expert][order]) <= free_bytes[node]]
        held[node, layer[order], expert[order]] = True
    return held
