"""Local models through the API of real nodes: answers, listings, forwarding and failures."""

import gc
import json
import threading
import weakref

import psutil
import pytest

from meshmoe.cli.views.status_details import detail_lines
from meshmoe.node.local import forwarding
from meshmoe.node.serving.leases import overhead_bytes
from meshmoe.transport.messages import ForwardCall
from tests.encoders.embedding_files.embedding_models import make_model
from tests.node.local.serving_support import expected_tokens, loaded, until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh

CHAT = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 4}


@pytest.mark.slow
@in_trio
async def test_each_name_is_answered_by_its_own_model_on_whichever_node_has_it(tiny, tmp_path):
    models = tmp_path / "models"
    shared = install(tiny(), models, "Org/Shared")
    small = install(tiny(seed=1), models, "Org/Small")
    install(make_model(tmp_path / "bert"), models, "Org/Vectors")
    broken = install(tiny(seed=1), models, "Org/Broken")
    (broken / "config.json").write_text("{", encoding="utf-8")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", shared, 1.0, models_dir=models, threads=1, threads_max=2)
        b = await mesh.add("b", None, 1.0)
        await mesh.settle()
        await until(lambda: b.models.status())
        here, there = await client_of(a, mesh), await client_of(b, mesh)
        of_shared = await expected_tokens(shared, a.shared.loaded())
        of_small = await expected_tokens(small, a.shared.loaded())
        assert of_shared != of_small

        shown = await there.post("/api/show", json={"model": "", "name": "small"})
        assert shown.json()["details"]["family"] == "qwen3_moe"
        assert (await complete(here, "small", temperature="hot")).status_code == 400
        assert loaded(a) == []
        for client in (here, there):
            listed = [model["id"] for model in (await client.get("/v1/models")).json()["data"]]
            assert [name for name in listed if "Broken" not in name] == ["Org-Shared", "Org/Small", "Org/Vectors"]
            for name in ("default", "", "org/shared", "hf.co/Org/Shared:latest", "shared"):
                assert tokens_of(await complete(client, name)) == of_shared
            answer = await complete(client, "SMALL")
            assert (answer.json()["model"], tokens_of(answer)) == ("Org/Small", of_small)
            assert answer.headers.get("x-meshmoe-node") == ("a" if client is there else None)
            unknown = await complete(client, "Other/Small")
            assert (unknown.status_code, "Org/Small" in unknown.text) == (404, True)
            assert (await complete(client, "Org/Broken")).status_code in (404, 500)
            assert (await complete(client, "small", keep_alive="soon")).json()["error"]["param"] == "keep_alive"

        for path, body in (
            ("/v1/chat/completions", CHAT),
            ("/v1/messages", CHAT),
            ("/v1/responses", {"input": "Hi", "max_output_tokens": 4}),
            ("/api/chat", {"messages": CHAT["messages"], "options": {"num_predict": 4}}),
        ):
            streamed = await there.post(path, json={"model": "small", "stream": True, **body})
            assert (streamed.status_code, '"model":"Org/Small"' in streamed.text) == (200, True), streamed.text
        large = await complete(there, "small", padding="x" * (3 << 20))
        assert tokens_of(large) == of_small

        await until(lambda: any(model.memory_bytes for model in b.models.status()))
        assert [model["name"] for model in (await there.get("/api/ps")).json()["models"]][1:] == ["Org/Small"]
        assert 'meshmoe_local_model_loads_total{model="Org/Small"} 1.0' in (await here.get("/metrics")).text
        model = next(iter(a.models.table.loaded.values()))
        assert model.engine.backend.threads.size == 2
        trunk, tokenizer = weakref.ref(model.engine.model.trunk), weakref.ref(model.tokenizer)
        stopped = await there.post("/api/generate", json={"model": "small", "keep_alive": 0})
        assert (stopped.json()["done_reason"], loaded(a), trunk(), tokenizer()) == ("unload", [], None, None)

        near, far = [await one.post("/v1/embeddings", json={"model": "vectors", "input": "a"}) for one in (here, there)]
        assert (far.status_code, far.json()) == (200, near.json())
        assert "for embeddings, not for text generation" in (await complete(there, "vectors")).text
        misdirected = await there.post("/v1/embeddings", json={"model": "default", "input": "a"})
        assert (misdirected.status_code, "use Org/Vectors" in misdirected.text) == (400, True)

        for client, name, why in ((there, "small", "is on node a"), (here, "shared", "is the mesh's model")):
            refused = await client.request("DELETE", "/api/delete", json={"model": name})
            assert (refused.status_code, why in refused.text) == (409, True)
        assert (await there.post("/api/pull", json={"model": "small"})).json() == {"status": "success"}
        assert "hf.co/OWNER/NAME" in (await there.post("/api/pull", json={"name": "llama3.2"})).json()["error"]


@pytest.mark.slow
@in_trio
async def test_a_forwarded_request_survives_or_reports_what_happens_to_its_nodes(tiny, tmp_path, monkeypatch):
    models = tmp_path / "models"
    small = install(tiny(seed=1), models, "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, models_dir=models, local_memory_bytes=overhead_bytes())
        client = await client_of(a, mesh)
        await mesh.settle()
        refused = await complete(client, "small")
        assert (refused.status_code, "bytes) are missing" in refused.text) == (503, True)

        b = await mesh.add("b", None, 1.0, models_dir=models, local_memory_bytes=overhead_bytes())
        c = await mesh.add("c", None, 1.0, models_dir=models)
        await client_of(b, mesh)
        await client_of(c, mesh)
        await until(lambda: len(a.models.status()) == 3)
        answer = await complete(client, "small")
        assert (answer.headers["x-meshmoe-node"], tokens_of(answer)) == (
            "c",
            await expected_tokens(small, a.shared.loaded()),
        )

        (entry,) = c.models.table.local_entries
        endless = {"model": "small", "prompt": "Hi", "n": 128, "max_tokens": 500, "ignore_eos": True, "stream": True}
        async with client.stream("POST", "/v1/completions", json=endless) as response:
            await anext(response.aiter_lines())
            assert entry.requests == 1
        await until(lambda: not entry.users)
        assert c.usage.local_models["Org/Small"].completion_tokens < 128 * 500

        async with client.stream("POST", "/v1/completions", json=endless) as response:
            lines = response.aiter_lines()
            await anext(lines)
            monkeypatch.setattr(forwarding, "REPLY_S_MAX", 1.0)
            c.network.messenger.on(ForwardCall, lambda *_: None)  # as if it had lost power
            *_, last = [line async for line in lines if line]
        assert "Org/Small runs on another node" in json.loads(last.removeprefix("data: "))["error"]["message"]
        assert (await complete(client, "default")).status_code == 200


@pytest.mark.slow
@in_trio
async def test_the_models_of_a_node_that_has_left_get_a_retryable_error(tiny, tmp_path, monkeypatch):
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "empty")
        b = await mesh.add("b", None, 1.0, models_dir=tmp_path / "models")
        client = await client_of(a, mesh)
        await until(a.models.status)
        assert "Local     Org/Small (stored on b)" in [line.plain for line in detail_lines(a.status(), 80, 80)]
        await a.models.refresh()
        await mesh.remove(b)
        await until(lambda: not a.models.status())
        refused = await complete(client, "small")
        assert (refused.status_code, "is on node b, which is unavailable" in refused.text) == (503, True)

        async def download(_name, _report, _socket_path):
            install(tiny(seed=1), tmp_path / "empty", "Org/Small")

        monkeypatch.setattr("meshmoe.api.pulling.download", download)
        assert (await client.post("/api/pull", json={"model": "Org/Small", "stream": False})).status_code == 200
        assert (await complete(client, "small")).status_code == 200


@pytest.mark.slow
@in_trio
async def test_a_hundred_loads_return_their_memory_threads_and_files(tiny, tmp_path):
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    process = psutil.Process()
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models")
        client = await client_of(node, mesh)

        async def after(cycles):
            for _ in range(cycles):
                answer = await client.post("/v1/chat/completions", json={"model": "small", "keep_alive": 0, **CHAT})
                assert answer.status_code == 200
                await until(lambda: not loaded(node))
            computing = sum(thread.name == "meshmoe-compute" for thread in threading.enumerate())
            return len(gc.get_objects()), process.memory_info().rss, len(process.open_files()), computing

        await after(3)
        gc.collect()
        gc.freeze()  # as a node does, so that a collection takes milliseconds
        try:
            before, now = await after(7), await after(100)
        finally:
            gc.unfreeze()
    assert node.models.table.counts["Org/Small"]["loads"] == 110
    objects, rss_bytes, files, threads = (late - early for early, late in zip(before, now, strict=True))
    assert (objects < 2000, rss_bytes < 20 << 20, files <= 0, threads <= 1) == (True,) * 4, (before, now)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Org/Small", "Org/Vectors"])
@in_trio
async def test_a_copy_that_gets_damaged_fails_over_to_its_own_revision(tiny, tmp_path, name):
    is_chat = name == "Org/Small"
    source = tiny(seed=1) if is_chat else make_model(tmp_path / "bert")
    own, other, _ = [
        install(source, tmp_path / place, name) for place in ("desk-models", "other-models", "attic-models")
    ]
    weights = next(other.glob("*.safetensors"))
    weights.write_bytes(weights.read_bytes()[:-2] + b"\0\1")
    async with open_test_mesh(tmp_path) as mesh:
        nodes = ("desk", "other", "attic")
        started = [await mesh.add(node, tiny(), 1.0, models_dir=tmp_path / f"{node}-models") for node in nodes]
        client, *_ = [await client_of(node, mesh) for node in started]
        desk = started[0]
        await until(lambda: len(desk.models.status()) == 3)

        async def ask():
            if is_chat:
                response = await complete(client, name)
                return response.headers.get("x-meshmoe-node"), tokens_of(response)
            response = await client.post("/v1/embeddings", json={"model": name, "input": "a"})
            return response.headers.get("x-meshmoe-node"), response.json()["data"]

        _, expected = await ask()
        await until(lambda: desk.models.references.get(name))
        await desk.models.table.unload(name)
        weights = next(own.glob("*.safetensors"))
        weights.write_bytes(weights.read_bytes()[:-1000])
        assert [await ask(), await ask()] == [("attic", expected)] * 2
