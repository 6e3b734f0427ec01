"""Reports on a node's disk, frees the revisions that updates have replaced, and carries out ``rm --everywhere``.

See `meshmoe.mesh.switching.removals` for how that command reaches all members.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.core.ids import NodeId
from meshmoe.library.matching import Copy, exact_form
from meshmoe.library.places import copies_in, stores_in
from meshmoe.library.removal import remove_copies, remove_created
from meshmoe.mesh.switching.records import TEXT_CHARS_MAX, ModelRef
from meshmoe.mesh.switching.removals import NAMES_BYTES_MAX, DiskReport, Removal, merged
from meshmoe.model.files.local import RECORD_FILE
from meshmoe.model.store.partial import SPARE_BYTES
from meshmoe.model.store.unit_names import ORIGIN_FILE
from meshmoe.network.network import Network
from meshmoe.node.switch.download_driver import DownloadDriver
from meshmoe.node.switch.driver import Host, SwitchDriver
from meshmoe.state.paths import REMOVALS_FILE, weight_dirs
from meshmoe.state.settings import NodeSettings
from meshmoe.state.stored_file import StoredFile

logger = logging.getLogger(__name__)

_SURVEY_S = 30.0
"""The interval at which the disk is looked at, besides after each switch and download."""

_RETRY_S = 1.0
"""The first pause after a model could not be deleted, as while it is being unloaded. It doubles up to `_SURVEY_S`."""

WAIT_S = 60.0
"""How long the command waits for the running members."""


class LocalModels(Protocol):
    """The models that a node runs by itself; see `meshmoe.node.local.registry.ModelRegistry`."""

    async def unload_named(self, name: str) -> None:
        """Unload one, so that its files can be deleted."""

    async def refresh(self) -> None:
        """Search the disk for them again."""


class Disks:
    """One node's part in managing the mesh's disks.

    Attributes:
        removals: Its copy of the records.
    """

    def __init__(self, settings: NodeSettings, switcher: SwitchDriver, downloads: DownloadDriver, host: Host) -> None:
        """Read the records of earlier processes."""
        self._settings = settings
        self._switcher = switcher
        self._downloads = downloads
        self._host = host
        path = settings.state_dir / REMOVALS_FILE
        self.removals = _read_removals(path)
        self._file = StoredFile(path, lambda: msgspec.msgpack.encode(self.removals))
        self._report = DiskReport()
        self._wanted = trio.Event()
        self._seen: object = None

    def wake(self) -> None:
        """Look at the disk soon."""
        self._wanted.set()

    def follow(self, network: Network) -> None:
        """Take in the peers' records, and look at the disk if a switch or a download may have changed it."""
        reports = (view.disk for view in network.gossip.view.nodes.values() if view.disk is not None)
        if theirs := [one for report in reports if report.removals != self.removals for one in report.removals]:
            self._merge(theirs)
        seen = self._switcher.ledger, self._downloads.machine.latest, self._switcher.machine.report.model_digest
        if seen != self._seen:
            self._seen = seen
            self.wake()

    def _merge(self, removals: Iterable[Removal]) -> None:
        if (found := merged([*self.removals, *removals])) != self.removals:
            self.removals = found
            self._file.note_change()
            self.wake()

    async def run(self, network: Network, models: LocalModels) -> None:
        """Keep the node's report current, and delete what it is asked to, until cancelled."""
        retry_s = _RETRY_S
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._file.run)
            while True:
                self._wanted = trio.Event()
                self._publish(network)
                problems = [
                    await self._carry_out(one, models) for one in self.removals if self._settings.node in one.left
                ]
                is_freed = await self._free_replaced()
                stores, is_full = await trio.to_thread.run_sync(self._survey, abandon_on_cancel=True)
                problem = next(filter(None, problems), "")[:TEXT_CHARS_MAX]
                self._report = DiskReport(stores, is_full, problem=problem)
                self._publish(network)
                is_unfinished = bool(problem) or not is_freed
                with trio.move_on_after(retry_s if is_unfinished else _SURVEY_S):
                    await self._wanted.wait()
                retry_s = min(2 * retry_s, _SURVEY_S) if is_unfinished else _RETRY_S

    def _publish(self, network: Network) -> None:
        report = msgspec.structs.replace(self._report, removals=self.removals)
        if report != (network.gossip.view.nodes[self._settings.node].disk or DiskReport()):
            network.gossip.publish(report)

    def _survey(self) -> tuple[tuple[str, ...], bool]:
        names = []
        is_full = False
        with suppress(OSError, MeshmoeError):  # Whoever needs the drive reports that it is gone.
            place = weight_dirs(self._settings.state_dir)[0]
            is_full = shutil.disk_usage(next(filter(Path.exists, (place, *place.parents)))).free < SPARE_BYTES
            names = sorted({store.name for store in stores_in(self._settings.state_dir)})
        while len(msgspec.msgpack.encode(names)) > NAMES_BYTES_MAX:
            names.pop()
        return tuple(names), is_full

    # -- deleting on this node -----------------------------------------------------------------------------------------

    async def _free_replaced(self) -> bool:
        """Delete the weights from the mesh that updates have replaced. Returns False if that has to be tried again."""
        digests = self._switcher.ledger.replaced_digests()
        if not digests or self._downloads.machine.pending is not None:  # A download may reuse or restore them.
            return True

        def delete() -> None:
            for copy in list(stores_in(self._settings.state_dir)):
                if copy.directory.name in digests:
                    remove_copies([copy], self._settings.models_dir)
                    logger.info("deleted the revision of %s that an update has replaced", copy.name)

        try:
            await trio.to_thread.run_sync(delete)
        except (MeshmoeError, OSError) as error:
            logger.debug("a replaced revision cannot be deleted yet: %s", error)
            return False
        return True

    async def _carry_out(self, removal: Removal, models: LocalModels) -> str:
        """Delete this machine's copies of a model. Returns why that has to be tried again, or nothing."""
        if not self._is_shared_again(removal):
            try:
                copies = await trio.to_thread.run_sync(self._copies_for, removal)
                for copy in copies:
                    await models.unload_named(copy.name)
                await trio.to_thread.run_sync(self._delete, copies)
            except (MeshmoeError, OSError) as error:
                return str(error).encode(errors="replace").decode()
            if copies:
                logger.info("deleted %s, as %s has asked", removal.name, removal.by)
                await models.refresh()
        self._merge([removal.without([self._settings.node])])
        return ""

    def _is_shared_again(self, removal: Removal) -> bool:
        ledger = self._switcher.ledger
        switches = filter(None, (ledger.decided, ledger.proposed, self._downloads.machine.latest))
        names = [switch.model.name for switch in switches if switch.id > removal.id]
        names += [one.model.ref.name for one in ledger.sharings if one.model is not None and one.id > removal.id]
        return exact_form(removal.name) in map(exact_form, names)

    def _copies_for(self, removal: Removal) -> list[Copy]:
        """List what meshmoe has downloaded, received or created of a model. Blocks."""
        settings = self._settings
        copies = [
            copy for copy in (*copies_in(settings.models_dir), *stores_in(settings.state_dir)) if _is(copy, removal)
        ]
        if settings.node not in removal.absent:
            return copies
        return [copy for copy in copies if 1000 * _made_s(copy) < removal.number]

    def _delete(self, copies: list[Copy]) -> None:
        remove_copies([copy for copy in copies if copy.created is None], self._settings.models_dir)
        for copy in copies:
            if copy.created is not None:
                remove_created(self._settings.models_dir, copy.name)

    # -- the command ---------------------------------------------------------------------------------------------------

    def stored_names(self) -> set[str]:
        """Return the names of the models of which some running node has weights from the mesh."""
        views = {} if self._host.network is None else self._host.network.gossip.view.nodes
        return {name for view in views.values() if view.disk is not None for name in view.disk.stores}

    async def remove(self, name: str, shared: ModelRef | None) -> dict[NodeId, str]:
        """Have all members delete a model that is no longer shared, and wait for those that run.

        Returns:
            The members that have not done it yet, each with the reason. That is empty for one that is not running.

        Raises:
            MeshmoeError: The record cannot be stored.
        """
        network = self._host.network
        assert network is not None
        views = network.gossip.view.nodes
        absent = frozenset(record.node for record in network.peers.roster.absent(views))
        number = max(time.time_ns() // 1_000_000, self._switcher.ledger.last_id[0] + 1)
        digest, hub_name = (None, "") if shared is None else (shared.digest, shared.hub_name)
        removal = Removal(number, self._settings.node, name, absent.union(views), absent, digest, hub_name)
        self._merge([removal])
        if removal not in self.removals:
            raise RequestError("the mesh has too many members for this command: delete it on each", http_status=409)
        await self._file.save()

        def left() -> frozenset[str]:
            return next((one.left for one in self.removals if one.id == removal.id), frozenset())

        with trio.move_on_after(WAIT_S):
            await self._host.until(lambda: left().isdisjoint(network.gossip.view.nodes))
        reports = {node: view.disk or DiskReport() for node, view in network.gossip.view.nodes.items()}
        problems = {node: report.problem or "it has not answered yet" for node, report in reports.items()}
        return {NodeId(node): problems.get(NodeId(node), "") for node in sorted(left())}


def _is(copy: Copy, removal: Removal) -> bool:
    """Return whether a copy is meshmoe's, and of the model. It may have another name than the mesh has given it."""
    if copy.place not in ("fetched", "peers", "created"):
        return False
    if exact_form(copy.name) == exact_form(removal.name):
        return True
    if copy.place == "peers":
        return copy.directory.name == removal.digest
    return removal.digest in copy.digests and copy.name.partition("@")[0].lower() == removal.hub_name.lower()


def _made_s(copy: Copy) -> float:
    """Return the Unix time at which a user has last downloaded or created a copy. It is 0 for weights from peers."""
    if copy.created is not None:
        return copy.created.created_s
    records = [copy.directory / name for name in (RECORD_FILE, ORIGIN_FILE) if copy.place == "fetched"]
    return max((path.stat().st_mtime for path in records if path.exists()), default=0)


def _read_removals(path: Path) -> tuple[Removal, ...]:
    """Read the stored records. A damaged file counts as empty, because members send them again."""
    with suppress(OSError, msgspec.MsgspecError):
        return merged(msgspec.msgpack.decode(path.read_bytes(), type=tuple[Removal, ...]))
    return ()
