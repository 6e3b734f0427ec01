"""Pins the experts' files in RAM, so that uploads need no staging copy, and kernels can read them in place.

Pinning an expert takes about as long as several uploads, so a thread does it beside the passes. Drivers and operating
systems limit pinned memory, and the passes need some too. So after any refusal, nothing stays pinned.
While other programs need the RAM, nothing is pinned either, but pinning resumes when they no longer do.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from ctypes import CFUNCTYPE, byref, c_int, c_size_t, c_uint, c_uint64, c_void_p
from weakref import finalize

from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import memory
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.native.gpu import DriverTable, GpuError
from meshmoe.native.gpu_model import GpuModel

_log = logging.getLogger(__name__)

_LOCK = CFUNCTYPE(c_int, c_void_p, c_size_t, c_uint)
_WITH_HANDLE = CFUNCTYPE(c_int, c_void_p)
_LOCKED_ADDRESS = CFUNCTYPE(c_int, c_void_p, c_void_p, c_uint)
_FOR_KERNELS = 2
_READ_ONLY = 8

_AVAILABLE_SHARE_MIN = 1 / 16
"""The system cannot reclaim pinned pages, so they are given up when less than this share of the RAM is available."""

_RESUMED_SHARE_MIN = 1.25 * _AVAILABLE_SHARE_MIN
"""They are pinned again if this share then remains. Without the margin, pinning could cause the next shortage."""


class _Pin:
    """An expert whose file is pinned, until `close` or until this object is collected.

    Attributes:
        offset: What kernels must add to its addresses.
    """

    def __init__(self, driver: DriverTable, weights: Expert, address: int) -> None:
        self.weights = weights
        self.offset = 0
        # The mapping must outlive the pin. Otherwise the driver would take a later one at its address for this one.
        self.close = finalize(self, _unpin, driver, address, weights)
        self.close.atexit = False


def _unpin(driver: DriverTable, address: int, _weights: Expert) -> None:
    _WITH_HANDLE(driver.enter)(driver.context)
    _WITH_HANDLE(driver.unlock)(address)


def _pin(driver: DriverTable, weights: Expert, address: int, size_bytes: int) -> _Pin:
    """Pin an expert's file. Raises `GpuError`."""
    if error := _LOCK(driver.lock)(address, size_bytes, _READ_ONLY | _FOR_KERNELS):
        raise GpuError("the GPU's driver cannot pin the experts", error)
    pin = _Pin(driver, weights, address)
    there = c_uint64()
    if error := _LOCKED_ADDRESS(driver.locked_address)(byref(there), address, 0):
        pin.close()
        raise GpuError("the GPU's driver cannot map the pinned experts", error)
    pin.offset = there.value - address
    return pin


def _is_ram_short() -> bool:
    ram = memory()
    return ram.available_bytes < _AVAILABLE_SHARE_MIN * ram.total_bytes


def _has_ram_for(size_bytes: int) -> bool:
    ram = memory()
    return ram.available_bytes - size_bytes >= _RESUMED_SHARE_MIN * ram.total_bytes


def _pin_waiting(
    driver: DriverTable,
    waiting: deque[tuple[ExpertId, Expert]],
    finished: deque[tuple[ExpertId, _Pin]],
    refused: threading.Event,
) -> None:
    """Pin experts until none waits. The thread has no reference to the GPU's model, whose VRAM must not wait for it."""
    _WITH_HANDLE(driver.enter)(driver.context)
    while not refused.is_set():
        try:
            expert, weights = waiting.popleft()
        except IndexError:
            return
        mapped = weights.up.mapped_range  # all of an expert's matrices are in one file
        if mapped is None:
            continue
        weights.up.touch_pages()  # the driver would hold its lock during the page faults
        try:
            finished.append((expert, _pin(driver, weights, *mapped)))
        except GpuError as error:
            _log.info("%s (error %d), so uploads copy them first", error, error.code)
            refused.set()


class PinnedExperts:
    """The experts that are pinned for one GPU. Only the compute thread may call its methods.

    Attributes:
        size_bytes: Their size.
    """

    def __init__(self, driver: DriverTable, gpu: GpuModel, layers: Sequence[int]) -> None:
        """Begin without any. ``layers`` has the layer number of each MoE layer."""
        self.size_bytes = 0
        self._driver = driver
        self._gpu = gpu
        self._layers = layers
        self._refused = threading.Event()
        self._is_paused = False
        """Whether RAM has been short, and does not yet have room for the experts again."""
        self._pins = dict[ExpertId, _Pin]()
        self._waiting = deque[tuple[ExpertId, Expert]]()
        self._finished = deque[tuple[ExpertId, _Pin]]()
        self._thread: threading.Thread | None = None
        gpu.in_use.append(self._pins)
        finalize(self, self._refused.set)
        if not driver.lock:
            self._refused.set()

    @property
    def has_any(self) -> bool:
        """Whether an expert is pinned, even if `collect` has not seen it yet."""
        return bool(self._pins or self._finished)

    @property
    def is_refused(self) -> bool:
        """Whether a driver that can pin memory has refused to. Any thread may read this."""
        return bool(self._driver.lock) and self._refused.is_set()

    @property
    def is_paused(self) -> bool:
        """Whether nothing is pinned because RAM is short. Any thread may read this."""
        return self._is_paused

    @property
    def should_unpin(self) -> bool:
        """Whether `keep` would unpin all experts now. Any thread may read this."""
        return self.has_any and (self._refused.is_set() or _is_ram_short())

    def keep(self, wanted: Mapping[ExpertId, Expert]) -> None:
        """Begin to pin these experts in their order, and unpin all others. Raises `GpuError`."""
        self._waiting.clear()
        self.wait()
        if wanted and not self._refused.is_set():
            self._follow_ram(wanted)
        if self._refused.is_set() or self._is_paused:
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
            arguments = self._driver, self._waiting, self._finished, self._refused
            self._thread = threading.Thread(target=_pin_waiting, args=arguments, name="meshmoe-pin", daemon=True)
            self._thread.start()

    def _follow_ram(self, wanted: Mapping[ExpertId, Expert]) -> None:
        """Pause while RAM is short, and resume once it has room for these experts."""
        if not self._is_paused and _is_ram_short():
            self._is_paused = True
            _log.info("RAM is short, so the experts are not pinned, and uploads to the GPU are slower meanwhile")
        elif self._is_paused and _has_ram_for(sum(weights.size_bytes for weights in wanted.values())):
            self._is_paused = False
            _log.info("RAM is no longer short, so the experts are pinned again")

    def give_up(self) -> None:
        """Unpin all experts for good. Raises `GpuError`."""
        self._refused.set()
        self.keep({})

    def collect(self) -> None:
        """Let the GPU use the experts that the thread has pinned so far. Raises `GpuError`."""
        while self._finished:
            expert, pin = self._finished.popleft()
            self._pins[expert] = pin
            self._gpu.note_pinned(self._layers[expert.layer], expert.index, pin.weights.table, pin.offset)
            self.size_bytes += pin.weights.size_bytes

    def wait(self) -> None:
        """Wait until the thread has finished, and `collect`."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        self.collect()

    def close(self) -> None:
        """Unpin all experts, after the GPU's memory has been freed."""
        self._refused.set()
        self._waiting.clear()
        if self._thread is not None:
            self._thread.join()
        for _, pin in (*self._pins.items(), *self._finished):
            pin.close()
        self._pins.clear()
        self._finished.clear()
        self.size_bytes = 0
