"""Passes a node's plan and demand counts to its next process, so that a restart moves no weights.

The file is deleted when the model is loaded again. It has counts of expert calls, and no routing of single tokens.
Without it a node only moves more weights, so its errors are ignored, and so is another release's format.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.core.checksums import checked, with_checksum
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.system import system
from meshmoe.mesh.placement.demand import DemandCounts
from meshmoe.mesh.placement.restart_hold import PlannerSnapshot
from meshmoe.mesh.placement.settings import SETTINGS

_FILE = "restart.msgpack"


class RestartState(msgspec.Struct, frozen=True):
    """What a node has learned about its mesh's model.

    Attributes:
        model_digest: That model.
        saved_s: The wall-clock time at which the node has stopped.
        planner: The plans that it knew.
        resident: The experts that it held.
        demand: Its requests' use of the experts.
        lengths: The lengths of its recent prompts and responses, in tokens.
    """

    model_digest: str
    saved_s: float
    planner: PlannerSnapshot
    resident: frozenset[ExpertId]
    demand: DemandCounts
    lengths: list[tuple[int, int]]

    @property
    def age_s(self) -> float:
        """The time since the node has stopped."""
        return max(0.0, time.time() - self.saved_s)

    def snapshot_for(self, node: NodeId, memory_bytes: int) -> PlannerSnapshot | None:
        """Return the planner's snapshot, or None if the node needs a new plan for another name or capacity."""
        own = self.planner.nodes.get(node)
        return self.planner if own is not None and SETTINGS.is_same_memory(own.memory_bytes, memory_bytes) else None


def write_restart_state(directory: Path, state: RestartState) -> None:
    """Store the state in a state directory. Blocks."""
    with suppress(MeshmoeError):
        write_whole(directory / _FILE, with_checksum(msgspec.msgpack.encode(state)), 0o600)


def take_restart_state(directory: Path, model_digest: str) -> RestartState | None:
    """Delete the stored state, and return it if it is for this model. Blocks."""
    path = directory / _FILE
    try:
        content = path.read_bytes()
        system.remove(path)
        state = msgspec.msgpack.decode(checked(content) or b"", type=RestartState)
    except (OSError, ValueError, msgspec.MsgspecError):
        return None
    return state if state.model_digest == model_digest else None
