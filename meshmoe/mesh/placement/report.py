"""What the status says about each node's part in the present plan."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.cost.inputs import Mask, MeshCosts
from meshmoe.mesh.placement.cost.request_time import Contributions, contributions
from meshmoe.mesh.placement.cost.token_time import worth


@dataclass
class PlanReport:
    """What each node contributes under a plan. The results take a while, and are computed when they are first read."""

    node: NodeId | None = None
    mesh: MeshCosts | None = None
    held: Mask | None = None

    @cached_property
    def worth_s(self) -> dict[NodeId, float | None]:
        """Each node's contribution to the time per token; see `meshmoe.mesh.placement.cost.token_time.worth`."""
        if self.mesh is None or self.held is None:
            return {}
        return dict(zip(self.mesh.nodes, worth(self.mesh, self.held), strict=True))

    @cached_property
    def contributions(self) -> Contributions | None:
        """What the others contribute to the requests of ``node``. None unless the plan holds the whole model."""
        if self.mesh is None or self.held is None or not self.mesh.is_complete(self.held):
            return None
        return contributions(self.mesh, self.held, self.mesh.nodes.index(self.node))
