"""Drives the switching state machine: feeds it gossip and commands, keeps its ledger on disk, and prepares models."""

from __future__ import annotations

import logging
import math
import shutil
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from meshmoe.core.errors import (
    CapacityError,
    CheckpointError,
    ConfigError,
    ExpertUnavailableError,
    HubAccessError,
    MeshmoeError,
    NotReadyError,
    RequestError,
    UnknownModelError,
)
from meshmoe.core.files import model_path
from meshmoe.core.ids import in_words
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.library.finding import candidates_for, former_names
from meshmoe.library.history import HISTORY_FILE, Choice, KnownModel, ModelHistory, read_history, write_history
from meshmoe.library.hub.staging import download_digest
from meshmoe.library.matching import Match, resolve
from meshmoe.library.places import list_copies
from meshmoe.library.removal import note_custody
from meshmoe.loading.closing import close_weights, closed_on_error
from meshmoe.loading.source import ModelSource, open_last_model, open_model
from meshmoe.memory.needs import MemoryOffer
from meshmoe.mesh.gossip.roster import switch_reports
from meshmoe.mesh.switching.machine import (
    DEFAULT,
    Coverage,
    Failed,
    Fetch,
    LedgerReceived,
    MakeDefault,
    ModelChosen,
    ModelDropped,
    PeersChanged,
    Prepare,
    Propose,
    Share,
    SwitchEffect,
    SwitchEvent,
    SwitchMachine,
    Unshare,
    Wake,
)
from meshmoe.mesh.switching.records import (
    EXPERTS_MAX,
    NO_MODEL,
    Failure,
    Ledger,
    ModelRef,
    Outcome,
    SharedRef,
    Switch,
    SwitchId,
)
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.network.network import Network
from meshmoe.node.switch.preparing import Candidate, Preparer, can_page, describe, describe_on_hub, failure, try_model
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings
from meshmoe.status.progress import NodeProgress, mesh_progress
from meshmoe.status.schema import SwitchStatus

logger = logging.getLogger(__name__)


class Host(Protocol):
    """The part of `meshmoe.node.table.shared.SharedDriver` that a switch needs."""

    network: Network | None
    source: ModelSource | None

    @property
    def worker(self) -> Worker | None:
        """The components of the shared model, if it is open."""

    @property
    def phase(self) -> Phase:
        """What the node is doing."""

    @property
    def machine(self) -> ModelTable:
        """The node's table of models."""

    def update(self) -> None:
        """Tell that table about a change."""

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition on the table, the switch or the mesh's gossip holds."""


@dataclass
class _Assignment:
    """The switch that the machine wants this node to prepare for, if any. The next assignment replaces it as a whole.

    ``scope`` ends the preparation, and ``fetch`` gives it its share of the experts.
    """

    switch: Switch | None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    fetch: Callable[[Sequence[int]], None] = lambda _: None


class SwitchDriver:
    """Connects a `SwitchMachine` to a node.

    Attributes:
        machine: The state machine that makes the decisions.
        offer: Returns the memory that the node would have for another model; None to ask its worker.
    """

    def __init__(self, settings: NodeSettings, host: Host | None = None) -> None:
        """Read the history of earlier processes. Without a ``host``, it can only choose and open models."""
        self._settings = settings
        self._given_host = host
        self._history = self._written = read_history(settings.state_dir)
        self._has_file = (settings.state_dir / HISTORY_FILE).exists()
        self.machine = SwitchMachine(DEFAULT, settings.node, self._history.ledger)
        self.offer: Callable[[], MemoryOffer | None] = lambda: None
        self._assignment = _Assignment(None)
        self._candidates: dict[str, Candidate] = {}
        """The models that are kept open for a switch, by digest."""
        self._events: deque[SwitchEvent] = deque()
        self._changed = trio.Event()
        self._timer = trio.CancelScope()
        self._writing = trio.Lock()
        self._logged = self.ledger.latest
        self._checking: SwitchStatus | None = None
        self._paused = False

    @property
    def ledger(self) -> Ledger:
        """This node's copy of the mesh's ledger."""
        return self.machine.ledger

    @property
    def history(self) -> ModelHistory:
        """The ledger, and the models that this node has seen."""
        return msgspec.structs.replace(self._history, ledger=self.ledger)

    @property
    def _host(self) -> Host:
        assert self._given_host is not None
        return self._given_host

    # -- the machine ---------------------------------------------------------------------------------------------------

    def feed(self, event: SwitchEvent) -> None:
        """Pass an event to the machine and carry out its effects. Events that those cause are handled afterwards."""
        if self._paused:
            return
        self._events.append(event)
        if len(self._events) > 1:
            return
        before = self.ledger, self.machine.report
        try:
            while self._events:
                for effect in self.machine.handle(self._events[0], trio.current_time()):
                    self._carry_out(effect)
                self._events.popleft()
        finally:
            self._events.clear()
        self._timer.deadline = self.machine.next_deadline()
        if (self.ledger, self.machine.report) != before:
            self.on_change()

    def on_change(self) -> None:
        """Tell the table that the ledger, or the node's progress toward its model, has changed."""
        if self._given_host is not None:
            self._given_host.update()

    def publish(self) -> None:
        """Publish the ledger and this node's report, if there has been a switch."""
        network = None if self._given_host is None else self._given_host.network
        if network is not None and self.ledger.latest is not None:
            network.gossip.publish(self.ledger, self.machine.report)

    def receive(self, ledger: Ledger | None) -> None:
        """Merge the ledger from a member's handshake message."""
        if ledger is not None:
            self.feed(LedgerReceived(ledger))

    def _carry_out(self, effect: SwitchEffect) -> None:
        match effect:
            case Share(ledger):
                self._note(ledger)
                self.publish()
                self._changed.set()
            case Prepare(switch):
                self._prepare_for(switch)
            case Fetch(experts):
                self._assignment.fetch(experts)

    def _prepare_for(self, switch: Switch | None) -> None:
        self._assignment.scope.cancel()
        self._assignment = _Assignment(switch)

    def _note(self, ledger: Ledger) -> None:
        """Log a switch's new stage, and learn the names of the mesh's models."""
        switch = ledger.latest
        if switch is None or switch == self._logged:
            return
        self._logged = switch
        logger.log(logging.WARNING if switch.failure else logging.INFO, "%s", _story(switch, ledger.stage_of(switch)))
        is_own = switch.by == self._settings.node and not switch.is_download
        if is_own and switch.model.origin and self._history.of_digest(switch.model.digest) is None:
            self._history = self._history.with_model(switch.model)  # If the switch fails, its download is not repeated.
        if ledger.decided is not switch:
            return
        if not switch.is_turn:
            self.keep_choice(None)
        for ref in (switch.previous, switch.model):
            if ref == NO_MODEL:
                continue
            known = self._history.of_digest(ref.digest)
            if known is None or (ref.hub_name and not known.ref.hub_name):
                self._history = self._history.with_model(ref)

    async def run(self) -> None:
        """Keep the history on disk and wake the machine, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_time)
            while True:
                await self._changed.wait()
                self._changed = trio.Event()
                self._close_unneeded()
                await self.save()

    async def _keep_time(self) -> None:
        while True:
            with trio.move_on_at(math.inf if self._paused else self.machine.next_deadline()) as self._timer:
                await trio.sleep_forever()
            self.feed(self._coverage() if self.ledger.loading is not None else Wake())

    def _close_unneeded(self) -> None:
        """Close the models that the mesh no longer needs, so that `meshmoe rm` can delete them."""
        for digest in self._candidates.keys() - self.ledger.needed():
            self._close(self._candidates.pop(digest))

    def _close(self, candidate: Candidate) -> None:
        current = self._host.source
        if current is None or candidate.source.source is not current.source:
            close_weights(candidate.source.source)

    def close(self) -> None:
        """Close the files of all models, because the node has stopped."""
        while self._candidates:
            self._close(self._candidates.popitem()[1])
        if (current := self._host.source) is not None:
            close_weights(current.source)

    def set_aside(self, source: ModelSource) -> None:
        """Close the files of a model that a switch has replaced, unless a revert opens them again."""
        candidate = self._candidates.get(source.manifest.model_digest)
        if candidate is None or candidate.source.source is not source.source:
            close_weights(source.source)

    def _coverage(self) -> Coverage:
        network = self._host.network
        worker = self._host.worker
        if network is None:
            return Coverage(None)
        fetched_bytes = sum(one.done_bytes for one in network.unit_client.transfers.values())
        if worker is None:
            return Coverage((self._host.source is not None, fetched_bytes))
        lacking = worker.coverage.lacking()
        obstacle = None
        views = [view for node, view in network.gossip.view.nodes.items() if node != self._settings.node]
        if lacking and all(view.info is not None and view.info.state != "starting" for view in views):
            problem = worker.coverage.problem(worker.missing_bytes)
            if isinstance(problem, ExpertUnavailableError) and network.peers.lost:
                obstacle = Failure(Outcome.NO_FILES, f"no running node has {len(lacking)} of its experts")
            elif isinstance(problem, CapacityError):
                obstacle = Failure(Outcome.NO_CAPACITY, str(problem))
        return Coverage((len(lacking), fetched_bytes, worker.pool.used_bytes), not lacking, obstacle)

    async def save(self, *, even_if_unchanged: bool = False) -> None:
        """Write the history if it has changed. A node that has only served the bundled model has no file."""
        async with self._writing:
            history = self.history
            has_paths = any(known.path not in ("", str(bundled_model_dir())) for known in history.models)
            is_wanted = self._has_file or has_paths or history.shares_none or history.ledger.latest is not None
            if not is_wanted or (history == self._written and not even_if_unchanged):
                return
            try:
                await trio.to_thread.run_sync(write_history, self._settings.state_dir, history)
            except (MeshmoeError, UnicodeError) as error:
                logger.error("%s: after a restart, this node depends on its peers to know the mesh's model", error)
            self._written = history
            self._has_file = True

    # -- the node ------------------------------------------------------------------------------------------------------

    def forget_ledger(self) -> None:
        """Drop the ledger of a mesh that this node is not going back to. The file is kept until `joined`."""
        self.machine = SwitchMachine(DEFAULT, self._settings.node, Ledger())
        self._history = self._written = msgspec.structs.replace(self._history, ledger=Ledger())
        if self._given_host is not None and self._given_host.network is not None:
            self._given_host.network.gossip.publish(self.ledger, self.machine.report)
        self.on_change()

    def keep_choice(self, choice: Choice | None) -> None:
        """Record the model that the node returns to when its files are back, or that there is none."""
        self._history = msgspec.structs.replace(self._history, choice=choice)

    def restore_choice(self) -> None:
        """Take up the ledger that the node had before it served a replacement. It must not have joined yet."""
        self.machine = SwitchMachine(DEFAULT, self._settings.node, self.history.with_choice_restored().ledger)
        self._logged = self.ledger.latest

    def model_warning(self) -> str:
        """Return why the node does not serve the model that the user chose, or nothing."""
        choice = self._history.choice
        source = self._host.source
        digest = NO_MODEL.digest if self._host.phase == "idle" else source and source.manifest.model_digest
        if choice is None or digest in (None, choice.model.digest):
            return ""
        return (
            f"the files of {choice.model.name} were missing or damaged at the start: restart the node when they are "
            "back, or choose a model with `meshmoe model use NAME`"
        )

    async def joined(self) -> None:
        """Write the ledger of the mesh that this node is now in, replacing that of any other."""
        await self.save(even_if_unchanged=True)

    def pause(self) -> None:
        """Take no further part in switches, because the node is leaving."""
        self._paused = True
        self._prepare_for(None)
        self._timer.deadline = math.inf

    def follow(self, network: Network) -> None:
        """Take in the peers' ledgers and reports, and how much of a model that is loading they hold."""
        views = network.gossip.view.nodes
        for view in [view for node, view in views.items() if node != self._settings.node]:
            if view.ledger != self.ledger:
                self.receive(view.ledger)
        if (reports := switch_reports(views, self._settings.node, self.ledger)) != self.machine.peers:
            self.feed(PeersChanged(reports))
        if self.ledger.loading is not None:
            self.feed(self._coverage())

    async def serve(self, network: Network, server: UnitServer, source: ModelSource | None) -> None:
        """Prepare for each proposal while the node has this model, or none, until cancelled."""
        while self._candidates:
            self._close(self._candidates.popitem()[1])
        self._history = msgspec.structs.replace(self._history, shares_none=source is None)
        self._changed.set()
        self.feed(ModelChosen(NO_MODEL.digest if source is None else source.manifest.model_digest))
        while True:
            switch = self._assignment.switch
            leftover = None
            with self._assignment.scope:
                if switch is not None:
                    leftover = await self._prepare(network, server, switch, source)
                await trio.sleep_forever()
            if switch is not None and switch.model.digest not in self.ledger.needed():
                self._close_unneeded()
                if leftover is not None:
                    await trio.to_thread.run_sync(partial(shutil.rmtree, leftover, ignore_errors=True))

    async def _prepare(
        self, network: Network, server: UnitServer, switch: Switch, current: ModelSource | None
    ) -> Path | None:
        """Prepare until cancelled, or until that fails. Returns the new store, if it has filled the disk."""
        in_service = current is not None and switch.model.digest == current.manifest.model_digest
        try:
            candidate = Candidate(current) if current is not None and in_service else await self._find(switch.model)
        except (MeshmoeError, OSError) as error:
            self.feed(failure(switch, self._settings.node, error))
            return None
        if candidate is not None:
            self._candidates[switch.model.digest] = candidate
        await trio.lowlevel.checkpoint()
        preparer = Preparer(self._settings, network, server, switch, self.machine, self.feed, self._until_turn_may_end)
        self._assignment.fetch = preparer.fetch
        try:
            await preparer.run(candidate, self._host.worker, in_service=in_service, offer=self.offer())
        finally:
            if preparer.candidate is not None:
                self._candidates[switch.model.digest] = preparer.candidate
        return preparer.leftover

    async def _until_turn_may_end(self) -> None:
        await self._host.until(lambda: self._host.machine.can_end_turn)

    def drop_model(self) -> None:
        """Report that the node has closed its model."""
        self._prepare_for(None)
        self.feed(ModelDropped())

    # -- models on this node -------------------------------------------------------------------------------------------

    async def remember(self, source: ModelSource, loaded: LoadedModel | None = None) -> None:
        """Add a model to the history, and protect its files for as long as the mesh needs them."""
        digest = source.manifest.model_digest
        path = None if source.path is None else await trio.to_thread.run_sync(model_path, source.path)
        known = self._history.of_digest(digest)
        ref = known.ref if known is not None and loaded is None else describe(source, loaded)
        self._history = self._history.with_model(ref, path, source.ollama_name)
        self._changed.set()
        if source.path is not None:
            await trio.to_thread.run_sync(note_custody, source.path, self._settings.state_dir, digest)

    async def open_known(self, model: ModelRef) -> ModelSource | None:
        """Open one of the mesh's models from this machine's disk. Returns None if peers must send its trunk."""
        candidate = await self._find(model)
        if candidate is None:
            return None
        self._candidates.pop(model.digest, None)  # It belongs to the caller now.
        weights = candidate.source.source
        whole = all(map(weights.has_expert, weights.experts()))
        return replace(candidate.source, name=model.name, whole=whole)

    @asynccontextmanager
    async def open_shared(self, digest: str) -> AsyncIterator[ModelSource | None]:
        """Open this node's files of a model that is waiting for its turn, if it has its trunk, for the block."""
        ref = next((one.ref for one in self.ledger.shared_models if one.ref.digest == digest), None)
        is_kept_open = digest in self._candidates
        candidate = None if ref is None else await self._find(ref)
        try:
            yield None if candidate is None or ref is None else replace(candidate.source, name=ref.name)
        finally:
            if candidate is not None and not is_kept_open:
                close_weights(candidate.source.source)

    def paths_to_try(self, known: KnownModel) -> list[Path]:
        """Return the path that a model was served from, or if its files are gone, where else they may be. Blocks."""
        if known.has_files():
            return [Path(known.path)]
        return candidates_for(known, list_copies(self._settings.state_dir)) if known.path else []

    async def _find(self, model: ModelRef) -> Candidate | None:
        if model.digest in self._candidates:
            return self._candidates[model.digest]
        known = self._history.of_digest(model.digest)
        paths = []
        if known is not None:  # Its drive may stall.
            paths = await trio.to_thread.run_sync(self.paths_to_try, known, abandon_on_cancel=True)
        for path in paths:
            try:
                asked = "" if known is None else known.ollama_name
                source = await open_model(path, self._settings.cache_dir, lambda *_: None, asked=asked)
                is_own = known is not None and path == Path(known.path)  # The user may edit the files they have named.
                if source.manifest.model_digest == model.digest and (
                    is_own or source.has_encoder(model.encoder_digest)
                ):
                    return Candidate(source)
                close_weights(source.source)
                logger.info("%s holds other weights than %s", path, model.name)
            except (MeshmoeError, OSError) as error:
                logger.info("the files of %s cannot be used: %s", model.name, error)
        stored = await open_last_model(self._settings, model.digest)
        return Candidate(stored) if stored is not None else None

    # -- for the API ---------------------------------------------------------------------------------------------------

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
        previous = self.ledger.model or self._require_model()
        if ref.digest != previous.digest:
            self._require_model()
            if ref.experts > EXPERTS_MAX:
                raise CheckpointError(f"{ref.name} has more than {EXPERTS_MAX} experts: use `meshmoe join --new-mesh`")
            is_download = ref.digest == download_digest(ref.origin)
            self.feed(Propose(ref, previous, _wall_ms(), forced, may_sleep, is_download=is_download))
            switch = self.ledger.proposed
        else:
            if (pending := self.ledger.preparing) is not None:
                self.feed(Failed(pending.id, f"it was cancelled on {self._settings.node}"))
            self.keep_choice(None)
            ref = previous
            switch = self.ledger.loading
            models = self.ledger.shared_models
            if models and models[0].ref.digest != ref.digest:  # It has only had its turn, and becomes the default.
                self.feed(MakeDefault(SharedRef(ref, self.ledger.may_sleep), _wall_ms()))
        if switch is not None:
            await self._outcome(switch.id, ref)
        await self.save()
        return ref.name, switch is not None

    async def take_turn(self, digest: str) -> None:
        """Switch to another shared model. Returns once that is loaded, or another switch has come first.

        Raises:
            MeshmoeError: The mesh cannot load it.
        """
        ledger = self.ledger
        wanted = next((one for one in ledger.shared_models if one.ref.digest == digest), None)
        if wanted is None or ledger.model_digest == digest or ledger.preparing or ledger.loading or self._paused:
            return
        ref = wanted.ref
        self.feed(Propose(ref, ledger.model or NO_MODEL, _wall_ms(), can_page(ref), wanted.may_sleep, is_turn=True))
        own = self.ledger.last_id
        await self._host.until(lambda: (switch := self.ledger.find(own)) is None or switch.outcome or self._paused)
        if (switch := self.ledger.find(own)) is not None and switch.has_failed:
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
        pending = self.ledger.preparing
        if pending is None or not pending.is_download:
            return ""
        if resolve(text, former_names([KnownModel(pending.model)]), Match.FULL) is None:
            return ""
        self.feed(Failed(pending.id, f"it was cancelled on {self._settings.node}"))
        return pending.model.name

    async def stop_sharing(self, digest: str) -> None:
        """Take a model off the mesh's list, and wait until this node has unloaded it. Its files stay.

        Raises:
            MeshmoeError: The node is starting or leaving, or a switch is in progress.
        """
        others = [one for one in self.ledger.shared_models if one.ref.digest != digest]
        if others and self.ledger.model_digest == digest:
            with suppress(MeshmoeError):  # The mesh then serves none until a request asks again.
                await self.take_turn(others[0].ref.digest)
        await self._host.until(lambda: (switch := self._in_progress()) is None or not switch.is_turn)
        if (switch := self._in_progress()) is not None:
            raise RequestError(f"the mesh is switching to {switch.model.name}: try again then", http_status=409)
        current = self.ledger.model or self._require_model()
        listed = self.ledger.shared_models or (SharedRef(current),)
        dropped = next((one.ref for one in listed if one.ref.digest == digest), None)
        if dropped is not None:  # or another node has just done the same
            self.feed(Unshare(dropped, _wall_ms()))
        await self.save()
        await self._host.until(lambda: self.machine.report.model_digest not in (digest, None) or self._paused)

    def _in_progress(self) -> Switch | None:
        return None if self._paused else self.ledger.preparing or self.ledger.loading

    def _require_model(self) -> ModelRef:
        """Return the node's model, or refuse a command that comes while there is none."""
        source = self._host.source
        if self.machine.report.model_digest == NO_MODEL.digest and not self._paused:
            return NO_MODEL
        known = self._history.of_digest(source.manifest.model_digest) if source is not None else None
        if known is None or self._paused:
            what = "leaving the mesh: use another node" if self._paused else "starting: try again in a moment"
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
        """Describe a model on the hub. If this node has the trunk of that commit, the model's digest is known."""
        with self._checking_model(name):
            try:
                ref = await trio.to_thread.run_sync(describe_on_hub, self._settings, name, abandon_on_cancel=True)
            except (ConfigError, HubAccessError, UnknownModelError) as error:
                advice = "The nodes need that when they start; `meshmoe pull NAME` instead downloads all of it here"
                raise type(error)(f"{error}. {advice}") from None
            for known in [one.ref for one in self._history.models if one.ref.origin == ref.origin]:
                if known.digest == self._require_model().digest:
                    return known
                if (candidate := await self._find(known)) is not None:
                    self._candidates[known.digest] = candidate
                    return known
        return ref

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
                    await self.remember(source)
                    close_weights(source.source)
                    return previous
                ref, arithmetic = await trio.to_thread.run_sync(try_model, self._settings, source)
                self._history = self._history.with_model(ref)
                await self.remember(source)
            self._candidates[ref.digest] = Candidate(source, arithmetic)
            return ref

    async def _outcome(self, switch_id: SwitchId, model: ModelRef) -> None:
        """Wait until this node serves the model of a switch, or of a later one that has the same model."""
        host = self._host
        await host.until(lambda: self._has_ended(switch_id, model))
        ledger = self.ledger
        switch = self._successor(switch_id)
        if switch.id != switch_id and switch.is_turn and self._is_shared(model):
            return  # It has been loaded, and requests for another model have been waiting.
        if not _is_for(switch, model):
            raise MeshmoeError(f"{switch.by} has asked for {switch.model.name} meanwhile, which takes precedence")
        if switch.has_failed:
            story = _story(switch, ledger.stage_of(switch))
            if switch.outcome == Outcome.NO_FILES:
                raise RequestError(story, code="model_files_missing", http_status=409)
            raise CapacityError(story) if switch.outcome == Outcome.NO_CAPACITY else MeshmoeError(story)
        if self._paused:
            raise NotReadyError(f"node {self._settings.node} is leaving: see `meshmoe status` on another node")
        with trio.move_on_after(DEFAULT.revert_s):  # A holder may have died since.
            await host.until(lambda: host.worker is None or host.worker.problem() is None)

    def _successor(self, switch_id: SwitchId) -> Switch:
        """Return a switch, or the one that has replaced it."""
        switch = self.ledger.find(switch_id) or self.ledger.latest
        assert switch is not None
        return switch

    def _is_shared(self, model: ModelRef) -> bool:
        refs = (one.ref for one in self.ledger.shared_models)
        return any(model.digest in (ref.digest, download_digest(ref.origin)) for ref in refs)

    def _has_ended(self, switch_id: SwitchId, model: ModelRef) -> bool:
        switch = self._successor(switch_id)
        if self._paused or switch.has_failed or not _is_for(switch, model):
            return True
        is_held = switch.outcome == Outcome.HELD and self.machine.report.model_digest == switch.model.digest
        return is_held and (self._host.worker is not None or self._host.phase == Phase.ASLEEP)

    async def until_preparing(self) -> None:
        """Wait until the nodes prepare for a switch."""
        await self._host.until(lambda: self.ledger.preparing)

    def status(self) -> SwitchStatus | None:
        """Describe the switch that is in progress, or else the last one."""
        switch = self.ledger.loading or self.ledger.latest
        if self._checking is not None or switch is None:
            return self._checking and msgspec.structs.replace(self._checking)
        status = SwitchStatus(
            model=switch.model.name,
            previous=switch.previous.name,
            by=switch.by,
            stage=self.ledger.stage_of(switch),
            failure=switch.failure,
        )
        if self.machine.is_outdated and not switch.failure:
            status.stage = "draining"
            status.waiting_for = list(self._host.machine.busy_nodes())
        elif status.stage == "preparing":
            everyone = self.machine.preparations()
            reported = {node: one for node, one in everyone.items() if one is not None}
            status.is_download = switch.is_download
            # A total that lacks some nodes would seem nearly done, and then jump.
            if all(one is not None and (one.total_bytes or one.ready) for one in everyone.values()):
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


def _is_for(switch: Switch, model: ModelRef) -> bool:
    """Return whether a switch brings a model, which may have been described before its download."""
    return model.digest in (switch.model.digest, download_digest(switch.model.origin))


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


def _story(switch: Switch, stage: str) -> str:
    """Describe a switch's stage in one line."""
    new = switch.model.name
    old = switch.previous.name
    if switch.model == NO_MODEL:
        return f"the mesh no longer shares {old}"
    if switch.is_download and not switch.failure:
        return f"{switch.by} asks to share {new}: each node downloads its part"
    if switch.previous == NO_MODEL and stage != "held":
        return f"the mesh cannot share {new}: {switch.failure}" if switch.failure else f"{stage} {new} on all nodes"
    return {
        "preparing": f"{switch.by} asks to switch from {old} to {new}: preparing",
        "refused": f"the mesh keeps {old} and does not switch to {new}: {switch.failure}",
        "loading": f"the mesh switches from {old} to {new}",
        "reverted": f"the mesh returns to {old}, because {new} could not be loaded: {switch.failure}",
        "held": f"the mesh serves {new}",
    }[stage]
