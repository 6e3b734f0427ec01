"""A GPU through Vulkan, and the choice among a machine's.

Vulkan allows a wait to report success on a lost device, which would leave an earlier step's logits in the host's
buffer. Each submission that the host waits for therefore ends by writing its number, and the host checks that number. A
GPU that finishes no submission for 60 s also counts as lost.

The KV cache is split between blocks, not between layers. Kernels already find each block by its address, so only the
host knows which allocation holds it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ctypes import CFUNCTYPE, Structure, byref, c_char_p, c_int, c_int32, c_size_t, c_uint32, c_uint64, c_void_p, cast
from threading import Lock
from weakref import finalize

import psutil

from meshmoe.core.errors import ConfigError
from meshmoe.core.resources import unified_free_bytes
from meshmoe.core.system import system
from meshmoe.native.gpu import NO_GPU, DriverTable, GpuError, NoCompilerError
from meshmoe.native.library import library
from meshmoe.native.vulkan import api, matrices
from meshmoe.native.vulkan.api import DEVICE_LOCAL, HOST_CACHED, HOST_COHERENT, HOST_VISIBLE, Adapter, Heap
from meshmoe.native.vulkan.compiler import SHARED_BYTES, Variant, compiled, generalize
from meshmoe.native.vulkan.translator import package
from meshmoe.native.vulkan.translator.kernel import Kernel

_log = logging.getLogger(__name__)

DEVICES_VARIABLE = "MESHMOE_VULKAN_DEVICES"

_UNKNOWN_UNITS = 24
"""The multiprocessors assumed where the driver does not say, as Intel's does not. This only affects speed."""

_UNIT_WORK_MAX = 1 << 32
"""The multiply-adds of one batch for each multiprocessor: 0.3 s at a tenth of an AMD compute unit's peak."""

_SMALLEST_UNITS = 4
"""The multiprocessors for which an integrated GPU's batches are sized where the driver does not say."""

_SHARED_BYTES_MAX = 64 << 10
"""The most shared memory that is used. With more, the host would not choose the kernels' compact forms."""

_EMULATED_WARP_BYTES = (48 << 10) + 32
"""The shared memory with which ``vulkan/platform.h`` emulates warps."""

_MAPPED = HOST_VISIBLE | HOST_COHERENT
_ORDINARY = DEVICE_LOCAL | _MAPPED | HOST_CACHED
_LOST = 719

_SEND = CFUNCTYPE(c_int, c_uint64, c_char_p, c_size_t, c_void_p)
_COPY = CFUNCTYPE(c_int, c_uint64, c_uint64, c_size_t, c_void_p)


class _SetupTable(Structure):
    """Mirrors ``VulkanSetup`` in C."""

    _fields_ = (
        *((name, c_void_p) for name in ("device", "find_function")),
        *(
            (name, c_uint64)
            for name in ("allocation_bytes_max", "allocations_max", "poll_ns", "timeout_ns", "work_max")
        ),
        ("multiprocessors", c_uint32),
        *((name, c_uint32) for name in ("queue_family", "subgroup_size", "shared_bytes_max", "shared_step_bytes")),
        ("blocks_max", c_uint32 * 3),
        ("memory_types", c_int32 * 33 * 3),
    )


def create_setup(adapter: Adapter, shared_bytes: int) -> _SetupTable:
    """Create a device, and describe it for the C library. Raises `GpuError`."""
    is_software = adapter.kind == "software"
    device, queue_family = adapter.create_device()
    setup = _SetupTable(device, cast(api.loader().vkGetDeviceProcAddr, c_void_p), adapter.allocation_bytes_max)
    setup.allocations_max = adapter.properties.allocations
    setup.queue_family = queue_family
    setup.subgroup_size = adapter.subgroup_size
    setup.blocks_max = adapter.properties.blocks
    setup.multiprocessors = adapter.compute_units or _UNKNOWN_UNITS
    may_be_tiny = not adapter.compute_units and adapter.kind != "discrete"
    setup.work_max = _UNIT_WORK_MAX * (_SMALLEST_UNITS if may_be_tiny else setup.multiprocessors)
    # Lavapipe has more shared memory than it reports, compiles slowly, and does so while the host waits.
    setup.shared_bytes_max = shared_bytes + is_software * _EMULATED_WARP_BYTES
    setup.shared_step_bytes = setup.shared_bytes_max if is_software else 4 << 10
    setup.poll_ns, setup.timeout_ns = (0, 3600 * 10**9) if is_software else (10**7, 60 * 10**9)
    for to, types in zip(setup.memory_types, _memory_types(adapter), strict=True):
        to[: len(types) + 1] = [*types, -1]
    return setup


def _memory_types(adapter: Adapter) -> list[list[int]]:
    """Return the memory types for kernels, for the host, and for arguments, each with the best first."""
    types, heaps = adapter.memory()

    def ranked(needed: int, liked: int, disliked: int) -> list[int]:
        usable = [
            (~flags & liked, flags & disliked, -heaps[heap].size_bytes, at)
            for at, (flags, heap) in enumerate(types)
            if flags & needed == needed and not flags & ~_ORDINARY
        ]
        return [at for *_, at in sorted(usable)]

    for_kernels = ranked(DEVICE_LOCAL if adapter.kind == "discrete" else 0, DEVICE_LOCAL, HOST_VISIBLE)
    return [for_kernels, ranked(_MAPPED, HOST_CACHED, DEVICE_LOCAL), ranked(_MAPPED, DEVICE_LOCAL, HOST_CACHED)]


def _carve_out_bytes(adapter: Adapter, memory_bytes: int) -> int:
    """Return how much of an integrated GPU's memory the firmware has set aside for it. Its heaps do not show this."""
    reported_bytes = system.gpu_carve_out_bytes(adapter.properties.vendor, adapter.properties.product)
    return min(memory_bytes, reported_bytes) or max(0, memory_bytes - int(psutil.virtual_memory().total))


def rules_of(adapter: Adapter) -> Iterable[package.Rule]:
    """Yield the promises about arithmetic and branches that a driver can make. The probe checks the rest."""
    floats = adapter.floats
    features = adapter.features
    # NVIDIA's driver does not offer float32 denormals, but keeps them on request, except in fused multiply-adds.
    is_nvidia = adapter.properties.vendor == api.NVIDIA
    for at, bits in enumerate((16, 32)):
        if floats.keeps_denormals[at] or is_nvidia:
            yield package.KEEP_DENORMALS[bits]
        if floats.keeps_signed_zero_and_nan[at]:
            yield package.KEEP_SIGNED_ZERO_AND_NAN[bits]
        if floats.rounds_to_even[at]:
            yield package.ROUND_TO_EVEN[bits]
    if "shaderMaximalReconvergence" in features:
        yield package.RECONVERGE
    if "shaderFmaFloat32" in features:
        yield package.FUSE


class VulkanGpu:
    """A GPU of any vendor; implements `meshmoe.native.gpu.Device`. It is closed when this object is collected.

    Attributes:
        adapter: The driver's description.
        name: The product name and the API.
        memory_bytes: Total GPU memory; for an integrated GPU, the part of the RAM that it may use.
        integrated: Whether the GPU shares the machine's RAM (unified memory).
        own_memory_bytes: The part of `memory_bytes` that is certainly not the system's RAM.
        allocation_bytes_max: The size limit of one allocation, which is 2 or 4 GiB on many drivers.
        variant: The kernels that it runs.
        matrix_shapes: The cooperative matrices that it uses, unless the self-test has turned them off in ``driver``.
        opening_warning: See `meshmoe.native.gpu.opening_warning`.
    """

    opening_warning = ""

    def __init__(self, adapter: Adapter) -> None:
        """Open a GPU. Raises `GpuError` if it lacks something or its driver fails, and `ConfigError`."""
        if missing := adapter.lacks(SHARED_BYTES):
            raise GpuError(f"{adapter.name} lacks {', '.join(missing[:3])}: a newer driver may help")
        self.adapter = adapter
        self.name = f"{adapter.name} (Vulkan)"
        self.integrated = adapter.kind != "discrete"
        self.allocation_bytes_max = adapter.allocation_bytes_max
        self.memory_bytes = sum(heap.size_bytes for heap in self._heaps())
        self.own_memory_bytes = _carve_out_bytes(adapter, self.memory_bytes) if self.integrated else self.memory_bytes
        is_software = adapter.kind == "software"
        self.variant: Variant = "EMULATED_WARPS" if is_software else "PORTABLE"
        self.matrix_shapes = adapter.matrix_shapes() if matrices.are_wanted(is_software=is_software) else []
        self._loaded = dict[str, dict[str, int]]()
        self._loading = Lock()
        self.driver = DriverTable()
        shared_bytes = min(adapter.properties.shared_bytes, _SHARED_BYTES_MAX)
        self._check(
            library().meshmoe_vulkan_open(byref(create_setup(adapter, shared_bytes)), byref(self.driver)), "be opened"
        )
        finalize(self, library().meshmoe_vulkan_close, self.driver.context).atexit = False
        self.driver.shared_bytes = shared_bytes
        self.driver.cooperative_matrices = bool(self.matrix_shapes)
        self.driver.compiled_bytes = SHARED_BYTES
        # Intel's threads have 32 or 64 registers, and its compiler takes minutes to spill the largest kernels.
        self.driver.few_registers = adapter.properties.vendor == api.INTEL
        self.driver.multiprocessors = 4 if is_software else adapter.compute_units or _UNKNOWN_UNITS

    def _heaps(self) -> list[Heap]:
        heaps = self.adapter.memory()[1]
        return heaps if self.integrated else [max(heaps, key=lambda heap: (heap.is_local, heap.size_bytes))]

    @property
    def identity(self) -> str:
        """Names this GPU, its driver and its kernels. A stored self-test holds only for the same identity."""
        adapter = self.adapter
        kernels = f"{self.variant} {self.matrix_shapes}"
        return f"{self.name} {adapter.uuid.hex()}, {adapter.driver} {adapter.properties.driver_version}, {kernels}"

    def kernels(self, names: Iterable[str], source: str) -> list[int]:
        """See `Device`. The driver compiles a kernel to machine code when it is first launched."""
        found = self._kernels_of(source)
        if self.driver.cooperative_matrices:
            for shape in self.matrix_shapes:
                if faster := matrices.with_matrices(source, shape):
                    with suppress(NoCompilerError):  # the package was built for another GPU
                        found = found | self._kernels_of(faster)
        return [found[name] for name in names]

    def _kernels_of(self, source: str) -> dict[str, int]:
        source = generalize(source)
        if source not in self._loaded:
            kernels = compiled(source, self.variant)
            with self._loading:
                if source not in self._loaded:
                    self._loaded[source] = {name: self._load(name, kernel) for name, kernel in kernels.items()}
        return self._loaded[source]

    def _load(self, name: str, kernel: Kernel) -> int:
        address = 0
        if kernel.tables:
            address = self.allocate(len(kernel.tables))
            send = _SEND(self.driver.send)
            self._check(send(address, kernel.tables, len(kernel.tables), self.driver.stream), "copy memory")
        code = package.with_rules(kernel.code, rules_of(self.adapter))
        sizes = kernel.argument_bytes, kernel.shared_bytes
        found: int | None = library().meshmoe_vulkan_kernel(self.driver.context, code, len(code), address, *sizes)
        if not found:
            raise GpuError(f"the driver of {self.name} rejects the kernel {name}")
        return found

    def free_bytes(self) -> int:
        """See `Device`."""
        own_bytes = int(library().meshmoe_vulkan_allocated_bytes(self.driver.context))
        self._check(_LOST if own_bytes < 0 else 0, "be used")
        heaps = self._heaps()
        if any(heap.budget_bytes is None for heap in heaps):
            free_bytes = self.memory_bytes - own_bytes
        else:
            free_bytes = sum((heap.budget_bytes or 0) - (heap.used_bytes or 0) for heap in heaps)
        if self.integrated:
            # What the firmware has set aside for the GPU is not part of the RAM that the system reports.
            free_bytes = min(free_bytes, unified_free_bytes() + max(0, self.own_memory_bytes - own_bytes))
        return max(0, free_bytes)

    def allocate(self, size_bytes: int) -> int:
        """See `Device`."""
        address = c_uint64()
        self._check(
            library().meshmoe_vulkan_allocate(self.driver.context, byref(address), size_bytes), "allocate memory"
        )
        return address.value

    def release(self, address: int) -> None:
        """See `Device`."""
        library().meshmoe_vulkan_release(self.driver.context, address)

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """See `Device`."""
        self._check(_COPY(self.driver.copy)(to, source, size_bytes, self.driver.stream), "copy memory")

    def _check(self, error: int, action: str) -> None:
        if error:
            reason = {2: "it has too little left", _LOST: "the device is lost"}.get(error, f"error {error}")
            raise GpuError(f"{self.name} cannot {action}: {reason}", error)


def _named_adapters(adapters: Sequence[Adapter]) -> list[Adapter]:
    """Return the GPUs that the user has selected, if any."""
    text = os.environ.get(DEVICES_VARIABLE, "").strip()
    known = {str(adapter.number): adapter for adapter in adapters}
    numbers = [number.strip() for number in text.split(",")] if text else []
    if not known.keys() >= set(numbers):
        listed = ", ".join(f"{number} is {adapter.name}" for number, adapter in known.items())
        raise ConfigError(f"{DEVICES_VARIABLE}={text}: give numbers of GPUs, separated by commas ({listed})")
    return [known[number] for number in numbers]


def choose_adapters(*, required: bool) -> list[Adapter]:
    """Choose the GPUs to use: the discrete ones, or else the integrated one.

    Args:
        required: Whether the user asks for Vulkan. Only then may a small integrated GPU or a software renderer serve.

    Raises:
        GpuError: There is none to use. `GpuError.no_gpu` is set unless a usable one only lacks a driver feature.
        ConfigError: `DEVICES_VARIABLE` names an unknown GPU.
    """
    if not api.adapters():
        raise GpuError("Vulkan finds no GPU on this machine", NO_GPU)
    named = _named_adapters(api.adapters())
    if named and (required or all(adapter.kind != "software" for adapter in named)):
        return named
    offered = [adapter for adapter in api.adapters() if required or api.is_worth_using(adapter)]
    if not offered:
        raise GpuError(f"{api.adapters()[0].name} is used only with --device vulkan", NO_GPU)
    usable = [adapter for adapter in offered if not adapter.lacks(SHARED_BYTES)]
    # A software renderer never stands in for a GPU whose driver is too old.
    real = [adapter for adapter in usable if adapter.kind != "software"]
    candidates = real or [adapter for adapter in offered if adapter.kind != "software"][:1] or offered
    best = [adapter for adapter in candidates if adapter.kind == "discrete"] or candidates[:1]
    # One GPU is listed once for each driver that serves it.
    return list({adapter.uuid: adapter for adapter in reversed(best)}.values())[::-1]


def open_gpus(*, required: bool) -> list[VulkanGpu]:
    """Open the GPUs of `choose_adapters`. Raises `GpuError` or `ConfigError`."""
    return [VulkanGpu(adapter) for adapter in choose_adapters(required=required)]


def instead_of_cuda(error: GpuError) -> list[VulkanGpu]:
    """Open the GPUs for ``--device auto`` where CUDA has failed with ``error``. The list is empty if there is none.

    Raises:
        GpuError: There is a GPU, and it cannot be used.
    """
    try:
        gpus = open_gpus(required=False)
    except GpuError as own:
        if own.no_gpu or not error.no_gpu:
            return []
        raise
    if not error.no_gpu:
        _log.warning("%s; this node tries Vulkan instead, whose self-test NVIDIA's driver may fail", error)
        for gpu in gpus:
            gpu.opening_warning = f"CUDA cannot be used, so this node has tried Vulkan instead: {error}"
    return gpus
