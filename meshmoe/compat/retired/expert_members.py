"""Released members of the loaded model and of custody's parts, which `ExpertStore` and `form_of` have replaced."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from meshmoe.model.store.expert_store import open_expert_store

if TYPE_CHECKING:
    from meshmoe.core.ids import ExpertId
    from meshmoe.model.store.forms import Conditions
    from meshmoe.model.store.partial import PartialStore
    from meshmoe.model.store.source import WeightSource
    from meshmoe.native.packed_files import PackedFiles


class ReleasedModel:
    """Methods of `LoadedModel`."""

    source: WeightSource
    files: PackedFiles | None

    def delete_expert(self, store: PartialStore, expert: ExpertId) -> None:
        """Delete an expert from a store, together with its packed copies in the cache. Raises `OSError`."""
        open_expert_store(store, self.files).drop(expert)

    def delete_packed_copy(self, expert: ExpertId) -> None:
        """Delete an expert from the cache of packed files, if it is there."""
        open_expert_store(self.source, self.files).drop_copies([expert])


class ReleasedReloader:
    """Lets a `Reloader` stand in for ``CustodyDriver.compaction`` and ``CustodyDriver.overflow``."""

    conditions: Conditions

    @property
    def layers(self) -> frozenset[int]:
        """The layers whose experts should be compact."""
        return self.conditions.compact_layers

    @property
    def is_allowed(self) -> bool:
        """Whether any may be."""
        return not self.conditions.can_page

    def allow(self, *, is_allowed: bool) -> None:
        """Say whether experts that do not fit are kept compact, or else paged."""
        self.conditions = replace(self.conditions, can_page=not is_allowed)

    @property
    def fits(self) -> bool:
        """Whether the latest plan fits in RAM."""
        return self.conditions.planned_bytes <= self.conditions.ram_bytes
