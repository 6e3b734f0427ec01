"""Takes part in a group that another node leads."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from meshmoe.core.errors import MeshmoeError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.engine.engine import Engine
from meshmoe.native.exchange import Exchange
from meshmoe.network.network import Network
from meshmoe.sharing.drivers.group.timing import LinkTimer

logger = logging.getLogger(__name__)


class Following:
    """This node as a follower. Use it only on the trio thread.

    Attributes:
        members: The group that it follows in, beginning with the leader; empty if there is none.
        exchange: That group's connections.
    """

    def __init__(self, network: Network, engine: Engine, timer: LinkTimer) -> None:
        self.members: Sequence[str] = ()
        self.exchange: Exchange | None = None
        self._network = network
        self._engine = engine
        self._timer = timer
        self._ended_waited_s = 0.0

    @property
    def waited_s(self) -> float:
        """The total time that this node has spent in exchanges as a follower."""
        return self._ended_waited_s + (self.exchange.table.waited_ns / 1e9 if self.exchange else 0.0)

    async def follow(self, members: Sequence[str], exchange: Exchange) -> None:
        """Compute the leader's steps until the group ends, and close its connections."""
        leader = NodeId(members[0])
        self.members = members
        self.exchange = exchange
        self._timer.shape(exchange, members)
        try:
            await self._engine.follow(exchange)
        except PeerError as error:
            self._network.messenger.blame(leader, "bad_message", error)
        except (MeshmoeError, MemoryError, OSError) as error:
            logger.info("this node leaves the group of %s: %r", leader, error)
        finally:
            self.members = ()
            self.exchange = None
            self._ended_waited_s += exchange.table.waited_ns / 1e9
            exchange.close()

    def check_members(self) -> None:
        """Leave the group if a member has gone."""
        if self.exchange is None:
            return
        self._timer.shape(self.exchange, self.members)
        if self._timer.unavailable(self.members):
            self.exchange.interrupt()
