"""The client through which the engine has peers compute single experts and layer ranges.

*Single experts* (`Client.compute`, expert parallelism): for one layer of one step, the missing experts are assigned to
holders so that the slowest holder finishes as early as possible. All messages are sent before any answer is awaited. If
a peer is dead, silent or busy, or no longer holds the expert, another holder is asked. If an expert has no holder at
the moment, the call waits for this node or another to load it. When the request's time budget runs out, the call fails
with an error that names the expert.

*Layer ranges* (`Client.run_pipeline`, pipeline parallelism): a call goes to the first node of a pipeline, which passes
it to the next, and the last node replies. The call fails when one of the nodes dies, when this node's connection to one
breaks, or when none reports progress on it (`meshmoe.sharing.remote.progress`). A slow node alone does not fail it.
After a failure the node is avoided for a while, and the sequences are prefilled again on another route.

Ordinary decode steps bypass this module; see `meshmoe.sharing.remote.direct`. Results never depend on which node
computed them.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from time import perf_counter

import numpy as np
import torch
import trio
from torch import Tensor

from meshmoe.core.errors import ExpertUnavailableError, PeerError, WireError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import (
    Drafted,
    DraftRequest,
    LayerCall,
    PassRows,
    Pipeline,
    PipelineError,
    RangeOutput,
)
from meshmoe.engine.routing.health import RouteHealth
from meshmoe.engine.routing.table import RouteTable
from meshmoe.network.transfers.calls import (
    REPLY_HEADER_BYTES,
    CallLatency,
    CallTable,
    CallTimeouts,
    Home,
    MeshKnowledge,
    PendingCall,
    Question,
    is_finite,
    is_of,
    pack_tensor,
    plan_calls,
    read_outputs,
    row_bytes,
    split_call,
    unpack_tensor,
)
from meshmoe.network.transfers.peer_times import PeerTimes, SpotChecks
from meshmoe.sharing.remote.drafts import ask_for_drafts
from meshmoe.sharing.remote.progress import ProgressWatch
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import (
    CallCancel,
    CallFailed,
    DraftReply,
    ExpertCall,
    ExpertMoved,
    ExpertReply,
    ExpertRows,
    PipelineCall,
    PipelineFailed,
    PipelineProgress,
    PipelineReply,
)
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

_PIPELINE_BUDGET_S = 600.0
"""The hard deadline of a pipeline call, which applies even while its nodes keep reporting progress."""


@dataclass(slots=True)
class _Search:
    """The state of one layer's expert call: the experts that are still missing, and the peers that have failed."""

    waiting: dict[int, list[int]]
    outputs: dict[int, Tensor] = field(default_factory=dict)
    avoid: dict[int, set[NodeId]] = field(default_factory=dict)
    hinted: dict[int, set[NodeId]] = field(default_factory=dict)
    last_problem: str = ""


@dataclass(slots=True)
class _OwnRouting:
    """Stands in for the backend of a client that serves no engine yet."""

    routes: RouteTable = field(default_factory=RouteTable)
    health: RouteHealth = field(default_factory=RouteHealth)


class Client:
    """Calls peers for experts and layer ranges. The expert methods need the trio thread; the pipeline methods do not.

    Attributes:
        checks: Spot checks on a sample of the answers; None if they are off.
        pipeline_calls: Counts of pipeline calls that were sent, answered, failed and relayed.
        times: The peers' measured response times, and which peers are being avoided.
        on_lacking: Receives the experts for which a call has no holder left to ask, so that this node can load them.
        before_call: Receives the experts of each call, and may delay it. That time does not count as a stall.
        on_slow_link: Receives, on any thread, a peer whose link may have become slower than it was measured.
    """

    def __init__(
        self,
        messenger: Messenger,
        calls: CallTable,
        mesh: MeshKnowledge,
        patience: CallTimeouts | None = None,
        *,
        home: Home | None = None,
        model: LoadedModel | None = None,
        checks: SpotChecks | None = None,
    ) -> None:
        """Create a client and register its message handlers.

        ``home`` is None if this node has no experts of its own. Pipelines need ``model``.
        """
        self._messenger = messenger
        self._calls = calls
        self._mesh = mesh
        self.patience = patience or CallTimeouts()
        self.times = PeerTimes()
        self.latency = CallLatency()
        self._home = home
        self._model = model
        self.checks = checks
        self.on_lacking: Callable[[list[ExpertId]], None] | None = None
        self.before_call: Callable[[list[ExpertId]], Awaitable[None]] | None = None
        self.on_slow_link: Callable[[NodeId], None] = lambda _peer: None
        self.calls_by_peer: Counter[NodeId] = Counter()
        self.pipeline_calls: Counter[str] = Counter()
        self._routing: Backend | _OwnRouting = _OwnRouting()
        self._clock = trio.lowlevel.current_clock()
        self._watch = ProgressWatch(calls, mesh.call_time_s, lambda peer: self.on_slow_link(peer))
        self._abandoned: deque[int] = deque(maxlen=64)
        """The latest pipeline calls that were abandoned, as after a wrong draft. Their replies are no fault."""
        self._retrying: dict[int, tuple[int, _Search, float]] = {}
        for answer in (ExpertReply, ExpertMoved, CallFailed, PipelineReply, PipelineFailed, DraftReply):
            messenger.on(answer, self._settle, anywhere=True)
        messenger.on(PipelineProgress, self._on_progress)

    def _on_progress(self, parcel: Parcel, decoded: Decoded[PipelineProgress]) -> None:
        self._watch.reported(parcel.sender, decoded.message.calls)

    def _settle(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        """On any thread."""
        message = decoded.message
        assert isinstance(message, ExpertReply | ExpertMoved | CallFailed | PipelineReply | PipelineFailed | DraftReply)
        if isinstance(message, PipelineReply):
            self._watch.replied(parcel.sender, message.id, message.held_us / 1e6)
        if not self._calls.settle(message.id, parcel.sender, decoded) and message.id not in self._abandoned.copy():
            self._messenger.on_trio(self._messenger.faults.update, ["late_replies"])

    # -- single experts ----------------------------------------------------------------------------------------------

    async def compute(self, call: LayerCall) -> dict[int, Tensor]:
        """Compute every expert of ``call`` somewhere in the mesh.

        Returns:
            For each expert ``[its rows, H]`` in the dtype of ``call.hidden``.

        Raises:
            ExpertUnavailableError: No node computed an expert in time; the message names it.
        """
        if self.before_call is not None:
            await self.before_call([ExpertId(call.layer, index) for index in call.rows])
        parts = split_call(call)
        if len(parts) == 1:
            return await self._compute_part(call)
        pieces = defaultdict[int, list[Tensor]](list)
        for part in parts:
            for expert, output in (await self._compute_part(part)).items():
                pieces[expert].append(output)
        return {expert: own[0] if len(own) == 1 else torch.cat(own) for expert, own in pieces.items()}

    async def _compute_part(self, call: LayerCall) -> dict[int, Tensor]:
        """Do the work of `compute` for a call that fits in a message."""
        search = _Search(waiting=dict(call.rows))
        began_s = trio.current_time()
        await self._attempt(call, search)
        if not search.waiting:
            return search.outputs
        stats = call.stats
        stalled_s = stats.stalled_s
        left_s = self.patience.total_s - stalled_s - (trio.current_time() - began_s)
        self._retrying[id(search)] = call.layer, search, began_s
        try:
            with trio.move_on_after(max(0.0, left_s)):
                while search.waiting:
                    stats.retries += 1
                    await self._attempt(call, search)
        finally:
            del self._retrying[id(search)]
        stats.stalled_s = max(stats.stalled_s, stalled_s + trio.current_time() - began_s)  # parts stall together
        if not search.waiting:
            return search.outputs
        names = ", ".join(str(ExpertId(call.layer, index)) for index in search.waiting)
        problem = f" (last: {search.last_problem})" if search.last_problem else ""
        raise ExpertUnavailableError(
            f"no reachable node computed expert {names}: this request has waited {stats.stalled_s:.0f} s in all for "
            f"experts{problem}; see `meshmoe status` for what the mesh is missing"
        )

    def retrying(self) -> list[tuple[str, float]]:
        """Describe each expert call that is being retried, with the ``trio.current_time()`` at which it began."""
        found = []
        for layer, search, began_s in self._retrying.values():
            names = ", ".join(str(ExpertId(layer, index)) for index in search.waiting)
            found.append((f"a holder of expert {names} ({search.last_problem})", began_s))
        return found

    async def _attempt(self, call: LayerCall, search: _Search) -> None:
        """Make one attempt: request every missing expert that has a holder, all at once."""
        home = self._home
        arrived = {e: rows for e, rows in search.waiting.items() if home and home.has(ExpertId(call.layer, e))}
        if home is not None and arrived:  # loaded here since the step began
            search.outputs.update(await home.compute(call._replace(rows=arrived)))
            for expert in arrived:
                del search.waiting[expert]
        holders = {expert: self._candidates(call.layer, expert, search) for expert in search.waiting}
        askable = {expert: candidates for expert, candidates in holders.items() if candidates}
        if not askable:
            if search.waiting:
                await self._await_change(call, search)
            return
        counts = {expert: len(call.rows[expert]) for expert in askable}
        size_bytes = call.parts * row_bytes(call.hidden)
        planned = plan_calls(
            call.layer, counts, size_bytes, askable, self._mesh, self.times, self.patience, decode=call.decode
        )
        await self._ask_all(call, search, *planned)

    def _candidates(self, layer: int, expert: int, search: _Search) -> list[NodeId]:
        known = [*self._mesh.holders(ExpertId(layer, expert)), *search.hinted.get(expert, ())]
        avoid = search.avoid.get(expert, set())
        now_s = trio.current_time()
        candidates = sorted({peer for peer in known if peer not in avoid})
        trusted = [peer for peer in candidates if not self.times.distrusted(peer, now_s)]
        return trusted or candidates

    async def _await_change(self, call: LayerCall, search: _Search) -> None:
        """No holder is left to try: wait briefly or until the mesh changes, then allow all peers again."""
        gone = [expert for index in search.waiting if self._mesh.is_lost(expert := ExpertId(call.layer, index))]
        if gone:
            names = ", ".join(map(str, gone))
            raise ExpertUnavailableError(f"expert {names} is lost: no node of the mesh holds it or has it on disk")
        if self.on_lacking is not None:
            self.on_lacking([ExpertId(call.layer, index) for index in search.waiting])
        if not search.last_problem:
            search.last_problem = "no node holds it"
        with trio.move_on_after(self.patience.backoff_s if any(search.avoid.values()) else 1.0):
            await self._mesh.wait_changed()
        search.avoid.clear()

    async def _ask_all(
        self, call: LayerCall, search: _Search, chosen: dict[NodeId, list[int]], budget_s: float
    ) -> None:
        pending: list[tuple[PendingCall, list[int]]] = []
        only = [peer for peer, experts in chosen.items() if not self._has_other_holders(call.layer, experts)]
        budget_s *= max(map(self.times.patience, only), default=1.0)
        try:
            for peer, experts in chosen.items():
                asked = self._ask(peer, experts, call, search, budget_s)
                if asked is not None:
                    pending.append((asked, experts))
            began_s = trio.current_time()
            for asked, experts in pending:
                await self._collect(asked, experts, call, search, began_s + budget_s)
                if asked.peer in only:
                    self.times.waited(asked.peer, (trio.current_time() - began_s) / budget_s)
        except trio.Cancelled:
            for asked, _ in pending:
                self._messenger.try_post(asked.peer, Lane.DATA, CallCancel(id=asked.id))
            raise
        finally:
            for asked, _ in pending:
                self._calls.end(asked.id)

    def _has_other_holders(self, layer: int, experts: Sequence[int]) -> bool:
        return all(len(self._mesh.holders(ExpertId(layer, expert))) > 1 for expert in experts)

    def _ask(
        self, peer: NodeId, experts: list[int], call: LayerCall, search: _Search, budget_s: float
    ) -> PendingCall | None:
        asked = self._calls.open(peer)
        message, frame = self._calls.message(asked.id, call, experts, budget_s)
        try:
            call.stats.sent_bytes += self._messenger.post(peer, Lane.DATA, message, tensor=frame)
        except PeerError as error:
            self._calls.end(asked.id)
            _disappointed(search, peer, experts, str(error))
            return None
        return asked

    async def _collect(
        self, asked: PendingCall, experts: list[int], call: LayerCall, search: _Search, deadline: float
    ) -> None:
        problem = f"{asked.peer} did not answer in time"
        with trio.move_on_at(deadline) as scope:
            problem = await self._use(asked, experts, call, search)
        if scope.cancelled_caught:
            self._messenger.faults["call_timeouts"] += 1
            self.times.missed(asked.peer, trio.current_time())
            if not call.decode:
                self.on_slow_link(asked.peer)
            self._messenger.try_post(asked.peer, Lane.DATA, CallCancel(id=asked.id))
        if problem:
            logger.info("expert call to %s: %s", asked.peer, problem)
            _disappointed(search, asked.peer, experts, problem)

    async def _use(self, asked: PendingCall, experts: list[int], call: LayerCall, search: _Search) -> str:
        """Wait for a call's answer and apply it. Returns a description of the problem, or an empty string."""
        try:
            decoded = await asked.answer()
            if call.decode:
                self.times.answered(asked.peer, asked.answered_s - asked.sent_s)
                self.latency.note(asked.answered_s - asked.sent_s, asked.answered_s)
            return self._take(decoded, asked.peer, experts, call, search)
        except PeerError as error:
            return str(error)

    def _take(
        self, decoded: Decoded[Message], peer: NodeId, experts: list[int], call: LayerCall, search: _Search
    ) -> str:
        """Apply an answer. Returns a description of the problem, or an empty string."""
        message = decoded.message
        if isinstance(message, CallFailed):
            return f"{peer} answered {message.reason}{': ' + message.text if message.text else ''}"
        if isinstance(message, ExpertMoved):
            for index, holder in message.lacking:
                if holder is not None and index in search.waiting:
                    search.hinted.setdefault(index, set()).add(NodeId(holder))
            return f"{peer} no longer holds {', '.join(f'{call.layer}/{index}' for index, _ in message.lacking[:4])}"
        counts = [len(search.waiting[e]) for e in experts]
        try:
            parts = read_outputs(decoded, peer, counts, call.hidden)
        except WireError as error:
            self._messenger.blame(peer, "bad_reply", error)
            raise
        call.stats.received_bytes += sum(part.nbytes for part in parts) + REPLY_HEADER_BYTES
        for expert, part in zip(experts, parts, strict=True):
            search.outputs[expert] = part
            if self.checks is not None:
                name = ExpertId(call.layer, expert)
                rows = call.hidden[search.waiting[expert]]
                others = [other for other in self._mesh.holders(name) if other != peer]
                self.checks.maybe(self.recompute, name, rows, part, peer, others)
            del search.waiting[expert]
        self.calls_by_peer[peer] += sum(counts)
        return ""

    async def recompute(self, peer: NodeId, expert: ExpertId, rows: Tensor) -> Tensor:
        """Ask one peer for one expert's outputs; the caller bounds the wait.

        Raises:
            PeerError: It does not compute them.
        """
        asked = self._calls.open(peer)
        try:
            wanted = [ExpertRows(expert.index)]
            basis = self._calls.basis
            message = ExpertCall(id=asked.id, layer=expert.layer, experts=wanted, budget_ms=10_000, basis=basis)
            self._messenger.post(peer, Lane.DATA, message, tensor=pack_tensor(rows.contiguous()))
            decoded = await asked.answer()
            if decoded.tensor is None:
                raise PeerError(f"{peer} computed nothing")
            return unpack_tensor(decoded.tensor)
        finally:
            self._calls.end(asked.id)

    # -- layer ranges ------------------------------------------------------------------------------------------------

    def share_routes(self, backend: Backend) -> None:
        """See `SharesRoutes.share_routes`."""
        self._routing = backend

    @property
    def pipelines(self) -> Sequence[Pipeline]:
        """The engine's usual route."""
        return self._routing.routes.usual

    def run_pipeline(
        self,
        pipeline: Pipeline,
        rows: PassRows,
        hidden: Tensor | None,
        done: Callable[[RangeOutput | Exception], None],
    ) -> Callable[[], bool]:
        """See `RemoteLayers.run_pipeline`."""
        nodes = [layers.node for layers in pipeline]
        now_s = self._clock.current_time()
        answered = partial(self._answered, pipeline, rows, done)
        what = f"layers {pipeline[0].begin}-{pipeline[-1].end - 1}"
        number = self._calls.begin(Question(nodes, now_s + _PIPELINE_BUDGET_S, answered, what, now_s))
        self._watch.watch(number, nodes, self._size_bytes(rows))
        message = PipelineCall(
            id=number,
            home=self._mesh.node,
            ranges=list(pipeline),
            sequences=list(rows.sequences),
            tokens=list(rows.tokens),
            budget_ms=int(1000 * _PIPELINE_BUDGET_S),
            decode=rows.decode,
            wanted=list(rows.wanted),
            basis=self._calls.basis,
            sampled=tuple(rows.sampled),
            sampling=rows.sampling,
        )
        tensor = None if hidden is None else pack_tensor(hidden)

        def later() -> None:
            try:
                self._messenger.post(nodes[0], Lane.DATA, message, b"", tensor=tensor)
            except PeerError as error:
                self._calls.settle(number, nodes[0], error)

        try:
            self._messenger.post_in_order(nodes[0], message, b"", tensor=tensor, later=later)
            self.pipeline_calls["sent"] += 1
        except WireError as error:  # too many sequences for one message
            self._calls.settle(number, nodes[0], PeerError(str(error)))
        return partial(self._abandon, number)

    def draft(self, request: DraftRequest, done: Callable[[Drafted], None]) -> Callable[[], bool]:
        """See `RemoteLayers.draft`."""
        assert self._model is not None
        vocabulary = self._model.sizes.vocabulary
        now_s = self._clock.current_time()
        return ask_for_drafts(self._messenger, self._calls, request, done, vocabulary=vocabulary, now_s=now_s)

    def _abandon(self, number: int) -> bool:
        self._abandoned.append(number)
        return self._calls.end(number)

    def _size_bytes(self, rows: PassRows) -> int:
        """Return the most that a step sends over one link."""
        assert self._model is not None
        return rows.size * self._model.sizes.hidden * self._model.sizes.dtype.itemsize

    def _answered(
        self,
        pipeline: Pipeline,
        rows: PassRows,
        done: Callable[[RangeOutput | Exception], None],
        peer: NodeId,
        outcome: Decoded[Message] | PeerError,
    ) -> None:
        """On any thread."""
        try:
            if isinstance(outcome, PeerError):
                raise outcome
            found = self._read_reply(pipeline, rows, outcome, peer)
        except PeerError as error:
            if isinstance(error, WireError):
                self._messenger.on_trio(self._messenger.blame, peer, "bad_reply", error)
            self.leave_out(peer)
            return done(PipelineError(str(error)))
        except Exception as error:  # a refusal, or no memory is left for it
            return done(error)
        self.pipeline_calls["answered"] += 1
        assert self._model is not None
        at = 0
        moe = self._model.sizes.moe
        for layers in pipeline:
            end = at + sum(one >= 0 for one in moe[layers.begin : layers.end])
            self.calls_by_peer[layers.node] += int(np.count_nonzero(found.chosen[at:end] >= 0))
            at = end
        return done(found)

    def _read_reply(self, pipeline: Pipeline, rows: PassRows, decoded: Decoded[Message], peer: NodeId) -> RangeOutput:
        """Validate a pipeline's reply and return its output. Raises `PipelineError` or `WireError`."""
        assert self._model is not None
        message = decoded.message
        tensor = decoded.tensor
        sizes = self._model.sizes
        if isinstance(message, PipelineFailed):
            self.pipeline_calls["failed"] += 1
            forgotten = message.reason == "forgotten"
            if not forgotten:
                self.leave_out(peer)
            raise PipelineError(f"{peer}: {message.reason}", forgotten=forgotten)
        layers = sum(at >= 0 for at in sizes.moe[pipeline[0].begin : pipeline[-1].end])
        count = rows.size
        data = decoded.payload[0] if len(decoded.payload) == 1 else b""
        if len(data) != 2 * layers * count * sizes.top_k:
            raise WireError(f"{pipeline[-1].node} sent a routing table of the wrong size")
        chosen = np.frombuffer(data, np.int16).reshape(layers, count, sizes.top_k)
        if chosen.size and not -1 <= chosen.min() <= chosen.max() < max(
            layer.n_experts for layer in self._model.layers
        ):
            raise WireError(f"{pipeline[-1].node} sent an expert index that is out of range")
        if not isinstance(message, PipelineReply):
            raise WireError(f"{peer} sent a reply of the wrong kind")
        tokens = message.tokens
        native = self._model.native
        if len(tokens) != len(rows.sampled) or (native is not None and max(tokens, default=0) >= native.logits):
            raise WireError(f"{pipeline[-1].node} sent tokens that do not match the call")
        if min(tokens, default=0) < 0:  # Another route may succeed, so the request must not see this.
            raise WireError(f"{pipeline[-1].node} could not sample: its logits are not finite, or it has no memory")
        computed_s = [own_us / 1e6 for own_us in message.computed_us if len(message.computed_us) == len(pipeline)]
        if tensor is None and not rows.wanted:
            nothing = torch.empty(0, sizes.hidden, dtype=sizes.dtype)
            return RangeOutput(nothing, chosen, tokens=tokens, computed_s=computed_s)
        if tensor is None or (tensor.header.rows, tensor.header.columns) != (len(rows.wanted), sizes.hidden):
            raise WireError(f"{pipeline[-1].node} sent hidden states of the wrong shape")
        if not is_of(tensor.header, sizes.dtype):
            raise WireError(f"{pipeline[-1].node} sent hidden states of the wrong dtype")
        found = unpack_tensor(tensor)
        if not is_finite(found):
            raise WireError(f"{pipeline[-1].node} sent NaN or infinite values")
        return RangeOutput(found, chosen, tokens=tokens, computed_s=computed_s)

    def leave_out(self, peer: NodeId) -> None:
        """Report that a node has not computed its layers, so that pipelines and expert calls avoid it for a while."""
        self.times.missed(peer, self._clock.current_time())
        logger.info("avoiding pipelines through %s for a while", peer)
        self._routing.health.node_failed(peer, perf_counter())

    async def run(self) -> None:
        """Fail calls that are overdue or lost, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch.run)
            await self._calls.expire(self._messenger.on_trio)


def _disappointed(search: _Search, peer: NodeId, experts: list[int], problem: str) -> None:
    search.last_problem = problem
    for expert in experts:
        if expert in search.waiting:
            search.avoid.setdefault(expert, set()).add(peer)
            search.hinted.get(expert, set()).discard(peer)
