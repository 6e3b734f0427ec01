"""What users and requests ask of the mesh's models: share one, give it its turn, or stop sharing it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import trio

from meshmoe.core.errors import (
    CapacityError,
    CheckpointError,
    ConfigError,
    HubAccessError,
    MeshmoeError,
    NotReadyError,
    RequestError,
    UnknownModelError,
)
from meshmoe.core.ids import NodeId, in_words
from meshmoe.library.finding import former_names
from meshmoe.library.history import KnownModel
from meshmoe.library.hub.staging import download_digest
from meshmoe.library.matching import Match, exact_form, resolve
from meshmoe.loading.closing import close_weights, closed_on_error
from meshmoe.loading.source import open_model
from meshmoe.mesh.switching.machine import (
    DEFAULT,
    Failed,
    MakeDefault,
    Propose,
    Unshare,
)
from meshmoe.mesh.switching.records import (
    EXPERTS_MAX,
    NO_MODEL,
    Ledger,
    ModelRef,
    Outcome,
    SharedRef,
    Switch,
    SwitchId,
)
from meshmoe.node.switch.disks import Disks
from meshmoe.node.switch.download_driver import DownloadDriver
from meshmoe.node.switch.driver import Host, SwitchDriver, story_of
from meshmoe.node.switch.preparing import Candidate, can_page, describe_on_hub, try_model
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings
from meshmoe.status.progress import NodeProgress, mesh_progress
from meshmoe.status.schema import SwitchStatus


class SwitchCommands:
    """Proposes switches on one node, waits for their outcome, and describes their progress."""

    def __init__(
        self, settings: NodeSettings, driver: SwitchDriver, downloads: DownloadDriver, disks: Disks, host: Host
    ) -> None:
        self._disks = disks
        self._downloads = downloads
        self._settings = settings
        self._driver = driver
        self._files = driver.files
        self._host = host
        self._checking: SwitchStatus | None = None

    @property
    def _ledger(self) -> Ledger:
        return self._driver.ledger

    async def use(
        self, model: Path | ModelRef | str, *, forced: bool = False, may_sleep: bool = False, asked: str = ""
    ) -> tuple[str, bool]:
        """Switch the mesh to a model, and wait for the outcome. After the proposal, cancelling only ends the wait.

        Args:
            model: Its files on this machine, a model that the mesh has served before, or its name on the hub, from
                which each node downloads its part.
            forced: Whether to skip the check of the mesh's memory.
            may_sleep: Whether the model sleeps when it is idle, and otherwise stays loaded.
            asked: The user's name for those files; see `open_model`.

        Returns:
            The model's name, and whether there was a switch. Asking for the current model cancels a pending switch.

        Raises:
            MeshmoeError: The model cannot be used, or the switch has failed or was overtaken by another.
        """
        self._require_model()
        if isinstance(model, Path):
            ref = await self._check(model, asked)
        else:
            ref = await self._look_up(model) if isinstance(model, str) else model
        previous = self._ledger.model or self._require_model()
        switch: Switch | None
        if ref.digest != previous.digest:
            self._require_model()
            if ref.experts > EXPERTS_MAX:
                raise CheckpointError(f"{ref.name} has more than {EXPERTS_MAX} experts: use `meshmoe join --new-mesh`")
            proposal = Propose(ref, previous, _wall_ms(), forced, may_sleep)
            if ref.digest == download_digest(ref):
                switch = await self._download(proposal)
                ref = switch.model
            else:
                self._downloads.cancel(_overtaken(self._settings.node, ref))
                self._driver.feed(proposal)
                switch = self._ledger.proposed
        else:
            self._downloads.cancel(f"it was cancelled on {self._settings.node}")
            if (pending := self._ledger.preparing) is not None:
                self._driver.feed(Failed(pending.id, f"it was cancelled on {self._settings.node}"))
            self._files.keep_choice(None)
            ref = previous
            switch = self._ledger.loading
            models = self._ledger.shared_models
            if models and models[0].ref.digest != ref.digest:  # It has only had its turn, and becomes the default.
                self._driver.feed(MakeDefault(SharedRef(ref, self._ledger.may_sleep), _wall_ms()))
        if switch is not None:
            await self._outcome(switch.id, ref)
        await self._files.store()
        return ref.name, switch is not None

    async def _download(self, proposal: Propose) -> Switch:
        """Have the nodes download a model, and return the switch to it. Raises as `use`."""
        machine = self._downloads.machine
        wanted = proposal.model

        def has_ended() -> bool:
            return self._driver.is_paused or machine.pending is None or machine.pending.model.digest != wanted.digest

        self._downloads.feed(proposal)
        await self._host.until(has_ended)
        download = machine.latest
        if download is None or self._driver.is_paused:
            raise NotReadyError(f"node {self._settings.node} is leaving: repeat the command on another node")
        if download_digest(download.model) != wanted.digest:
            raise MeshmoeError(_overtaken(download.by, download.model))
        if download.has_failed:
            raise _error_of(download, "refused")

        def successor() -> Switch | None:
            switches = filter(None, (self._ledger.proposed, self._ledger.decided))
            return next((one for one in switches if one.model == download.model and one.id > download.id), None)

        with trio.move_on_after(DEFAULT.revert_s):  # A user on another node may have asked for the same download.
            await self._host.until(successor)
        if (switch := successor()) is None:
            raise MeshmoeError(
                f"{download.model.name} is downloaded, but {download.by} has gone away: repeat the command"
            )
        return switch

    async def take_turn(self, digest: str) -> None:
        """Switch to another shared model. Returns once that is loaded, or another switch has come first.

        Raises:
            MeshmoeError: The mesh cannot load it.
        """
        ledger = self._ledger
        wanted = next((one for one in ledger.shared_models if one.ref.digest == digest), None)
        is_switching = ledger.preparing or ledger.loading
        if wanted is None or ledger.model_digest == digest or is_switching or self._driver.is_paused:
            return
        ref = wanted.ref
        self._driver.feed(
            Propose(ref, ledger.model or NO_MODEL, _wall_ms(), can_page(ref), wanted.may_sleep, is_turn=True)
        )
        own = self._ledger.last_id
        await self._host.until(
            lambda: (switch := self._ledger.find(own)) is None or switch.outcome or self._driver.is_paused
        )
        if (switch := self._ledger.find(own)) is not None and switch.has_failed:
            raise self._turn_error(switch)

    def _turn_error(self, switch: Switch) -> MeshmoeError:
        network = self._host.network
        absent = [] if network is None else network.peers.roster.absent(network.gossip.view.nodes)
        words = f"the mesh cannot load {switch.model.name}: {switch.failure}"
        if absent:
            words += f"; start {in_words([record.node for record in absent])}"
        elif switch.outcome == Outcome.NO_FILES:
            words += "; share it again with `meshmoe model use NAME`"
        return NotReadyError(words)

    def cancel_download(self, text: str) -> str:
        """End the mesh's download if a user's text names its model. Returns that model's name, or else nothing."""
        pending = self._downloads.machine.pending
        if pending is None:
            return ""
        if resolve(text, former_names([KnownModel(pending.model)]), Match.NO_TAG) is None:
            return ""
        self._downloads.cancel(f"it was cancelled on {self._settings.node}")
        return pending.model.name

    async def stop_sharing(self, digest: str) -> None:
        """Take a model off the mesh's list, and wait until this node has unloaded it. Its files stay.

        Raises:
            MeshmoeError: The node is starting or leaving, or a switch is in progress.
        """
        others = [one for one in self._ledger.shared_models if one.ref.digest != digest]
        if others and self._ledger.model_digest == digest:
            with suppress(MeshmoeError):  # The mesh then serves none until a request asks again.
                await self.take_turn(others[0].ref.digest)
        await self._host.until(lambda: (switch := self._in_progress()) is None or not switch.is_turn)
        if (switch := self._in_progress()) is not None:
            raise RequestError(f"the mesh is switching to {switch.model.name}: try again then", http_status=409)
        current = self._ledger.model or self._require_model()
        listed = self._ledger.shared_models or (SharedRef(current),)
        dropped = next((one.ref for one in listed if one.ref.digest == digest), None)
        if dropped is not None:  # or another node has just done the same
            self._driver.feed(Unshare(dropped, _wall_ms()))
        await self._files.store()
        await self._host.until(
            lambda: self._driver.machine.report.model_digest not in (digest, None) or self._driver.is_paused
        )

    async def remove_everywhere(self, name: str) -> dict[NodeId, str]:
        """Stop sharing or downloading the model with a full name, and delete it on all members.

        Returns and raises what `Disks.remove` does. It also raises as `stop_sharing`, and then changes nothing.
        """
        current = self._require_model()
        listed = [one.ref for one in self._ledger.shared_models] or [current]
        shared = [ref for ref in listed if ref.name == name and ref != NO_MODEL]
        if (switch := self._in_progress()) is not None and switch.model.name == name and not switch.is_turn:
            raise RequestError(f"the mesh is switching to {name}: try again then", http_status=409)
        for ref in shared:
            await self.stop_sharing(ref.digest)
        if (download := self._downloads.machine.pending) is not None and download.model.name == name:
            self._downloads.cancel(f"it was cancelled on {self._settings.node}")
        former = [one.ref for one in reversed(self._files.history.models) if one.ref.name == name]
        return await self._disks.remove(name, next(iter([*shared, *former]), None))

    def _in_progress(self) -> Switch | None:
        return None if self._driver.is_paused else self._ledger.preparing or self._ledger.loading

    def _require_model(self) -> ModelRef:
        """Return the node's model, or refuse a command that comes while there is none."""
        source = self._host.source
        if self._driver.machine.report.model_digest == NO_MODEL.digest and not self._driver.is_paused:
            return NO_MODEL
        known = self._files.history.of_digest(source.manifest.model_digest) if source is not None else None
        if known is None or self._driver.is_paused:
            what = "leaving the mesh: use another node" if self._driver.is_paused else "starting: try again in a moment"
            raise NotReadyError(f"node {self._settings.node} is {what}")
        return known.ref

    @contextmanager
    def _checking_model(self, name: str) -> Iterator[SwitchStatus]:
        """Show in the status that this node is checking a model, of which there may be one at a time."""
        if self._checking is not None:
            raise RequestError(f"this node is checking {self._checking.model}: try again afterwards", http_status=409)
        previous = self._require_model()
        self._checking = SwitchStatus(model=name, previous=previous.name, by=self._settings.node, stage="checking")
        try:
            yield self._checking
        finally:
            self._checking = None

    async def _look_up(self, name: str) -> ModelRef:
        """Describe a model on the hub. If this node has the trunk of those files, the model's digest is known."""
        with self._checking_model(name):
            try:
                ref = await trio.to_thread.run_sync(describe_on_hub, self._settings, name, abandon_on_cancel=True)
            except (ConfigError, HubAccessError, UnknownModelError) as error:
                advice = "The nodes need that when they start; `meshmoe pull NAME` instead downloads all of it here"
                raise type(error)(f"{error}. {advice}") from None
            ref = self._as_spelled(ref)
            models = [one.ref for one in self._files.history.models]
            for known in [one for one in models if one.origin == ref.origin or one.files == ref.files]:
                if known.digest == self._require_model().digest:
                    return known
                if (candidate := await self._files.find(known)) is not None:
                    self._files.keep_open(known.digest, candidate)
                    return self._as_listed(msgspec.structs.replace(known, name=ref.name))
        return ref

    def _as_spelled(self, model: ModelRef) -> ModelRef:
        """Spell a model's name as the mesh does already. The hub ignores case, so this is an update of that model."""
        names = [one.ref.name for one in self._ledger.shared_models]
        names += [self._require_model().name, *sorted(self._disks.stored_names())]
        name = next((name for name in names if exact_form(name) == exact_form(model.name)), model.name)
        return msgspec.structs.replace(model, name=name)

    def _as_listed(self, model: ModelRef) -> ModelRef:
        """Return the record of a model that is shared already, so that it keeps its name."""
        return next((one.ref for one in self._ledger.shared_models if one.ref.digest == model.digest), model)

    async def _check(self, path: Path, asked: str = "") -> ModelRef:
        """Open a model, compute its digests and load it on trial."""

        def progress(_what: str, done_bytes: int, total_bytes: int) -> None:
            checking.done_bytes = done_bytes
            checking.total_bytes = total_bytes

        with self._checking_model(path.name) as checking:
            previous = self._require_model()
            if (source := self._host.source) and source.store is not None and source.path == path:
                return previous  # this process has the store locked
            source = await open_model(path, self._settings.cache_dir, progress, asked=asked or str(path))
            with closed_on_error(source.source):
                if source.manifest.model_digest == previous.digest:
                    await self._files.remember(source)
                    close_weights(source.source)
                    return previous
                ref, arithmetic = await trio.to_thread.run_sync(try_model, self._settings, source)
                self._files.add(ref)
                await self._files.remember(source)
            self._files.keep_open(ref.digest, Candidate(source, arithmetic))
            return ref

    async def _outcome(self, switch_id: SwitchId, model: ModelRef) -> None:
        """Wait until this node serves the model of a switch, or of a later one that has the same model."""
        host = self._host
        await host.until(lambda: self._has_ended(switch_id, model))
        ledger = self._ledger
        switch = self._successor(switch_id)
        if switch.id != switch_id and switch.is_turn and self._is_listed(model):
            return  # It has been loaded, and requests for another model have been waiting.
        if switch.model.digest != model.digest:
            raise MeshmoeError(_overtaken(switch.by, switch.model))
        if switch.has_failed:
            raise _error_of(switch, ledger.stage_of(switch))
        if self._driver.is_paused:
            raise NotReadyError(f"node {self._settings.node} is leaving: see `meshmoe status` on another node")
        with trio.move_on_after(DEFAULT.revert_s):  # A holder may have died since.
            await host.until(lambda: host.worker is None or host.worker.problem() is None)

    def _successor(self, switch_id: SwitchId) -> Switch:
        """Return a switch, or the one that has replaced it."""
        switch = self._ledger.find(switch_id) or self._ledger.latest
        assert switch is not None
        return switch

    def _is_listed(self, model: ModelRef) -> bool:
        return any(one.ref.digest == model.digest for one in self._ledger.shared_models)

    def _has_ended(self, switch_id: SwitchId, model: ModelRef) -> bool:
        switch = self._successor(switch_id)
        if self._driver.is_paused or switch.has_failed or switch.model.digest != model.digest:
            return True
        is_held = switch.outcome == Outcome.HELD and self._driver.machine.report.model_digest == switch.model.digest
        return is_held and (self._host.worker is not None or self._host.phase == Phase.ASLEEP)

    def model_warning(self) -> str:
        """Return why the node does not serve the model that the user chose, or nothing."""
        choice = self._files.history.choice
        source = self._host.source
        digest = NO_MODEL.digest if self._host.phase == "idle" else source and source.manifest.model_digest
        if choice is None or digest in (None, choice.model.digest):
            return ""
        return (
            f"the files of {choice.model.name} were missing or damaged at the start: restart the node when they are "
            "back, or choose a model with `meshmoe model use NAME`"
        )

    @property
    def is_preparing(self) -> bool:
        """Whether the nodes prepare for a switch, or download a model."""
        return bool(self._ledger.preparing or self._downloads.machine.pending)

    async def until_preparing(self) -> None:
        """Wait until the node `is_preparing`."""
        await self._host.until(lambda: self.is_preparing)

    def _shown(self) -> Switch | None:
        """Return the switch or download that a user waits for. The turns during a download do not hide it."""
        switch = self._ledger.loading or self._ledger.latest
        download = self._downloads.machine.latest
        if download is None or download.outcome == Outcome.HELD:
            return switch
        if switch is None or (download.outcome is None and (switch.is_turn or switch.outcome is not None)):
            return download
        return download if download.id > switch.id and switch.outcome is not None else switch

    def status(self) -> SwitchStatus | None:
        """Describe the switch that is in progress, or else the last one."""
        switch = self._shown()
        if self._checking is not None or switch is None:
            return self._checking and msgspec.structs.replace(self._checking)
        status = SwitchStatus(
            model=switch.model.name,
            previous=switch.previous.name,
            by=switch.by,
            stage=self._ledger.stage_of(switch),
            failure=switch.failure,
        )
        if self._driver.machine.is_outdated and not switch.failure and not switch.is_download:
            status.stage = "draining"
            status.waiting_for = list(self._host.machine.busy_nodes())
        elif status.stage == "preparing":
            everyone = (self._downloads if switch.is_download else self._driver).machine.preparations()
            reported = {node: one for node, one in everyone.items() if one is not None}
            status.is_download = switch.is_download
            verified_bytes = max((one.verified_bytes for one in reported.values()), default=0)
            if verified_bytes:
                status.is_verifying = True
                status.done_bytes = verified_bytes
                status.total_bytes = switch.model.expert_file_bytes + switch.model.other_file_bytes
            # A total that lacks some nodes would seem nearly done, and then jump.
            elif all(one and (one.total_bytes or one.ready or one.can_download is False) for one in everyone.values()):
                status.done_bytes = sum(one.done_bytes for one in reported.values())
                status.total_bytes = sum(one.total_bytes for one in reported.values())
                status.progress = mesh_progress(
                    {
                        node: NodeProgress(one.total_bytes - one.done_bytes, one.bytes_per_s, one.done_bytes)
                        for node, one in reported.items()
                    }
                )
            status.waiting_for = [node for node, one in everyone.items() if one is None or not one.ready]
        return status


def _overtaken(node: str, model: ModelRef) -> str:
    return f"{node} has asked for {model.name} meanwhile, which takes precedence"


def _error_of(switch: Switch, stage: str) -> MeshmoeError:
    story = story_of(switch, stage)
    if switch.outcome == Outcome.NO_FILES:
        return RequestError(story, code="model_files_missing", http_status=409)
    return CapacityError(story) if switch.outcome == Outcome.NO_CAPACITY else MeshmoeError(story)


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
