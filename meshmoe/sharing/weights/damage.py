"""Keeps what damaged weights have computed out of all later responses, on every node.

Nobody knows which KV blocks a damaged file has affected, or where they have been copied to. So the name of every block
depends on its model's *KV epoch*, and a node that finds damage begins a new one. No request then finds an older block,
wherever it lies. Nodes adopt the greatest epoch that they see in gossip, store it, and delete their own blocks.

Damage to weights that are in use also fails the running requests, and new ones wait for the repair. Damage that a node
finds while it loads a file only begins an epoch, since an earlier run may have computed with that file.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from meshmoe.core.errors import MeshmoeError, NotReadyError
from meshmoe.core.files import write_whole
from meshmoe.engine.engine import Engine
from meshmoe.mesh.gossip.values import KV_EPOCH_MAX, KvEpoch
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.network.activity import IDLE_BEAT_S
from meshmoe.network.peers import GossipDriver
from meshmoe.state.paths import KV_FILES, weight_dirs
from meshmoe.state.saved_prompts import forget_prompts
from meshmoe.tasks import next_beat

logger = logging.getLogger(__name__)

_LOOK_S = 0.25

_REPAIR_WAIT_S = 10.0
"""How long a request waits for a repair. It is then refused here, or begins in spite of a peer's stalled repair."""

_GOSSIP_S = 1.0
"""The time within which gossip reaches the peers."""


class DamageGuard:
    """Keeps the KV epoch of one model on one node. Its engine starts no request without asking."""

    def __init__(
        self, engine: Engine, files: ExpertStore, state_dir: Path, model_digest: str, gossip: GossipDriver | None
    ) -> None:
        """``gossip`` is None for a model that is not shared."""
        self._engine = engine
        self._files = files
        self._state_dir = state_dir
        self._model_digest = model_digest
        self._gossip = gossip
        self._file = weight_dirs(state_dir)[0] / KV_FILES / f"{model_digest}.epoch"
        self._is_restored = False
        self._damaged_files = 0
        self._repairs = 0
        self._ends_requests = False
        self._saving = trio.Lock()
        engine.before_request = self._wait_until_intact

    async def run(self) -> None:
        """Follow the peers' epochs and the damage that loading finds, until cancelled."""
        try:
            while True:
                await self._update()
                await self.next_look(IDLE_BEAT_S if self._gossip is None else _LOOK_S)
        finally:
            self._publish(is_repairing=False)

    async def next_look(self, interval_s: float) -> None:
        """Wait for the next multiple of an interval, or for longer if the model is shared and its node is idle."""
        await (next_beat(interval_s) if self._gossip is None else self._gossip.activity.next_beat(interval_s))

    @asynccontextmanager
    async def repairing(self) -> AsyncIterator[None]:
        """Fail the running requests, and hold new ones until the block has replaced the damaged weights.

        If it raises, the weights count as damaged for good.
        """
        self._repairs += 1
        await self._begin_epoch(ends_requests=True)
        yield
        self._repairs -= 1
        await self._begin_epoch(ends_requests=True)

    async def give_up(self) -> None:
        """Like `repairing`, before the model is closed because its weights cannot be replaced."""
        self._repairs += 1
        await self._begin_epoch(ends_requests=True)
        if self._gossip is not None and len(self._gossip.view.nodes) > 1:
            await trio.sleep(_GOSSIP_S)

    async def _wait_until_intact(self) -> None:
        deadline_s = trio.current_time() + _REPAIR_WAIT_S
        await self._update()
        while self._repairs or any(epoch.is_repairing for epoch in self._published_epochs()):
            if trio.current_time() >= deadline_s:
                break
            await trio.sleep(_LOOK_S / 4)
            await self._update()
        if self._repairs:
            raise NotReadyError("this node is replacing damaged weights: try again")

    def _published_epochs(self) -> list[KvEpoch]:
        if self._gossip is None:
            return []
        epochs = (view.damage for view in self._gossip.view.nodes.values())
        return [epoch for epoch in epochs if epoch is not None and epoch.model_digest == self._model_digest]

    async def _update(self) -> None:
        if not self._is_restored:
            stored = await trio.to_thread.run_sync(self._read)
            self._is_restored = True
            self._engine.kv_epoch = max(self._engine.kv_epoch, stored)
            self._publish(is_repairing=self._repairs > 0)
        latest = max(self._published_epochs(), key=lambda epoch: epoch.number, default=None)
        if latest is not None and latest.number > self._engine.kv_epoch:
            logger.info("discarding the KV cache, because another node has found damaged weights")
            await self._enter(latest.number, ends_requests=latest.ends_requests)
        if self._damaged_files != self._files.damaged_files:
            await self._begin_epoch(ends_requests=False)

    async def _begin_epoch(self, *, ends_requests: bool) -> None:
        self._damaged_files = self._files.damaged_files
        await self._enter(_after(self._engine.kv_epoch), ends_requests=ends_requests)

    async def _enter(self, epoch: int, *, ends_requests: bool) -> None:
        self._ends_requests = ends_requests
        self._engine.begin_kv_epoch(epoch, ends_requests=ends_requests)
        self._publish(is_repairing=self._repairs > 0)
        with trio.CancelScope(shield=True):
            async with self._saving:
                await trio.to_thread.run_sync(self._save, self._engine.kv_epoch)

    def _publish(self, *, is_repairing: bool) -> None:
        if self._gossip is not None and self._engine.kv_epoch:
            self._gossip.publish(KvEpoch(self._model_digest, self._engine.kv_epoch, self._ends_requests, is_repairing))

    def _read(self) -> int:
        """Return the stored epoch, or a new one if its file is damaged too. Blocks."""
        try:
            epoch = int(self._file.read_bytes())
        except (FileNotFoundError, NotADirectoryError):
            return 0
        except (OSError, ValueError):
            epoch = 0
        if not 0 < epoch < KV_EPOCH_MAX:
            epoch = _after(0)
            self._save(epoch)
        return epoch

    def _save(self, epoch: int) -> None:
        """Store the epoch, and delete the saved KV blocks. That comes first, to make space on a full disk. Blocks."""
        forget_prompts(self._state_dir, self._model_digest)
        try:
            write_whole(self._file, str(epoch).encode())
        except MeshmoeError as error:
            logger.warning("%s", error)


def _after(epoch: int) -> int:
    """Return a later epoch. It follows the clock, so that nodes that are out of touch never choose the same one."""
    return min(KV_EPOCH_MAX, max(epoch + 1, time.time_ns() // 1000))
