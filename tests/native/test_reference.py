"""The library has the bits of the plain version, layer by layer."""

from __future__ import annotations

from ctypes import POINTER, addressof, byref, c_char, c_float, c_int64, c_void_p, cast, sizeof

import gguf
import numpy as np
import pytest
import torch

from meshmoe.engine.backends.native import backend as backend_module
from meshmoe.engine.backends.native import residents
from meshmoe.engine.backends.native.compressed import CompressedTable, StreamsTable
from meshmoe.engine.backends.native.gated import BlocksTable, NgramRowsTable, NgramsTable
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native import reference
from meshmoe.native.library import ROW, ExpertTable, Kind, LayerTable, MatrixTable, Mixer, ModelTable, library
from meshmoe.native.matrix import Scheme, StoredMatrix, pack
from meshmoe.native.reference_codes import integer_attention
from tests.changed_models import make
from tests.engine.batches import Bench
from tests.engine.support import pool_of
from tests.native.bits import same

TOKENS = ROWS_MAX + 15
"""So that attention has two chunks, and the second batch goes on with keys, values and states of the first."""
TEXT = np.random.default_rng(9).integers(2, 288, TOKENS).tolist()
TEXT[50] = 2  # ends a text


def run_alone(model, b, layer, at):
    """Run a changed copy of layer ``at`` as neither the first layer nor the last. Returns 2, or -2 before experts."""
    copies = (LayerTable * 3)(layer, layer, layer)
    alone = ModelTable.from_buffer_copy(model)
    alone.layers = addressof(copies)
    alone.layer_count = 3
    rows = np.frombuffer((c_char * (b.count * np.dtype(ROW).itemsize)).from_address(b.rows), ROW)
    given = rows.copy()
    for name in ("state", "snapshot"):  # These point to an address for each layer, and the copy is layer 1.
        rows[name] = np.where(given[name], given[name].astype(np.int64) + 8 * (at - 1), 0)
    result = library().meshmoe_run(byref(alone), byref(b), 1, 2)
    rows[:] = given
    return result


class Halves:
    """Stands before the library: computes the mixer and the experts of each layer apart, too, and writes both down."""

    def __init__(self):
        self.seen = {}
        self.streams = {}
        """By layer: the first batch's streams before the mixer, behind it, and what the experts read of them."""

    def __getattr__(self, name):
        return getattr(library(), name)

    def meshmoe_run(self, model, workspace, begin, end):
        model, b = model._obj, workspace._obj
        layers = (LayerTable * model.layer_count).from_address(model.layers)
        shape = b.count, -(-model.hidden // 16) * 16
        if begin == 0:
            library().meshmoe_run(byref(model), byref(b), 0, 0)  # embeddings alone
        x = np.ctypeslib.as_array(cast(b.x, POINTER(c_float)), shape)
        for at in range(begin, end):
            before = x.copy()
            for mixer in (True, False):
                part = LayerTable.from_buffer_copy(layers[at])
                part.streams = None
                if mixer:
                    part.moe, part.post_norm, part.dense = -1, None, ExpertTable()
                else:
                    part.mixer = Mixer.NONE
                assert run_alone(model, b, part, at) == 2
                self.seen.setdefault((at, mixer), []).append((before[:, : model.hidden], x[:, : model.hidden].copy()))
                x[:] = before
            if layers[at].streams and at not in self.streams:
                self.streams[at] = self.mix_streams(model, b, layers[at], at, x)
            assert library().meshmoe_run(byref(model), byref(b), max(at, 1) if at else 0, at + 1) == at + 1
        self.rows = np.ctypeslib.as_array(cast(b.rows, POINTER(c_float)), (b.count * np.dtype(ROW).itemsize // 4,))
        return end

    def mix_streams(self, model, b, layer, at, x):
        """Run a layer's mixer between its streams, up to the experts, of which there are none.

        Beside n-gram embeddings the mixer adds nothing, so that they are seen alone.
        """
        part, nobody = LayerTable.from_buffer_copy(layer), (c_void_p * layer.expert_count)()
        table = StreamsTable.from_address(layer.streams)
        shape = b.count, table.count, model.hidden
        if table.ngrams:
            part.o.factor = 0
        streams = np.ctypeslib.as_array(cast(b.streams, POINTER(c_float)), shape)
        part.experts = addressof(nobody)
        before, x_before = streams.copy(), x.copy()
        assert run_alone(model, b, part, at) == -2
        found = before, streams.copy(), x[:, : model.hidden].copy()
        streams[:], x[:] = before, x_before
        return found

    def layer(self, at, *, mixer):
        """What all batches had before and behind a half of a layer."""
        before, behind = zip(*self.seen[at, mixer], strict=True)
        return np.concatenate(before), np.concatenate(behind)


def matrix(table):
    found = np.empty((table.outputs, table.inputs), np.float32)
    library().meshmoe_unpack(byref(table), 0, table.outputs, found.ctypes.data)
    return found


def unscaled(table):
    """A matrix without the factor that its outputs have."""
    table = MatrixTable.from_buffer_copy(table)
    table.factor = 1
    return matrix(table)


def vector(address, shape):
    return np.ctypeslib.as_array(cast(address, POINTER(c_float)), np.atleast_1d(shape)).copy()


def integers(address, shape):
    return np.ctypeslib.as_array(cast(address, POINTER(c_int64)), np.atleast_1d(shape)).tolist()


def weights(layer, **sizes):
    """A layer's weights by name; ``sizes`` has those of its vectors and lists."""
    found = {}
    for name, kind in LayerTable._fields_:
        value = getattr(layer, name)
        if kind is MatrixTable and value.outputs:
            found[name] = matrix(value)
        elif name in sizes and name in ("w_uk", "w_uv"):
            found[name] = [
                matrix(MatrixTable.from_address(value + i * sizeof(MatrixTable))) for i in range(sizes[name])
            ]
        elif name in sizes:
            found[name] = vector(value, sizes[name])
    return found


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    """Read a text with a tiny model of a family; returns the model and its layers' inputs and outputs."""

    def run(family, attend=reference.float_attention, **changes):
        directory = tmp_path_factory.mktemp(family)
        checkpoint = (
            make(directory, family, changes)
            if changes
            else Checkpoint.open(make_tiny_checkpoint(family, directory, seed=5))
        )
        model = load_model(checkpoint, torch.float32, "lean")
        if attend is integer_attention:  # between float32 steps, as the reference has them; the records are smaller
            model.native.table.kv_dtype = Kind.BF16
        bench, halves = Bench(model, pool_of(checkpoint, model, model.experts)), Halves()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(backend_module, "library", lambda: halves)
            patch.setattr(residents, "library", lambda: halves)
            text = bench.engine.sequence()
            for begin in range(0, TOKENS, ROWS_MAX):
                bench.read(text, TEXT[begin : begin + ROWS_MAX])
        halves.experts = bench.engine.residents
        return model.native, halves

    return run


def rope(native, layer):
    """Cosines and sines of the text."""
    found = native.positions.rotated(0, TOKENS, long=False)[2 * layer.rotary : 2 * layer.rotary + 2]
    return [
        np.stack([np.ctypeslib.as_array(cast(int(at), POINTER(c_float)), (layer.rotary_dim,)) for at in side])
        for side in found
    ]


def test_attention_and_experts(read):
    native, halves = read("qwen3_moe", hidden_size=144)  # a router score has three partial sums
    layer, table = native.layers[1], native.table
    w = weights(layer, in_norm=table.hidden, post_norm=table.hidden, q_norm=layer.head_dim, k_norm=layer.head_dim)
    x, expected = halves.layer(1, mixer=True)
    same(reference.attention(x, w, *rope(native, layer), table.norm_eps, layer.head_dim), expected)
    addresses = halves.experts.addresses[layer.moe]
    tables = [ExpertTable.from_address(int(address)) for address in addresses]
    w["experts"] = [[matrix(part) for part in (one.gate, one.up, one.down)] for one in tables]
    x, expected = halves.layer(1, mixer=False)
    same(reference.experts(x, w, table.norm_eps, layer.top_k), expected)


def test_latent_attention(read):
    native, halves = read("deepseek_v3")
    layer, table = native.layers[1], native.table
    heads = layer.heads
    sizes = {"in_norm": table.hidden, "k_norm": layer.value_dim, "w_uk": heads, "w_uv": heads}
    w = weights(layer, q_in_norm=layer.q_in.outputs, **sizes)
    x, expected = halves.layer(1, mixer=True)
    same(reference.latent_attention(x, w, *rope(native, layer), table.norm_eps, table.attention_scale), expected)


BOTH_CACHES = pytest.mark.parametrize("attend", [reference.float_attention, integer_attention])


@pytest.mark.slow
@BOTH_CACHES
def test_compressed_attention(read, attend):
    native, halves = read("deepseek_v4", attend)
    compressed = [CompressedTable.from_address(layer.compressed) for layer in native.layers]
    at, own = next((at, own) for at, own in enumerate(compressed) if own.picks)
    layer, table = native.layers[at], native.table
    d = layer.head_dim
    sizes = {"in_norm": table.hidden, "q_in_norm": layer.q_in.outputs, "k_norm": d, "sinks": layer.heads}
    w = weights(layer, w_uv=own.groups, **sizes)
    kv, gate = matrix(own.own.kv), matrix(own.own.gate)
    w["entry"] = kv, gate, vector(own.own.bias, (own.rate, len(kv))), vector(own.own.norm, d)
    before, behind = halves.seen[at, True][0]
    tokens = own.rate * (own.picks + 1) - 1  # so many see all entries
    x, expected, rotations = before[:tokens], behind[:tokens], [side[:tokens] for side in rope(native, layer)]
    found = reference.compressed_attention(
        x, w, *rotations, table.norm_eps, table.attention_scale, layer.window, own.rate, attend
    )
    same(x + found, expected)
    # The same mixer between streams.
    streams = StreamsTable.from_address(layer.streams)
    connections = [
        {"mix": matrix(one.mix), "base": vector(one.base, one.mix.outputs), "scale": vector(one.scale, 3)}
        for one in (streams.mixer_in, streams.experts_in)
    ]
    before, behind, x_of_experts = (each[:tokens] for each in halves.streams[at])
    rest = table.norm_eps, streams.floor, streams.rounds
    x, write, mix = reference.read_streams(before, connections[0], *rest)
    computed = reference.compressed_attention(
        x, w, *rotations, table.norm_eps, table.attention_scale, layer.window, own.rate, attend
    )
    found = reference.write_streams(before, computed, write, mix)
    same(found, behind)
    same(reference.read_streams(found, connections[1], *rest)[0], x_of_experts)


def gated_connection(one, wide):
    found = {"mix": unscaled(one.mix), "up": matrix(one.up), "share": unscaled(one.share)}
    return {**found, "base": vector(one.base, wide)}


@pytest.mark.slow
@BOTH_CACHES
def test_block_sparse_attention_between_gated_streams(read, attend):
    native, halves = read("qwen4_exp_text", attend)
    at = next(at for at, layer in enumerate(native.layers) if layer.blocks)
    layer, table = native.layers[at], native.table
    blocks, streams = BlocksTable.from_address(layer.blocks), StreamsTable.from_address(layer.streams)
    w = weights(layer, q_norm=layer.head_dim, k_norm=layer.head_dim)
    w |= {"index_q": matrix(blocks.q), "index_k": matrix(blocks.k)}
    w |= {f"index_{name}_norm": vector(getattr(blocks, f"{name}_norm"), blocks.k.outputs) for name in "qk"}
    before, behind, x_of_experts = halves.streams[at]
    assert len(before) > 2 * blocks.rate * blocks.picks, "most tokens do not see all blocks"
    wide = streams.count * table.hidden
    x, share = reference.read_gated_streams(before, gated_connection(streams.mixer_in, wide), table.norm_eps)
    rotations = [side[: len(x)] for side in rope(native, layer)]
    sizes = layer.head_dim, blocks.rate, blocks.picks
    computed = reference.block_sparse_attention(x, w, *rotations, table.norm_eps, *sizes, attend)
    found = reference.fma(share[..., None], computed[:, None], before)
    same(found, behind)
    x, _ = reference.read_gated_streams(found, gated_connection(streams.experts_in, wide), table.norm_eps)
    same(x, x_of_experts)


def test_ngram_embeddings(read):
    native, halves = read("qwen4_exp_text")
    tables = [StreamsTable.from_address(layer.streams) for layer in native.layers]
    at, streams = next((at, one) for at, one in enumerate(tables) if one.ngrams)
    own, wide = NgramsTable.from_address(streams.ngrams), streams.count * native.table.hidden
    shape = own.size - 1, own.names
    w = {name: vector(getattr(own, name), wide) for name in ("key_norm", "stream_norm", "taps_norm")}
    w |= {name: integers(getattr(own, name), shape) for name in ("sizes", "begins")}
    w |= {
        "key": matrix(own.key),
        "value": matrix(own.value),
        "conv_weight": vector(own.conv_weight, (own.tap_count, wide)),
    }
    w |= {"factors": integers(own.factors, own.size), "end": own.end}
    rows = w["begins"][-1][-1] + w["sizes"][-1][-1]
    parts = (NgramRowsTable * -(-rows // own.part_rows)).from_address(own.table)
    shape = own.part_rows, own.key.inputs // own.names // (own.size - 1)
    w["table"] = np.concatenate([vector(part.published.codes, shape) for part in parts])
    before, behind, _ = halves.streams[at]
    assert own.end in TEXT[: len(before) - 1], "a text ends in the middle"
    same(reference.add_ngrams(before, TEXT[: len(before)], w, native.table.norm_eps), behind)


@pytest.mark.slow
def test_gated_delta(read):
    native, halves = read("qwen3_next", linear_key_head_dim=40)  # some parts of a sum are longer than others
    at = next(at for at, layer in enumerate(native.layers) if layer.mixer == Mixer.RECURRENT)
    layer, table = native.layers[at], native.table
    values = layer.heads * layer.value_dim
    channels = 2 * layer.kv_heads * layer.head_dim + values
    heads = {"decay_rate": layer.heads, "dt_bias": layer.heads, "mixed_norm": values}
    w = weights(layer, in_norm=table.hidden, conv_weight=(layer.tap_count, channels), **heads)
    x, expected = halves.layer(at, mixer=True)
    same(reference.gated_delta(x, w, table.norm_eps, layer.heads, layer.kv_heads), expected)


def test_quantised_weights():
    random = np.random.default_rng(1)
    packed = gguf.quants.quantize(random.normal(size=(40, 96)).astype(np.float32), gguf.GGMLQuantizationType.Q8_0)
    blocks = packed.reshape(40, 3, 34)
    x = random.normal(size=(5, 96)).astype(np.float32)
    found = pack(StoredMatrix(Scheme.Q8_0, 40, 96, torch.from_numpy(packed)))(torch.from_numpy(x)).numpy()
    scales = blocks[..., :2].copy().view(np.float16)[..., 0].astype(np.float32)
    same(np.ascontiguousarray(found), reference.linear_q8_0(x, blocks[..., 2:].view(np.int8), scales))
