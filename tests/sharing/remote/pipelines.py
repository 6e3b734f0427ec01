"""Runs whole nodes as a pipeline with fixed layers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshmoe.routes.stages import PipelineCosts, Stage


def slow(*families):
    return [pytest.param(family, marks=pytest.mark.slow) for family in families]


def run_pipelines(node, pipelines):
    """From now on the test says which layers peers compute for a node, and not the plan."""
    prefill = vars(node.worker.engine.backend).get("fixed_routes", {}).get("prefill")  # from `run_prefill_route`
    fix_routes(node, usual=tuple(pipelines), offers={}, ungrouped={}, costs={}, overflow=(), prefill=prefill)


def in_chunks_of(rows, route):
    """Return costs for a route with which the largest chunks are the fastest."""
    stages = (Stage(route[0][0].node, 1.0, 1e-3, 1),)
    return PipelineCosts(stages, stages, chunk_rows_max=rows)


def run_prefill_route(node, route):
    """From now on the test says which route a node's long prompts take."""
    fix_routes(node, prefill=route)


def fix_routes(node, **fields):
    """Give some fields of a node's route table values that its router does not change."""
    backend = node.worker.engine.backend
    fixed = vars(backend).setdefault("fixed_routes", {})
    fixed.update(fields)

    def store(_, table):
        vars(backend)["routes"] = replace(table, **fixed)

    routes = property(lambda _: vars(backend)["routes"], store)
    backend.__class__ = type("Told", (type(backend),), {"routes": routes})
    backend.routes = backend.routes
