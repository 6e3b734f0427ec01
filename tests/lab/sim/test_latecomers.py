"""The first node of a mesh fills its memory before others join. They must load the remaining experts at once."""

from random import Random

import numpy as np

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.lab.sim.protocols.weights.world import Machine, WeightsWorld

COUNT = 256
SIZE = 9 << 20
"""Of an expert of a model like Qwen3-30B-A3B."""

ROOM = int(0.42 * COUNT) * SIZE


def test_all_experts_are_held_soon_after_others_come():
    experts = {ExpertId(at // 32, at % 32): SIZE for at in range(COUNT)}
    names = [NodeId(name) for name in ("one", "two", "three")]
    world = WeightsWorld(Random(0), experts, {name: Machine(ROOM, 1.0, 0.0) for name in names})
    world.plans = True

    def held():
        return {expert for node in world.living() if node.custody for expert in node.custody.machine.resident}

    world.start(names[0], world.new_disk(whole_model=True))
    world.clock.run_until(60.0)
    assert len(held()) == ROOM // SIZE
    for name in names[1:]:
        world.start(name, world.new_disk(whole_model=True))
    world.clock.run_until(90.0)
    assert len(held()) == COUNT, "the other nodes must not wait for the first one to drop experts"
    world.clock.run_until(240.0)
    planned = {node.name: node.placement.planner for node in world.living()}
    assert all(planner.quiet for planner in planned.values())
    for node in world.living():
        resident = np.zeros((8, 32), bool)
        for expert in node.custody.resident:
            resident[expert] = True
        assert (planned[node.name].held & ~resident).sum() == 0, "weights are where the plan says"
