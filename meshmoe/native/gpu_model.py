"""A model's trunk and experts on a GPU, which computes layers with the same bits as the C library.

The kernels are in ``kernels/``, and the host code that launches them is in ``source/gpu_host/``. Kernels are compiled
when a model first needs them, for this GPU and the model's weight formats, and are kept in the user's cache.

A decode step of up to 32 rows is a chain of short kernels, recorded as a CUDA graph. On Hopper and later, each kernel
starts while the previous one is still running, and prefetches its weights (programmatic dependent launch). A single row
takes seven kernels per layer, and each kernel's file in ``meshmoe/native/kernels`` explains its layout.

With several rows, the rows are sorted into tiles by expert, and tensor cores multiply each tile by weights that are
read once. Prefill uses tiles of 64 rows (``prefill.h``).

Recurrent layers (``recurrent.h``) prefill token by token, with the state in registers. The usual chunked form would use
tensor cores, but its bits depend on where chunks begin, so decoding could not give the same bits as prefill.

Hyper-connections and Inkling 2's attention residuals (``streams.h``) have the CPU's layout on the GPU.
Qwen3.8-Flash-Next's n-gram table stays on disk: the host looks up a pass's rows and uploads them with it.

A pass samples its tokens on the GPU (``tokens/``), so logits reach the CPU only for a grammar or log probabilities.

Attention's long sums are exact in any order, so they run on float16 tensor cores. Prefill keeps scores and outputs in
registers, as FlashAttention-2 does. Decode computes all chunks in parallel, and a second kernel adds them in order, so
no block waits for another. Keys and values pass through shared memory in pieces, so the same two kernels serve every
head size, latent and sparse attention, and a ``q8_0`` cache.

NVIDIA does not document how many bits a tensor core keeps while it adds. The emulated GPU keeps only the 24 of a
float32, and truncates. The self-test checks sums that need all 24 bits.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ctypes import (
    CFUNCTYPE,
    POINTER,
    Structure,
    byref,
    c_double,
    c_float,
    c_int,
    c_int32,
    c_int64,
    c_uint64,
    c_void_p,
)
from weakref import finalize

from meshmoe.core.resources import cores
from meshmoe.native.gpu import Device, DriverTable, GpuError, NoCompilerError
from meshmoe.native.gpu_sources import (
    GENERAL,
    KERNEL_COUNT,
    MIXED_AT,
    PARTS,
    KernelModule,
    module_of,
    source_of,
    trunk_modules,
)
from meshmoe.native.library import (
    ExpertTable,
    Kind,
    MatrixTable,
    ModelTable,
    ServedCall,
    library,
    locked_library,
)

_SERVE = CFUNCTYPE(c_int, *(c_void_p, c_void_p, c_int), *(c_void_p, c_void_p, c_int, c_void_p, c_void_p, c_void_p))

GUEST_BYTES_MAX = 512 << 20
"""The largest useful `GpuModel.guest_bytes`: eight groups of 64 MiB, as in ``gpu_host/offload/guests.h``."""


class BlocksTable(Structure):
    """Mirrors ``GpuBlocks`` in C: maps the host's addresses of KV blocks to those on a GPU."""

    _fields_ = (*((name, c_uint64) for name in ("from_", "from_bytes", "count")), ("to", POINTER(c_uint64)))


class DrafterTable(Structure):
    """Mirrors ``Drafter`` in C: the weights of an MTP layer or an assistant besides its layers."""

    _fields_ = (
        *((name, MatrixTable) for name in ("embedding", "joining", "post")),
        *((name, c_void_p) for name in ("embedding_norm", "hidden_norm")),
        ("embedding_scale", c_float),
        ("first_layer", c_int32),
    )


class DraftTable(Structure):
    """Mirrors ``Draft`` in C: the arguments of one call of a drafter."""

    _fields_ = (
        *((name, c_void_p) for name in ("rows", "inputs", "sampling", "logits")),
        *((name, c_int32) for name in ("count", "steps", "draws", "unused")),
    )


class OffloadMeasures(Structure):
    """Mirrors ``OffloadMeasures`` in C: the speeds of uploads and of the CPU's experts, and the finished uploads."""

    _fields_ = (
        *((name, c_double) for name in ("send_s", "read_s", "decode_s", "decode_bytes")),
        *((name, c_int64) for name in ("arrived", "refused_stages")),
        *((name, c_double) for name in ("link_s", "layer_rows", "missed_bytes", "link_bytes")),
        ("cpu_pairs", c_int64),
    )


class GpuModel:
    """A model's layers on one device. Only the compute thread may use it.

    Attributes:
        address: The address of the C library's ``Gpu``.
        in_use: What uploads may still read. It is kept alive until the GPU memory is freed.
        missing_kernels: Why kernels that only save time could not be compiled; empty as a rule.
    """

    def __init__(
        self,
        device: Device,
        model: ModelTable,
        layers: range | None = None,
        uploaded: Callable[[int], None] | None = None,
        *,
        lazy: bool = False,
        bidirectional: bool = False,
    ) -> None:
        """Copy the trunk to the device and compile its kernels.

        Args:
            device: The GPU.
            model: The C library's description of the model, which must outlive this object.
            layers: The layers to compute, with the head if the last layer is among them; None for all.
            uploaded: Called with a layer's number once the GPU has it, and with the number of layers for the head.
            lazy: Whether to leave the trunk's matrices to `load`.
            bidirectional: Whether rows may attend to later ones, as in an encoder.

        Raises:
            GpuError: The trunk does not fit, a kernel would not fit in shared memory, or the driver reports an error.
        """
        self._device = device
        self._model = model
        self._kernels = (c_void_p * KERNEL_COUNT)()
        self._formats = set[int]()
        self.missing_kernels = ""
        self._is_closed = False
        self._closing = threading.Lock()
        error = c_int()
        layers = layers or range(model.layer_count)
        self._blocks = dict[bool, BlocksTable]()
        self.address = library().meshmoe_gpu_new(
            byref(device.driver), self._kernels, byref(model), layers.start, layers.stop, byref(error)
        )
        if not self.address:
            raise GpuError(f"{device.name} cannot take the model's trunk (error {error.value})", error.value)

        self.in_use = list[object]()
        self._free = finalize(self, _free, self.address, model, self._kernels, device, self.in_use)
        self._free.atexit = False
        needed_bytes = library().meshmoe_gpu_needed_shared_bytes(self.address, layers.start, layers.stop)
        if needed_bytes > device.driver.shared_bytes:
            self.close()
            raise GpuError(
                f"{device.name} has {device.driver.shared_bytes >> 10} KiB of shared memory per thread block, and "
                f"this model needs {-(-needed_bytes // 1024)} KiB: use another GPU, or --device cpu"
            )
        if not lazy:
            self._load_all(range(layers.start, layers.stop + (layers.stop == model.layer_count)), uploaded)
        kinds = [kind for kind in Kind if library().meshmoe_gpu_kinds(self.address) >> kind & 1]
        with ThreadPoolExecutor(cores()) as compilers:
            list(compilers.map(self._load, trunk_modules(model, kinds, device.driver, bidirectional=bidirectional)))

    @property
    def spare_bytes(self) -> int:
        """GPU memory that is allocated for experts but holds none yet."""
        return int(library().meshmoe_gpu_spare_bytes(self.address))

    @property
    def trimmable_bytes(self) -> int:
        """The part of `spare_bytes` that `trim` would free."""
        return int(locked_library().meshmoe_gpu_trimmable_bytes(self.address))

    @property
    def working_bytes(self) -> int:
        """GPU memory of the working buffers that passes have needed so far."""
        return int(library().meshmoe_gpu_working_bytes(self.address))

    @property
    def guest_bytes(self) -> int:
        """The part of `working_bytes` through which prefill streams the experts that are not on the GPU."""
        return int(locked_library().meshmoe_gpu_guest_bytes(self.address))

    @property
    def measures(self) -> OffloadMeasures:
        """A view of the C library's measurements, which is void after `close`."""
        return OffloadMeasures.from_address(locked_library().meshmoe_gpu_measures(self.address))

    @property
    def lacks_graphs(self) -> bool:
        """Whether the driver has no graphs, or the library has given them up after an error. Safe on any thread."""
        with self._closing:  # the C struct ``Gpu`` begins with its own copy of the driver's table
            return not self._is_closed and not DriverTable.from_address(self.address).capture

    def limit_guests(self, size_bytes: int) -> None:
        """Let `guest_bytes` grow so far. With more, the uploads of a long pass run further ahead of its kernels."""
        locked_library().meshmoe_gpu_limit_guests(self.address, size_bytes)

    def free_buffers(self) -> None:
        """Free the working buffers of long passes. Raises `GpuError`."""
        library().meshmoe_gpu_free_buffers(self.address)
        self._check()

    def close(self) -> None:
        """Free the GPU memory now instead of when this object is collected."""
        with self._closing:
            self._is_closed = True
        self._free()

    def part_bytes(self, part: int) -> int:
        """Return the size of a part of the trunk: a layer, or with the number of layers the head."""
        return int(library().meshmoe_gpu_part_bytes(self.address, part))

    def load(self, part: int) -> None:
        """Copy a part of the trunk to the GPU. Raises `GpuError`, and then nothing of it stays there."""
        library().meshmoe_gpu_load(self.address, part)
        try:
            self._check()
        except GpuError:
            self.unload(part)
            raise

    def unload(self, part: int) -> None:
        """Free a part of the trunk. Raises `GpuError`."""
        library().meshmoe_gpu_unload(self.address, part)
        self._check()

    def keep_blocks(self, blocks: BlocksTable, *, states: bool) -> None:
        """Set where this GPU stores its layers' part of all KV blocks, or of all recurrent states."""
        self._blocks[states] = blocks  # it owns the array of addresses
        library().meshmoe_gpu_keep_blocks(self.address, states, byref(blocks))

    def place(self, layer: int, index: int, expert: ExpertTable | None) -> int:
        """Copy an expert to the GPU, or with None remove it. Returns its size in bytes, or 0 if it was not placed."""
        if expert is not None:
            self._load_formats(expert.up, expert.gate, expert.down)
        pointer = None if expert is None else byref(expert)
        size_bytes = int(library().meshmoe_gpu_place(self.address, layer, index, pointer))
        self._check()
        return size_bytes

    def upload(self, layer: int, index: int, expert: ExpertTable) -> int:
        """Like `place`, but beside later passes. The expert must live until ``measures.arrived`` counts it."""
        self._load_formats(expert.up, expert.gate, expert.down)
        size_bytes = int(locked_library().meshmoe_gpu_upload(self.address, layer, index, byref(expert)))
        self._check()
        return size_bytes

    def page_in(self, expert: ExpertTable) -> bool:
        """Make an expert's pages resident in RAM, beside later passes. Returns whether that counts as an `upload`."""
        return bool(locked_library().meshmoe_gpu_page_in(self.address, byref(expert)))

    def finish_uploads(self) -> None:
        """Wait until every `upload` has arrived. Raises `GpuError`."""
        library().meshmoe_gpu_finish_uploads(self.address)
        self._check()

    def finish_filling(self) -> None:
        """Like `finish_uploads`, but on several cores, for the time between two passes. Raises `GpuError`."""
        library().meshmoe_gpu_finish_filling(self.address)
        self._check()

    def evict(self, layer: int, index: int) -> None:
        """Remove an expert that has arrived. Its memory stays allocated for the next one, until `trim`."""
        locked_library().meshmoe_gpu_evict(self.address, layer, index)

    def trim(self) -> None:
        """Finish the uploads, and free the memory of evicted experts. Raises `GpuError`."""
        library().meshmoe_gpu_trim(self.address)
        self._check()

    def note_pinned(self, layer: int, index: int, expert: ExpertTable | None, offset: int = 0) -> None:
        """Let uploads and kernels read a pinned expert in place, the kernels at its address plus ``offset``.

        None ends that. Raises `GpuError` if its kernels cannot be compiled.
        """
        if expert is not None:
            self._load_formats(expert.up, expert.gate, expert.down)
        locked_library().meshmoe_gpu_note_pinned(self.address, layer, index, expert and byref(expert), offset)

    def divide_misses(self, eighths: int, undivided_rows_max: int) -> None:
        """Set the GPU's share of the pinned experts that a decode step misses. In the smallest steps it takes all."""
        locked_library().meshmoe_gpu_divide_misses(self.address, eighths, undivided_rows_max)

    def time_link(self) -> None:
        """Update ``measures.link_s`` by reading up to about 32 MiB of pinned experts. Raises `GpuError`."""
        library().meshmoe_gpu_time_link(self.address)
        self._check()

    def replay(self, routing_address: int, rows: int) -> None:
        """For benchmarks, replace the router's choices by int32 ``[rows, MoE layers, top k]``, or with 0 end that.

        A token gets the row of its position, modulo ``rows``. The outputs are then meaningless.
        """
        locked_library().meshmoe_gpu_replay(self.address, routing_address, rows)

    def run(self, workspace: Structure, begin: int, end: int) -> int:
        """Run ``meshmoe_run`` on the GPU, which must have the parts of the trunk that it reads.

        Raises:
            GpuError: The GPU has failed. The workspace is unchanged.
        """
        found = int(library().meshmoe_gpu_run(self.address, byref(workspace), begin, end))
        self._check()
        return found

    def encode(self, encoder: Structure, batch: Structure, workspace: Structure, begin: int, end: int) -> int:
        """Run ``meshmoe_encode`` on the GPU. Raises `GpuError`, and then the batch is unchanged."""
        done = library().meshmoe_gpu_encode(self.address, byref(encoder), byref(batch), byref(workspace), begin, end)
        self._check()
        return int(done)

    def hold(self, workspace: Structure) -> bool:
        """Keep a pass that `run` has just paused for remote experts. Returns whether the workspace holds one.

        The next `run` for this workspace resumes it, unless `release` comes first.
        """
        return bool(locked_library().meshmoe_gpu_hold(self.address, byref(workspace)))

    def compute_offloaded(self, workspace: Structure, layer: int) -> bool:
        """Compute a held pass's experts that are only in RAM. Returns False if memory runs out."""
        return bool(library().meshmoe_gpu_experts(self.address, byref(workspace), layer))

    def release(self, workspace: Structure) -> None:
        """Give up a workspace's paused pass, if there is one."""
        if self._free.alive:
            locked_library().meshmoe_gpu_release(self.address, byref(workspace))

    def serve(self, workspace: Structure, layer: int, call: ServedCall) -> int:
        """Run ``meshmoe_serve`` on the GPU. Raises `GpuError`."""
        done = int(_SERVE(("meshmoe_gpu_serve", library()))(self.address, byref(workspace), layer, *call))
        self._check()
        return done

    def keep_drafter(self, served: GpuModel, weights: DrafterTable) -> None:
        """Make this model a drafter for the one with the head, and move ``weights`` to the GPU. Raises `GpuError`."""
        self._load(KernelModule(GENERAL.index(PARTS["DRAFT"][0]), PARTS["DRAFT"], source_of(None, parts=["DRAFT"])))
        self._load_formats(weights.joining, weights.post)
        library().meshmoe_gpu_keep_drafter(self.address, served.address, byref(weights))
        self._check()

    def draft(self, served: GpuModel, weights: DrafterTable, draft: DraftTable) -> None:
        """Run ``meshmoe_gpu_draft``, with the arguments of `keep_drafter`. Raises `GpuError`."""
        library().meshmoe_gpu_draft(self.address, served.address, byref(weights), byref(draft))
        self._check()

    def _load_all(self, parts: range, uploaded: Callable[[int], None] | None) -> None:
        try:
            for part in parts:
                self.load(part)
                if uploaded is not None:
                    uploaded(part)
        except GpuError as error:
            self.close()
            raise GpuError(
                f"{self._device.name} cannot take the model's trunk (error {error.code})", error.code
            ) from error

    def _check(self) -> None:
        error = int(locked_library().meshmoe_gpu_error(self.address))
        if error:
            raise GpuError(f"{self._device.name} has failed (error {error})", error)

    def _load_formats(self, *matrices: MatrixTable) -> None:
        for kind in {matrix.kind for matrix in matrices if matrix.outputs} - self._formats:
            self._load(module_of(Kind(kind)))
            self._formats.add(kind)

    def _load(self, module: KernelModule) -> None:
        """Compile and load a module's kernels, unless they are loaded."""
        if self._kernels[module.at]:
            return
        try:
            for number, kernel in enumerate(self._device.kernels(module.names, module.source), module.at):
                self._kernels[number] = kernel
        except NoCompilerError as error:
            if module.at != MIXED_AT:  # without those, each format takes a launch of its own
                raise
            self.missing_kernels = str(error)


def _free(address: int, *_used: object) -> None:
    library().meshmoe_gpu_free(address)
