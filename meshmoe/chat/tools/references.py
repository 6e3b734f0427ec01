"""Limits how deeply a schema nests through its ``$ref`` chains, which llguidance follows by recursion."""

from __future__ import annotations

from typing import Any

import networkx as nx

from meshmoe.chat.errors import wrong
from meshmoe.chat.tools.schemas import referenced
from meshmoe.core.nesting import DEPTH_MAX, NestingError, containers_in

REFERENCED_DEPTH_MAX = 5 * DEPTH_MAX
"""The most levels of JSON along a chain of references. llguidance overflows an 8 MiB stack from about 1600.

It is higher than the limit for plain JSON, because definitions that refer to each other count as one chain.
"""


def check_references(schema: dict[str, Any], field: str, what: str) -> None:
    """Raise `RequestError` if a schema's references nest too deeply. It names the request's ``field``, and ``what``."""
    if _referenced_depth(schema) > REFERENCED_DEPTH_MAX:
        problem = f"{what} cannot be enforced: through its references, {NestingError(REFERENCED_DEPTH_MAX)}"
        raise wrong(field, f"{problem}; use fewer definitions that refer to each other")


def _referenced_depth(schema: dict[str, Any]) -> int:
    """Return an upper limit of the levels on any path through a schema that follows no reference twice."""
    root_depth, references = _outline(schema)
    depths = {"#": root_depth}
    edges = {"#": references}
    for reference in references - {"#"}:
        target = referenced(reference, schema)
        # An anchor or a URL may stand for any part of the schema.
        depths[reference], edges[reference] = (root_depth, {"#"}) if target is None else _outline(target)
    groups = nx.condensation(nx.DiGraph(edges))
    totals: dict[int, int] = {}
    for group in reversed(list(nx.topological_sort(groups))):
        own = sum(depths[reference] for reference in groups.nodes[group]["members"])
        totals[group] = own + max((totals[following] for following in groups[group]), default=0)
    return max(totals.values())


def _outline(schema: Any) -> tuple[int, set[str]]:
    """Return a schema's own depth, and the references in it."""
    depth = 0
    references = set[str]()
    level = containers_in([schema])
    while level:
        depth += 1
        references |= {one["$ref"] for one in level if isinstance(one, dict) and isinstance(one.get("$ref"), str)}
        level = [inner for one in level for inner in containers_in(one)]
    return depth, references
