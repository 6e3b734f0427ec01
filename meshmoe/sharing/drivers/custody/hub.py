"""Opens the hub for custody while experts are missing. At any other time, a node makes no request to it."""

from __future__ import annotations

import logging
import time
from contextlib import closing
from functools import partial

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.library.hub_cache import is_offline
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.availability import HubAccess
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.network.network import Network
from meshmoe.network.transfers.hub_units import HubUnits
from meshmoe.sharing.drivers.custody.driver import CustodyDriver

logger = logging.getLogger(__name__)

_STARTED_S = time.time()

_LOOK_S = 1.0

RETRY_S = 60.0
_RETRY_S_MAX = 3600.0
"""The first and the longest pause after the hub has failed."""


def hub_access_for(source: ModelSource | ModelRef) -> HubAccess | None:
    """Return whether and since when this node could download a model's experts."""
    return HubAccess(_STARTED_S) if source.origin and not is_offline() else None


class HubFallback:
    """Lets custody download the experts that no running node has, once `Availability.needs_hub` says so."""

    def __init__(self, network: Network, source: ModelSource, custody: CustodyDriver) -> None:
        self._network = network
        self._source = source
        self._custody = custody
        custody.availability.hub = hub_access_for(source)

    async def run(self) -> None:
        """Work until cancelled."""
        access = self._custody.availability.hub
        pause_s = RETRY_S
        while access is not None and self._source.store is not None:
            await self._network.activity.next_beat(_LOOK_S)
            if not self._is_needed():
                continue
            await trio.sleep(_LOOK_S)  # A peer's report of its disk may be on its way.
            if self._is_needed() and (failure := await self._supply()):
                logger.warning("the missing weights cannot be downloaded now: %s", failure)
                access.retry_s = time.time() + pause_s
                pause_s = min(2 * pause_s, _RETRY_S_MAX)

    def _is_needed(self) -> bool:
        custody = self._custody
        return custody.availability.needs_hub(self._network.gossip.view.nodes, custody.on_disk, time.time())

    async def _supply(self) -> str:
        """Keep the hub open for as long as it is needed. Returns why it has failed, if it has."""
        source = self._source
        assert source.store is not None
        logger.info("downloading the weights that no running node has from %s", source.origin)
        try:
            opening = partial(HubUnits, source.origin, source.store, source.name, source.files.weights)
            hub = await trio.to_thread.run_sync(opening, abandon_on_cancel=True)
        except MeshmoeError as error:
            return str(error)
        with closing(hub):
            self._custody.use_hub(hub)
            while self._is_needed() and not hub.failure:  # noqa: ASYNC110
                await trio.sleep(_LOOK_S)
            self._custody.use_hub(None)
        return hub.failure
