"""The fast path for decode steps: calls go from the compute thread straight to the network and back.

A token waits for each of these calls, and trio's loop or torch's dispatcher would add more latency than the network. So
the C library builds the call from the batch's workspace, computes it on the peer, and writes the answer into the
workspace (`meshmoe.engine.backends.native.relay`). This module only decides which peer to ask and how long to wait. In
any unusual case, from an expert without a holder to a late peer, it gives up, and the batch falls back to
`meshmoe.sharing.remote.client.Client`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING

import trio

from meshmoe.core.errors import PeerError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.backends.native.relay import NODES_MAX, RELAY_ROWS_MAX, Relay, RelayAnswer, pack_hops
from meshmoe.engine.backends.peer_calls import PeerCalls
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, SNAPSHOT_TOKENS
from meshmoe.engine.remote_interface import PassRows, Pipeline, PipelineError
from meshmoe.engine.runtime.job import Call
from meshmoe.native.library import TAKEN_BACK
from meshmoe.network.transfers.calls import CallTable, LateError, MeshKnowledge, PeerGoneError, Question, plan_calls
from meshmoe.network.transfers.peer_times import PeerTimes
from meshmoe.transport.messenger import Messenger

if TYPE_CHECKING:
    from meshmoe.sharing.remote.client import Client

STEP_BUDGET_S = 5.0
"""The longest timeout per row of a pipeline step, and the one used until the pipeline has been timed."""

_BATCH_BUDGET_S = 10.0
"""Longest wait for a relayed step, however many rows it has. The step is then repeated through Python, where nodes
report their progress."""

_PAUSE_STEPS_MIN = 32
_PAUSE_STEPS_MAX = 1024
"""After a relayed step fails, this many steps go through Python before the relay is tried again."""

_PAUSE_STEPS_REPORTED = 512
_REPORTED_S = 600.0
"""The status names a pipeline that has been used so recently, during a pause of this length: the third in a row."""

_KEPT_MAX = 1024
"""Maximum number of pipelines to remember, and of sequences per pipeline."""

type Outcome = tuple[NodeId, RelayAnswer | PeerError]
"""An answer and its sender, or an error and the node that caused it."""


class Chain:
    """The home node's state for one pipeline. It predicts refusals, because a refused step may be computed twice.

    Attributes:
        nodes: The pipeline's nodes, in order.
        hops: The pipeline in wire form.
        times: Measured step times, stored under the name of the first node.
    """

    def __init__(self, pipeline: Pipeline) -> None:
        self.nodes = [layers.node for layers in pipeline]
        self.hops = pack_hops(pipeline)
        self.times = PeerTimes()
        self._pages: dict[int, int] = {}
        """For each sequence, the KV block that the nodes have prepared."""
        self._pause = self._pause_left = 0
        self._by_python_s = 0.0

    @property
    def is_refused(self) -> bool:
        """Whether its recent steps have gone through Python, because relayed ones have failed repeatedly."""
        is_paused = self._pause_left > 0 and self._pause >= _PAUSE_STEPS_REPORTED
        return is_paused and perf_counter() < self._by_python_s + _REPORTED_S

    def takes(self, rows: PassRows) -> bool:
        """Return whether a step can be relayed, that is, whether the nodes can run it without involving Python."""
        if self._pause_left or not rows.may_relay or not rows.decode or rows.size > RELAY_ROWS_MAX:
            return False
        if not {len(rows.wanted), len(rows.sampled)} <= {0, rows.size}:
            return False
        for one in rows.sequences:
            page, at = divmod(one.length, BLOCK_TOKENS)
            end = one.length + one.rows
            if self._pages.get(one.name) != page or not at or at + one.rows > BLOCK_TOKENS:
                return False
            if one.digests or one.rows > TAKEN_BACK or not end % SNAPSHOT_TOKENS:
                return False
        return len(self.nodes) <= NODES_MAX

    def by_python(self, rows: PassRows) -> None:
        """Record a step that goes through Python, which prepares the KV blocks in which its sequences end."""
        if len(self._pages) > _KEPT_MAX:
            self._pages.clear()
        self._pages.update((one.name, (one.length + one.rows) // BLOCK_TOKENS) for one in rows.sequences)
        self._pause_left = max(0, self._pause_left - 1)
        self._by_python_s = perf_counter()

    def answered(self, took_s: float) -> None:
        """Record an answered step."""
        self.times.answered(self.nodes[0], took_s)
        self._pause = max(0, self._pause - 1)

    def failed(self) -> None:
        """Record a refused or late step. Repeated failures, as when a node lacks a hot expert, lengthen the pause."""
        self._pause = self._pause_left = min(_PAUSE_STEPS_MAX, 4 * self._pause + _PAUSE_STEPS_MIN)


class DirectCalls:
    """Implements `meshmoe.engine.backends.peer_calls.DirectCaller` with the C relay. Runs on the compute thread."""

    def __init__(
        self, relay: Relay, client: Client, messenger: Messenger, calls: CallTable, mesh: MeshKnowledge
    ) -> None:
        self._relay = relay
        self._client = client
        self._messenger = messenger
        self._calls = calls
        self._mesh = mesh
        self._clock = trio.lowlevel.current_clock()
        self._chains: dict[Pipeline, Chain] = {}

    def refusing(self, serving: Set[NodeId]) -> list[str]:
        """Return the nodes of the pipelines within ``serving`` for which `Chain.is_refused`. Safe on any thread."""
        chains = [chain for chain in self._chains.copy().values() if chain.is_refused and set(chain.nodes) <= serving]
        return sorted({node for chain in chains for node in chain.nodes})

    def _ask(
        self, nodes: Sequence[NodeId], budget_s: float, send: Callable[[int], int], done: Callable[[Outcome], None]
    ) -> Callable[[], bool]:
        """Register a call and send it with ``send``, as `meshmoe.engine.runtime.job.Job.call` expects."""
        now_s = self._clock.current_time()
        question = Question(nodes, now_s + budget_s, lambda peer, answer: done((peer, answer)), "decode step", now_s)
        number = self._calls.begin(question)
        if not send(number):
            self._calls.settle(number, nodes[0], PeerError(f"the connection to {nodes[0]} is down or full"))
        return partial(self._calls.end, number)

    # -- layer ranges ------------------------------------------------------------------------------------------------

    def layers(self, batch: PeerCalls, pipeline: Pipeline, rows: PassRows) -> Sequence[float] | None:
        """See `DirectCaller.layers`."""
        chain = self._chains.get(pipeline)
        if chain is None:
            if len(self._chains) > _KEPT_MAX:
                self._chains.clear()
            chain = self._chains[pipeline] = Chain(pipeline)
        if chain.takes(rows) and self._relay.reached.issuperset(chain.nodes):
            if (computed_s := self._pass_on(batch, chain, rows)) is not None:
                return computed_s
            chain.failed()
        chain.by_python(rows)
        return None

    def _pass_on(self, batch: PeerCalls, chain: Chain, rows: PassRows) -> Sequence[float] | None:
        relay = self._relay
        client = self._client
        sent_s = perf_counter()
        budget_s = min(_BATCH_BUDGET_S, rows.size * chain.times.deadline_s(chain.nodes[0], STEP_BUDGET_S))
        send = partial(relay.ask_layers, batch.workspace, chain.hops, rows)
        peer, answer = batch.wait(batch.job.call(self._ask, chain.nodes, budget_s, send))
        if isinstance(answer, PeerGoneError):
            client.leave_out(peer)
            raise PipelineError(str(answer))
        if isinstance(answer, LateError):  # the step took at least this long, so allow the next one more time
            chain.times.answered(chain.nodes[0], budget_s)
        if isinstance(answer, PeerError) or answer.content is None:
            return None
        step = relay.take_layers(batch.workspace, chain.hops, rows, answer.content)
        if step is None:
            return None
        chain.answered(answer.arrived_s - sent_s)
        for node, count in zip(chain.nodes, step.pairs, strict=True):
            client.calls_by_peer[node] += count
        for kind in ("sent", "answered", "relayed"):
            client.pipeline_calls[kind] += 1
        return step.computed_s

    # -- single experts ----------------------------------------------------------------------------------------------

    def experts(self, batch: PeerCalls, layer: int, meanwhile: Callable[[], None]) -> bool:
        """See `DirectCaller.experts`."""
        relay = self._relay
        client = self._client
        now_s = self._clock.current_time()
        trusted = {peer for peer in relay.reached if not client.times.distrusted(peer, now_s)}
        # Spot checks look at every answer.
        if not trusted or client.checks is not None or not batch.rows[0].decode or len(batch.rows) > RELAY_ROWS_MAX:
            return False
        counts = relay.lacking(batch.workspace, layer)
        holders = {e: [peer for peer in self._mesh.holders(ExpertId(layer, e)) if peer in trusted] for e in counts}
        if not holders or not all(holders.values()):
            return False
        chosen, budget_s = plan_calls(
            layer, counts, relay.row_bytes, holders, self._mesh, client.times, client.patience, decode=True
        )
        calls = list[Call[Outcome]]()
        sent_s = perf_counter()
        try:
            for peer, experts in chosen.items():
                send = partial(self._send_experts, batch, layer, experts, peer)
                calls.append(batch.job.call(self._ask, [peer], budget_s, send))
            meanwhile()
            for call, experts in zip(calls, chosen.values(), strict=True):
                peer, answer = batch.wait(call, rounds=int(call is calls[0]))
                if not self._take_experts(batch, layer, experts, sent_s, peer, answer):
                    return False
                client.calls_by_peer[peer] += sum(map(counts.__getitem__, experts))
            return True
        finally:
            for call in calls:
                call.abandon()

    def _send_experts(self, batch: PeerCalls, layer: int, experts: list[int], peer: NodeId, number: int) -> int:
        sent_bytes = self._relay.ask_experts(batch.workspace, layer, experts, peer, number)
        batch.rows[0].stats.sent_bytes += sent_bytes
        return sent_bytes

    def _take_experts(
        self,
        batch: PeerCalls,
        layer: int,
        experts: list[int],
        sent_s: float,
        peer: NodeId,
        answer: RelayAnswer | PeerError,
    ) -> bool:
        """Copy an answer's outputs into the workspace, and return whether that succeeded."""
        client = self._client
        now_s = self._clock.current_time()
        if isinstance(answer, LateError):
            self._messenger.on_trio(self._messenger.faults.update, ["call_timeouts"])
            client.times.missed(peer, now_s)
        if isinstance(answer, PeerError) or answer.content is None:
            return False
        computed_s = self._relay.take_experts(batch.workspace, layer, experts, answer.content)
        if computed_s is None:
            self._messenger.on_trio(self._messenger.blame, peer, "bad_reply", "invalid expert outputs")
            return False
        took_s = answer.arrived_s - sent_s
        client.times.answered(peer, took_s)
        client.latency.note(took_s, now_s)
        batch.rows[0].stats.received_bytes += len(answer.content)
        return True
