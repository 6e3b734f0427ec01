"""What a node has of its mesh's models: their history on disk, and the files that it keeps open for a switch."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from meshmoe.core.errors import (
    MeshmoeError,
)
from meshmoe.core.files import model_path
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.library.finding import candidates_for
from meshmoe.library.history import (
    HISTORY_FILE,
    Choice,
    KnownModel,
    ModelHistory,
    encode_history,
    read_history,
)
from meshmoe.library.places import list_copies
from meshmoe.library.removal import note_custody
from meshmoe.loading.closing import close_weights
from meshmoe.loading.source import ModelSource, open_last_model, open_model
from meshmoe.mesh.switching.records import (
    NO_MODEL,
    Ledger,
    ModelRef,
    Switch,
)
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.node.switch.preparing import Candidate, describe
from meshmoe.state.settings import NodeSettings
from meshmoe.state.stored_file import StoredFile

logger = logging.getLogger(__name__)


class ModelFiles:
    """Finds, opens and remembers the shared models on one node.

    Attributes:
        is_recorded: Whether changes reach the disk. A check of the next start turns this off.
    """

    def __init__(
        self, settings: NodeSettings, ledger: Callable[[], Ledger], current: Callable[[], ModelSource | None]
    ) -> None:
        """Read the history of earlier processes. The functions return the node's ledger, and the model that it has."""
        self._settings = settings
        self._ledger = ledger
        self._current = current
        self.is_recorded = True
        self._written = read_history(settings.state_dir)
        self._history = self._written
        self._has_file = (settings.state_dir / HISTORY_FILE).exists()
        self._candidates: dict[str, Candidate] = {}
        """The models that are kept open for a switch, by digest."""
        self._changed = trio.Event()
        self._writing = trio.Lock()
        self._file = StoredFile(settings.state_dir / HISTORY_FILE, lambda: encode_history(self._written))
        self._is_stored = True

    # -- the history ---------------------------------------------------------------------------------------------------

    @property
    def stored_ledger(self) -> Ledger:
        """The ledger that was last read or written."""
        return self._written.ledger

    @property
    def history(self) -> ModelHistory:
        """The ledger, and the models that this node has seen."""
        return msgspec.structs.replace(self._history, ledger=self._ledger())

    async def run(self) -> None:
        """Keep the history on disk, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._file.run)
            while True:
                await self._changed.wait()
                self._changed = trio.Event()
                self.close_unneeded()
                await self.save()

    def note_change(self) -> None:
        """Have the history written soon."""
        self._changed.set()

    async def save(self, *, even_if_unchanged: bool = False) -> None:
        """Do what `store` does, for a change that no user waits for. A failure is logged."""
        with suppress(MeshmoeError):
            await self.store(even_if_unchanged=even_if_unchanged)

    async def store(self, *, even_if_unchanged: bool = False) -> None:
        """Write the history if it has changed. A node that has only served the bundled model has no file.

        Raises:
            MeshmoeError: It cannot be written now. `run` keeps trying.
        """
        async with self._writing:
            history = self.history
            has_paths = any(known.path not in ("", str(bundled_model_dir())) for known in history.models)
            is_wanted = self._has_file or has_paths or history.shares_none or history.ledger.latest is not None
            is_current = history == self._written and self._is_stored and not even_if_unchanged
            if not self.is_recorded or not is_wanted or is_current:
                return
            self._written = history
            self._has_file = True
            self._is_stored = False
            await self._file.save()
            self._is_stored = True

    def keep_stored_ledger(self) -> None:
        """Leave the file as it is although the node has forgotten its ledger, until something else changes."""
        self._written = msgspec.structs.replace(self._history, ledger=Ledger())

    def learn(self, switch: Switch) -> None:
        """Learn the names of the models of a switch that has reached a new stage."""
        if self._ledger().decided is not switch:
            return
        if not switch.is_turn:
            self.keep_choice(None)
        for ref in (switch.previous, switch.model):
            if ref == NO_MODEL:
                continue
            known = self._history.of_digest(ref.digest)
            if known is None or (ref.hub_name and not known.ref.hub_name):
                self.add(ref)

    def add(self, model: ModelRef) -> None:
        """Add a model to the history."""
        self._history = self._history.with_model(model)

    def note_current(self, source: ModelSource | None) -> None:
        """Record whether the node has a shared model now, and close the others."""
        self._close_candidates()
        self._history = msgspec.structs.replace(self._history, shares_none=source is None)
        self.note_change()

    def keep_choice(self, choice: Choice | None) -> None:
        """Record the model that the node returns to when its files are back, or that there is none."""
        self._history = msgspec.structs.replace(self._history, choice=choice)

    async def remember(self, source: ModelSource, loaded: LoadedModel | None = None) -> None:
        """Add a model to the history, and protect its files for as long as the mesh needs them."""
        if not self.is_recorded:
            return
        digest = source.manifest.model_digest
        path = None if source.path is None else await trio.to_thread.run_sync(model_path, source.path)
        known = self._history.of_digest(digest)
        ref = known.ref if known is not None and loaded is None else describe(source, loaded)
        self._history = self._history.with_model(ref, path, source.ollama_name)
        self._changed.set()
        if source.path is not None:
            await trio.to_thread.run_sync(note_custody, source.path, self._settings.state_dir, digest)

    # -- open files ----------------------------------------------------------------------------------------------------

    async def open_known(self, model: ModelRef) -> ModelSource | None:
        """Open one of the mesh's models from this machine's disk. Returns None if peers must send its trunk."""
        candidate = await self.find(model)
        if candidate is None:
            return None
        self._candidates.pop(model.digest, None)  # It belongs to the caller now.
        weights = candidate.source.source
        whole = all(map(weights.has_expert, weights.experts()))
        return replace(candidate.source, name=model.name, whole=whole)

    @asynccontextmanager
    async def open_shared(self, digest: str) -> AsyncIterator[ModelSource | None]:
        """Open this node's files of a model that is waiting for its turn, if it has its trunk, for the block."""
        ref = next((one.ref for one in self._ledger().shared_models if one.ref.digest == digest), None)
        if ref is None:
            yield None
            return
        async with self._opened(ref) as source:
            yield source

    @asynccontextmanager
    async def open_same_weights(self, model: ModelRef) -> AsyncIterator[ModelSource | None]:
        """Open the most recent model on this node that was published with the weights of ``model``, for the block."""
        for ref in [known.ref for known in reversed(self._history.models)]:
            if not ref.files.weights or ref.files.weights != model.files.weights:
                continue
            current = self._current()
            if current is not None and current.manifest.model_digest == ref.digest:
                yield current  # A store must not be scanned while custody writes to it.
                return
            async with self._opened(ref) as source:
                if source is not None:
                    yield source
                    return
        yield None

    @asynccontextmanager
    async def _opened(self, ref: ModelRef) -> AsyncIterator[ModelSource | None]:
        is_kept_open = ref.digest in self._candidates
        candidate = await self.find(ref)
        try:
            yield None if candidate is None else replace(candidate.source, name=ref.name)
        finally:
            if candidate is not None and not is_kept_open:
                close_weights(candidate.source.source)

    def _paths_to_try(self, known: KnownModel) -> list[Path]:
        """Return the path that a model was served from, or if its files are gone, where else they may be. Blocks."""
        if known.has_files():
            return [Path(known.path)]
        return candidates_for(known, list_copies(self._settings.state_dir)) if known.path else []

    async def find(self, model: ModelRef) -> Candidate | None:
        """Return a model that is kept open, or else open it. None if this machine lacks its trunk."""
        if model.digest in self._candidates:
            return self._candidates[model.digest]
        known = self._history.of_digest(model.digest)
        paths = []
        if known is not None:  # Its drive may stall.
            paths = await trio.to_thread.run_sync(self._paths_to_try, known, abandon_on_cancel=True)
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

    def keep_open(self, digest: str, candidate: Candidate) -> None:
        """Keep a model open for as long as a switch may need it."""
        self._candidates[digest] = candidate

    def close_unneeded(self) -> None:
        """Close the models that the mesh no longer needs, so that `meshmoe rm` can delete them."""
        for digest in self._candidates.keys() - self._ledger().needed():
            self._close(self._candidates.pop(digest))

    def _close(self, candidate: Candidate) -> None:
        current = self._current()
        if current is None or candidate.source.source is not current.source:
            close_weights(candidate.source.source)

    def _close_candidates(self) -> None:
        while self._candidates:
            self._close(self._candidates.popitem()[1])

    def close(self) -> None:
        """Close the files of all models, because the node has stopped."""
        self._close_candidates()
        if (current := self._current()) is not None:
            close_weights(current.source)

    def set_aside(self, source: ModelSource) -> None:
        """Close the files of a model that a switch has replaced, unless a revert opens them again."""
        candidate = self._candidates.get(source.manifest.model_digest)
        if candidate is None or candidate.source.source is not source.source:
            close_weights(source.source)
