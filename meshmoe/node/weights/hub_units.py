"""Weights from the hub that a mesh's model came from, beside those from peers: each piece from where it comes sooner.

Whoever fetched the model knows its name there, and a mesh's `Welcome` passes it on. What comes is checked by the
manifest's digests, like everything from peers. Without a hub, nodes get all from each other.
"""

from __future__ import annotations

import logging
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName

logger = logging.getLogger(__name__)

READ_TIMEOUT_S = 20.0
"""For a piece, after which a peer is asked and the hub no more."""


class TransferTimes:
    """How long pieces take from somewhere, of which some are ``waiting`` for."""

    def __init__(self) -> None:
        self.waiting, self._piece_s = 0, 0.0

    def expected_s(self) -> float:
        """Until one more piece would be here; nothing is known before the first one, which is tried alone."""
        if not self._piece_s:
            return float("inf") if self.waiting else 0.0
        return self._piece_s * (self.waiting + 1)

    @contextmanager
    def measured(self) -> Iterator[None]:
        """Around the fetching of a piece."""
        self.waiting += 1
        began_s, beside = trio.current_time(), self.waiting
        try:
            yield
            each_s = (trio.current_time() - began_s) / beside
            self._piece_s = each_s if not self._piece_s else 0.8 * self._piece_s + 0.2 * each_s
        finally:
            self.waiting -= 1


class HubUnits:
    """The same weights on a hub.

    Attributes:
        pace: How fast they come.
    """

    def __init__(self, remote: WeightSource, stop: threading.Event) -> None:
        """Use `open_hub_units`; ``stop`` ends all reading."""
        self._remote, self._stop = remote, stop
        self.pace = TransferTimes()

    async def read(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview | None:
        """A piece of a unit; None if it does not come, and then nothing else should be asked for."""
        read = partial(self._remote.read_unit, unit, offset_bytes, length_bytes)
        try:
            with self.pace.measured(), trio.fail_after(READ_TIMEOUT_S):
                return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
        except (MeshmoeError, OSError, trio.TooSlowError) as error:
            problem = str(error) or "it is silent"
        except Exception as error:  # of the libraries that ask it
            problem = f"{type(error).__name__}: {error}"
        self._stop.set()
        logger.info("the hub gives no more weights (%s): peers do", problem)
        return None


def open_hub_units(origin: str, store: PartialStore) -> HubUnits:
    """Find a store's model on the hub; reads headers, which takes seconds.

    Args:
        origin: ``owner/name[:tag]@commit``.
        store: Of this node; what is read for the headers goes into its directory for a moment.

    Raises:
        MeshmoeError: There is no hub, or not this model.
    """
    from meshmoe.model.hub.download import look_up
    from meshmoe.model.hub.parts import fetch_headers, work_dir

    name, _, commit = origin.rpartition("@")
    work = work_dir(store.directory, commit)
    work.mkdir(exist_ok=True)
    try:
        parts = fetch_headers(look_up(name, commit, work), work, lambda _: ())
    finally:
        shutil.rmtree(work, ignore_errors=True)  # what is open stays readable
    if [layer.expert_bytes for layer in parts.remote.layers] != [layer.expert_bytes for layer in store.layers]:
        raise CheckpointError(f"{origin} has other experts than the mesh's model")
    return HubUnits(parts.remote, parts.stop)
