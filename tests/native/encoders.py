"""Small encoders with random weights, which between them use every option of the layers."""

from contextlib import closing
from functools import partial

import torch

from meshmoe.native.encoder.description import (
    EncoderBatch,
    EncoderDescription,
    EncoderLayer,
    Linear,
    NormWeights,
    Ungated,
)
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.encoder.stack import EncoderStack
from meshmoe.native.library import Activation, Kind, Norm, ThreadPool
from meshmoe.native.matrix import pack, plain_matrix


def _describe(
    dtype,
    *,
    rounded=None,
    hidden=48,
    heads=2,
    head_dim=24,
    kv_heads=2,
    width=72,
    gated=False,
    gemma=False,
    clamps=False,
    reaches=(None, None),
    **settings,
):
    generator = torch.Generator().manual_seed(0)
    random = partial(torch.randn, generator=generator)
    has_biases = settings["norm"] == Norm.LAYER

    def linear(outputs, inputs=hidden):
        weights = (2 * random(outputs, inputs) / inputs**0.5).to(dtype)
        matrix = pack(plain_matrix(weights), 2 * random(outputs) if has_biases else None, rounded)
        return (
            Linear(matrix, tuple((torch.tensor([-2, 2, -3, 3]) + random(4) / 4).tolist())) if clamps else Linear(matrix)
        )

    def factors(size=hidden):
        return 1 + random(size) / 4

    def norm():
        return NormWeights(factors(), random(hidden) if has_biases else None)

    layers = [
        EncoderLayer(
            attention_norm=norm(),
            q=linear(heads * head_dim),
            k=linear(kv_heads * head_dim),
            v=linear(kv_heads * head_dim),
            o=linear(hidden, heads * head_dim),
            mlp_norm=norm(),
            gate=linear(width) if gated else None,
            up=linear(width),
            down=linear(hidden, width),
            q_norm=factors(head_dim) if gated else None,
            k_norm=factors(head_dim) if gated else None,
            attention_out_norm=factors() if gemma else None,
            mlp_out_norm=factors() if gemma else None,
            reach=reach,
            rotary=int(reach is not None),
        )
        for reach in reaches
    ]
    final_norm = None if clamps else norm()
    return EncoderDescription(layers=layers, head_dim=head_dim, scale=0.3, eps=1e-6, final_norm=final_norm, **settings)


_BERT = {"activation": Ungated.ERF_GELU, "norm": Norm.LAYER, "rotates": False, "norms_in_place": True}
_GEMMA = {"activation": Activation.GELU, "norm": Norm.RMS, "gated": True, "gemma": True, "kv_heads": 1}
_QWEN = {"activation": Activation.SILU, "norm": Norm.RMS, "gated": True, "kv_heads": 1, "bidirectional": False}

ENCODERS = {
    "BERT in float32": partial(_describe, torch.float32, **_BERT),
    "BERT in 8 bits": partial(_describe, torch.float32, rounded=Kind.Q8_0, **_BERT),
    "Qwen's vision": partial(_describe, torch.float16, head_dim=72, activation=Ungated.GELU, norm=Norm.LAYER),
    "Gemma with clamps and a window": partial(
        _describe, torch.bfloat16, clamps=True, values_normed=True, reaches=(20, None), **_GEMMA
    ),
    "causal in 4 bits": partial(_describe, torch.float32, rounded=Kind.Q4_0, **_QWEN),
}

_QWEN_VISION = {"activation": Ungated.GELU, "norm": Norm.LAYER, "heads": 16, "kv_heads": 16}
_GEMMA_VISION = _GEMMA | {"heads": 16, "kv_heads": 16, "values_normed": True}
_NOMIC = {"activation": Activation.SILU, "norm": Norm.LAYER, "gated": True, "norms_in_place": True}

PUBLISHED_ENCODERS = {
    "Qwen3.5-4B": partial(_describe, torch.bfloat16, hidden=1024, head_dim=64, width=4096, **_QWEN_VISION),
    "Qwen3.8": partial(_describe, torch.bfloat16, hidden=1152, head_dim=72, width=4304, **_QWEN_VISION),
    "Gemma 4": partial(_describe, torch.bfloat16, hidden=1152, head_dim=72, width=4304, **_GEMMA_VISION),
    "MiniLM": partial(_describe, torch.float32, hidden=384, heads=12, kv_heads=12, head_dim=32, width=1536, **_BERT),
    "Nomic": partial(_describe, torch.float16, hidden=768, heads=12, kv_heads=12, head_dim=64, width=3072, **_NOMIC),
    "Qwen3-Embedding": partial(
        ENCODERS["causal in 4 bits"], rounded=Kind.Q8_0, hidden=1024, heads=16, kv_heads=8, head_dim=128, width=3072
    ),
    "EmbeddingGemma": partial(
        _describe, torch.bfloat16, hidden=768, heads=3, head_dim=256, width=1152, reaches=(256, None), **_GEMMA
    ),
}
"""Two layers at the widths of published models."""


def sequence_of(description, length, seed=0):
    """Return the hidden states and the two RoPE tables of a sequence, which depend only on its length and seed."""
    generator = torch.Generator().manual_seed(1000 * seed + length)
    tables = torch.rand(2, length, 2, description.head_dim, generator=generator)
    return torch.randn(length, description.layers[0].q.matrix.inputs, generator=generator), *tables


def batch_of(description, lengths):
    x, *tables = (torch.cat(parts) for parts in zip(*(sequence_of(description, one) for one in lengths), strict=True))
    return EncoderBatch(x, lengths, tables[: 1 + any(layer.rotary for layer in description.layers)])


def encode(stack: EncoderStack, description, lengths, threads=1, check=lambda: None):
    batch = batch_of(description, lengths)
    with ThreadPool(threads) as pool:
        stack.run(batch, pool, check)
    return batch.x


class GivenGpu:
    """A `GpuSource` with one GPU, whose other models always give the same answer."""

    def __init__(self, device, loan=Loan.SPARE):
        self.device = device
        self.loan = loan

    def open(self):
        return [self.device]

    def borrow(self, _device, _size_bytes):
        return self.loan


def check_gpu(description, gpu, batches):
    """Assert that a GPU computes these batches of lengths, with the CPU's bits."""
    with (
        closing(EncoderStack(description)) as on_cpu,
        closing(EncoderStack(description, GivenGpu(gpu))) as on_gpu,
    ):
        for lengths in batches:
            assert torch.equal(encode(on_gpu, description, lengths), encode(on_cpu, description, lengths, threads=2))
            assert on_gpu.gpu_name == gpu.name
