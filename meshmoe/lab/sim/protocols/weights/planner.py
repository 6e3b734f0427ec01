"""One simulated node's planner, which `meshmoe.sharing.drivers.placement` drives on a real one."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.lab.sim.protocols.process import Alarm
from meshmoe.lab.sim.protocols.world import Node
from meshmoe.mesh.gossip.values import Plan
from meshmoe.mesh.membership.events import (
    Send,
)
from meshmoe.mesh.placement.cost.inputs import Mask, ModelBytes
from meshmoe.mesh.placement.events import Follow, PlannerEvent, PublishPlan, Wake
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.restart_hold import PlannerSnapshot

_TRUNK_BYTES = 4_000_000
_ROW_BYTES = 4096
_TOP_K = 2
"""The sizes of the model that the planner sees."""


def model_of(expert_bytes: Mapping[ExpertId, int]) -> ModelBytes:
    """Return a model with these experts."""
    sizes = np.zeros((1 + max(e.layer for e in expert_bytes), 1 + max(e.index for e in expert_bytes)), np.int64)
    for expert, size in expert_bytes.items():
        sizes[expert] = size
    return ModelBytes(sizes, _TRUNK_BYTES, _ROW_BYTES, min(_TOP_K, sizes.shape[1]))


class PlannerPart:
    """The planner. A planning pass takes no virtual time.

    Attributes:
        held: The experts that the current plans assign to each node.
    """

    def __init__(
        self,
        node: Node,
        model: ModelBytes,
        publish: Callable[[Plan], None],
        follow: Callable[[], None],
        last: Mask | None = None,
        before: PlannerSnapshot | None = None,
    ) -> None:
        """``follow`` is called when `held` has changed. ``last`` and ``before`` are from the node's previous run."""
        self.model = model
        rng = np.random.default_rng([node.generation, *node.name.encode()])
        self.planner = Planner(node.name, model, rng, node.process.now_s, last, before)
        self.held: Mapping[NodeId, ExpertSet] = {}
        self._node = node
        self._publish = publish
        self._follow = follow
        self._alarm = Alarm(node.process, self.planner.next_deadline, lambda: self.feed(Wake()))

    @property
    def wants(self) -> ExpertSet:
        """The experts that the plan assigns to this node."""
        return self.held.get(self._node.name, NO_EXPERTS)

    def feed(self, event: PlannerEvent) -> None:
        """Hand an event to the planner, and carry out what it asks for."""
        for effect in self.planner.handle(event, self._node.process.now_s):
            match effect:
                case Send(peer=peer, message=message):
                    self._node.send(peer, message, must_be_connected=False)
                case PublishPlan(plan=plan):
                    self._publish(plan)
                case Follow(held=held):
                    self.held = held
                    self._follow()
        self._alarm.set()
