"""A running node notices that its files have changed, repairs them, and generates the same tokens."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import nullcontext, suppress
from functools import partial
from unittest.mock import Mock

import pytest
import trio

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store import incoming
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native import packed_cache, packed_files
from meshmoe.native.packed_format import MappedFile
from meshmoe.sharing.weights import rechecks
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.support import GREEDY, open_test_mesh, written, written_alone
from tests.sharing.weights.one_copy_support import PROMPT, until


def flip_silently(path) -> None:
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(1000)
        file.write(bytes(50_000))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.slow
@pytest.mark.parametrize("is_idle", [True, False])
def test_damage_under_running_nodes_is_repaired(tmp_path, monkeypatch, is_idle):
    monkeypatch.setattr(rechecks.FileChecks, "_is_idle", lambda _: is_idle)
    map_small_experts(monkeypatch)
    monkeypatch.setattr(rechecks, "_LOOK_S", 0.1)
    monkeypatch.setattr(rechecks, "_REST_S_MIN", 0.1)
    monkeypatch.setattr(rechecks, "_REST_S_PER_FILE", 0.0)
    model = small_gguf(tmp_path / "m.gguf", "Q4_K_M")

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 1.0, cache_dir=tmp_path / "cache-a")
            shutil.rmtree(tmp_path / "cache-a")  # with the tokenizer that b needs
            with monkeypatch.context() as patch:
                b = await mesh.add("b", None, 1.0)
                usage = shutil.disk_usage(tmp_path)._replace(free=0)
                patch.setattr(incoming, "disk_usage", lambda _: usage)
                patch.setattr(incoming, "free_disk_space", lambda *_: 0)
                await until(lambda: any("free some space" in one.text for one in a.status().slowdowns))
            experts = b.worker.model.experts
            store = b.worker.model.source
            await until(lambda: len(b.worker.custody.machine.custody) == len(experts))

            def files():
                return [MappedFile.of(one.up) for node in (a, b) for one in node.worker.pool.take(experts[-2:])]

            def is_repaired():
                is_held = all(len(node.worker.custody.machine.custody) == len(experts) for node in (a, b))
                return is_held and not set(files()) & set(damaged)

            def has_intact_trunk():
                with suppress(FileNotFoundError):  # the node deletes the damaged one in another thread
                    return store.has_unit(UnitName("trunk")) and trunk.read_bytes() == intact

            damaged = files()[2:]
            flip_silently(damaged[0].path)
            os.truncate(damaged[1].path, 100)
            trunk = store.directory / "trunk.bin"
            intact = trunk.read_bytes()
            flip_silently(trunk)
            await until(is_repaired)
            await until(has_intact_trunk)
            texts = [await written(b, PROMPT, GREEDY)]

            for expert in experts[-2:]:  # their files may have been deleted with the cache
                await a.worker.custody.intake.reload(expert)
            damaged = files()[:2]
            flip_silently(damaged[0].path)
            os.truncate(damaged[1].path, 100)
            await until(is_repaired)
            return [*texts, await written(a, PROMPT, GREEDY)]

    assert trio.run(live) == 2 * trio.run(written_alone, model, [PROMPT], [GREEDY])


@pytest.mark.slow
def test_a_node_that_is_never_idle_replaces_deleted_experts(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(rechecks, "_LOOK_S", 0.1)
    monkeypatch.setattr(rechecks.FileChecks, "_is_idle", lambda _: False)
    model = small_gguf(tmp_path / "m.gguf", "Q4_K_M")

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("a", model, 1.0)
            b = await mesh.add("b", None, 1.0)
            experts = b.worker.model.experts
            store = b.worker.model.source

            def is_complete():
                return len(b.worker.custody.machine.custody) == len(experts) and all(map(store.disk_bytes, experts))

            await until(is_complete)
            shutil.rmtree(store.directory / "experts")
            await until(is_complete)
            return [await written(b, PROMPT, GREEDY)]

    assert trio.run(live) == trio.run(written_alone, model, [PROMPT], [GREEDY])


def test_damage_to_a_shared_file_is_repaired_in_all_of_its_mappings(tmp_path, monkeypatch):
    monkeypatch.setattr(packed_files, "_EXPERTS_BYTES_MIN", 1 << 20)
    monkeypatch.setattr(packed_cache, "_FREE_BYTES_MIN", 0)
    source = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1, experts=24))
    model = load_model(source, files=partial(packed_files.PackedFiles, tmp_path / "packed", "m", "0" * 40))
    first, elsewhere, neighbor = (model.experts[index] for index in (0, 20, 1))
    pool = ExpertPool(sys.maxsize)
    for expert in (first, elsewhere, neighbor):
        pool.add(expert, model.load_expert(source, expert))

    def files():
        return [MappedFile.of(pool.get(expert).up) for expert in (first, neighbor)]

    def reload(expert):
        pool.replace(expert, model.load_expert(source, expert))

    assert len(set(files())) == 2
    flip_silently(files()[0].path)
    store = open_expert_store(source, model.files)
    checks = rechecks.FileChecks(store, pool, None, Mock(), Mock(repairing=nullcontext), reload, Mock())
    trio.run(checks._check, [first])
    assert [file.is_intact() for file in files()] == [True, True]


TRUNCATE = """
import os, sys
from pathlib import Path
from meshmoe.core.system import system
system.explain_mapping_faults("a line", 3)
mapping = system.map_file(system.open_to_read(Path(sys.argv[1])))
os.truncate(sys.argv[1], 0)
mapping[50_000]
"""


def test_a_truncated_mapping_ends_the_process_with_one_line(tmp_path):
    (tmp_path / "file").write_bytes(bytes(100_000))
    ended = subprocess.run([sys.executable, "-c", TRUNCATE, tmp_path / "file"], capture_output=True, timeout=60)
    assert (ended.returncode, ended.stderr) == (3, b"a line\n")


@pytest.mark.parametrize("reader", ["gone", "stalled"])
def test_a_truncated_mapping_ends_the_process_even_if_the_line_cannot_be_written(tmp_path, reader):
    (tmp_path / "file").write_bytes(bytes(100_000))
    read_end, write_end = os.pipe()
    with os.fdopen(read_end, "rb") as output, os.fdopen(write_end, "wb", buffering=0) as log:
        if reader == "gone":
            output.close()
        else:
            os.set_blocking(write_end, False)
            while log.write(bytes(4096)):
                pass
            os.set_blocking(write_end, True)
        ended = subprocess.run([sys.executable, "-c", TRUNCATE, tmp_path / "file"], stderr=log, timeout=60)
    assert ended.returncode == 3
