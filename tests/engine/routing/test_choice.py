"""Which route a request gets, and why. No engine runs here."""

import math
from dataclasses import dataclass, field, replace

import pytest

from meshmoe.engine.kvcache.remote import PrefillRoute
from meshmoe.engine.routing.choice import Choice, History, Loads, Reason, choose, splits_group
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.routing.table import RouteTable
from meshmoe.placement.balance import RouteLoad, RouteOffer, RouteSpeed
from meshmoe.transport.messages import LayerRange

HERE = ()
B = ((LayerRange("b", 0, 4),),)
HALF_B = ((LayerRange("b", 2, 4),),)
B_AND_C = ((LayerRange("b", 0, 1),), (LayerRange("c", 3, 4),))


@dataclass
class Caches:
    here: int = 100_000
    peers: dict = field(default_factory=dict)
    group: tuple = ()

    def tokens_max_here(self, _layers, _rows):
        return self.here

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
PIPELINE = RouteTable(usual=B_AND_C)
GROUPED = RouteTable(offers={HERE: GROUP}, ungrouped=TWO.offers, prefill=HALVES, prefill_bypasses_group=True)

SHORT = Needs(Caches(), tokens=100, response_tokens_max=200)
LONG = replace(SHORT, tokens=4000)
ON_SPARE = Choice(Reason.SPARE, queue=B, is_spare=True)
ON_HALVES = Choice(Reason.LONG_PROMPT, saved_s=18.0)
ONE = RouteLoad(1, 0)


def case(table, needs=SHORT, queues=None, avoided=None, **history):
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
    "a response leaves a slow spare route": (
        case(UNEQUAL, queues={B: ONE}, before=ON_SPARE, running_on=B, is_decoding=True),
        Reason.USUAL,
        HERE,
    ),
    "a spare route is withdrawn": (case(RouteTable(), queues={B: ONE}, before=ON_SPARE), Reason.USUAL, HERE),
    "a burst stays when the routes change places": (
        case(replace(TWO, usual=B), queues={HERE: ONE, B: ONE}, before=Choice(), running_on=HERE),
        Reason.SPARE,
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
        case(PIPELINE, avoided=routes(B_AND_C), before=Choice(queue=B_AND_C), running_on=HERE),
        Reason.FAILED,
        HERE,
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
    assert (choice.reason, choice.now.pipelines) == (reason, pipelines)


def test_a_long_prompt_follows_another_unless_their_route_gains_little():
    loads = Loads({HERE: RouteLoad(1, 4000)}, has_long_prompt=True)
    queued = replace(loads, queues={**loads.queues, B: RouteLoad(1, 4000)})
    assert choose(TWO, LONG, History(), loads, Avoided()).queue == B
    choice = choose(TWO, LONG, History(before=ON_SPARE), queued, Avoided())
    assert (choice.reason, choice.now.pipelines, choice.decode.pipelines) == (Reason.LONG_PROMPT, HALF_B, B)
    slight = PrefillRoute(HALF_B, lambda tokens, usual_tokens: 0.01 * usual_tokens - 0.008 * tokens)
    assert choose(replace(TWO, prefill=slight), LONG, History(before=ON_SPARE), queued, Avoided()).now.pipelines == B


def test_the_output_heads_of_other_routes_count_as_this_nodes_load():
    queues = {HERE: ONE, B: ONE}
    assert choose(*case(replace(TWO, head_s=0.02), queues=queues)).queue == B
    assert choose(*case(replace(TWO, head_s=0.02, remote_head_rows={B: 4}), queues=queues)).queue == HERE


def test_followers_take_part_only_while_nothing_else_uses_them():
    needs = replace(SHORT, caches=Caches(group=B[0]))
    assert choose(GROUPED, needs, History(), Loads(), Avoided()).now.followers == B[0]
    for loads in (Loads(is_split=True), Loads(lends_followers=True)):
        choice = choose(GROUPED, needs, History(), loads, Avoided())
        assert choice.bypasses_group and not choice.now.followers
    long = choose(GROUPED, replace(needs, tokens=4000), History(), Loads(), Avoided())
    assert long.bypasses_group and long.decode.followers == B[0]


@pytest.mark.parametrize(
    ("prompt_tokens", "was_split", "is_split"),
    [([100], False, False), ([0, 0], False, False), ([100] * 8, False, True), ([0, 0], True, True), ([0], True, False)],
)
def test_a_group_serves_few_requests_and_copies_serve_many(prompt_tokens, was_split, is_split):
    assert splits_group(GROUPED, prompt_tokens, is_split=was_split) == is_split
    assert not splits_group(TWO, prompt_tokens, is_split=was_split)
