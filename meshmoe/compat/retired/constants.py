"""Released constants that have no effect. Most settings of placement are in `meshmoe.placement.settings`."""

from typing import Any

CONSTANTS: dict[str, dict[str, Any]] = {
    "meshmoe.engine.backends.native.gpu": {"MOVES_MAX": 64, "HALF_LIFE_LOOKS": 30},
    "meshmoe.model.hub.ollama": {
        "REPLACEMENTS": {"gptoss": "ggml-org/gpt-oss-20b-GGUF", "glm4moelite": "unsloth/GLM-4.7-Flash-GGUF"}
    },
    "meshmoe.model.hub.parts": {"HEADER_BYTES_MAX": 100_000_000},
    "meshmoe.node.local.loading": {"KV_TOKENS_MIN": 4096, "KV_TOKENS_WANTED": 32_768, "KV_SPARE_SHARE": 0.25},
    "meshmoe.node.local.registry": {"REMEMBERED_S": 300.0},
    "meshmoe.node.measure.calibration": {"LOOK_S": 0.25, "MOVING_S_MAX": 600.0},
    "meshmoe.node.drivers.group.leading": {"STILL_S_MAX": 3.0, "MOVING_GAIN": 2.0, "RETRY_MOVES": 50},
    "meshmoe.node.drivers.group.timing": {"FAILED_S": 1.0, "SLOWER_S": 120.0},
    "meshmoe.node.drivers.group.driver": {"LOOK_S": 0.5, "LOOK_ANYHOW_S": 10.0},
    "meshmoe.node.drivers.routes": {"LOOK_S": 0.5, "LOOK_ANYHOW_S": 5.0, "GAIN_MIN": 0.1, "AT_HOME": 0.75},
    "meshmoe.node.drivers.placement": {"LOOK_S": 10.0, "MOVING_LOOK_S": 3.0},
    "meshmoe.remote.calls": {"CALLS_MIN": 10, "CALLS_KEPT": 1024},
    "meshmoe.placement.demand": {"RATE_FACTOR": 4.0, "UNSEEN_FACTOR": 3.0, "UNSEEN_MIN": 1e-4},
    "meshmoe.placement.cost.groups": {"SPEEDUP_MIN": 1.1, "MEMBER_GAIN": 0.02, "PREFILL_WIRE_SHARE": 0.5},
    "meshmoe.placement.search.plan": {"DEATHS": 0.3, "REPAID_S": 3600.0},
    "meshmoe.placement.planner": {
        "GAIN": 0.05,
        "GAIN_SEEN": 0.01,
        "MISSED_MIN": 1e-3,
        "NEIGHBOURS": 12,
        "STEP_S": 0.5,
        "TIMING_S_MAX": 6.0,
        "CALM_S": 3.0,
        "RETURN_S": 15.0,
        "URGENT_S": 0.2,
        "STARTING_S_MAX": 120.0,
        "MOVING_S_MAX": 600.0,
        "MEASURING_S": 10.0,
        "TURN_S": 1.0,
        "ANSWER_S": 6.0,
        "PROMISE_S": 9.0,
    },
    "meshmoe.placement.cost.token_time": {"BUSY_MAX": 0.9, "STEPS_MIN": 0.02, "QUEUE_ROUNDS_MAX": 6},
}
"""By module: each name with its released value."""


class ReleasedBackend:
    """The released attribute of `meshmoe.engine.backends.base.Backend` that ``routes`` has replaced."""

    long_chunks = False


class ReleasedMeshCosts:
    """The released field of `meshmoe.placement.cost.inputs.MeshCosts` that has no effect."""

    stall_s = None


class ReleasedCustodyDriver:
    """The released method of `meshmoe.node.drivers.custody.driver.CustodyDriver` that ``hand_over`` has replaced."""

    async def wait_leave_news(self: Any) -> None:
        """Wait until the handover has made progress or ended."""
        await self.leaving.changes.wait()


class ReleasedServingNode:
    """The released method of `meshmoe.lab.sim.serving.ServingNode` that ``observer`` has replaced."""

    def is_due(self: Any, task: str, cause: object) -> bool:
        """Return whether a decision's inputs have changed, or whether it has not been made for 20 s."""
        decisions = vars(self).setdefault("_decisions", {})
        last_cause, due_s = decisions.get(task, (None, 0.0))
        if cause == last_cause and self.world.clock.now < due_s:
            return False
        decisions[task] = cause, self.world.clock.now + 20.0
        return True
