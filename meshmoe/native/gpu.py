"""A model's trunk and experts on a card, which computes layers with the bits of the C library.

The kernels are in ``card/``, the host's side in ``source/gpu_host/gpu.h``. They are compiled when a model
first needs them, for
this card and for the kinds of weights that the model has, and kept in the user's cache. What differs between a card and
its emulation on a processor is a `Device`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from ctypes import CFUNCTYPE, Structure, byref, c_int, c_int64, c_size_t, c_uint64, c_void_p
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol
from weakref import finalize

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.resources import cores
from meshmoe.native.library import ExpertTable, Kind, LayerTable, Mixer, ModelTable, library

if TYPE_CHECKING:
    from torch import Tensor

KERNELS = Path(__file__).parent / "kernels"

PARTS = {
    "LAYER": (
        *("round_all_", "norm_row_", "pack_rows_", "activate_", "copy_words_", "tile_pairs_"),
        *("scatter_row_", "give_row_", "add_narrow_", "cap_all_"),
    ),
    "DECODE": (
        *("norm_and_score_", "route_", "join_row_", "place_head_"),
        *("attend_decode_2_", "attend_decode_4_", "attend_decode_8_"),
    ),
    "ATTENTION": (
        *("place_latent_", "attend_1_", "attend_16_", "unpack_kv_", "transpose_queries_", "attend_prefill_"),
        *("score_chunk_", "mix_chunk_", "end_chunks_"),
    ),
    "SPARSE": ("place_index_", "weigh_keys_", "pick_keys_", "place_group_key_", "weigh_block_", "pick_blocks_"),
    "RECURRENT": ("convolve_", "weigh_row_", "recur_", "end_recurrence_"),
}
"""Kernels that are compiled together."""

GENERAL = tuple(name for names in PARTS.values() for name in names)
"""Kernels that every model may need, in the library's order."""

_FEW_ROWS = ("matvec_", "matmul_4_", "matmul_16_")
QUANTIZED = (*_FEW_ROWS, "top_k_", "tiles_prefill_")
PLAIN = ("plain_1_", "plain_16_", "plain_prefill_")
"""Kernels that are made for a kind of weights."""

_MIXED_KINDS = 32
"""The place behind all kinds, of kernels for several of them."""

_OF_KIND = len(QUANTIZED) + len(PLAIN)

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
"""The driver's functions as CUDA calls them; HIP's take the same arguments."""

MORE_FUNCTIONS = {
    "capture": "cuStreamBeginCapture_v2",
    "captured": "cuStreamEndCapture",
    "make_graph": "cuGraphInstantiateWithFlags",
    "repeat": "cuGraphLaunch",
    "drop_graph": "cuGraphExecDestroy",
    "drop_recording": "cuGraphDestroy",
}
"""Kernels that make steps of few rows faster; a card has all of them or none."""


NO_GPU = 100
"""The driver's code."""


class GpuError(MeshmoeError):
    """A card cannot be used, or no longer.

    Attributes:
        code: The driver's, 0 where it said nothing.
        device: Which card, where there are several.
    """

    exit_code = 2
    device: Device | None = None

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code

    @property
    def no_gpu(self) -> bool:
        """Whether the box simply has none."""
        return self.code == NO_GPU

    @property
    def out_of_memory(self) -> bool:
        """Whether the card lacked memory, and is all right else."""
        return self.code == 2


class DriverTable(Structure):
    """See ``Driver``: addresses of the maker's functions, and what they are told."""

    _fields_ = (
        *((name, c_void_p) for name in ("launch", "send", "fetch", "wait", "allocate", "release", "record", "await_")),
        *((name, c_void_p) for name in ("enter", "pin", "unpin", "copy", "fill", "launch_early")),
        *((name, c_void_p) for name in ("capture", "captured", "make_graph", "repeat", "drop_graph", "drop_recording")),
        *((name, c_void_p) for name in ("context", "stream", "event")),
        ("shared_bytes", c_int64),
        ("multiprocessors", c_int64),
    )


class BlocksTable(Structure):
    """See ``CardBlocks``: blocks as the host counts them, and the same on a card."""

    _fields_ = tuple((name, c_uint64) for name in ("from_", "from_bytes", "to", "to_bytes"))


class Device(Protocol):
    """A card, or something that computes like one.

    Attributes:
        name: For people.
        driver: Its functions; they are `FUNCTIONS`, and perhaps `MORE_FUNCTIONS`.
        memory_bytes: All that it has.
        integrated: Whether that is the box's memory.
    """

    name: str
    driver: DriverTable
    memory_bytes: int
    integrated: bool

    def kernels(self, names: Iterable[str], source: str) -> list[int]:
        """Addresses of kernels, compiled from a source that includes those of this package."""
        ...

    def free_bytes(self) -> int:
        """Memory that nobody uses."""
        ...

    def allocate(self, size_bytes: int) -> int:
        """Take memory; returns its address. Raises `GpuError`."""
        ...

    def release(self, address: int) -> None:
        """Give memory back, also if the card has failed."""
        ...

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy within its memory, after what was launched before. Raises `GpuError`."""
        ...


class GpuUse(NamedTuple):
    """The use that a node makes of its card.

    Attributes:
        name: Of the card.
        memory_bytes: All that it has.
        room_bytes: What experts may take of it.
        experts: That lie there.
        expert_bytes: What they take.
    """

    name: str
    memory_bytes: int
    room_bytes: int
    experts: int
    expert_bytes: int


class GpuMemory:
    """A piece of a card's memory, given back when nobody has this any more.

    Attributes:
        device: The card.
        address: Where it begins.
    """

    def __init__(self, device: Device, size_bytes: int) -> None:
        """Take it. Raises `GpuError`."""
        self.device, self.address = device, device.allocate(max(1, size_bytes))
        self._free = finalize(self, device.release, self.address)
        self._free.atexit = False  # the driver ends by itself then

    def close(self) -> None:
        """Give it back now."""
        self._free()

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy within it; places count from its beginning. Raises `GpuError`."""
        self.device.copy(self.address + to, self.address + source, size_bytes)

    def get(self, place: int, size_bytes: int) -> Tensor:
        """A copy of bytes in the box's own memory: uint8. Raises `GpuError`."""
        import torch  # `meshmoe doctor` names cards without it

        found = torch.empty(size_bytes, dtype=torch.uint8)
        self._exchange(self.device.driver.fetch, found.data_ptr(), self.address + place, size_bytes)
        return found

    def put(self, place: int, content: Tensor) -> None:
        """Copy bytes of the box's own memory to a place. Raises `GpuError`."""
        self._exchange(self.device.driver.send, self.address + place, content.data_ptr(), len(content))

    def _exchange(self, function: int, to: int, source: int, size_bytes: int) -> None:
        driver = self.device.driver
        _ENTER(driver.enter)(driver.context)
        error = _COPY(function)(to, source, size_bytes, driver.stream) or _ENTER(driver.wait)(driver.stream)
        if error:
            raise GpuError(f"{self.device.name}: memory cannot be copied (error {error})", error)


def source_of(kind: Kind | None, number: Kind = Kind.F32, shared_bytes: int = 0, parts: Iterable[str] = PARTS) -> str:
    """The source of general kernels, for a model that computes in ``number``, or of those for a kind of weights."""
    if kind is None:
        slice_ = 16 if shared_bytes >= 113 << 10 else 8
        wanted = "".join(f"#define {part}_KERNELS\n" for part in parts)
        return f'{wanted}#define NUMBER {int(number)}\n#define SLICE {slice_}\n#include "kernels.h"\n'
    return f'#include "kernels.h"\n{"PLAIN" if kind <= Kind.FP8 else "QUANTIZED"}({int(kind)})\n'


def mixed_source(kinds: Iterable[Kind]) -> str:
    """The source of kernels that multiply few rows with matrices of several quantised kinds in one launch."""
    return f'#include "kernels.h"\nFEW_ROWS(mixed, {sum(1 << kind for kind in kinds)}u)\n'


class _Module(NamedTuple):
    """Kernels of one source, and the place of the first among all."""

    at: int
    names: Sequence[str]
    source: str


def _module_of(kind: Kind) -> _Module:
    names, first = (PLAIN, len(QUANTIZED)) if kind <= Kind.FP8 else (QUANTIZED, 0)
    return _Module(len(GENERAL) + kind * _OF_KIND + first, [f"{name}{int(kind)}" for name in names], source_of(kind))


def _common(tables: Sequence[Structure], *names: str, **fields: str) -> dict[str, int]:
    """The arguments of a kernel whose fields have one value in all tables; ``names`` are called alike in both."""
    fields |= {name: name for name in names}
    values = {name: set(map(attrgetter(field), tables)) for name, field in fields.items()}
    return {name: found.pop() for name, found in values.items() if len(found) == 1}


def _absent(tables: Sequence[Structure], **fields: str) -> dict[str, int]:
    """0 for each argument of a kernel whose field is 0 in all tables."""
    return {name: 0 for name, field in fields.items() if not any(map(attrgetter(field), tables))}


def _known_arguments(model: ModelTable, layers: Sequence[LayerTable]) -> str:
    """Macros with the arguments that all layers give to the kernels of decode steps: see ``card/layer.h``."""
    attention = [layer for layer in layers if layer.mixer == Mixer.ATTENTION]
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
        | _absent(layers, experts_norm="experts_out_norm", out_norm="out_norm"),
        "ROUTING": {"most": model.top_k, "fixed": 0}
        | _common([model], "router", "normalise", "groups")
        | _common(routed, "top_k", experts="expert_count")
        | _absent(routed, correction="correction", expert_scale="expert_scale"),
        "ATTENTION": {"latent": 0}
        | _common(attention, "heads", "kv_heads", "head_dim", "value_dim", "rotary_dim", "window", "values_normed")
        | _absent(
            attention, sinks="sinks", gates="gate.outputs", softplus_gate="softplus_gate", shares_kv="kv_distance"
        )
        | _absent([model], clip="clip_qkv", soft_cap="soft_cap", each_normed="qk_norm"),
    }
    return "".join(
        f"#define KNOWN_{macro}(args) {', '.join(f'args.{name} = {value}' for name, value in values.items())}\n"
        for macro, values in known.items()
    )


def _trunk_modules(model: ModelTable, kinds: Sequence[Kind], shared_bytes: int) -> Iterator[_Module]:
    """What a trunk needs whose layers have matrices of some kinds."""
    layers = list((LayerTable * model.layer_count).from_address(model.layers))
    number = Kind(model.kv_dtype)
    sources = {"LAYER": source_of(None, parts=["LAYER"])}
    if layers:
        sources["DECODE"] = _known_arguments(model, layers) + source_of(None, number, parts=["DECODE"])
        sources["ATTENTION"] = source_of(None, number, shared_bytes, ["ATTENTION"])
    if any(layer.blocks or (layer.mixer == Mixer.LATENT and layer.window) for layer in layers):
        sources["SPARSE"] = source_of(None, number, parts=["SPARSE"])
    states = {(one.head_dim, one.decay.outputs > one.heads) for one in layers if one.mixer == Mixer.RECURRENT}
    if len(states) > 1:
        raise GpuError("cards cannot compute a model whose recurrent layers differ in shape")
    for dim, each_decays in states:
        shape = f"#define STATE_DIM {dim or 1}\n#define EACH_KEY_DECAYS {int(each_decays)}\n"
        sources["RECURRENT"] = shape + source_of(None, parts=["RECURRENT"])
    for part, source in sources.items():
        yield _Module(GENERAL.index(PARTS[part][0]), PARTS[part], source)
    yield from map(_module_of, {*kinds, Kind(model.head.kind)})
    quantised = [kind for kind in kinds if kind > Kind.FP8]
    if len(quantised) > 1:
        names = [f"{name}mixed" for name in _FEW_ROWS]
        yield _Module(len(GENERAL) + _MIXED_KINDS * _OF_KIND, names, mixed_source(quantised))


class GpuModel:
    """A model on a device. Belongs to the compute thread.

    Attributes:
        address: Of the library's ``Card``.
    """

    def __init__(self, device: Device, model: ModelTable, layers: range | None = None) -> None:
        """Take the trunk there.

        Args:
            device: Where.
            model: As the library has it; must outlive this.
            layers: Those that it computes, with the head if the last is among them; None for all.

        Raises:
            GpuError: There is no room for it, or the driver says why not.
        """
        self._device, self._model = device, model
        self._kernels = (c_void_p * (len(GENERAL) + (_MIXED_KINDS + 1) * _OF_KIND))()
        error, layers = c_int(), layers or range(model.layer_count)
        self.address = library().meshmoe_gpu_new(
            byref(device.driver), self._kernels, byref(model), layers.start, layers.stop, byref(error)
        )
        if not self.address:
            raise GpuError(f"{device.name} cannot take the model's trunk (error {error.value})", error.value)

        self._free = finalize(self, _free, self.address, model, self._kernels)
        self._free.atexit = False
        kinds = [kind for kind in Kind if library().meshmoe_gpu_kinds(self.address) >> kind & 1]
        with ThreadPoolExecutor(cores()) as compilers:
            list(compilers.map(self._load, _trunk_modules(model, kinds, device.driver.shared_bytes)))

    @property
    def spare_bytes(self) -> int:
        """Bytes that are taken for experts, and that none has yet."""
        return int(library().meshmoe_gpu_spare_bytes(self.address))

    @property
    def working_bytes(self) -> int:
        """Bytes that steps so far have needed beside the model."""
        return int(library().meshmoe_gpu_working_bytes(self.address))

    def close(self) -> None:
        """Give its memory back, as happens when nobody has this any more."""
        self._free()

    def keep_blocks(self, blocks: BlocksTable, *, states: bool) -> None:
        """Say where this card has its layers' part of all blocks of keys and values, or of all states."""
        library().meshmoe_gpu_keep_blocks(self.address, states, byref(blocks))

    def place(self, layer: int, index: int, expert: ExpertTable | None) -> int:
        """Have an expert of a layer there, too, or no longer; returns its bytes, 0 where that is not possible."""
        if expert is not None:
            for matrix in (expert.up, expert.gate, expert.down):
                if matrix.outputs:
                    self._load(_module_of(Kind(matrix.kind)))
        pointer = None if expert is None else byref(expert)
        size_bytes = int(library().meshmoe_gpu_place(self.address, layer, index, pointer))
        self._check()
        return size_bytes

    def run(self, workspace: Structure, begin: int, end: int) -> int:
        """Run ``meshmoe_run`` on the card.

        Raises:
            GpuError: The card has failed; the workspace is as it was.
        """
        found = int(library().meshmoe_gpu_run(self.address, byref(workspace), begin, end))
        self._check()
        return found

    def serve(self, workspace: Structure, layer: int, told: Iterable[object]) -> int:
        """Run ``meshmoe_serve`` on the card; ``told`` are its further arguments. Raises `GpuError`."""
        done = int(_SERVE(("meshmoe_gpu_serve", library()))(self.address, byref(workspace), layer, *told))
        self._check()
        return done

    def _check(self) -> None:
        error = int(library().meshmoe_gpu_error(self.address))
        if error:
            raise GpuError(f"{self._device.name} has failed (error {error})", error)

    def _load(self, module: _Module) -> None:
        """Have its kernels, unless they are there."""
        if not self._kernels[module.at]:
            for number, kernel in enumerate(self._device.kernels(module.names, module.source), module.at):
                self._kernels[number] = kernel


def _free(address: int, *_used: object) -> None:
    library().meshmoe_gpu_free(address)
