"""Packed weights in files: the same as in memory, made once, and made anew when they are not what was written."""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from ctypes import string_at
from hashlib import blake2b
from pathlib import Path

import pytest
import torch

from meshmoe.native import packed_files
from meshmoe.native.library import Kind
from meshmoe.native.matrix import LAYOUT, Matrix, Scheme, StoredMatrix, pack, plain_matrix
from meshmoe.native.packed_files import PackedFiles, free_disk_space, packed_models
from meshmoe.native.packed_format import write_matrices

SIZE = 1 << 20
X = torch.randn(2, 512, generator=torch.Generator().manual_seed(1))


def make() -> dict[str, Matrix]:
    chance = torch.Generator().manual_seed(0)
    plain = plain_matrix(torch.randn(40, 512, generator=chance))
    codes = torch.randint(0, 256, (40, 256), dtype=torch.uint8, generator=chance)
    scales, order = torch.rand(40, 4, generator=chance), torch.randperm(512, generator=chance).to(torch.int32)
    shuffled = StoredMatrix(Scheme.INT4, 40, 512, codes, scales, group=128, perm=order)
    return {"gate": pack(plain, torch.randn(40, generator=chance), Kind.Q4_0), "up": pack(shuffled)}


def products(matrices):
    return torch.cat([matrix(X) for matrix in matrices.values()])


@pytest.fixture
def place(tmp_path):
    return PackedFiles(tmp_path, "Org/Some model", "0123456789abcdef" * 2, "published")


def refuse():
    raise AssertionError("made again")


def test_what_is_mapped_is_what_was_packed(place, tmp_path):
    expected = products(make())
    assert torch.equal(products(place.load("a", SIZE, make)), expected)
    found = place.load("a", SIZE, refuse)
    assert torch.equal(products(found), expected)
    (kept,) = packed_models(tmp_path)
    assert kept.path.name == f"Org-Some-model-0123456789abcdef-published-{LAYOUT}"
    assert sorted(file.name for file in kept.path.iterdir()) == ["a"]


def test_matrices_that_move_to_files_are_found_by_their_content(place, tmp_path, monkeypatch):
    monkeypatch.setattr(packed_files, "SIZE_BYTES_MIN", 0)
    plain = plain_matrix(torch.randn(40, 512))
    variants = [(plain, None), (plain, torch.ones(40)), (plain.rows(torch.arange(40).flip(0)), None)]
    for stored, bias in 2 * variants:
        assert torch.equal(place.move([pack(stored, bias)])[0](X), pack(stored, bias)(X))
    assert len(list(tmp_path.glob("*/trunk-*"))) == len(variants)
    assert torch.equal(products(dict(enumerate(place.move([*make().values()])))), products(make()))


@pytest.mark.parametrize("harm", ["shortened", "changed", "emptied"])
def test_a_damaged_file_is_made_anew(place, tmp_path, harm, caplog):
    place.load("a", SIZE, make)
    (file,) = tmp_path.glob("*/a")
    content = bytearray(file.read_bytes())
    content[1000] ^= 1
    before = file.stat()
    file.write_bytes(content[: {"shortened": len(content) // 2, "changed": len(content), "emptied": 0}[harm]])
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    made = []
    found = place.load("a", SIZE, lambda: made.append(1) or make())
    assert made
    assert f"{file} is damaged" in caplog.text
    assert torch.equal(products(found), products(make()))
    place.load("a", SIZE, refuse)


def test_several_at_once_make_it_once(tmp_path):
    made, found = [], []

    def slowly():
        made.append(1)
        time.sleep(0.02)
        return make()

    def one():
        place = PackedFiles(tmp_path, "m", "d" * 40, "8bit")
        found.append(products(place.load("a", SIZE, slowly)))

    threads = [threading.Thread(target=one) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(made) == 1
    assert all(torch.equal(one, found[0]) for one in found)


def test_a_directory_is_shared_only_while_another_node_has_it_open_and_stays_locked(tmp_path):
    first = PackedFiles(tmp_path, "m", "d" * 40, "8bit")
    assert not first.is_shared()
    second = PackedFiles(tmp_path, "m", "d" * 40, "8bit")
    assert [first.is_shared(), second.is_shared(), first.is_shared()] == [True, True, True]
    del second
    assert not first.is_shared()
    assert not packed_models(tmp_path)[0].remove()


def test_where_the_disk_is_short_others_go_and_then_nothing_is_kept(tmp_path, monkeypatch):
    old = PackedFiles(tmp_path, "old", "0" * 40, "published")
    old.load("a", SIZE, make)
    place = PackedFiles(tmp_path, "new", "1" * 40, "published")
    free = [0]
    usage = type(shutil.disk_usage(tmp_path))
    monkeypatch.setattr(packed_files.shutil, "disk_usage", lambda _: usage(1 << 40, 0, free[0]))
    place.load("a", SIZE, make)
    assert len(packed_models(tmp_path)) == 2, "one that is in use stays"
    del old
    place = PackedFiles(tmp_path, "new", "1" * 40, "published")
    place.load("a", SIZE, make)
    assert [model.path.name[:3] for model in packed_models(tmp_path)] == ["new"]
    assert not list(tmp_path.glob("new*/*"))


def test_a_download_may_take_the_disk_space_of_packed_files(tmp_path, monkeypatch):
    for number in range(3):
        (tmp_path / "packed" / f"Q{number}-0-published-{LAYOUT}").mkdir(parents=True)
        os.utime(tmp_path / "packed" / f"Q{number}-0-published-{LAYOUT}", (number, number))
    usage = type(shutil.disk_usage(tmp_path))
    count = lambda _: usage(100, 0, 100 - 10 * len(packed_models(tmp_path / "packed")))  # noqa: E731
    monkeypatch.setattr(packed_files.shutil, "disk_usage", count)
    assert free_disk_space(tmp_path, 70, tmp_path / "packed") == 70
    assert free_disk_space(tmp_path, 75, tmp_path / "packed") == 80
    assert not (tmp_path / "packed" / f"Q0-0-published-{LAYOUT}").exists(), "the longest unused goes first"
    assert free_disk_space(tmp_path, 200, tmp_path / "packed") == 100


def test_a_full_disk_is_no_error(place, tmp_path, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(packed_files, "write_matrices", full)
    assert torch.equal(products(place.load("a", SIZE, make)), products(make()))
    assert not list(tmp_path.glob("*/*"))


def test_what_nobody_uses_any_more_goes(tmp_path):
    for name in ("Q-0-published-0", f"Q-1-published-{LAYOUT}", f"Q-2-published-{LAYOUT}"):
        (tmp_path / name).mkdir()
    os.utime(tmp_path / f"Q-1-published-{LAYOUT}", (0, 0))
    PackedFiles(tmp_path, "Q", "3" * 40, "published")
    assert [path.name[:3] for path in sorted(tmp_path.iterdir())] == ["Q-2", "Q-3"]


def test_layout():
    """Files outlive the library. If this fails, the order of packed weights has changed: raise `LAYOUT`, then this."""
    state = blake2b(digest_size=8)
    plain = plain_matrix(torch.arange(20 * 256).view(20, 256).to(torch.bfloat16))
    for matrix in (pack(plain), pack(plain, None, Kind.Q8_0)):
        state.update(string_at(matrix.table.panels, matrix.size_bytes))
    for scheme, row_bytes in ROWS.items():
        codes = torch.arange(20 * row_bytes).mul(7).to(torch.uint8).view(20, row_bytes)
        scales = None
        if scheme in (Scheme.MXFP4, Scheme.NVFP4):
            scales = torch.full((20, 256 // (32 if scheme is Scheme.MXFP4 else 16)), 60, dtype=torch.uint8)
        elif scheme in (Scheme.FP8, Scheme.INT4, Scheme.INT8):
            scales = torch.ones(20, 2)
        matrix = pack(StoredMatrix(scheme, 20, 256, codes, scales, group=128 if scales is not None else 0))
        state.update(string_at(matrix.table.panels, matrix.size_bytes))
    assert (LAYOUT, state.hexdigest()) == (2, "8f35e1b125589ccb")


ROWS = {
    Scheme.Q4_0: 144, Scheme.Q4_1: 160, Scheme.Q5_0: 176, Scheme.Q5_1: 192, Scheme.Q8_0: 272, Scheme.Q4_K: 144,
    Scheme.Q5_K: 176, Scheme.Q6_K: 210, Scheme.GGUF_MXFP4: 136, Scheme.MXFP4: 128, Scheme.NVFP4: 128,
    Scheme.FP8: 256, Scheme.INT4: 128, Scheme.INT8: 256,
}  # fmt: skip


def test_a_file_under_another_name_is_made_anew(place, tmp_path):
    place.load("a", SIZE, make)
    place.load("b", SIZE, lambda: {"up": make()["up"]})
    (file,) = tmp_path.glob("*/b")
    file.replace(file.with_name("a"))
    assert torch.equal(products(place.load("a", SIZE, make)), products(make()))


def test_a_deleted_cache_comes_back(place, tmp_path):
    for directory in tmp_path.iterdir():
        shutil.rmtree(directory)
    place.load("a", SIZE, make)
    assert torch.equal(products(place.load("a", SIZE, refuse)), products(make()))


def test_the_trunk_is_verified_ahead_and_only_its_damaged_files_are_made_anew(place, tmp_path):
    for name in ("trunk-whole", "trunk-damaged", "trunk-unused"):
        place.load(name, SIZE, make)
    (damaged,) = tmp_path.rglob("trunk-damaged")
    with damaged.open("r+b") as file:
        file.write(b"damage")
    place._loaded.clear()
    place.map_trunk_ahead()
    assert torch.equal(products(place.load("trunk-whole", SIZE, refuse)), products(make()))
    assert torch.equal(products(place.load("trunk-damaged", SIZE, make)), products(make()))
    place.remove_unused_trunk()
    assert sorted(path.name for path in tmp_path.rglob("trunk-*")) == ["trunk-damaged", "trunk-whole"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts a thread's writes, and needs them large")
def test_an_expert_is_written_at_once_so_that_it_can_be_cached_in_a_huge_page(tmp_path):
    def writes():
        return int(Path("/proc/thread-self/io").read_text().partition("syscw:")[2].split()[0])

    matrices = {name: pack(plain_matrix(torch.zeros(768, 2048)), None, Kind.Q4_0) for name in ("gate", "up", "down")}
    with (tmp_path / "expert").open("wb") as file:
        before = writes()
        write_matrices(file.fileno(), matrices)
        assert writes() == before + 1
