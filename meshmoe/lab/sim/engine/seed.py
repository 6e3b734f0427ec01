"""Runs one seed: waves of requests with faults, a quiet period after each, and the comparison with a plain node."""

from __future__ import annotations

import hashlib
import logging
import math
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from random import Random

import msgspec
import trio

from meshmoe.core.errors import CapacityError, ExpertUnavailableError, OverloadedError
from meshmoe.core.ids import NodeId
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import FinishEvent, GenerationEvent, GenerationRequest, GenerationStats, TokenEvent
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.scheduler.layer_server import EXPIRY_CHECK_S
from meshmoe.engine.scheduler.remote_sequences import IDLE_S_MAX
from meshmoe.engine.speculative import OFF
from meshmoe.lab.sim import InvariantError, Outcome
from meshmoe.lab.sim.engine import audit
from meshmoe.lab.sim.engine.faults import Faults, Focus, draw_focus, draw_machines
from meshmoe.lab.sim.engine.models import KINDS, load_kind
from meshmoe.lab.sim.engine.network import Network
from meshmoe.lab.sim.engine.nodes import Machine, Mesh, Node
from meshmoe.lab.sim.engine.sizes import SMALL_CONTEXT_TOKENS, draw_thresholds, with_thresholds
from meshmoe.lab.sim.engine.threads import Simulation
from meshmoe.lab.workload import PlannedRequest, Response, Workload

_HANG_S = 400.0
"""Requests hang if none of them gets a token or ends for this many virtual seconds."""

_READINGS_MAX = 100_000
"""Requests also hang if the compute threads read the clock this often meanwhile, which shows a busy loop sooner."""

_RELEASE_S = 40.0
"""How long after the last request its blocks and call slots must be free everywhere, unless a message was lost."""


@dataclass(slots=True)
class _Exchange:
    """A request and its response so far."""

    number: int
    node: Node
    request: PlannedRequest
    response: Response = field(default_factory=Response)
    has_ended: bool = False
    events: AsyncIterator[GenerationEvent] | None = None

    def __str__(self) -> str:
        sizes = f"{len(self.request.prompt_ids)} + {len(self.response.token_ids)} tokens"
        return f"request {self.number} at {self.node.node} ({sizes})"


def run_seed(seed: int, say: Callable[[str], None] | None = None) -> Outcome:
    """Simulate one mesh. ``say`` gets a line for each event.

    Raises:
        InvariantError: A response differs from a plain node's, a request hangs or fails without a cause, a node logs an
            error, exceeds its memory or sleeps although it has work, or an idle node still holds something.
    """
    run = _Run(seed, say)
    with run.watching_logs(), with_thresholds(run.thresholds), audit.watching_calls(run.counts, run.fail):
        try:
            run.simulation.run(run.main)
        except Exception as error:
            run.fail("an exception: " + "".join(traceback.format_exception(error)))
    if run.problem:
        raise InvariantError(f"{run.kind}: {run.problem}")
    return Outcome(run.kind, run.counts, run.digest.hexdigest()[:16], {})


class _Run(logging.Handler):
    """One seed. It also receives the product's log, in which an error is a failure."""

    def __init__(self, seed: int, say: Callable[[str], None] | None) -> None:
        super().__init__()
        self.simulation = Simulation(seed)
        self.problem = ""
        self.counts = Counter[str]()
        self.digest = hashlib.sha256()
        self._seed = seed
        self._rng = Random(seed)
        self.kind = self._rng.choices(list(KINDS), [kind.share for kind in KINDS.values()])[0]
        self._model = load_kind(self.kind)
        self._focus = draw_focus(self._rng, self._model)
        self.thresholds = draw_thresholds(self._rng)
        self._output = say
        self._exchanges: list[_Exchange] = []
        self._events = 0
        self._scope = trio.CancelScope()

    def fail(self, problem: str) -> None:
        """Record the first problem, and end the run."""
        if not self.problem:
            self.problem = f"at {self.simulation.clock.current_time():.3f} s, {problem}"
            self._scope.cancel()

    @contextmanager
    def watching_logs(self) -> Iterator[None]:
        """Receive the product's log for the duration of the block."""
        logger = logging.getLogger("meshmoe")
        level = logger.level
        logger.addHandler(self)
        logger.setLevel(logging.WARNING if self._output is None else logging.INFO)
        try:
            yield
        finally:
            logger.removeHandler(self)
            logger.setLevel(level)

    def emit(self, record: logging.LogRecord) -> None:
        """Fail on an error in the log, and on a warning, which accuses a peer of a bad message."""
        self._say(self.format(record))
        if record.levelno >= logging.WARNING:
            self.fail(f"a node logged: {self.format(record)}")

    def _say(self, line: str) -> None:
        if self._output is not None:
            self._output(f"{self.simulation.clock.current_time():10.4f}  {line}")

    async def main(self) -> None:
        """Run the mesh, then the plain node."""
        rng = self._rng
        network = Network(rng, 10 ** rng.uniform(-4, -2), 10 ** rng.uniform(6, 8.5))
        mesh = Mesh(self.simulation, network, self._model, rng)
        mesh.counts = self.counts
        mesh.fail = self.fail
        mesh.audit_chance = rng.choice((0.0, 0.1, 0.5))  # A needless wake-up could hide another fault.
        mesh.publishes_budgets = self._seed % 3 == 1
        self._say(f"{self._focus.name}, {self.thresholds}")
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(network.run)
                for machine in draw_machines(rng, self._model, self._focus):
                    await nursery.start(Node(mesh, machine).run)
                    self._describe(mesh.members[machine.name])
                await self._serve(mesh, Faults(mesh, rng, self._focus, nursery, self._say))
                self._count_work(mesh)
                nursery.cancel_scope.cancel()
            await self._compare()

    def _count_work(self, mesh: Mesh) -> None:
        self.counts["copied KV bytes"] = sum(node.kv_counts["received_bytes"] for node in mesh.members.values())
        self.counts["pipeline calls"] = sum(node.client.pipeline_calls["sent"] for node in mesh.members.values())

    def _describe(self, node: Node) -> None:
        backend = node.engine.backend
        drafters = [name for name in ("mtp", "draft_model") if getattr(backend, name) is not None]
        self._say(
            f"{node.node}: {self.kind}, {backend.blocks.capacity} blocks, {len(node.pool.experts())} experts, "
            f"{1000 * node.machine.layer_s:.1f} ms per layer, drafts {backend.drafts.kind} {' '.join(drafters)}"
        )

    async def _serve(self, mesh: Mesh, faults: Faults) -> None:
        rng = self._rng
        plain = self._model.plain
        output_tokens = 8 if plain.native is None else rng.choice((8, 16, 32))
        workload = Workload(rng, lambda text: plain.tokenizer.encode(text, add_special_tokens=False), output_tokens)
        for node in mesh.members.values():
            faults.reroute(node)
        step_s = len(plain.sizes.moe) * (mesh.members[NodeId("a")].machine.layer_s + mesh.network.latency_s)
        for _ in range(rng.randint(1, 2) + (self._focus is Focus.DRAFTS)):
            spread_s = step_s * rng.choice((0, 3, 30))
            async with trio.open_nursery() as background:
                background.start_soon(faults.run, step_s * rng.choice((3, 10, 30)))
                background.start_soon(self._watch_progress)
                async with trio.open_nursery() as clients:
                    for name in self._draw_homes(list(mesh.members)):
                        clients.start_soon(self._client, mesh, workload, name, rng.random() * spread_s)
                background.cancel_scope.cancel()
            await self._check_released(mesh)

    def _draw_homes(self, names: list[NodeId]) -> list[NodeId]:
        """Return the node of each request of a wave."""
        rng = self._rng
        if self._focus is Focus.DRAFTS:
            return [rng.choice(names)]
        if self._focus is Focus.SHARED_STAGE:
            return [*names, rng.choice(names)]
        if self._focus in (Focus.CONVERSATIONS, Focus.FAILOVER, Focus.PREFILL_ROUTE):
            return rng.choices(names, k=rng.randint(1, 3))
        some = rng.choices(names, k=rng.randint(1, 3))  # Requests on one node compete for its cache.
        return rng.choices(some, k=rng.choice((1, 2, 2, 3, 4, 6)))

    async def _client(self, mesh: Mesh, workload: Workload, name: NodeId, delay_s: float) -> None:
        """Send one request, or several turns of a conversation."""
        rng = self._rng
        await trio.sleep(delay_s)
        exchange = None
        for _ in range(rng.randint(2, 4) if self._focus is Focus.CONVERSATIONS else rng.choice((1, 1, 2))):
            node = mesh.members.get(name)
            if node is None or node.life.cancel_called:
                return
            backend = node.engine.backend
            room_tokens = backend.tokens_max if mesh.publishes_budgets else backend.blocks.tokens_max()
            room_tokens = min(room_tokens, node.engine.model.context_length)
            if self.thresholds and not backend.blocks.layout.windows.layers:  # The kernels' chunks cannot be scaled.
                room_tokens = min(room_tokens, SMALL_CONTEXT_TOKENS)
            if exchange is None:
                request = workload.draw(room_tokens, is_long=self._focus in (Focus.FAILOVER, Focus.PREFILL_ROUTE))
            else:
                request = workload.follow_up(exchange.request, exchange.response, room_tokens)
            if self._seed % 3 == 1:  # Log probabilities show smaller faults, but only without them does a pass sample.
                request = replace(request, sampling=msgspec.structs.replace(request.sampling, logprobs=None))
            exchange = _Exchange(len(self._exchanges), node, request)
            await self._send(exchange)
            workload.answered(request, exchange.response)
            name = rng.choice((name, rng.choice(list(mesh.members))))

    async def _send(self, exchange: _Exchange) -> None:
        node = exchange.node
        request = exchange.request
        self._exchanges.append(exchange)
        self._say(f"{exchange} begins: {_described(request)}")
        began_s = trio.current_time()
        try:
            with trio.move_on_after(request.cancel_after_s or math.inf):
                await self._read(exchange)
        except Exception as error:
            self._say(f"{exchange} fails: {error!r}")
            if isinstance(error, OverloadedError):  # A failed scheduler also ends requests that arrive just after.
                was_hit = node.scheduler_failed_s > began_s - 1.0
            elif isinstance(error, CapacityError):
                self.counts["requests without room"] += 1
                tokens = len(request.prompt_ids) + len(exchange.response.token_ids)
                was_hit = tokens >= node.engine.backend.blocks.tokens_max()
            else:
                was_hit = isinstance(error, MemoryError | ExpertUnavailableError) and exchange.events in node.doomed
            if not was_hit and not node.life.cancel_called:
                self.fail(f"{exchange} has failed: " + "".join(traceback.format_exception(error)))
        exchange.has_ended = True
        self._events += 1
        self._say(f"{exchange} ends: {exchange.response.finish_reason}")

    async def _read(self, exchange: _Exchange) -> None:
        request = exchange.request
        response = exchange.response
        asked = GenerationRequest(prompt_ids=request.prompt_ids, sampling=request.sampling)
        async with exchange.node.engine.generate(asked) as events:
            exchange.events = events
            async for event in events:
                self._events += 1
                if isinstance(event, FinishEvent):
                    self._count(event.stats)
                if isinstance(event, TokenEvent | FinishEvent):
                    _add(response, event)
                self.digest.update(repr((trio.current_time(), exchange.number, response.token_ids[-1:])).encode())
                if len(response.token_ids) == request.cancel_after_tokens:
                    return
                if len(response.token_ids) == 1 and request.pause_s:
                    await trio.sleep(request.pause_s)
        if response.finish_reason is None:
            self.fail(f"{exchange} has ended without a reason or an error")

    def _count(self, stats: GenerationStats) -> None:
        self.counts["finished requests"] += 1
        self.counts["prefix hits"] += stats.shared_tokens > 0
        self.counts["cached tokens"] += stats.shared_tokens
        self.counts["recomputed tokens"] += stats.recomputed_tokens
        self.counts["accepted drafts"] += stats.accepted_tokens
        self.counts["rejected drafts"] += stats.drafted_tokens - stats.accepted_tokens
        self.counts["retries"] += stats.retries

    async def _watch_progress(self) -> None:
        """Fail if requests stop getting tokens. This only looks, because a new request would hide a lost wake-up."""
        while True:
            events = self._events
            since_s = trio.current_time()
            readings = self.simulation.readings
            while self._events == events:
                if trio.current_time() > since_s + _HANG_S or self.simulation.readings > readings + _READINGS_MAX:
                    waiting = ", ".join(str(one) for one in self._exchanges if not one.has_ended)
                    self.fail(f"no progress since {since_s:.3f} s for {waiting}")
                await trio.sleep(1.0)

    async def _check_released(self, mesh: Mesh) -> None:
        """Wait until no node holds anything. Only a release that was lost may be left to the timeout."""
        leftovers = await _wait_for_release(mesh, _RELEASE_S)
        for _ in range(2):  # On a slow node, an abandoned step may end only after the first jump.
            if leftovers and mesh.network.has_lost:
                self.simulation.clock.jump(IDLE_S_MAX)
                leftovers = await _wait_for_release(mesh, 2 * EXPIRY_CHECK_S)
        if leftovers:
            self.fail(f"with no request running, {leftovers}")

    async def _compare(self) -> None:
        """Repeat every request on a node that has all experts, and neither drafts nor shares a prefix."""
        plain = self._model.plain
        limits = EngineLimits(drafts=OFF, kv_cache_bytes=2 * plain.cache.bytes_for(4096), stop_timeout_s=math.inf)
        mesh = Mesh(self.simulation, Network(self._rng, 0.0, math.inf), self._model, self._rng)
        node = Node(mesh, Machine(NodeId("plain"), plain, limits, plain.experts, 1e-6, 0.0))
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            for exchange in self._exchanges:
                if exchange.response.token_ids or exchange.response.finish_reason:
                    self.counts["compared tokens"] += len(exchange.response.token_ids)
                    if difference := exchange.response.difference(await _plain_response(node.engine, exchange)):
                        self.fail(f"{exchange} differs from a plain node's: {difference}")
            node.life.cancel()


async def _wait_for_release(mesh: Mesh, limit_s: float) -> str:
    """Wait until the nodes hold nothing. Returns a description of what they still hold after ``limit_s``."""
    deadline_s = trio.current_time() + limit_s
    wait_s = 0.1
    while True:
        await trio.sleep(wait_s)
        wait_s *= 1.5
        running = [node for node in mesh.members.values() if not node.life.cancel_called]
        held = [
            f"{node.node} has {count} {name}"
            for node in running
            for name, count in audit.leftovers(node.engine, node.client, node.server).items()
        ]
        if not held or trio.current_time() > deadline_s:
            return " and ".join(held)


async def _plain_response(engine: Engine, exchange: _Exchange) -> Response:
    sampling = msgspec.structs.replace(exchange.request.sampling, drafts=OFF)
    asked = GenerationRequest(prompt_ids=exchange.request.prompt_ids, sampling=sampling, cache_salt=str(exchange))
    right = Response()
    async with engine.generate(asked) as events:
        async for event in events:
            if isinstance(event, TokenEvent | FinishEvent):
                _add(right, event)
            if len(right.token_ids) > len(exchange.response.token_ids):
                break
    return right


def _add(response: Response, event: TokenEvent | FinishEvent) -> None:
    response.text += event.text
    if isinstance(event, FinishEvent):
        response.finish_reason = event.reason
    else:
        response.token_ids.append(event.token_id)
        response.logprobs.append(event.logprob)


def _described(request: PlannedRequest) -> str:
    options = msgspec.structs.asdict(request.sampling)
    defaults = msgspec.structs.asdict(type(request.sampling)())
    chosen = {name: value for name, value in options.items() if value != defaults[name]}
    return f"{chosen}, cancel after {request.cancel_after_tokens} tokens or {request.cancel_after_s} s"
