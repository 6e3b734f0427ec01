"""Writes a downloaded model's packed copy, so that its first load is as quick as later ones."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import PACKED
from meshmoe.core.resources import cores, memory
from meshmoe.encoders.vision.mmproj import mmproj_digest
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.loaded_model import Rounding, load_model
from meshmoe.library.needs import DTYPES, needs_of
from meshmoe.library.removal import note_custody
from meshmoe.memory.division import holds_whole_model
from meshmoe.memory.needs import MemoryOffer
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles, repays_copy
from meshmoe.state.paths import model_name

logger = logging.getLogger(__name__)

_ACTIVITY = "packing the weights"


def pack_ahead(
    path: Path, cache_dir: Path, progress: Callable[[str, int, int], None], weights: Rounding, dtype: str
) -> None:
    """Do what a node with these ``--weights`` and ``--dtype`` would do at its first load. A failure only costs time.

    A model that this machine cannot hold alone is left as it is, because its node will need only a part of it.
    """
    try:
        _pack(path, cache_dir, progress, weights, dtype)
    except (MeshmoeError, OSError, MemoryError) as error:
        logger.debug("%s is not packed ahead: %s", path, error)


def _pack(
    path: Path, cache_dir: Path, progress: Callable[[str, int, int], None], weights: Rounding, dtype: str
) -> None:
    source = Checkpoint.open(path, cache_dir=cache_dir)
    needs = needs_of(source, weights, dtype)
    total_bytes = needs.trunk_bytes + needs.expert_bytes
    fits = holds_whole_model(MemoryOffer(memory().available_bytes, maps_trunk=True), needs)
    if source.family not in FAMILIES or not fits or not repays_copy(cache_dir, total_bytes):
        return
    progress(_ACTIVITY, 0, total_bytes)
    digest = source.manifest(cache_dir=cache_dir).model_digest
    source.encoder_digest(cache_dir=cache_dir)
    mmproj_digest(source, cache_dir)
    note_custody(path, cache_dir, digest)  # From this note, `meshmoe rm` learns which packed copy to delete.
    files = partial(PackedFiles, cache_dir / PACKED, model_name(path), digest)
    model = load_model(source, DTYPES.get(dtype), weights=weights, files=files, mtp=True, has_all_experts=True)
    if model.files is None or not model.files.repays_copy(needs.expert_bytes):
        return
    done_bytes = needs.trunk_bytes
    pool = ThreadPoolExecutor(cores(), thread_name_prefix="meshmoe-pack")
    try:
        for expert in pool.map(partial(model.load_expert, source), model.experts):
            done_bytes += expert.size_bytes
            progress(_ACTIVITY, min(done_bytes, total_bytes), total_bytes)
    finally:
        pool.shutdown(cancel_futures=True)
        if model.stream is not None:
            model.stream.close()
