"""The verdict on a mesh, with which ``meshmoe status``, ``meshmoe doctor`` and the web page begin."""

from __future__ import annotations

from meshmoe.core.ids import in_words
from meshmoe.core.units import plural
from meshmoe.status.schema import HealthStatus, Level, NodeStatus
from meshmoe.status.slowdowns import find_slowdowns

_RESTING = {"idle": "models are loaded on request", "asleep": "the shared model sleeps until a request needs it"}


def health_of(status: NodeStatus) -> HealthStatus:
    """Say whether the mesh is healthy, slow, degraded or not serving, and why."""
    slowdowns = find_slowdowns(status)
    if not status.serving.ready:
        summary = f"not serving: {status.serving.reason or 'the node gave no reason'}"
        disk_problems = [slowdown.text for slowdown in slowdowns if slowdown.cause == "disk"]
        return HealthStatus(level="error", summary=summary, text="; ".join([summary, *disk_problems]))

    coverage = status.coverage
    is_complete = coverage is not None and coverage.covered == coverage.total
    causes = {slowdown.cause for slowdown in slowdowns}
    reasons = [slowdown.text for slowdown in slowdowns]
    if status.custody is not None and (lost := status.custody.lost_total):
        loss = f"{plural(lost, status.part)} lost (requests that need one fail)"
        return _with_problems(status, "degraded but serving", [loss, *_failed_nodes(status), *reasons], "error")
    if failed := _failed_nodes(status):
        return _with_problems(status, "degraded but serving", [*failed, *reasons])
    if is_complete and causes == {"loading"}:  # More weights only add copies or speed.
        return _healthy(status, f"the whole model is loaded; {reasons[0]}")
    if causes & {"disk", "paging"} or ("loading" in causes and not is_complete):
        return _with_problems(status, "degraded but serving", reasons)
    if slowdowns:
        return _with_problems(status, "healthy but slow", reasons)
    if coverage is not None and not is_complete:  # Too little is missing to count as a slowdown.
        counts = f"{coverage.total - coverage.covered:,} of {plural(coverage.total, status.part)}"
        return _with_problems(status, "degraded but serving", [f"still loading {counts}"])
    if status.phase == "serving" or resting_note(status):
        return _healthy(status, resting_note(status) or "the whole model is loaded")
    step = "loading the model"
    if status.switch is not None and status.switch.stage in ("draining", "loading"):
        step = f"changing to {status.switch.model}"
    return _healthy(status, f"{step}; requests wait for it", "warning")


def resting_note(status: NodeStatus) -> str:
    """Say why a node that takes requests has no shared model in memory. Empty in any other phase."""
    return _RESTING.get(status.phase, "")


def _healthy(status: NodeStatus, state: str, level: Level = "info") -> HealthStatus:
    summary = f"healthy: {_nodes_up(status)}"
    return HealthStatus(level=level, summary=summary, text=f"{summary}, {state}")


def _with_problems(status: NodeStatus, verdict: str, problems: list[str], level: Level = "warning") -> HealthStatus:
    summary = f"{verdict}: {_nodes_up(status)}"
    return HealthStatus(level=level, summary=summary, text="; ".join([summary, *problems]))


def _nodes_up(status: NodeStatus) -> str:
    states = [peer.state for peer in status.peers if peer.state != "left"]
    return f"{states.count('alive')} of {plural(len(states), 'node')} up"


def _failed_nodes(status: NodeStatus) -> list[str]:
    problems = []
    for state, words in (("dead", "down"), ("suspect", "not responding")):
        if names := [peer.node for peer in status.peers if peer.state == state]:
            problems.append(f"{in_words(names)} {'is' if len(names) == 1 else 'are'} {words}")
    return problems
