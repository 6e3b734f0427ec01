"""The shared model sleeps and wakes on real nodes."""

import json
import re
import shutil
import time
import weakref
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.core.errors import CapacityError
from meshmoe.core.resources import Memory
from meshmoe.node import attachment
from meshmoe.node.serving.account import MemoryAccount, Usage
from meshmoe.node.table import driver
from tests.encoders.embedding_files.embedding_models import make_model
from tests.model.store.stores import small_gguf
from tests.node.local.serving_support import loaded, until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow


async def all_asleep(*nodes):
    await until(lambda: all(node.phase == "asleep" for node in nodes))


async def put_to_sleep(client, *nodes):
    await client.post("/api/generate", json={"model": "default", "keep_alive": 0})
    await all_asleep(*nodes)


@asynccontextmanager
async def sleeping_mesh(tiny, tmp_path, **options):
    """Yield two nodes that both are needed, once they have answered a request and fallen asleep."""
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 0.6, shared_keep_alive_s=3600.0, **options)
        b = await mesh.add("b", None, 0.6, **options)
        await mesh.settle()
        here = await client_of(a, mesh)
        there = await client_of(b, mesh)
        expected = tokens_of(await complete(here, "default"))
        awake = b.status()
        trunks = [weakref.ref(node.worker.model.trunk) for node in (a, b)]
        await put_to_sleep(there, a, b)
        yield SimpleNamespace(
            mesh=mesh, a=a, b=b, here=here, there=there, expected=expected, awake=awake, trunks=trunks
        )


@in_trio
async def test_any_node_wakes_the_mesh_without_moving_weights(tiny, tmp_path):
    async with sleeping_mesh(tiny, tmp_path) as it:
        nodes = it.a, it.b
        before = [(node.network, node.generation, node.unit_server.sent_bytes) for node in nodes]
        for client in (it.there, it.here):
            assert tokens_of(await complete(client, "default")) == it.expected
            await it.mesh.settle()
            assert [(node.network, node.generation, node.unit_server.sent_bytes) for node in nodes] == before
            await put_to_sleep(client, *nodes)
        serving = it.a.status().serving
        assert (serving.finished, serving.completion_tokens) == (2, 2 * len(it.expected)), "the counts outlast a sleep"


@in_trio
async def test_a_sleeping_model_frees_its_weights(tiny, tmp_path):
    async with sleeping_mesh(tiny, tmp_path) as it:
        assert [trunk() for trunk in it.trunks] == [None, None]


@in_trio
async def test_monitoring_and_invalid_requests_neither_wake_a_model_nor_keep_it_awake(tiny, tmp_path):
    async with sleeping_mesh(tiny, tmp_path) as it:
        for path in ("/health", "/v1/models", "/api/tags", "/metrics", "/mesh/models"):
            assert (await it.there.get(path)).status_code == 200, path
        assert (await it.there.post("/api/show", json={"model": "default"})).status_code == 200
        assert (await it.there.get("/api/ps")).json()["models"] == []
        assert (await complete(it.there, "default", temperature="hot")).status_code == 400
        assert (it.a.phase, it.b.phase) == ("asleep", "asleep")

        await complete(it.here, "default")
        (entry,) = it.a.models.table.machine.entries.values()
        await until(lambda: not entry.users)
        used_s = entry.used_s
        assert (await it.here.post("/api/show", json={"model": "default"})).status_code == 200
        await until(lambda: not entry.users)
        assert entry.used_s == used_s


@in_trio
async def test_the_status_of_a_sleeping_mesh_says_what_a_request_would_get_and_why_it_sleeps(tiny, tmp_path):
    async with sleeping_mesh(tiny, tmp_path, kv_cache_bytes=96 << 10) as it:
        await until(lambda: [peer.switch_off for peer in it.b.status().peers] == ["service", "service"])
        status = it.b.status()
        assert [peer.state for peer in status.peers] == ["alive", "alive"]
        assert sum(peer.experts_stored for peer in status.peers) >= status.model.experts
        assert 0 < status.model.context_tokens < status.model.model_context_tokens
        for node in (it.a, it.b):
            command = ["ps", "--socket", str(node.settings.socket_path)]
            shown = await trio.to_thread.run_sync(CliRunner().invoke, cli, command)
            assert "was unloaded, because it was stopped on b" in shown.stderr, shown.output


@in_trio
async def test_a_sleeping_mesh_names_the_node_that_it_has_lost(tiny, tmp_path):
    async with sleeping_mesh(tiny, tmp_path) as it:
        b = it.b
        await it.mesh.remove(it.a)
        await until(lambda: not b.network.peers.serving())
        health = await it.there.get("/health")
        assert health.status_code == 503
        assert "start a" in health.text
        assert b.phase == "asleep"
        assert "start a" in (await complete(it.there, "default")).text
        await it.mesh.add("a", None, 0.6, peers=(), shared_keep_alive_s=3600.0)
        await until(lambda: b.worker is not None and b.status().serving.ready)
        assert tokens_of(await complete(it.there, "default")) == it.expected


@in_trio
async def test_a_document_search_loads_each_model_once(tiny, tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    install(make_model(tmp_path / "bert"), tmp_path / "models", "Org/Vectors")
    install(make_model(tmp_path / "cross", pooling="rerank"), tmp_path / "models", "Org/Ranks")
    path = shutil.copytree(tiny(), tmp_path / "chat")
    config = json.loads((path / "config.json").read_text())
    (path / "config.json").write_text(json.dumps({**config, "max_position_embeddings": 1 << 17}))
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", path, 0.6, shared_keep_alive_s=3600.0, models_dir=tmp_path / "models")
        await mesh.add("b", None, 0.6)
        await mesh.settle()
        client = await client_of(a, mesh)
        table = a.models.table

        def booked_bytes():
            return sum(one.account.usage().booked_bytes for one in table.runners.values() if one.model)

        total_bytes = booked_bytes() + driver.FREE_BYTES_MIN  # Nothing is left for another model.

        def memory():
            used_bytes = sum(one.account.usage().used_bytes for one in table.runners.values() if one.model)
            return Memory(total_bytes, total_bytes - used_bytes)

        monkeypatch.setattr(driver, "memory", memory)
        expected = tokens_of(await complete(client, "default"))
        started = len(caplog.messages)
        for _ in range(20):
            assert (await client.post("/v1/embeddings", json={"model": "vectors", "input": "a"})).status_code == 200
            ranked = await client.post("/v1/rerank", json={"model": "ranks", "query": "a", "documents": ["a", "b"]})
            assert ranked.status_code == 200
            assert tokens_of(await complete(client, "default")) == expected
        assert a.worker.memory.lent_bytes > 0
        assert re.findall(r"loaded (\S+)", "\n".join(caplog.messages[started:])) == ["Org/Vectors", "Org/Ranks"]

        await put_to_sleep(client, *mesh.nodes)
        assert tokens_of(await complete(client, "default")) == expected
        assert sorted(loaded(a)) == ["Org/Ranks", "Org/Vectors"], "waking leaves the small models their memory"
        for name in loaded(a):
            await table.unload(name)
        await until(lambda: not a.worker.memory.lent_bytes)


@in_trio
async def test_only_a_model_that_was_shared_on_those_terms_sleeps(tiny, tmp_path, monkeypatch):
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, keep_alive_s=0.0)
        client = await client_of(node, mesh)
        await client.post("/api/generate", json={"model": "default", "keep_alive": 0})
        assert (node.models.table.machine.shared.may_sleep, node.phase) == (False, "serving")

        await client.post("/mesh/model", json={"path": str(tiny(seed=1)), "may_sleep": True})
        await all_asleep(node)
        expected = tokens_of(await complete(client, "default"))
        await mesh.remove(node)
        node = await mesh.add("a", None, 1.0, keep_alive_s=0.0, socket_path=tmp_path / "2.sock")
        client = await client_of(node, mesh)
        assert node.phase == "asleep"

        def fail(*_):
            raise CapacityError("there is no memory")

        with monkeypatch.context() as patch:
            patch.setattr(attachment, "load_for_node", fail)
            patch.setattr("meshmoe.mesh.table.machine.RETRY_S", 1.0)
            refused = await complete(client, "default")
            assert (refused.status_code, "there is no memory" in refused.text) == (503, True)
        await trio.sleep(1.0)
        assert tokens_of(await complete(client, "default")) == expected

        await all_asleep(node)
        await node.shared.commands.use(tiny())
        assert (node.models.table.machine.shared.may_sleep, node.phase) == (False, "serving")


@in_trio
async def test_the_shared_model_and_another_take_turns_in_memory_that_holds_one(tiny, tmp_path, monkeypatch):
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, shared_keep_alive_s=3600.0, models_dir=tmp_path / "models")
        b = await mesh.add("b", None, 1.0)
        await mesh.settle()
        await client_of(a, mesh)
        client = await client_of(b, mesh)
        await until(b.models.status)
        small = tokens_of(await complete(client, "small"))
        shared = tokens_of(await complete(client, "default"))
        await a.models.table.unload("Org/Small")
        size_bytes = 1 << 30

        def memory():
            is_free = a.worker is None and not a.models.table.loaded
            return Memory(2 * size_bytes, size_bytes if is_free else 0)

        monkeypatch.setattr(MemoryAccount, "usage", lambda _: Usage(size_bytes))
        monkeypatch.setattr(driver, "memory", memory)
        assert tokens_of(await complete(client, "small")) == small
        await all_asleep(a, b)
        assert tokens_of(await complete(client, "default")) == shared
        assert loaded(a) == []

        async def ask(name, expected):
            assert tokens_of(await complete(client, name)) == expected

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(ask, "small", small)
                nursery.start_soon(ask, "default", shared)


async def until_health(status, *clients):
    """Wait until all nodes report this status."""
    with trio.fail_after(60):
        for client in clients:
            while (await client.get("/health")).status_code != status:
                await trio.sleep(0.05)


@pytest.mark.parametrize("lost", ["own files", "own tokenizer", "gguf", "trunk"])
@in_trio
async def test_the_status_follows_files_that_vanish_and_return_during_a_sleep(tiny, tmp_path, monkeypatch, lost):
    monkeypatch.setattr(attachment, "_DISK_CHECK_S", 0.05)
    files = small_gguf(tmp_path / "m.gguf", "Q4_0") if lost == "gguf" else shutil.copytree(tiny(), tmp_path / "mine")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", files, 0.6, shared_keep_alive_s=3600.0)
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        clients = [await client_of(node, mesh) for node in (a, b)]
        expected = tokens_of(await complete(clients[0], "default"))
        await put_to_sleep(clients[0], a, b)
        store = b.model_source.source.directory
        path = {"own tokenizer": files / "tokenizer.json", "trunk": store / "trunk.bin"}.get(lost, files)
        aside = path.rename(tmp_path / "aside")
        await until_health(503, *clients)
        assert (a.phase, b.phase) == ("asleep", "asleep")
        for client in clients:
            refused = await complete(client, "default")
            assert refused.status_code == 503
            assert re.search("files are gone from this node|cannot be loaded on [ab]: see", refused.text), refused.text

        aside.rename(path)
        await until_health(200, *clients)
        for client in clients:
            assert tokens_of(await complete(client, "default")) == expected


@in_trio
async def test_a_node_that_has_all_experts_wakes_without_a_peer_that_lacks_files(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.node.table.shared._PEERS_LOAD_S_MAX", 3600.0)
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, shared_keep_alive_s=3600.0)
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        here = await client_of(a, mesh)
        expected = tokens_of(await complete(here, "default"))
        await put_to_sleep(here, a, b)
        shutil.rmtree(b.model_source.source.directory)
        await until(lambda: not b.status().serving.ready)
        assert a.status().serving.ready
        assert tokens_of(await complete(here, "default")) == expected
        await put_to_sleep(here, a, b)


@pytest.mark.parametrize("failing", "ab")
@pytest.mark.parametrize("capacity", [0.6, 1.0])
@in_trio
async def test_no_request_waits_for_a_peer_that_has_failed_to_wake(tiny, tmp_path, monkeypatch, failing, capacity):
    monkeypatch.setattr("meshmoe.node.table.shared._PEERS_LOAD_S_MAX", 3600.0)
    monkeypatch.setattr("meshmoe.mesh.table.machine.RETRY_S", 3600.0)
    load = attachment.load_for_node

    def load_unless_failing(settings, source):
        if settings.node == failing:
            raise CapacityError("there is no memory for it")
        return load(settings, source)

    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), capacity, shared_keep_alive_s=3600.0)
        b = await mesh.add("b", None, capacity)
        await mesh.settle()
        healthy = b if failing == "a" else a
        client = await client_of(healthy, mesh)
        expected = tokens_of(await complete(client, "default"))
        await until(lambda: capacity < 1 or b.model_source.store.stored_experts() == set(b.worker.model.experts))
        await put_to_sleep(client, a, b)
        monkeypatch.setattr(attachment, "load_for_node", load_unless_failing)
        with trio.fail_after(60):
            response = await complete(client, "default")
        assert healthy.status().serving.ready == (capacity == 1)
        if capacity == 1:
            assert tokens_of(response) == expected
        else:
            assert (response.status_code, f"cannot be loaded on {failing}" in response.text) == (503, True)


@in_trio
async def test_experts_that_are_deleted_during_a_sleep_are_fetched_or_reported(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, shared_keep_alive_s=3600.0)
        b = await mesh.add("b", None, 1.0)
        await mesh.settle()
        client = await client_of(b, mesh)
        expected = tokens_of(await complete(client, "default"))
        store = b.model_source.source
        await put_to_sleep(client, a, b)
        shutil.rmtree(store.directory / "experts")
        assert tokens_of(await complete(client, "default")) == expected

        await until(lambda: store.stored_experts() == frozenset(store.experts()))
        await put_to_sleep(client, a, b)
        await mesh.remove(a)
        await until(lambda: "a" not in b.network.gossip.view.nodes)
        assert b.status().serving.ready
        shutil.rmtree(store.directory / "experts")
        await until_health(503, client)
        assert "start a" in b.status().serving.reason
        assert "start a" in (await complete(client, "default")).text


@in_trio
async def test_every_node_reports_the_latest_keep_alive_time(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 0.6, shared_keep_alive_s=600.0)
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        client = await client_of(a, mesh)
        await client.post("/api/generate", json={"model": "default", "keep_alive": "10h"})
        await until(lambda: b.models.shared_expires_s > time.time() + 9 * 3600)
        await client.post("/api/generate", json={"model": "default", "keep_alive": -1})
        await until(lambda: b.models.shared_expires_s is None)
        assert [model.may_sleep for model in b.status().shared_models] == [True]


@pytest.mark.soak
@in_trio
async def test_a_node_that_leaves_a_sleeping_mesh_hands_its_experts_over(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, shared_keep_alive_s=3600.0)
        b = await mesh.add("b", None, 0.6)
        c = await mesh.add("c", None, 0.6)
        await mesh.settle()
        client = await client_of(b, mesh)
        expected = tokens_of(await complete(client, "default"))
        await put_to_sleep(client, a, b, c)
        async with a.leave() as steps:
            assert not [step async for step in steps if step.is_warning and "could not" in step.text]
        await mesh.remove(a)
        await until(lambda: b.status().serving.ready)
        assert tokens_of(await complete(client, "default")) == expected


@in_trio
async def test_a_stop_is_the_reason_although_nothing_else_keeps_the_model_loaded(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, shared_keep_alive_s=3600.0)
        await mesh.settle()
        client = await client_of(node, mesh)
        await until(lambda: not node.shared.machine.shared.mesh.is_settling)
        await put_to_sleep(client, node)
        assert str(node.shared.machine.shared.target.unloading) == "it was stopped on a"
