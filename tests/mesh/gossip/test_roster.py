"""Members are remembered while they are off, and all nodes come to agree on who is forgotten."""

from itertools import permutations

from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.gossip.roster import FORGET_AFTER_S, Roster
from meshmoe.mesh.gossip.values import LocalModelInfo, NodeInfo, pack, unpack
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.gossip.whereabouts import Absent, Stored

SOME = ExpertSet.of([ExpertId(0, 1), ExpertId(2, 9)]).bitmaps()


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


def having(node, names, **changes):
    return view(node, models=tuple(LocalModelInfo(name, "embed", 1, 1, "0" * 16) for name in names), **changes)


@given(
    had=st.lists(st.sets(st.sampled_from("xyz")), min_size=3, max_size=3),
    fates=st.lists(st.sampled_from(["serves", "suspect", "fails", "leaves"]), min_size=3, max_size=3),
)
@example(had=[{"x"}, set(), set()], fates=["leaves", "serves", "serves"])
def test_every_local_model_is_served_or_has_a_known_holder(had, fates):
    models = dict(zip("bcd", had, strict=True))
    roster = Roster("a")
    views = {}
    for (node, names), fate in zip(models.items(), fates, strict=True):
        roster.observe(having(node, names), 100)
        if fate == "leaves":
            roster.note_leave(node)
        elif fate != "fails":
            views |= having(node, names, suspect=fate == "suspect")
    roster.forget_leavers(views)
    newcomer = Roster("e")
    newcomer.observe(view("peer", absent=unpack("absent", pack(roster.news(views)))), 200)
    serving = [node for node, fate in zip(models, fates, strict=True) if fate == "serves"]
    for one in (roster, Roster("a", roster.records.values()), newcomer):
        only = one.only_models(views)
        for node, names in models.items():
            elsewhere = {name for other in serving if other != node for name in models[other]}
            assert only.get(node, []) == sorted(names - elsewhere)


def test_models_outlast_a_record_that_had_no_room_for_them():
    for is_older_first in (False, True):
        (record,) = knowing("a", having("b", ["x"])).records.values()
        records = [record, replace(record, seen_s=150, models=None)]
        roster = Roster("c")
        for one in reversed(records) if is_older_first else records:
            roster.observe(view("peer", absent=Absent((one,))), 200)
        assert (roster.records["b"].seen_s, roster.only_models({})) == (150, {"b": ["x"]})


def test_many_models_displace_no_record_from_gossip():
    roster = Roster("a")
    for node in "bcdefg":
        roster.observe(having(node, [f"{node}{number:40}" for number in range(80)]), 100)
    members = unpack("absent", pack(roster.news({}))).members
    assert [record.experts for record in members] == [SOME] * 6
    assert 0 < sum(record.models is not None for record in members) < 6
