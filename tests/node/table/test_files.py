"""A model's files are never touched on the event loop, and are released when it closes, with no garbage collection."""

import base64
import gc
import io
import os
import shutil
import sys
import threading
from contextlib import asynccontextmanager, contextmanager

import psutil
import pytest
from PIL import Image

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.system import system
from meshmoe.engine.encoder_gpus import EncoderGpus
from meshmoe.mesh.custody.events import Intake
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.packed_format import MappedFile
from meshmoe.transport.messages import UnitRequest
from tests.emulated_gpu.device import EmulatedGpu
from tests.encoders.embedding_files.embedding_models import make_model
from tests.encoders.vision.mmproj_support import SMOLVLM
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.serving.drafters import with_drafter
from tests.node.support import open_test_mesh
from tests.vision_models import seeing

pytestmark = [pytest.mark.slow, pytest.mark.skipif(system.name != "Linux", reason="open files are read from /proc")]


@pytest.fixture(autouse=True)
def _no_collections(monkeypatch):
    monkeypatch.setattr(gc, "collect", lambda *_: 0)
    monkeypatch.setattr(gc, "unfreeze", lambda: None)
    monkeypatch.setattr(gc, "freeze", lambda: None)
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(autouse=True)
def _small_weights_are_mapped(monkeypatch):
    monkeypatch.setattr("meshmoe.native.packed_files.SIZE_BYTES_MIN", 1)


def held(*directories):
    """Return the files and directories below some directories that this process has open, locked or mapped."""
    links = (os.path.realpath(entry.path) for entry in os.scandir("/proc/self/fd"))
    paths = {*links, *(mapping.path for mapping in psutil.Process().memory_maps())}
    return sorted(path for path in paths if path.startswith(tuple(map(str, directories))))


@in_trio
async def test_a_local_model_holds_nothing_once_it_is_unloaded(tiny, tmp_path):
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    places = tmp_path / "models", tmp_path / "cache"
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models", packed_copy="on")
        client = await client_of(node, mesh)
        for _ in range(2):
            tokens_of(await complete(client, "small"))
            assert held(tmp_path / "models")
            await client.post("/api/generate", json={"model": "small", "keep_alive": 0})
            await until(lambda: not node.models.table.machine.entries)
            assert held(*places) == []


@pytest.fixture
def gpu(monkeypatch):
    """An emulated GPU, which ``--device cuda`` opens."""
    if shutil.which("g++") is None:
        pytest.skip("emulated GPUs need g++")
    device = EmulatedGpu()
    monkeypatch.setattr("meshmoe.engine.loaded_model._open_gpus", lambda _: [device])
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    return device


@asynccontextmanager
async def until_unloaded(tmp_path, path, is_shared, **options):
    """Yield the client of a node with one model. Afterwards unload that, and check that it holds no file."""
    places = path, tmp_path / "cache", options.get("draft_model", path)
    own = {"shared_keep_alive_s": 3600.0} if is_shared else {"no_model": True, "local_models": (path,)}
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", path if is_shared else None, 1.0, packed_copy="on", **own, **options)
        client = await client_of(node, mesh)
        yield client
        assert held(*places)
        await client.post("/api/generate", json={"model": path.name, "keep_alive": 0})
        await until(lambda: node.phase == "asleep" if is_shared else not node.models.table.machine.entries)
        await until(lambda: not held(*places))  # Another thread may be reading a file for a moment.


async def ask_about_an_image(client, name):
    file = io.BytesIO()
    Image.new("RGB", (64, 64), "skyblue").save(file, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
    messages = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]
    answer = await client.post("/v1/chat/completions", json={"model": name, "messages": messages, "max_tokens": 1})
    assert answer.status_code == 200, answer.text


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("kind", ["mtp", "assistant", "model"])
@in_trio
async def test_a_drafter_holds_nothing_once_its_model_is_unloaded(tiny, tmp_path, monkeypatch, kind, is_shared):
    monkeypatch.setattr("meshmoe.loading.trunk._must_map_trunk", lambda *_: True)
    path, options = with_drafter(kind, tiny, tmp_path / "made")
    async with until_unloaded(tmp_path, path, is_shared, **options) as client:
        tokens_of(await complete(client, path.name))


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("has_mmproj", [False, True])
@in_trio
async def test_a_vision_encoder_holds_nothing_once_its_model_is_unloaded(tmp_path, has_mmproj, is_shared):
    path = tmp_path / "made"
    if has_mmproj:
        shutil.copytree(SMOLVLM.parent, path)
    else:
        seeing(path)
    async with until_unloaded(tmp_path, path, is_shared) as client:
        await ask_about_an_image(client, path.name)


@pytest.mark.parametrize("is_shared", [False, True])
@in_trio
async def test_a_model_frees_its_vram_and_that_of_its_mtp_layer(tiny, tmp_path, gpu, is_shared):
    path, _ = with_drafter("mtp", tiny, tmp_path / "made")
    async with until_unloaded(tmp_path, path, is_shared, device="cuda", kv_cache_bytes=16 << 20) as client:
        tokens_of(await complete(client, path.name, max_tokens=2))
        assert gpu.count("bytes")
    assert (gpu.count("bytes"), gpu.count("registered")) == (0, 0)


@in_trio
async def test_a_vision_encoder_frees_its_vram(tmp_path, gpu, monkeypatch):
    monkeypatch.setattr("meshmoe.node.engine_plan.encoder_gpus", lambda _: EncoderGpus("cuda"))
    monkeypatch.setattr("meshmoe.native.encoder.stack._IDLE_S", 3600.0)
    path = tmp_path / "made"
    seeing(path, "qwen3_vl_moe")
    async with until_unloaded(tmp_path, path, False, device="cpu") as client:
        await ask_about_an_image(client, path.name)
        assert gpu.count("bytes")
    assert gpu.count("bytes") == 0


@in_trio
async def test_an_embedder_holds_nothing_once_it_is_unloaded(tmp_path):
    install(make_model(tmp_path / "made", "bert"), tmp_path / "models", "Org/Vectors")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models")
        client = await client_of(node, mesh)
        answer = await client.post("/api/embed", json={"model": "vectors", "input": "a", "keep_alive": 0})
        assert answer.status_code == 200
        await until(lambda: not node.models.table.machine.entries)
        assert held(tmp_path / "models") == []


@in_trio
async def test_a_shared_model_holds_no_weights_while_it_sleeps_and_nothing_after_its_turn(tiny, tmp_path):
    day = shutil.copytree(tiny(), tmp_path / "day")
    night = shutil.copytree(tiny(seed=1), tmp_path / "night")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", day, 0.6, shared_keep_alive_s=3600.0, packed_copy="on")
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        client = await client_of(b, mesh)
        tokens_of(await complete(client, "day"))
        await until(b.worker.pool.experts)
        store = b.model_source.source.directory
        assert held(tmp_path / "cache") and held(store / "experts")
        assert held(day)
        stray = b.worker.model.load_expert(b.model_source.source, next(iter(b.worker.pool.experts())))
        assert MappedFile.of(stray.up), "like an expert that is loading, or that has just been evicted"
        await client.post("/api/generate", json={"model": "day", "keep_alive": 0})
        await until(lambda: a.phase == b.phase == "asleep")
        assert held(day, tmp_path / "cache", store / "experts") == []

        await a.shared.commands.use(night)
        tokens_of(await complete(client, "night"))
        assert (await client.post("/api/show", json={"model": "day"})).status_code == 200
        await until(lambda: not a.switcher.ledger.loading and not b.switcher.ledger.loading)
        assert held(day, store) == []
    assert held(night, tmp_path / "cache", tmp_path / "b" / "models") == []


@in_trio
async def test_a_transfer_ends_when_its_model_falls_asleep(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 0.6, shared_keep_alive_s=3600.0)
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        client = await client_of(b, mesh)
        store = b.model_source.store
        await until(lambda: not b.worker.custody.intake.is_busy)
        expert = next(expert for expert in store.experts() if not store.has_expert(expert))
        a.network.messenger._handlers[UnitRequest] = lambda *_: None
        b.worker.custody.intake.start(Intake(ExpertSet.of([expert]), "a"))
        await until(lambda: UnitName.of_expert(expert) in b.network.unit_client.transfers)
        await client.post("/api/generate", json={"model": a.shared.model_name, "keep_alive": 0})
        await until(lambda: a.phase == b.phase == "asleep")
        assert held(store.directory / "experts") == []
        assert not b.network.unit_client.transfers


@contextmanager
def touched_on_the_loop(monkeypatch, directory):
    """Yield a set that gets the callers which open, list or stat a path below a directory on this thread."""
    callers = set()
    loop = threading.current_thread()
    is_watching = True

    def note(path):
        is_path = isinstance(path, str | os.PathLike)
        is_path = is_path and not str(path).endswith(".sock")  # A Unix socket is always on a local file system.
        if is_watching and threading.current_thread() is loop and is_path and str(path).startswith(str(directory)):
            frame = sys._getframe()
            names = []
            while (frame := frame.f_back) is not None and len(names) < 3:
                if frame.f_globals["__name__"].startswith("meshmoe."):
                    names.append(f"{frame.f_globals['__name__']}:{frame.f_lineno}")
            callers.add(" < ".join(names))

    def watch(function):
        return lambda path=".", *more, **options: note(path) or function(path, *more, **options)

    # An audit hook cannot be removed, and no event reports a stat.
    sys.addaudithook(lambda event, arguments: event in ("open", "os.scandir", "os.listdir") and note(arguments[0]))
    for name in ("stat", "lstat", "statvfs"):
        monkeypatch.setattr(os, name, watch(getattr(os, name)))
    try:
        yield callers
    finally:
        is_watching = False


@in_trio
async def test_no_file_is_touched_on_the_event_loop(tiny, tmp_path, monkeypatch):
    day = shutil.copytree(tiny(), tmp_path / "day")
    night = shutil.copytree(tiny(seed=1), tmp_path / "night")
    install(tiny(seed=2), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", day, 0.6, shared_keep_alive_s=3600.0, models_dir=tmp_path / "models")
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        clients = [await client_of(node, mesh) for node in (a, b)]
        await until(b.models.status)
        with touched_on_the_loop(monkeypatch, tmp_path) as callers:
            assert (await clients[0].post("/mesh/model", json={"path": str(night)})).status_code == 200
            for client in clients:
                for name in ("small", "day", "night"):
                    assert (await client.post("/api/show", json={"model": name})).status_code == 200
                    tokens_of(await complete(client, name))
                await client.post("/api/generate", json={"model": "night", "keep_alive": 0})
                await until(lambda: a.phase == b.phase == "asleep")
                for path in ("/health", "/v1/models", "/api/tags", "/api/ps", "/metrics", "/mesh/models"):
                    assert (await client.get(path)).status_code == 200, path
                a.status()
                tokens_of(await complete(client, "night"))
        assert not callers, "\n".join(sorted(callers))
