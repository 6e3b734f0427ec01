"""Chooses a request's route among the candidates of `meshmoe.engine.routing.table`. No I/O, and no clock.

`choose` is called at admission, after prefill, after a failure, and whenever its inputs change. It decides in order:

1. **The queue.** Every offered route is a candidate, and the usual one has no privilege. Among the *sound* ones, which
   have not failed and which the request can use whole, it takes the one on which it would end first
   (`meshmoe.mesh.placement.balance`). It leaves a sound route only for one on which it would end clearly sooner.
2. **The decode route.** That is the queue's route, or for the usual one the cut that the load calls for
   (`meshmoe.engine.pipeline.cuts`). If no candidate is sound, it is what remains of the least impaired one. This node
   computes the other layers, with remote calls for missing experts. If that lacks the KV cache for the request, it is
   the fastest roomy route that has it.
3. **The route for now.** That is the decode route, except for a long prompt, and after a failure.

`splits_group` decides for all requests together whether this node's followers serve as separate copies.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import PrefillRoute, Route
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.routing.table import RouteTable
from meshmoe.mesh.placement.balance import Balancer, RouteChoice, RouteLoad, RouteOffer
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.transport.messages import LayerRange

_PIPELINE_FAILURES_MAX = 8
"""After this many pipeline failures with no token in between, a request stops using pipelines."""

_MOVED_SHARE_MAX = 0.75
"""A request leaves a sound route only for one that needs less than this share of the time. Identical machines measure
different speeds, and each move copies a KV cache."""

_PIPELINE_SLOWER_MAX = 1.25
"""Long prompts follow each other on their route if it takes at most so many times as long as separate routes would,
each with one prompt."""


class Reason(Enum):
    """Why a request has its route. ``meshmoe status -v`` shows the values."""

    USUAL = "it is the fastest route"
    SPARE = "it ends sooner there, by the load and the cached prefix"
    SPLIT = "separate copies serve these many requests faster than the group"
    CUT = "this division of the layers suits concurrent responses"
    LONG_PROMPT = "a long prompt is faster there"
    UNFIT = "its length or its images rule out a faster route"
    FAILED = "a faster route has failed"
    STANDBY = "its route has failed, and its standby copy is here"


class Stages(NamedTuple):
    """The peers that compute a request: its pipelines, and the followers of the groups on them."""

    pipelines: Route = ()
    followers: tuple[LayerRange, ...] = ()


@dataclass(frozen=True, slots=True)
class Choice:
    """A request's route. The default is a lone node's.

    Attributes:
        reason: Why it has that route.
        now: Where it should run now.
        decode: Where it will decode. That differs for `Reason.LONG_PROMPT` and `Reason.STANDBY`.
        queue: The offered route to whose load it counts once it runs there.
        is_spare: Whether that is not the usual route.
        bypasses_group: Whether this node computes its layers without its group.
        cached_tokens: How much of its prompt the queue had been given before.
        saved_s: For `Reason.LONG_PROMPT`, the time that the route saves.
    """

    reason: Reason = Reason.USUAL
    now: Stages = field(default_factory=Stages)
    decode: Stages = field(default_factory=Stages)
    queue: Route = ()
    is_spare: bool = False
    bypasses_group: bool = False
    cached_tokens: int = 0
    saved_s: float = 0.0


@dataclass(frozen=True, slots=True)
class History:
    """What has happened to a request so far. The default is a new request's.

    Attributes:
        before: Its previous choice. With None, it is given a queue.
        digests: Those of its full blocks. Only the choice of a queue needs them.
        computed_tokens: The tokens that it need not prefill. Without ``before``, it has run in this node's group, and
            so has them on every route.
        running_on: The pipelines that have its KV cache; None until it has completed a step there.
        is_decoding: Whether its prompt is prefilled.
        cached_tokens: The length of its prefix on the routes that have been asked for it.
        failures: Its pipeline failures since its last token.
        has_standby: Whether its pipeline has just failed, and this node has a copy of nearly all of its KV cache.
        generated_tokens: The length of its response so far.
    """

    before: Choice | None = None
    digests: Sequence[bytes] = ()
    computed_tokens: int = 0
    running_on: Route | None = None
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
        cut: The cut that replaces the usual route for now, if any.
    """

    queues: Mapping[Route, RouteLoad] = field(default_factory=dict)
    prefixes: Balancer[Route] = field(default_factory=lambda: Balancer(BLOCK_TOKENS))
    is_split: bool = False
    lends_followers: bool = False
    has_long_prompt: bool = False
    planned: Mapping[Route, RouteLoad] | None = None
    cut: Route | None = None

    def bounds(self, route: Route) -> list[RouteLoad]:
        """Return the lesser and the greater of a queue's work now, and after the moves that are under way."""
        now = self.queues.get(route, RouteLoad())
        return sorted([now, now if self.planned is None else self.planned.get(route, RouteLoad())])


class _Candidate(NamedTuple):
    """What a request could make of an offered route.

    Attributes:
        queue: That route.
        pipelines: Those of its pipelines that work, and that the request can use.
        has_failed: Whether the route or one of its nodes is avoided.
        is_sound: Whether the request can use all of it, for a while at least.
    """

    queue: Route
    pipelines: Route
    has_failed: bool
    is_sound: bool


def choose(table: RouteTable, needs: Needs, history: History, loads: Loads, avoided: Avoided) -> Choice:
    """Choose a request's route, as the module's docstring describes."""
    offers = table.offered(bypasses_group=loads.is_split)
    candidates = {route: _candidate(route, needs, history, avoided) for route in offers or [table.usual]}
    sound = [route for route, candidate in candidates.items() if candidate.is_sound]
    cached_tokens = history.computed_tokens if history.before is None else history.before.cached_tokens
    if not sound:
        queue = _least_impaired(candidates.values(), table.usual, needs)
    elif len(candidates) == 1:
        queue = table.usual
    else:
        usable = _with_heads({route: offers[route] for route in sound}, table, loads)
        queue, cached_tokens = _soonest(usable, table, needs, history, loads)
    is_spare = queue != table.usual
    bypasses_group = loads.is_split or loads.lends_followers
    chosen = candidates[queue] if sound else _with_room(candidates[queue], table, needs, history, avoided)
    reason = _reason(chosen, candidates[table.usual])
    if reason is Reason.USUAL and loads.cut is not None and _candidate(loads.cut, needs, history, avoided).is_sound:
        reason = Reason.CUT
        chosen = chosen._replace(pipelines=loads.cut)
    pipelines = chosen.pipelines
    if loads.is_split and reason in (Reason.USUAL, Reason.SPARE):
        reason = Reason.SPLIT
    decode = Stages(pipelines, needs.followers_on(pipelines, bypasses_group=bypasses_group))
    now = decode
    saved_s = _prefill_saved_s(table, chosen, needs, history, loads, avoided)
    running_on = history.running_on
    if history.has_standby and needs.has_room(()):
        reason = Reason.STANDBY
        now = Stages()
    elif saved_s is not None and table.prefill is not None:
        reason = Reason.LONG_PROMPT
        bypasses_group = bypasses_group or table.prefill_bypasses_group
        pipelines = table.prefill.pipelines
        now = Stages(pipelines, needs.followers_on(pipelines, bypasses_group=bypasses_group))
    elif running_on is not None and running_on != pipelines and pipelines in avoided.routes:
        reason = Reason.FAILED
        now = Stages(running_on, needs.followers_on(running_on, bypasses_group=bypasses_group))
    return Choice(reason, now, decode, queue, is_spare, bypasses_group, cached_tokens, saved_s or 0.0)


def _candidate(route: Route, needs: Needs, history: History, avoided: Avoided) -> _Candidate:
    working = () if history.failures > _PIPELINE_FAILURES_MAX else _working(route, avoided)
    has_failed = working != route or route in avoided.routes
    return _Candidate(route, needs.usable_part(working), has_failed, not has_failed and needs.can_take(route))


def _least_impaired(candidates: Iterable[_Candidate], usual: Route, needs: Needs) -> Route:
    """Return the queue for a request that has no sound route. No speed is known for what remains of a route."""

    def impairment(one: _Candidate) -> tuple[bool, bool, bool]:
        is_intact = not one.has_failed and one.pipelines == one.queue
        return not needs.has_room(one.pipelines), not is_intact, one.queue != usual

    return min(candidates, key=impairment).queue


def _with_room(chosen: _Candidate, table: RouteTable, needs: Needs, history: History, avoided: Avoided) -> _Candidate:
    """Give a request that outgrows what remains of its queue's route the pipelines of a roomy route, if one works."""
    if needs.can_take(chosen.pipelines):
        return chosen
    roomy = (_candidate(route, needs, history, avoided) for route in table.roomy)
    intact = [one for one in roomy if not one.has_failed and one.pipelines == one.queue]
    routes = [one.queue for one in intact if one.is_sound]
    if not routes and not needs.has_room(chosen.pipelines):
        routes = [one.queue for one in intact if needs.has_room(one.queue)]
    return chosen._replace(pipelines=routes[0]) if routes else chosen


def _soonest(
    offers: Mapping[Route, RouteOffer], table: RouteTable, needs: Needs, history: History, loads: Loads
) -> RouteChoice[Route]:
    """Return the sound route on which a request would end first, and the tokens that it need not prefill there."""
    before = history.before
    # A response that has outlasted the usual length is expected to go on for as long again.
    response_tokens = min(needs.response_tokens_max, max(table.response_tokens, history.generated_tokens))
    prompt_tokens = 0 if history.is_decoding else needs.tokens - history.computed_tokens
    if before is None:
        route, cached = loads.prefixes.choose(offers, loads.queues, history.digests, prompt_tokens, response_tokens)
        return RouteChoice(route, history.computed_tokens + cached)

    def moved_s(route: Route) -> float:
        """A response goes on while its KV cache is copied, but a prompt that has not begun waits for that."""
        speed = offers[route].speed
        moved_tokens = 0 if history.is_decoding else history.computed_tokens
        copy_s = moved_tokens * min(speed.copy_s, speed.prefill_s)
        _, there = loads.bounds(route)  # Moves under way may fail, so they count only against a further one.
        return copy_s + offers[route].end_s(there, prompt_tokens, response_tokens)

    best = min((route for route in offers if route != before.queue), key=moved_s, default=before.queue)
    if best != before.queue and before.queue in offers:
        # Other nodes' work is no reason to leave: they would all leave together, and then all return. Nor are the
        # prompts of its own queue, which may be behind it or end at once. Until they are prefilled, nobody knows how
        # many responses it will share its steps with.
        own, _ = loads.bounds(before.queue)
        beside = max(0.0, own.requests - 1) if history.is_decoding and not own.prompt_tokens else 0
        staying_s = RouteOffer(offers[before.queue].speed).end_s(RouteLoad(beside), prompt_tokens, response_tokens)
        if moved_s(best) + SETTINGS.route_change_s >= _MOVED_SHARE_MAX * staying_s:
            best = before.queue
    return RouteChoice(best, before.cached_tokens)


def _with_heads(offers: dict[Route, RouteOffer], table: RouteTable, loads: Loads) -> dict[Route, RouteOffer]:
    """Slow this node's own route down by the output heads that it computes for the others."""
    if () not in offers:
        return offers
    heads = sum(
        bool(route) and load.requests > table.remote_head_rows.get(route, 0) for route, load in loads.queues.items()
    )
    speed, others = offers[()]
    return offers | {(): RouteOffer(speed._replace(token_s=speed.token_s + heads * table.head_s), others)}


def _reason(chosen: _Candidate, usual: _Candidate) -> Reason:
    """Return why a request has its decode route."""
    if chosen is usual and chosen.pipelines == chosen.queue:
        return Reason.USUAL
    if usual.has_failed:
        return Reason.FAILED
    return Reason.SPARE if usual.is_sound else Reason.UNFIT


def _working(route: Route, avoided: Avoided) -> Route:
    """Return the pipelines of a route in which no node has just failed."""
    return tuple(pipeline for pipeline in route if avoided.nodes.isdisjoint(layers.node for layers in pipeline))


def _prefill_saved_s(
    table: RouteTable, chosen: _Candidate, needs: Needs, history: History, loads: Loads, avoided: Avoided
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
        return before.saved_s if before is not None and before.reason is Reason.LONG_PROMPT else None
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
    counts_itself = history.before is not None and history.before.queue == table.usual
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
    return SETTINGS.is_faster(split_s, _burst_s(grouped, prompt_tokens, table.response_tokens))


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
