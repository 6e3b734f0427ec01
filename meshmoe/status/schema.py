"""A node's report on itself and its mesh: the stable schema behind ``meshmoe status --json``.

These docstrings are the reference for its fields, with those of `meshmoe.status.weights`,
`meshmoe.status.groups` and `meshmoe.status.kv`. Names carry their units. Fields may be added, but none
changes its meaning or is removed without a new ``schema`` number.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from meshmoe.core.token import PREFIX
from meshmoe.memory.needs import MemoryOffer
from meshmoe.status.groups import GroupsStatus
from meshmoe.status.kv import KvCacheStatus
from meshmoe.status.progress import MeshProgress
from meshmoe.status.usage import KeyUsageStatus
from meshmoe.status.weights import AgreementStatus as AgreementStatus
from meshmoe.status.weights import CustodyStatus as CustodyStatus
from meshmoe.status.weights import ExchangeStatus as ExchangeStatus
from meshmoe.status.weights import MigrationEndStatus as MigrationEndStatus
from meshmoe.status.weights import MigrationStatus as MigrationStatus
from meshmoe.status.weights import PlacementStatus as PlacementStatus
from meshmoe.status.weights import TransferStatus as TransferStatus

_SCHEMA = 2

type Level = Literal["info", "warning", "error"]

DIRECT = "direct"
"""The `PeerStatus.connection` of a peer that this node has dialed."""

DISK_FULL = "its disk is full: free some space, for example with `meshmoe rm NAME`"


class PeerStatus(msgspec.Struct, kw_only=True):
    """One node of the mesh as this node sees it. This node is listed too.

    Attributes:
        node: The node's name.
        state: ``alive``, ``suspect``, ``dead`` or ``left`` (from membership), ``joining`` until it has loaded the
            trunk, or ``leaving``. A member that has not been seen since this node started is ``dead``.
        is_self: Whether it is the node that made this report.
        address: ``host:port`` of its control lane.
        capacity_bytes: Memory that it may use for experts.
        held_bytes: Memory that its resident experts take.
        model_bytes: All RAM and VRAM that the shared model takes on it, with the used part of the KV cache.
        experts_held: Number of resident experts.
        experts_stored: While the shared model sleeps, the number of its experts on the node's disk; otherwise 0.
        stored_layers: The layers of those experts, such as ``0-11``.
        rtt_ms: Round-trip time measured by probes; None for this node, and before the first probe.
        rtt_min_ms: The shortest of the recent round trips. Busy CPUs lengthen most of them, but seldom all.
        rate_bytes_per_s: Bandwidth measured by probes and transfers to or from it; None before the first.
        sent_bytes: Bytes sent to it since this node started.
        received_bytes: Bytes received from it since this node started.
        expert_calls: Number of (token, expert) pairs that it computed for this node.
        software: Its meshmoe version.
        expert_call_us: Its reported time to compute one expert for one token; 0 if unknown.
        layers: The layers whose experts its plan assigns to it, such as ``0-11``; empty while it has no plan.
        read_bytes_per_s: The reported rate at which it reads weights while computing, GPU included; 0 if unknown.
        ram_bytes_per_s: With a GPU, the same for the experts in its RAM. This and the next two are 0 until measured.
        disk_bytes_per_s: The rate at which it reads the disk that it pages experts from.
        expert_rows_per_s: The tokens of a prompt that it computes per second in one expert.
        saves_ms: How much longer a token would take without this node, averaged over all nodes. None if some expert
            would then have no holder, and while it is unknown.
        cpu_cores: CPU cores that it may use. This and the next four are 0 or empty if the node does not report them.
        ram_bytes: Total RAM of its machine, or the limit of its container.
        gpu_name: Name of the GPU or GPUs that it computes on; empty without one.
        gpu_memory_bytes: Total memory of those GPUs.
        gpu_unified_bytes: The part of it that is also counted in ``ram_bytes``.
        gpu_served_share: Its `GpuStatus.served_share` when it last decoded, to within 0.05; None if it is unknown.
        loading_bytes: Size of the experts that it is still loading, or of the trunk while it joins.
        loading_bytes_per_s: The recent rate at which it loads them.
        can_page: Whether it has the shared model's packed weights on disk, so that it could page experts from there.
        paged_bytes: Size of the experts that it holds beyond its memory, and so pages from disk.
        cpu_taken_percent: The share of its compute threads for which other programs have left no core in the last
            10 s, in steps of 25.
        disk_bytes: The disk space that the shared model takes on it, with packed copies; 0 while that is unknown.
        slow_paths: The slower paths that it takes, each with what to do. Another node reports the first four of the
            shared model, beginning with its ``gpu_warning``.
        disk_problem: Why its disk keeps it from holding experts, or `DISK_FULL`; empty as a rule.
        stored_models: The models of which it has weights from the mesh.
        memory_offer: The memory that it would have for another model; None if it does not report that.
        slowdown: How many times as long as usual it takes to compute now; 1 as a rule.
        first_token_s_without, tokens_per_s_without: The speeds of `PlacementStatus` without this node. None for the
            reporting node, while they are unknown, and if the other nodes could not hold the model.
        standby: Why it computes nothing for other nodes; empty if it does.
        adds: What it adds to the mesh, as a phrase to follow its name. Empty if it is absent or the only node.
        last_seen_s: For an absent member, the Unix time at which it last answered; otherwise None.
        advice: For an absent member, what to do about it.
        needed_experts: For an absent member, the number of its experts that no running node has.
        short_bytes_without: The memory that the other nodes would lack for the model if it left; 0 without others.
        switch_off: What cutting its power now would cost: ``nothing``, ``speed``, some other ``models``, or the
            ``service`` of the mesh's model. Empty if it is absent, or if the mesh cannot serve anyway.
        switch_off_note: Why, and for ``service`` what would change that.
        turn_needs: The shared models that wait for their turn and cannot do without it, each with what would lack:
            ``files`` or ``memory``. For an absent member, they are those that the running nodes cannot serve.
        only_models: Its local models that no other running node has. For an absent member, they are unavailable.
        dials_out_only: Whether no peer can dial it, so that it opens the connections of both directions.
        depends_on: The members without any one of which it would be cut off from another member.
        connection: How this node reaches it: ``direct``, by ``call-back`` or ``through members``. Empty if it does not.
        gateway_for: The members that would be cut off from the rest without it. For an absent member, they are.
    """

    node: str
    state: str
    is_self: bool
    address: str
    capacity_bytes: int
    held_bytes: int
    experts_held: int
    experts_stored: int = 0
    stored_layers: str = ""
    model_bytes: int = 0
    rtt_ms: float | None = None
    rtt_min_ms: float | None = None
    rate_bytes_per_s: float | None = None
    sent_bytes: int = 0
    received_bytes: int = 0
    expert_calls: int = 0
    software: str = ""
    expert_call_us: int = 0
    layers: str = ""
    saves_ms: float | None = None
    read_bytes_per_s: int = 0
    ram_bytes_per_s: int = 0
    disk_bytes_per_s: int = 0
    expert_rows_per_s: int = 0
    cpu_cores: int = 0
    ram_bytes: int = 0
    gpu_name: str = ""
    gpu_memory_bytes: int = 0
    gpu_unified_bytes: int = 0
    gpu_served_share: float | None = None
    loading_bytes: int = 0
    loading_bytes_per_s: int = 0
    can_page: bool = False
    paged_bytes: int = 0
    cpu_taken_percent: int = 0
    disk_bytes: int = 0
    disk_problem: str = ""
    slow_paths: list[str] = []
    stored_models: list[str] = []
    memory_offer: MemoryOffer | None = None
    slowdown: float = 1.0
    first_token_s_without: float | None = None
    tokens_per_s_without: float | None = None
    standby: str = ""
    adds: str = ""
    last_seen_s: int | None = None
    advice: str = ""
    needed_experts: int = 0
    short_bytes_without: int = 0
    switch_off: str = ""
    switch_off_note: str = ""
    only_models: list[str] = []
    turn_needs: dict[str, str] = {}
    dials_out_only: bool = False
    depends_on: list[str] = []
    connection: str = ""
    gateway_for: list[str] = []


class LinkStatus(msgspec.Struct, kw_only=True):
    """A link between two nodes, as last measured by either end.

    Attributes:
        nodes: The two names, sorted.
        rtt_ms: Median round-trip time of probes.
        rate_bytes_per_s: Bandwidth measured by probes and transfers; None before the first.
    """

    nodes: tuple[str, str]
    rtt_ms: float | None = None
    rate_bytes_per_s: float | None = None


class GpuStatus(msgspec.Struct, kw_only=True):
    """The GPU that a node computes on in addition to its CPU.

    Attributes:
        name: The vendor's name for it.
        memory_bytes: Its total memory.
        unified_bytes: The part of it that is the machine's RAM.
        capacity_bytes: GPU memory that experts may use.
        experts: Number of resident experts that are also in GPU memory.
        expert_bytes: GPU memory that those experts take.
        memory_bytes_per_s: The rate at which the CPU reads the other experts' weights; 0 until measured.
        served_share: The share of this node's recent expert calls that the GPU computed from its memory, from 0 to 1.
            None before the first call.
    """

    name: str
    memory_bytes: int
    unified_bytes: int = 0
    capacity_bytes: int = 0
    experts: int
    expert_bytes: int
    memory_bytes_per_s: int = 0
    served_share: float | None = None


class ModelStatus(msgspec.Struct, kw_only=True):
    """The model that the mesh serves.

    Attributes:
        name: The name under which the API lists it.
        digest: 40 hex digits that are equal on all nodes of the mesh.
        family: The transformers model type.
        dtype: The dtype used for computation and on the wire.
        moe_layers: Number of layers with routed experts.
        experts: Number of routed experts in all layers.
        expert_bytes_total: Size of all routed experts.
        trunk_bytes: Size of all other weights. Every node stores them, and keeps those of its layers in memory.
        context_tokens: Maximum sequence length, or what this node's KV cache holds if that is less. While the model
            is not loaded, it is 0 unless the nodes and their other models are as they were when it last was.
        model_context_tokens: The model's own maximum sequence length; 0 if the node does not report it.
        dense: Whether it has no routed experts. The fields about experts then describe slices of its layers, all of
            which every token uses.
        path: Its directory or GGUF file on this node's machine.
        formats: The formats in which its weights are stored, such as ``Q4_K`` or ``BF16``, the largest share first.
    """

    name: str
    digest: str
    family: str
    dtype: str
    moe_layers: int
    experts: int
    expert_bytes_total: int
    trunk_bytes: int
    context_tokens: int
    dense: bool = False
    path: str = ""
    formats: list[str] = []
    model_context_tokens: int = 0


class MemoryStatus(msgspec.Struct, kw_only=True):
    """How this node's memory is divided for the model, given the nodes that are running.

    Attributes:
        context_tokens: The context now, or the one that the nodes give once weights and routes have settled.
        kv_cache_bytes: Its memory for the KV cache.
        expert_bytes: Its memory for experts.
        layers_share: The share of the layers for whose trunk and KV cache it has memory.
        gpu_expert_bytes: The part of ``expert_bytes`` that is on its GPUs.
        limits: What limits ``context``, ``kv_cache``, ``experts``, ``layers`` and, with a GPU, ``gpu_experts``.
    """

    context_tokens: int
    kv_cache_bytes: int
    expert_bytes: int
    layers_share: float
    gpu_expert_bytes: int
    limits: dict[str, str]


class SwitchStatus(msgspec.Struct, kw_only=True):
    """A change of the mesh's model by ``meshmoe model use``.

    Attributes:
        model: The name of the new model.
        previous: The name of the model before it.
        by: The node on which the command was given.
        stage: ``checking``, ``preparing``, ``draining`` or ``loading`` while it is in progress. Afterwards ``held`` if
            it has succeeded, and ``refused`` or ``reverted`` if the mesh serves the previous model.
        failure: Why it was refused or reverted.
        done_bytes: Bytes that have been hashed (``checking``), or fetched by all nodes together.
        total_bytes: Bytes to hash or to copy.
        waiting_for: The nodes that are not ready yet (``preparing``), or still have requests running (``draining``).
        is_download: Whether no node has the model yet, so that each downloads a part (``preparing``).
        is_verifying: Whether those parts are being checked against the publisher's digests, which the bytes count.
        progress: How far the nodes are with fetching the weights; None while none is.
    """

    model: str
    previous: str
    by: str
    stage: str
    failure: str = ""
    done_bytes: int = 0
    total_bytes: int = 0
    waiting_for: list[str] = []
    is_download: bool = False
    is_verifying: bool = False
    progress: MeshProgress | None = None


class LocalModelStatus(msgspec.Struct, kw_only=True):
    """A model that one node runs by itself. A model that several nodes have is listed once for each.

    Attributes:
        name: The name under which the API lists it.
        node: The node that has it.
        kind: The requests that it answers: ``generate``, ``embed`` or ``rerank``.
        size_bytes: The size of its weight files.
        modified_s: The Unix time at which they were written.
        stamp: 16 hex digits that change when its files do. Copies on different machines have different ones.
        memory_bytes: The memory reserved for it; 0 unless it is loaded. Names with the same weights share one load,
            which counts for the name that was used last.
        context_tokens: Maximum sequence length; 0 unless it is loaded.
        expires_s: The Unix time at which it is unloaded if it stays idle; None if it is not loaded or stays loaded.
        short_name: The name with which it was pulled, if that is another.
        unloaded_because: Why it is loaded no longer; empty if it is, or never was.
    """

    name: str
    node: str
    kind: str
    size_bytes: int
    modified_s: int
    stamp: str
    memory_bytes: int = 0
    context_tokens: int = 0
    expires_s: int | None = None
    short_name: str = ""
    unloaded_because: str = ""


class CoverageStatus(msgspec.Struct, kw_only=True):
    """Whether every expert has a reachable holder.

    Attributes:
        covered: Number of experts with at least one holder.
        total: Number of experts in the model.
        replicas_mean: Mean number of holders per covered expert.
        missing_bytes: Additional capacity that the mesh needs to hold every expert once; 0 if it has enough.
        paged_bytes: The memory that is missing while nodes page experts from disk instead; otherwise 0.
        holder_map_digest: Digest of this node's view of the holders; equal on all nodes when they agree.
        holders_by_layer: For each MoE layer and each expert, its holders as indices into ``peers``.
    """

    covered: int
    total: int
    replicas_mean: float
    missing_bytes: int
    holder_map_digest: str
    holders_by_layer: list[list[list[int]]] = []
    paged_bytes: int = 0


class LatencyStatus(msgspec.Struct, kw_only=True):
    """Latency of this node's own requests, over the last 1,024 measurements of each kind; None before the first.

    Attributes:
        first_token_ms_p50: Median time from the arrival of a request to its first token.
        first_token_ms_p99: The 99th percentile of that time.
        token_ms_p50: Median time between two tokens of a request.
        token_ms_p99: The 99th percentile of that time.
    """

    first_token_ms_p50: float | None = None
    first_token_ms_p99: float | None = None
    token_ms_p50: float | None = None
    token_ms_p99: float | None = None


class DraftSourceStatus(msgspec.Struct, kw_only=True):
    """How many tokens a source (``lookup``, ``mtp``, ``model``) has ``proposed`` and how many were ``accepted``."""

    source: str
    proposed: int
    accepted: int
    acceptance: float | None


class ServingStatus(msgspec.Struct, kw_only=True):
    """Statistics of this node's own requests, counted since it started unless stated otherwise.

    Attributes:
        ready: Whether a request would be served now.
        reason: Why it would not be; empty when ready.
        active: Requests in progress.
        queued: Requests waiting to be scheduled.
        finished: Requests that completed.
        failed: Requests that ended with an error.
        cancelled: Requests whose client disconnected.
        completion_tokens: Tokens generated.
        cached_tokens: Prompt tokens of finished requests that were found in a prefix cache.
        recomputed_tokens: Their tokens that were computed again after a failure, a preemption or a change of route.
        tokens_per_s: Speed of a single request, prefill time included, over the last 64 finished requests.
        decode_tokens_per_s: The same without prefill, as each response reports it.
        hit_ratio: Fraction of expert calls computed locally; None before the first call.
        rounds_per_token: Network round trips per decoded token; None before the first token.
        tokens_per_pass: Tokens produced per decode pass, above 1 if drafts were accepted; None before the first pass.
        drafted_per_pass: Mean number of draft tokens per decode pass; None before the first pass.
        acceptance: Fraction of draft tokens that were accepted; None if there were none.
        draft_sources: The sources of draft tokens that this node has.
        draft_model: The name of its ``--draft-model``, if that is loaded.
        draft_warning: Why a source is turned off; empty if none is.
        expert_calls_served: Number of (token, expert) pairs computed here for other nodes.
        relay_steps: Decode steps of other nodes' pipelines that the C relay computed here, without Python.
        calls_recent: Decode calls that peers answered in the last 10 s.
        call_p50_ms: Median time from sending one of these calls to its reply; 0 if there were none.
        call_p99_ms: The 99th percentile of that time.
        tokens_per_s_now: Throughput of all requests together over the last 10 s.
        busy: Fraction of those 10 s in which the compute thread was busy.
        latency: Time to first token and time between tokens.
    """

    ready: bool
    reason: str
    active: int = 0
    queued: int = 0
    finished: int = 0
    failed: int = 0
    cancelled: int = 0
    completion_tokens: int = 0
    cached_tokens: int = 0
    recomputed_tokens: int = 0
    tokens_per_s: float = 0.0
    decode_tokens_per_s: float = 0.0
    hit_ratio: float | None = None
    rounds_per_token: float | None = None
    tokens_per_pass: float | None = None
    drafted_per_pass: float | None = None
    acceptance: float | None = None
    draft_sources: list[DraftSourceStatus] = []
    draft_model: str = ""
    draft_warning: str = ""
    expert_calls_served: int = 0
    relay_steps: int = 0
    calls_recent: int = 0
    call_p50_ms: float = 0.0
    call_p99_ms: float = 0.0
    tokens_per_s_now: float = 0.0
    busy: float = 0.0
    latency: LatencyStatus = msgspec.field(default_factory=LatencyStatus)


class SpotCheckStatus(msgspec.Struct, kw_only=True):
    """Results of spot checks, in which a second node recomputes a peer's result.

    Attributes:
        made: Checks that completed.
        differing_bits: Results that differed only in their last bits.
        disagreements: Checks in which one of the two results must be wrong. The log names both peers.
    """

    made: int
    differing_bits: int
    disagreements: int


class SlowdownStatus(msgspec.Struct, kw_only=True):
    """One reason why the mesh is slow now.

    Attributes:
        cause: ``disk``, ``loading``, ``paging``, ``cpu`` or ``link``. A link is listed only if there is no other cause.
        nodes: The nodes that are affected, or the peer at the other end of the link.
        text: A description for people.
        left_s: The estimated time until loading ends; None for other causes, and while it is unknown.
    """

    cause: str
    nodes: list[str]
    text: str
    left_s: int | None = None


class HealthStatus(msgspec.Struct, kw_only=True):
    """The verdict on the mesh, in words for people.

    Attributes:
        level: ``info`` if all is well, and ``error`` if some or all requests fail.
        summary: The verdict with the number of running nodes, or with the reason why requests are refused.
        text: The summary, followed by all reasons for it.
    """

    level: Level
    summary: str
    text: str


class FindingStatus(msgspec.Struct):
    """One fact about the mesh, in words for people.

    Attributes:
        topic: The label under which it is shown, such as ``Absent``.
        text: What is the case, and what to do about it. Commands are in backticks.
        level: ``warning`` or ``error`` if it is a problem.
        is_detail: Whether a summary leaves it out.
    """

    topic: str
    text: str
    level: Level = "info"
    is_detail: bool = False


class SharedModelStatus(msgspec.Struct, kw_only=True):
    """A model that the mesh shares. Several of them take turns.

    Attributes:
        name: Its name in requests.
        digest: The digest of its manifest.
        size_bytes: The memory that its weights take.
        is_current: Whether it is its turn, so that it is loaded or asleep.
        is_default: Whether ``default`` means it.
        may_sleep: Whether it is its turn, and it sleeps when it is idle.
        short_name: The name with which it was pulled, if that is another.
        aliases: Its other names: on a hub, and on this machine's disk.
        unloaded_because: Why it is loaded no longer; empty if it is, or never was.
        stored_shares: While it waits for its turn, the share of its experts that each running node has on its disk.
    """

    name: str
    digest: str
    size_bytes: int
    is_current: bool
    is_default: bool
    may_sleep: bool = False
    short_name: str = ""
    aliases: list[str] = []
    stored_shares: dict[str, float] = {}
    unloaded_because: str = ""


class NodeStatus(msgspec.Struct, kw_only=True):
    """Everything that ``meshmoe status`` shows.

    Attributes:
        schema: Version number of this schema.
        node: This node's name.
        generation: Wall-clock time of its start, in milliseconds.
        software: Its meshmoe version.
        uptime_s: Seconds since it started.
        phase: ``starting``, ``joining``, ``fetching``, ``loading``, ``serving`` or ``leaving``.
        rss_bytes: Resident memory of the process.
        model: The model; None until it is known.
        peers: All known nodes: this one first, then the others by name.
        coverage: Holders of the experts; None until the model is loaded.
        serving: Statistics of this node's own requests.
        transfers: Weights that this node is receiving.
        experts_wanted: Number of experts that placement wants resident on this node.
        custody: Experts that this node guarantees to keep; None until the model is loaded.
        loop_late_p99_ms: The 99th percentile of event loop lag over the last 30 s.
        weights_received_bytes: The weights that peers have sent to this node since its start.
        join_command: The command that joins another machine to an ``--insecure`` mesh. It is empty in any other mesh,
            because no status contains a join token.
        faults: Error counters: invalid messages by kind, timeouts and retries.
        faults_by_peer: Counters of invalid messages, by the member that sent them.
        spot_checks: None without ``--spot-check``.
        secured: Whether connections are encrypted and nodes need a key to join; false only with ``--insecure``.
        members: Number of keys that belong to the mesh, including those of absent nodes.
        placement: The planner's state; None until the model is loaded.
        agreement: Whether nodes see the same holders; None until the model is loaded.
        links: All links that one of their ends has measured, including this node's.
        migrations: Migrations in progress at this node.
        migrations_ended: The last 32 migrations, newest first.
        waits: Waits for other nodes that have lasted a second or more, the longest first.
        gpu: None on a node without a GPU.
        model_warning: Why the node serves a replacement for the model that the user chose; empty if it does not.
        gpu_warning: Why a GPU is unused, slower, untested or lost, for any loaded model; empty if none is.
        encoders: What computes the embedding, reranking and vision encoders that this node has used, by model name.
        local_models: The models that single nodes run beside the mesh's, this node's first.
        shared_models: The models that the mesh shares, the default one first.
        switch: The change of model that is in progress, or else the last one; None if there has been none.
        kv_cache: KV blocks in use, those exchanged with peers, and standby copies; None on the transformers backend.
        memory: The division of its memory; None until the model is loaded.
        groups: Tensor parallelism; None until the model is loaded.
        usage: The running and waiting requests and the tokens of each person, in the whole mesh.
        usage_since_s: The Unix time since which that is counted.
        chats: The number of the web page's chats that this node keeps. No other node has them.
        slowdowns: Why the mesh is slow; empty if no reason is known.
        health, findings: What the other fields say, in words. The API adds them (`meshmoe.status.findings`).
    """

    node: str
    generation: int
    software: str
    uptime_s: float
    phase: str
    rss_bytes: int
    model: ModelStatus | None
    peers: list[PeerStatus]
    coverage: CoverageStatus | None
    serving: ServingStatus
    transfers: list[TransferStatus]
    experts_wanted: int
    join_command: str
    faults: dict[str, int]
    custody: CustodyStatus | None = None
    loop_late_p99_ms: float = 0.0
    weights_received_bytes: int = 0
    faults_by_peer: dict[str, dict[str, int]] = {}
    spot_checks: SpotCheckStatus | None = None
    secured: bool = True
    members: int = 0
    links: list[LinkStatus] = []
    migrations: list[MigrationStatus] = []
    migrations_ended: list[MigrationEndStatus] = []
    waits: list[WaitStatus] = []
    placement: PlacementStatus | None = None
    agreement: AgreementStatus | None = None
    gpu: GpuStatus | None = None
    model_warning: str = ""
    gpu_warning: str = ""
    encoders: dict[str, str] = {}
    local_models: list[LocalModelStatus] = []
    shared_models: list[SharedModelStatus] = []
    switch: SwitchStatus | None = None
    kv_cache: KvCacheStatus | None = None
    memory: MemoryStatus | None = None
    groups: GroupsStatus | None = None
    usage: list[KeyUsageStatus] = []
    usage_since_s: int = 0
    chats: int = 0
    slowdowns: list[SlowdownStatus] = []
    health: HealthStatus | None = None
    findings: list[FindingStatus] = []
    schema: int = _SCHEMA

    @property
    def model_bytes(self) -> int:
        """The memory that the shared model takes on all nodes, or the size of its files until one reports that."""
        stored_bytes = 0 if self.model is None else self.model.trunk_bytes + self.model.expert_bytes_total
        return sum(peer.model_bytes for peer in self.peers) or stored_bytes

    @property
    def part(self) -> str:
        """The noun for the unit that nodes share: ``expert``, or ``slice`` for a dense model."""
        return "slice" if self.model is not None and self.model.dense else "expert"


def without_join_token(status: NodeStatus) -> NodeStatus:
    """Return a status that is safe to print, even if its node has not been restarted since an upgrade."""
    return msgspec.structs.replace(status, join_command="") if PREFIX in status.join_command else status


class WaitStatus(msgspec.Struct, kw_only=True):
    """A wait of this node for other nodes.

    Attributes:
        what: ``layers 3-7``, ``decode step``, ``experts``, ``weights``, or ``a holder of expert 3/17 (...)``.
        peers: The nodes that were asked, in pipeline order; empty while a holder is being sought.
        waited_s: Seconds so far.
    """

    what: str
    peers: list[str]
    waited_s: float


class LeaveProgress(msgspec.Struct, frozen=True):
    """A progress report from a node that is leaving the mesh.

    Attributes:
        remaining: Experts in this node's custody that still need another custodian, or recent requests whose KV cache
            is still to be handed over.
        total: Their number at the start.
        text: What is being counted, such as ``experts handed over``, or a sentence if nothing is or if it is a warning.
        is_warning: Whether the step has ended with some remaining, or the text says what the mesh loses.
    """

    remaining: int
    total: int
    text: str
    is_warning: bool = False

    def __str__(self) -> str:
        """Return the line that commands print."""
        is_count = self.total and not self.is_warning
        return f"{self.total - self.remaining}/{self.total} {self.text}" if is_count else self.text
