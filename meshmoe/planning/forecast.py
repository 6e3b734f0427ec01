"""Predict a mesh's time per token under each policy, from a topology file, a checkpoint's sizes and recorded routing.

All placements are scored by the same cost model, `meshmoe.mesh.placement.cost.token_time`, on routing that no policy
has seen. Unless all layers are kept at home, each node's tokens take the route that is fastest for its own routing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec
import networkx as nx
import numpy as np
from numpy.typing import NDArray

from meshmoe.core.config import Capacity, Profile, parse_profile
from meshmoe.core.errors import ConfigError
from meshmoe.core.ids import NodeId, in_runs
from meshmoe.core.units import format_size
from meshmoe.memory.needs import ModelNeeds
from meshmoe.mesh.placement.cost.chunks import chunk_costs
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.groups import PEER_S, Group, exchanged_bytes, exchanges_s, speedups
from meshmoe.mesh.placement.cost.inputs import (
    DISK_BYTES_PER_S,
    MACHINE_KEY,
    PROMPT_ROWS,
    READ_BYTES_PER_S,
    Floats,
    Machine,
    Mask,
    MeshCosts,
    ModelBytes,
    OwnUse,
    count_calls,
)
from meshmoe.mesh.placement.cost.request_time import contributions, idle_speeds, request_times
from meshmoe.mesh.placement.cost.token_time import TokenTimes, layer_costs, layer_times, layers_held, token_times, worth
from meshmoe.mesh.placement.demand import smoothed, unseen_share
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.native.packed_files import are_experts_large
from meshmoe.planning.agreed import agreed
from meshmoe.planning.gpu_speeds import with_gpu
from meshmoe.planning.machines import describe, offer_of
from meshmoe.planning.policies import POLICIES
from meshmoe.planning.recorded import Recorded, halves
from meshmoe.planning.topology import Topology, TopologyNode, links_of
from meshmoe.routes.stages import RESPONSE_TOKENS
from meshmoe.state.paths import read_data_file

OURS = "meshmoe"

_PROMPT_TOKENS = 128
"""The prompt length for which the prefill time is reported."""

_EXCHANGE_S = PEER_S
"""What an exchange in a group takes beyond the link's delay: system calls and encryption."""

_REPLANNED_NODES_MAX = 3
"""Up to this many machines, the mesh is planned again without each of them. With five, that would take a minute."""

type Calls = NDArray[np.int16]


class SpeedsForecast(msgspec.Struct, frozen=True):
    """The time to the first token after a prompt of 8,000 tokens, the decode speed, and whether they need paging.

    ``context_tokens`` is 0 if it is not known. ``after_failure`` is whether they are those just after a machine has
    failed, before the others have moved any weights.
    """

    first_token_s: float
    tokens_per_s: float
    pages: bool = False
    context_tokens: int = 0
    after_failure: bool = False


class NodeForecast(msgspec.Struct, frozen=True):
    """The prediction for one node under one policy.

    Attributes:
        node: The node's name.
        token_ms, token_p99_ms: The mean and 99th percentile of the time per generated token.
        prompt_ms: The prefill time for 128 tokens.
        rounds: Per generated token, the legs of its route through other nodes plus the layers that wait for remote
            experts.
        hit: The share of its expert calls that are served locally.
        token_bytes: Bytes sent and received per generated token.
        held_bytes, capacity_bytes: The size of its resident experts, and the memory that it offers.
        layers: The layers in which it holds experts, such as ``0-11``.
        saves_ms: How much the mesh's mean time per token would grow without this node. None if the others could not
            hold the model, not even by paging.
        no_group: Why it is in no group (tensor parallelism). Empty if it is in one, or if groups were not considered.
        first_token_s: The time to the first token after a prompt of 8,000 tokens.
        without: For each other node, the speeds of this node's requests without it. None if the rest could not hold
            the model. This and the other two are given only for meshmoe's own placement.
        standby: Why it computes nothing for other nodes; empty if it does.
        paged_bytes: The experts that it computes but has no memory for, and so reads from its disk.
        notes: What was assumed about its machine.
    """

    node: str
    token_ms: float
    token_p99_ms: float
    prompt_ms: float
    rounds: float
    hit: float
    token_bytes: float
    held_bytes: int
    capacity_bytes: int
    layers: str = ""
    saves_ms: float | None = None
    no_group: str = ""
    first_token_s: float | None = None
    without: dict[str, SpeedsForecast | None] = {}
    standby: str = ""
    paged_bytes: int = 0
    notes: list[str] = []


class GroupForecast(msgspec.Struct, frozen=True):
    """A predicted group.

    Attributes:
        members: Its nodes, leader first.
        layers: The MoE layers that they compute in parallel.
        speedup: Their decode speed in those layers, relative to the best that the members can do without a group.
        waited_ms: The time per token that a member spends in exchanges, without waiting for slower members.
    """

    members: list[str]
    layers: str
    speedup: float
    waited_ms: float


class Forecast(msgspec.Struct, frozen=True):
    """A policy's prediction; the means are over nodes. ``context_tokens`` is 0 if no machine's RAM is described."""

    policy: str
    token_ms: float
    token_p99_ms: float
    prompt_ms: float
    rounds: float
    hit: float
    token_bytes: float
    nodes: list[NodeForecast]
    groups: list[GroupForecast] = []
    context_tokens: int = 0


@dataclass(frozen=True)
class Setting:
    """The inputs of a placement policy.

    Attributes:
        model: The sizes of the served model.
        graph: The machines and their links.
        fit, judge: Each node's routing, ``[tokens, layers, k]``. Policies are fitted to one and scored on the other.
        prompt_rows: The prefill rows per generated token that meshmoe's planner assumes.
        response_tokens: The length of a response that it assumes.
        notes: What was assumed about each machine.
    """

    model: ModelBytes
    graph: nx.Graph[NodeId]
    fit: Mapping[NodeId, Calls]
    judge: Mapping[NodeId, Calls]
    prompt_rows: float = PROMPT_ROWS
    response_tokens: float = RESPONSE_TOKENS
    notes: Mapping[NodeId, Sequence[str]] = field(default_factory=dict)

    def mesh(self, calls: Calls | None = None, prompt_rows: float = 0.0) -> MeshCosts:
        """Return the mesh's costs for the given routing. The default is that of all nodes, as policies see it."""
        calls = mixed(self.fit) if calls is None else calls
        return mesh_of(self.model, self.graph, calls, prompt_rows=prompt_rows, response_tokens=self.response_tokens)

    def usual_mesh(self) -> MeshCosts:
        """Return the costs by which nodes decide on groups. They include the default share of prefill."""
        return self.mesh(prompt_rows=self.prompt_rows)


def _held_bytes(setting: Setting, node: NodeId, held: Mask) -> int:
    """Return the memory that some experts take on a node, which keeps them compact as far as it has to and can."""
    machine: Machine = setting.graph.nodes[node][MACHINE_KEY]
    full_bytes = int(setting.model.expert_bytes[held].sum())
    return min(full_bytes, max(machine.memory_bytes, round(machine.compact_share * full_bytes)))


def mixed(calls: Mapping[NodeId, Calls]) -> Calls:
    """Merge the routing of all nodes into one sample."""
    return np.random.default_rng(0).permutation(np.concatenate(list(calls.values())))


def allow_groups(graph: nx.Graph[NodeId]) -> None:
    """Add the time of an exchange to each link between two CPU nodes, so that the cost model may form groups."""
    for a, b, link in graph.edges(data=True):
        if not (graph.nodes[a][MACHINE_KEY].gpu_bytes or graph.nodes[b][MACHINE_KEY].gpu_bytes):
            link["exchange"] = link["rtt_s"] / 2 + _EXCHANGE_S, 1 / link["rate_bytes_per_s"]


def profiles_of(topology: Topology) -> dict[str, Profile]:
    """Load the profiles that a topology's nodes name. Raises `ConfigError` if one cannot be loaded."""
    names = {node.profile for node in topology.nodes.values() if node.profile is not None}
    return {name: parse_profile(*read_data_file("nodes", name, "profile")) for name in sorted(names)}


def machine_of(profile: Profile, capacity: Capacity, model: ModelBytes) -> Machine:
    """Return the cost model's machine for a profile."""
    is_mapped = are_experts_large(int(model.expert_bytes.max()), model.total_bytes)
    machine = Machine(
        min(model.total_bytes, capacity.resolve(model.total_bytes)),
        1 / (profile.memory_rate_bytes_per_s or READ_BYTES_PER_S),
        1 / (profile.disk_rate_bytes_per_s or DISK_BYTES_PER_S) if is_mapped else math.inf,
        compact_share=model.compact_share,
    )
    if not profile.gpu_rate_bytes_per_s:
        return machine
    return with_gpu(machine, profile.gpu_bytes, profile.gpu_rate_bytes_per_s)


class KnownMachine(NamedTuple):
    """A machine for the cost model, and what was assumed about it."""

    machine: Machine
    notes: list[str]


def _described(
    node: TopologyNode, profile: Profile, model: ModelBytes, needs: ModelNeeds, context_tokens: int | None
) -> KnownMachine:
    """Return the machine that a topology's node describes. Raises `ConfigError` if it has too little memory."""
    offer = offer_of(node, profile, needs, context_tokens)
    profile, capacity, notes = describe(node, profile, needs, context_tokens)
    machine = replace(machine_of(profile, capacity, model), offer=offer)
    if offer is not None and offer.vram_bytes:  # The experts' part of it depends on the other machines.
        machine = replace(machine, gpu_bytes=offer.vram_bytes)
    return KnownMachine(machine, notes)


def setting_of(
    topology: Topology,
    profiles: Mapping[str, Profile],
    model: ModelBytes,
    recorded: Recorded,
    needs: ModelNeeds | None = None,
    context_tokens: int | None = None,
    measured: Mapping[NodeId, KnownMachine] | None = None,
) -> Setting:
    """Build a setting from a topology file and the two halves of recorded routing.

    A node gets the routing of its domain, or of all domains if none was recorded for it. Without ``needs``, the trunk's
    size is estimated from ``model``. ``context_tokens`` is every node's ``--context``. The ``measured`` nodes
    need no description.

    Raises:
        ConfigError: A node has no capacity or too little RAM, the nodes are not connected, or the routing is from
            another model.
    """
    layers, experts = model.expert_bytes.shape
    if not recorded.fits(model):
        raise ConfigError(
            f"--trace {recorded.name} is of a model with {recorded.layers} layers and top-{recorded.top_k} of "
            f"{recorded.experts_min} experts; this one has {layers} layers and top-{model.top_k} of {experts}"
        )
    graph = links_of(topology)
    if needs is None:
        trunk_bytes = layers * model.trunk_bytes + model.head_bytes
        needs = ModelNeeds(trunk_bytes, model.total_bytes, int(model.expert_bytes.max()), model.total_bytes)
    calls = []
    notes = {}
    for name, node in topology.nodes.items():
        profile = profiles[node.profile] if node.profile is not None else Profile()
        try:
            known = (measured or {}).get(name) or _described(node, profile, model, needs, context_tokens)
        except ConfigError as error:
            raise ConfigError(f"{topology.name}: node {name} {error}") from None
        graph.nodes[name][MACHINE_KEY], notes[name] = known
        kinds = [node.domain] if node.domain in recorded.windows else list(recorded.windows)
        calls.append([halves(recorded.windows[kind]) for kind in kinds if kind is not None])
    fit, judge = (
        {name: _tokens([pair[half] for pair in pairs]) for name, pairs in zip(topology.nodes, calls, strict=True)}
        for half in (0, 1)
    )
    setting = Setting(model, graph, fit, judge, notes=notes)
    try:
        mesh = setting.mesh()
    except ValueError as error:
        raise ConfigError(f'{topology.name}: {error}: add [default_link] with preset = "lan", or a link') from None
    lacking = model.total_bytes - int(mesh.capacity_bytes.sum())
    if lacking > 0:
        raise ConfigError(
            f"{topology.name}: the nodes cannot hold the model together: give them {format_size(lacking)} more memory"
        )
    return setting


def _tokens(windows: Sequence[NDArray[np.integer]]) -> Calls:
    return np.concatenate([one.reshape(-1, *one.shape[2:]) for one in windows]).astype(np.int16)


def policy_placements(setting: Setting, policies: Iterable[str]) -> dict[str, Mask]:
    """Return the placement of each of some `POLICIES`."""
    mesh = setting.mesh()
    demand = np.stack([count_calls(setting.model, setting.fit[name]) for name in mesh.nodes])
    return {name: POLICIES[name](mesh, demand) for name in policies}


def placements(setting: Setting, policies: Iterable[str] = POLICIES) -> dict[str, Mask]:
    """Return each policy's placement. The last one is the plan that a real mesh would agree on."""
    return policy_placements(setting, policies) | {OURS: _own_placement(setting)}


def _own_placement(setting: Setting) -> Mask:
    return agreed(setting.model, setting.graph, _use(setting), demand=published_demand(setting)).held()


def layer_ranges(setting: Setting) -> Mask:
    """Return the plan that a mesh would agree on if it did not know how the nodes' workloads differ."""
    return agreed(setting.model, setting.graph, _use(setting)).held()


def _use(setting: Setting) -> OwnUse:
    return OwnUse(mixed(setting.fit), setting.prompt_rows, response_tokens=setting.response_tokens)


def published_demand(setting: Setting) -> dict[NodeId, Floats]:
    """Return the rates that each node would publish after the routing to fit, at one token per second."""
    counts = {name: count_calls(setting.model, calls) for name, calls in setting.fit.items()}
    return {name: smoothed(own, unseen_share(own)) / len(setting.fit[name]) for name, own in counts.items()}


class Judged(NamedTuple):
    """A placement's costs per token for each node, as ``[nodes]`` arrays of seconds, rounds, hit ratios and bytes."""

    token_s: Floats
    p99_s: Floats
    prompt_s: Floats
    rounds: Floats
    hit: Floats
    wire_bytes: Floats


def without_pipelines(setting: Setting) -> Setting:
    """Return the setting in which every node computes all layers of its own requests, as with ``--no-spans``."""
    graph = setting.graph.copy()
    for _, node in graph.nodes(data=True):
        node[MACHINE_KEY] = replace(node[MACHINE_KEY], spans=False)
    return replace(setting, graph=graph)


def judged(setting: Setting, held: Mask) -> Judged:
    """Score a placement on routing that no policy was fitted to."""
    rows = []
    groups = token_times(setting.usual_mesh(), held).groups if setting.mesh().wires else ()
    for home, name in enumerate(setting.graph):
        mesh = setting.mesh(setting.judge[name])
        times = token_times(mesh, held, groups)
        chunks = chunk_costs(mesh, layer_costs(mesh, held, groups), _PROMPT_TOKENS)
        prompt_s = chunks.prefill_s(home, times.at[home], _PROMPT_TOKENS)
        rows.append((*_of_home(mesh, held, times, home), prompt_s))
    token_s, p99_s, rounds, hit, wire_bytes, prompt_s = np.array(rows).T
    return Judged(token_s, p99_s, prompt_s, rounds, hit, wire_bytes)


def _of_home(mesh: MeshCosts, held: Mask, times: TokenTimes, home: int) -> tuple[float, float, float, float, float]:
    """Seconds, the 99th percentile, rounds, hit ratio and bytes of a node's tokens."""
    at = times.at[home]
    layers = np.arange(held.shape[1])
    places = np.array([home, *at, home])
    hops = places[1:] != places[:-1]
    compute_s = times.layer_s[at, layers]  # [layer, token]
    every_s = times.token_s[home] + compute_s.sum(axis=0) - compute_s.mean(axis=1).sum()
    calls = mesh.calls.transpose(1, 0, 2)
    there = held[at[:, None, None], layers[:, None, None], np.maximum(calls, 0)] | (calls < 0)
    asks = ~there.all(axis=2)  # [layer, token]
    group_bytes = 0.0
    for members, shared in times.groups:
        led = (at == members[0]) & np.isin(layers, shared)
        asks[led] = False
        group_bytes += 2 * led.sum() * exchanged_bytes(mesh.model, len(members))
    legs = int((hops[:-1] & (places[:-2] == home)).sum())
    hit = float((there & (at == home)[:, None, None])[calls >= 0].mean())
    wire_bytes = group_bytes + mesh.model.row_bytes * (hops.sum() + 2 * asks.mean(axis=1).sum())
    rounds = legs + asks.mean(axis=1).sum()
    return float(times.token_s[home]), float(np.quantile(every_s, 0.99)), float(rounds), hit, float(wire_bytes)


def forecast(setting: Setting, policies: Iterable[str] = POLICIES) -> list[tuple[Forecast, Mask]]:
    """Predict the mesh's performance under some policies, by default all. meshmoe's own policy follows them."""
    return [(_forecast(setting, name, held), held) for name, held in placements(setting, policies).items()]


def _forecast(setting: Setting, policy: str, held: Mask) -> Forecast:
    found = judged(setting, held)
    worth_s = _savings(setting.mesh(), held) if policy == OURS else None
    paged_bytes = _paged_bytes(setting.usual_mesh(), held)
    nodes = []
    groups, reasons = _groups(setting, held)
    for number, name in enumerate(setting.graph):
        saves_s = None if worth_s is None else worth_s[number]
        nodes.append(
            NodeForecast(
                node=name,
                token_ms=1e3 * float(found.token_s[number]),
                token_p99_ms=1e3 * float(found.p99_s[number]),
                prompt_ms=1e3 * float(found.prompt_s[number]),
                rounds=float(found.rounds[number]),
                hit=float(found.hit[number]),
                token_bytes=float(found.wire_bytes[number]),
                held_bytes=_held_bytes(setting, name, held[number]),
                capacity_bytes=setting.graph.nodes[name][MACHINE_KEY].memory_bytes,
                layers=layers_held(held[number], setting.model.exists),
                saves_ms=None if saves_s is None else 1e3 * saves_s,
                no_group=reasons.get(name, ""),
                paged_bytes=int(paged_bytes[number]),
                notes=list(setting.notes.get(name, ())),
            )
        )
    if policy == OURS:
        is_small = len(nodes) <= _REPLANNED_NODES_MAX
        without = {name: _speeds_without(setting, name) for name in setting.graph} if is_small else None
        nodes = [_with_contributions(setting, held, home, node, without) for home, node in enumerate(nodes)]
    means = {
        key: float(np.mean([getattr(node, key) for node in nodes]))
        for key in Forecast.__struct_fields__
        if key not in ("policy", "nodes", "groups", "context_tokens")
    }
    return Forecast(policy, nodes=nodes, groups=groups, context_tokens=setting.mesh().context_tokens, **means)


def forecast_alone(setting: Setting) -> SpeedsForecast:
    """Predict the speeds of a setting that has a single node."""
    (speeds,) = _speeds(setting, setting.model.exists[None]).values()
    return speeds


def _speeds(setting: Setting, held: Mask) -> dict[NodeId, SpeedsForecast]:
    """Return each node's speeds under a placement, as `forecast` predicts them."""
    usual = setting.usual_mesh()
    pages = bool(_paged_bytes(usual, held).astype(np.int64).any())
    found = dict[NodeId, SpeedsForecast]()
    for home, (name, token_s) in enumerate(zip(setting.graph, judged(setting, held).token_s, strict=True)):
        speeds = idle_speeds(setting.mesh(setting.judge[name], setting.prompt_rows), held, home)
        found[name] = SpeedsForecast(speeds.first_token_s, 1 / float(token_s), pages, usual.context_tokens)
    return found


def _speeds_without(setting: Setting, absent: NodeId) -> dict[NodeId, SpeedsForecast]:
    """Plan for the machines without one, and return the speeds of those that can then hold the model together."""
    rest = setting.graph.copy()
    rest.remove_node(absent)
    found = dict[NodeId, SpeedsForecast]()
    for names in nx.connected_components(rest):
        graph = rest.copy()
        graph.remove_nodes_from(set(rest) - names)
        fit, judge = ({name: calls[name] for name in graph} for calls in (setting.fit, setting.judge))
        smaller = replace(setting, graph=graph, fit=fit, judge=judge)
        if smaller.mesh().capacity_bytes.sum() >= setting.model.total_bytes:
            found |= _speeds(smaller, _own_placement(smaller))
    return found


def _must_page(mesh: MeshCosts, without: str) -> bool:
    """Return whether the nodes, except for the named one, have too little memory for the experts."""
    if mesh.disks is None:
        return False
    return bool(mesh.disks.memory_bytes[np.array(mesh.nodes) != without].sum() < mesh.model.total_bytes)


def _savings(mesh: MeshCosts, held: Mask) -> list[float | None]:
    """Return each node's `worth`. The fastest other node that can page takes over what only it holds."""
    now_s = token_times(mesh, held).mean_s(mesh)
    found = worth(mesh, held)
    for node in range(len(held)):
        pagers = mesh.can_page & (np.arange(len(held)) != node)
        if found[node] is None and pagers.any():
            less = held.copy()
            less[node] = False
            less[np.where(pagers, mesh.expert_s, np.inf).argmin()] |= mesh.model.exists & ~less.any(axis=0)
            found[node] = token_times(mesh, less).mean_s(mesh) - now_s
    return found


def _paged_bytes(mesh: MeshCosts, held: Mask) -> Floats:
    """Return what each node has only on disk of the layers that it computes. Unused copies there cost nothing."""
    times = request_times(mesh, held)
    layers = np.arange(held.shape[1])
    computes = np.zeros(held.shape[:2], bool)
    for route in (*times.decode.at, *times.prefill_at):
        computes |= times.costs.calls[route, layers].any(axis=1).T
    for members, shared in times.decode.groups:
        computes[np.ix_(members, shared)] = True
    sizes: Floats = (computes * times.costs.paged * (held * mesh.model.expert_bytes).sum(axis=2)).sum(axis=1)
    return sizes


def _with_contributions(
    setting: Setting,
    held: Mask,
    home: int,
    node: NodeForecast,
    without: Mapping[NodeId, Mapping[NodeId, SpeedsForecast]] | None,
) -> NodeForecast:
    """Add a node's time to the first token, and its speeds without each other node.

    ``without`` has `_speeds_without` each node. With None, the speeds are those just after that node has failed.
    """
    name = NodeId(node.node)
    mesh = setting.mesh(setting.judge[name], setting.prompt_rows)
    found = contributions(mesh, held, home)
    own = dict[str, SpeedsForecast | None]()
    for absent, speeds in found.without.items():
        if without is not None:
            own[absent] = without[NodeId(absent)].get(name)
        elif speeds is None:
            own[absent] = None
        else:
            pages = _must_page(mesh, absent)
            own[absent] = SpeedsForecast(speeds.first_token_s, 1 / speeds.token_s, pages, after_failure=True)
    standby = found.unused.get(name, "")
    return msgspec.structs.replace(node, first_token_s=found.together.first_token_s, without=own, standby=standby)


def _groups(setting: Setting, held: Mask) -> tuple[list[GroupForecast], dict[NodeId, str]]:
    """Return the groups that would form, and why each other node is in none."""
    usual = setting.usual_mesh()
    decode = setting.mesh()
    if usual.wires is None:
        return [], {}
    groups = token_times(usual, held).groups
    alone = sorted(set(range(len(held))).difference(*(group.members for group in groups)))
    reasons = {usual.nodes[node]: _why_alone(setting, usual, held, node) for node in alone}
    return [_group(decode, held, group) for group in groups], reasons


def _group(mesh: MeshCosts, held: Mask, group: Group) -> GroupForecast:
    speedup = speedups(mesh, held, layer_times(mesh, held).mean(axis=2), group.members)[group.layers]
    waited_s = len(group.layers) * exchanges_s(mesh, group.members)
    names = [str(mesh.nodes[member]) for member in group.members]
    return GroupForecast(names, in_runs(group.layers), float(1 / (1 / speedup).mean()), 1e3 * waited_s)


def _why_alone(setting: Setting, mesh: MeshCosts, held: Mask, node: int) -> str:
    """Explain why a node is in no group, by the best pair that it could form if both nodes had all experts."""
    assert mesh.wires is not None
    if setting.graph.nodes[mesh.nodes[node]][MACHINE_KEY].gpu_bytes:
        return "it has a GPU"
    everything = np.broadcast_to(mesh.model.exists, held.shape)
    plain_s = layer_times(mesh, everything).mean(axis=2)
    peers = [peer for peer in np.flatnonzero(np.isfinite(mesh.wires.exchange_s[node])).tolist() if peer != node]
    if not peers:
        return "it has no direct link to another CPU node"
    best = max(float(speedups(mesh, everything, plain_s, [node, peer]).mean()) for peer in peers)
    if not SETTINGS.is_faster(1.0, best):
        return f"a pair would save less than {SETTINGS.margin:.0%} of the time"
    return "another placement is faster, or keeps more replicas"
