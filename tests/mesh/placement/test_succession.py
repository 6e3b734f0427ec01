"""The order of succession: the same for all, and changed for nobody else by a node that comes or goes."""

import numpy as np

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.placement.planner import in_order_of_succession
from meshmoe.mesh.rendezvous import rendezvous_scores

EXPERTS = [ExpertId(layer, index) for layer in range(8) for index in range(32)]


def test_shares_follow_weights():
    best = rendezvous_scores(EXPERTS * 4, [NodeId("a"), NodeId("b")], [1, 3]).argmax(axis=1)
    assert 0.65 < best.mean() < 0.85


def test_holders_in_order_and_who_goes_changes_no_other_order():
    held = {NodeId(name): np.random.default_rng(at).random((8, 32)) < 0.7 for at, name in enumerate("abcd")}
    order = in_order_of_succession(held)
    assert all(set(names) == {name for name, mask in held.items() if mask[expert]} for expert, names in order.items())
    less = in_order_of_succession({name: mask for name, mask in held.items() if name != "c"})
    assert all(names == tuple(name for name in order[expert] if name != "c") for expert, names in less.items())
    assert {names[0] for names in order.values()} == set(held)
