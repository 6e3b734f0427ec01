"""Checks a node's inner state, for faults that its responses would show only rarely, or only as a delay.

This is the one module of the simulation that reads the product's private attributes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from meshmoe.engine.backends.native.trunk import layer_use
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache import layout
from meshmoe.engine.kvcache import state as recurrent
from meshmoe.engine.kvcache.pages import PageStore
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.engine.routing.choice import Reason
from meshmoe.engine.scheduler import layer_server
from meshmoe.engine.scheduler.emitter import EventQueue
from meshmoe.engine.scheduler.remote_sequences import RemoteSequences
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.transfer_state import Phase
from meshmoe.sharing.remote.client import Client
from meshmoe.sharing.remote.kv.exchange import KvExchange
from meshmoe.sharing.remote.server import CallLimiter, Server


def running_requests(engine: Engine) -> list[Request]:
    """Return the requests that an engine has admitted."""
    return engine._running


def requests_in(engine: Engine, workspace: object) -> list[Request]:
    """Return the node's own requests whose rows are in a workspace of the C library."""
    batches = (worker.batch for worker in engine._scheduler._steps.workers if worker.batch is not None)
    rows = [row for batch in batches if getattr(batch, "workspace", None) is workspace for row in batch.peers.rows]
    return [request for request in engine._running if any(row.stats is request.stats for row in rows)]


def prefill_route_stage(request: Request) -> str:
    """Return how far a request is on its way over the route for long prompts, or an empty string if it is not."""
    route = request._backend.routes.prefill
    if route is None or route.pipelines == request.route.destination.pipelines:
        return ""
    if request.route.wanted.reason is Reason.LONG_PROMPT:
        return "choosing the prefill route" if request.transfer.phase is Phase.FETCHING else "on the prefill route"
    if request.running and request.stats.completion_tokens and request.pipelines == route.pipelines:
        return "leaving the prefill route"
    return ""


def before_scheduling(engine: Engine, callback: Callable[[], None]) -> None:
    """Call ``callback`` on the compute thread whenever the scheduler chooses a step."""
    schedule = engine._scheduler._steps.next_step

    def wrapper() -> Any:
        callback()
        return schedule()

    vars(engine._scheduler._steps)["next_step"] = wrapper


def leftovers(engine: Engine, client: Client, server: Server) -> dict[str, int]:
    """Return those of a node's counters, limiters and tables that are not at zero. An idle node has none."""
    scheduler = engine._scheduler
    layers = engine._layer_server
    assert layers is not None
    found = {
        "blocks": sum(bool(block.users) for pool in _pools(engine) for block in pool._blocks),
        "lent bytes": sum(abs(pool.lent_bytes) for pool in _pools(engine)),
        "admitted requests": engine._admission.running + engine._admission.waiting + len(engine._running),
        "scheduled requests": scheduler._serving + len(scheduler._requests) + len(scheduler._arrivals),
        "jobs": engine.compute.live - layer_server.WORKERS,
        "standby copies that outlast their request": len(scheduler._transfers._finished),
        "peers' sequences": len(layers.sequences) + len(layers.sequences.busy),
        "peers' steps": len(layers._steps) + len(layers._busy) + len(layers._prefills),
        "peers' expert calls": len(engine._peer_calls) + len(server._serving),
        "call slots": server._room._calls.total(),
        "bytes of call slots": server._room._bytes.total(),
        "calls to report on": len(server._progress._held),
        "calls": len(client._calls) + len(client._retrying),
        "watched calls": sum(not call.given_up for call in client._watch._watched.values()),
    }
    if isinstance(exchange := engine.backend.remote_cache, KvExchange):
        found["KV pulls"] = len(exchange._running) + len(exchange._polls)
        found["announced KV blocks"] = len(exchange._puller.coming)
        found["KV reads"] = len(exchange._source._reading)
        found["standby copies"] = len(exchange.protections)
    return {name: count for name, count in found.items() if count}


def damage(engine: Engine) -> str:
    """Describe a broken invariant of a node's block pools, or return an empty string."""
    return next(filter(None, map(pool_damage, _pools(engine))), "")


def pool_damage(pool: BlockPool) -> str:
    """Describe a broken invariant of one pool, or return an empty string."""
    live = {at: block for at, block in enumerate(pool._blocks) if block.users or block.digest is not None}
    if sorted(pool._free) != [at for at in range(len(pool._blocks)) if at not in live]:
        return "the blocks that can be allocated are not those that nobody uses"
    if pool._published != {block.digest: at for at, block in live.items() if block.digest is not None}:
        return "the index of the prefix cache disagrees with its blocks"
    allocated_bytes = sum(pool.cost_bytes(block.allocated) for block in live.values())
    used_bytes = sum(pool.cost_bytes(block.used) for block in live.values() if block.users)
    if (allocated_bytes, used_bytes) != (pool._allocated_bytes, pool._used_bytes):
        return "the KV cache has miscounted its pages"
    if allocated_bytes > pool.budget_bytes:
        return "the KV cache exceeds its budget"
    evictable = {item.block for item in pool._kept.candidates(0)}
    if evictable != {at for at, block in live.items() if not block.users or block.allocated & ~block.used}:
        return "the pages that can be evicted are not those that nobody uses"
    return ""


def kv_excess(engine: Engine, budget_bytes: int) -> str:
    """Describe how a node's KV blocks and recurrent states together exceed its budget, or return an empty string.

    The MTP layer shares that budget. A draft model has its own.
    """
    backend = engine.backend
    states = backend.blocks.states
    if states is not None and states.capacity == 2:  # A node has that many states, whatever its budget.
        budget_bytes += states.budget_bytes
    pools = (backend.blocks, states, getattr(backend.mtp, "blocks", None))
    size_bytes = sum(pool._allocated_bytes for pool in pools if pool is not None)
    return f"the KV cache takes {size_bytes} bytes with a budget of {budget_bytes}" if size_bytes > budget_bytes else ""


def trunk_passes_max() -> int:
    """Return for how many passes a node may keep the trunk of a layer that it no longer computes."""
    return layer_use.UNUSED_PASSES + layer_use._LOOK_PASSES


def _pools(engine: Engine) -> list[BlockPool]:
    """Return the pools of KV blocks and of recurrent states: the model's and its drafters'."""
    backend = engine.backend
    draft_backend = getattr(backend.draft_model, "backend", None)
    pools = [backend.blocks, getattr(backend.mtp, "blocks", None), getattr(draft_backend, "blocks", None)]
    pools += [pool.states for pool in pools if pool is not None]
    return [pool for pool in pools if pool is not None]


def wake_needlessly(engine: Engine) -> Callable[[], str]:
    """Wake the workers of a compute thread that is about to sleep, and have them decide everything again.

    Returns:
        A function to call before anything else happens. It describes the work that they have found, which shows that a
        wake-up was missing, or returns an empty string. Work on new routes, for which the scheduler polls, does not
        count.
    """
    scheduler = engine._scheduler
    layers = engine._layer_server
    if layers is None:
        return lambda: ""
    before = {request: request.step_number for request in scheduler._requests}
    queues = scheduler._steps.queues
    table = queues._table  # Asking `has_new_routes` would read the clock, and so let other threads run.
    avoided = queues._avoided
    arrivals = len(scheduler._arrivals)
    busy = set(layers._busy)
    scheduler._account._refused.clear()
    scheduler.wake_workers()
    layers._ring()

    def found() -> str:
        if layers._busy - busy:
            return "a peer's step to run"
        if len(scheduler._arrivals) < arrivals:
            return "a request to admit"
        if queues._table is not table or queues._avoided != avoided:
            return ""
        for request, step_number in before.items():
            if request not in scheduler._requests:
                return "a request to release"
            if request.step_number != step_number:
                return "a step to run"
        return ""

    return found


@contextmanager
def watching_calls(counts: Counter[str], fail: Callable[[str], None]) -> Iterator[None]:
    """Count rare events, and check preconditions, for the duration of the block."""

    def count(name: str, has_happened: object) -> None:
        if has_happened:
            counts[name] += 1

    def prefill_rows(request: Request, _: int) -> None:
        count("repair steps", request.transfer.repair is not None)
        count("steps on a prefill route", request.route.wanted.reason is Reason.LONG_PROMPT)

    def restart(request: Request, **_: object) -> None:
        if request.transfer.phase is Phase.MOVING:
            counts["changes of route"] += 1
            count("changes of route after a prefill", prefill_route_stage(request) == "leaving the prefill route")

    def enter(sequences: RemoteSequences, key: Any, *_: object) -> None:
        if key in sequences.busy:
            fail("two steps of a peer's sequence run at once")

    def own(pool: BlockPool, block: int, *_: object) -> None:
        count("copies on write", pool.is_shared(block))

    def owned(block: int, pool: BlockPool) -> None:
        if pool.is_shared(block) or pool._blocks[block].digest is not None:
            fail("a sequence writes to a block that is shared or published")

    def give_window(*_: object) -> None:
        counts["released window blocks"] += 1

    def move(*_: object) -> None:
        counts["moved pages"] += 1

    def announced(_: None, events: EventQueue) -> None:
        count("full event queues", events.room < 2)

    def began(blocks: int, state: recurrent.State) -> None:
        count("resumed snapshots", blocks and state.address)
        count("resumed lasting snapshots", blocks and state.address and not state.firm % layout.LASTING_TOKENS)

    with ExitStack() as stack:
        stack.enter_context(_spying(Request, "prefill_rows", before=prefill_rows))
        stack.enter_context(_spying(Request, "restart", before=restart))
        stack.enter_context(_spying(RemoteSequences, "enter", before=enter))
        stack.enter_context(_spying(BlockPool, "own", before=own, after=owned))
        stack.enter_context(_spying(BlockPool, "give_window", before=give_window))
        stack.enter_context(_spying(PageStore, "_move", before=move))
        stack.enter_context(_spying(EventQueue, "announce", after=announced))
        stack.enter_context(_spying(recurrent.State, "begin", after=began))
        stack.enter_context(_spying(CallLimiter, "enter", after=lambda fits, _: count("refused calls", not fits)))
        yield


def _spying(
    owner: type, name: str, before: Callable[..., None] | None = None, after: Callable[[Any, Any], None] | None = None
) -> Any:
    """Patch a method. ``before`` gets its arguments, and ``after`` its result and its object."""
    method = getattr(owner, name)

    def spy(self: object, *arguments: Any, **keywords: Any) -> Any:
        if before is not None:
            before(self, *arguments, **keywords)
        result = method(self, *arguments, **keywords)
        if after is not None:
            after(result, self)
        return result

    return mock.patch.object(owner, name, spy)
