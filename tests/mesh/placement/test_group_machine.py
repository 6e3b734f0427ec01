"""A group is changed only for a clear gain, and one that has failed costs little time."""

from dataclasses import replace

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.group_machine import (
    Bypass,
    Dissolve,
    GroupMachine,
    Lead,
    Observed,
    Placed,
    Withdraw,
    Withdrawal,
    next_wait_s,
)
from tests.mesh.placement.wired_meshes import GBE, MOE, graph_of

LAYERS = range(48)
PAIR = "n00", "n01"


def placed(speeds=(10e9, 10e9), layers=LAYERS, *, moving=False, tokens_per_s=()):
    """All nodes hold the same whole layers."""
    graph = graph_of(MOE, speeds, GBE, 1.1)
    for name, rate in zip(graph, tokens_per_s, strict=False):
        graph.nodes[name]["box"] = replace(graph.nodes[name]["box"], tokens_per_s=rate)
    held = np.zeros((len(speeds), *MOE.expert_bytes.shape), bool)
    held[:, layers] = True
    return Placed(mesh_of(MOE, graph), held, ["n00"], is_follower=False, moving=moving)


def leading(members=PAIR, layers=LAYERS):
    machine = GroupMachine("n00", LAYERS)
    machine.handle(Lead(members, layers, 1.0))
    return machine


def ends(machine, event):
    return any(isinstance(effect, Dissolve) for effect in machine.handle(event))


def test_a_group_is_rebuilt_only_for_a_clear_gain():
    assert not ends(leading(layers=range(40)), placed(layers=range(41)))
    assert ends(leading(layers=range(20)), placed(layers=range(41)))


@pytest.mark.parametrize("moving", [False, True])
def test_a_group_takes_all_layers_as_soon_as_it_can(moving):
    assert ends(leading(layers=range(47)), placed(moving=moving))


def test_a_group_is_not_rebuilt_for_each_layer_that_arrives():
    assert not ends(leading(layers=range(20)), placed(layers=range(41), moving=True))


@pytest.mark.parametrize(("tokens_per_s", "is_replaced"), [((10.0, 12.0), False), ((10.0, 30.0), True)])
def test_the_leader_changes_only_for_far_more_requests(tokens_per_s, is_replaced):
    assert ends(leading(), placed(tokens_per_s=tokens_per_s)) == is_replaced


def verdicts(*, is_busy, seconds=3600):
    """Return the effects of a group that always measures half of one node's speed, by the second."""
    machine = leading()
    seen = (Observed(now_s, moving=False, speedup=0.5, slowest="n01", is_busy=is_busy) for now_s in range(seconds))
    return {one.now_s: effects for one in seen if (effects := machine.handle(one))}


def test_a_busy_member_never_ends_a_group():
    assert verdicts(is_busy=True) == {now_s: [Bypass()] for now_s in range(0, 3600, 10)}


def test_a_group_that_stays_slow_on_idle_machines_ends():
    *bypasses, (ended_s, (withdrawn, ended)) = verdicts(is_busy=False).items()
    assert all(effects == [Bypass()] for _, effects in bypasses)
    assert 100 < ended_s <= 120
    assert isinstance(withdrawn, Withdraw) and withdrawn.peer == "n01" and isinstance(ended, Dissolve)


def test_a_member_that_always_fails_is_tried_only_a_few_times_a_day():
    now_s = 0.0
    wait_s = 0.0
    for _ in range(14):
        withdrawn, _ = leading().handle(Observed(now_s, moving=False, failure=("n01", "n01 has sent NaN")))
        wait_s = next_wait_s(withdrawn.least_s, wait_s, now_s, now_s + 5.0)
        now_s += 5.0 + wait_s
    assert now_s > 24 * 3600


@pytest.mark.parametrize(("pause_s", "is_offered"), [(1.0, True), (3600.0, False)])
def test_a_short_pause_of_a_link_is_hidden_from_plans(pause_s, is_offered):
    link = Withdrawal()
    link.withdraw(pause_s, 0.0)
    assert link.may_offer([], 0.5) == is_offered
