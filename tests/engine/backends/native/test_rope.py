"""Our RoPE tables equal those of transformers' modules, without using anybody else's elementary functions."""

from __future__ import annotations

import ctypes
import hashlib
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from transformers import LlamaConfig
from transformers.models.llama.modeling_llama import LlamaRotaryEmbedding

from meshmoe.engine.backends.native import weights
from meshmoe.engine.backends.native.weights import ROTATED, RopeTables, UnsupportedModelError

TRAINED = {"original_max_position_embeddings": 4096}
FACTORS = {"short_factor": [1 + at / 64 for at in range(32)], "long_factor": [1.0 + at for at in range(32)]}
SCHEMES = [
    {"rope_type": "default"},
    {"rope_type": "linear", "factor": 3.0},
    {"rope_type": "linear", "factor": 3.0, "partial_rotary_factor": 0.334},
    {"rope_type": "proportional", "partial_rotary_factor": 0.25},
    {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, **TRAINED},
    {"rope_type": "yarn", "factor": 32.0, "truncate": False, **TRAINED},
    {"rope_type": "yarn", "factor": 32.0, "mscale": 1.0, "mscale_all_dim": 0.707, **TRAINED},
    {"rope_type": "longrope", "factor": 32.0, **FACTORS, **TRAINED},
]


def rotary(scheme):
    rope = {"rope_theta": 5e5, **scheme}
    config = LlamaConfig(hidden_size=64, num_attention_heads=1, max_position_embeddings=131_072, rope_parameters=rope)
    return config, LlamaRotaryEmbedding(config)


@pytest.mark.parametrize("scheme", SCHEMES, ids=lambda scheme: scheme["rope_type"])
@pytest.mark.parametrize("begin", [0, 8192])
def test_tables_are_those_of_transformers(scheme, begin):
    config, module = rotary(scheme)
    ours = RopeTables(config, module, torch.float32)._rotate(None, begin, long=begin > 0)
    theirs = module(torch.zeros(1), torch.arange(begin, begin + ROTATED)[None])
    # torch's pow may be off by one ulp of a frequency, which the position multiplies.
    np.testing.assert_allclose(torch.stack(ours), torch.cat(theirs), rtol=0, atol=(begin + ROTATED) * 2e-7)


def test_the_bits_are_the_same_on_every_machine():
    """A change of this digest is a change of ``ARITHMETIC``."""
    tables = [RopeTables(*rotary(scheme), torch.float32)._rotate(None, 99_840, long=True) for scheme in SCHEMES]
    found = b"".join(table.numpy().tobytes() for pair in tables for table in pair)
    assert hashlib.sha256(found).hexdigest()[:16] == "974fb4f5759a3e6b"


def test_a_module_with_other_frequencies_is_left_to_the_transformers_backend():
    config, module = rotary(SCHEMES[0])
    module.inv_freq[-1] *= 1.01
    with pytest.raises(UnsupportedModelError, match="RoPE frequencies of LlamaRotaryEmbedding"):
        RopeTables(config, module, torch.float32)


@settings(derandomize=True, deadline=None, max_examples=10)
@given(st.lists(st.integers(1, 3000), min_size=8, max_size=12), st.integers(0, 4), st.integers(0, 700))
def test_late_tables_last_while_a_step_points_to_them_and_then_take_no_memory(chunks, in_flight, image_shift):
    config, module = rotary({"rope_type": "default"})
    tables = RopeTables(config, module, torch.float32)
    sequence = SimpleNamespace(length=20_000, rope_blocks={})
    steps = []
    begin = sequence.length
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(weights, "_LASTING_ROPE_BYTES", 0)
        for count in chunks:
            position = begin - image_shift
            addresses = tables.rotated(position, position + count, long=False, user=sequence, index=begin)
            assert tuple(addresses[:, 0]) == tables.rotations(position, long=False, user=sequence, index=begin)
            steps.append((begin, position, addresses))
            begin += count
            del steps[: -in_flight - 1]
            sequence.length = steps[0][0]
            for _, first, kept in steps:
                assert (first // ROTATED, False) in tables._in_use
                _, sin = tables._rotate(None, first, long=False)
                assert ctypes.string_at(int(kept[1, 0]), sin[0].nbytes) == sin[0].numpy().tobytes()
            assert len(tables._in_use) * ROTATED <= (in_flight + 2) * max(chunks) + 1024 + 3 * ROTATED
    del sequence
    assert not tables._in_use and not tables._lasting
