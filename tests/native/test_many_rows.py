"""The matmul for many rows gives each row the bits that it has alone, where another kernel computes it."""

import math

import pytest
import torch

from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models import tiny as tiny_models
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import ThreadPool
from meshmoe.native.matrix import Scheme, StoredMatrix, pack
from tests.engine.batches import IDS, Bench
from tests.engine.support import pool_of
from tests.native.schemes import CODEBOOKS, INPUTS, SCHEMES, enlarged, numbers, small

QUANTIZED = [name for name in SCHEMES if name not in ("F32", "F16", "BF16", "FP8")]
FORMS = [*((name, False) for name in QUANTIZED), *((name, True) for name in CODEBOOKS)]


def inputs(rows, length):
    """Return random rows, and two whose codes are all 127 or all -127, so that their sums are the largest."""
    x = torch.randn(rows, length, generator=torch.Generator().manual_seed(rows))
    x[0] = 1
    x[1] = -1
    return x


def alone(packed, x):
    return torch.cat([packed(row) for row in x.split(1)])


def same_bits(found, expected):
    return torch.equal(found.view(torch.int32), expected.view(torch.int32))


@pytest.mark.parametrize(("name", "compact"), FORMS)
def test_every_number_of_rows(name, compact):
    packed = pack(enlarged(SCHEMES[name](), 72), torch.arange(72.0), compact=compact)
    x = inputs(25, packed.inputs)
    expected = alone(packed, x)
    assert expected.isfinite().all()
    for rows in range(2, len(x) + 1):
        assert same_bits(packed(x[:rows]), expected[:rows]), rows


@pytest.mark.parametrize(("name", "compact"), [("Q4_K", False), ("Q8_0", False), ("IQ2_XS", True)])
def test_several_bands_and_threads(name, compact):
    packed = pack(enlarged(SCHEMES[name](), 408), torch.arange(408.0), compact=compact)
    x = inputs(385, packed.inputs)
    expected = alone(packed, x)
    with ThreadPool(3) as threads:
        for rows in (125, 126, 127, 128, 129, 251, 256, 257, 385):
            assert same_bits(packed(x[:rows]), expected[:rows]), rows
            assert same_bits(packed(x[:rows], threads.address), expected[:rows]), rows


@pytest.mark.parametrize("code", [0, 255, None], ids=["smallest", "largest", "random"])
@pytest.mark.parametrize(("scheme", "codes_per_byte"), [(Scheme.INT4, 2), (Scheme.INT8, 1)])
def test_groups_that_cross_stretches_and_a_partial_block(scheme, codes_per_byte, code):
    codes = numbers(72, 1100 // codes_per_byte)
    if code is not None:
        codes.fill_(code)
    packed = pack(StoredMatrix(scheme, 72, 1100, codes, small(72, 12), numbers(72, 12, below=16), group=96))
    x = inputs(23, 1100)
    assert same_bits(packed(x), alone(packed, x))


def test_experts_with_several_bands(tmp_path, monkeypatch):
    config = tiny_models.tiny_config("qwen3_moe")
    config.num_experts_per_tok = config.num_experts - 1
    monkeypatch.setattr(tiny_models, "tiny_config", lambda _family: config)
    checkpoint = Checkpoint.open(tiny_models.make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5))
    model = load_model(checkpoint, torch.float32, "lean", weights="4bit")
    bench = Bench(model, pool_of(checkpoint, model, model.experts), kv_bytes=8 << 20)
    whole = bench.read(bench.engine.sequence(), IDS[:200])
    sequence = bench.engine.sequence()
    parts = [bench.read(sequence, IDS[at : at + 4]) for at in range(0, 200, 4)]
    assert same_bits(whole, torch.cat(parts))


@pytest.mark.parametrize("rows", [3, 23])
@pytest.mark.parametrize("name", ["Q4_0", "Q4_K", "Q6_K", "Q8_0"])
def test_nan_is_quantized_to_zero_and_infinity_is_not_hidden(name, rows):
    """The sums of such blocks must not overflow either, which `make sanitize-cpu` checks."""
    packed = pack(SCHEMES[name]())
    x = inputs(rows, INPUTS)
    x[0, 32:64] = 0
    expected = packed(x)
    x[0, 32:64] = math.nan
    x[0, 32:40] = -math.nan
    x[1, 32:64] = math.inf
    found = packed(x)
    assert same_bits(found[0], expected[0])
    assert not found[1].isfinite().any()
    assert same_bits(found[2:], expected[2:])
