"""What crosses PCIe during decode: a share of the missing experts, and uploads. Both follow from measured speeds."""

from __future__ import annotations

from typing import NamedTuple

_BUS_SHARE = 0.5
"""The share of PCIe's time that uploads may take. Each layer's routing and CPU outputs cross it too."""

STEP_S_MAX = 0.1
"""A longer time between two steps is a pause, and no reason to queue more uploads."""

_BOOKKEEPING_COST = 0.3
"""The compute thread's own work for an upload, in missed calls."""

_STAGED_TRAFFIC = 3
"""A staged expert passes through RAM three times: it is read, written and read again."""

EIGHTHS = 8
_FEW_ROWS = 32
"""The unit of the GPU's share, and the most rows for which it has one. See ``gpu_host/offload/misses.h``."""

_EIGHTHS_CHANGE_MIN = 0.75
"""Each share has its own graphs, so it changes only when it is off by so much."""

_ROUND_TRIP_S = 40e-6
"""What a layer loses if the host must read its routing: two more graphs, and the copies in both directions."""


class StepSpeeds(NamedTuple):
    """What was measured in the recent decode steps.

    Attributes:
        step_s: The duration of the last step.
        cpu_share: The share of the steps in which the CPU computed experts.
        cpu_byte_s: The CPU's seconds per byte of an expert; 0 if unknown.
        upload_byte_s: PCIe's seconds per byte; 0 if unknown.
        link_byte_s: The same for kernels that read experts in RAM; 0 if they cannot.
        link_share: The share of the steps in which they did.
        missed_bytes: The size of the experts that a row misses in a layer.
    """

    step_s: float
    cpu_share: float
    cpu_byte_s: float
    upload_byte_s: float
    link_byte_s: float
    link_share: float
    missed_bytes: float


class MissDivision(NamedTuple):
    """How the experts that a decode step misses are divided between the PCIe link and the CPU.

    Attributes:
        eighths: The link's share.
        undivided_rows_max: In steps of up to so many rows, the link takes all, which saves the round trips to the host.
    """

    eighths: int = 0
    undivided_rows_max: int = 0


def divide_misses(speeds: StepSpeeds, expert_bytes: int, before: MissDivision) -> MissDivision:
    """Return the division with which a layer's experts are finished soonest."""
    if not speeds.link_byte_s:
        return MissDivision()
    link_s = speeds.link_byte_s * expert_bytes
    cpu_s = speeds.cpu_byte_s * expert_bytes or link_s
    share = cpu_s / (cpu_s + link_s)
    is_off = abs(EIGHTHS * share - before.eighths) >= _EIGHTHS_CHANGE_MIN
    eighths = round(EIGHTHS * share) if is_off else before.eighths
    # Dividing pays once it saves more than a round trip, but a single miss still takes the faster side's whole time.
    faster_s = min(link_s, cpu_s)
    saved_s = link_s - faster_s
    few_misses = _ROUND_TRIP_S / saved_s if saved_s > _ROUND_TRIP_S else (_ROUND_TRIP_S + faster_s) / link_s
    misses_max = max(few_misses, _ROUND_TRIP_S / max(1e-12, link_s * (1 - share)))
    rows_max = min(_FEW_ROWS, misses_max * expert_bytes / max(1.0, speeds.missed_bytes))
    return MissDivision(eighths, int(rows_max))


def upload_budget_bytes(speeds: StepSpeeds, queued_bytes: int, expert_bytes: int) -> int:
    """Return how much may be queued after a step, beside what is still queued. An idle bus always takes one expert."""
    step_bytes = _BUS_SHARE * min(speeds.step_s, STEP_S_MAX) / speeds.upload_byte_s if speeds.upload_byte_s else 0
    return max(int(step_bytes) - queued_bytes, 0 if queued_bytes else expert_bytes)


def upload_cost(speeds: StepSpeeds, *, is_pinned: bool, overlaps: bool) -> float:
    """Return how much an upload delays the tokens, in missed calls of the same expert.

    A missed call reads the expert from RAM once. An upload competes with that only while the CPU or the link is busy
    with such calls. If copies do not overlap kernels, as with Vulkan, the GPU also waits for the whole upload.
    """
    cost = _BOOKKEEPING_COST + (1 if is_pinned else _STAGED_TRAFFIC) * max(speeds.cpu_share, speeds.link_share)
    if not overlaps and speeds.cpu_byte_s:
        cost += speeds.upload_byte_s / speeds.cpu_byte_s
    return cost
