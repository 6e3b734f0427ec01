"""Chooses a request's route among the candidates of `meshmoe.engine.routing.table`. No I/O, and no clock.

`choose` is called at admission, after prefill, after a failure, and whenever its inputs change. A request has a
*current* route, and at most one *target* to which it will move.

A request that has begun stays on its route for as long as that works, whatever the load and the measured times do. It
moves after a failure, when its route runs out of capacity or loses its experts, and after a long prompt.

Otherwise its *destination* is the best `_Row` of one table, which has a row for each offered route and for each
overflow one. The usual route has no privilege. Among rows of equal capacity and condition, the best is that on which
the request would end first (`meshmoe.routes.balance`).

The destination is its current route, unless its KV cache is elsewhere, or it begins elsewhere: on the route for long
prompts, or from a standby copy. The destination is then its target.

`splits_group` decides for all requests together whether this node's followers serve as separate copies.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import PrefillRoute, Route
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.routing.table import RouteTable
from meshmoe.routes.balance import MARGIN, MOVED_SHARE_MAX, ROUTE_CHANGE_S, Balancer, RouteLoad, RouteOffer

_PIPELINE_FAILURES_MAX = 8
"""After this many pipeline failures with no token in between, a request stops using pipelines."""

_PIPELINE_SLOWER_MAX = 1.25
"""Long prompts follow each other on their route if it takes at most so many times as long as separate routes would,
each with one prompt."""


class Reason(Enum):
    """Why a request has its route. ``meshmoe status -v`` shows the values."""

    USUAL = "it is the fastest route"
    SPARE = "it ends sooner there, by the load and the cached prefix"
    SPLIT = "separate copies serve these many requests faster than the group"
    HELD_UP = "a busy member is holding up the group"
    LONG_PROMPT = "a long prompt is faster there"
    UNFIT = "its length or its images rule out a faster route"
    FAILED = "a faster route has failed"
    STANDBY = "its route has failed, and its standby copy is here"


class Stages(NamedTuple):
    """The peers that compute a request: its pipelines, and the followers of the groups on them."""

    pipelines: Route = ()
    followers: tuple[LayerRange, ...] = ()


class AssignedRoute(NamedTuple):
    """A route, as one request uses it. The default is a lone node's.

    Attributes:
        reason: Why the request has it.
        pipelines: The layer ranges that peers compute.
        followers: The followers of the groups on it.
        queue: The offered route to whose load the request counts while it runs there.
        bypasses_group: Whether this node computes its layers without its group.
        saved_s: For `Reason.LONG_PROMPT`, the time that the route saves.
    """

    reason: Reason = Reason.USUAL
    pipelines: Route = ()
    followers: tuple[LayerRange, ...] = ()
    queue: Route = ()
    bypasses_group: bool = False
    saved_s: float = 0.0

    @property
    def stages(self) -> Stages:
        """The peers that compute the request."""
        return Stages(self.pipelines, self.followers)


@dataclass(frozen=True, slots=True)
class Choice:
    """A request's routes.

    Attributes:
        current: Where it runs, or will start.
        target: Where it will continue; None if it stays.
        is_leaving: Whether it moves there as soon as it can. Otherwise it first prefills on the current route.
        cached_tokens: How much of its prompt its destination had been given before.
    """

    current: AssignedRoute = field(default_factory=AssignedRoute)
    target: AssignedRoute | None = None
    is_leaving: bool = False
    cached_tokens: int = 0

    @property
    def destination(self) -> AssignedRoute:
        """The target, or else the current route."""
        return self.target or self.current

    @property
    def wanted(self) -> AssignedRoute:
        """The route on which its next step should run."""
        return self.destination if self.is_leaving else self.current


@dataclass(frozen=True, slots=True)
class History:
    """What has happened to a request so far. The default is a new request's.

    Attributes:
        before: Its previous choice. With None, it is given a queue.
        digests: Those of its full blocks. Only the choice of a queue needs them.
        computed_tokens: The tokens that it need not prefill. Without ``before``, it has run in this node's group, and
            so has them on every route.
        running_on: Its current route, if that has any of its KV cache.
        is_decoding: Whether its prompt is prefilled.
        cached_tokens: The length of its prefix on the routes that have been asked for it.
        failures: Its pipeline failures since its last token.
        has_standby: Whether its pipeline has just failed, and this node has a copy of nearly all of its KV cache.
        generated_tokens: The length of its response so far.
    """

    before: Choice | None = None
    digests: Sequence[bytes] = ()
    computed_tokens: int = 0
    running_on: AssignedRoute | None = None
    is_decoding: bool = False
    cached_tokens: Mapping[Route, int] = field(default_factory=dict)
    failures: int = 0
    has_standby: bool = False
    generated_tokens: int = 0


@dataclass(frozen=True, slots=True)
class Loads:
    """The work of this node's requests. The default is an idle node's.

    Attributes:
        queues: The work in each queue that has any. A request that has a queue counts itself.
        prefixes: Knows which prefixes each route has been given.
        is_split: The latest result of `splits_group`.
        lends_followers: Whether another request's long prompt is using this node's followers as stages.
        has_long_prompt: Whether a prompt is under way on the route for long prompts.
        planned: The work in each queue once the requests that are moving have arrived. By default, none is moving.
        is_held_up: Whether this node's group is slower than its members' pipeline for the moment.
    """

    queues: Mapping[Route, RouteLoad] = field(default_factory=dict)
    prefixes: Balancer[Route] = field(default_factory=lambda: Balancer(BLOCK_TOKENS))
    is_split: bool = False
    lends_followers: bool = False
    has_long_prompt: bool = False
    planned: Mapping[Route, RouteLoad] | None = None
    is_held_up: bool = False

    def bounds(self, route: Route) -> list[RouteLoad]:
        """Return the lesser and the greater of a queue's work now, and after the moves that are under way."""
        now = self.queues.get(route, RouteLoad())
        return sorted([now, now if self.planned is None else self.planned.get(route, RouteLoad())])


class _Capacity(IntEnum):
    """How long the KV caches of a route can hold a request, the best first."""

    LASTING = auto()
    NEARLY_FULL = auto()
    TOO_SMALL = auto()


class _Condition(IntEnum):
    """What a request gets of a route, the best first. Only an intact route has a known speed."""

    INTACT = auto()
    IMPAIRED = auto()
    """It has failed lately, or this node computes some of its layers instead, with remote calls for missing experts."""
    OVERFLOW = auto()
    """It is intact, but serves only requests for which the offered routes lack the capacity."""


class _Row(NamedTuple):
    """A candidate for a request's destination.

    Attributes:
        capacity: Its capacity for the request.
        condition: Its condition.
        cost_s: When the request would end there. It is 0 unless the row `is_viable`.
        is_spare: Whether its queue is not the usual route.
        queue: The offered route to whose load the request would count.
        pipelines: Those of its pipelines that work, and that the request can use.
        has_failed: Whether the route or one of its nodes is avoided.
        cached_tokens: The tokens that the request need not prefill there.
    """

    capacity: _Capacity
    condition: _Condition
    cost_s: float
    is_spare: bool
    queue: Route
    pipelines: Route
    has_failed: bool
    cached_tokens: int

    def rank(self) -> tuple[_Capacity, _Condition, float, bool]:
        """Return what orders the rows, the best first. Among equal ones, the first is the best."""
        return self.capacity, self.condition, self.cost_s, self.is_spare

    @property
    def is_viable(self) -> bool:
        """Whether the request can use all of an offered route, for a while at least."""
        return self.capacity is _Capacity.LASTING and self.condition is _Condition.INTACT


def choose(table: RouteTable, needs: Needs, history: History, loads: Loads, avoided: Avoided) -> Choice:
    """Choose a request's routes, as the module's docstring describes."""
    if (settled := _settled_route(table, needs, history, loads, avoided)) is not None:
        return Choice(settled, cached_tokens=history.before.cached_tokens if history.before else 0)
    rows = _rows(table, needs, history, loads, avoided)
    best = min(rows, key=_Row.rank)
    usual = next(row for row in rows if not row.is_spare)

    def assigned(reason: Reason, pipelines: Route, *, bypasses_group: bool = False) -> AssignedRoute:
        bypasses_group = bypasses_group or loads.is_split or loads.lends_followers
        followers = needs.followers_on(pipelines, bypasses_group=bypasses_group)
        return AssignedRoute(reason, pipelines, followers, best.queue, bypasses_group)

    destination = assigned(_reason(best, usual, loads), best.pipelines)
    if loads.is_held_up and best is usual and history.running_on is None:
        fallback = table.fallback
        if fallback is not None and _is_usable(fallback, needs, history, avoided):
            destination = assigned(Reason.HELD_UP, fallback, bypasses_group=True)
    if history.has_standby and needs.has_room(()):
        start = assigned(Reason.STANDBY, ())._replace(followers=())
    elif table.prefill and (saved_s := _prefill_saved_s(table, best, needs, history, loads, avoided)):
        start = assigned(Reason.LONG_PROMPT, table.prefill.pipelines, bypasses_group=table.prefill_bypasses_group)
        start = start._replace(saved_s=saved_s)
    else:
        start = destination
    running_on = history.running_on
    if running_on is None or running_on.pipelines == start.pipelines:
        return Choice(start, None if start is destination else destination, cached_tokens=best.cached_tokens)
    if running_on.pipelines in table.offered(bypasses_group=loads.is_split):
        running_on = running_on._replace(queue=running_on.pipelines)
    return Choice(running_on, start, is_leaving=True, cached_tokens=best.cached_tokens)


def _settled_route(
    table: RouteTable, needs: Needs, history: History, loads: Loads, avoided: Avoided
) -> AssignedRoute | None:
    """Return the route on which a request has begun, if it has no cause to leave that."""
    route = history.running_on
    if route is None or route.reason not in (Reason.USUAL, Reason.SPARE, Reason.SPLIT, Reason.HELD_UP):
        return None
    if history.has_standby or (history.before is not None and history.before.target is not None):
        return None
    if route.pipelines not in table or not _is_usable(route.pipelines, needs, history, avoided):
        return None
    bypasses_group = route.reason is Reason.HELD_UP or loads.is_split or loads.lends_followers
    is_offered = route.pipelines in table.offered(bypasses_group=loads.is_split)
    return route._replace(
        followers=needs.followers_on(route.pipelines, bypasses_group=bypasses_group),
        queue=route.pipelines if is_offered else table.usual,
        bypasses_group=bypasses_group,
    )


def _is_usable(route: Route, needs: Needs, history: History, avoided: Avoided) -> bool:
    """Return whether all of a route works, and has the capacity for a request."""
    has_failed = history.failures > _PIPELINE_FAILURES_MAX or route in avoided.routes
    return not has_failed and _working(route, avoided) == route and needs.can_take(route)


def _rows(table: RouteTable, needs: Needs, history: History, loads: Loads, avoided: Avoided) -> list[_Row]:
    """Return the table of candidates: the offered routes, and then the overflow ones, the fastest first."""
    offers = table.offered(bypasses_group=loads.is_split)
    cached_tokens = history.computed_tokens if history.before is None else history.before.cached_tokens

    def row(queue: Route, route: Route) -> _Row:
        working = () if history.failures > _PIPELINE_FAILURES_MAX else _working(route, avoided)
        has_failed = working != route or route in avoided.routes
        pipelines = needs.usable_part(working)
        if history.running_on is not None and pipelines in avoided.routes:  # No running request moves there.
            pipelines = history.running_on.pipelines
        condition = _Condition.IMPAIRED if has_failed or pipelines != route else _Condition.INTACT
        is_spare = queue != table.usual
        return _Row(_capacity(pipelines, needs), condition, 0.0, is_spare, queue, pipelines, has_failed, cached_tokens)

    rows = {route: row(route, route) for route in offers or [table.usual]}
    viable = {route: offer for route, offer in offers.items() if rows[route].is_viable}
    if viable and len(offers) > 1:
        for route, (cost_s, cached) in _costs(viable, table, needs, history, loads).items():
            rows[route] = rows[route]._replace(cost_s=cost_s, cached_tokens=cached)
    overflow = [row(table.usual, route) for route in table.overflow]
    intact = (one._replace(condition=_Condition.OVERFLOW) for one in overflow if one.condition is _Condition.INTACT)
    return [*rows.values(), *intact]


def _capacity(pipelines: Route, needs: Needs) -> _Capacity:
    if needs.can_take(pipelines):
        return _Capacity.LASTING
    return _Capacity.NEARLY_FULL if needs.has_room(pipelines) else _Capacity.TOO_SMALL


def _costs(
    offers: Mapping[Route, RouteOffer], table: RouteTable, needs: Needs, history: History, loads: Loads
) -> dict[Route, tuple[float, int]]:
    """Return when a request would end on each viable route, and the tokens that it need not prefill there."""
    before = history.before
    # A response that has outlasted the usual length is expected to go on for as long again.
    response_tokens = min(needs.response_tokens_max, max(table.response_tokens, history.generated_tokens))
    prompt_tokens = 0 if history.is_decoding else needs.tokens - history.computed_tokens
    if before is None:
        times_s = loads.prefixes.times_s(offers, loads.queues, history.digests, prompt_tokens, response_tokens)
        ways = sorted(times_s, key=times_s.__getitem__, reverse=True)  # A route's best way replaces its others.
        return {way.route: (times_s[way], history.computed_tokens + way.cached_tokens) for way in ways}

    def cost_s(route: Route) -> float:
        speed = offers[route].speed
        own, there = loads.bounds(route)  # Moves under way may fail, so they count only against a further one.
        if route == before.destination.queue:
            # Other nodes' work is no reason to leave: they would all leave together, and then all return. Nor are the
            # prompts of its own queue, which may be behind it or end at once. Until they are prefilled, nobody knows
            # how many responses it will share its steps with.
            beside = max(0.0, own.requests - 1) if history.is_decoding and not own.prompt_tokens else 0
            return MOVED_SHARE_MAX * RouteOffer(speed).end_s(RouteLoad(beside), prompt_tokens, response_tokens)
        # A response goes on while its KV cache is copied, but a prompt that has not begun waits for that.
        moved_tokens = 0 if history.is_decoding else history.computed_tokens
        copy_s = moved_tokens * min(speed.copy_s, speed.prefill_s)
        return ROUTE_CHANGE_S + copy_s + offers[route].end_s(there, prompt_tokens, response_tokens)

    return {route: (cost_s(route), before.cached_tokens) for route in offers}


def _reason(best: _Row, usual: _Row, loads: Loads) -> Reason:
    """Return why a request has its destination."""
    if best is usual and best.pipelines == best.queue:
        return Reason.SPLIT if loads.is_split else Reason.USUAL
    if usual.has_failed:
        return Reason.FAILED
    if not usual.is_viable:
        return Reason.UNFIT
    return Reason.SPLIT if loads.is_split else Reason.SPARE


def _working(route: Route, avoided: Avoided) -> Route:
    """Return the pipelines of a route in which no node has just failed."""
    return tuple(pipeline for pipeline in route if avoided.nodes.isdisjoint(layers.node for layers in pipeline))


def _prefill_saved_s(
    table: RouteTable, chosen: _Row, needs: Needs, history: History, loads: Loads, avoided: Avoided
) -> float | None:
    """Return the time that a request saves on the route for long prompts, or None if it should not be there."""
    route = table.prefill
    decode = chosen.pipelines
    if route is None or history.is_decoding or history.failures or route.pipelines in (decode, *avoided.routes):
        return None
    if _working(route.pipelines, avoided) != route.pipelines or not needs.can_take(route.pipelines):
        return None
    before = history.before
    if history.running_on is not None:  # A prompt that has begun stays where it is.
        return before.wanted.saved_s if before is not None else None
    # A prompt that has begun there leaves no node free, so this one follows it unless that would waste their time.
    follows = loads.has_long_prompt and _keeps_up(route, table.width, needs.tokens)
    is_spread = any(queue != chosen.queue for queue in loads.queues)
    if loads.is_split or (is_spread and not follows):  # Those requests use the same nodes.
        return None
    if table.prefill_bypasses_group and not loads.lends_followers and _is_group_busy(table, history, loads):
        return None
    usual_cached = history.cached_tokens.get(decode, 0)
    cached = history.cached_tokens.get(route.pipelines, usual_cached)  # Until it has been tried, copying succeeds.
    saved_s = route.saved_s(needs.tokens - cached, needs.tokens - usual_cached)
    return saved_s if saved_s > 0 else None


def _keeps_up(route: PrefillRoute, width: int, tokens: int) -> bool:
    """Return whether a full pipeline computes further prompts nearly as fast as ``width`` separate routes would."""
    together = width * tokens
    apart = int(_PIPELINE_SLOWER_MAX * tokens)
    return route.saved_s(2 * together, 2 * apart) > route.saved_s(together, apart)


def _is_group_busy(table: RouteTable, history: History, loads: Loads) -> bool:
    """Return whether other requests use the usual route. A group waits for any member that computes something else."""
    counts_itself = history.before is not None and history.before.destination.queue == table.usual
    own = loads.queues.get(table.usual, RouteLoad()).requests - counts_itself
    offer = table.offers.get(table.usual)
    return own > 0 or (offer is not None and offer.others.requests > 0)


def splits_group(table: RouteTable, prompt_tokens: Sequence[int], *, is_split: bool) -> bool:
    """Return whether this node should bypass its group, and use the followers as separate copies of the model.

    A group makes each step faster, but spends time on exchanges. So it suits a few requests, and copies suit many.

    Args:
        table: The candidates.
        prompt_tokens: For each of this node's requests, the tokens that it has yet to prefill.
        is_split: The previous result. It holds until one request is left, because each change moves KV caches.
    """
    grouped = table.offered(bypasses_group=False)
    if len(prompt_tokens) < 2 or not grouped or table.usual not in table.ungrouped:
        return False
    if is_split:
        return True
    split_s = _burst_s(table.ungrouped, prompt_tokens, table.response_tokens)
    return split_s <= (1 - MARGIN) * _burst_s(grouped, prompt_tokens, table.response_tokens)


def _burst_s(offers: Mapping[Route, RouteOffer], prompt_tokens: Sequence[int], response_tokens: float) -> float:
    """Predict when the last of some requests ends, if each takes the route that is free first."""
    routes = []
    for speed, others in offers.values():
        step_s = speed.token_s + others.requests * speed.further_s
        routes.append((others.prompt_tokens * speed.prefill_s + response_tokens * step_s, speed))
    heapq.heapify(routes)
    last_s = 0.0
    for tokens in sorted(prompt_tokens, reverse=True):
        end_s, speed = routes[0]
        end_s += tokens * speed.prefill_s
        last_s = max(last_s, end_s)
        heapq.heapreplace(routes, (end_s + response_tokens * speed.further_s, speed))
    return last_s
