"""``python -m meshmoe.lab.placement.following FILE.npz python -m meshmoe.cli.main join ...``: a node with a given plan.

It holds what the file says under its name, ``[layers, experts]``, and agrees to nothing else. Custody, calls and the
way of a token are as always, so meshes of such nodes differ by their placement alone.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.node.instance import placement_driver
from meshmoe.placement.mesh import Mask, PlannerView
from meshmoe.placement.messages import Answer, PlanProposal
from meshmoe.placement.planner import Planner, PlannerEffect


class Follower(Planner):
    """Has one plan, and keeps it."""

    def __init__(self, given: Mask, *planner: Any) -> None:
        """Start with nothing.

        Args:
            given: What to hold.
            planner: As `Planner` takes them.
        """
        super().__init__(*planner)
        self._given = given

    def _replan(self, sight: PlannerView, now: float, out: list[PlannerEffect]) -> None:
        if not self.version:
            self._adopt(self._given, None, 0.0, out)
            self._see(sight, now)
        self.quiet = True

    def _answer(self, peer: NodeId, proposal: PlanProposal, now: float) -> Answer:
        return "loss"


def main() -> None:
    """Be the node."""
    from meshmoe.cli.main import main as join

    file, arguments = sys.argv[1], sys.argv[5:]
    with np.load(file) as archive:
        given = archive[arguments[arguments.index("--name") + 1]]
    vars(placement_driver)["Planner"] = partial(Follower, given)
    sys.argv[1:] = arguments
    join()


if __name__ == "__main__":
    main()
