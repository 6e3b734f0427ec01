"""The sources that a model's GPU kernels are compiled from, and each kernel's place in the C library's table."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ctypes import (
    Structure,
    addressof,
)
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from meshmoe.native.gpu import DriverTable, GpuError
from meshmoe.native.library import (
    Kind,
    LayerTable,
    Mixer,
    ModelTable,
)

KERNELS = Path(__file__).parent / "kernels"

PROBE_SOURCE = '#include "probe.h"\n'

POSITION_BIAS = "#define POSITION_BIAS 1\n"
"""Lets prefill's attention kernel add a relative position bias."""

PARTS = {
    "LAYER": (
        *("round_all_", "norm_row_", "pack_rows_", "activate_", "copy_words_", "tile_pairs_"),
        *("scatter_row_", "give_row_", "add_narrow_", "cap_all_", "store_ring_", "convert_row_"),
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
    "DRAFT": ("begin_draft_",),
    "SAMPLING": ("draw_",),
}
"""Kernels that are compiled together."""

GENERAL = tuple(name for names in PARTS.values() for name in names)
"""Kernels that any model may need, in the order of the C library's table."""

_FEW_ROWS = ("matvec_", "matmul_4_", "matmul_16_")
QUANTIZED = (*_FEW_ROWS, "top_k_", "tiles_prefill_")
PLAIN = ("plain_1_", "plain_16_", "plain_prefill_", "plain_large_", "plain_narrow_")
"""Kernels that are compiled once for each weight format."""

_MIXED_KINDS = 48
"""The index, after all weight formats, of the kernels that handle several formats in one launch."""

_OF_KIND = len(QUANTIZED) + len(PLAIN)
MIXED_AT = len(GENERAL) + _MIXED_KINDS * _OF_KIND
KERNEL_COUNT = MIXED_AT + _OF_KIND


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


class KernelModule(NamedTuple):
    """The kernels of one source, and the index of the first in the kernel table."""

    at: int
    names: Sequence[str]
    source: str


def module_of(kind: Kind) -> KernelModule:
    """Return the kernels for one weight format."""
    names, first = (PLAIN, len(QUANTIZED)) if kind <= Kind.FP8 else (QUANTIZED, 0)
    return KernelModule(
        len(GENERAL) + kind * _OF_KIND + first, [f"{name}{int(kind)}" for name in names], source_of(kind)
    )


def _common(tables: Sequence[Structure], *names: str, **fields: str) -> dict[str, int]:
    """Return the kernel arguments whose fields are equal in all tables. ``names`` are spelled alike in both."""
    fields |= {name: name for name in names}
    values = {name: set(map(attrgetter(field), tables)) for name, field in fields.items()}
    return {name: found.pop() for name, found in values.items() if len(found) == 1}


def _absent(tables: Sequence[Structure], **fields: str) -> dict[str, int]:
    """Return 0 for each kernel argument whose field is 0 in all tables."""
    return {name: 0 for name, field in fields.items() if not any(map(attrgetter(field), tables))}


def _known_arguments(model: ModelTable, layers: Sequence[LayerTable], *, bidirectional: bool) -> str:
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
        | ({} if bidirectional else {"ahead": 0})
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


def _prefill_macros(model: ModelTable, layers: Sequence[LayerTable], *, bidirectional: bool) -> str:
    """Return the macros that give the prefill kernel its head sizes; see ``kernels/prefill_attention.h``."""
    attention = [layer for layer in layers if layer.mixer in (Mixer.ATTENTION, Mixer.LATENT)]
    shapes = set[tuple[int, int, int]]()
    for layer in attention:
        latent = int(layer.mixer == Mixer.LATENT)
        key_dim = max(1, layer.head_dim - latent * layer.value_dim)  # GLM-5.3-Flash has only the latent
        shapes.add((-(-key_dim // 16) * 16, -(-layer.value_dim // 16) * 16, latent))
    known = _common(attention, "head_dim", "value_dim") | _absent([model], soft_cap="soft_cap")
    known |= _absent(attention, sinks_stride="relative") | ({} if bidirectional else {"ahead": 0})
    if not any(latent for *_, latent in shapes):
        known |= _absent(attention, is_sparse="blocks")
    bias = POSITION_BIAS if any(layer.relative for layer in attention) else ""
    sizes = f"#define HEAD_SHAPES(X) {' '.join(f'X{shape}' for shape in sorted(shapes))}\n"
    return bias + sizes + _known("ATTENTION", known)


def trunk_modules(
    model: ModelTable, kinds: Sequence[Kind], driver: DriverTable, *, bidirectional: bool = False
) -> Iterator[KernelModule]:
    """Yield the kernel modules of a trunk whose matrices have the given formats. Encoders are ``bidirectional``."""
    layers = list((LayerTable * model.layer_count).from_address(model.layers))
    number = Kind(model.kv_dtype)
    shared_bytes = driver.compiled_bytes or driver.shared_bytes
    sources = {"LAYER": source_of(None, parts=["LAYER"])}
    if layers:
        sums = "#define PLAIN_SUMS\n" if driver.plain_sums else ""
        decode = source_of(None, number, shared_bytes, ["DECODE"])
        sources["DECODE"] = sums + _known_arguments(model, layers, bidirectional=bidirectional) + decode
        if number == Kind.F32:
            sources["FLOAT_ATTENTION"] = source_of(None, parts=["FLOAT_ATTENTION"])
        else:
            macros = _prefill_macros(model, layers, bidirectional=bidirectional)
            sources["PREFILL"] = sums + macros + source_of(None, number, shared_bytes, ["PREFILL"])
        if any(layer.relative for layer in layers):
            sources["RELATIVE"] = source_of(None, parts=["RELATIVE"])
    if not bidirectional:
        sources["SAMPLING"] = source_of(None, parts=["SAMPLING"])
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
        yield KernelModule(GENERAL.index(PARTS[part][0]), PARTS[part], source)
    yield from map(module_of, {*kinds, Kind(model.head.kind)})
    quantised = [kind for kind in kinds if kind > Kind.FP8]
    if len(quantised) > 1:
        names = [f"{name}mixed" for name in _FEW_ROWS]
        yield KernelModule(MIXED_AT, names, mixed_source(quantised))


def sources_of_shapes(model: ModelTable, layers: Sequence[LayerTable], driver: DriverTable) -> list[str]:
    """Return those of a trunk's sources that depend only on its shapes, and so are known before it is packed.

    Raises:
        GpuError: GPUs cannot compute the model.
    """
    array = (LayerTable * len(layers))(*layers)
    sketch = ModelTable.from_buffer_copy(model)
    sketch.layers = addressof(array)
    general = (module for module in trunk_modules(sketch, [], driver) if module.at < len(GENERAL))
    return [module.source for module in general if module.names != PARTS["DECODE"]]
