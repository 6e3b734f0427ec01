"""A trunk that is mapped from files has the same bits, and takes RAM only for the layers that are computed."""

from __future__ import annotations

import gc
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch
import trio

from meshmoe.core.errors import CapacityError
from meshmoe.core.system import Memory, system
from meshmoe.engine.backends.native import weights
from meshmoe.engine.backends.native.drafters.assistant import Assistant
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.native.trunk import layer_use
from meshmoe.engine.engine import open_engine
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.gpu.measure import outputs
from meshmoe.lab.models.tiny import TINY_FAMILIES
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp_files import open_mtp_files
from meshmoe.native import packed_files
from meshmoe.native.packed_files import PackedFiles
from meshmoe.native.packed_format import MappedFile
from tests.engine.batches import IDS, Bench
from tests.engine.support import complete, pool_of
from tests.lab.models.random_checkpoint import BenchShape, make_bench_checkpoint
from tests.model.mtp_layers import make_assistant
from tests.model.store.stores import map_small_experts, small_gguf
from tests.variants import slow_except

needs_linux = pytest.mark.skipif(system.name != "Linux", reason="resident memory is read from /proc")


@pytest.fixture
def load_mapped(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    return partial(load_model, files=partial(PackedFiles, tmp_path / "packed", "model", "0" * 40), map_trunk=True)


def resident_parts(native):
    """Return the layers that have pages in this process's memory. The number after the last stands for the head."""
    resident = {Path(one.path) for one in psutil.Process().memory_maps() if one.rss}
    groups = enumerate(native._weights.groups)
    return [at for at, group in groups if any(MappedFile.of(matrix).path in resident for matrix in group)]


def have_equal_bits(checkpoint, one, other):
    pool = pool_of(checkpoint, one, one.experts)
    found = (outputs(ResidentExperts(model.native, pool), IDS, 1) for model in (one, other))
    return all(map(torch.equal, *found))


@pytest.mark.parametrize("family", slow_except(sorted(FAMILIES.keys() & TINY_FAMILIES), "gemma4_text"))
def test_float_weights_have_the_same_bits(family, tiny, load_mapped):
    checkpoint = Checkpoint.open(tiny(family))
    plain = load_model(checkpoint, torch.bfloat16)
    mapped = load_mapped(checkpoint, torch.bfloat16)
    assert mapped.maps_trunk
    assert len(mapped.native._weights._quantized) > len(mapped.native.layers), "float matrices are read on demand"
    assert mapped.trunk_ram_bytes == 0
    assert not plain.maps_trunk
    assert plain.trunk_ram_bytes >= plain.native.token_trunk_bytes / max(plain.native.visits)
    assert mapped.native.token_trunk_bytes == plain.native.token_trunk_bytes
    assert have_equal_bits(checkpoint, plain, mapped)


def test_a_restart_packs_and_writes_nothing(tmp_path, load_mapped, monkeypatch):
    checkpoint = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_K_M"))
    plain = load_model(checkpoint)
    load_mapped(checkpoint)
    monkeypatch.setattr(packed_files, "pack", pytest.fail)
    monkeypatch.setattr(packed_files, "write_matrices", pytest.fail)
    assert have_equal_bits(checkpoint, plain, load_mapped(checkpoint))


def opened(path):
    """Open a checkpoint as a node does, which gives it a digest."""
    checkpoint = Checkpoint.open(path)
    checkpoint.manifest()
    return checkpoint


@pytest.mark.parametrize("family", slow_except(sorted(FAMILIES.keys() & TINY_FAMILIES), "qwen3_next"))
def test_files_that_are_found_by_name_have_the_same_bits(family, tiny, load_mapped):
    checkpoint = opened(tiny(family))
    load_mapped(checkpoint, torch.bfloat16)
    assert have_equal_bits(checkpoint, load_model(checkpoint, torch.bfloat16), load_mapped(checkpoint, torch.bfloat16))


def test_a_restart_reads_only_the_matrices_whose_files_are_damaged(tmp_path, load_mapped, monkeypatch):
    checkpoint = opened(small_gguf(tmp_path / "m.gguf", "Q4_K_M"))
    plain = load_model(checkpoint)
    matrices = load_mapped(checkpoint).native._weights._quantized
    read = []
    look_up = type(matrices).__getitem__
    monkeypatch.setattr(type(matrices), "__getitem__", lambda self, name: read.append(name) or look_up(self, name))

    def read_by_restart():
        read.clear()
        assert have_equal_bits(checkpoint, plain, load_mapped(checkpoint))
        gc.collect()
        return set(read) & set(matrices)

    assert not read_by_restart()
    layer = load_mapped(checkpoint).native._weights.groups[0]
    first, second, third = (MappedFile.of(matrix).path for matrix in layer[:3])
    del layer
    gc.collect()
    first.write_bytes(b"\xff" * 64 + first.read_bytes()[64:])
    second.write_bytes(third.read_bytes())
    assert len(read_by_restart()) == 2
    assert not read_by_restart()


@pytest.mark.parametrize("change", ["weights", "dtype", "code"])
def test_no_file_is_found_for_other_matrices(change, tmp_path, tiny, load_mapped, monkeypatch):
    def paths(model):
        return {file.path for file in model.native.mapped_files}

    before = paths(load_mapped(opened(tiny()), torch.float32))
    if change == "code":
        monkeypatch.setattr("meshmoe.model.trunk._reader_version", lambda: "corrected")
    checkpoint = opened(tiny(dtype=torch.bfloat16) if change == "weights" else tiny())
    dtype = torch.bfloat16 if change == "dtype" else torch.float32
    model = load_mapped(checkpoint, dtype)
    assert have_equal_bits(checkpoint, load_model(checkpoint, dtype), model)
    assert len(paths(model) - before) > len(model.native.layers)


@pytest.mark.parametrize(("free_trunks", "is_mapped"), [(4, False), (6, True)])
def test_a_large_trunk_is_mapped_if_the_disk_can_spare_it(free_trunks, is_mapped, tmp_path, load_mapped, monkeypatch):
    checkpoint = opened(small_gguf(tmp_path / "m.gguf", "Q4_K_M"))
    monkeypatch.setattr(packed_files, "_COPY_BYTES_MIN", checkpoint.trunk_bytes)
    free_bytes = free_trunks * checkpoint.trunk_bytes

    def disk_usage(_):
        used_bytes = sum(path.stat().st_size for path in tmp_path.glob("packed/*/*"))
        return SimpleNamespace(total=0, free=free_bytes - used_bytes)

    monkeypatch.setattr(packed_files.shutil, "disk_usage", disk_usage)
    for _ in range(2):  # the copy itself must not change the answer
        assert load_mapped(checkpoint, map_trunk=False).maps_trunk == is_mapped


def test_files_of_other_options_are_deleted_once_no_node_uses_them(tmp_path, tiny, load_mapped):
    checkpoint = Checkpoint.open(tiny(dtype=torch.bfloat16))

    def paths(model):
        return {file.path for file in model.native.mapped_files}

    first = load_mapped(checkpoint, torch.bfloat16)
    second = load_mapped(checkpoint, torch.float32)
    assert set(tmp_path.glob("packed/*/trunk-*")) == paths(first) | paths(second) != paths(second)
    del first, second
    gc.collect()
    assert paths(load_mapped(checkpoint, torch.float32)) == set(tmp_path.glob("packed/*/trunk-*"))
    gc.collect()
    load_mapped(checkpoint, map_trunk=False)
    assert not any(tmp_path.glob("packed/*/trunk-*"))


@pytest.mark.slow
@needs_linux
def test_only_the_layers_that_are_computed_stay_in_memory(tmp_path, load_mapped, monkeypatch):
    monkeypatch.setattr(layer_use, "UNUSED_PASSES", 40)
    checkpoint = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_K_M", layers=4))
    model = load_mapped(checkpoint)
    native = model.native
    pool = pool_of(checkpoint, model, model.experts)
    bench = Bench(model, pool)
    residents = bench.engine.residents
    assert resident_parts(native) == []

    def compute(begin, end, passes):
        sequence = bench.engine.sequence()
        for token in IDS[:passes]:
            hidden = torch.ones(1, native.hidden, dtype=native.dtype)
            bench.batch.compute_layers(bench.rows(sequence, [token], logits=False), begin, end, [hidden])

    compute(2, 4, 1)
    assert resident_parts(native) == [2, 3], "neither the head nor the embeddings"
    with bench.engine.measuring():
        compute(1, 3, 1)
        assert resident_parts(native) == [1, 2, 3]
    assert resident_parts(native) == [2, 3]
    expected = bench.read(bench.engine.sequence(), IDS[:3]).clone()
    compute(1, 3, 30)
    assert resident_parts(native) == [0, 1, 2, 3, 4]
    compute(1, 3, 70)
    assert resident_parts(native) == [1, 2, 4]
    assert torch.equal(bench.read(bench.engine.sequence(), IDS[:3]), expected)

    for expert in model.experts:
        if expert.layer == 3 or expert.index:
            pool.evict(expert)
    residents.refresh()
    assert resident_parts(native) == [0, 1, 2, 4]
    assert residents.mapped_trunk_bytes == sum(native.layer_bytes[:3])


@needs_linux
def test_an_assistant_takes_no_memory_before_it_drafts(tmp_path, tiny, load_mapped):
    checkpoint = Checkpoint.open(tiny("gemma4_text"))
    make_assistant(checkpoint.config, tmp_path / "assistant")
    model = load_mapped(checkpoint)
    assistant = Assistant(open_mtp_files(tmp_path / "assistant", checkpoint), model.native, model.files)
    mapped = [one for one in psutil.Process().memory_maps() if str(tmp_path / "packed") in one.path]
    assert MappedFile.of(assistant.pre) is not None
    assert len(mapped) > len(model.native.mapped_files)
    assert not any(one.rss for one in mapped)


def test_a_model_that_falls_back_to_the_transformers_backend_keeps_its_trunk_in_ram(tiny, load_mapped, monkeypatch):
    monkeypatch.setattr("meshmoe.engine.backends.native.model.activation_of", lambda _: None)
    checkpoint = Checkpoint.open(tiny())

    async def generate(model):
        async with open_engine(model, pool_of(checkpoint, model, model.experts)) as engine:
            return (await complete(engine, tuple(IDS[:5]), max_tokens=3, ignore_eos=True, logprobs=0)).logprobs

    model = load_mapped(checkpoint)
    assert not model.maps_trunk
    assert trio.run(generate, model) == trio.run(generate, load_model(checkpoint))


def test_a_trunk_larger_than_ram_is_refused_only_if_the_disk_is_full(tmp_path, load_mapped, monkeypatch):
    checkpoint = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_K_M"))
    size_bytes = checkpoint.trunk_bytes // 2
    monkeypatch.setattr(weights, "memory", lambda: Memory(size_bytes, size_bytes))
    with monkeypatch.context() as patch:
        patch.setattr(packed_files, "free_disk_space", lambda *_: 0)
        with pytest.raises(CapacityError, match=r"memory for the model's trunk.*free disk space"):
            load_mapped(checkpoint)
    assert load_mapped(checkpoint).maps_trunk


@pytest.mark.slow
@needs_linux
def test_loading_takes_far_less_memory_than_the_trunk(tmp_path):
    shape = BenchShape(hidden=1024, layers=32, heads=16, kv_heads=8, experts=2, top_k=2, expert_width=128, vocab=4096)
    directory = make_bench_checkpoint(tmp_path / "model", shape)
    probe = [sys.executable, "-m", "tests.engine.backends.native.trunk_probe", directory, tmp_path / "packed"]
    done = subprocess.run(probe, capture_output=True, text=True, cwd=Path(__file__).parents[4], timeout=600)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) < Checkpoint.open(directory).trunk_bytes / 4
