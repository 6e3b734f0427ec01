"""A node with a fixed plan.

Run it with ``python -m meshmoe.lab.emulation.fixed_plan FILE.npz python -m meshmoe.cli.main join ...``.

The node holds the ``[layers, experts]`` mask stored under its name in the file, and accepts no other plan. Custody,
expert calls and routing work as usual, so meshes of such nodes differ only in their placement.
"""

from __future__ import annotations

import runpy
import sys
from functools import partial
from typing import Any

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.cost.inputs import Mask
from meshmoe.mesh.placement.events import PlannerEffect
from meshmoe.mesh.placement.messages import Answer, PlanProposal
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.sharing.drivers import placement as placement_driver


class Follower(Planner):
    """A planner that keeps one fixed plan."""

    def __init__(self, given: Mask, *planner: Any) -> None:
        """Create the planner.

        Args:
            given: The experts to hold.
            planner: The arguments of `Planner`.
        """
        super().__init__(*planner)
        self._given = given

    def _replan(self, view: PlannerView, now: float, out: list[PlannerEffect]) -> None:
        if not self.version:
            self._adopt(self._given, None, None, now, out)
            self._see(view, now)
        self.quiet = True
        self.use_version = view.use.version

    def _is_outdated(self, view: PlannerView) -> bool:
        return not self.quiet or view.use.version != self.use_version

    def _answer(self, peer: NodeId, proposal: PlanProposal, now: float) -> Answer:
        return "loss"


def main() -> None:
    """Run the node."""
    file = sys.argv[1]
    arguments = sys.argv[5:]
    with np.load(file) as archive:
        given = archive[arguments[arguments.index("--name") + 1]]
    vars(placement_driver)["Planner"] = partial(Follower, given)
    sys.argv[1:] = arguments
    runpy.run_module("meshmoe", run_name="__main__")


if __name__ == "__main__":
    main()
