"""Runs an MTP layer or a Gemma assistant on the GPU that has the served model's head.

A whole draft is one call of the C library (``gpu_host/drafts.h``), which waits for the GPU once. The GPU samples each
token with the request's temperature, filters and random numbers, but without its penalties and logit bias.

All of the drafter's experts are in VRAM, and so is the embedding, unless it is tied to the head. If that does not
fit, the CPU computes an MTP layer, and an assistant is off.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from ctypes import addressof
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.native.gpu_blocks import MultiGpuMemory
from meshmoe.native.gpu import Device, GpuError
from meshmoe.native.gpu_model import DrafterTable, DraftTable, GpuModel
from meshmoe.native.library import ROW, ModelTable, SamplingTable
from meshmoe.native.matrix import PANEL

_log = logging.getLogger(__name__)


class DrafterParts(NamedTuple):
    """What a GPU needs of a drafter.

    Attributes:
        table: Its layers. If its head has no panels, it uses the served model's.
        weights: Its other weights.
        size_bytes: The size of all of those and of the experts, without the embedding.
        experts: The experts of its only layer.
        layers_read: The mask of the served model's layers whose KV cache it reads.
        block_bytes: The size of a block of its own KV cache; 0 if it has none.
        blocks: The number of such blocks.
    """

    table: ModelTable
    weights: DrafterTable
    size_bytes: int
    experts: Sequence[Expert] = ()
    layers_read: int = 0
    block_bytes: int = 0
    blocks: int = 0


class GpuDrafter:
    """A drafter in VRAM. Only the compute thread may use it.

    Attributes:
        memory: Its KV cache, if it has one.
        failure: The error of its latest run; empty if that has worked.
    """

    def __init__(self, device: Device, served: GpuModel, parts: DrafterParts) -> None:
        """Copy a drafter to the GPU on which ``served`` has its head, and compile its kernels. Raises `GpuError`."""
        self._served = served
        self._parts = parts
        self._weights = DrafterTable.from_buffer_copy(parts.weights)
        self._gpu = GpuModel(device, parts.table, range(parts.weights.first_layer, parts.table.layer_count))
        self._has_failed = False
        self.failure = ""
        self.memory: MultiGpuMemory | None = None
        try:
            self._gpu.keep_drafter(served, self._weights)
            if not all(self._gpu.place(0, index, expert.table) for index, expert in enumerate(parts.experts)):
                raise GpuError(f"{device.name} has no memory left for its experts")
            if parts.block_bytes:
                self.memory = MultiGpuMemory([(self._gpu, device, parts.block_bytes)], parts.blocks, states=False)
        except GpuError:
            self.close()
            raise

    def close(self) -> None:
        """Free the VRAM."""
        if self.memory is not None:
            self.memory.close()
        self._gpu.close()

    def run(
        self,
        rows: Sequence[tuple[Any, ...]],
        hidden: Tensor,
        tokens: Sequence[int],
        sampling: SamplingTable | None = None,
        logits: Tensor | None = None,
    ) -> list[tuple[int, float]] | None:
        """Run a step for the rows that have a hidden state, and then one step for each further row.

        Args:
            rows: The `ROW` entries of all steps. The last one of each step must want logits.
            hidden: ``[n, H]``, the output of the served model's last layer for the tokens before the first n rows.
            tokens: The tokens of at least those rows. The other rows get the token that the step before has sampled.
            sampling: How to sample. With None, there are only n rows, and they just extend the KV cache.
            logits: Receives the last step's logits, as ``[vocabulary]`` float32.

        Returns:
            The sampled tokens with their probabilities, or None if the GPU has failed. If that is more than a lack of
            memory, the served model's next pass fails too, and the node recovers there.
        """
        count, size = hidden.shape
        steps = 0 if sampling is None else len(rows) - count + 1
        draws = count + steps - len(tokens)
        hidden_floats = count * -(-size // PANEL) * PANEL
        inputs = np.zeros(hidden_floats + count + steps + draws, np.float32)
        inputs[:hidden_floats].reshape(count, -1)[:, :size] = hidden.float().numpy()
        all_tokens = inputs[hidden_floats:][: count + steps].view(np.int32)
        all_tokens[: len(tokens)] = tokens
        table = np.array(rows, ROW)
        draft = DraftTable(table.ctypes.data, inputs.ctypes.data, count=count, steps=steps, draws=draws)
        draft.sampling = None if sampling is None else addressof(sampling)
        draft.logits = None if logits is None else logits.data_ptr()
        try:
            self._gpu.draft(self._served, self._weights, draft)
        except GpuError as error:
            if not self._has_failed:
                _log.warning("%s: a draft is skipped", error)
            self._has_failed = True
            self.failure = str(error)
            return None
        self.failure = ""
        return list(zip(all_tokens[len(tokens) :].tolist(), inputs[len(inputs) - draws :].tolist(), strict=True))

    def new_logits(self) -> Tensor:
        """Return a tensor for the ``logits`` of `run`."""
        return torch.empty(self._parts.table.head.outputs, dtype=torch.float32)


class _Residents(Protocol):
    def add_drafter(self, parts: DrafterParts) -> GpuDrafter | None: ...


class _Backend(Protocol):
    @property
    def residents(self) -> _Residents: ...


class DrafterDevice:
    """Keeps a drafter with the served model's head, which moves to another GPU or to the CPU after a failure.

    Attributes:
        gpu: The drafter on a GPU; None while the CPU computes it.
        problem: Why it is not on a GPU although the head is; otherwise empty.
    """

    def __init__(self, parts: DrafterParts, backend: Callable[[], _Backend | None] | None) -> None:
        """Begin on the CPU. ``backend`` is a weak reference; with None, the drafter stays there."""
        self.gpu: GpuDrafter | None = None
        self.problem = ""
        self._parts = parts
        self._backend = backend
        self._residents: _Residents | None = None

    def update(self) -> bool:
        """Move the drafter if the head has moved, and return whether it did. No pass may be on the GPU meanwhile."""
        backend = None if self._backend is None else self._backend()
        if backend is None or backend.residents is self._residents:
            return False
        before = self.gpu
        self._residents = backend.residents
        self.gpu = None
        self.problem = ""
        try:
            self.gpu = self._residents.add_drafter(self._parts)
        except GpuError as error:
            self.problem = str(error)
            _log.info("the model's drafter cannot use the GPU: %s", error)
        return self.gpu is not before
