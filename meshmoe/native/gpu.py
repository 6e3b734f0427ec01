"""A model's trunk and experts on a GPU, which computes layers with the same bits as the C library.

The kernels are in ``kernels/``, and the host code that launches them is in ``source/gpu_host/``. Kernels are compiled
when a model first needs them, for this GPU and the model's weight formats, and are kept in the user's cache. A `Device`
holds everything that differs between a real GPU and an emulated one.

A decode step of up to 32 rows is a chain of short kernels, recorded as a CUDA graph. On Hopper and later, each kernel
starts while the previous one is still running, and prefetches its weights (programmatic dependent launch). A single row
takes seven kernels per layer, and each kernel's file in ``meshmoe/native/kernels`` explains its layout.

With several rows, the rows are sorted into tiles by expert, and tensor cores multiply each tile by weights that are
read once. Prefill uses tiles of 64 rows (``prefill.h``).

Recurrent layers (``recurrent.h``) prefill token by token, with the state in registers. The usual chunked form would use
tensor cores, but its bits depend on where chunks begin, so decoding could not give the same bits as prefill.

Hyper-connections (``streams.h``) keep a token's streams on the GPU, in the CPU's layout, so the CPU can finish a layer
whose experts are on other nodes. Qwen3.8-Flash-Next's n-gram table stays on disk: the host looks up a pass's rows and
uploads them with it.

Inkling 2's attention residuals (``streams.h``) have the CPU's layout too. After experts on other nodes, its layers
return to the GPU for their last convolution, whose state is there.

Sampling stays on the CPU, where grammars and penalties are. It skips most of the vocabulary, so it needs no kernel.
Only draft tokens are sampled on the GPU (``drafts/``), so that the steps of a draft need not wait for the host.

Attention's long sums are exact in any order, so they run on float16 tensor cores. Prefill keeps scores and outputs in
registers, as FlashAttention-2 does. Decode computes all chunks in parallel, and a second kernel adds them in order, so
no block waits for another. Keys and values pass through shared memory in pieces, so the same two kernels serve every
head size, latent and sparse attention, and a ``q8_0`` cache.

NVIDIA does not document how many bits a tensor core keeps while it adds. The emulated GPU keeps only the 24 of a
float32, and truncates. The self-test checks sums that need all 24 bits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from ctypes import (
    CFUNCTYPE,
    POINTER,
    Structure,
    addressof,
    byref,
    c_float,
    c_int,
    c_int32,
    c_int64,
    c_size_t,
    c_uint64,
    c_void_p,
)
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol
from weakref import finalize

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.resources import cores
from meshmoe.native.library import ExpertTable, Kind, LayerTable, MatrixTable, Mixer, ModelTable, library

if TYPE_CHECKING:
    from torch import Tensor

KERNELS = Path(__file__).parent / "kernels"

PROBE_SOURCE = '#include "probe.h"\n'

POSITION_BIAS = "#define POSITION_BIAS 1\n"
"""Lets prefill's attention kernel add a relative position bias."""

PARTS = {
    "LAYER": (
        *("round_all_", "norm_row_", "pack_rows_", "activate_", "copy_words_", "tile_pairs_"),
        *("scatter_row_", "give_row_", "add_narrow_", "cap_all_", "store_ring_"),
    ),
    "DECODE": (
        *("norm_and_score_", "route_", "join_row_"),
        *("place_head_", "place_latent_", "attend_decode_", "merge_chunks_"),
    ),
    "PREFILL": ("attend_prefill_",),
    "FLOAT_ATTENTION": ("attend_floats_",),
    "SPARSE": (
        *("place_index_", "weigh_keys_", "pick_keys_", "place_group_key_", "weigh_block_", "pick_blocks_"),
        *("average_keys_", "pool_keys_", "weigh_pooled_"),
    ),
    "RECURRENT": ("convolve_", "weigh_row_", "recur_", "end_recurrence_"),
    "STREAMS": (
        *("read_streams_", "norm_stream_", "gate_streams_", "write_streams_", "gate_ngram_", "add_ngrams_"),
        *("mix_sums_", "gate_messages_", "write_sums_", "restart_loop_"),
    ),
    "RELATIVE": ("clip_heads_",),
    "DRAFT": ("begin_draft_", "draw_draft_"),
}
"""Kernels that are compiled together."""

GENERAL = tuple(name for names in PARTS.values() for name in names)
"""Kernels that any model may need, in the order of the C library's table."""

_FEW_ROWS = ("matvec_", "matmul_4_", "matmul_16_")
QUANTIZED = (*_FEW_ROWS, "top_k_", "tiles_prefill_")
PLAIN = ("plain_1_", "plain_16_", "plain_prefill_", "plain_narrow_")
"""Kernels that are compiled once for each weight format."""

_MIXED_KINDS = 48
"""The index, after all weight formats, of the kernels that handle several formats in one launch."""

_OF_KIND = len(QUANTIZED) + len(PLAIN)
_MIXED_AT = len(GENERAL) + _MIXED_KINDS * _OF_KIND

_ENTER = CFUNCTYPE(c_int, c_void_p)
_COPY = CFUNCTYPE(c_int, c_uint64, c_uint64, c_size_t, c_void_p)
_SERVE = CFUNCTYPE(c_int, *(c_void_p, c_void_p, c_int), *(c_void_p, c_void_p, c_int, c_void_p, c_void_p, c_void_p))


FUNCTIONS = {
    "launch": "cuLaunchKernel",
    "send": "cuMemcpyHtoDAsync_v2",
    "fetch": "cuMemcpyDtoHAsync_v2",
    "wait": "cuStreamSynchronize",
    "allocate": "cuMemAlloc_v2",
    "release": "cuMemFree_v2",
    "record": "cuEventRecord",
    "await_": "cuEventSynchronize",
    "enter": "cuCtxSetCurrent",
    "pin": "cuMemHostAlloc",
    "unpin": "cuMemFreeHost",
    "copy": "cuMemcpyDtoDAsync_v2",
    "fill": "cuMemsetD8Async",
}
"""The driver's functions as CUDA calls them."""

MORE_FUNCTIONS = {
    "capture": "cuStreamBeginCapture_v2",
    "captured": "cuStreamEndCapture",
    "make_graph": "cuGraphInstantiateWithFlags",
    "repeat": "cuGraphLaunch",
    "drop_graph": "cuGraphExecDestroy",
    "drop_recording": "cuGraphDestroy",
}
"""The CUDA graph functions, which speed up decode steps. A device has all of them or none."""


NO_GPU = 100
"""The driver's error code for a machine without a GPU."""


class GpuError(MeshmoeError):
    """A GPU cannot be used, or has failed.

    Attributes:
        code: The driver's error code; 0 if the error is not the driver's.
        device: The GPU at fault, where that is known.
    """

    exit_code = 2
    device: Device | None = None

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code

    @property
    def no_gpu(self) -> bool:
        """Whether the machine has no GPU at all."""
        return self.code == NO_GPU

    @property
    def out_of_memory(self) -> bool:
        """Whether the GPU ran out of memory and is otherwise intact."""
        return self.code == 2


class NoCompilerError(GpuError):
    """Kernels have to be compiled, and no compiler is installed."""


class DriverTable(Structure):
    """Mirrors ``Driver`` in C: the addresses of the driver's functions, their handles, and the device's limits."""

    _fields_ = (
        *((name, c_void_p) for name in ("launch", "send", "fetch", "wait", "allocate", "release", "record", "await_")),
        *((name, c_void_p) for name in ("enter", "pin", "unpin", "copy", "fill", "launch_early")),
        *((name, c_void_p) for name in ("capture", "captured", "make_graph", "repeat", "drop_graph", "drop_recording")),
        *((name, c_void_p) for name in ("pinned_address", "expect_work", "context", "stream", "event")),
        ("shared_bytes", c_int64),
        ("compiled_bytes", c_int64),
        ("multiprocessors", c_int64),
        ("plain_sums", c_int64),
        ("cooperative_matrices", c_int64),
        ("large_tiles_rows", c_int64),
        ("few_registers", c_int64),
    )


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


class Device(Protocol):
    """A real or emulated GPU.

    Attributes:
        name: The name shown to users.
        driver: The driver's `FUNCTIONS`, and perhaps its `MORE_FUNCTIONS`.
        memory_bytes: Total GPU memory.
        integrated: Whether the GPU shares the machine's RAM (unified memory).
    """

    name: str
    driver: DriverTable
    memory_bytes: int
    integrated: bool

    def kernels(self, names: Iterable[str], source: str) -> list[int]:
        """Compile a source that includes this package's kernels, and return the addresses of the named ones."""

    def free_bytes(self) -> int:
        """Return the memory that can still be allocated."""

    def allocate(self, size_bytes: int) -> int:
        """Allocate GPU memory and return its address. Raises `GpuError`."""

    def release(self, address: int) -> None:
        """Free GPU memory. Does not raise, even if the GPU has failed."""

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy within GPU memory, after the kernels launched so far. Raises `GpuError`."""


class GpuUse(NamedTuple):
    """How a node uses its GPUs.

    Attributes:
        name: The GPUs' names.
        memory_bytes: Their total memory.
        room_bytes: The part of it that experts may use, if the node computes as many layers as fit there whole.
        experts: The number of experts in GPU memory.
        expert_bytes: Their size.
        unified_bytes: The part of ``memory_bytes`` that is the machine's RAM.
    """

    name: str
    memory_bytes: int
    room_bytes: int
    experts: int
    expert_bytes: int
    unified_bytes: int = 0


class GpuMemory:
    """An allocation in GPU memory, freed when this object is collected.

    Attributes:
        device: The GPU.
        address: The start of the allocation.
    """

    def __init__(self, device: Device, size_bytes: int) -> None:
        """Allocate the memory. Raises `GpuError`."""
        self.device = device
        self.address = device.allocate(max(1, size_bytes))
        self._free = finalize(self, device.release, self.address)
        self._free.atexit = False  # the driver frees everything at exit

    def close(self) -> None:
        """Free the memory now."""
        self._free()

    def copy(self, to: int, source: int, size_bytes: int, other: GpuMemory | None = None) -> None:
        """Copy to an offset from one of this allocation, or of an ``other`` on the same GPU. Raises `GpuError`."""
        self.device.copy(self.address + to, (other or self).address + source, size_bytes)

    def get(self, place: int, size_bytes: int) -> Tensor:
        """Return a uint8 copy in RAM of the bytes at an offset. Raises `GpuError`."""
        import torch  # `meshmoe doctor` uses this module without torch

        found = torch.empty(size_bytes, dtype=torch.uint8)
        self.download(place, found.data_ptr(), size_bytes)
        return found

    def put(self, place: int, content: Tensor) -> None:
        """Copy a uint8 tensor in RAM to an offset. Raises `GpuError`."""
        self.upload(place, content.data_ptr(), len(content))

    def download(self, place: int, host_address: int, size_bytes: int) -> None:
        """Copy bytes from an offset to an address in RAM. Raises `GpuError`."""
        self._exchange(self.device.driver.fetch, host_address, self.address + place, size_bytes)

    def upload(self, place: int, host_address: int, size_bytes: int) -> None:
        """Copy bytes from an address in RAM to an offset. Raises `GpuError`."""
        self._exchange(self.device.driver.send, self.address + place, host_address, size_bytes)

    def _exchange(self, function: int, to: int, source: int, size_bytes: int) -> None:
        driver = self.device.driver
        _ENTER(driver.enter)(driver.context)
        error = _COPY(function)(to, source, size_bytes, driver.stream) or _ENTER(driver.wait)(driver.stream)
        if error:
            raise GpuError(f"{self.device.name}: memory cannot be copied (error {error})", error)


def source_of(kind: Kind | None, number: Kind = Kind.F32, shared_bytes: int = 0, parts: Iterable[str] = PARTS) -> str:
    """Return the source of the kernels for one weight format, or with None of the general kernels in ``number``."""
    if kind is None:
        wanted = "".join(f"#define {part}_KERNELS\n" for part in parts)
        shared = f"#define SHARED_BYTES {shared_bytes}\n" if shared_bytes else ""
        return f'{wanted}#define NUMBER {int(number)}\n{shared}#include "kernels.h"\n'
    return f'#include "kernels.h"\n{"PLAIN" if kind <= Kind.FP8 else "QUANTIZED"}({int(kind)})\n'


def mixed_source(kinds: Iterable[Kind]) -> str:
    """Return the source of kernels that multiply few rows by matrices of several quantized formats in one launch."""
    return f'#include "kernels.h"\nFEW_ROWS(mixed, {sum(1 << kind for kind in kinds)}ull)\n'


class _Module(NamedTuple):
    """The kernels of one source, and the index of the first in the kernel table."""

    at: int
    names: Sequence[str]
    source: str


def _module_of(kind: Kind) -> _Module:
    names, first = (PLAIN, len(QUANTIZED)) if kind <= Kind.FP8 else (QUANTIZED, 0)
    return _Module(len(GENERAL) + kind * _OF_KIND + first, [f"{name}{int(kind)}" for name in names], source_of(kind))


def _common(tables: Sequence[Structure], *names: str, **fields: str) -> dict[str, int]:
    """Return the kernel arguments whose fields are equal in all tables. ``names`` are spelled alike in both."""
    fields |= {name: name for name in names}
    values = {name: set(map(attrgetter(field), tables)) for name, field in fields.items()}
    return {name: found.pop() for name, found in values.items() if len(found) == 1}


def _absent(tables: Sequence[Structure], **fields: str) -> dict[str, int]:
    """Return 0 for each kernel argument whose field is 0 in all tables."""
    return {name: 0 for name, field in fields.items() if not any(map(attrgetter(field), tables))}


def _known_arguments(model: ModelTable, layers: Sequence[LayerTable]) -> str:
    """Return macros that fix the decode kernels' arguments that all layers share; see ``kernels/layer.h``."""
    attention = [layer for layer in layers if layer.mixer in (Mixer.ATTENTION, Mixer.LATENT)]
    latent = {layer.mixer == Mixer.LATENT for layer in attention}
    routed = [layer for layer in layers if layer.moe >= 0]
    known = {
        "NORM": {
            "n": model.hidden,
            "stride": "(args.n + PANEL - 1) / PANEL * PANEL",
            "kind": model.norm_kind,
            "from": 0,
        }
        | _absent(layers, sum_norm="mixer_out_norm")
        | (_absent(layers, bias="in_norm_bias") and _absent(layers, bias="post_norm_bias")),
        "JOIN": {"most": model.top_k, "dtype": model.dtype}
        | (_absent(layers, dense="dense.up.outputs") and _absent(layers, dense="per_layer.up.outputs"))
        | _absent(layers, share="dense_mix.outputs", added="experts_out.outputs")
        | _absent(layers, experts_norm="experts_out_norm", out_norm="out_norm")
        | (_absent(layers, only_sums="streams") and _absent(layers, only_sums="residuals")),
        "ROUTING": {"most": model.top_k, "fixed": 0}
        | _common([model], "router", "normalise", "groups")
        | _common(routed, "top_k", experts="expert_count")
        | _absent(routed, correction="correction", expert_scale="expert_scale"),
        "ATTENTION": ({"latent": int(*latent)} if len(latent) == 1 else {})
        | _common(attention, "heads", "kv_heads", "head_dim", "value_dim", "rotary_dim", "values_normed")
        | ({} if any(latent) else _common(attention, "window"))  # a latent layer's window is its top-k
        | _absent(attention, key_factors="key_factors", shares_kv="kv_distance")
        | (_absent(attention, sinks="sinks") and _absent(attention, sinks="relative"))
        | _absent(attention, **{"bias.extent": "relative", "sinks_stride": "relative"})
        | _absent(attention, gates="gate.outputs", softplus_gate="softplus_gate")
        | (_absent(attention, is_sparse="blocks", sights="blocks") if not any(latent) else {})
        | _absent([model], clip="clip_qkv", soft_cap="soft_cap", each_normed="qk_norm"),
    }
    return "".join(_known(macro, values) for macro, values in known.items())


def _known(macro: str, values: Mapping[str, object]) -> str:
    return f"#define KNOWN_{macro}(args) {', '.join(f'args.{name} = {value}' for name, value in values.items())}\n"


def _prefill_macros(model: ModelTable, layers: Sequence[LayerTable]) -> str:
    """Return the macros that give the prefill kernel its head sizes; see ``kernels/prefill_attention.h``."""
    attention = [layer for layer in layers if layer.mixer in (Mixer.ATTENTION, Mixer.LATENT)]
    shapes = set[tuple[int, int, int]]()
    for layer in attention:
        latent = int(layer.mixer == Mixer.LATENT)
        key_dim = max(1, layer.head_dim - latent * layer.value_dim)  # GLM-5.3-Flash has only the latent
        shapes.add((-(-key_dim // 16) * 16, -(-layer.value_dim // 16) * 16, latent))
    known = _common(attention, "head_dim", "value_dim") | _absent([model], soft_cap="soft_cap")
    known |= _absent(attention, sinks_stride="relative")
    if not any(latent for *_, latent in shapes):
        known |= _absent(attention, is_sparse="blocks")
    bias = POSITION_BIAS if any(layer.relative for layer in attention) else ""
    sizes = f"#define HEAD_SHAPES(X) {' '.join(f'X{shape}' for shape in sorted(shapes))}\n"
    return bias + sizes + _known("ATTENTION", known)


def _trunk_modules(model: ModelTable, kinds: Sequence[Kind], driver: DriverTable) -> Iterator[_Module]:
    """Yield the kernel modules of a trunk whose matrices have the given formats."""
    layers = list((LayerTable * model.layer_count).from_address(model.layers))
    number = Kind(model.kv_dtype)
    shared_bytes = driver.compiled_bytes or driver.shared_bytes
    sources = {"LAYER": source_of(None, parts=["LAYER"])}
    if layers:
        sums = "#define PLAIN_SUMS\n" if driver.plain_sums else ""
        decode = source_of(None, number, shared_bytes, ["DECODE"])
        sources["DECODE"] = sums + _known_arguments(model, layers) + decode
        if number == Kind.F32:
            sources["FLOAT_ATTENTION"] = source_of(None, parts=["FLOAT_ATTENTION"])
        else:
            sources["PREFILL"] = (
                sums + _prefill_macros(model, layers) + source_of(None, number, shared_bytes, ["PREFILL"])
            )
        if any(layer.relative for layer in layers):
            sources["RELATIVE"] = source_of(None, parts=["RELATIVE"])
    if any(layer.blocks or (layer.mixer == Mixer.LATENT and layer.window) for layer in layers):
        sources["SPARSE"] = source_of(None, number, parts=["SPARSE"])
    if any(layer.streams or layer.residuals for layer in layers):
        sources["STREAMS"] = source_of(None, parts=["STREAMS"])
    states = {(one.head_dim, one.decay.outputs > one.heads) for one in layers if one.mixer == Mixer.RECURRENT}
    if len(states) > 1:
        raise GpuError("GPUs cannot compute a model whose recurrent layers differ in shape")
    for dim, each_decays in states:
        shape = f"#define STATE_DIM {dim or 1}\n#define EACH_KEY_DECAYS {int(each_decays)}\n"
        sources["RECURRENT"] = shape + source_of(None, Kind.F32, shared_bytes, ["RECURRENT"])
    for part, source in sources.items():
        yield _Module(GENERAL.index(PARTS[part][0]), PARTS[part], source)
    yield from map(_module_of, {*kinds, Kind(model.head.kind)})
    quantised = [kind for kind in kinds if kind > Kind.FP8]
    if len(quantised) > 1:
        names = [f"{name}mixed" for name in _FEW_ROWS]
        yield _Module(_MIXED_AT, names, mixed_source(quantised))


def sources_of_shapes(model: ModelTable, layers: Sequence[LayerTable], driver: DriverTable) -> list[str]:
    """Return those of a trunk's sources that depend only on its shapes, and so are known before it is packed.

    Raises:
        GpuError: GPUs cannot compute the model.
    """
    array = (LayerTable * len(layers))(*layers)
    sketch = ModelTable.from_buffer_copy(model)
    sketch.layers = addressof(array)
    general = (module for module in _trunk_modules(sketch, [], driver) if module.at < len(GENERAL))
    return [module.source for module in general if module.names != PARTS["DECODE"]]


class GpuModel:
    """A model's layers on one device. Only the compute thread may use it.

    Attributes:
        address: The address of the C library's ``Gpu``.
    """

    def __init__(
        self,
        device: Device,
        model: ModelTable,
        layers: range | None = None,
        uploaded: Callable[[int], None] | None = None,
        *,
        lazy: bool = False,
    ) -> None:
        """Copy the trunk to the device and compile its kernels.

        Args:
            device: The GPU.
            model: The C library's description of the model, which must outlive this object.
            layers: The layers to compute, with the head if the last layer is among them; None for all.
            uploaded: Called with a layer's number once the GPU has it, and with the number of layers for the head.
            lazy: Whether to leave the trunk's matrices to `load`.

        Raises:
            GpuError: The trunk does not fit, a kernel would not fit in shared memory, or the driver reports an error.
        """
        self._device = device
        self._model = model
        self._kernels = (c_void_p * (len(GENERAL) + (_MIXED_KINDS + 1) * _OF_KIND))()
        error = c_int()
        layers = layers or range(model.layer_count)
        self._blocks = dict[bool, BlocksTable]()
        self.address = library().meshmoe_gpu_new(
            byref(device.driver), self._kernels, byref(model), layers.start, layers.stop, byref(error)
        )
        if not self.address:
            raise GpuError(f"{device.name} cannot take the model's trunk (error {error.value})", error.value)

        self._free = finalize(self, _free, self.address, model, self._kernels, device)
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
            list(compilers.map(self._load, _trunk_modules(model, kinds, device.driver)))

    @property
    def spare_bytes(self) -> int:
        """GPU memory that is allocated for experts but holds none yet."""
        return int(library().meshmoe_gpu_spare_bytes(self.address))

    @property
    def working_bytes(self) -> int:
        """GPU memory of the working buffers that passes have needed so far."""
        return int(library().meshmoe_gpu_working_bytes(self.address))

    def close(self) -> None:
        """Free the GPU memory now instead of when this object is collected."""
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
            for matrix in (expert.up, expert.gate, expert.down):
                if matrix.outputs:
                    self._load(_module_of(Kind(matrix.kind)))
        pointer = None if expert is None else byref(expert)
        size_bytes = int(library().meshmoe_gpu_place(self.address, layer, index, pointer))
        self._check()
        return size_bytes

    def run(self, workspace: Structure, begin: int, end: int) -> int:
        """Run ``meshmoe_run`` on the GPU, which must have the parts of the trunk that it reads.

        Raises:
            GpuError: The GPU has failed. The workspace is unchanged.
        """
        found = int(library().meshmoe_gpu_run(self.address, byref(workspace), begin, end))
        self._check()
        return found

    def join(self, workspace: Structure, layer: int) -> int:
        """Run ``meshmoe_join`` for a layer whose state is on the GPU. Raises `GpuError`."""
        done = int(library().meshmoe_gpu_join(self.address, byref(workspace), layer))
        self._check()
        return done

    def serve(self, workspace: Structure, layer: int, told: Iterable[object]) -> int:
        """Run ``meshmoe_serve`` on the GPU with ``told`` as its last arguments. Raises `GpuError`."""
        done = int(_SERVE(("meshmoe_gpu_serve", library()))(self.address, byref(workspace), layer, *told))
        self._check()
        return done

    def keep_drafter(self, served: GpuModel, weights: DrafterTable) -> None:
        """Make this model a drafter for the one with the head, and move ``weights`` to the GPU. Raises `GpuError`."""
        self._load(_Module(GENERAL.index(PARTS["DRAFT"][0]), PARTS["DRAFT"], source_of(None, parts=["DRAFT"])))
        for matrix in (weights.joining, weights.post):
            if matrix.outputs:
                self._load(_module_of(Kind(matrix.kind)))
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
        error = int(library().meshmoe_gpu_error(self.address))
        if error:
            raise GpuError(f"{self._device.name} has failed (error {error})", error)

    def _load(self, module: _Module) -> None:
        """Compile and load a module's kernels, unless they are loaded."""
        if self._kernels[module.at]:
            return
        try:
            for number, kernel in enumerate(self._device.kernels(module.names, module.source), module.at):
                self._kernels[number] = kernel
        except NoCompilerError:
            if module.at != _MIXED_AT:  # without those, each format takes a launch of its own
                raise


def _free(address: int, *_used: object) -> None:
    library().meshmoe_gpu_free(address)
