"""Pins the experts' files in RAM, so that the GPU reads them without a staging copy.

Pinning an expert takes about as long as several uploads, so a thread does it beside the passes. Drivers and operating
systems limit pinned memory, and the passes need some too. So after any refusal, nothing stays pinned.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from ctypes import CFUNCTYPE, c_int, c_size_t, c_uint, c_void_p
from weakref import finalize

from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import memory
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.native.gpu import DriverTable
from meshmoe.native.gpu_model import GpuModel

_log = logging.getLogger(__name__)

_LOCK = CFUNCTYPE(c_int, c_void_p, c_size_t, c_uint)
_WITH_HANDLE = CFUNCTYPE(c_int, c_void_p)
_READ_ONLY = 8

_AVAILABLE_SHARE_MIN = 1 / 16
"""The system cannot reclaim pinned pages, so they are given up when less than this share of the RAM is available."""


class _Pin:
    """An expert whose file is pinned, until `close` or until this object is collected."""

    def __init__(self, driver: DriverTable, weights: Expert, address: int) -> None:
        self.weights = weights
        # The mapping must outlive the pin. Otherwise the driver would take a later one at its address for this one.
        self.close = finalize(self, _unpin, driver, address, weights)
        self.close.atexit = False


def _unpin(driver: DriverTable, address: int, _weights: Expert) -> None:
    _WITH_HANDLE(driver.enter)(driver.context)
    _WITH_HANDLE(driver.unlock)(address)


class PinnedExperts:
    """The experts that are pinned for one GPU. Only the compute thread may use it.

    Attributes:
        size_bytes: Their size.
    """

    def __init__(self, driver: DriverTable, gpu: GpuModel, layers: Sequence[int]) -> None:
        """Begin without any. ``layers`` has the layer number of each MoE layer."""
        self.size_bytes = 0
        self._driver = driver
        self._gpu = gpu
        self._layers = layers
        self._is_refused = not driver.lock
        self._pins = dict[ExpertId, _Pin]()
        self._waiting = deque[tuple[ExpertId, Expert]]()
        self._finished = deque[tuple[ExpertId, _Pin]]()
        self._thread: threading.Thread | None = None
        gpu.in_use.append(self._pins)

    def keep(self, wanted: Mapping[ExpertId, Expert]) -> None:
        """Begin to pin these experts in their order, and unpin all others. Raises `GpuError`."""
        self._waiting.clear()
        self.wait()
        if wanted and not self._is_refused:
            ram = memory()
            self._is_refused = ram.available_bytes < _AVAILABLE_SHARE_MIN * ram.total_bytes
        if self._is_refused:
            wanted = {}
        unwanted = [expert for expert, pin in self._pins.items() if wanted.get(expert) is not pin.weights]
        if unwanted:
            self._gpu.finish_uploads()
        for expert in unwanted:
            pin = self._pins.pop(expert)
            self._gpu.note_pinned(self._layers[expert.layer], expert.index, None)
            self.size_bytes -= pin.weights.size_bytes
            pin.close()
        self._waiting.extend(pair for pair in wanted.items() if pair[0] not in self._pins)
        if self._waiting:
            self._thread = threading.Thread(target=self._pin_waiting, name="meshmoe-pin", daemon=True)
            self._thread.start()

    def give_up(self) -> None:
        """Unpin all experts for good. Raises `GpuError`."""
        self._is_refused = True
        self.keep({})

    def collect(self) -> None:
        """Let uploads use the experts that the thread has pinned so far."""
        while self._finished:
            expert, pin = self._finished.popleft()
            self._pins[expert] = pin
            self._gpu.note_pinned(self._layers[expert.layer], expert.index, pin.weights.table)
            self.size_bytes += pin.weights.size_bytes

    def wait(self) -> None:
        """Wait until the thread has finished, and `collect`."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        self.collect()

    def close(self) -> None:
        """Unpin all experts, after the GPU's memory has been freed."""
        self._is_refused = True
        self._waiting.clear()
        if self._thread is not None:
            self._thread.join()
        for _, pin in (*self._pins.items(), *self._finished):
            pin.close()
        self._pins.clear()
        self._finished.clear()
        self.size_bytes = 0

    def _pin_waiting(self) -> None:
        driver = self._driver
        _WITH_HANDLE(driver.enter)(driver.context)
        while not self._is_refused:
            try:
                expert, weights = self._waiting.popleft()
            except IndexError:
                return
            mapped = weights.up.mapped_range  # all of an expert's matrices are in one file
            if mapped is None:
                continue
            weights.up.touch_pages()  # the driver would hold its lock during the page faults
            if error := _LOCK(driver.lock)(*mapped, _READ_ONLY):
                _log.info("the GPU's driver cannot pin the experts (error %d), so uploads copy them first", error)
                self._is_refused = True
            else:
                self._finished.append((expert, _Pin(driver, weights, mapped[0])))
