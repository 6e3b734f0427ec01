"""Weights of every published scheme: packing changes no number, and products have the bits of a row alone."""

from __future__ import annotations

from hashlib import sha256, shake_128

import gguf
import numpy as np
import pytest
import torch

from meshmoe.native.library import Kind, ThreadPool
from meshmoe.native.matrix import (
    GGUF_BLOCKS,
    Scheme,
    StoredMatrix,
    dequantize,
    pack,
    packed_bytes,
    packed_kind,
    plain_matrix,
    restore,
    schemes_of,
)
from tests.native.schemes import (
    CODEBOOKS,
    INPUTS,
    OUTPUTS,
    RNG,
    SCHEMES,
    WEIGHTS,
    gguf_quantized,
)


@pytest.fixture(params=SCHEMES)
def published(request: pytest.FixtureRequest) -> StoredMatrix:
    return SCHEMES[request.param]()


def test_no_number_changes(published: StoredMatrix) -> None:
    packed, expected = pack(published), dequantize(published)
    # A scale times a code less a zero is rounded once, here or there.
    np.testing.assert_allclose(packed.unpack(), expected, rtol=2e-7, atol=2e-7)
    assert packed.size_bytes == packed_bytes(packed_kind(published.scheme), OUTPUTS, INPUTS, published.group or INPUTS)


@pytest.mark.parametrize(
    ("scheme", "digest"),
    [(Scheme.Q1_0, "5dcb30c3731de388"), (Scheme.Q2_0, "3b9950311d37a0cf"), (Scheme.GGUF_NVFP4, "3cb5869b05b53b1f")],
)
def test_the_newest_formats_have_the_values_that_llama_cpp_reads(scheme: Scheme, digest: str) -> None:
    """The digests are of the output of ggml's ``dequantize_row_*`` (llama.cpp f5e6915c2) for the same bytes."""
    block, block_bytes = GGUF_BLOCKS[scheme]
    noise = shake_128(scheme.removeprefix("GGUF_").encode()).digest(20 * 640 // block * block_bytes)
    raw = np.frombuffer(noise, np.uint8).reshape(-1, block_bytes).copy()
    if scheme is Scheme.GGUF_NVFP4:
        raw[raw == 0xFF] = 0x7F
    else:
        raw[:, 1] &= 0xBF  # finite scales
    stored = StoredMatrix(scheme, 20, 640, torch.from_numpy(raw).reshape(20, -1))
    for weights in (dequantize(stored), pack(stored).unpack()):
        assert sha256((weights + 0).tobytes()).hexdigest()[:16] == digest  # adding 0 turns -0 into 0


def test_products_have_a_rows_own_bits(published: StoredMatrix) -> None:
    packed = pack(published, bias=torch.arange(OUTPUTS).float())
    x = torch.from_numpy(RNG.standard_normal((70, INPUTS)).astype(np.float32))
    expected = x.double() @ torch.from_numpy(dequantize(published)).double().T + torch.arange(OUTPUTS)
    found = packed(x)
    # Few-bit codes are multiplied with inputs of 8 bits and a scale for each 32.
    plain = published.scheme in (Scheme.F32, Scheme.F16, Scheme.BF16)
    assert float((found - expected).norm() / expected.norm()) < (1e-5 if plain else 0.01)
    for rows in (1, 3, 8, 17):
        assert torch.equal(torch.cat([packed(part) for part in x.split(rows)]), found)
    with ThreadPool(3) as threads:
        assert torch.equal(packed(x, threads.address), found)


@pytest.mark.parametrize(("kind", "name"), [(Kind.Q8_0, "Q8_0"), (Kind.Q4_0, "Q4_0")])
def test_rounding_plain_weights_loses_no_more_than_ggufs_own(kind: Kind, name: str) -> None:
    ours = pack(plain_matrix(WEIGHTS), rounded=kind).unpack()
    weights, type_ = WEIGHTS.numpy(), gguf.GGMLQuantizationType[name]
    theirs = gguf.quants.dequantize(gguf.quants.quantize(weights, type_), type_)
    assert ((ours - weights) ** 2).mean() <= 1.001 * ((theirs - weights) ** 2).mean()


def test_packing_can_be_undone(published):
    if published.scheme is Scheme.TQ1_0:  # random bytes would include some that no quantizer writes
        published = gguf_quantized("TQ1_0")
    packed = pack(published)
    assert published.scheme in schemes_of(packed)
    assert restore(packed, published.scheme).tobytes() == published.codes.view(torch.uint8).numpy().tobytes()


@pytest.mark.parametrize("name", CODEBOOKS)
def test_a_compact_matrix_has_the_size_of_its_file_and_the_same_bits(name):
    published = SCHEMES[name]()
    compact = pack(published, compact=True)
    assert compact.size_bytes == published.size_bytes // OUTPUTS * 48 < pack(published).size_bytes
    assert restore(compact, published.scheme).tobytes() == published.codes.numpy().tobytes()
    for rows in (1, 11):
        x = torch.from_numpy(RNG.standard_normal((rows, INPUTS)).astype(np.float32))
        assert torch.equal(compact(x), pack(published)(x))


@pytest.mark.slow_after(12)
@pytest.mark.parametrize(("rounded", "compact"), [(None, False), (None, True), (Kind.Q4_0, False)])
def test_several_threads_pack_the_same_bytes(published, rounded, compact, monkeypatch):
    monkeypatch.setattr("meshmoe.native.matrix._THREAD_BYTES_MIN", 1)
    size_bytes = packed_bytes(
        packed_kind(published.scheme, rounded), OUTPUTS, INPUTS, published.group or INPUTS, compact=compact
    )
    rooms = torch.zeros(3, size_bytes, dtype=torch.uint8)
    for threads, room in zip((1, 2, 5), rooms, strict=True):
        pack(published, None, rounded, room, compact=compact, threads=threads)
    assert rooms[0].any()
    assert (rooms == rooms[0]).all()
