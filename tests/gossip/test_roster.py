"""Members are remembered while they are off, and all nodes come to agree on who is forgotten."""

from itertools import permutations

from meshmoe.core.ids import ExpertId
from meshmoe.core.messages import Endpoints
from meshmoe.gossip.messages import NodeInfo, pack, unpack
from meshmoe.gossip.roster import FORGET_AFTER_S, Roster
from meshmoe.gossip.store import NodeView
from meshmoe.gossip.whereabouts import Stored, layer_bitmaps

SOME = layer_bitmaps([ExpertId(0, 1), ExpertId(2, 9)])


def view(node, generation=1, state="serving", experts=SOME, **changes):
    info = NodeInfo(state, Endpoints("10.0.0.1", 7337), "test", "5a" * 20)
    return {node: NodeView(node, generation, info=info, stored=Stored(experts), **changes)}


def knowing(me, views, now_s=100):
    roster = Roster(me)
    roster.observe(views, now_s)
    return roster


def tell(sender, receiver, now_s=200):
    receiver.observe(view("peer", absent=unpack("absent", pack(sender.news({})))), now_s)


def absent(roster):
    return [record.node for record in roster.absent(view("peer"))]


def test_a_member_is_remembered_with_its_experts_for_a_month():
    roster = Roster("a", knowing("a", view("b")).records.values())
    roster.observe({}, 99 + FORGET_AFTER_S)
    (record,) = roster.absent({})
    assert (record.node, record.seen_s, record.experts) == ("b", 100, (b"\x02", b"", b"\x00\x02"))
    roster.observe({}, 100 + FORGET_AFTER_S)
    assert not roster.records


def test_a_member_that_fails_again_while_it_starts_still_has_its_experts():
    roster = knowing("a", view("b"))
    roster.observe(view("b", 2, "starting", ()) | view("never-served", 1, "starting"), 150)
    assert [(one.node, one.seen_s, one.experts) for one in roster.absent({})] == [("b", 150, SOME)]


def test_a_member_that_has_left_is_remembered_until_it_is_replaced():
    roster = knowing("a", view("b") | view("c"))
    roster.note_leave("b")
    assert absent(roster) == ["b", "c"]
    roster.forget_leavers({})
    assert absent(roster) == ["c"]


def test_an_expelled_member_is_neither_shown_nor_gossiped():
    roster = Roster("a", knowing("a", view("b")).records.values(), is_admitted=lambda _: False)
    assert not roster.absent({}) and not roster.news({}).members


def test_forgetting_spreads_in_any_order_and_lasts_until_the_next_run():
    for order in permutations(range(3)):
        rosters = [knowing("a", view("b")), knowing("fast-clock", view("b"), 9000), Roster("newcomer")]
        tell(rosters[1], rosters[2])
        assert absent(rosters[2]) == ["b"]
        rosters[0].forget("b", 0, 150)
        for sender in order:
            for receiver in order:
                tell(rosters[sender], rosters[receiver])
        assert not any(map(absent, rosters))
        rosters[1].observe(view("b", 2), 300)
        tell(rosters[1], rosters[0])
        assert absent(rosters[0]) == ["b"]


def test_the_latest_records_are_gossiped_if_not_all_fit():
    roster = Roster("a")
    for number in range(20):
        roster.observe(view(f"n{number}", experts=(b"\xff" * 32,) * 60), number)
    news = unpack("absent", pack(roster.news({})))
    assert [record.node for record in news.members] == ["n19", "n18", "n17"]
