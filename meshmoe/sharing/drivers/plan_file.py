"""Stores a node's part of the plan, so that a restart or a turn loads the same experts and fetches none."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec
import numpy as np

from meshmoe.core.checksums import checked, with_checksum
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.core.ids import ExpertId
from meshmoe.mesh.placement.cost.inputs import Mask, ModelBytes
from meshmoe.mesh.placement.messages import pack_held, unpack_held
from meshmoe.mesh.placement.restart_hold import PlannerSnapshot
from meshmoe.mesh.placement.settings import SETTINGS

_PLANS = "plans"
"""Has a file for each shared model, named by its digest."""

_ONLY_PLAN = "plan.msgpack"
"""Where earlier releases have stored the plan of their one model."""


class _Stored(msgspec.Struct, frozen=True):
    model_digest: str
    memory_bytes: int
    held: bytes
    settled: PlannerSnapshot | None = None


_STORED = msgspec.msgpack.Decoder(_Stored)


class PlanFile:
    """The file in a state directory. Without it a node only moves more weights, so its errors are ignored."""

    def __init__(self, directory: Path, model_digest: str, memory_bytes: int, share: Collection[ExpertId] = ()) -> None:
        """Read the file for a model, on a node with this capacity. Blocks.

        ``share`` is `ModelSource.share`. It stands in for a stored plan, because the first node to load the new model
        would otherwise plan to hold all of it.
        """
        self._share = share
        self._path = directory / _PLANS / model_digest
        self._earlier_path = directory / _ONLY_PLAN
        self._model_digest = model_digest
        self._memory_bytes = memory_bytes
        self._at_start = self._read_stored()

    def read(self, model: ModelBytes) -> Mask | None:
        """Return the experts of the stored plan, or None if there is none for this model and capacity."""
        if self._share:
            held = np.zeros(model.expert_bytes.shape, bool)
            for expert in self._share:
                held[expert] = True
            return held
        stored = self._at_start
        try:
            return None if stored is None else unpack_held(stored.held, model)
        except ValueError:
            return None

    def read_settled(self) -> PlannerSnapshot | None:
        """Return the stored `Planner.settled` for a process without any counts of its workload, if any."""
        stored = self._at_start
        settled = None if stored is None else stored.settled
        return settled and msgspec.structs.replace(settled, use_version=0)

    def _read_stored(self) -> _Stored | None:
        try:
            path = self._path if self._path.exists() else self._earlier_path
            stored = _STORED.decode(checked(path.read_bytes()) or b"")
        except (OSError, ValueError, msgspec.MsgspecError):
            return None
        is_alike = SETTINGS.is_same_memory(stored.memory_bytes, self._memory_bytes)
        return stored if is_alike and stored.model_digest == self._model_digest else None

    def write(self, held: Mask, settled: PlannerSnapshot | None = None) -> None:
        """Store a node's planned experts, and its `Planner.settled`. Blocks."""
        content = msgspec.msgpack.encode(_Stored(self._model_digest, self._memory_bytes, pack_held(held), settled))
        with suppress(MeshmoeError):
            write_whole(self._path, with_checksum(content))
