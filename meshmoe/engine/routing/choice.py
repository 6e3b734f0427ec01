"""Chooses a request's route among the candidates of `meshmoe.engine.routing.table`. No I/O, and no clock.

`choose` is called at admission, after prefill, after a failure, and whenever its inputs change. It decides in order:

1. **The queue.** A new request takes the offered route on which it would end first (`meshmoe.placement.balance`). It
   stays there, unless that route fails or is withdrawn, or a clearly faster usual route falls idle.
2. **The decode route.** That is the queue's route, without the pipelines that have failed or that the request cannot
   use (`meshmoe.engine.routing.needs`). This node computes their layers, with remote calls for missing experts.
3. **The route for now.** That is the decode route, except for a long prompt, and after a failure.

`splits_group` decides for all requests together whether this node's followers serve as separate copies.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import PrefillRoute, Route
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.routing.table import RouteTable
from meshmoe.placement.balance import Balancer, RouteLoad, RouteOffer
from meshmoe.placement.settings import SETTINGS
from meshmoe.transport.messages import LayerRange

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
        queue: The offered route to whose load it counts.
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
        computed_tokens: The tokens that it has on every route, because it has run in this node's group.
        running_on: The pipelines that have its KV cache; None until it has completed a step there.
        is_decoding: Whether its prompt is prefilled.
        cached_tokens: The length of its prefix on the routes that have been asked for it.
        failures: Its pipeline failures since its last token.
        has_standby: Whether its pipeline has just failed, and this node has a copy of nearly all of its KV cache.
    """

    before: Choice | None = None
    digests: Sequence[bytes] = ()
    computed_tokens: int = 0
    running_on: Route | None = None
    is_decoding: bool = False
    cached_tokens: Mapping[Route, int] = field(default_factory=dict)
    failures: int = 0
    has_standby: bool = False


@dataclass(frozen=True, slots=True)
class Loads:
    """The work of this node's requests. The default is an idle node's.

    Attributes:
        queues: The work in each queue that has any. A request that has a queue counts itself.
        prefixes: Knows which prefixes each route has been given.
        is_split: The latest result of `splits_group`.
        lends_followers: Whether another request's long prompt is using this node's followers as stages.
        has_long_prompt: Whether a prompt is under way on the route for long prompts.
    """

    queues: Mapping[Route, RouteLoad] = field(default_factory=dict)
    prefixes: Balancer[Route] = field(default_factory=lambda: Balancer(BLOCK_TOKENS))
    is_split: bool = False
    lends_followers: bool = False
    has_long_prompt: bool = False


def choose(table: RouteTable, needs: Needs, history: History, loads: Loads, avoided: Avoided) -> Choice:
    """Choose a request's route, as the module's docstring describes."""
    queue, cached_tokens = _queue(table, needs, history, loads, avoided)
    is_spare = queue != table.usual
    bypasses_group = loads.is_split or loads.lends_followers
    reason, pipelines = _decode_route(table, queue, needs, history, avoided)
    if loads.is_split and reason in (Reason.USUAL, Reason.SPARE):
        reason = Reason.SPLIT
    decode = Stages(pipelines, needs.followers_on(pipelines, bypasses_group=bypasses_group))
    now = decode
    saved_s = _prefill_saved_s(table, pipelines, needs, history, loads, avoided)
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


def _queue(table: RouteTable, needs: Needs, history: History, loads: Loads, avoided: Avoided) -> tuple[Route, int]:
    """Return a request's queue, and the tokens of its prompt that it is not expected to prefill there."""
    offers = table.offered(bypasses_group=loads.is_split)
    before = history.before

    def is_sound(route: Route) -> bool:
        return route in offers and route not in avoided.routes and _working(route, avoided) == route

    def is_open(route: Route) -> bool:
        return route == table.usual or (is_sound(route) and needs.can_take(route))

    if before is None:
        if len(offers) < 2:
            return table.usual, history.computed_tokens
        usable = _with_heads({route: offers[route] for route in offers if is_open(route)}, table, loads)
        prompt_tokens = needs.tokens - history.computed_tokens
        response_tokens = min(needs.response_tokens_max, table.response_tokens)
        route, cached = loads.prefixes.choose(usable, loads.queues, history.digests, prompt_tokens, response_tokens)
        return route, history.computed_tokens + cached
    if before.is_spare:
        stays = is_sound(before.queue)
        stays = stays and not (history.is_decoding and _is_clearly_slower(before.queue, table.usual, offers, loads))
    else:  # A burst stays where it is if the usual route and a spare one change places.
        stays = len(loads.queues) > 1 and is_open(before.queue)
    return before.queue if stays else table.usual, before.cached_tokens


def _with_heads(offers: dict[Route, RouteOffer], table: RouteTable, loads: Loads) -> dict[Route, RouteOffer]:
    """Slow this node's own route down by the output heads that it computes for the others."""
    if () not in offers:
        return offers
    heads = sum(
        bool(route) and load.requests > table.remote_head_rows.get(route, 0) for route, load in loads.queues.items()
    )
    speed, others = offers[()]
    return offers | {(): RouteOffer(speed._replace(token_s=speed.token_s + heads * table.head_s), others)}


def _is_clearly_slower(spare: Route, usual: Route, offers: Mapping[Route, RouteOffer], loads: Loads) -> bool:
    """Return whether the usual route is idle, and decodes clearly faster than a spare one."""
    is_idle = usual not in loads.queues and not offers[usual].others.requests
    return is_idle and SETTINGS.peer_speed_trust * offers[spare].speed.token_s > offers[usual].speed.token_s


def _decode_route(
    table: RouteTable, queue: Route, needs: Needs, history: History, avoided: Avoided
) -> tuple[Reason, Route]:
    """Return the pipelines for a request's decode steps, and for a short prompt."""
    if history.failures > _PIPELINE_FAILURES_MAX:
        return Reason.FAILED, ()
    route = queue if queue == table.usual or needs.has_room(queue) else table.usual
    working = _working(route, avoided)
    usable = needs.usable_part(working)
    if working != route:
        return Reason.FAILED, usable
    if usable != queue:
        return Reason.UNFIT, usable
    return Reason.USUAL if queue == table.usual else Reason.SPARE, usable


def _working(route: Route, avoided: Avoided) -> Route:
    """Return the pipelines of a route in which no node has just failed."""
    return tuple(pipeline for pipeline in route if avoided.nodes.isdisjoint(layers.node for layers in pipeline))


def _prefill_saved_s(
    table: RouteTable, decode: Route, needs: Needs, history: History, loads: Loads, avoided: Avoided
) -> float | None:
    """Return the time that a request saves on the route for long prompts, or None if it should not be there."""
    route = table.prefill
    if route is None or history.is_decoding or history.failures or route.pipelines in (decode, *avoided.routes):
        return None
    if _working(route.pipelines, avoided) != route.pipelines or not needs.can_take(route.pipelines):
        return None
    before = history.before
    if history.running_on is not None:  # A prompt that has begun stays where it is.
        return before.saved_s if before is not None and before.reason is Reason.LONG_PROMPT else None
    # A prompt that has begun there leaves no node free, so this one follows it unless that would waste their time.
    follows = loads.has_long_prompt and _keeps_up(route, table.width, needs.tokens)
    is_spread = any(queue != table.usual for queue in loads.queues)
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
    own = loads.queues.get(table.usual, RouteLoad()).requests - (history.before is not None)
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
