"""Integer attention has the bits of its plain version wherever a prompt is cut, and stays close to exact attention."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from meshmoe.engine.backends.native.weights import cache_bytes
from meshmoe.native.key_factors import key_factors
from meshmoe.native.library import (
    Kind,
    LayerTable,
    MatrixTable,
    Mixer,
    QkNorm,
    ThreadPool,
)
from tests.native.attention_cases import SHAPES, TOKENS, Attention
from tests.native.bits import same


@pytest.mark.parametrize("kv_dtype", [Kind.BF16, Kind.Q8_0], ids=["16 bits", "q8_0"])
@pytest.mark.parametrize(
    ("shape", "kind"),
    [(shape, "normal") for shape in SHAPES if shape != "largest"]
    + [("odd sizes", "outliers"), ("latent", "outliers"), ("largest", "bounds"), ("latent", "bounds")],
)
def test_the_library_has_the_bits_of_the_plain_version(shape, kind, kv_dtype):
    attention = Attention(**SHAPES[shape], kv_dtype=kv_dtype)
    inputs = attention.inputs(kind)
    same(attention.native(*inputs)[0], attention.plain(*inputs))


def same_with_threads(attention, count):
    cuts = (125, 1, 2, 1, 1, 101, 17, 39, 1)
    inputs = attention.inputs()
    with ThreadPool(7) as threads:
        threads.use(count)
        same(attention.native(*inputs, cuts, threads=threads.address)[0], attention.native(*inputs, cuts)[0])


@pytest.mark.parametrize(("count", "kv_dtype"), [(2, Kind.BF16), (7, Kind.Q8_0), (3, Kind.F32)])
@pytest.mark.parametrize("shape", [shape for shape in SHAPES if shape != "largest"])
def test_bits_do_not_depend_on_how_threads_divide_attention(shape, count, kv_dtype):
    same_with_threads(Attention(**SHAPES[shape], kv_dtype=kv_dtype), count)


def test_tiles_of_unequal_sizes_are_divided():
    same_with_threads(Attention(16, 16, heads=50, sinks=np.arange(50, dtype=np.float32)), 3)


def test_a_tile_continues_in_the_next_wave():
    """The batch of 39 rows has 14 chunks in five tiles, and the scratch memory of two threads holds 10."""
    same_with_threads(Attention(16, 400, heads=6), 2)


@pytest.mark.parametrize("kv_dtype", [Kind.BF16, Kind.Q8_0], ids=["16 bits", "q8_0"])
def test_a_full_page_depends_only_on_its_tokens(kv_dtype):
    attention = Attention(**SHAPES["odd sizes"], kv_dtype=kv_dtype)
    inputs = attention.inputs()
    np.testing.assert_array_equal(attention.native(*inputs)[1], attention.native(*inputs, [TOKENS], unwritten=0)[1])


@pytest.mark.parametrize("factor", [2.0**30, 2.0**-30], ids=["query", "key"])
def test_a_number_that_overflows_is_not_hidden(factor):
    attention = Attention(16, 16, factors=np.full((1, 16), factor, np.float32))
    q, k, v = attention.inputs()
    (q if factor > 1 else k)[-1, :, 3] = 1e15  # the layer's norm passes it, and the factor makes its square overflow
    found = attention.native(q, k, v)[0]
    assert np.isfinite(found[:-1]).all()
    assert np.isnan(found[-1]).all()


@pytest.mark.parametrize("bias", [0, 400])
def test_it_is_as_close_to_exact_attention_as_a_bfloat16_cache(bias):
    attention = Attention(128, 128)
    q, k, v = attention.inputs()
    biases = np.zeros(128, np.float32)
    biases[5] = bias
    k += biases
    layer = LayerTable(heads=2, kv_heads=1, head_dim=128, k=MatrixTable(bias=biases.ctypes.data))
    attention.factors = key_factors(layer, QkNorm.NONE)
    exact = attention.exact(q, k, v)
    bfloat16 = attention.exact(q, *(torch.from_numpy(one).bfloat16().float().numpy() for one in (k, v)))
    assert np.linalg.norm(attention.native(q, k, v)[0] - exact) < np.linalg.norm(bfloat16 - exact)


def test_key_factors_are_shared_by_a_rope_pair_and_need_an_imbalance():
    keys, queries = np.float32([300, 1, 1, 1, 40, 0.01]), np.float32([1, 1, 1, -20, 40, 0.01])
    layer = LayerTable(heads=1, kv_heads=1, head_dim=6, rotary_dim=4)
    assert key_factors(layer, QkNorm.NONE) is None
    layer.k_norm, layer.q_norm = keys.ctypes.data, queries.ctypes.data
    assert key_factors(layer, QkNorm.HEAD).tolist() == [[16, 0.25, 16, 0.25, 1, 1]]


@pytest.mark.parametrize(("kv_dtype", "size_bytes"), [(Kind.F32, 1024), (Kind.BF16, 528), (Kind.Q8_0, 272)])
def test_the_size_of_a_key_and_value(kv_dtype, size_bytes):
    layer = LayerTable(mixer=Mixer.ATTENTION, kv_heads=1, head_dim=128, value_dim=128)
    assert cache_bytes(layer, kv_dtype) == 32 * size_bytes
