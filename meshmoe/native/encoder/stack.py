"""Computes an encoder's layers, on a GPU while one has memory for them and otherwise on the CPU."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from ctypes import byref
from typing import NamedTuple

from meshmoe.native.encoder.description import EncoderBatch, EncoderDescription, EncoderTables
from meshmoe.native.encoder.gpu import EncoderGpu, GpuSource
from meshmoe.native.gpu import GpuError
from meshmoe.native.library import ThreadPool, WorkspaceTable, library

_log = logging.getLogger(__name__)

_IDLE_S = 60.0
"""The working memory, and the weights in VRAM, are freed after this long without a batch."""

_BORROWED_IDLE_S = 1.0
"""The same if experts wait for that VRAM. It bridges the pauses between the batches of a collection."""

_GPU_CALL_WORK = 5e11
"""The multiply-adds of one call of a GPU. Only between calls can a batch be cancelled, but each one copies its rows."""


def backend_name(is_native: bool, gpu_name: str) -> str:
    """Describe for users what computes an encoder."""
    if not is_native:
        return "transformers on the CPU"
    return f"native on {gpu_name or 'the CPU'}"


class EncoderWork(NamedTuple):
    """The multiply-adds of some layers: for each row, and for each pair of a sequence's rows."""

    per_row: int
    per_pair: int

    def of(self, lengths: Sequence[int]) -> int:
        """Return the multiply-adds for sequences of these lengths."""
        return sum(length * (self.per_row + length * self.per_pair) for length in lengths)


class EncoderStack:
    """A stack of encoder layers. Any thread may use it, and batches take turns.

    Attributes:
        layer_count: The number of layers.
        weight_bytes: The RAM that their matrices take.
        work: The work of all layers.
    """

    def __init__(self, description: EncoderDescription, gpus: GpuSource | None = None) -> None:
        """Prepare the layers. A GPU is opened and tested at the first batch."""
        self._tables = EncoderTables(description)
        self.layer_count = len(description.layers)
        self.weight_bytes = sum(matrix.size_bytes for matrix in self._tables.matrices)
        self.work = EncoderWork(
            per_row=sum(matrix.inputs * matrix.outputs for matrix in self._tables.matrices),
            per_pair=sum(2 * layer.q.matrix.outputs for layer in description.layers),
        )
        self._unopened = gpus
        self._gpu: EncoderGpu | None = None
        self._gpu_name = ""
        self.gpu_warning = ""
        """Why it has given up its GPU; empty as a rule."""
        self._workspace = WorkspaceTable()
        self._lock = threading.Lock()
        self._idle_timer: threading.Timer | None = None

    @property
    def gpu_name(self) -> str:
        """The GPU that computed the latest batch; empty for the CPU."""
        return self._gpu_name

    @property
    def vram_bytes(self) -> int:
        """The memory that its weights take on a GPU now."""
        gpu = self._gpu
        return 0 if gpu is None else gpu.vram_bytes

    def run(
        self, batch: EncoderBatch, threads: ThreadPool, check: Callable[[], None], layers: range | None = None
    ) -> None:
        """Compute some or all layers, in place in ``batch.x``.

        ``check`` is called between layers, and stops the work by raising an exception.

        Raises:
            MemoryError: There is not enough RAM.
        """
        layers = range(self.layer_count) if layers is None else layers
        assert batch.x.shape[1] == self._tables.model.hidden
        assert all(batch.table.rotations[layer.rotary] for layer in self._tables.layers if layer.rotary_dim)
        with self._lock:
            self._stop_timer()
            self._workspace.threads = threads.address
            try:
                begin = self._run_on_gpu(batch, check, layers)
                for layer in range(begin, layers.stop):
                    check()
                    self._gpu_name = ""
                    self._run_on_cpu(batch, layer)
            finally:
                self._start_timer()

    def close(self) -> None:
        """Free the working memory, and give up the GPU for good. Blocks until a running batch has ended."""
        with self._lock:
            timer = self._idle_timer
            self._stop_timer()
            self._unopened = None
            self._close_gpu()
            library().meshmoe_clear(byref(self._workspace))
        if timer is not None:
            timer.join()  # until its thread ends, it keeps the weights alive

    def _run_on_cpu(self, batch: EncoderBatch, layer: int) -> None:
        encoder = self._tables.encoder
        if not library().meshmoe_encode(byref(encoder), byref(batch.table), byref(self._workspace), layer, layer + 1):
            raise MemoryError

    def _run_on_gpu(self, batch: EncoderBatch, check: Callable[[], None], layers: range) -> int:
        """Compute as many of the layers as the GPU can. Returns the first one that is left to the CPU."""
        begin = layers.start
        try:
            if (source := self._unopened) is not None:
                self._unopened = None
                self._gpu = EncoderGpu.open(source, self._tables)
            if self._gpu is None or not self._gpu.make_ready(batch, self._workspace):
                return begin
            at_once = max(1, int(_GPU_CALL_WORK * self.layer_count / self.work.of(batch.lengths)))
            while begin < layers.stop:
                check()
                end = min(begin + at_once, layers.stop)
                self._gpu.run(batch, self._workspace, begin, end)
                self._gpu_name = self._gpu.device.name
                begin = end
        except GpuError as error:
            if error.out_of_memory and self._gpu is not None:
                self._gpu.unload()
            else:
                _log.warning("%s: this encoder computes on the CPU instead", error)
                advice = f": {error.restart_advice}" if error.code else ""
                self.gpu_warning = f"the CPU computes this encoder ({error}){advice}"
                self._close_gpu()
        return begin

    def _start_timer(self) -> None:
        has_borrowed = self._gpu is not None and self._gpu.has_borrowed
        self._idle_timer = threading.Timer(_BORROWED_IDLE_S if has_borrowed else _IDLE_S, self._free_when_idle)
        self._idle_timer.name = "meshmoe-encoder-idle"
        self._idle_timer.daemon = True
        self._idle_timer.start()

    def _stop_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None

    def _free_when_idle(self) -> None:
        with self._lock:
            if self._idle_timer is threading.current_thread():  # otherwise a batch has come meanwhile
                self._idle_timer = None
                library().meshmoe_clear(byref(self._workspace))
                if self._gpu is not None:
                    self._gpu.unload()

    def _close_gpu(self) -> None:
        if self._gpu is not None:
            self._gpu.unload()
            self._gpu = None
