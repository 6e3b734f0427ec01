"""Which route a request gets, and why. No engine runs here."""

import math
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.remote import PrefillRoute
from meshmoe.engine.routing.choice import AssignedRoute, Choice, History, Loads, Reason, choose, splits_group
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.routing.table import RouteTable
from meshmoe.routes.balance import ROUTE_CHANGE_S, RouteLoad, RouteOffer, RouteSpeed

HERE = ()
B = ((LayerRange("b", 0, 4),),)
C = ((LayerRange("c", 0, 4),),)
HALF_B = ((LayerRange("b", 2, 4),),)
B_AND_C = ((LayerRange("b", 0, 1),), (LayerRange("c", 3, 4),))


@dataclass
class Caches:
    here: int = 100_000
    peers: dict = field(default_factory=dict)
    group: tuple = ()

    def tokens_max_here(self, layers, _rows):
        return self.here if layers & 0b1111 else 100_000

    def tokens_max_on_peers(self, ranges):
        return min((self.peers.get(one.node, math.inf) for one in ranges), default=math.inf)

    def followers(self, route):
        return () if route else self.group

    def peer_followers(self, _route):
        return ()


EQUAL = RouteOffer(RouteSpeed(prefill_s=0.01, token_s=0.1, further_s=0.05))
SLOW = RouteOffer(RouteSpeed(prefill_s=0.02, token_s=0.2, further_s=0.1))
GROUP = RouteOffer(RouteSpeed(prefill_s=0.007, token_s=0.06, further_s=0.035))
HALVES = PrefillRoute(HALF_B, lambda tokens, usual_tokens: 0.01 * usual_tokens - 0.005 * tokens - 2)

TWO = RouteTable(offers={HERE: EQUAL, B: EQUAL}, prefill=HALVES)
UNEQUAL = RouteTable(offers={HERE: EQUAL, B: SLOW})
REMOTE = RouteTable(usual=B, offers={B: EQUAL, C: SLOW})
PIPELINE = RouteTable(usual=B_AND_C)
GROUPED = RouteTable(offers={HERE: GROUP}, ungrouped=TWO.offers, prefill=HALVES, prefill_bypasses_group=True)

SHORT = Needs(Caches(), tokens=100, response_tokens_max=200)
LONG = replace(SHORT, tokens=4000)
ON_SPARE = Choice(AssignedRoute(Reason.SPARE, B, queue=B))
ON_HALVES = Choice(AssignedRoute(Reason.LONG_PROMPT, HALF_B, saved_s=18.0), AssignedRoute())
ONE = RouteLoad(1, 0)


def on(route):
    return AssignedRoute(pipelines=route, queue=route)


def case(table, needs=SHORT, queues=None, avoided=None, **history):
    if "running_on" in history:
        history["running_on"] = history["before"].current._replace(pipelines=history["running_on"])
    return table, needs, History(**history), Loads(queues or {}), avoided or Avoided()


def nodes(*names):
    return Avoided(nodes=frozenset(names))


def routes(*failed):
    return Avoided(routes=frozenset(failed))


CASES = {
    "a lone node": (case(RouteTable()), Reason.USUAL, HERE),
    "an idle mesh": (case(TWO), Reason.USUAL, HERE),
    "a pipeline": (case(PIPELINE), Reason.USUAL, B_AND_C),
    "a second request": (case(TWO, queues={HERE: ONE}), Reason.SPARE, B),
    "a second request beside a slow node": (case(UNEQUAL, queues={HERE: ONE}), Reason.USUAL, HERE),
    "a spare route that has failed": (case(TWO, queues={HERE: ONE}, avoided=routes(B)), Reason.USUAL, HERE),
    "a spare route that is too small": (
        case(TWO, replace(SHORT, caches=Caches(peers={"b": 200})), {HERE: ONE}),
        Reason.USUAL,
        HERE,
    ),
    "a response stays on an equal spare route": (
        case(TWO, queues={B: ONE}, before=ON_SPARE, running_on=B, is_decoding=True),
        Reason.SPARE,
        B,
    ),
    "a response stays on a former route": (
        case(RouteTable(former=(B,)), before=Choice(on(B)), running_on=B, is_decoding=True),
        Reason.USUAL,
        B,
    ),
    "a response leaves a route that is no longer offered": (
        case(RouteTable(), before=Choice(on(B)), running_on=B, is_decoding=True),
        Reason.USUAL,
        HERE,
    ),
    "a spare route is withdrawn": (case(RouteTable(), queues={B: ONE}, before=ON_SPARE), Reason.USUAL, HERE),
    "a burst stays when the routes change places": (
        case(replace(TWO, usual=B), queues={HERE: ONE, B: ONE}, before=Choice(), running_on=HERE),
        Reason.USUAL,
        HERE,
    ),
    "a long prompt": (case(TWO, LONG), Reason.LONG_PROMPT, HALF_B),
    "a long prompt that is cached": (case(TWO, LONG, cached_tokens={HERE: 3968}), Reason.USUAL, HERE),
    "a long prompt whose prefix was copied": (
        case(TWO, LONG, cached_tokens={HERE: 2048, HALF_B: 2048}),
        Reason.LONG_PROMPT,
        HALF_B,
    ),
    "a long prompt whose prefix was not": (case(TWO, LONG, cached_tokens={HERE: 2048, HALF_B: 0}), Reason.USUAL, HERE),
    "a long prompt during a burst": (case(TWO, LONG, {HERE: ONE, B: ONE}, before=Choice()), Reason.USUAL, HERE),
    "a long prompt that a burst has joined": (
        case(TWO, LONG, {HERE: ONE, B: ONE}, before=ON_HALVES, running_on=HALF_B),
        Reason.LONG_PROMPT,
        HALF_B,
    ),
    "a long prompt after a failure": (case(TWO, LONG, before=ON_HALVES, failures=1), Reason.USUAL, HERE),
    "a long prompt that is prefilled": (
        case(TWO, LONG, before=ON_HALVES, running_on=HALF_B, is_decoding=True),
        Reason.USUAL,
        HERE,
    ),
    "a long prompt in an idle group": (case(GROUPED, LONG), Reason.LONG_PROMPT, HALF_B),
    "a long prompt in a busy group": (case(GROUPED, LONG, {HERE: ONE}), Reason.USUAL, HERE),
    "a node has failed": (case(PIPELINE, avoided=nodes("c")), Reason.FAILED, B_AND_C[:1]),
    "a node of the prefill route has failed": (case(TWO, LONG, avoided=nodes("b")), Reason.USUAL, HERE),
    "a new request tries a failed usual route": (case(PIPELINE, avoided=routes(B_AND_C)), Reason.USUAL, B_AND_C),
    "a running one does not": (
        case(PIPELINE, avoided=routes(B_AND_C), before=Choice(on(B_AND_C)), running_on=HERE),
        Reason.FAILED,
        HERE,
    ),
    "unless there is a spare one": (case(REMOTE, avoided=routes(B)), Reason.FAILED, C),
    "a spare route is better than what remains of the usual one": (case(REMOTE, avoided=nodes("b")), Reason.FAILED, C),
    "a response does not return to a failed route because that is idle": (
        case(REMOTE, queues={C: ONE}, avoided=routes(B), before=Choice(on(C)), running_on=C, is_decoding=True),
        Reason.USUAL,
        C,
    ),
    "only a spare route has the room": (
        case(REMOTE, replace(LONG, caches=Caches(peers={"b": 1000}))),
        Reason.UNFIT,
        C,
    ),
    "only an overflow route has the room": (
        case(RouteTable(overflow=(B, C)), replace(LONG, caches=Caches(here=1000, peers={"b": 2000}))),
        Reason.UNFIT,
        C,
    ),
    "pipelines keep failing": (case(PIPELINE, failures=9), Reason.FAILED, HERE),
    "a standby copy": (case(PIPELINE, LONG, failures=1, has_standby=True), Reason.STANDBY, HERE),
    "a peer is too small": (
        case(PIPELINE, replace(LONG, caches=Caches(peers={"b": 1000}))),
        Reason.UNFIT,
        B_AND_C[1:],
    ),
    "an image that cannot be split": (case(PIPELINE, replace(SHORT, whole_image_rows=64)), Reason.UNFIT, HERE),
}


@pytest.mark.parametrize(("inputs", "reason", "pipelines"), CASES.values(), ids=CASES)
def test_the_route_and_its_reason(inputs, reason, pipelines):
    choice = choose(*inputs)
    assert (choice.wanted.reason, choice.wanted.pipelines) == (reason, pipelines)


def test_a_long_prompt_follows_another_unless_their_route_gains_little():
    loads = Loads({HERE: RouteLoad(1, 4000)}, has_long_prompt=True)
    queued = replace(loads, queues={**loads.queues, B: RouteLoad(1, 4000)})
    assert choose(TWO, LONG, History(), loads, Avoided()).current.queue == B
    choice = choose(TWO, LONG, History(before=ON_SPARE), queued, Avoided())
    assert (choice.current.reason, choice.current.pipelines, choice.target.pipelines) == (Reason.LONG_PROMPT, HALF_B, B)
    slight = PrefillRoute(HALF_B, lambda tokens, usual_tokens: 0.01 * usual_tokens - 0.008 * tokens)
    choice = choose(replace(TWO, prefill=slight), LONG, History(before=ON_SPARE), queued, Avoided())
    assert (choice.current.pipelines, choice.target) == (B, None)


def test_a_request_counts_to_its_current_route_until_it_has_moved():
    choice = choose(*case(RouteTable(), queues={B: ONE}, before=ON_SPARE, running_on=B, is_decoding=True))
    assert (choice.current, choice.target, choice.is_leaving) == (ON_SPARE.current, AssignedRoute(), True)
    arrived = choose(*case(RouteTable(), queues={B: ONE}, before=choice))
    assert arrived == Choice()


def test_only_new_requests_bypass_a_group_that_is_held_up_and_they_end_without_it():
    table = RouteTable(fallback=HALF_B)
    needs = replace(SHORT, caches=Caches(group=B[0]))
    held_up = Loads(is_held_up=True)
    grouped = choose(table, needs, History(), Loads(), Avoided())
    bypassing = choose(table, needs, History(), held_up, Avoided())
    assert grouped.current.followers == B[0]
    assert bypassing == Choice(AssignedRoute(Reason.HELD_UP, HALF_B, bypasses_group=True))
    assert choose(table, needs, History(grouped, running_on=grouped.current), held_up, Avoided()) == grouped
    assert choose(table, needs, History(bypassing, running_on=bypassing.current), Loads(), Avoided()) == bypassing
    assert choose(table, needs, History(), held_up, nodes("b")).current.pipelines == HERE


def test_followers_take_part_only_while_nothing_else_uses_them():
    needs = replace(SHORT, caches=Caches(group=B[0]))
    assert choose(GROUPED, needs, History(), Loads(), Avoided()).current.followers == B[0]
    for loads in (Loads(is_split=True), Loads(lends_followers=True)):
        choice = choose(GROUPED, needs, History(), loads, Avoided())
        assert choice.current.bypasses_group and not choice.current.followers
    long = choose(GROUPED, replace(needs, tokens=4000), History(), Loads(), Avoided())
    assert long.current.bypasses_group and long.target.followers == B[0]


@pytest.mark.parametrize(
    ("prompt_tokens", "was_split", "is_split"),
    [([100], False, False), ([0, 0], False, False), ([100] * 8, False, True), ([0, 0], True, True), ([0], True, False)],
)
def test_a_group_serves_few_requests_and_copies_serve_many(prompt_tokens, was_split, is_split):
    assert splits_group(GROUPED, prompt_tokens, is_split=was_split) == is_split
    assert not splits_group(TWO, prompt_tokens, is_split=was_split)


# -- the rules themselves, on random meshes ----------------------------------------------------------------------------

ROUTES = HERE, B, C, ((LayerRange("d", 0, 2), LayerRange("e", 2, 4)),)
NODES = "b", "c", "d", "e"

speeds = st.builds(
    lambda prefill_s, token_s, share, copy_s: RouteSpeed(prefill_s, token_s, share * token_s, copy_s),
    st.sampled_from([0.0002, 0.005, 0.01, 0.05]),
    st.sampled_from([0.02, 0.05, 0.055, 0.08]),
    st.sampled_from([0.02, 0.5]),
    st.sampled_from([0.001, math.inf]),
)
work = st.builds(RouteLoad, st.integers(1, 4), st.sampled_from([0, 300, 5000]))


@st.composite
def situations(draw):
    """A new request, a prompt that waits, or a response, on up to four routes of which any may be busy or impaired."""
    offered = draw(st.lists(st.sampled_from(ROUTES), min_size=2, unique=True))
    offers = {route: RouteOffer(draw(speeds), draw(st.just(RouteLoad()) | work)) for route in offered}
    caches = Caches(peers=dict.fromkeys(draw(st.sets(st.sampled_from(NODES), max_size=2)), 1000))
    needs = Needs(caches, draw(st.sampled_from([20, 500, 4000])), draw(st.sampled_from([1, 200])))
    failed_routes = draw(st.frozensets(st.sampled_from(ROUTES[1:]), max_size=2))
    avoided = Avoided(draw(st.frozensets(st.sampled_from(NODES), max_size=1)), failed_routes)
    queues = draw(st.dictionaries(st.sampled_from(offered), work))
    queue = draw(st.sampled_from(ROUTES))
    before = Choice(on(queue))
    response = History(before, computed_tokens=needs.tokens, running_on=on(queue), is_decoding=True)
    history = draw(st.sampled_from([History(), History(before), response]))
    if history.before is not None:  # Only a new request weighs all the work on its own route.
        queues[queue] = RouteLoad(queues.get(queue, ONE).requests if history.is_decoding else 1, 0)
        offers |= {route: RouteOffer(offer.speed) for route, offer in offers.items() if route == queue}
    return RouteTable(usual=offered[0], offers=offers), needs, history, Loads(queues), avoided


def healthy_routes(table, needs, avoided):
    def is_healthy(route):
        on_route = {layers.node for pipeline in route for layers in pipeline}
        has_room = all(needs.tokens + 200 <= needs.caches.peers.get(node, math.inf) for node in on_route)
        return has_room and route not in avoided.routes and not on_route & avoided.nodes

    return list(filter(is_healthy, table.offers))


def end_s(route, table, needs, history, loads):
    """The oracle: the request waits for the route's prompts, and then shares its steps."""
    speed, others = table.offers[route]
    own = loads.queues.get(route, RouteLoad())
    beside = others.requests + own.requests - (history.before is not None and history.before.current.queue == route)
    prompt_tokens = others.prompt_tokens + own.prompt_tokens + (0 if history.is_decoding else needs.tokens)
    steps = min(needs.response_tokens_max, table.response_tokens)
    return prompt_tokens * speed.prefill_s + steps * (speed.token_s + beside * speed.further_s)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(situations())
def test_no_healthy_route_would_end_a_request_much_sooner(situation):
    table, needs, history, loads, avoided = situation
    times_s = {route: end_s(route, table, needs, history, loads) for route in healthy_routes(table, needs, avoided)}
    choice = choose(*situation)
    if not times_s:
        assert not avoided.nodes & {layers.node for pipeline in choice.destination.pipelines for layers in pipeline}
        return
    assert choice.wanted == choice.destination and choice.wanted.queue == choice.wanted.pipelines
    assert choice.current == (history.running_on if choice.is_leaving else choice.destination)
    if history.running_on is not None and history.running_on.pipelines in times_s:
        assert choice == Choice(history.running_on), "a running request never leaves a healthy route"
        return
    share, change_s = (0.949, 0.0) if history.before is None else (0.749, ROUTE_CHANGE_S)
    assert min(times_s.values()) + change_s >= share * times_s[choice.destination.queue]


@settings(max_examples=50, derandomize=True, deadline=None)
@given(situations())
def test_a_request_that_has_its_route_keeps_it_while_nothing_changes(situation):
    table, needs, history, loads, avoided = situation
    choice = choose(*situation)
    queues = dict(loads.queues)
    if history.before is not None:
        left = queues[history.before.current.queue]
        queues[history.before.current.queue] = left._replace(requests=left.requests - 1)
    joined = queues.get(choice.destination.queue, RouteLoad())
    queues[choice.destination.queue] = joined._replace(requests=joined.requests + 1)
    again = choose(table, needs, replace(history, before=choice), Loads(queues), avoided)
    assert again.destination.queue == choice.destination.queue


@settings(max_examples=100, derandomize=True, deadline=None)
@given(situations(), st.lists(st.sampled_from(ROUTES[1:]), unique=True), st.sampled_from([100, 3000, 4010]))
def test_a_request_has_room_if_any_working_route_has(situation, overflow, tokens_here):
    table, needs, history, loads, avoided = situation
    needs = replace(needs, caches=Caches(tokens_here, needs.caches.peers))
    everything = replace(table, offers=dict.fromkeys([*table.offers, *overflow], EQUAL))
    could_run = any(route or needs.tokens <= tokens_here for route in healthy_routes(everything, needs, avoided))
    choice = choose(replace(table, overflow=tuple(overflow)), needs, history, loads, avoided)
    assert needs.has_room(choice.destination.pipelines) or not could_run
