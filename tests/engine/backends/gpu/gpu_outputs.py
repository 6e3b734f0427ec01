"""Compares a GPU's outputs with those of the C library, bit by bit."""

from __future__ import annotations

import random
from dataclasses import replace

import torch

from meshmoe.engine.backends.batch import Wanted
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats, SamplingParams
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import _Alone, equal_shares, fill
from meshmoe.lab.models.random_gguf import (
    GGUF_SHAPES,
    _attention,
    _experts,
    _norms,
    byte_vocabulary,
    quantized_tensors,
    write_random_gguf,
)
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import ThreadPool

DECODE = ([1], [1], [3], [1, 1], [1] * 4, [2, 1, 7], [1] * 16)
"""Passes: the rows of each text."""


def small_gguf(tmp_path, weights, hidden=256, heads=4, head_dim=64, experts=8, kinds=(), layers=1):
    """Write a model, and return its path. `kinds` has pairs of a part of a tensor's name and its type."""
    settings = {
        "attention.head_count": heads,
        "attention.head_count_kv": 1,
        "attention.key_length": head_dim,
        "attention.value_length": head_dim,
        "expert_count": experts,
        "expert_used_count": 2,
        "expert_feed_forward_length": hidden,
    }
    shape = replace(
        GGUF_SHAPES["qwen3-30b"],
        vocabulary=272,
        hidden=hidden,
        settings={**GGUF_SHAPES["qwen3-30b"].settings, **settings},
        attention=_attention(hidden, heads * head_dim, head_dim, heads * head_dim)
        | _norms(attn_q_norm=head_dim, attn_k_norm=head_dim),
        experts=_experts(experts, hidden, hidden) | _norms(attn_norm=hidden, ffn_norm=hidden),
    )
    tensors = quantized_tensors(shape.tensors(layers), layers, weights)
    for part, kind in kinds:
        tensors |= {name: replace(tensor, kind=kind) for name, tensor in tensors.items() if part in name}
    write_random_gguf(tmp_path / "small.gguf", shape.metadata(layers) | byte_vocabulary(shape.vocabulary), tensors)
    return tmp_path / "small.gguf"


def small_model(tmp_path, weights, hidden=256, heads=4, head_dim=64, experts=8, kinds=(), layers=1, **how):
    """Load the model of `small_gguf`."""
    checkpoint = Checkpoint.open(small_gguf(tmp_path, weights, hidden, heads, head_dim, experts, kinds, layers))
    model = load_model(checkpoint, **how)
    return model.native, resident_pool(model, checkpoint)


def outputs(residents, passes, kv_bytes=16 << 20):
    rng = random.Random(3)
    with ThreadPool(1) as threads:
        engine = NativeBackend(residents, None, kv_bytes, threads)
        batch, texts = engine.batch(_Alone()), [engine.sequence() for _ in range(16)]
        for counts in passes:
            rows = [
                Row(text, rng.randrange(3, 272), GenerationStats(), logits=at == count - 1)
                for text, count in zip(texts, counts, strict=False)
                for at in range(count)
            ]
            yield torch.cat([batch.forward(rows).ravel(), batch.outcome().ravel()])
        batch.close()


def different(model, pool, gpu, passes, **sizes):
    """The passes whose bits are not the processor's."""
    residents = GpuResidentExperts(model, pool, equal_shares(model, 4 << 30, gpu))
    while fill(residents):
        pass
    ours = outputs(residents, passes, **sizes)
    theirs = outputs(ResidentExperts(model, pool), passes, **sizes)
    return [counts for counts, *pair in zip(passes, ours, theirs, strict=True) if not torch.equal(*pair)]


def check_stages(family, tmp_path, gpu, dtype=torch.bfloat16):
    """A prompt passes through two stages in the wire's type, and the second returns two rows and a token."""
    checkpoint = Checkpoint.open(make_tiny_checkpoint(family, tmp_path))
    model = load_model(checkpoint, dtype)
    native = model.native
    pool = resident_pool(model, checkpoint)
    layers = len(native.layers)
    cut = next((at for at in range(1, layers) if at not in native.tied), layers)
    sampling = Sampler(SamplingParams(temperature=1.0, top_p=0.9, seed=5), ()).describe()

    def through_stages(residents):
        with ThreadPool(1) as threads:
            engine = NativeBackend(residents, None, 16 << 20, threads)
            batch = engine.batch(_Alone())
            found = []
            for begin, end, wanted in ((0, cut, Wanted()), (cut, layers, Wanted(sampling, [3, 19]))):
                sequence = engine.sequence()
                rows = [Row(sequence, 3 + at, GenerationStats(), False, bool(begin) and at == 19) for at in range(20)]
                found.append(batch.compute_layers(rows, begin, end, [one.hidden for one in found], wanted))
            batch.close()
        return found

    residents = GpuResidentExperts(native, pool, equal_shares(native, 4 << 30, gpu))
    while fill(residents):
        pass
    first, last = through_stages(residents)
    expected_first, expected_last = through_stages(ResidentExperts(native, pool))
    assert (len(first.hidden), len(last.hidden), len(last.tokens)) == (20, 2, 1)
    assert torch.equal(first.hidden, expected_first.hidden)
    assert torch.equal(last.hidden, expected_last.hidden)
    assert last.tokens == expected_last.tokens
