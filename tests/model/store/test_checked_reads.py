"""A source returns the bytes that the manifest describes or an error, whenever its files change."""

from __future__ import annotations

import os
import shutil
from random import Random

import pytest
import torch
from safetensors.torch import save_file

from meshmoe.core.errors import CheckpointError
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.tensors import TensorFiles, bytes_of
from meshmoe.model.store import checks
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.tokenizer import load_tokenizer
from tests.model.store.stores import fill, small_gguf


def read_everything(source, units, rng):
    """Return the results of reads of every kind, with None for each that is refused."""
    reads = [lambda key=key: bytes_of(source.read_trunk_tensor(key)) for key in source.layout.trunk]
    reads += [lambda expert=expert: source.read_expert_unit(expert) for expert in source.experts()]
    for unit in units:
        for at in range(0, source.unit_bytes(unit) + 1, step := rng.randrange(3000, 30_000)):
            reads.append(lambda unit=unit, at=at, step=step: source.read_verified(unit, at, step))
    found = {}
    for number in rng.sample(range(len(reads)), len(reads)):
        try:
            found[number] = bytes(reads[number]())
        except CheckpointError:
            found[number] = None
    return found


@pytest.mark.parametrize("kind", ["first run", "later run", "store", "restarted store", "store with a cache"])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow_after(4)
def test_a_changed_byte_is_never_returned(tiny, tmp_path, monkeypatch, kind, seed):
    monkeypatch.setattr(checks, "_BLOCK_BYTES", 5000)
    directory = shutil.copytree(tiny(), tmp_path / "model")
    source = Checkpoint.open(directory)
    manifest = source.manifest(cache_dir=tmp_path / "cache")
    right = read_everything(source, manifest.units(), Random(seed))
    assert None not in right.values()
    files = [directory / "model.safetensors"]
    if kind == "later run":
        source = Checkpoint.open(directory)
        source.manifest(cache_dir=tmp_path / "cache")
    elif kind != "first run":
        store = PartialStore(tmp_path / "store", manifest)
        fill(source, store)
        source = store if kind == "store" else PartialStore.open(store.directory)
        if kind == "store with a cache":
            store.verify_trunk(tmp_path / "cache")
            source.verify_trunk(tmp_path / "cache")
        files = [store.directory / "trunk.bin", store.directory / "experts/001-003.bin"]
    rng = Random(seed)
    for path in files:
        with path.open("r+b") as file:
            file.seek(rng.randrange(path.stat().st_size // 10, path.stat().st_size - 8))
            file.write(b"changed!")
    found = read_everything(source, manifest.units(), Random(seed))
    assert None in found.values()
    assert all(found[number] in (right[number], None) for number in right)


def test_a_restart_checks_its_reads_without_computing_digests(tiny, tmp_path, monkeypatch):
    Checkpoint.open(tiny()).manifest(cache_dir=tmp_path)
    source = Checkpoint.open(tiny())
    weights = [unit for unit in source.manifest(cache_dir=tmp_path).units() if unit.kind != "file"]
    source.read_trunk_tensor(source.layout.trunk[0])  # this verifies the small files
    monkeypatch.delattr(checks, "new_digest")
    assert None not in read_everything(source, weights, Random(0)).values()


@pytest.fixture
def verified_store(tiny, tmp_path):
    """Return the directory of a store whose trunk's checksums are cached in ``tmp_path``."""
    source = Checkpoint.open(tiny())
    store = PartialStore(tmp_path / "store", source.manifest())
    fill(source, store)
    store.verify_trunk(tmp_path)
    return store.directory


def test_a_store_that_is_opened_again_computes_no_digest_of_its_trunk(verified_store, tmp_path, monkeypatch):
    store = PartialStore.open(verified_store)
    monkeypatch.delattr(checks, "new_digest")
    store.verify_trunk(tmp_path)
    assert store.read_trunk_tensor(store.layout.trunk[0], mapped=True).numel()


@pytest.mark.parametrize("offset", [0, 4321, -8])
def test_cached_checksums_hide_no_damage_of_a_stored_trunk(verified_store, tmp_path, offset):
    with (verified_store / "trunk.bin").open("r+b") as file:
        file.seek(offset, os.SEEK_END if offset < 0 else os.SEEK_SET)
        file.write(b"changed!")
    with pytest.raises(CheckpointError, match="was damaged"):
        PartialStore.open(verified_store).verify_trunk(tmp_path)


def test_wrong_cached_checksums_delete_no_stored_trunk(verified_store, tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "_BLOCK_BYTES", 7000)
    store = PartialStore.open(verified_store)
    store.verify_trunk(tmp_path)
    assert not store.missing()


def test_wrong_cached_checksums_refuse_nothing(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "_BLOCK_BYTES", 5000)
    Checkpoint.open(tiny()).manifest(cache_dir=tmp_path)
    monkeypatch.setattr(checks, "_BLOCK_BYTES", 7000)
    source = Checkpoint.open(tiny())
    assert None not in read_everything(source, source.manifest(cache_dir=tmp_path).units(), Random(0)).values()


def test_a_mapped_table_is_verified_in_spite_of_cached_checksums(tiny, tmp_path):
    directory = shutil.copytree(tiny(), tmp_path / "model")
    Checkpoint.open(directory).manifest(cache_dir=tmp_path)
    source = Checkpoint.open(directory)
    source.manifest(cache_dir=tmp_path)
    key = source.layout.trunk[0]
    with source.files.places[key].path.open("r+b") as file:
        file.seek(source.files.places[key].begin)
        file.write(b"changed!")
    with pytest.raises(CheckpointError, match="the trunk differs"):
        source.read_trunk_tensor(key, mapped=True)


def test_a_mapped_table_needs_no_digest_while_the_cached_checksums_match(tiny, tmp_path, monkeypatch):
    Checkpoint.open(tiny()).manifest(cache_dir=tmp_path)
    source = Checkpoint.open(tiny())
    source.manifest(cache_dir=tmp_path)
    hashed = []
    new_hash = checks.UnitChecks.new_hash
    monkeypatch.setattr(checks.UnitChecks, "new_hash", lambda *given: hashed.append(given[1].kind) or new_hash(*given))
    source.read_trunk_tensor(source.layout.trunk[0], mapped=True)
    assert "trunk" not in hashed


def test_a_gguf_model_does_not_depend_on_its_cache(tmp_path):
    source = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_K_M"), cache_dir=tmp_path / "cache")
    manifest = source.manifest(cache_dir=tmp_path / "cache")
    shutil.rmtree(tmp_path / "cache")
    store = PartialStore(tmp_path / "store", manifest)
    fill(source, store, [])
    assert store.missing() == []
    shutil.rmtree(tmp_path / "cache")
    assert load_tokenizer(source.directory)


def test_a_large_tensor_is_read_in_parts_on_several_threads(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.model.formats.tensors._PART_BYTES", 1000)
    tensor = torch.arange(3333, dtype=torch.int32)
    save_file({"large": tensor}, tmp_path / "model.safetensors")
    files = TensorFiles(tmp_path)
    assert torch.equal(files.read("large"), tensor)
    os.truncate(tmp_path / "model.safetensors", 5000)
    with pytest.raises(CheckpointError, match="has shrunk"):
        files.read("large")
