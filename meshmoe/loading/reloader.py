"""Loads each expert in the form that `form_of` chooses, and reloads those whose form or checksum has become wrong."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Literal, Protocol

import trio

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.model.store.forms import Conditions, Form, form_of

logger = logging.getLogger(__name__)

_SETTLE_S = 15.0
"""How long the plan and the resident experts must stay the same before any change of form that can wait."""

_BUSY_PAUSE_S = 0.5
"""The pause between two changes of form while requests run, if those only free disk space or add a packed copy."""


def conditions_of(
    model: LoadedModel,
    files: ExpertStore,
    capacity_bytes: int,
    *,
    can_page: bool,
    packed_copy: Literal["auto", "on", "off"],
    is_download: bool,
    ram_bytes: int,
) -> Conditions:
    """Describe a node that has no plan yet. ``ram_bytes`` is the RAM for experts, which the capacity may exceed."""
    own: Literal["download", "user"] = "download" if is_download else "user"
    packed_bytes = sum(model.expert_bytes[expert.layer] for expert in model.experts)
    return Conditions(
        origin="peers" if files.is_from_peers else own,
        packed_copy="off" if model.files is None else packed_copy,
        has_gpu=bool(model.gpus),
        can_page=can_page,
        packed_bytes=model.expert_bytes,
        compact_bytes=model.least_expert_bytes,
        capacity_bytes=capacity_bytes,
        ram_bytes=min(capacity_bytes, ram_bytes),
        repays_copy=model.files is not None and model.files.repays_copy(packed_bytes),
    )


class Intake(Protocol):
    """Gets a resident expert's weights again; see `meshmoe.sharing.weights.unit_intake.ExpertIntake`."""

    async def reload(self, expert: ExpertId, *, is_usable: bool = True) -> None:
        """Replace its weights in the pool. After a failure, the old ones stay only with ``is_usable``."""


class Reloader:
    """Replaces resident experts one at a time: damaged ones first, and then those in the wrong form.

    Attributes:
        conditions: What decides the forms now.
    """

    def __init__(
        self,
        model: LoadedModel,
        files: ExpertStore,
        pool: ExpertPool,
        conditions: Conditions,
        is_computing: Callable[[], bool],
        has_needs: Callable[[], bool] = lambda: False,
    ) -> None:
        """The functions return whether the node computes for a request, and whether one has lately lacked an expert."""
        self._model = model
        self._files = files
        self._pool = pool
        self.conditions = conditions
        self._is_computing = is_computing
        self._has_needs = has_needs
        self._forms: dict[ExpertId, Form] = {}
        """The form that each expert was last given, even if a full disk has kept it in RAM."""
        self._damaged: set[ExpertId] = set()
        self._woken = trio.Event()

    def plan(self, wanted: ExpertSet) -> None:
        """Take note of the experts that a new plan gives to this node."""
        if self._model.stream is not None:
            self._model.stream.keep(wanted)
        before = self.conditions
        layers = wanted.layers()
        counts = tuple(layers.get(layer, 0).bit_count() for layer in range(len(before.packed_bytes)))
        now = replace(before, planned=counts)
        self.conditions = now
        if now.compact_layers != before.compact_layers:
            logger.info("the experts of %d layers are kept compact, to fit in memory", len(now.compact_layers))
        if form_of(0, before) is Form.RAM and form_of(0, now) is Form.MAPPED:
            logger.info(
                "this node holds more experts than its capacity, so it keeps a packed copy of %s on disk for now",
                format_size(now.planned_bytes),
            )
        if now != before:
            self._woken.set()

    def mark_damaged(self, expert: ExpertId) -> None:
        """Have an expert loaded again at once. If that fails, it is dropped."""
        self._damaged.add(expert)
        self._woken.set()

    @start_phase("experts")
    def load(self, expert: ExpertId) -> Expert:
        """Load an expert in its form, on any thread. Raises as `LoadedModel.load_expert`."""
        form = self._form_for(expert)
        source = self._files.source
        weights = self._model.load_expert(source, expert, compact=form is Form.COMPACT, in_ram=form is Form.RAM)
        if self.conditions.has_gpu:  # otherwise the one thread that uploads would take all page faults
            weights.up.touch_pages()
        self._forms[expert] = form
        return weights

    def _form_for(self, expert: ExpertId) -> Form:
        held_bytes = self._pool.used_bytes
        is_hurried = False
        if expert not in self._pool:
            held_bytes += self.conditions.packed_bytes[expert.layer]
            is_hurried = self._has_needs() and not self._files.has_copy(expert)
        elif self._forms.get(expert) is Form.RAM:  # the experts that came after it have gone into files
            held_bytes = 0
        return form_of(expert.layer, self.conditions, held_bytes, is_hurried=is_hurried)

    async def run(self, intake: Intake) -> None:
        """Work until cancelled."""
        finished = None
        while True:
            changes = self._pool.changes
            with trio.move_on_after(_SETTLE_S):
                await self._woken.wait()
            is_settled = not self._woken.is_set() and changes == self._pool.changes
            self._woken = trio.Event()
            while self._damaged:
                await intake.reload(self._damaged.pop(), is_usable=False)
            state = self.conditions, self._pool.changes
            if state == finished:
                continue
            await self._convert(intake, is_settled=is_settled)
            if is_settled and not self._woken.is_set() and await trio.to_thread.run_sync(self.drop_unused_copies):
                finished = state

    async def _convert(self, intake: Intake, *, is_settled: bool) -> None:
        """Reload the experts in the wrong form, until something more urgent comes. Only making space cannot wait."""
        if not is_settled and not self.conditions.compact_layers:
            return
        for expert in self._pool.weights():
            if self._woken.is_set():
                return
            form = self._form_for(expert)
            if form is self._forms.get(expert) or not (is_settled or form is Form.COMPACT):
                continue
            can_wait = {form, self._forms.get(expert)} == {Form.RAM, Form.MAPPED} and self.conditions.fits(0)
            if can_wait and self._is_computing():
                await trio.sleep(_BUSY_PAUSE_S)
            await intake.reload(expert)

    def announce_copy(self) -> None:
        """Tell the user what a packed copy of the model's files will cost, unless it has been begun. Blocks."""
        is_copied = form_of(0, self.conditions) is Form.MAPPED and not self._files.is_from_peers
        if is_copied and self._model.stream is None and not self._files.has_copies():  # A stream has announced it.
            self._files.announce_copy(sum(self._model.expert_bytes[expert.layer] for expert in self._model.experts))

    def drop_unused_copies(self) -> bool:
        """Delete the packed copies that the plan does without. Returns False if that must wait for another node.

        Deleting files that the other node has mapped would free no space, and its next start would pack them again.
        """
        if form_of(0, self.conditions) is not Form.RAM or not self._files.has_copies():
            return True
        if self._files.are_copies_shared():
            return False
        mapped = {expert for expert in self._pool.weights() if self._forms.get(expert) is Form.MAPPED}
        self._files.drop_copies(expert for expert in self._model.experts if expert not in mapped)
        return True
