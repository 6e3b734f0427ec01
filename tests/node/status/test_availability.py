"""What the status says about switching a node off, from gossip alone."""

from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.core.ids import ExpertId
from meshmoe.gossip.messages import Endpoints, NodeInfo
from meshmoe.gossip.reach import Reach
from meshmoe.gossip.roster import Roster
from meshmoe.gossip.store import NodeView
from meshmoe.gossip.whereabouts import layer_bitmaps
from meshmoe.node.status.availability import Availability, SwitchOff

DIGEST = "ab" * 32


@given(layer_bytes=st.lists(st.integers(1, 1 << 24), min_size=1, max_size=6))
@example(layer_bytes=[2_654_208, 3_059_712])  # Q4_K_M has Q6_K matrices in some layers.
def test_a_node_is_not_needed_beside_one_that_holds_the_whole_model(layer_bytes):
    sizes = {ExpertId(layer, index): size for layer, size in enumerate(layer_bytes) for index in range(8)}
    info = NodeInfo("serving", Endpoints("10.0.0.1", 7337), "test", DIGEST, sum(sizes.values()))
    views = {name: NodeView(name, 1, info=info, holdings=dict(enumerate(layer_bitmaps(sizes)))) for name in "ab"}
    found = Availability("a", DIGEST, sizes, "expert", Roster("a")).switch_off(views, {})
    assert found == dict.fromkeys("ab", SwitchOff("nothing"))


def test_the_member_that_closed_nodes_talk_through_is_needed_unless_each_can_serve_alone():
    sizes = {ExpertId(0, index): 100 for index in range(8)}
    reaches = {
        "desk": Reach(called_back=("a", "b")),
        "a": Reach(("desk",), (), ("b",)),
        "b": Reach(("desk",), (), ("a",)),
    }

    def without_desk(capacity_bytes):
        info = NodeInfo("serving", Endpoints("10.0.0.1", 7337), "test", DIGEST, capacity_bytes, stores_model=True)
        views = {name: NodeView(name, 1, info=info, reach=reach) for name, reach in reaches.items()}
        return Availability("a", DIGEST, sizes, "expert", Roster("a")).switch_off(views, {})["desk"]

    assert without_desk(800).cost == "speed"
    assert without_desk(400) == SwitchOff(
        "service", "it is the only way from a and b to the other nodes; open the ports of a second machine"
    )
