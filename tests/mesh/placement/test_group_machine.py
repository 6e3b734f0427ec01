"""A group is changed only for a clear gain, and one that has failed costs little time."""

from dataclasses import replace

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.group_machine import Dissolve, GroupMachine, Lead, Observed, Placed, next_wait_s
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
    machine.handle(Lead(members, layers, 1.0, is_on_trial=False))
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


def test_a_further_member_that_slows_the_group_is_left_out():
    machine = leading()
    three = placed((10e9, 10e9, 10e9))
    assert ends(machine, three)
    (larger,) = machine.handle(three)
    machine.handle(larger)
    withdrawn, _ = machine.handle(Observed(moving=False, trial_speed=0.9, move_s={"n01": 10.0, "n02": 10.0}))
    assert withdrawn.peer == "n02"


def test_a_group_that_is_always_slow_is_tried_only_a_few_times_a_day():
    """Its model is small, so moving it costs nothing."""
    now_s = 0.0
    wait_s = 0.0
    for _ in range(12):
        withdrawn, _ = leading().handle(Observed(moving=False, slow_speedup=0.5, slowest="n01", move_s={"n01": 0.0}))
        wait_s = next_wait_s(withdrawn.least_s, wait_s, now_s, now_s + 5.0)
        now_s += 5.0 + wait_s
    assert now_s > 24 * 3600
