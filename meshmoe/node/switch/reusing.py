"""Takes a node's part of a download from an earlier revision with the same weights, such as one with another tokenizer.

What is copied here is verified against the publisher's digests like any other part.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from meshmoe.core.errors import CheckpointError
from meshmoe.core.expert_sets import ExpertSet, ExpertSizes
from meshmoe.library.hub.staging import Staging
from meshmoe.loading.source import ModelSource
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName

logger = logging.getLogger(__name__)

type OpenWeights = Callable[[], AbstractAsyncContextManager[ModelSource | None]]
"""Opens what a node has of the earlier revision, if anything."""


@dataclass(frozen=True)
class Reuse:
    """What a node may copy.

    Attributes:
        open: Opens the earlier revision.
        share: The numbers of the experts for which the disk must keep space.
        experts_max: How many experts the disk can take, including those.
    """

    open: OpenWeights
    share: Sequence[int]
    experts_max: int

    def copy(self, source: WeightSource, staging: Staging, batch_bytes: int, *, trunk: bool) -> Iterator[int]:
        """Copy the missing experts, and perhaps the trunk, and yield the size of each batch. Raises as `Staging`.

        Whatever cannot be read is left to the download.
        """
        sizes = ExpertSizes({expert: source.expert_bytes(expert) for expert in source.experts()})
        for batch in sizes.batches(self._wanted(source, staging), batch_bytes):
            try:
                units = {expert.index: source.read_expert_unit(expert) for expert in batch}
            except CheckpointError as error:
                logger.info("some experts are downloaded again: %s", error)
                continue
            staging.put_experts(batch.lowest().layer, units)
            yield sizes.bytes_of(batch)
        while trunk and staging.trunk_bytes < source.trunk_bytes:
            try:
                content = source.read_verified(UnitName("trunk"), staging.trunk_bytes, batch_bytes)
            except CheckpointError as error:
                logger.info("the rest of the trunk is downloaded again: %s", error)
                return
            staging.append_to_trunk(content)
            yield len(content)

    def _wanted(self, source: WeightSource, staging: Staging) -> ExpertSet:
        experts = list(source.experts())
        share = {experts[number] for number in self.share if number < len(experts)}
        here = [expert for expert in experts if source.has_expert(expert) and expert not in staging.digests]
        others = [expert for expert in here if expert not in share]
        others_max = max(0, self.experts_max - len(share.union(staging.digests)))
        return ExpertSet.of([*share.intersection(here), *others[:others_max]])
