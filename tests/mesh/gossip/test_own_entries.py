"""A node's own entries: what a change sends and when, and earlier or later lives of its name."""

from itertools import pairwise

from meshmoe.core.ids import ExpertId
from meshmoe.mesh.gossip.config import DEFAULT
from meshmoe.mesh.gossip.machine import Publish
from meshmoe.mesh.gossip.messages import GossipDigest, GossipPush, NodeDigest
from meshmoe.mesh.gossip.values import Claims, Holdings, Links, Load, NodeInfo, pack
from meshmoe.mesh.membership.events import Tick
from tests.mesh.gossip.support import GENERATION, HERE, ME, A, B, Bench, holdings, keys, sent


def test_own_entries_are_in_the_own_view_at_once():
    bench = Bench()
    assert bench.do(Publish((Load(5, 6), Holdings.of(1, [2])))) == []
    assert bench.view.nodes[ME].load == Load(5, 6)
    assert bench.view.holders(ExpertId(1, 2)) == (ME,)


def test_a_change_sends_only_what_changed_twice():
    bench = Bench(A, B)
    bench.do(Publish((Load(1, 1), Links([]))))
    bench.run(5)
    bench.do(Publish((Load(2, 2),)))
    pushes = sent(bench.run(5), GossipPush, A)
    assert keys(pushes) == ["load", "load"]
    assert not pushes[0].forward, "all are told directly"


def test_equal_values_cost_nothing():
    bench = Bench(A)
    bench.do(Publish((Load(1, 1),)))
    bench.run(5)
    bench.do(Publish((Load(1, 1),)))
    assert sent(bench.run(5)) == []


def test_holdings_are_urgent_and_load_is_not():
    bench = Bench(A, B)
    assert sent(bench.do(Publish((Load(1, 1),)))) == []
    for values in ((Holdings.of(0, [1]),), (Claims(0, (b"\x02",)),), (NodeInfo("leaving", HERE, "x"),)):
        effects = bench.do(Publish(values))
        assert {e.peer for e in effects} == {A, B}
        assert all(message.urgent for message in sent(effects))
    assert sent(bench.do(Publish((Holdings.of(0, [2]),), urgent=False))) == []


def test_the_holder_map_seen_is_published():
    bench = Bench(A)
    bench.do(Publish((Holdings.of(0, [1]),)))
    bench.run(DEFAULT.agreement_s + 1)
    assert bench.view.nodes[ME].agreement == bench.view.holder_digest()
    before = bench.view.holder_digest()
    bench.hear(A, GossipPush([holdings(A, 1, 2)]))
    bench.run(DEFAULT.agreement_s + 1)
    assert bench.view.nodes[ME].agreement == bench.view.holder_digest() != before


def test_with_nothing_to_push_only_comparing_takes_time():
    bench = Bench(A)
    bench.do(Publish((Load(1, 1),)))
    bench.run(5)
    woken_s = []
    for _ in range(10):
        bench.now = bench.machine.next_deadline()
        bench.do(Tick())
        woken_s.append(bench.now)
    assert min(after - before for before, after in pairwise(woken_s)) >= 0.75 * DEFAULT.sync_interval_s
    effects = bench.do(Publish((Load(2, 2),)))
    assert sent(effects + bench.run(DEFAULT.interval_s)), "a change is pushed as soon as ever"


def test_an_earlier_run_of_this_generation_is_outlived():
    """Others have entries of ours with higher versions than we ever wrote."""
    bench = Bench(A)
    bench.do(Publish((Holdings.of(0, [1]), Load(1, 1))))
    effects = bench.hear(A, GossipPush([holdings(ME, 9, version=40, after=39, generation=GENERATION)]))
    assert bench.view.holders(ExpertId(0, 1)) == (ME,)
    assert bench.view.holders(ExpertId(0, 9)) == ()
    (push,) = sent(effects, GossipPush, A)
    assert sorted(keys([push])) == ["holdings/0", "load"]
    assert all(entry.version > 40 for entry in push.deltas[0].entries)


def test_digests_also_reveal_an_earlier_run():
    bench = Bench(A)
    bench.do(Publish((Load(1, 1),)))
    effects = bench.hear(A, GossipDigest([NodeDigest(ME, GENERATION, 17)]))
    assert sent(effects, GossipPush, A)[0].deltas[0].upto == 18


def test_entries_of_another_run_of_this_node_are_ignored():
    bench = Bench(A)
    for generation in (GENERATION - 1, GENERATION + 1):  # of a later one, membership tells
        assert bench.hear(A, GossipPush([holdings(ME, 1, generation=generation)])) == []
    assert bench.view.holders(ExpertId(0, 1)) == ()


def test_a_loading_node_merges_its_changes_and_still_sends_the_last_one_soon():
    bench = Bench(A)
    effects = []
    for count in range(1, 201):
        effects += bench.do(Publish((Holdings.of(0, range(count)),)))
        effects += bench.run(0.01)
    effects += bench.run(2 / DEFAULT.urgent_per_s)
    urgent = [push for push in sent(effects, GossipPush, A) if push.urgent]
    assert DEFAULT.urgent_burst < len(urgent) <= DEFAULT.urgent_burst + 2.2 * DEFAULT.urgent_per_s
    values = [entry.value for push in sent(effects, GossipPush, A) for delta in push.deltas for entry in delta.entries]
    assert pack(Holdings.of(0, range(200))) in values
