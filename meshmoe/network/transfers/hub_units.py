"""Downloads weights from the hub as well as from peers, taking each piece from the faster source.

The node that downloaded the model has its name on the hub, and the `Welcome` message passes that on. Pieces from the
hub are verified against the manifest like those from peers. Without a hub, nodes get everything from each other.
With peers on a 50 Mbit/s link and a fast hub, a node had a model of 0.4 GB three times as soon [measured].
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.library.hub.parts"]

import logging
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.library.hub.parts import open_parts
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName

logger = logging.getLogger(__name__)

_READ_TIMEOUT_S = 20.0
"""The time limit for one piece. After a timeout, only peers are used."""


class TransferTimes:
    """Estimates how long a source takes per piece. ``waiting`` counts its requests in flight."""

    def __init__(self) -> None:
        self.waiting = 0
        self._piece_s = 0.0

    def expected_s(self) -> float:
        """Estimate when one more piece would arrive. Until the first is measured, only one request is allowed."""
        if not self._piece_s:
            return float("inf") if self.waiting else 0.0
        return self._piece_s * (self.waiting + 1)

    @contextmanager
    def measured(self) -> Iterator[None]:
        """Measure the transfer of one piece."""
        self.waiting += 1
        began_s = trio.current_time()
        beside = self.waiting
        try:
            yield
            each_s = (trio.current_time() - began_s) / beside
            self._piece_s = each_s if not self._piece_s else 0.8 * self._piece_s + 0.2 * each_s
        finally:
            self.waiting -= 1


class HubUnits:
    """The mesh's weights on a hub, whose transfer times are kept in ``pace``."""

    def __init__(self, remote: WeightSource, stop: threading.Event) -> None:
        """Use `open_hub_units`. Setting ``stop`` ends all reading."""
        self._remote = remote
        self._stop = stop
        self.pace = TransferTimes()

    async def read_experts(self, layer: int, indices: Sequence[int]) -> list[memoryview] | None:
        """Read whole experts of one layer. Returns None on failure, as `read` does."""
        contents = []
        for index in indices:
            unit = UnitName("expert", "", layer, index)
            content = await self.read(unit, 0, self._remote.unit_bytes(unit))
            if content is None:
                return None
            contents.append(content)
        return contents

    async def read(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview | None:
        """Read a piece of a unit. Returns None on failure, after which the hub should not be used again."""
        read = partial(self._remote.read_unit, unit, offset_bytes, length_bytes)
        try:
            with self.pace.measured(), trio.fail_after(_READ_TIMEOUT_S):
                return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
        except (MeshmoeError, OSError, trio.TooSlowError) as error:
            problem = str(error) or "timed out"
        except Exception as error:  # the HTTP libraries raise their own errors
            problem = f"{type(error).__name__}: {error}"
        self._stop.set()
        logger.info("the remaining weights come from peers, because the hub has failed")
        logger.debug("the hub has failed: %s", problem)  # its advice is for a download that has stopped
        return None


def open_hub_units(origin: str, store: PartialStore) -> HubUnits:
    """Find a store's model on the hub. This reads the model's headers, which takes seconds.

    Args:
        origin: ``owner/name[:tag]@commit``.
        store: This node's store. The headers are kept in its directory temporarily.

    Raises:
        MeshmoeError: The hub is unreachable or does not have this model.
    """
    parts = open_parts(origin, store.directory)
    if parts.layout_digest != store.manifest.layout_digest:
        raise CheckpointError(f"{origin} has other experts than the mesh's model")
    return HubUnits(parts.weights, threading.Event())
