"""The released function that created a node's expert pool apart from its start."""

from __future__ import annotations

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.node.engine_plan import pool_for
from meshmoe.node.models.needs import needs_of_loaded
from meshmoe.node.models.source import ModelSource
from meshmoe.node.offers import GpuRooms, first_offer
from meshmoe.node.settings import NodeSettings


def make_pool(
    settings: NodeSettings, source: ModelSource, model: LoadedModel, limits: EngineLimits, *, maps: bool
) -> ExpertPool:
    """Create the expert pool, with the configured capacity or as much memory as the machine can spare.

    ``maps`` is whether experts are mapped from files, in which case those on a GPU need no RAM.

    Raises:
        CapacityError: The capacity is too small for a single expert.
    """
    needs = needs_of_loaded(model)
    offer = first_offer(settings, model, needs.trunk_bytes, GpuRooms(model, limits).planned, maps=maps)
    return pool_for(offer, needs, settings, source, model, maps=maps)
