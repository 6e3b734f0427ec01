"""The inputs of the planner: a model's sizes, each machine's speed and memory, the links, and the workload.

Machines and links form a networkx graph, in which a node has a `Machine` and an edge has ``rtt_s`` and
``rate_bytes_per_s``. An edge between two machines that can be in a group also has ``exchange``, the seconds per
exchange and per byte. `meshmoe.mesh.placement.view` builds one node's graph from gossip and its own measurements, and
`meshmoe.mesh.placement.cost.from_graph` turns a graph into `MeshCosts`, the arrays that the cost model uses.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import CHUNK_ROWS_MAX
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.routes.stages import RESPONSE_TOKENS, ROW_SHARE

type Floats = NDArray[np.float64]
type Ints = NDArray[np.int64]
type Mask = NDArray[np.bool_]
"""Which experts are held. A whole placement, usually called ``held``, has the shape ``[nodes, layers, experts]``, and
one node's part of it has the shape ``[layers, experts]``."""

MACHINE_KEY = "box"
"""The networkx node attribute that holds a node's `Machine`."""

HOP_S = 450e-6
"""The overhead of a message with hidden states, beyond the link's delay: encoding, sending, decoding and waking
threads. An expert call and its reply are two messages."""

CALLS_SLOWER = 1.25
"""A layer that calls remote experts has measured at least this much slower than predicted. Routes and groups allow for
that when they compete with such calls."""

PROMPT_ROWS = 4.0
"""The default number of prefill rows per generated token, not counting cached prefixes."""

CHUNK_ROWS = 128
LONG_CHUNK_ROWS = 256
"""The smallest size of a prompt's chunks that a route gets, and the same if chunks wait for a disk or for experts."""

COMPACT_SLOWER = 3.5
"""How many times as long a decode step takes for a compact IQ expert as for an expanded one."""

READ_BYTES_PER_S = 10e9
DISK_BYTES_PER_S = 1e9
"""The assumed read rates from memory and from disk, for a machine that has not measured them."""

CALLS_MAX = 1024
"""Maximum number of tokens in a routing sample. It is enough to show which experts are called together."""

CALLS = 64
"""The number of tokens that the cost model simulates. It is enough to estimate the time per token."""


type Link = tuple[float, float]
"""A link's round trip in seconds, and its bandwidth in bytes/s."""

UNKNOWN: Link = 0.05, 12.5e6
"""The link that is assumed before anything is measured. It resembles a slow WAN."""

LARGE = 12
"""Above this many nodes the search is coarser, so that a planning pass takes a few seconds at most."""


@dataclass(frozen=True)
class ModelBytes:
    """The sizes of a model that matter for placement.

    Attributes:
        expert_bytes: ``[layers, experts]``, with 0 where a layer has fewer experts than others.
        trunk_bytes: The bytes of one layer that every token reads: attention, router and shared experts.
        row_bytes: The size of one token's input to an expert.
        top_k: The number of experts that a token calls in a layer that has so many; see `layer_top_k`.
        head_bytes: The bytes that the home node reads once per token.
        streams: The number of hidden states that a token has between layers (hyper-connections).
        vocabulary: The number of logits per token.
        compact_share: The least share of ``expert_bytes`` that the experts take on a CPU node that is short of memory.
        kv_bytes: The KV cache of one token, in all layers.
        attention_bytes: Attending to one earlier token in a layer takes as long as a row takes with this many bytes of
            weights.
        recurrent_bytes: The same for updating the recurrent state, in the mean over all layers.
        loop: The layers that a token passes through ``loop_visits`` times. One node computes them all.
        needs: Its memory, for dividing that of the machines that make an offer.
    """

    expert_bytes: Ints
    trunk_bytes: int
    row_bytes: int
    top_k: int
    head_bytes: int = 0
    streams: int = 1
    vocabulary: int = 0
    compact_share: float = 1.0
    kv_bytes: int = 0
    attention_bytes: float = 0.0
    recurrent_bytes: float = 0.0
    loop: range = range(0)
    loop_visits: int = 1
    needs: ModelNeeds | None = None

    @property
    def visits(self) -> Ints:
        """For each layer, how often a token passes through it."""
        visits = np.ones(len(self.expert_bytes), np.int64)
        visits[self.loop.start : self.loop.stop] = self.loop_visits
        return visits

    @property
    def begins(self) -> list[int]:
        """The layers at which another node may take over."""
        inside = self.loop[1:]
        return [layer for layer in range(len(self.expert_bytes)) if layer not in inside]

    @property
    def exists(self) -> Mask:
        """A ``[layers, experts]`` mask of the experts that exist."""
        present: Mask = self.expert_bytes > 0
        return present

    @cached_property
    def mean_expert_bytes(self) -> float:
        """The mean size of an expert."""
        return float(self.expert_bytes[self.exists].mean())

    @property
    def layer_top_k(self) -> Ints:
        """For each layer, the number of experts that a token calls. Dense layers differ in their number of slices."""
        counts: Ints = np.minimum(self.top_k, self.exists.sum(axis=1))
        return counts

    @property
    def is_dense(self) -> bool:
        """Whether every token calls all experts."""
        return self.top_k >= int(self.expert_bytes.shape[1])

    @property
    def expert_scale(self) -> Floats:
        """For each layer, its experts' size relative to `mean_expert_bytes`, to which all times per expert refer."""
        scale: Floats = self.expert_bytes.sum(axis=1) / self.exists.sum(axis=1) / self.mean_expert_bytes
        return scale

    @property
    def layer_reads(self) -> Floats:
        """For each layer, what a token reads of its experts, counted in experts of the mean size."""
        return self.layer_top_k * self.expert_scale

    @cached_property
    def mean_reads(self) -> float:
        """The mean of `layer_reads`. It equals ``top_k`` if all layers are alike."""
        return float(self.layer_reads.mean())

    @property
    def layer_bytes(self) -> float:
        """The bytes that a token reads in a mean layer."""
        return self.trunk_bytes + self.mean_reads * self.mean_expert_bytes

    def prefill_bytes(self, prompt_tokens: float) -> float:
        """Return the bytes of weights that take as long as a layer does for a row in the middle of a prompt."""
        return self.layer_bytes + self.recurrent_bytes + self.attention_bytes * prompt_tokens / 2

    @property
    def total_bytes(self) -> int:
        """Bytes of all experts."""
        return int(self.expert_bytes.sum())


@dataclass(frozen=True, slots=True)
class Machine:
    """A node's speed, memory and workload.

    Attributes:
        memory_bytes: The memory for experts.
        read_s: Seconds per byte to compute one row with weights in memory.
        disk_s: Seconds per byte to read its disk, or infinity if all of its experts must be in memory.
        spans: Whether it takes part in pipelines.
        tokens_per_s: The rate at which its own requests generate tokens.
        gpu_bytes: The part of its experts that fits on its GPU, which holds the trunk and the experts in use.
        gpu_s: Seconds per byte on the GPU.
        row_share: The time of a prefill row relative to a decode step, on its GPU if it has one.
        context_bytes: The KV cache of its own requests, in all layers.
        compact_share: The least share of their size that experts take here if the mesh is short of memory.
        stores_model: Whether it can load every expert from its own disk.
        cpu_row_share: With a GPU, the same as ``row_share`` for the experts in RAM.
        prompt_tokens, response_tokens: The mean lengths of its requests without cached prefixes; 0 if it has had none.
        slowdown: How many times as long as usual it takes for now. Its speeds include that.
        moves_kv: Whether it both offers and receives KV blocks.
        gpu_layer_s: The time of a layer on the GPU beyond ``gpu_s``. A measured ``gpu_s`` includes it.
        bus_s: Seconds per byte to copy experts from RAM to the GPU.
        rows_max: The largest chunk of a prompt that it accepts.
        kv_tokens: The longest sequence that its KV cache can hold.
        mtp_reads_prompts: Whether its MTP layer needs the final hidden states of all tokens of its prompts.
        offer: Its memory for the whole model. With that, ``memory_bytes`` is only an upper limit, and the trunk and
            the context of its layers come before second copies; see `meshmoe.memory.division.divide_memory`.
        gpu_miss_factor: The calls that miss its GPU, relative to
            `meshmoe.mesh.placement.cost.gpu_memory.usual_miss_shares`.
    """

    memory_bytes: int
    read_s: float = 1 / READ_BYTES_PER_S
    disk_s: float = math.inf
    spans: bool = True
    tokens_per_s: float = 0.0
    gpu_bytes: int = 0
    gpu_s: float = math.inf
    row_share: float = ROW_SHARE
    context_bytes: int = 0
    compact_share: float = 1.0
    stores_model: bool = False
    cpu_row_share: float = ROW_SHARE
    prompt_tokens: float = 0.0
    response_tokens: float = 0.0
    slowdown: float = 1.0
    moves_kv: bool = True
    gpu_layer_s: float = 0.0
    bus_s: float = 1 / READ_BYTES_PER_S
    rows_max: int = CHUNK_ROWS_MAX
    kv_tokens: float = math.inf
    mtp_reads_prompts: bool = False
    offer: MemoryOffer | None = None
    gpu_miss_factor: float = 1.0

    @property
    def has_gpu(self) -> bool:
        """Whether a GPU computes its trunk."""
        return self.gpu_s < self.read_s or (self.gpu_bytes > 0 and self.gpu_s < math.inf)


@dataclass(frozen=True)
class OwnUse:
    """The workload of this node's own requests.

    Attributes:
        calls: ``[tokens, layers, k]``, the experts that its latest tokens called.
        prompt_rows: Prefill rows per generated token.
        version: A counter that increases whenever the workload has changed or its counts have doubled, and the new
            rates are published. The planner then looks for a better plan.
        unseen: The share of future calls that its past calls do not predict; see `meshmoe.mesh.placement.demand`.
        response_tokens: The length of a response. This and ``prompt_rows`` count only while no node has published its
            requests' lengths.
    """

    calls: NDArray[np.int16] | None = None
    prompt_rows: float = PROMPT_ROWS
    version: int = 0
    unseen: float = 0.0
    response_tokens: float = RESPONSE_TOKENS


class Wires(NamedTuple):
    """What the cost model of groups needs (`meshmoe.mesh.placement.cost.groups`).

    Attributes:
        exchange_s: ``[from, to]``, the time of a small exchange; infinite if the two nodes cannot be in a group.
        byte_s: ``[from, to]``, the time of each further byte.
    """

    exchange_s: Floats
    byte_s: Floats

    def part(self, at: Ints) -> Wires:
        """Return the same for a subset of the nodes."""
        grid = np.ix_(at, at)
        return Wires(self.exchange_s[grid], self.byte_s[grid])


class Prefill(NamedTuple):
    """The requests' mean lengths, and each node's speed for their prompts.

    Attributes:
        prompt_tokens: The length of a prompt without its cached prefix.
        response_tokens: The length of a response.
        byte_s: The time of a row per byte of the trunk's weights.
        expert_s: The time of a row in one expert, on the GPU if the node has one.
        moves_kv: The nodes between which a request can move after its prefill.
    """

    prompt_tokens: float
    response_tokens: float
    byte_s: Floats
    expert_s: Floats
    moves_kv: Mask

    @property
    def rows(self) -> float:
        """The prefill rows per generated token."""
        return self.prompt_tokens / self.response_tokens

    def part(self, at: Ints) -> Prefill:
        """Return the same for a subset of the nodes."""
        return self._replace(byte_s=self.byte_s[at], expert_s=self.expert_s[at], moves_kv=self.moves_kv[at])


class DiskCosts(NamedTuple):
    """Each node's means of holding more experts than fit in its memory.

    Attributes:
        memory_bytes: The experts that fit in its memory.
        expert_s: The time to read one expert from its disk; infinite if it cannot page.
    """

    memory_bytes: Ints
    expert_s: Floats


class GpuCosts(NamedTuple):
    """Each node's GPU, and the CPU beside it. On a node without a GPU, all times are the CPU's.

    Attributes:
        present: The nodes that have a GPU.
        memory_bytes: The experts that fit on it.
        expert_s, cpu_expert_s: The time of an expert in a decode step, on the GPU and on the CPU.
        cpu_row_s: The time of a prefill row in an expert on the CPU.
        copy_s: The time to copy an expert from RAM to the GPU.
    """

    present: Mask
    memory_bytes: Ints
    expert_s: Floats
    cpu_expert_s: Floats
    cpu_row_s: Floats
    copy_s: Floats

    def shares_of(self, expert_bytes: Ints) -> Floats:
        """Return the share of so many bytes of experts that fits on each GPU."""
        shares: Floats = np.minimum(1.0, self.memory_bytes / np.maximum(1, expert_bytes))
        return shares

    def faster(self, factor: Floats) -> GpuCosts:
        """Return the costs if each node computed so many times as fast."""
        return self._replace(
            expert_s=self.expert_s / factor, cpu_expert_s=self.cpu_expert_s / factor, cpu_row_s=self.cpu_row_s / factor
        )


@dataclass(frozen=True)
class MeshCosts:
    """The planner's inputs as arrays, indexed by a node's position in ``nodes``. Times are those of a decode step.

    Attributes:
        model: The model's sizes.
        nodes: The nodes' names.
        capacity_bytes: The bytes of experts that each node takes on. One that can page may take more if that is faster.
        trunk_s: The time to compute one layer without its experts.
        expert_s: The time to compute one expert that is in memory, if the node computes all of its ``capacity_bytes``.
        head_s: The time to finish a token on the home node.
        hop_s: ``[from, to]``, the time to send hidden states, or infinity if either node does not use pipelines.
        ask_s: ``[from, to]``, the time of an expert call and its reply, without the computation.
        byte_s: ``[from, to]``, the transfer time per byte.
        share: Each node's share of all tokens.
        tokens_per_s: The token rate of all requests.
        calls: ``[tokens, layers, k]``, a sample of the experts that tokens called, with -1 for none.
        context_bytes: The KV cache of all requests. A layer's share of it moves with that layer.
        wires: The links on which groups can form; None if there are none.
        always_grouped: The nodes that form a group even where it is slower (``--groups always``).
        storing: The nodes that can load every expert from their own disk.
        slowed: The nodes that are slower than usual for now, each with its `Machine.slowdown`.
        prefill: The costs of prompts.
        disks: The costs of paging; None if no node can page.
        gpus: The costs of GPUs; None if no node has one.
        rows_max: The largest chunk of a prompt that each node accepts.
        kv_tokens: The longest sequence that each node's KV cache can hold.
        mtp_readers: The nodes with `Machine.mtp_reads_prompts`.
        layer_limits: The most layers for whose trunk and KV cache each node has memory; None if they have it for all.
        context_tokens: The context that the nodes' memory gives at least; 0 if that is not known.
        gpu_miss_factors: Each node's `Machine.gpu_miss_factor`.
        callers: ``[tokens]``, the home node of each token in ``calls``, or -1 for a node outside these costs. None if
            the sample stands for all nodes alike.
        demand: ``[nodes, layers, experts]``, the calls/s of each node's own requests. None if no node has any.
    """

    model: ModelBytes
    nodes: tuple[NodeId, ...]
    capacity_bytes: Ints
    trunk_s: Floats
    expert_s: Floats
    head_s: Floats
    hop_s: Floats
    ask_s: Floats
    byte_s: Floats
    share: Floats
    tokens_per_s: float
    calls: NDArray[np.int16]
    context_bytes: float
    wires: Wires | None
    always_grouped: frozenset[NodeId]
    storing: frozenset[NodeId]
    slowed: Mapping[NodeId, float]
    prefill: Prefill
    disks: DiskCosts | None
    gpus: GpuCosts | None
    rows_max: Ints
    kv_tokens: Floats
    mtp_readers: frozenset[NodeId]
    layer_limits: Ints | None
    context_tokens: int
    gpu_miss_factors: Floats
    callers: Ints | None = None
    demand: Floats | None = None

    @property
    def lacks_layers(self) -> Mask:
        """The nodes that lack the memory to compute all layers, as the members of a team or a group do."""
        if self.layer_limits is None:
            return np.zeros(len(self.nodes), bool)
        return self.layer_limits < len(self.model.expert_bytes)

    @property
    def has_gpu(self) -> Mask:
        """The nodes that have a GPU."""
        return np.zeros(len(self.nodes), bool) if self.gpus is None else self.gpus.present

    @property
    def backups(self) -> Mask:
        """The nodes that must hold the model together, so that it outlives the only node that stores it.

        There are none if no node or several nodes store it, or if the others are too small.
        """
        others = np.array([name not in self.storing for name in self.nodes])
        is_needed = (~others).sum() == 1 and self.capacity_bytes[others].sum() >= self.model.total_bytes
        return others & bool(is_needed)

    @property
    def lacks_kv(self) -> Mask:
        """The nodes whose KV cache is too small for a request of the mean length."""
        return self.kv_tokens < self.prefill.prompt_tokens + self.prefill.response_tokens

    @property
    def can_page(self) -> Mask:
        """The nodes that can hold more experts than fit in their memory."""
        return np.zeros(len(self.nodes), bool) if self.disks is None else np.isfinite(self.disks.expert_s)

    @property
    def limit_bytes(self) -> Ints:
        """The most bytes of experts that a plan may assign to each node."""
        return np.where(self.can_page, self.model.total_bytes, self.capacity_bytes)

    def held_bytes(self, held: Mask) -> Ints:
        """Return the size of each node's experts in a placement."""
        sizes: Ints = (held * self.model.expert_bytes).sum(axis=(1, 2))
        return sizes

    def is_complete(self, held: Mask) -> bool:
        """Return whether every expert has a holder in a placement."""
        return bool((held.any(axis=0) | ~self.model.exists).all())

    @cached_property
    def call_counts(self) -> Floats:
        """``[layers, experts]``, how often the sample calls each expert."""
        return count_calls(self.model, self.calls)

    @cached_property
    def prompt_calls(self) -> Floats:
        """``[homes, layers, experts]``, how often a row of a prompt calls each expert; one home if all are alike.

        Prompts call other experts than responses do, and a sample of tokens misses the rare ones that a chunk calls.
        So this comes from the published rates, which count prompts too.
        """
        everyone = (self.call_counts + 0.5) * self.model.exists
        rates = everyone[None]
        if self.demand is not None and self.demand.any():
            known = self.demand.any(axis=2, keepdims=True)
            everyone = np.where(known.any(axis=0), self.demand.sum(axis=0), everyone)
            rates = (
                np.where(known, self.demand, everyone)
                if np.count_nonzero(self.demand.sum(axis=(1, 2))) > 1
                else everyone[None]
            )
        calls: Floats = self.model.layer_top_k[:, None] * rates / rates.sum(axis=2, keepdims=True)
        return calls

    @cached_property
    def hit_shares(self) -> Floats:
        """For each number of experts, the share of the calls that a memory with so many of the most called ones serves.

        One half of the sample ranks the experts and the other is counted, because chance alone makes a sample skewed.
        """
        exists = self.model.exists
        ranks, counts = (count_calls(self.model, half)[exists] + 1e-9 for half in np.array_split(self.calls, 2))
        served = np.cumsum(counts[np.argsort(-ranks, kind="stable")])
        return np.concatenate([[0.0], served / served[-1]])

    @cached_property
    def together(self) -> NDArray[np.float32]:
        """``[layers, experts, experts]``, the number of sampled tokens that called both experts."""
        tokens, layers, _ = self.calls.shape
        padded = np.zeros((layers, tokens, self.model.expert_bytes.shape[1] + 1), np.float32)
        np.put_along_axis(padded, self.calls.transpose(1, 0, 2).astype(np.int64), 1.0, axis=2)
        called = padded[..., :-1]  # The call -1 has marked the last column.
        both: NDArray[np.float32] = called.transpose(0, 2, 1) @ called
        return both

    def part(self, places: Collection[int]) -> MeshCosts:
        """Return the costs of a subset of the nodes."""
        at = np.array(sorted(places))
        grid = np.ix_(at, at)
        share = self.share[at]
        new_place = np.full(len(self.nodes) + 1, -1)
        new_place[at] = np.arange(len(at))
        return replace(
            self,
            nodes=tuple(self.nodes[place] for place in at),
            capacity_bytes=self.capacity_bytes[at],
            trunk_s=self.trunk_s[at],
            expert_s=self.expert_s[at],
            head_s=self.head_s[at],
            hop_s=self.hop_s[grid],
            ask_s=self.ask_s[grid],
            byte_s=self.byte_s[grid],
            share=share / share.sum(),
            tokens_per_s=self.tokens_per_s * float(share.sum()),
            context_bytes=self.context_bytes * float(share.sum()),
            wires=self.wires and self.wires.part(at),
            callers=None if self.callers is None else new_place[self.callers],
            demand=None if self.demand is None else self.demand[at],
            prefill=self.prefill.part(at),
            disks=self.disks and type(self.disks)._make(each[at] for each in self.disks),
            gpus=self.gpus and GpuCosts._make(each[at] for each in self.gpus),
            rows_max=self.rows_max[at],
            kv_tokens=self.kv_tokens[at],
            layer_limits=None if self.layer_limits is None else self.layer_limits[at],
            gpu_miss_factors=self.gpu_miss_factors[at],
        )

    def at_usual_speeds(self) -> MeshCosts:
        """Return the costs once the slowed nodes have recovered."""
        factor = np.array([self.slowed.get(name, 1.0) for name in self.nodes])
        prefill = self.prefill._replace(byte_s=self.prefill.byte_s / factor, expert_s=self.prefill.expert_s / factor)
        return replace(
            self,
            trunk_s=self.trunk_s / factor,
            expert_s=self.expert_s / factor,
            head_s=self.head_s / factor,
            prefill=prefill,
            gpus=self.gpus and self.gpus.faster(factor),
            slowed={},
        )


def count_calls(model: ModelBytes, calls: NDArray[np.int16]) -> Floats:
    """How often each expert was called: ``[layers, experts]``."""
    layers, experts = model.expert_bytes.shape
    places = calls + experts * np.arange(layers)[:, None]
    counts = np.bincount(places[calls >= 0].ravel(), minlength=layers * experts)
    return counts.reshape(layers, experts).astype(np.float64)
