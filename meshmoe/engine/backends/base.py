"""The interface of a backend. `meshmoe.engine.backends.batch` has the forward pass that all backends share."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.batch import Batch, ModelSizes
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.peer_calls import DirectCaller
from meshmoe.engine.kvcache.blocks import ROWS_MAX, BlockPool, KvSequence
from meshmoe.engine.kvcache.layout import ALL_LAYERS
from meshmoe.engine.kvcache.remote import (
    RemoteCache,
    RemoteReleases,
    Route,
    layers_by_node,
    local_layers,
    within,
)
from meshmoe.engine.pipeline.times import RouteTimes
from meshmoe.engine.remote_interface import (
    Pipeline,
    RemoteExperts,
    RemoteLayers,
)
from meshmoe.engine.routing.health import RouteHealth
from meshmoe.engine.routing.table import RouteTable
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.speculative import DraftLengths, DraftMode, DraftModel
from meshmoe.native.gpu import GpuUse
from meshmoe.native.library import ThreadPool
from meshmoe.routes.routing_log import RoutingLog

type RelayKey = tuple[NodeId, int, int, int]
"""A peer's sequence: its home node, its id there, and the layers computed here as a half-open range."""


class StepRelay(Protocol):
    """Serves peers' decode steps without Python; see `meshmoe.engine.backends.native.relay`."""

    @property
    def pairs(self) -> int:
        """The number of (row, expert) pairs computed for peers."""

    @property
    def steps(self) -> int:
        """The number of decode steps computed for peers."""

    def traffic(self, peer: NodeId) -> tuple[int, int]:
        """Return the bytes sent to a peer and received from it."""

    def prepare(self, key: RelayKey, call: int, sequence: KvSequence) -> None:
        """Hand a peer's sequence to the relay for its next decode steps."""

    def length_of(self, key: RelayKey) -> int | None:
        """Return the number of tokens that a prepared sequence has now, or None if the relay does not have it."""

    def take_back(self, key: RelayKey) -> None:
        """Take a sequence back from the relay, with the tokens that it has added."""

    def reset_sequences(self) -> None:
        """Forget all prepared sequences, because their KV cache is gone."""


@runtime_checkable
class SharesRoutes(RemoteLayers, Protocol):
    """A `RemoteLayers` that reports failed nodes."""

    def share_routes(self, backend: Backend) -> None:
        """Use this backend's ``routes`` and ``health`` from now on."""


class Work(NamedTuple):
    """The totals of the decode steps whose time shows this machine's speed. Any thread may read them.

    Attributes:
        layers: The layers that it has computed alone for a single row.
        shared_bytes: The weights that it has read as a member of a group.
        took_s: The time of both, without waits for peers.
    """

    layers: int = 0
    shared_bytes: int = 0
    took_s: float = 0.0

    def plus(self, took_s: float, *, layers: int = 0, shared_bytes: int = 0) -> Work:
        """Return the totals after another step."""
        return Work(self.layers + layers, self.shared_bytes + shared_bytes, self.took_s + took_s)


class Backend(ABC):
    """Runs a model on the CPU or on GPUs. The scheduler and the mesh use only this interface.

    Any thread may read an attribute, but each has one writer:

    - The compute thread changes ``blocks``, ``cut``, ``draft_lengths``, the drafters' state and a native backend's
      ``residents``. It also adds to ``times``, and to ``routing``, which placement empties.
    - The trio thread assigns the ``remote`` attributes, ``relay``, ``direct`` and ``on_wait`` before the first request.
      It assigns ``mtp``, ``draft_warning``, ``peer_groups`` and a native backend's ``group`` at any time.
      Each is replaced whole, and a request or a pass keeps the ``mtp`` or ``group`` with which it began.
    - The node's drivers assign ``routes`` and ``tokens_max_before``.
    - All others are constant once the engine is open.

    Attributes:
        is_batch_invariant: Whether a row's result is independent of its batch. If not, each pass holds one sequence,
            prompts are always split at the same positions (see `chunk`), and speculative decoding is off.
        sizes: The model's dimensions.
        blocks: The KV cache's block pool.
        remote: Computes individual experts on peers. None on a node without peers.
        routing: The log of experts that this node's own requests were routed to.
        threads: The C library's thread pool.
        drafts: The speculative decoding mode of requests that do not choose one.
        mtp: The model's multi-token prediction layer, if it has one.
        draft_model: The small model that drafts for it, if the node has one.
        draft_lengths: The measurements that decide which tokens are drafted.
        draft_warning: Why it cannot use a draft source that the node has; empty if it can.
        remote_cache: Copies KV blocks between nodes. None without peers, or without prefix caching.
        remote_releases: Frees sequences on peers. None without peers.
        routes: What route planning has found.
        cut: The cut that replaces the usual route. It stays after its requests have ended, as their prefixes do.
        health: The record of failed routes. Any thread may add to it.
        tokens_max_before: The context of the whole mesh; see `meshmoe.sharing.drivers.context`.
        peer_groups: For each peer that leads a group, its followers with the group's layers.
        pauses: The number of parts of a forward pass between which more urgent jobs can run.
        relay: Forwards decode steps between nodes without Python, if available.
        direct: Calls peers through the relay. None without a relay.
        gpu_warning: Why a GPU is unused, slower or untested; empty if none is. The compute thread adds failures.
        relay_warning: Why it has no ``relay`` although it is shared, and what to do; otherwise empty.
        times: What steps have taken on each route that is planned or in use.
        on_wait: Callbacks that run on the compute thread when a batch starts to wait, so that another can compute.
    """

    is_batch_invariant = True

    def __init__(
        self,
        sizes: ModelSizes,
        blocks: BlockPool,
        remote: RemoteExperts | None,
        threads: ThreadPool,
        drafts: DraftMode,
    ) -> None:
        self.sizes = sizes
        self.blocks = blocks
        self.remote = remote
        self.routing = RoutingLog()
        self.threads = threads
        self.drafts = drafts
        self.mtp: DraftModel | None = None
        self.draft_model: DraftModel | None = None
        self.draft_lengths = DraftLengths()
        self.draft_warning = ""
        self._remote_layers: RemoteLayers | None = None
        self.remote_cache: RemoteCache | None = None
        self.remote_releases: RemoteReleases | None = None
        self.relay: StepRelay | None = None
        self.direct: DirectCaller | None = None
        self.peer_groups: Mapping[NodeId, tuple[LayerRange, ...]] = {}
        self.routes = RouteTable()
        self.health = RouteHealth()
        self.work = Work()
        self.tokens_max_before = 0
        self.pauses = 1
        self.gpu_warning = ""
        self.relay_warning = ""
        self.times: dict[Route, RouteTimes] = {}
        self.on_wait: list[Callable[[], None]] = []

    @property
    def remote_layers(self) -> RemoteLayers | None:
        """Runs layer ranges on peers. None if all layers run on this node."""
        return self._remote_layers

    @remote_layers.setter
    def remote_layers(self, peers: RemoteLayers | None) -> None:
        self._remote_layers = peers
        self.routes = replace(self.routes, usual=() if peers is None else tuple(peers.pipelines))
        if isinstance(peers, SharesRoutes):
            peers.share_routes(self)

    def slow_paths(self) -> list[str]:
        """Name the slower paths that passes take at present, each with what to do. Safe on any thread."""
        return []

    @property
    def tokens_max(self) -> int:
        """The longest sequence that fits in the KV caches of the usual route or an overflow one, or in this node's."""
        table = self.routes
        return int(max(map(self.tokens_max_on, {(), table.usual, *table.overflow})))

    def tokens_max_on(self, route: Sequence[Pipeline]) -> float:
        """Return the longest sequence that fits in the KV caches of a route. Safe on any thread."""
        stages = [layers for pipeline in route for layers in pipeline]
        return min(self.blocks.tokens_max(local_layers(route)), self.tokens_max_on_peers(stages))

    @property
    def kv_cache_bytes(self) -> int:
        """The budget of the KV blocks and the recurrent states."""
        return self.blocks.budget_bytes + (0 if self.blocks.states is None else self.blocks.states.budget_bytes)

    def resize_kv_cache(self, kv_bytes: int, blocks_bytes: int = 0) -> None:
        """Change the KV cache's size, to at most that which was reserved. Call this on the compute thread.

        Recurrent states leave at least ``blocks_bytes`` to the blocks.
        """
        self.blocks.resize(kv_bytes)

    def measuring(self) -> AbstractContextManager[None]:
        """Return a context for passes that serve no request. The layers that they load do not stay in RAM."""
        return nullcontext()

    def tokens_max_here(self, layers: int, rows: int) -> int:
        """Return the longest sequence for which this node can hold a mask of layers. Safe on any thread."""
        return self.blocks.tokens_max(layers, rows)

    def tokens_max_on_peers(self, ranges: Iterable[LayerRange]) -> float:
        """Return the longest sequence that peers can hold for these layers. Safe on any thread.

        It is infinite if none of them has published a limit.
        """
        found = math.inf
        for node, layers in layers_by_node(ranges).items():
            if budget_bytes := self.routes.peer_kv_bytes.get(node):
                found = min(found, self.blocks.layout.tokens_max(layers, budget_bytes))
            else:
                found = min(found, self.routes.peer_tokens_max.get(node, math.inf))
        return found

    @property
    def rows_max(self) -> int:
        """The maximum number of rows in a prefill step."""
        return ROWS_MAX

    @property
    def pipeline_rows_max(self) -> int:
        """The maximum number of rows in a prefill step that several nodes compute."""
        return ROWS_MAX

    @property
    def gpu_only(self) -> bool:
        """Whether local GPUs run all layers. Their passes are short and costly to interrupt, and gaps idle the GPU."""
        return self.gpu is not None and not self.pipelines

    @property
    def offloads(self) -> bool:
        """Whether a GPU lacks experts of its layers, which every prefill chunk then copies to it."""
        return False

    @property
    def gpu(self) -> GpuUse | None:
        """The GPU memory usage, or None without a GPU. Safe on any thread."""
        return None

    @property
    def placed(self) -> Collection[ExpertId]:
        """The experts that are in GPU memory. Use this on the compute thread."""
        return ()

    @property
    def gpu_served_share(self) -> float | None:
        """The share of the recent expert calls in decode that GPUs served; None before any. Safe on any thread."""
        return None

    @property
    def expert_scores(self) -> NDArray[np.float64] | None:
        """A copy of the ``[MoE layers, experts]`` scores by which GPUs keep experts, or None. Safe on any thread."""
        return None

    def restore_expert_scores(self, scores: NDArray[np.float64]) -> None:  # noqa: B027
        """Continue from the `expert_scores` of an earlier run. Safe on any thread."""

    @property
    def pipelines(self) -> tuple[Pipeline, ...]:
        """The usual route."""
        return self.routes.usual

    def is_remote(self, route: Sequence[Pipeline]) -> bool:
        """Return whether peers compute all layers of a route."""
        return len(route) == 1 and route[0][0].begin == 0 and route[0][-1].end == len(self.sizes.moe)

    def followers(self, route: Sequence[Pipeline], sequence: KvSequence | None = None) -> tuple[LayerRange, ...]:
        """Return the followers of the groups on a route, each with the layers whose KV cache it needs.

        With ``sequence``, this node's own group counts only if none of its members was left out. Safe on any thread.
        """
        return self.peer_followers(route)

    @property
    def is_group_held_up(self) -> bool:
        """Whether new requests should bypass the group that this node leads."""
        return False

    def peer_followers(self, route: Sequence[Pipeline]) -> tuple[LayerRange, ...]:
        """Like `followers`, but only for the groups that peers lead."""
        stages = (layers for pipeline in route for layers in pipeline)
        return tuple(part for one in stages for part in within(self.peer_groups.get(one.node, ()), one.begin, one.end))

    def sequence(self, long: bool = False, pipelines: Sequence[Pipeline] = (), layers: int = ALL_LAYERS) -> KvSequence:
        """Create an empty sequence.

        Args:
            long: Whether it will exceed the model's `CacheTraits.switch_tokens`.
            pipelines: The layer ranges that peers compute.
            layers: The mask of the layers that are computed at all.
        """
        return KvSequence(self.blocks, long, layers & local_layers(pipelines))

    def waits(self) -> None:
        """Report that a batch starts to wait, by running the `on_wait` callbacks."""
        for callback in self.on_wait:
            callback()

    def chunk(self, begin: int, prompt: int, length: int) -> int | None:
        """Return the required size of a sequence's next chunk, or None if any size will do.

        Args:
            begin: The number of tokens already processed.
            prompt: The length of the request's prompt.
            length: The length of the sequence, including generated tokens.
        """
        return None

    @abstractmethod
    def batch(self, job: Job) -> Batch:
        """Create a `Batch` that runs forward passes within ``job``."""

    @abstractmethod
    def serve(self, layer: int, experts: Sequence[Expert], rows: Sequence[Sequence[int]], hidden: Tensor) -> Tensor:
        """Compute experts for a peer. Call this on the compute thread.

        Args:
            layer: Index among the MoE layers.
            experts: The experts' weights, each listed once.
            rows: For each expert, the rows of ``hidden`` that it computes.
            hidden: ``[U, H]`` in the model's dtype.

        Returns:
            ``[sum of rows, H]`` in the same dtype, the experts' outputs concatenated.
        """
