"""The experts that one engine's forward passes may use, and the calls that compute with them on the CPU."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from ctypes import addressof, byref

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.backends.native.drafters.gpu import DrafterParts, GpuDrafter
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.trunk.layer_use import LayerUse
from meshmoe.engine.kvcache.blocks import ROWS_MAX, HostMemory, Memory
from meshmoe.engine.kvcache.layout import ALL_LAYERS
from meshmoe.engine.kvcache.pages import Region
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.gpu import GpuError, GpuUse
from meshmoe.native.library import LayerTable, ModelTable, ServedCall, WorkspaceTable, library, locked_library


class ResidentExperts:
    """One engine's table of expert addresses, which mirrors the pool's resident experts for the C library.

    Other threads change the pool, while the library reads the table on the compute thread without the GIL. So the table
    is updated only between two calls of the library, and it keeps every expert that it points to alive.

    A trunk that is mapped from files takes RAM only for the layers that are computed. A layer's pages are released when
    the last of its experts leaves the node, or when it is unused (`LayerUse`). The C relay computes without calling
    `run`, but returns each sequence to it once per KV block.

    Attributes:
        native: The packed trunk.
        model: The library's description of the model, with this engine's experts.
        addresses: uint64 ``[MoE layers, experts]``; 0 for an expert that is not resident.
        rows_max: The most rows that a pass may have. It never decreases.
    """

    def __init__(self, model: NativeModel, pool: ExpertPool) -> None:
        self.native = model
        self._pool = pool
        self._changes = -1
        """The pool's change count at the last refresh."""
        self._kept: dict[ExpertId, Expert] = {}
        self.rows_max = ROWS_MAX
        layers = (LayerTable * len(model.layers))(*model.layers)
        moe = [layer for layer in layers if layer.moe >= 0]
        self.addresses = np.zeros((len(moe), max(int(layer.expert_count) for layer in moe)), np.uint64)
        for layer in moe:
            layer.experts = self.addresses[layer.moe].ctypes.data
        self._layers = layers
        self._use = LayerUse(len(layers))
        self.model = ModelTable.from_buffer_copy(model.table)
        self.model.layers = addressof(layers)

    def on_cpu(self) -> ResidentExperts:
        """Return a table of the same experts that uses no GPU."""
        return ResidentExperts(self.native, self._pool)

    def close(self) -> None:
        """Free the memory of all GPUs, including the KV cache, and unpin the experts."""

    @property
    def placed(self) -> dict[ExpertId, int]:
        """The experts that are also on a GPU, and their sizes in bytes."""
        return {}

    @property
    def offloads(self) -> bool:
        """Whether a GPU lacks experts in the layers whose trunk it has."""
        return False

    @property
    def should_unpin(self) -> bool:
        """Whether others need the RAM that is pinned for uploads, which `refresh` frees. Any thread may read this."""
        return False

    @property
    def served_share(self) -> float | None:
        """See `Backend.gpu_served_share`."""
        return None

    @property
    def own_rows_max(self) -> int:
        """Like `rows_max`, but with the memory that a pass can borrow at present. This may decrease."""
        return self.rows_max

    @property
    def expert_scores(self) -> NDArray[np.float64] | None:
        """A copy of `ExpertPolicy.scores`, or None without a GPU. Any thread may read this."""
        return None

    def restore_expert_scores(self, scores: NDArray[np.float64]) -> None:
        """Continue from the `expert_scores` of an earlier run, at the next refresh. Any thread may call this."""

    @property
    def mapped_trunk_bytes(self) -> int:
        """The RAM that the layers in use take of a mapped trunk. Any thread may read this."""
        return sum(self.native.layer_bytes[at] for at in self._use.layers) if self.native.mapped_files else 0

    @property
    def weights_vram_bytes(self) -> int:
        """The GPU memory that the trunk and the experts take now. Any thread may read this."""
        return 0

    def give_to_kv_cache(self, size_bytes: int) -> None:
        """Free GPU memory for a KV cache that grows by so much, or take it if it has shrunk. Raises `GpuError`."""

    def lend_to_encoder(self, identity: str, size_bytes: int) -> Loan:
        """Leave more memory free on the GPU with this `identity_of`, until the next check. Raises `GpuError`."""
        return Loan.SPARE

    def fitting_kv_bytes(self, wanted_bytes: int, present_bytes: int) -> int:
        """Return how much of a KV cache fits. It is less than wanted if one of several GPUs would lose its trunk."""
        return wanted_bytes

    def memory(self, blocks: int, block_bytes: int, *, states: bool = False) -> Memory:
        """Allocate the memory for KV blocks, or with `states` for recurrent states."""
        return HostMemory(blocks, block_bytes)

    def regions(self) -> list[Region]:
        """Return where each layer's KV cache and recurrent state are allocated."""
        return [Region(ALL_LAYERS, self.memory)]

    def refresh(self) -> None:
        """Update the table if the pool has changed, and release the trunk of layers that are no longer computed."""
        for layer in self._use.unused():
            self._release(layer)
        if self._changes == self._pool.changes:
            return
        self._changes = self._pool.changes  # read first, so that the next refresh sees any later change
        kept = self._pool.weights()
        dropped = self._kept.keys() - kept.keys()
        for expert in dropped:
            self.addresses[expert.layer, expert.index] = 0
        for expert, weights in kept.items():
            if self._kept.get(expert) is not weights:
                self.addresses[expert.layer, expert.index] = weights.address
        self._kept = kept
        for moe in {expert.layer for expert in dropped}:
            if not self.addresses[moe].any():
                self._release(self.native.moe.index(moe))

    def measuring(self) -> AbstractContextManager[None]:
        """See `Backend.measuring`."""
        return self.releasing_new_layers()

    @contextmanager
    def releasing_new_layers(self) -> Iterator[None]:
        """Afterwards, release the trunk of the layers that were not in use before."""
        before = set(self._use.layers)
        try:
            yield
        finally:
            for layer in set(self._use.layers) - before:
                self._release(layer)

    def _release(self, layer: int) -> None:
        """Free the memory of a layer's trunk. The next pass that needs it loads it again."""
        self._use.forget(layer)
        self.native.release_pages(layer)

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """Compute layers for a batch: see ``meshmoe_run``."""
        self._use.add(begin, end)
        return int(library().meshmoe_run(byref(self.model), byref(workspace), begin, end))

    @property
    def gpu_ends(self) -> dict[int, int]:
        """For the relay: the address of each GPU's struct in the C library, with the end of its layers, in order."""
        return {}

    def hold(self, workspace: WorkspaceTable) -> None:
        """Keep a pass that `run` has just paused for remote experts, while other work runs. `release` ends that."""

    def release(self, workspace: WorkspaceTable) -> None:
        """Give up a workspace's paused pass, if there is one."""

    def compute_resident(self, workspace: WorkspaceTable, layer: int) -> bool:
        """Compute the resident experts that a paused pass still needs. Returns False if memory runs out."""
        return int(library().meshmoe_experts(byref(self.model), byref(workspace), layer)) >= 0

    def join(self, workspace: WorkspaceTable, layer: int) -> int:
        """Go on with a paused pass whose experts' outputs are in place. Returns the layer at which `run` continues.

        Raises:
            MemoryError: Memory has run out.
        """
        self._use.resume(layer)
        if not library().meshmoe_join(byref(self.model), byref(workspace), layer):
            raise MemoryError
        return int(locked_library().meshmoe_next_layer(byref(self.model), byref(workspace), layer))

    def serve(self, workspace: WorkspaceTable, layer: int, call: ServedCall) -> int:
        """Compute experts for a peer. Returns 0 if memory runs out."""
        return int(library().meshmoe_serve(byref(self.model), byref(workspace), *call))

    def called(self, chosen: NDArray[np.int32], first: int, prompt_rows: NDArray[np.bool_] | None = None) -> None:
        """Record the router's choices in a pass: see `ExpertPolicy.note`."""

    def relayed(self, chosen: NDArray[np.int32], first: int) -> None:
        """Like `called`, for decode steps that the relay has computed without `run`. Raises `GpuError`."""

    @property
    def follows_steps(self) -> bool:
        """Whether a GPU lacks experts in the layers of the latest step. It then needs `refresh` after each."""
        return False

    def expect(self, shares: tuple[float, ...]) -> None:
        """Prefer the layers that the routes expect on the GPUs; see `RouteTable.gpu_shares`."""

    def add_drafter(self, parts: DrafterParts) -> GpuDrafter | None:
        """Copy a drafter to the GPU that has the head. Returns None without a GPU.

        Raises:
            GpuError: That GPU cannot run it. The message gives the reason.
        """
        return None

    def use(self) -> GpuUse | None:
        """Return the current use of GPU memory, or None without a GPU. Any thread may call this."""
        return None

    def slow_paths(self) -> list[str]:
        """See `Backend.slow_paths`."""
        return []

    def after(self, error: GpuError) -> ResidentExperts:
        """Return the table to continue with after a `GpuError`: this one, or a new one without the failed GPU."""
        raise error
