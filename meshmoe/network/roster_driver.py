"""Keeps the roster of members current, on disk and in gossip."""

from __future__ import annotations

import logging
import os
import time
from pathlib import Path

import msgspec
import trio

from meshmoe.core.errors import MeshmoeError, RequestError, should_log
from meshmoe.core.files import write_whole
from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.roster import Roster
from meshmoe.mesh.gossip.whereabouts import MemberRecord
from meshmoe.model.store.unit_names import MANIFEST_NAME
from meshmoe.network.peers import GossipDriver, Peers
from meshmoe.network.returning import is_returning
from meshmoe.state.paths import ROSTER_FILE, stores_of
from meshmoe.state.security import Security
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

_OBSERVE_S = 0.5

_REWRITE_S = 300.0
"""How often the file is written if only times have changed. After a power cut, "last seen" is early by up to this."""


def read_roster(settings: NodeSettings, security: Security | None) -> Roster:
    """Read the roster of the last run. It is empty if there is none, or if the node is joining another mesh."""
    records: list[MemberRecord] = []
    path = settings.state_dir / ROSTER_FILE
    if not settings.peers or is_returning(settings):
        try:
            records = msgspec.msgpack.decode(path.read_bytes(), type=list[MemberRecord])
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it is damaged"
            logger.warning("%s cannot be read (%s): absent members are unknown until a peer reports them", path, reason)
    return Roster(settings.node, records, lambda node: security is None or node in security.members)


def last_mesh_model(settings: NodeSettings, *, has_company: bool) -> str | None:
    """Return the digest of the model that a node's mesh served last, or None if it is unknown. Reads files.

    It is for a member without a custody file, which is written only with the first claim on an expert.
    """
    records = [record for record in read_roster(settings, None).records.values() if record.model_digest]
    if records:
        return max(records, key=lambda record: record.seen_s).model_digest
    # Earlier releases kept no roster, and the record of a forgotten member names no model.
    stores = stores_of(settings.state_dir) if has_company else []
    manifests = filter(os.path.exists, (store / MANIFEST_NAME for store in stores))
    newest = max(manifests, key=os.path.getmtime, default=None)
    return None if newest is None else newest.parent.name


class RosterDriver:
    """Connects the roster of `Peers` to gossip and the state directory."""

    def __init__(self, peers: Peers, gossip: GossipDriver, state_dir: Path) -> None:
        self._peers = peers
        self._roster = peers.roster
        self._gossip = gossip
        self._path = state_dir / ROSTER_FILE
        self._written = self._roster.version, trio.current_time()
        self._write_failures = 0
        self._writing = trio.Lock()

    def observe(self) -> None:
        """Bring the roster up to date with the view."""
        self._roster.observe(self._gossip.view.nodes, time.time())

    async def run(self) -> None:
        """Work until cancelled."""
        try:
            while True:
                await self._gossip.activity.next_beat(_OBSERVE_S)
                self.observe()
                self._publish()
                version, at_s = self._written
                is_due = bool(self._peers.serving()) and trio.current_time() - at_s >= _REWRITE_S
                if is_due or version != self._roster.version:
                    await self._save()
        finally:
            if self._roster.records:
                with trio.CancelScope(shield=True):
                    await self._save()

    async def forget(self, node: NodeId) -> None:
        """Forget an absent member, on all nodes.

        Raises:
            RequestError: It is running, or there is no such member.
        """
        views = self._gossip.view.nodes
        if node in views:
            raise RequestError(f"{node} is running: run `meshmoe leave` on it instead", http_status=409)
        absent = [name for name in self._peers.listed() if name not in views]
        if node not in absent:
            known = f"the absent ones are {', '.join(absent)}" if absent else "none is absent"
            raise RequestError(f"this mesh has no member named {node!r}: {known}", http_status=404)
        member = self._peers.membership.members.get(node)
        self._roster.forget(node, 0 if member is None else member.generation, time.time())
        logger.info("%s is forgotten", node)
        self._publish()
        await self._save()

    def _publish(self) -> None:
        views = self._gossip.view.nodes
        news = self._roster.news(views)
        if news.members or views[self._peers.node].absent is not None:
            self._gossip.publish(news)

    async def _save(self) -> None:
        async with self._writing:
            self._written = self._roster.version, trio.current_time()
            content = msgspec.msgpack.encode(list(self._roster.records.values()))
            try:
                await trio.to_thread.run_sync(write_whole, self._path, content, 0o600)
            except MeshmoeError as error:
                self._write_failures += 1
                if should_log(self._write_failures):
                    logger.warning("the members will not be remembered after a restart: %s", error)
