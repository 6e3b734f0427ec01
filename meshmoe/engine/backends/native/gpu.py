"""The native backend on GPUs: how a model is divided among them, and which experts are offloaded to the CPU.

GPU memory (VRAM) holds the KV cache, then the trunk of the layers that the node computes (`GpuTrunk`), and in the rest
the experts that the text needs (`meshmoe.engine.backends.native.offload`). The other experts stay in RAM, where the CPU
computes them at the same time, or the GPU reads them across PCIe. `GpuLayers` evicts experts when other programs or a
long prompt's buffers need VRAM. In a mesh, the layers that the routes give to this node come first.

With several GPUs (`meshmoe.engine.backends.native.gpu_division`), hidden states pass between them through RAM. A model
with looped layers uses only one.

The CPU maps the weights from files, and releases each one's pages once the GPU has it, so only the GPU's copy stays in
memory. That matters most for an integrated GPU, whose memory is the machine's RAM (unified memory).

GPUs compute the CPU's bits, so no output depends on where an expert is. When a GPU fails, the node continues without
it and prefills the running requests again.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ctypes import POINTER, c_int32, c_uint64, cast
from functools import partial
from time import perf_counter
from weakref import proxy

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import ExpertId
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.drafters.gpu import DrafterParts, GpuDrafter
from meshmoe.engine.backends.native.gpu_blocks import GpuBlocks, GpuSlabs, MultiGpuMemory, blame
from meshmoe.engine.backends.native.gpu_division import (
    DivisionInputs,
    GpuShare,
    LayerBytes,
    divide,
    fitting_kv_bytes,
    free_bytes,
    names_of,
    own_bytes,
)
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.offload.gpu_layers import ROWS_TELLING, GpuLayers
from meshmoe.engine.backends.native.offload.policy import ExpertPolicy
from meshmoe.engine.backends.native.offload.served import ServedCalls
from meshmoe.engine.backends.native.offload.slow_paths import slow_paths_of
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, ROWS_MAX, Memory
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.kvcache.pages import Region
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.gpu import Device, GpuError, GpuUse
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.gpu_probe import identity_of
from meshmoe.native.library import ServedCall, WorkspaceTable
from meshmoe.native.matrix import Matrix

_log = logging.getLogger(__name__)

LOOK_S = 2.0
"""How often free VRAM is compared with what other programs need."""

_FILL_S = 0.25
"""The most time between two passes that is spent copying experts to free VRAM."""

_DRAFTER_SHARE = 1 / 3
"""The share of the experts' VRAM that an MTP layer or an assistant may take."""


class GpuResidentExperts(ResidentExperts):
    """The pool's experts, with copies of some on ``gpus``, which are in layer order.

    Attributes:
        policy: Chooses those.
        served: How many decode calls they have served.
        rejections: Why `on_gpus` has left out some of the GPUs that it was given.
    """

    def __init__(
        self,
        model: NativeModel,
        pool: ExpertPool,
        gpus: Sequence[GpuShare],
        go_on: Callable[[Sequence[Device]], tuple[GpuResidentExperts, int]] | None = None,
        sizes: LayerBytes | None = None,
    ) -> None:
        """Prepare GPUs for a model. Their shares are in layer order, and ``sizes`` is as for `GpuLayers`.

        ``go_on`` divides the model among the remaining GPUs when one fails. With None, the CPU takes over.

        Raises:
            GpuError: A GPU has failed, or its kernels cannot be compiled.
        """
        super().__init__(model, pool)
        self._at = [at for at, moe in enumerate(model.moe) if moe >= 0]
        self.policy = ExpertPolicy(*self.addresses.shape)
        self.served = ServedCalls()
        self.rejections = list[str]()
        own = proxy(self)  # a cycle would delay freeing the GPU's memory
        self.gpus = [
            GpuLayers(share, self.model, self._at, lambda: own.policy.scores, model.release_pages, sizes)
            for share in gpus
        ]
        self._shares: tuple[float, ...] = ()
        self._restored: NDArray[np.float64] | None = None
        self._scores_lock = threading.Lock()
        """Held while the policy's counts change, because other threads may compute its scores."""
        self._is_decoding = False
        self._has_stepped = False
        """Whether a pass has ended since the last refresh."""
        self._stepped_layers: Sequence[int] = ()
        """The layers of the latest pass, if it was one that `called` has recorded."""
        self._stepped_s = 0.0
        self._may_pin = True
        self._measurements = 0
        self._served_layer = 0
        self._loan_rows = 0
        self._seen = self._kept
        self._looked_s = -LOOK_S
        self._go_on = go_on
        self._memories = list[GpuBlocks]()
        self._drafters = list[GpuDrafter]()
        self._drafter_bytes = 0

    @property
    def placed(self) -> dict[ExpertId, int]:
        """See `ResidentExperts.placed`."""
        return {expert: size_bytes for one in self.gpus for expert, size_bytes in one.placed.items()}

    @property
    def used_bytes(self) -> int:
        """The size of all experts in VRAM."""
        return sum(one.used_bytes for one in self.gpus)

    @property
    def own_rows_max(self) -> int:
        """See `ResidentExperts.own_rows_max`."""
        return max(self.rows_max, self._loan_rows)

    @property
    def expert_scores(self) -> NDArray[np.float64] | None:
        """See `ResidentExperts.expert_scores`."""
        with self._scores_lock:
            return (self.policy.scores if self._restored is None else self._restored).copy()

    def restore_expert_scores(self, scores: NDArray[np.float64]) -> None:
        """See `ResidentExperts.restore_expert_scores`."""
        self._restored = scores

    @property
    def mapped_trunk_bytes(self) -> int:
        """See `ResidentExperts.mapped_trunk_bytes`. The GPUs have the layers instead."""
        return 0

    @property
    def weights_vram_bytes(self) -> int:
        """See `ResidentExperts.weights_vram_bytes`."""
        return self._drafter_bytes + sum(one.trunk.used_bytes + one.used_bytes for one in self.gpus)

    def give_to_kv_cache(self, size_bytes: int) -> None:
        """See `ResidentExperts.give_to_kv_cache`. Each GPU gives its `NativeModel.kv_share`."""
        for one in self.gpus:
            with blame(one.device):
                one.give_to_kv_cache(round(self.native.kv_share(one.layers) * size_bytes))
        self._looked_s = -LOOK_S
        self._update_loan_rows()

    def lend_to_encoder(self, identity: str, size_bytes: int) -> Loan:
        """See `ResidentExperts.lend_to_encoder`."""
        one = next((one for one in self.gpus if identity_of(one.device) == identity), None)
        if one is None:
            return Loan.SPARE
        self._looked_s = perf_counter()  # an earlier check would find that memory still free, and fill it again
        with blame(one.device):
            return one.lend_to_encoder(size_bytes)

    def _update_loan_rows(self) -> None:
        self._loan_rows = min(GPU_ROWS_MAX, *(one.rows_with_loan for one in self.gpus))

    def fitting_kv_bytes(self, wanted_bytes: int, present_bytes: int) -> int:
        """See `ResidentExperts.fitting_kv_bytes`."""
        share = self.native.kv_share
        spare = {one.layers: one.beside_trunk_bytes + int(share(one.layers) * present_bytes) for one in self.gpus}
        return fitting_kv_bytes(wanted_bytes, spare, self.native.kv_layer_bytes, share)

    def memory(self, blocks: int, block_bytes: int, *, states: bool = False) -> Memory:
        """See `ResidentExperts.memory`."""
        ends = [int(layer.state_at if states else layer.cache_at) for layer in self.native.layers] + [block_bytes]
        parts = [(one.gpu, one.device, ends[one.layers.stop] - ends[one.layers.start]) for one in self.gpus]
        self._memories.append(MultiGpuMemory(parts, blocks, states=states))
        return self._memories[-1]

    def regions(self) -> list[Region]:
        """See `ResidentExperts.regions`."""
        return [Region(layer_mask(one.layers.start, one.layers.stop), partial(self._slabs, one)) for one in self.gpus]

    def _slabs(self, one: GpuLayers, count: int, size_bytes: int) -> Memory:
        self._memories.append(GpuSlabs(one.device, count, size_bytes))
        return self._memories[-1]

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """See `ResidentExperts.run`."""
        self._use.add(begin, end)
        for one in self.gpus:
            stop = min(end, one.layers.stop)
            if begin < stop or (begin == stop and one is self.gpus[-1]):  # peers leave it the logits alone
                try:
                    found = one.run(workspace, begin, stop)
                except GpuError:
                    with blame(one.device):
                        raise
                if found != stop:
                    return found
                begin = stop
        if workspace.count >= ROWS_TELLING and self.rows_max < GPU_ROWS_MAX:
            rows = min(one.rows_for(workspace.count) for one in self.gpus)
            self.rows_max = max(self.rows_max, min(GPU_ROWS_MAX, rows))
            self._update_loan_rows()
        return begin

    def hold(self, workspace: WorkspaceTable) -> None:
        """See `ResidentExperts.hold`."""
        self._holder(workspace)

    def _holder(self, workspace: WorkspaceTable) -> GpuModel | None:
        """Return the GPU that keeps a paused pass. There is none if the CPU has begun the layer, as for an image."""
        return next((one.gpu for one in self.gpus if one.gpu.hold(workspace)), None)

    def release(self, workspace: WorkspaceTable) -> None:
        """See `ResidentExperts.release`."""
        for one in self.gpus:
            one.gpu.release(workspace)

    def compute_resident(self, workspace: WorkspaceTable, layer: int) -> bool:
        """See `ResidentExperts.compute_resident`."""
        gpu = self._holder(workspace)
        return super().compute_resident(workspace, layer) if gpu is None else gpu.compute_offloaded(workspace, layer)

    def join(self, workspace: WorkspaceTable, layer: int) -> int:
        """See `ResidentExperts.join`. A GPU adds the outputs in its next run, together with the following layers."""
        return super().join(workspace, layer) if self._holder(workspace) is None else layer

    def serve(self, workspace: WorkspaceTable, layer: int, call: ServedCall) -> int:
        """See `ResidentExperts.serve`."""
        self.refresh()
        self._note_served(layer, workspace.count, call)
        one = next(one for one in self.gpus if self._at[layer] in one.layers)
        with blame(one.device):
            return one.gpu.serve(workspace, self._at[layer], call)

    def _note_served(self, layer: int, rows: int, call: ServedCall) -> None:
        """Record a peer's call like the router's choices. Which of the rows has called an expert does not matter."""
        asked = np.ctypeslib.as_array(cast(call.experts, POINTER(c_uint64)), (call.expert_count,))
        starts = np.ctypeslib.as_array(cast(call.starts, POINTER(c_int32)), (call.expert_count + 1,))
        matches = asked[:, None] == self.addresses[layer]
        called = np.repeat(np.where(matches.any(1), matches.argmax(1), -1), np.diff(starts))
        chosen = np.full((-(-len(called) // rows), rows), -1, np.int32)
        chosen.ravel()[: len(called)] = called
        self.called(chosen.T[None], layer, np.ones(rows, np.bool_) if rows >= ROWS_TELLING else None)
        self._has_stepped &= layer <= self._served_layer  # a step has a call for each layer
        self._served_layer = layer

    @property
    def gpu_ends(self) -> dict[int, int]:
        """See `ResidentExperts.gpu_ends`."""
        return {one.gpu.address: one.layers.stop for one in self.gpus}

    def add_drafter(self, parts: DrafterParts) -> GpuDrafter:
        """See `ResidentExperts.add_drafter`. The least used experts make room for it."""
        one = self.gpus[-1]
        if parts.layers_read % (1 << one.layers.start):
            raise GpuError("the KV cache that it reads is on another GPU than the output head")
        needed_bytes = parts.size_bytes + parts.blocks * parts.block_bytes
        if parts.weights.embedding.panels != self.model.head.panels:
            needed_bytes += Matrix(parts.weights.embedding).size_bytes
        displaces_trunk = 0 <= one.beside_trunk_bytes < needed_bytes
        if displaces_trunk or needed_bytes > _DRAFTER_SHARE * one.most_bytes:
            raise GpuError(f"it needs {format_size(needed_bytes)} of VRAM, more than a third of what the experts have")
        one.make_room_for_drafter(needed_bytes)
        self._drafters.append(GpuDrafter(one.device, one.gpu, parts))
        one.give_to_drafter(needed_bytes)
        self._drafter_bytes += needed_bytes
        return self._drafters[-1]

    def use(self) -> GpuUse | None:
        """See `ResidentExperts.use`."""
        devices = [one.device for one in self.gpus]
        sizes = sum(one.memory_bytes for one in devices), sum(one.most_bytes for one in self.gpus)
        experts = sum(len(one.placed) for one in self.gpus)
        unified_bytes = sizes[0] - sum(map(own_bytes, devices))
        return GpuUse(names_of(devices), *sizes, experts, self.used_bytes, unified_bytes)

    @property
    def served_share(self) -> float | None:
        """See `ResidentExperts.served_share`."""
        return self.served.share

    @property
    def offloads(self) -> bool:
        """See `ResidentExperts.offloads`."""
        return any(one.experts.offloads(one.trunk.held) for one in self.gpus)

    @property
    def should_unpin(self) -> bool:
        """See `ResidentExperts.should_unpin`."""
        return any(one.experts.pinned.should_unpin for one in self.gpus)

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Hide the calls of passes that serve no request from the policy. Their layers stay on the GPUs."""
        self._measurements += 1
        try:
            yield
        finally:
            self._measurements -= 1

    def called(self, chosen: NDArray[np.int32], first: int, prompt_rows: NDArray[np.bool_] | None = None) -> None:
        """See `ResidentExperts.called`."""
        if not chosen.size or self._measurements:
            return
        if chosen.shape[1] > ROWS_MAX and not self.offloads:  # a sample of the prompt is enough then
            chosen = chosen[:, -ROWS_MAX:]
            prompt_rows = None if prompt_rows is None else prompt_rows[-ROWS_MAX:]
        with self._scores_lock:
            self.policy.note(chosen, first, prompt_rows)
        self._is_decoding = prompt_rows is None or not prompt_rows.all()
        self._has_stepped = True
        self._stepped_layers = self._at[first : first + len(chosen)]
        if self._is_decoding:
            self._stepped_s = perf_counter()
            decoded = chosen if prompt_rows is None else chosen[:, ~prompt_rows]
            self.served.add(decoded, first, self.addresses, (one.experts.inside for one in self.gpus))

    def relayed(self, chosen: NDArray[np.int32], first: int) -> None:
        """See `ResidentExperts.relayed`."""
        self.called(chosen, first)
        for one in self.gpus:
            with blame(one.device):
                one.count_short_pass()

    @property
    def follows_steps(self) -> bool:
        """See `ResidentExperts.follows_steps`."""
        return any(map(self._follows, self.gpus))

    def _follows(self, one: GpuLayers) -> bool:
        """Return whether a GPU's cache has work after a step. Second copies of other layers' experts give it none."""
        return one.experts.is_uploading or one.experts.offloads(self._stepped_layers)

    def expect(self, shares: tuple[float, ...]) -> None:
        """See `ResidentExperts.expect`. Layers that have gone to other nodes lose their trunk and their uses."""
        if shares == self._shares:
            return
        self._shares = shares
        with self._scores_lock:
            self.policy.expect(shares)
        self._looked_s = -LOOK_S
        if any(shares):
            for layer, share in zip(self._at, shares, strict=True):
                if not share:
                    self._release(layer)

    def _release(self, layer: int) -> None:
        super()._release(layer)
        for one in self.gpus:
            with blame(one.device):
                one.trunk.unload(layer)

    def slow_paths(self) -> list[str]:
        """See `Backend.slow_paths`."""
        return [text for one in self.gpus for text in slow_paths_of(one, may_pin=self._may_pin)]

    def after(self, error: GpuError) -> ResidentExperts:
        """See `ResidentExperts.after`. A GPU that ran out of memory evicts experts; one that failed is dropped."""
        one = next((one for one in self.gpus if one.device is error.device), self.gpus[0])
        if error.out_of_memory and any(other.experts.pinned.has_any for other in self.gpus):
            with suppress(GpuError):  # the error may be about pinned memory
                self._stop_pinning()
                if not one.placed:
                    return self
        if error.out_of_memory and one.placed:
            one.room_bytes = one.used_bytes // 2  # until the next check of free VRAM
            with suppress(GpuError):
                one.shrink()
                one.ran_out_s = perf_counter()
                _log.warning("%s has no memory left: half of its experts move to the CPU", one.device.name)
                return self
        self.close()
        others = [other.device for other in self.gpus if other is not one]
        if others and self._go_on is not None:
            with suppress(GpuError):
                return self._go_on(others)[0]
        return self.on_cpu()

    def _stop_pinning(self) -> None:
        """Leave all pinned memory to the passes. The system has one limit for all GPUs. Raises `GpuError`."""
        for one in self.gpus:
            with blame(one.device):
                one.experts.pinned.give_up()
            one.gpu.measures.refused_stages = 0
        self._may_pin = False

    def close(self) -> None:
        """See `ResidentExperts.close`."""
        for drafter in self._drafters:
            drafter.close()
        for there in self._memories:
            there.close()
        for one in self.gpus:
            one.close()

    def keep_in_ram(self, one: GpuLayers) -> None:
        """Keep the experts of a GPU's layers mapped and pinned, if the node's RAM holds all. Raises `GpuError`."""
        fits_in_ram = self._pool.used_bytes <= self._pool.ram_bytes and not one.device.integrated
        one.experts.keep_in_ram(one.trunk.held if fits_in_ram else ())

    def refresh(self) -> None:
        """See `ResidentExperts.refresh`. Also fills free VRAM with experts, and makes the policy's swaps."""
        super().refresh()
        for there in self._memories:
            there.check()
        now = perf_counter()
        if (restored := self._restored) is not None:
            with self._scores_lock:
                self.policy.restore(restored)
                self._restored = None
            self._looked_s = -LOOK_S
        looks = now - self._looked_s >= LOOK_S
        changed = self._seen is not self._kept
        has_stepped = self._has_stepped
        self._has_stepped = False
        if looks:
            self._looked_s = now
            if self._may_pin and any(one.gpu.measures.refused_stages for one in self.gpus):
                self._stop_pinning()
        for one in self.gpus:
            follows = has_stepped and self._follows(one)
            if not (changed or looks or follows or one.filling):
                continue
            with blame(one.device):
                if changed:
                    one.take_in(self._kept)
                if looks:
                    one.look()
                if looks or changed:
                    self.keep_in_ram(one)
                if follows:
                    one.experts.follow(self.policy)
                if now - self._stepped_s > LOOK_S or not self._is_decoding:
                    one.fill(now + _FILL_S)
        self._seen = self._kept  # only now, because after an error the other GPUs have not seen the change
        if looks:
            self._update_loan_rows()


def on_gpus(
    model: NativeModel,
    pool: ExpertPool,
    devices: Sequence[Device],
    needs: DivisionInputs,
    check: Callable[[Sequence[GpuShare]], None] | None = None,
) -> tuple[GpuResidentExperts, int]:
    """Copy a model to those of the given GPUs that can be used.

    ``check`` is called with each division of the model before it is used, and rejects it by raising `GpuError`.

    Returns:
        The model on the GPUs, and the size of its KV cache in bytes.

    Raises:
        GpuError: No GPU can be used, or they have too little memory.
    """
    rejections = list[str]()
    while True:
        usable = [max(devices, key=free_bytes)] if model.shares_kv or model.loop else devices
        shares = divide(usable, *needs, model.kv_share)
        left = partial(on_gpus, model, pool, needs=needs._replace(kv_bytes=shares.kv_bytes))
        try:
            if check is not None:
                check(shares.gpus)
            residents = GpuResidentExperts(model, pool, shares.gpus, left, needs.sizes)
            residents.rejections = rejections
            return residents, shares.kv_bytes
        except GpuError as error:
            devices = [device for device in devices if device is not error.device]
            if not devices or error.device is None:
                raise
            rejections.append(str(error))
            _log.warning("%s: this node continues without that GPU", error)
