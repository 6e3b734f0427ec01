"""Predicts the time of a whole request: the prefill of its prompt, and the decode steps. Plans minimize this.

Prefill (`meshmoe.mesh.placement.cost.chunks`) is limited by arithmetic, and decode
(`meshmoe.mesh.placement.cost.token_time`) by memory, so their best routes differ.

A long prompt may take a route of its own. Its KV cache is copied to the route of the decode steps meanwhile, which then
compute the last tokens again. If decode steps are as fast on that route, they take it too, and nothing is copied.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from meshmoe.mesh.placement.cost.chunks import PromptCosts, stage_order
from meshmoe.mesh.placement.cost.groups import Group
from meshmoe.mesh.placement.cost.inputs import Floats, Ints, Mask, MeshCosts
from meshmoe.mesh.placement.cost.routing import choose_route, choose_routes, time_of
from meshmoe.mesh.placement.cost.token_time import LayerCosts, TokenTimes, layer_costs, token_times_of
from meshmoe.mesh.placement.settings import SETTINGS

REPORTED_PROMPT_TOKENS = 8000
"""The length of the prompt for which a node's contribution is reported. It is typical of a coding agent."""

_BALANCED_HOMES_MAX = 4
"""Balanced routes take long to find, and are only sought for so many of the busiest nodes."""


class RequestTimes(NamedTuple):
    """The predicted times of each home node's requests.

    Attributes:
        decode: The times and routes of the decode steps.
        prefill_s: ``[homes]``, the time of a prompt, including any change of route after it.
        prefill_at: ``[homes, layers]``, the node that prefills each layer.
        costs: The priced layers.
    """

    decode: TokenTimes
    prefill_s: Floats
    prefill_at: Ints
    costs: LayerCosts

    def token_s(self, mesh: MeshCosts) -> Floats:
        """Return each home node's time per request, divided by the number of tokens that it generates."""
        return self.decode.token_s + self.prefill_s / mesh.prefill.response_tokens

    def mean_s(self, mesh: MeshCosts) -> float:
        """Return the mean of `token_s`, weighted by each node's share of the tokens."""
        return float(self.token_s(mesh) @ mesh.share)


def request_times(mesh: MeshCosts, held: Mask, groups: Sequence[Group] | None = None) -> RequestTimes:
    """Predict the times for a ``[nodes, layers, experts]`` placement, with ``groups`` or those that would form."""
    return _request_times(mesh, layer_costs(mesh, held, groups), range(len(held)))


def _request_times(mesh: MeshCosts, costs: LayerCosts, prompted: Sequence[int]) -> RequestTimes:
    """Like `request_times`, but price only the prompts of some home nodes."""
    held = costs.held
    decode = token_times_of(mesh, costs)
    prefill_s = np.zeros(len(held))
    prefill_at = decode.at.copy()
    if mesh.prefill.prompt_tokens < 1:
        return RequestTimes(decode, prefill_s, prefill_at, costs)
    tokens = mesh.prefill.prompt_tokens
    prompt = PromptCosts(mesh, costs, tokens)
    sizes = prompt.extremes()
    choices = costs.choices
    begins = mesh.model.begins
    homes = range(len(held))
    fastest = [choose_routes(homes, one.hop_s, one.layer_s, choices.asks, choices.own, begins) for one in sizes]
    busiest = sorted(range(len(held)), key=lambda node: (-mesh.share[node], mesh.nodes[node]))[:_BALANCED_HOMES_MAX]
    for home in prompted:
        route = decode.at[home]
        prefill_s[home] = prompt.on(home, route).prefill_s(home, route, tokens)
        change_s = prompt.sized().change_s(home, route)
        if len(held) == 1 or not SETTINGS.is_faster(change_s, prefill_s[home]):
            continue
        others = [routes[home] for routes in fastest]
        if home in busiest:
            layers = np.ones(len(route), bool)
            for chunks in sizes:
                others += chunks.balanced(home, route, tokens, stage_order(costs), layers, begins)
        others = [np.array(other) for other in sorted({tuple(other.tolist()) for other in others})]
        decode_routes = [other if _decodes_as_fast(mesh, costs, home, other) else route for other in others]
        times_s = [
            prompt.on(home, other).copying_s(home, other, then, tokens) + change_s * (then is not other)
            for other, then in zip(others, decode_routes, strict=True)
        ]
        best = int(np.argmin(times_s))
        if SETTINGS.is_faster(times_s[best], prefill_s[home]):
            prefill_s[home] = times_s[best]
            prefill_at[home] = others[best]
            step_s = partial(time_of, home=home, hop_s=mesh.hop_s, layer_s=choices.layer_s[home])
            decode.token_s[home] += step_s(decode_routes[best]) - step_s(route)
            decode.at[home] = decode_routes[best]
    return RequestTimes(decode, prefill_s, prefill_at, costs)


def _decodes_as_fast(mesh: MeshCosts, costs: LayerCosts, home: int, route: Ints) -> bool:
    """Return whether a home node's decode steps would stay on a route."""
    choices = costs.choices
    own = costs.own_against(home, route)
    chosen = choose_route(home, mesh.hop_s, choices.layer_s[home], choices.asks[home], own, mesh.model.begins, route)
    return bool((chosen == route).all())


class Speeds(NamedTuple):
    """What a node's requests take on an idle mesh.

    Attributes:
        first_token_s: The time to the first token after `REPORTED_PROMPT_TOKENS`.
        token_s: The time of a decode step.
    """

    first_token_s: float
    token_s: float


class Contributions(NamedTuple):
    """What each node contributes to one node's requests.

    Attributes:
        together: The speeds with all nodes.
        without: The speeds without each other node. They are None if the rest could not hold the model as it is.
        unused: The nodes that compute no layer and no expert of other nodes' requests, each with the reason.
    """

    together: Speeds
    without: dict[str, Speeds | None]
    unused: dict[str, str]


def contributions(mesh: MeshCosts, held: Mask, home: int) -> Contributions:
    """Predict a node's speeds under a complete placement. If a node is missing, the fastest other pages its experts."""
    times = request_times(mesh, held)
    idle = _idle(mesh, home)
    without: dict[str, Speeds | None] = {}
    for node, name in enumerate(mesh.nodes):
        if node != home:
            others = [other for other in range(len(held)) if other != node]
            without[name] = _speeds(idle.part(others), held[others], others.index(home))
    used = _used_nodes(mesh, times) | _used_nodes(mesh, request_times(idle, held, times.decode.groups))
    unused = {str(name): _why_unused(mesh, node, used) for node, name in enumerate(mesh.nodes) if node not in used}
    return Contributions(idle_speeds(mesh, held, home), without, unused)


def idle_speeds(mesh: MeshCosts, held: Mask, home: int) -> Speeds:
    """Predict a node's speeds under a complete placement, if its request is the only one."""
    speeds = _speeds(_idle(mesh, home), held, home)
    assert speeds is not None
    return speeds


def _idle(mesh: MeshCosts, home: int) -> MeshCosts:
    prefill = mesh.prefill._replace(prompt_tokens=REPORTED_PROMPT_TOKENS)
    share = mesh.share + (np.arange(len(mesh.nodes)) == home)
    return replace(mesh, prefill=prefill, share=share / 2, tokens_per_s=0.0)


def _speeds(mesh: MeshCosts, held: Mask, home: int) -> Speeds | None:
    if not mesh.is_complete(held):
        if not mesh.can_page.any():
            return None
        pager = np.where(mesh.can_page, mesh.expert_s, np.inf).argmin()
        held = held.copy()
        held[pager] |= mesh.model.exists & ~held.any(axis=0)
    times = _request_times(mesh, layer_costs(mesh, held), [home])
    return Speeds(float(times.prefill_s[home] + mesh.head_s[home]), float(times.decode.token_s[home]))


def _used_nodes(mesh: MeshCosts, times: RequestTimes) -> set[int]:
    """Return the nodes that compute layers or experts of requests. A slow node that serves only itself is left out."""
    layer_s = _layer_s(mesh)
    is_slow = layer_s * SETTINGS.peer_speed_trust > layer_s.min()
    used = {member for group in times.decode.groups for member in group.members}
    for home, routes in enumerate(np.stack([times.decode.at, times.prefill_at], axis=1)):
        asked = times.costs.calls[routes, np.arange(routes.shape[1])].any(axis=(0, 1, 2))
        nodes = {*routes.ravel().tolist(), *np.flatnonzero(asked).tolist()}
        used |= nodes - {home} if is_slow[home] else nodes
    return used


def _layer_s(mesh: MeshCosts) -> Floats:
    """Return each node's time to decode a layer that it has in memory."""
    return mesh.trunk_s + mesh.model.mean_reads * mesh.expert_s


def _why_unused(mesh: MeshCosts, node: int, used: set[int]) -> str:
    """Explain why it is faster to leave a node out."""
    layer_s = _layer_s(mesh)
    fastest = min(used, key=lambda other: layer_s[other])
    slower = layer_s[node] / layer_s[fastest]
    if mesh.nodes[node] in mesh.slowed:
        return f"it is busy with something else, and takes {slower:.1f}× as long as {mesh.nodes[fastest]}"
    if slower * SETTINGS.peer_speed_trust > 1:
        return f"it takes {slower:.1f}× as long as {mesh.nodes[fastest]} to decode a layer"
    return "the network would cost more time than it saves"
