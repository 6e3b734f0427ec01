"""Loads the trunk of a model that generates text, and its drafters, with a node's options."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial

from meshmoe.chat.tokenizers import template_problem
from meshmoe.core.errors import brief
from meshmoe.core.files import PACKED
from meshmoe.engine.draft_loading import with_draft_model
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.library.needs import DTYPES, drafter_bytes
from meshmoe.loading.source import ModelSource, require_trunk
from meshmoe.memory.division import holds_whole_model
from meshmoe.memory.needs import ModelNeeds
from meshmoe.model.store.forms import may_write_files
from meshmoe.model.store.source import WeightSource
from meshmoe.native.packed_files import DeferredFiles, PackedFiles
from meshmoe.state.offers import idle_offer
from meshmoe.state.paths import model_name
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)


def load_for_node(
    settings: NodeSettings, source: ModelSource, *, trial: bool = False, has_all_experts: bool = False
) -> LoadedModel:
    """Load the trunk. Blocks.

    A ``trial`` uses neither a GPU nor the disk. For ``has_all_experts``, see `load_model`.

    Raises:
        MeshmoeError: See `load_model`.
    """
    kind = DeferredFiles if source.is_provisional else PackedFiles
    files = partial(kind, settings.cache_dir / PACKED, source.name, source.manifest.model_digest)
    has_files = not trial and may_write_files(settings.packed_copy, is_from_peers=source.store is not None)
    needs = require_trunk(settings, source.source, has_files=has_files)
    model = load_model(
        source.source,
        None if settings.dtype == "auto" else DTYPES[settings.dtype],
        settings.decode,
        weights=settings.weights,
        files=files if has_files else None,
        mtp=not trial and settings.drafts.uses_models,
        kv_cache_type=settings.kv_cache_type,
        map_trunk=_must_map_trunk(settings, needs),
        has_all_experts=has_all_experts,
        device="cpu" if trial else settings.device,
    )
    if model.maps_trunk:
        logger.info("only the layers that this node computes take RAM: the trunk is in %s", settings.cache_dir / PACKED)
    if not trial and (problem := template_problem(model.tokenizer)):
        logger.warning("%s cannot chat: %s", source.name, problem)
    return model if trial else _with_draft_option(settings, source, model)


def drafter_bytes_for(settings: NodeSettings, source: WeightSource) -> int:
    """Estimate the RAM of the drafters that `load_for_node` will load. Blocks."""
    if settings.decode == "generic":
        return 0
    return drafter_bytes(source, settings.draft_model, settings.cache_dir, uses_own=settings.drafts.uses_models)


def _with_draft_option(settings: NodeSettings, source: ModelSource, model: LoadedModel) -> LoadedModel:
    """Return the model with the ``--draft-model``, if there is one, or with the reason why that is off."""
    problem = settings.draft_warning
    if settings.draft_model is not None:
        name = model_name(settings.draft_model)
        try:
            return replace(with_draft_model(model, settings.draft_model, settings.cache_dir), draft_name=name)
        except Exception as error:  # the model generates the same tokens without it
            problem = f"{name} cannot draft for {source.name}: {brief(error)}"
            logger.warning("%s", problem)
    return replace(model, draft_warning="; ".join(filter(None, (problem, model.draft_warning))))


def _must_map_trunk(settings: NodeSettings, needs: ModelNeeds) -> bool:
    """Return whether a node cannot hold the whole model. One that can needs no packed copy of the trunk on its disk."""
    offers = map(idle_offer, (settings, replace(settings, capacity=None)))
    return not all(holds_whole_model(offer, needs) for offer in offers)
