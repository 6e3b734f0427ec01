"""Puts what a status shows into words, once for ``meshmoe status``, ``meshmoe doctor`` and the web page.

- `machines` covers the members: who is absent, what each one adds, and what switching it off would cost.
- `serving` covers what affects requests: a switch of the model, waits, groups and this node's warnings.
- `placement` covers the plan, and the weights that move because of it.

The verdict above them is `meshmoe.status.health`, which quotes a refusal as `meshmoe.mesh.availability` words it.
"""

from __future__ import annotations

from msgspec.structs import replace

from meshmoe.status.findings.machines import machine_findings
from meshmoe.status.findings.placement import placement_findings
from meshmoe.status.findings.serving import serving_findings
from meshmoe.status.health import health_of
from meshmoe.status.schema import FindingStatus, NodeStatus


def findings_of(status: NodeStatus) -> list[FindingStatus]:
    """Return all findings. Those of one topic are consecutive."""
    return [*machine_findings(status), *serving_findings(status), *placement_findings(status)]


def with_findings(status: NodeStatus) -> NodeStatus:
    """Return a copy of a status that has its ``health`` and its ``findings``."""
    return replace(status, health=health_of(status), findings=findings_of(status))
