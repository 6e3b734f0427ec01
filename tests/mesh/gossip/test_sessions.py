"""A node withdraws the entries about its shared model, and hides those of peers that have another."""

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.gossip.config import DEFAULT
from meshmoe.mesh.gossip.machine import Gossip, Publish, Withdraw
from meshmoe.mesh.gossip.values import Holdings, Load, NodeInfo

A, B = NodeId("a"), NodeId("b")
DAY, NIGHT = "a" * 40, "b" * 40
LAYER_OF = {DAY: 0, NIGHT: 1}


def info(digest):
    return NodeInfo("serving", Endpoints("10.0.0.1", 1024), "test", digest, 100)


def reader(digest):
    gossip = Gossip(DEFAULT, B, 1, Random(0), 0.0)
    gossip.handle(Publish((info(digest),)), 0.0)
    gossip._store.appear(A, 1, suspect=False)
    return gossip


def deltas_of(steps):
    """Have a node serve some models in turn, where None is a sleep. Returns one delta for each change."""
    owner = Gossip(DEFAULT, A, 1, Random(0), 0.0)
    events = [Publish((Load(1, 2),))]
    for digest in steps:
        events += (
            [Withdraw()]
            if digest is None
            else [Publish((info(digest),)), Publish((Holdings.of(LAYER_OF[digest], [3]),))]
        )
    deltas = []
    for event in events:
        before = owner._own.upto
        owner.handle(event, 0.0)
        deltas.append(owner._own.delta(before, 1 << 20)[0])
    return deltas, owner


def test_a_sleeping_node_holds_nothing_and_keeps_its_other_entries():
    gossip = reader(DAY)
    *awake, asleep = deltas_of([DAY, None])[0]
    for delta in awake:
        gossip._store.absorb(delta, 0.0)
    assert gossip.view.holders(ExpertId(0, 3)) == (A,)
    gossip._store.absorb(asleep, 0.0)
    view = gossip.view.nodes[A]
    assert (gossip.view.held(), view.info.state, view.load) == (set(), "starting", Load(1, 2))


def test_a_peer_with_another_model_is_starting_until_this_node_has_that_too():
    gossip = reader(DAY)
    for delta in deltas_of([DAY, NIGHT])[0]:
        gossip._store.absorb(delta, 0.0)
    assert (gossip.view.held(), gossip.view.nodes[A].info.state) == (set(), "starting")
    gossip.handle(Publish((info(NIGHT),)), 0.0)
    assert (gossip.view.held(), gossip.view.nodes[A].info) == ({ExpertId(1, 3)}, info(NIGHT))


@given(st.lists(st.sampled_from([DAY, NIGHT, None]), max_size=6), st.randoms(use_true_random=False))
def test_no_order_of_deltas_shows_another_models_experts(steps, rng):
    deltas, owner = deltas_of([None, *steps])
    rng.shuffle(deltas)
    gossip = reader(DAY)
    for delta in deltas:
        gossip._store.absorb(delta, 0.0)
        assert not gossip.view.holders(ExpertId(1, 3))
    assert gossip._store.replicas[A].entries == owner._own.entries
