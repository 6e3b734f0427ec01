"""A model answers before it is hashed and its packed copy is written, with the same tokens as afterwards."""

import os
import shutil
import threading
import time

import pytest
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import PACKED
from meshmoe.core.system import system
from meshmoe.engine import loaded_model
from meshmoe.model import checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.model.gguf import files
from meshmoe.model.trunk import load_trunk
from meshmoe.native import packed_files
from meshmoe.native.matrix import pack, plain_matrix
from meshmoe.node.local import first_use, loading
from tests.emulated_gpu.device import EmulatedGpu
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, complete, in_trio, tokens_of
from tests.node.support import open_test_mesh

PROMPT = list(range(10, 230))


@pytest.fixture
def hashed(monkeypatch):
    """Treat a small model as a large one. Returns a list that grows whenever one is hashed."""
    monkeypatch.setattr(first_use, "_MODEL_BYTES_MIN", 0)
    monkeypatch.setattr(packed_files, "_COPY_BYTES_MIN", 0)
    map_small_experts(monkeypatch)
    monkeypatch.setattr("meshmoe.engine.kvcache.disk.LONG_BLOCKS", 2)
    calls = []
    compute = checkpoint.compute_manifest
    monkeypatch.setattr(checkpoint, "compute_manifest", lambda *given: calls.append(1) or compute(*given))
    return calls


async def start(mesh, path, **settings):
    node = await mesh.add("a", None, 1.0, no_model=True, local_models=(path,), kv_disk_bytes=1 << 30, **settings)
    return node, await client_of(node, mesh)


async def unload(client):
    await client.post("/api/generate", json={"model": "m", "keep_alive": 0})


@in_trio
async def test_the_files_follow_the_first_answer_and_give_the_same_tokens(tmp_path, hashed, monkeypatch):
    monkeypatch.setattr(first_use, "_IDLE_S", 1e6)
    monkeypatch.setattr(first_use, "_BUSY_S_MAX", 1e6)
    path = small_gguf(tmp_path / "m.gguf", "Q4_0")
    packed = tmp_path / "cache" / PACKED
    async with open_test_mesh(tmp_path) as mesh:
        node, client = await start(mesh, path)
        first = tokens_of(await complete(client, "m", prompt=PROMPT))
        assert (hashed, list(packed.iterdir()), list(tmp_path.glob("a/**/*.block"))) == ([], [], [])
        await unload(client)
        (directory,) = packed.iterdir()
        written = {file.name: file.stat().st_mtime_ns for file in directory.iterdir()}

        assert tokens_of(await complete(client, "m", prompt=PROMPT)) == first
        (model,) = node.models.table.loaded.values()
        assert model.engine.model.maps_trunk
        assert {file.name: file.stat().st_mtime_ns for file in directory.iterdir()} == written
        assert hashed == [1]
    assert Checkpoint.open(path).manifest().model_digest[:16] in directory.name


@pytest.mark.slow
@in_trio
async def test_the_first_prompt_is_saved_once_the_digest_is_known(tmp_path, hashed, monkeypatch):
    monkeypatch.setattr(first_use, "_IDLE_S", 0.2)
    path = small_gguf(tmp_path / "m.gguf", "Q4_0")
    async with open_test_mesh(tmp_path) as mesh:
        _, client = await start(mesh, path)
        first = tokens_of(await complete(client, "m", prompt=PROMPT))
        await until(lambda: len(list(tmp_path.glob("a/**/*.block"))) >= 2)
        await unload(client)
        again = await complete(client, "m", prompt=PROMPT)
        assert tokens_of(again) == first
        assert again.json()["usage"]["prompt_tokens_details"]["cached_tokens"] > 0


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
@in_trio
async def test_a_gpu_answers_first_too_and_keeps_its_experts_when_they_get_files(tmp_path, hashed, monkeypatch):
    gpu = EmulatedGpu()
    monkeypatch.setattr("meshmoe.engine.loaded_model.open_gpus", lambda _: [gpu])
    monkeypatch.setattr("meshmoe.node.measure.warm_up.IDLE_S", 1e6)
    monkeypatch.setattr(first_use, "_IDLE_S", 1e6)
    monkeypatch.setattr(first_use, "_BUSY_S_MAX", 1e6)
    works = []
    run = first_use.FirstUse.run
    monkeypatch.setattr(first_use.FirstUse, "run", lambda work: works.append(work) or run(work))
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=2)
    async with open_test_mesh(tmp_path) as mesh:
        node, client = await start(mesh, path, device="auto")
        first = tokens_of(await complete(client, "m", prompt=PROMPT[:3]))
        (model,) = node.models.table.loaded.values()
        engine = model.engine
        assert engine.backend.gpu.experts == len(engine.model.experts)
        assert (hashed, list((tmp_path / "cache" / PACKED).iterdir())) == ([], [])
        gpu.watch(engine.pool.get(engine.model.experts[0]).up.table.panels)
        before = engine.pool.weights()
        await works[0].finish()
        assert all(weights.up.mapped_range for weights in engine.pool.weights().values())
        assert tokens_of(await complete(client, "m", prompt=PROMPT[:3])) == first
        assert (engine.backend.gpu.experts, gpu.count("sent")) == (len(before), 0)


@in_trio
async def test_no_weight_is_read_twice_before_the_first_token(tmp_path, hashed, monkeypatch):
    monkeypatch.setattr(first_use, "_IDLE_S", 1e6)
    monkeypatch.setattr(first_use, "_BUSY_S_MAX", 1e6)
    path = small_gguf(tmp_path / "m.gguf", "Q4_0")
    weight_bytes = sum(spec.size_bytes for spec in Checkpoint.open(path).files.tensors.values())
    sizes = []
    read = TensorFiles.read_into
    monkeypatch.setattr(TensorFiles, "read_into", lambda *given: sizes.append(len(given[3])) or read(*given))
    async with open_test_mesh(tmp_path) as mesh:
        _, client = await start(mesh, path)
        tokens_of(await complete(client, "m", prompt=PROMPT[:3]))
        assert sum(sizes) == weight_bytes


@pytest.mark.slow
@in_trio
async def test_a_crash_or_a_damaged_byte_at_any_stage_changes_no_token(tmp_path, hashed, monkeypatch):
    """A copy of the cache from just before a file gets its name is what ``kill -9`` would leave then."""
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1)
    stages = {}
    replace = system.replace

    def stage_of(file):
        return file.parent.parent.name, file.suffix, file.name.startswith("trunk")

    def copy_and_replace(source, target):
        if tmp_path / "first" / "cache" in target.parents and stage_of(target) not in stages:
            stages[stage_of(target)] = tmp_path / str(len(stages))
            shutil.copytree(tmp_path / "first" / "cache", stages[stage_of(target)] / "cache")
        replace(source, target)

    async def answer(directory):
        async with open_test_mesh(directory) as mesh:
            _, client = await start(mesh, path)
            tokens = tokens_of(await complete(client, "m", prompt=PROMPT[:5]))
            await unload(client)
            return tokens

    with monkeypatch.context() as patch:
        patch.setattr(system, "replace", copy_and_replace)
        (tmp_path / "first").mkdir()
        expected = await answer(tmp_path / "first")
    assert {("gguf", ".json", False), (PACKED, "", False), (PACKED, "", True)} <= stages.keys()
    for directory in stages.values():
        assert await answer(directory) == expected
    for pattern in ("gguf/*/tokenizer.json", "*.msgpack", f"{PACKED}/*/trunk-*", f"{PACKED}/*/0*"):
        file = min((tmp_path / "first" / "cache").glob(pattern))
        content = bytearray(file.read_bytes())
        content[len(content) // 2] ^= 1
        file.write_bytes(content)
        assert await answer(tmp_path / "first") == expected


@in_trio
async def test_a_new_models_tokenizer_is_converted_after_its_trunk_is_packed(tmp_path, hashed, monkeypatch):
    monkeypatch.setattr("meshmoe.api.http.precheck._DELAY_S", 1e6)
    steps = []
    convert = files._write_tokenizer
    pack_trunk = loaded_model._native_model
    monkeypatch.setattr(files, "_write_tokenizer", lambda *given: steps.append("tokenizer") or convert(*given))
    monkeypatch.setattr(loaded_model, "_native_model", lambda *given: steps.append("trunk") or pack_trunk(*given))
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1)
    async with open_test_mesh(tmp_path) as mesh:
        _, client = await start(mesh, path)
        tokens_of(await complete(client, "m", prompt=PROMPT[:3]))
    assert steps == ["trunk", "tokenizer"]


@pytest.mark.parametrize("stage", ["_hash", "write"])
@in_trio
async def test_an_unload_never_waits_for_a_thread_of_low_priority(tmp_path, hashed, monkeypatch, stage):
    monkeypatch.setattr(first_use, "_IDLE_S", 0.01)
    thread = threading.local()
    monkeypatch.setattr(system, "lower_thread_priority", lambda: setattr(thread, "is_low", True))
    works = []
    run = first_use.FirstUse.run
    monkeypatch.setattr(first_use.FirstUse, "run", lambda work: works.append(work) or run(work))
    owner = first_use.FirstUse if stage == "_hash" else packed_files.DeferredFiles
    original = getattr(owner, stage)
    were_low = []

    def starved(*given):
        were_low.append(hasattr(thread, "is_low"))
        while were_low[-1]:
            works[0]._yield_to_requests()
            time.sleep(0.01)
        return original(*given)

    monkeypatch.setattr(owner, stage, starved)
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1)
    async with open_test_mesh(tmp_path) as mesh:
        _, client = await start(mesh, path)
        tokens_of(await complete(client, "m", prompt=PROMPT[:3]))
        await until(lambda: were_low)
        await unload(client)
        assert were_low == [True, False]
        assert list(tmp_path.glob(f"cache/{PACKED}/*/0*"))


@pytest.mark.parametrize("step", ["first_use_bytes", "_load_on_any_device"])
@in_trio
async def test_a_file_that_is_overwritten_during_its_first_load_gives_no_answer(tmp_path, hashed, monkeypatch, step):
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1)
    content = path.read_bytes()
    original = getattr(loading, step)

    def overwrite_after(*given):
        result = original(*given)
        path.write_bytes(content[:-4096] + bytes(4096))
        return result

    async with open_test_mesh(tmp_path) as mesh:
        _, client = await start(mesh, path)
        with monkeypatch.context() as patch:
            patch.setattr(loading, step, overwrite_after)
            refused = await complete(client, "m", prompt=PROMPT[:3])
        assert "has changed since it was opened" in refused.text
        path.write_bytes(content)
        assert tokens_of(await complete(client, "m", prompt=PROMPT[:3]))


def test_the_tokenizer_of_a_new_model_is_converted_only_when_it_is_needed(tmp_path):
    path = small_gguf(tmp_path / "m.gguf", "Q4_0")
    opened = Checkpoint.open(path, cache_dir=tmp_path / "cache", defers_tokenizer=True)
    assert not opened.recall_manifest(tmp_path / "cache")
    opened.provisional_manifest()
    load_trunk(opened)
    assert not list(tmp_path.glob("cache/**/tokenizer.json"))
    assert opened.manifest(cache_dir=tmp_path / "cache") == Checkpoint.open(path).manifest()


def test_a_file_that_changes_before_it_is_hashed_gets_no_digest(tmp_path):
    path = small_gguf(tmp_path / "m.gguf", "Q4_0")
    opened = Checkpoint.open(path, cache_dir=tmp_path / "cache")
    opened.provisional_manifest()
    os.truncate(path, path.stat().st_size + 1)
    with pytest.raises(CheckpointError, match="has changed since it was opened"):
        opened.manifest(cache_dir=tmp_path / "cache")
    assert not list(tmp_path.glob("cache/*.msgpack"))


def test_a_deferred_file_has_a_matrix_as_it_was_packed(tmp_path):
    matrix = pack(plain_matrix(torch.ones(256, 256)))
    deferred = packed_files.DeferredFiles(tmp_path, "m", "0" * 40, "float32")
    deferred.load("head", matrix.size_bytes, lambda: {"0": matrix})["0"].table.factor *= 3
    deferred.write("1" * 40, lambda: None)
    assert packed_files.PackedFiles(tmp_path, "m", "1" * 40, "float32").find("head")["0"].table.factor == 1
