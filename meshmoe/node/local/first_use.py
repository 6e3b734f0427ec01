"""Lets a model that this machine has never used answer before it is hashed and its packed copy is written.

Both take longer than the rest of the load. The weights are packed into RAM instead, under a provisional digest, and
the rest follows between requests, once the first response is out. The packed bytes are the same, and so are the tokens.
Prompts are saved to disk only under the real digest.

Beside a GPU, the experts' RAM is freed once they have files. A model that does not fit in RAM, or goes to a GPU that
shares the RAM, needs its files at once, and a shared one its digest.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.core.system import system
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.disk import KvFiles
from meshmoe.library.removal import note_custody
from meshmoe.memory.needs import ModelNeeds
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.forms import may_write_files
from meshmoe.native.packed_files import DeferredFiles
from meshmoe.node.engine_plan import EnginePlan, kv_disk_of
from meshmoe.node.measure.warm_up import until_idle
from meshmoe.node.served_model import ServedModel
from meshmoe.state.offers import gpus_of
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)


_MODEL_BYTES_MIN = 128 << 20
"""A smaller model is hashed and written in a fraction of a second."""

_IDLE_S = 1.0
"""The work begins when the model has been idle for this long."""

_BUSY_S_MAX = 300.0
"""For this long it pauses during requests. A model that is always busy must get its digest too."""

_LOOK_S = 0.05


def first_use_bytes(checkpoint: Checkpoint, needs: ModelNeeds, settings: NodeSettings) -> int | None:
    """Return the RAM that loading a model this way takes beyond the usual; None if that does not apply. Blocks."""
    weight_bytes = needs.trunk_bytes + needs.expert_bytes
    if weight_bytes < _MODEL_BYTES_MIN or checkpoint.recall_manifest(settings.cache_dir):
        return None
    gpus = gpus_of(settings)
    if any(gpu.integrated for gpu in gpus):
        return None
    return weight_bytes if gpus and may_write_files(settings.packed_copy, is_from_peers=False) else 0


class _AwaitedError(Exception):
    """Ends work on a thread of low priority, because an unload has begun to wait for it."""


class FirstUse:
    """The work that such a load has left for later."""

    def __init__(self, plan: EnginePlan, engine: Engine, model: ServedModel) -> None:
        self._plan = plan
        self._engine = engine
        self._model = model
        self._waiting = trio.CancelScope()
        self._done = trio.Event()
        self._is_stopped = False
        self._is_awaited = False
        self._has_low_priority = False
        self._yields_until_s = time.monotonic() + _BUSY_S_MAX
        model.is_hashed = False

    async def run(self) -> None:
        """Do the work. If it fails or is cancelled, the next load does what is left."""
        with self._waiting, trio.move_on_after(_BUSY_S_MAX):
            await until_idle(self._engine, _IDLE_S)
        try:
            digest = await self._in_background(self._hash)
            await self._save_prompts(digest)
            if isinstance(files := self._plan.model.files, DeferredFiles):
                await self._in_background(lambda: files.write(digest, self._yield_to_requests))
                if self._engine.backend.gpu is not None:
                    await self._map_experts(files)
        except (MeshmoeError, OSError) as error:
            logger.warning("%s will be slow to load again, and saves no prompts: %s", self._plan.source.name, error)
        self._model.is_hashed = True
        self._done.set()

    async def finish(self) -> None:
        """Wait until `run` has ended. Otherwise a model that is always unloaded at once would never get its files."""
        self._is_awaited = True
        self._waiting.cancel()
        await self._done.wait()

    def _hash(self) -> str:
        settings = self._plan.settings
        source = self._plan.source
        assert isinstance(source.source, Checkpoint) and source.path is not None
        digest = source.source.manifest(cache_dir=settings.cache_dir, pause=self._yield_to_requests).model_digest
        note_custody(source.path, settings.state_dir, digest)
        return digest

    async def _save_prompts(self, digest: str) -> None:
        kept = kv_disk_of(self._plan.settings, digest)
        files = self._engine.backend.blocks.files
        if (vision := self._model.vision) is not None:
            vision.kept = kept
        if kept is not None and isinstance(files, KvFiles):
            await files.identify(kept)

    async def _map_experts(self, files: DeferredFiles) -> None:
        """Exchange the experts in RAM for their files. The GPUs keep their copies."""
        plan = self._plan

        def exchange() -> None:
            files.map_experts()
            for expert, before in plan.pool.weights().items():
                self._yield_to_requests()
                mapped = plan.model.load_expert(plan.files.source, expert)
                mapped.content = before.content
                plan.pool.replace(expert, mapped)

        await self._in_background(exchange)
        if isinstance(backend := self._engine.backend, NativeBackend):  # It holds the earlier ones until it refreshes.
            self._engine.compute.job_loop.tell(lambda _: backend.refresh(), None)

    def _yield_to_requests(self) -> None:
        """Block while a request runs, since even a thread of low priority takes the GIL and memory bandwidth."""
        while not self._is_stopped and time.monotonic() < self._yields_until_s and self._engine.is_computing():
            time.sleep(_LOOK_S)
        if self._is_stopped:
            raise CheckpointError("the node is stopping")
        if self._is_awaited and self._has_low_priority:
            raise _AwaitedError

    async def _in_background[T](self, work: Callable[[], T]) -> T:
        """Run a repeatable function at low priority, unless an unload waits for it.

        On a busy machine, that unload and the next load would wait for minutes. A thread cannot raise its priority
        again, so the function then starts over on another.
        """
        if not self._is_awaited:
            with suppress(_AwaitedError):
                return await self._on_thread(work, has_low_priority=True)
        return await self._on_thread(work, has_low_priority=False)

    async def _on_thread[T](self, work: Callable[[], T], *, has_low_priority: bool) -> T:
        """Run a function on a thread of its own, whose priority the threads that it starts inherit."""
        self._has_low_priority = has_low_priority
        pool = ThreadPoolExecutor(1, "meshmoe-first-use", system.lower_thread_priority if has_low_priority else None)
        try:
            return await trio.to_thread.run_sync(pool.submit(work).result, abandon_on_cancel=True)
        except trio.Cancelled:
            self._is_stopped = True
            raise
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(pool.shutdown)
