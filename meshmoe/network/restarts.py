"""Keeps a member's place while it restarts, so that no weights move for an absence of seconds.

A node that runs ``meshmoe restart`` notifies its peers first. Until it is back, their custody sees it as it was, and
their planners make no plans. That is safe, because custody drops an expert only on a direct answer of its new holder.
Requests are routed by the real view, and wait for experts that only the restarting node has.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

import trio

from meshmoe.core.expert_sets import ExpertSet, union
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.network.peers import GossipDriver
from meshmoe.tasks import next_beat
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import Restarting
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

ABSENT_S_MAX = 45.0
"""How long a restarting node may be away, before its experts are replaced like those of a crashed one."""

_RESTART_S_MAX = 600.0
"""The same for the whole restart, which includes loading the model."""

_SETTLED_S = 10.0
"""A node that has loaded nothing for so long is back, even if its new settings let it hold fewer experts."""

_NOTICE_S = 0.3
"""Time for the notice to reach all peers, before gossip tells them that the node is leaving."""

_LOOK_S = 0.25


@dataclass(slots=True)
class _Restart:
    """A peer's last view before its notice, and when it gave that, was last seen, and was last seen unready."""

    before: NodeView
    began_s: float
    seen_s: float
    unready_s: float


class RestartWatch:
    """Announces this node's restart, and follows those of its peers."""

    def __init__(self, messenger: Messenger, gossip: GossipDriver, node: NodeId) -> None:
        self._messenger = messenger
        self._gossip = gossip
        self._node = node
        self._restarts: dict[NodeId, _Restart] = {}
        self._began = trio.Event()
        messenger.on(Restarting, self._received)

    @property
    def is_waiting(self) -> bool:
        """Whether a peer is restarting."""
        return bool(self._restarts)

    def views(self) -> dict[NodeId, NodeView]:
        """Return the peers' views, with each restarting peer as it was before."""
        now = {node: view for node, view in self._gossip.view.nodes.items() if node != self._node}
        return now | {node: restart.before for node, restart in self._restarts.items()}

    def brought_back(self) -> ExpertSet:
        """Return the experts of which a restarting peer has had custody, so that nobody needs to fetch them."""
        return union(restart.before.claimed for restart in self._restarts.values())

    def forget(self) -> None:
        """Stop keeping the peers' places, because this node has closed the model that they had them in."""
        self._restarts.clear()

    async def announce(self) -> None:
        """Tell the peers that this node is about to restart."""
        peers = [node for node in self._gossip.view.nodes if node != self._node]
        for peer in peers:
            self._messenger.try_post(peer, Lane.CONTROL, Restarting())
        await trio.sleep(_NOTICE_S if peers else 0)

    async def run(self) -> None:
        """End each wait when its peer is back, or is overdue. Runs until cancelled."""
        while True:
            await self._began.wait()
            while self._restarts:
                await next_beat(_LOOK_S)
                for node in [node for node, restart in self._restarts.items() if self._is_over(restart)]:
                    del self._restarts[node]
                    self._gossip.changes.tell()
            self._began = trio.Event()

    def _is_over(self, restart: _Restart) -> bool:
        now_s = trio.current_time()
        before = restart.before
        view = self._gossip.view.nodes.get(before.node)
        if view is not None and not view.suspect:
            restart.seen_s = now_s
        if now_s > min(restart.seen_s + ABSENT_S_MAX, restart.began_s + _RESTART_S_MAX):
            logger.warning("%s has not come back from its restart", before.node)
            return True
        if view is None or view.generation == before.generation:
            restart.unready_s = now_s
            return False
        is_serving = view.info is not None and view.info.state == "serving" and view.plan is not None
        if not is_serving or view.load is None or view.load.loading_bytes:
            restart.unready_s = now_s
        has_all = is_serving and len(view.claimed) >= len(before.claimed)
        return view.is_resting or has_all or now_s > restart.unready_s + _SETTLED_S

    def _received(self, parcel: Parcel, _: Decoded[Restarting]) -> None:
        view = self._gossip.view.nodes.get(parcel.sender)
        if view is not None and view.generation == parcel.generation:
            logger.info("%s is restarting", parcel.sender)
            now_s = trio.current_time()
            earlier = self._restarts.get(parcel.sender)  # It may restart again before it has loaded everything.
            self._restarts[parcel.sender] = _Restart(view if earlier is None else earlier.before, now_s, now_s, now_s)
            self._began.set()
