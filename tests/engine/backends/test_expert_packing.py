"""Experts give the same bytes whether they are read and packed alone or in batches, and with or without torch."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_packing import pack_experts
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.experts import load_expert_matrices, matrices_in_unit
from meshmoe.model.formats.tensors import aligned_buffer
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.native import packed_cache, packed_files
from meshmoe.native.matrix import GGUF_BLOCKS, StoredMatrix, pack, restore
from meshmoe.native.packed_files import PackedFiles
from meshmoe.native.packed_format import REORDERED, MappedFile, Original, arrays_of
from tests.model.store.stores import small_gguf


def packed(matrices):
    return {name: bytes(arrays_of(matrix)["panels"]) for name, matrix in matrices.items()}


@pytest.mark.parametrize(
    "weights, compact", [("Q4_0", False), ("Q4_K_M", False), ("IQ2_XXS", False), ("IQ2_XXS", True)]
)
def test_packing_straight_from_a_unit_gives_the_same_matrices(tmp_path, weights, compact):
    source = Checkpoint.open(small_gguf(tmp_path / "m.gguf", weights, layers=1))
    assert matrices_in_unit(source.architecture, source.layers[0]).keys() == {"gate", "up", "down"}
    experts = [ExpertId(0, index) for index in (1, 2, 5)]
    for expert, found in zip(experts, pack_experts(source, torch.float32, None, experts, compact=compact), strict=True):
        expected = Expert.of(load_expert_matrices(source, expert), compact=compact).matrices
        assert packed(found) == packed(expected)
        x = torch.randn(2, 256)
        assert all(torch.equal(found[name](x), matrix(x)) for name, matrix in expected.items())


@pytest.mark.parametrize("kind", ["gguf", "qwen3_moe", "gpt_oss", "llama"])
def test_any_experts_can_be_read_together(tiny, tmp_path, kind):
    source = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0") if kind == "gguf" else tiny(kind))
    source.manifest()

    @given(st.lists(st.integers(0, source.layers[1].n_experts - 1), min_size=1, max_size=6))
    def check(indices):
        experts = [ExpertId(1, index) for index in indices]
        assert source.read_experts(experts, aligned_buffer) == b"".join(map(source.read_expert_unit, experts))

    check()


@pytest.mark.parametrize("scheme", sorted(REORDERED))
def test_any_bytes_of_a_reordered_scheme_can_be_restored(scheme):
    weights, block_bytes = GGUF_BLOCKS[scheme]
    shape = 256, 512 // weights * block_bytes
    noise = torch.randint(256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    repeated = torch.arange(256, dtype=torch.uint8)[:, None].expand(shape).contiguous()
    for codes in (noise, repeated):
        assert restore(pack(StoredMatrix(scheme, 256, 512, codes)), scheme).tobytes() == codes.numpy().tobytes()


def test_a_known_original_is_the_one_that_a_search_finds(tmp_path):
    source = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_K_M", layers=1))
    layer = source.layers[0]
    (matrices,) = pack_experts(source, torch.float32, None, [ExpertId(0, 3)])
    bounds = [*(piece.offset_bytes for piece in layer.pieces), layer.expert_bytes]
    searched = Original.of("v", source.read_expert_unit(ExpertId(0, 3)), bounds, matrices)
    assert Original.known("v", matrices_in_unit(source.architecture, layer)) == searched


def test_many_small_experts_share_files_and_can_be_paged(tmp_path, monkeypatch):
    monkeypatch.setattr(packed_files, "_EXPERTS_BYTES_MIN", 1 << 20)
    monkeypatch.setattr(packed_cache, "_FREE_BYTES_MIN", 0)
    source = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1, experts=24))
    model = load_model(source, files=partial(PackedFiles, tmp_path / "packed", "m", "0" * 40))
    assert open_expert_store(source, model.files).can_page(model.expert_bytes, is_rounded=False)
    expected = {one: packed(model.load_expert(source, one, in_ram=True).matrices) for one in model.experts}
    loaded = {one: model.load_expert(source, one) for one in model.experts[::2]}
    assert all(packed(weights.matrices) == expected[one] for one, weights in loaded.items())
    assert [path.name for path in model.files.expert_files()] == ["000-000-18", "000-018-18"]

    damaged = MappedFile.of(loaded[ExpertId(0, 20)].up)
    with damaged.path.open("ab") as file:
        file.write(b"damage")
    for expert in model.experts[18:][::-1]:
        weights = model.load_expert(source, expert)
        assert MappedFile.of(weights.up) not in (None, damaged)
        assert packed(weights.matrices) == expected[expert]
