"""The released task that moved experts between RAM and packed files. See `form_of` instead."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import trio

from meshmoe.core.ids import ExpertId
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.native.packed_format import MappedFile

logger = logging.getLogger("meshmoe.node.weights.packed_copy")

_SETTLE_S = 15.0
"""How long the resident experts must stay the same before they are moved between RAM and files."""

_BUSY_PAUSE_S = 0.5
"""The pause between two experts while requests run. Moving them to RAM only frees disk space, so it can wait."""


def announce_packed_copy(model: LoadedModel, packed: Path, digest: str) -> None:
    """Tell the user what the packed copy of a model's files will cost, unless the cache ``packed`` has begun it."""
    if not any(packed.glob(f"*{digest[:16]}*/[0-9]*")):
        logger.info(
            "a packed copy of the experts will take up to %s in %s, for faster restarts and for paging; "
            "--packed-copy off does without it",
            format_size(sum(model.expert_bytes[expert.layer] for expert in model.experts)),
            packed,
        )


class PackedOverflow:
    """Keeps a node's experts in RAM alone while its plan fits there, and in packed files while it does not.

    Attributes:
        fits: Whether the latest plan fits in RAM.
    """

    def __init__(
        self,
        model: LoadedModel,
        pool: ExpertPool,
        ram_bytes: int,
        reload: Callable[[ExpertId], Awaitable[None]],
        is_busy: Callable[[], bool],
    ) -> None:
        """``ram_bytes`` is the RAM for experts. ``reload`` loads a resident one again, to where `is_for_ram` says.

        ``is_busy`` returns whether the node computes for a request.
        """
        self._model = model
        self._pool = pool
        self._ram_bytes = ram_bytes
        self._reload = reload
        self._is_busy = is_busy
        self.fits = True

    def plan(self, wanted: Sequence[ExpertId]) -> None:
        """Take note of the experts that a new plan gives to this node."""
        wanted_bytes = sum(self._model.expert_bytes[expert.layer] for expert in wanted)
        fits = wanted_bytes <= self._ram_bytes
        if self.fits and not fits:
            logger.info(
                "this node holds more experts than its capacity, so it keeps a packed copy of %s on disk for now",
                format_size(wanted_bytes),
            )
        self.fits = fits

    def is_for_ram(self, expert: ExpertId) -> bool:
        """Return whether an expert that is loaded now needs no file. Safe on any thread."""
        added_bytes = 0 if expert in self._pool else self._model.expert_bytes[expert.layer]
        return self.fits and self._pool.used_bytes + added_bytes <= self._ram_bytes

    async def run(self) -> None:
        """Work until cancelled."""
        moved = None
        deleted = None
        while True:
            before = self.fits, self._pool.changes
            await trio.sleep(_SETTLE_S)
            if before != (self.fits, self._pool.changes):
                continue
            if before != moved:
                await self._move_experts()
                moved = before
            if self.fits and before != deleted and await trio.to_thread.run_sync(self._delete_unused):
                deleted = before

    async def _move_experts(self) -> None:
        """Move the resident experts to where the plan wants them."""
        fits = self.fits
        for expert in self._pool.experts():
            if fits != self.fits:
                return
            is_mapped = self._is_mapped(expert)
            if fits and is_mapped and self.is_for_ram(expert):
                if self._is_busy():
                    await trio.sleep(_BUSY_PAUSE_S)
                await self._reload(expert)
            elif not fits and not is_mapped:
                await self._reload(expert)

    def _is_mapped(self, expert: ExpertId) -> bool:
        weights = self._pool.get(expert)
        return weights is not None and MappedFile.of(weights.up) is not None

    def _delete_unused(self) -> bool:
        """Delete the files that this node has not mapped. Returns False if that must wait for another node to stop.

        Deleting files that the other node has mapped would free no space, and its next start would pack them again.
        """
        if self._model.files is None or self._model.files.is_shared():
            return False
        assert self._model.source is not None
        unused = (expert for expert in self._model.experts if self.fits and not self._is_mapped(expert))
        open_expert_store(self._model.source, self._model.files).drop_copies(unused)
        return True
