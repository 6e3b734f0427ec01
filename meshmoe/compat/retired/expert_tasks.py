"""Released classes and functions that took a `WeightSource` or a cache's path where there is an `ExpertStore` now."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import trio

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.custody.events import CustodyEvent
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.engine import Engine
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.model.store.source import WeightSource
from meshmoe.node.weights.rechecks import FileChecks
from meshmoe.node.weights.transfer import UnitClient
from meshmoe.node.weights.unit_intake import ExpertIntake


class UnitIntake(ExpertIntake):
    """An `ExpertIntake` for a source."""

    def __init__(
        self,
        source: WeightSource,
        pool: ExpertPool,
        unit_client: UnitClient,
        load_expert: Callable[[WeightSource, ExpertId], Expert],
        feed: Callable[[CustodyEvent], None],
    ) -> None:
        super().__init__(open_expert_store(source, None), pool, unit_client, lambda one: load_expert(source, one), feed)


class Rechecks(FileChecks):
    """`FileChecks` that reload damaged experts themselves."""

    def __init__(
        self,
        source: WeightSource,
        pool: ExpertPool,
        intake: ExpertIntake,
        engine: Engine,
        unit_client: UnitClient,
        peers: Callable[[], Sequence[NodeId]],
    ) -> None:
        self._reload_expert = intake.reload
        files = open_expert_store(source, None)
        super().__init__(files, pool, intake, engine, self._reload, partial(unit_client.fetch, peers=peers))

    async def run(self) -> None:
        """Work until cancelled. Raises as `FileChecks.run`."""
        async with trio.open_nursery() as self._nursery:
            await super().run()

    def _reload(self, expert: ExpertId) -> None:
        self._nursery.start_soon(partial(self._reload_expert, expert, is_usable=False))


def maps_experts(model: LoadedModel, packed: Path, digest: str) -> bool:
    """Return whether all experts can be mapped from files. The model knows its cache, so the rest is ignored."""
    assert model.source is not None
    files = open_expert_store(model.source, model.files)
    return files.can_page(model.expert_bytes, is_rounded=model.rounded is not None)


has_space_to_page = maps_experts
