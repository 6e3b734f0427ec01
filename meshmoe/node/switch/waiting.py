"""Publishes what a node has of the shared models that wait for their turn, and says which nodes they need."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from meshmoe.core.errors import CapacityError, MeshmoeError
from meshmoe.core.ids import NodeId, in_words
from meshmoe.memory.division import holdable_bytes
from meshmoe.mesh.gossip.roster import Views
from meshmoe.mesh.gossip.values import pack, pack_bitmap
from meshmoe.mesh.gossip.whereabouts import Waiting, WaitingModel
from meshmoe.mesh.switching.machine import obstacle_to
from meshmoe.mesh.switching.records import EXPERTS_MAX, ModelRef, Outcome, Preparation
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files.local import is_store
from meshmoe.model.store.manifest import read_manifest
from meshmoe.model.store.unit_names import TRUNK_NAME, expert_files
from meshmoe.network.network import Network
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.switch.preparing import can_page, may_download_again
from meshmoe.state.paths import store_for
from meshmoe.status.schema import PeerStatus, SharedModelStatus

_SURVEY_S = 30.0
"""The interval at which the disk is searched again, because a user may delete files at any time."""


class WaitingModels:
    """Keeps a node's ``waiting`` entry in gossip current."""

    def __init__(self, switcher: SwitchDriver, network: Network, state_dir: Path) -> None:
        self._switcher = switcher
        self._network = network
        self._state_dir = state_dir

    async def run(self) -> None:
        """Search the disk regularly, and after each switch, until cancelled."""
        while True:
            decided = self._switcher.ledger.decided
            await self.publish()
            with trio.move_on_after(_SURVEY_S):
                while self._switcher.ledger.decided == decided or self._switcher.ledger.loading:
                    await self._network.gossip.changes.wait()

    async def publish(self) -> None:
        """Search the disk now. The current model is included, so that its entry is there when its turn ends."""
        ledger = self._switcher.ledger
        if not ledger.waiting_models:
            return
        refs = [one.ref for one in ledger.shared_models if one.ref.experts <= EXPERTS_MAX]
        found = await trio.to_thread.run_sync(lambda: list(map(self._survey, refs)), abandon_on_cancel=True)
        while not _fits_in_gossip(found):
            found.pop()
        self._network.gossip.publish(Waiting(tuple(found)))

    def _survey(self, ref: ModelRef) -> WaitingModel:
        """Find a model's files by their names, without verifying them. Blocks."""
        known = self._switcher.files.history.of_digest(ref.digest)
        path = Path(known.path) if known is not None and known.has_files() else None
        if ref.name == bundled_model_dir().name or (path is not None and not is_store(path)):
            return WaitingModel(ref.digest, True, pack_bitmap(range(ref.experts)))
        store = path or store_for(self._state_dir, ref.digest)
        with suppress(MeshmoeError, OSError):
            stems = {file.stem for file in expert_files(store)}  # That of a partial file keeps its other suffix.
            experts = [unit for unit in read_manifest(store, ref.digest).units() if unit.kind == "expert"]
            stored = pack_bitmap(number for number, unit in enumerate(experts) if Path(unit.path).stem in stems)
            return WaitingModel(ref.digest, os.path.exists(store / TRUNK_NAME), stored)  # noqa: PTH110
        return WaitingModel(ref.digest, False, b"")


def _fits_in_gossip(models: Sequence[WaitingModel]) -> bool:
    try:
        pack(Waiting(tuple(models)))
    except ValueError:
        return False
    return True


def preparations_for(model: ModelRef, views: Views) -> dict[NodeId, Preparation] | None:
    """Predict what each staying node would report for a model's turn. None until all have searched their disks."""
    staying = [view for view in views.values() if view.info is not None and view.info.state != "leaving"]
    offers = {view.node: view.load.offer for view in staying if view.load is not None and view.load.offer is not None}
    found = {}
    for view in staying:
        if view.waiting is None or (own := view.waiting.of(model.digest)) is None:
            return None
        capacity_bytes = model.expert_bytes_total
        if view.node in offers:
            others = [offer for node, offer in offers.items() if node != view.node]
            try:
                capacity_bytes = holdable_bytes(offers[view.node], model.needs, others)
            except CapacityError:
                capacity_bytes = 0
        found[view.node] = Preparation((0, view.node), capacity_bytes, own.has_trunk, own.stored, ready=True)
    return found


def add_turn_needs(peers: Sequence[PeerStatus], models: Sequence[ModelRef], views: Views) -> None:
    """Record which of the waiting models each member is needed for, by the rule that decides their turns."""
    trusted = {node: view for node, view in views.items() if not view.suspect}
    for model in models:
        if (nodes := preparations_for(model, trusted)) is None:
            continue
        lacking_now = _lack(model, nodes)
        for peer in peers:
            lack = lacking_now if peer.last_seen_s is not None else ""
            if peer.node in nodes and not lacking_now and len(nodes) > 1:
                lack = _lack(model, {node: one for node, one in nodes.items() if node != peer.node})
            if lack:
                peer.turn_needs = {**peer.turn_needs, model.name: lack}
    for peer in peers:
        if peer.turn_needs and peer.last_seen_s is None and peer.switch_off != "service":
            notes = [peer.switch_off_note] if peer.switch_off == "models" else []
            peer.switch_off = "models"
            peer.switch_off_note = "; ".join([*notes, *_describe(peer.turn_needs)])


def add_stored_shares(shared: Sequence[SharedModelStatus], models: Sequence[ModelRef], views: Views) -> None:
    """Record how much of each waiting model the nodes have."""
    counts = {model.digest: model.experts for model in models}
    for status in [one for one in shared if one.digest in counts]:
        entries = {node: view.waiting and view.waiting.of(status.digest) for node, view in sorted(views.items())}
        stored = {node: int.from_bytes(entry.stored).bit_count() for node, entry in entries.items() if entry}
        status.stored_shares = {node: round(count / counts[status.digest], 4) for node, count in stored.items()}


def turn_problem(model: ModelRef, network: Network) -> str:
    """Return why the running nodes could not give a waiting model its turn, or nothing if that is not known."""
    views = {node: view for node, view in network.gossip.view.nodes.items() if not view.suspect}
    nodes = preparations_for(model, views)
    if nodes is None or (obstacle := obstacle_to(model, nodes, forced=can_page(model))) is None:
        return ""
    has_trunk = any(one.has_trunk for one in nodes.values())
    if obstacle.outcome == Outcome.NO_FILES and has_trunk and may_download_again(model, network):
        return ""
    absent = [record.node for record in network.peers.roster.absent(views)]
    return f"the mesh cannot load the model: {obstacle.text}" + (f"; start {in_words(absent)}" if absent else "")


def _lack(model: ModelRef, nodes: Mapping[NodeId, Preparation]) -> str:
    obstacle = obstacle_to(model, nodes, forced=can_page(model))
    if obstacle is None:
        return ""
    return "files" if obstacle.outcome == Outcome.NO_FILES else "memory"


def _describe(needs: Mapping[str, str]) -> list[str]:
    notes = []
    if names := [name for name, lack in needs.items() if lack == "memory"]:
        notes.append(f"the others cannot hold {in_words(names)}")
    if names := [name for name, lack in needs.items() if lack == "files"]:
        notes.append(f"it has the only copy of weights of {in_words(names)}, which `meshmoe leave` on it hands over")
    return notes
