"""How much may be uploaded during decode, and what an upload costs the tokens. Both follow from measured speeds."""

from __future__ import annotations

from typing import NamedTuple

_BUS_SHARE = 0.5
"""The share of PCIe's time that uploads may take. Each layer's routing and CPU outputs cross it too."""

_STEP_S_MAX = 0.1
"""A longer time between two steps is a pause, and no reason to queue more uploads."""

_BOOKKEEPING_COST = 0.3
"""The compute thread's own work for an upload, in missed calls."""

_STAGED_TRAFFIC = 3
"""A staged expert passes through RAM three times: it is read, written and read again."""


class StepSpeeds(NamedTuple):
    """What was measured in the recent decode steps.

    Attributes:
        step_s: The duration of the last step.
        cpu_share: The share of the steps in which the CPU computed experts.
        cpu_byte_s: The CPU's seconds per byte of an expert; 0 if unknown.
        upload_byte_s: PCIe's seconds per byte; 0 if unknown.
    """

    step_s: float
    cpu_share: float
    cpu_byte_s: float
    upload_byte_s: float


def upload_budget_bytes(speeds: StepSpeeds, queued_bytes: int, expert_bytes: int) -> int:
    """Return how much may be queued after a step, beside what is still queued. An idle bus always takes one expert."""
    step_bytes = _BUS_SHARE * min(speeds.step_s, _STEP_S_MAX) / speeds.upload_byte_s if speeds.upload_byte_s else 0
    return max(int(step_bytes) - queued_bytes, 0 if queued_bytes else expert_bytes)


def upload_cost(speeds: StepSpeeds, *, is_pinned: bool, overlaps: bool) -> float:
    """Return how much an upload delays the tokens, in missed calls of the same expert.

    A missed call reads the expert from RAM once. An upload takes that bandwidth only while the CPU computes experts.
    If copies do not overlap kernels, as with Vulkan, the GPU also waits for the whole upload.
    """
    cost = _BOOKKEEPING_COST + (1 if is_pinned else _STAGED_TRAFFIC) * speeds.cpu_share
    if not overlaps and speeds.cpu_byte_s:
        cost += speeds.upload_byte_s / speeds.cpu_byte_s
    return cost
