"""A store keeps each expert once, in packed form, and still has its published bytes whatever interrupts it."""

from __future__ import annotations

import errno
import shutil
import tarfile
from functools import partial
from pathlib import Path

import pytest
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId
from meshmoe.core.system import system
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store import packed_experts
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native import packed_format
from meshmoe.native.packed_files import PackedFiles
from meshmoe.native.packed_format import MappedFile, map_matrices, origin_of, read_original
from tests.model.store.stores import as_format_2, fill, map_small_experts, rewrite_index, small_gguf
from tests.variants import slow_except

EXPERT = ExpertId(1, 3)
UNIT = UnitName.of_expert(EXPERT)


class Stored:
    """A store with one expert of a checkpoint, as published."""

    def __init__(self, path: Path, directory: Path, **options) -> None:
        self.checkpoint = Checkpoint.open(path)
        self.directory = directory / "store"
        self.cache = directory / "cache"
        fill(self.checkpoint, PartialStore(self.directory, self.checkpoint.manifest()), [UNIT])
        self.model = load_model(self.checkpoint, files=partial(PackedFiles, self.cache, "m", "0" * 40), **options)
        self.published = bytes(self.checkpoint.read_expert_unit(EXPERT))

    def files(self) -> list[str]:
        return sorted(path.name for path in (*self.directory.glob("experts/*"), *self.cache.glob("*/*")))

    def load(self, **options):
        """Load the expert as after a restart, and check it."""
        store = PartialStore.open(self.directory)
        expert = self.model.load_expert(store, EXPERT, **options)
        expected = load_model(self.checkpoint, weights="4bit" if self.model.rounded else "published")
        for name, matrix in expected.load_expert(self.checkpoint, EXPERT).matrices.items():
            x = torch.randn(2, matrix.inputs)
            assert torch.equal(expert.matrices[name](x), matrix(x))
        assert bytes(store.read_expert_unit(EXPERT)) == self.published
        pieces = (store.read_unit(UNIT, at, 7001) for at in range(0, len(self.published) + 9000, 7001))
        assert b"".join(pieces) == self.published
        return expert


@pytest.fixture(autouse=True)
def _mapped(monkeypatch):
    map_small_experts(monkeypatch)


@pytest.fixture
def stored(tmp_path):
    return Stored(small_gguf(tmp_path / "m.gguf", "Q4_K_M"), tmp_path)


def test_the_packed_file_replaces_the_published_one(stored):
    expert = stored.load()
    assert stored.files() == ["001-003.packed"]
    assert PartialStore.open(stored.directory).disk_bytes(EXPERT) < 1.01 * expert.size_bytes
    before = (stored.directory / "experts/001-003.packed").stat()
    stored.load()
    assert (stored.directory / "experts/001-003.packed").stat().st_ino == before.st_ino


@pytest.mark.parametrize("family", slow_except(["qwen3_moe", "mixtral", "granitemoe"], "qwen3_moe"))
def test_safetensors_are_stored_once(tiny, tmp_path, family):
    stored = Stored(tiny(family), tmp_path)
    stored.load()
    assert stored.files() == ["001-003.packed"]


@pytest.mark.parametrize(("family", "options"), [("gpt_oss", {}), ("qwen3_moe", {"weights": "4bit"})])
def test_an_expert_that_cannot_be_restored_stays_as_published(tiny, tmp_path, family, options):
    stored = Stored(tiny(family), tmp_path, **options)
    stored.load()
    assert stored.files() == ["001-003", "001-003.bin"]


def test_an_expert_changes_between_its_two_forms(tmp_path):
    stored = Stored(small_gguf(tmp_path / "m.gguf", "IQ1_M"), tmp_path)
    sizes = [stored.load(compact=compact).size_bytes for compact in (False, True, False)]
    assert sizes[0] == sizes[2] > 2 * sizes[1] == 2 * len(stored.published)
    assert stored.files() == ["001-003.packed"]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("step", ["sync", "replace", "sync_directory"])
def test_a_node_that_is_killed_halfway_loses_nothing(stored, tmp_path, monkeypatch, step):
    def killed(*_):
        shutil.copytree(stored.directory, tmp_path / "at the kill")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(type(system), step, killed)
        with pytest.raises(KeyboardInterrupt):
            stored.load()
    stored.directory = tmp_path / "at the kill"
    assert len(stored.files()) == 2
    stored.load()
    assert stored.files() == ["001-003.packed"]


@pytest.mark.parametrize("is_foreseen", [True, False])
def test_a_full_disk_leaves_the_expert_as_it_is(stored, monkeypatch, is_foreseen):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    if is_foreseen:
        usage = shutil.disk_usage(stored.directory)._replace(free=1000)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    else:
        monkeypatch.setattr(packed_experts, "write_matrices", full)
    stored.load()
    assert [path.name for path in stored.directory.glob("experts/*")] == ["001-003.bin"]


@pytest.mark.parametrize("at", [1000, -60, -20])
def test_a_damaged_expert_is_deleted_to_be_fetched_again(stored, at):
    stored.load()
    path = stored.directory / "experts/001-003.packed"
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)
    store = PartialStore.open(stored.directory)
    with pytest.raises(CheckpointError, match="was damaged and is deleted"):
        stored.model.load_expert(store, EXPERT)
    assert (store.has_expert(EXPERT), stored.files()) == (False, [])


def test_the_files_of_store_format_2_can_be_restored(tmp_path):
    """The archive has a matrix of every scheme, and the bytes that they were packed from. It must never change."""
    with tarfile.open(Path(__file__).parent / "store_format_2.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    published = (tmp_path / "all.bin").read_bytes()
    assert len(map_matrices(tmp_path / "all.packed")) > 30
    assert bytes(read_original(tmp_path / "all.packed", 0, len(published))) == published


def test_a_file_of_format_2_is_verified_once_and_kept(stored):
    stored.load()
    path = stored.directory / "experts/001-003.packed"
    as_format_2(path)
    stored.load()
    assert stored.files() == ["001-003.packed"]
    assert origin_of(path) == stored.checkpoint.manifest().expert_digest(EXPERT)


def test_a_file_of_format_2_is_used_where_it_lies_if_the_disk_is_full(stored, monkeypatch):
    stored.load()
    as_format_2(stored.directory / "experts/001-003.packed")
    usage = shutil.disk_usage(stored.directory)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert MappedFile.of(stored.load().up).path.name == "001-003.packed"


def another_expert(stored, path):
    other = ExpertId(1, 4)
    store = PartialStore.open(stored.directory)
    fill(stored.checkpoint, store, [UnitName.of_expert(other)])
    stored.model.load_expert(store, other)
    path.with_stem("001-004").replace(path)


HARMS = {
    "another expert": (another_expert, "has other weights"),
    "another expert in format 2": (lambda stored, path: (another_expert(stored, path), as_format_2(path)), "has other"),
    "a later layout": (lambda _, path: rewrite_index(path, lambda old: [old[0], "float32-99", *old[2:]]), "upgrade"),
    "a later index": (lambda _, path: rewrite_index(path, lambda old: {"version": 3}), "upgrade this node"),
}


@pytest.mark.slow
@pytest.mark.parametrize("harm", HARMS)
def test_an_intact_file_that_cannot_be_used_is_kept_until_a_peer_replaces_it(stored, harm):
    stored.load()
    path = stored.directory / "experts/001-003.packed"
    change, words = HARMS[harm]
    change(stored, path)
    before = path.read_bytes()
    for use in (partial(stored.model.load_expert, expert=EXPERT), lambda store: store.read_verified(UNIT, 7000, 10)):
        store = PartialStore.open(stored.directory)
        with pytest.raises(CheckpointError, match=f"001-003.packed .*{words}.*is kept"):
            use(store)
        assert (store.has_expert(EXPERT), list(store.set_aside()), path.read_bytes()) == (False, [UNIT], before)
    fill(stored.checkpoint, store, [UNIT])
    stored.load()
    assert stored.files() == ["001-003.packed"]


def test_an_expert_comes_back_after_a_passing_read_error(stored, monkeypatch):
    def failing(*_):
        raise OSError(errno.EIO, "Input/output error")

    stored.load()
    store = PartialStore.open(stored.directory)
    with monkeypatch.context() as patch:
        patch.setattr(packed_format, "_read", failing)
        with pytest.raises(CheckpointError, match="Input/output error: check the disk; the file is kept"):
            stored.model.load_expert(store, EXPERT)
    assert not store.has_expert(EXPERT)
    store.verify(UNIT)
    assert (store.has_expert(EXPERT), store.set_aside()) == (True, {})


@pytest.mark.parametrize("suffix", [".bin", ".packed"])
def test_an_expert_survives_damage_to_one_of_two_files(stored, suffix):
    stored.load()
    (stored.directory / UNIT.path).write_bytes(stored.published)
    path = (stored.directory / UNIT.path).with_suffix(suffix)
    path.write_bytes(bytes(path.stat().st_size))
    assert PartialStore.open(stored.directory).read_verified(UNIT, 0, 1 << 30) == stored.published
    stored.load()
    assert stored.files() == ["001-003.packed"]


def test_experts_share_one_sync(stored, monkeypatch):
    store = PartialStore.open(stored.directory)
    store.syncs_in_batches = True
    units = [UnitName("expert", "", 0, index) for index in range(8)]
    batches = []
    monkeypatch.setattr(system, "sync", lambda _: pytest.fail("a file was synced by itself"))
    monkeypatch.setattr(system, "sync_directory", lambda _: None)
    monkeypatch.setattr(system, "sync_files", batches.append)
    for unit in units:
        store.put_experts(0, {unit.index: stored.checkpoint.read_unit(unit, 0, 1 << 30)})
        stored.model.load_expert(store, unit.expert_id)
    assert not any(map(store.is_safe, units))
    store.sync()
    assert all(map(store.is_safe, units))
    (batch,) = batches
    assert {f"000-{unit.index:03}.packed" for unit in units} <= {path.name for path in batch}
