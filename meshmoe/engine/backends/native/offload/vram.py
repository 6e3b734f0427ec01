"""The experts in one GPU's memory, and those on their way there. `ExpertPolicy` says which they should be.

Free VRAM is filled at once, between two passes. While a response is being decoded, experts are only queued instead, and
count as misses until they have arrived.

If the RAM holds all experts, those of a GPU that offloads stay mapped, and are pinned. Otherwise an expert's pages are
released once the GPU has it, and are read again in the background when it is evicted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from time import perf_counter
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.native.offload.budget import (
    STEP_S_MAX,
    MissDivision,
    StepSpeeds,
    divide_misses,
    upload_budget_bytes,
    upload_cost,
)
from meshmoe.engine.backends.native.offload.pinning import PinnedExperts
from meshmoe.engine.backends.native.offload.policy import ExpertPolicy
from meshmoe.native.gpu import Device
from meshmoe.native.gpu_model import GpuModel

_KEPT_PER_STEP = 0.95
"""The weight of the earlier steps in the measured speeds."""

_MISSES_KEPT_PER_STEP = 0.8
"""The same in the number of misses, which changes at once with a new request."""

_FIRST_LINK_TRIALS = 4
_LINK_TRIAL_STEPS = 64
"""The link is timed after each of the first steps with pinned experts, and then once in so many."""

_TIMED_COPIES = 8
"""A GPU's first experts are copied one by one, which measures its bus."""

_BATCH_BYTES = 256 << 20
_BATCH_EXPERTS_MAX = 512
"""Free VRAM is filled in batches of this size, which take a few tens of milliseconds and fit in the GPU's queue."""


class _Upload(NamedTuple):
    """An entry of the GPU's queue. ``expert`` is None if the weights are only paged in."""

    expert: ExpertId | None
    weights: Expert


class _SpeedMeter:
    """Turns a GPU's cumulative measurements into those of the recent steps."""

    def __init__(self, gpu: GpuModel) -> None:
        self._gpu = gpu
        self._last = np.array([perf_counter(), 0.0, 0.0, 0.0, 0.0, 0.0])
        self._recent = np.zeros(len(self._last))
        self._missed_bytes = 0.0

    def step(self) -> StepSpeeds:
        """Take note of a step that has just ended."""
        measures = self._gpu.measures
        cpu = measures.decode_s, measures.decode_bytes
        totals = np.array([perf_counter(), *cpu, measures.link_bytes, measures.missed_bytes, measures.layer_rows])
        added = totals - self._last
        self._last = totals
        added[0] = min(added[0], added[1] + STEP_S_MAX)  # A pause would make the CPU seem idle for the next response.
        self._recent = _KEPT_PER_STEP * self._recent + added
        step_s, *_, missed_bytes, layer_rows = added.tolist()
        if layer_rows:
            self._missed_bytes += (1 - _MISSES_KEPT_PER_STEP) * (missed_bytes / layer_rows - self._missed_bytes)
        wall_s, cpu_s, cpu_bytes, link_bytes, *_ = self._recent.tolist()
        return StepSpeeds(
            step_s=step_s,
            cpu_share=cpu_s / max(1e-9, wall_s),
            cpu_byte_s=cpu_s / max(1.0, cpu_bytes),  # This fades while the CPU gets nothing, so it is tried again.
            upload_byte_s=measures.send_s,
            link_byte_s=measures.link_s,
            link_share=min(1.0, link_bytes * measures.link_s / max(1e-9, wall_s)),
            missed_bytes=self._missed_bytes,
        )


class VramExperts:
    """One GPU's copies of the node's experts. Its methods are for the compute thread, and raise `GpuError`.

    Attributes:
        placed: The experts that have VRAM, with their sizes in bytes. Some may still be arriving.
        used_bytes: The sum of those sizes.
        room_bytes: The VRAM that experts may use at present.
        inside: ``[MoE layers, experts]``, whether an expert has arrived.
        pinned: The experts that the GPU can read in RAM.
        division: How decode steps divide those that they miss.
    """

    def __init__(
        self, device: Device, gpu: GpuModel, layers: Sequence[int], scores: Callable[[], NDArray[np.float64]]
    ) -> None:
        """Begin without experts and without room.

        Args:
            device: The GPU.
            gpu: The model on it.
            layers: The layer number of each MoE layer.
            scores: Returns `ExpertPolicy.scores`.
        """
        self.placed: dict[ExpertId, int] = {}
        self.used_bytes = 0
        self.room_bytes = 0
        self.inside = np.zeros(scores().shape, np.bool_)
        self.pinned = PinnedExperts(device.driver, gpu, layers)
        self.division = MissDivision()
        self._pinned_steps = 0
        self._outside = self.inside.copy()
        """Whether an expert is held, and may be uploaded."""
        self._gpu = gpu
        self._layers = layers
        self._scores = scores
        self._overlaps = bool(device.driver.follow)
        self._kept: Mapping[ExpertId, Expert] = {}
        self._layer_bytes = np.zeros(len(layers), np.int64)
        """The size of one expert in each MoE layer."""
        self._waiting: list[ExpertId] = []
        """The experts that free VRAM is to be filled with, the best last."""
        self._refused: list[ExpertId] = []
        """The experts that got no VRAM, and that the policy does not see until `plan_filling`."""
        self._stays_mapped = False
        self._queue = deque[_Upload]()
        self._queued_bytes = 0
        self._arrived = 0
        self._timed_copies = 0
        self._meter = _SpeedMeter(gpu)
        gpu.in_use.append(self._queue)

    @property
    def filling(self) -> bool:
        """Whether `fill` has experts to try."""
        return bool(self._waiting)

    @property
    def has_all(self) -> bool:
        """Whether every expert of the GPU's layers that the node holds has VRAM."""
        return len(self.placed) == len(self._kept)

    @property
    def is_uploading(self) -> bool:
        """Whether any are on their way, which only `follow` takes note of."""
        return bool(self._queue)

    def offloads(self, layers: Collection[int]) -> bool:
        """Return whether some experts of these layers are only in RAM."""
        if self.has_all:
            return False
        return any(self._layers[moe] in layers for moe in np.flatnonzero(self._outside.any(1)).tolist())

    def take_in(self, kept: Mapping[ExpertId, Expert]) -> None:
        """Update the experts that the node holds in this GPU's layers.

        An expert whose weights were replaced is uploaded again, because the earlier ones may have been damaged.
        """
        stale = [one for one in self.placed if one not in kept or kept[one].content is not self._kept[one].content]
        if stale:
            self.finish_uploads()
            self._evict(stale)
        for expert in self._kept.keys() - kept.keys():
            self._outside[expert.layer, expert.index] = False
        for expert in kept.keys() - self._kept.keys():
            self._outside[expert.layer, expert.index] = True
            self._layer_bytes[expert.layer] = max(int(self._layer_bytes[expert.layer]), kept[expert].size_bytes)
        self._kept = kept
        self.plan_filling()
        if stale:
            self._gpu.trim()

    def plan_filling(self) -> None:
        """List the experts with which `fill` or `follow` will try to fill free VRAM."""
        while self._refused:
            expert = self._refused.pop()
            self._outside[expert.layer, expert.index] = expert in self._kept and expert not in self.placed
        has_room = self.used_bytes + self._layer_bytes[self._layer_bytes > 0].min(initial=1 << 62) <= self.room_bytes
        self._waiting = self._by_score(self._outside) if has_room else []

    def fill(self, till_s: float) -> None:
        """Copy experts to free VRAM, a batch at a time, until the ``perf_counter()`` time ``till_s``."""
        while self._waiting and perf_counter() < till_s:
            self.finish_uploads()
            while self._timed_copies < _TIMED_COPIES and (expert := self._next_waiting()) is not None:
                self._copy_and_time(expert)
            while self._has_room_in_batch() and (expert := self._next_waiting()) is not None:
                if not self._begin_upload(expert):
                    self._waiting.clear()
            self._gpu.finish_filling()
            self._collect()

    def _has_room_in_batch(self) -> bool:
        return len(self._queue) < _BATCH_EXPERTS_MAX and self._queued_bytes < _BATCH_BYTES

    def _copy_and_time(self, expert: ExpertId) -> None:
        weights = self._kept[expert]
        size_bytes = self._gpu.place(self._layers[expert.layer], expert.index, weights.table)
        if not size_bytes:
            self._waiting.clear()
            return
        self._timed_copies += 1
        self._give_vram(expert, size_bytes)
        self._note_arrival(expert, weights)

    def follow(self, policy: ExpertPolicy) -> None:
        """After a pass, divide the misses anew, and queue the uploads that the policy wants or that fill free VRAM."""
        self._collect()
        if self.has_all:
            return
        self._time_link()
        speeds = self._meter.step()
        expert_bytes = int(self._layer_bytes.max())
        self.division = divide_misses(speeds, expert_bytes, self.division)
        self._gpu.divide_misses(*self.division)
        budget_bytes = upload_budget_bytes(speeds, self._queued_bytes, expert_bytes)
        cost = upload_cost(speeds, is_pinned=self.pinned.size_bytes > 0, overlaps=self._overlaps)
        free_bytes = max(0, self.room_bytes - self.used_bytes)
        moves = policy.moves(self.inside, self._outside, self._layer_bytes, free_bytes, budget_bytes, cost)
        wide = len(self.inside[0])
        evicted = [ExpertId(*divmod(place, wide)) for place in moves.evicted]
        limit_bytes = self._queued_bytes + budget_bytes
        self._evict(evicted)
        for place in moves.uploaded:
            self._upload(ExpertId(*divmod(place, wide)))
        while self._queued_bytes < limit_bytes and (expert := self._next_waiting()) is not None:
            if not self._upload(expert):
                self._waiting.clear()
        self._page_in(evicted)

    def _time_link(self) -> None:
        if not self.pinned.size_bytes:
            self._pinned_steps = 0
            self._gpu.measures.link_s = 0.0
            return
        if self._pinned_steps < _FIRST_LINK_TRIALS or not self._pinned_steps % _LINK_TRIAL_STEPS:
            self._gpu.time_link()
            self._collect()
        self._pinned_steps += 1

    def shrink(self) -> None:
        """Free VRAM until the experts take no more than their room: first unused slots, then the lowest scores."""
        if self.used_bytes + self._gpu.trimmable_bytes <= self.room_bytes:
            return
        self.finish_uploads()
        for expert in self._by_score(self.inside):
            if self.used_bytes <= self.room_bytes:
                break
            self._evict([expert])
        self._gpu.trim()

    def evict_unwanted(self) -> None:
        """Evict the experts of layers that have gone to other nodes, as far as those of other layers lack VRAM."""
        if self.has_all:
            return
        is_wanted = self._scores() >= 0
        wanted_bytes = int((self._outside & is_wanted).sum(1) @ self._layer_bytes)
        for expert in self._by_score(self.inside & ~is_wanted):
            if self.used_bytes + wanted_bytes > self.room_bytes:
                self._evict([expert])

    def keep_in_ram(self, layers: Collection[int]) -> None:
        """Keep the experts of some layers mapped and pinned, unless they all fit in VRAM.

        The caller names the layers that the GPU computes, or none if the node's RAM is too small for its experts.
        """
        if self.has_all and not self._stays_mapped:
            return
        wanted = {expert: weights for expert, weights in self._kept.items() if self._layers[expert.layer] in layers}
        stays_mapped = sum(weights.size_bytes for weights in wanted.values()) > self.room_bytes
        was_mapped = self._stays_mapped
        self._stays_mapped = stays_mapped
        if stays_mapped:  # the next prompt streams those that are not on the GPU
            self.pinned.keep({expert: wanted[expert] for expert in sorted(wanted, key=self.placed.__contains__)})
        elif was_mapped:
            self.pinned.keep({})
            for expert in self.placed:
                self._kept[expert].up.release_pages()

    def finish_uploads(self) -> None:
        """Wait until all queued experts have arrived."""
        if self._queue:
            self._gpu.finish_uploads()
        self._collect()

    def _next_waiting(self) -> ExpertId | None:
        while self._waiting:
            expert = self._waiting.pop()
            if not self._fits(expert):
                self._waiting.clear()
            elif expert not in self.placed:
                return expert
        return None

    def _fits(self, expert: ExpertId) -> bool:
        size_bytes: int = self._kept[expert].size_bytes
        return self.used_bytes + size_bytes <= self.room_bytes

    def _upload(self, expert: ExpertId) -> bool:
        """Queue an expert if it fits, and return whether that was possible."""
        if not self._fits(expert):
            return False
        if self._begin_upload(expert):
            return True
        # It has another format than its layer, or VRAM or the queue is full. Each try would evict an expert.
        self._outside[expert.layer, expert.index] = False
        self._refused.append(expert)
        return False

    def _begin_upload(self, expert: ExpertId) -> bool:
        weights = self._kept[expert]
        size_bytes = self._gpu.upload(self._layers[expert.layer], expert.index, weights.table)
        if size_bytes:
            self._give_vram(expert, size_bytes)
            self._enqueue(_Upload(expert, weights))
        return size_bytes > 0

    def _page_in(self, experts: Iterable[ExpertId]) -> None:
        for expert in experts:
            weights = self._kept[expert]
            if not self._stays_mapped and weights.up.mapped_range and self._gpu.page_in(weights.table):
                self._enqueue(_Upload(None, weights))

    def _enqueue(self, upload: _Upload) -> None:
        self._queue.append(upload)
        self._queued_bytes += upload.weights.size_bytes

    def _collect(self) -> None:
        """Take note of the uploads that have ended."""
        self.pinned.collect()
        arrived = self._gpu.measures.arrived if self._queue else self._arrived
        for _ in range(arrived - self._arrived):
            expert, weights = self._queue.popleft()
            self._queued_bytes -= weights.size_bytes
            if expert is not None:
                self._note_arrival(expert, weights)
        self._arrived = arrived

    def _give_vram(self, expert: ExpertId, size_bytes: int) -> None:
        self.placed[expert] = size_bytes
        self.used_bytes += size_bytes
        self._outside[expert.layer, expert.index] = False
        self._layer_bytes[expert.layer] = size_bytes

    def _note_arrival(self, expert: ExpertId, weights: Expert) -> None:
        self.inside[expert.layer, expert.index] = True
        if not self._stays_mapped:
            weights.up.release_pages()  # all of an expert's matrices are in one file

    def _evict(self, experts: Iterable[ExpertId]) -> None:
        for expert in experts:
            self._gpu.evict(self._layers[expert.layer], expert.index)
            self.used_bytes -= self.placed.pop(expert)
            self.inside[expert.layer, expert.index] = False
            self._outside[expert.layer, expert.index] = True

    def _by_score(self, mask: NDArray[np.bool_]) -> list[ExpertId]:
        """List some experts, the lowest score first. Of equal ones, every layer gets its turn."""
        places = np.flatnonzero(mask.T)
        places = places[np.argsort(self._scores().T.ravel()[places], kind="stable")]
        indices, layers = np.divmod(places, len(mask))
        return list(map(ExpertId, layers.tolist(), indices.tolist()))
