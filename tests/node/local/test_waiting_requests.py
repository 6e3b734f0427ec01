"""Requests for a local model that has yet to load, or that a peer has."""

from contextlib import asynccontextmanager

import pytest
import trio

from meshmoe.api.http import precheck, vector_queue
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.encoders.embedding import Embedder
from meshmoe.node.local import forwarding, registry
from tests.encoders.embedding_files.embedding_models import make_model
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, in_trio, install
from tests.node.support import open_test_mesh

HELLO = [{"role": "user", "content": "Hi"}]


def hold_loading(monkeypatch):
    """Keep local models from loading until the returned event is set."""
    released = trio.Event()
    open_model = registry.open_local_model

    @asynccontextmanager
    async def held(*arguments):
        await released.wait()
        async with open_model(*arguments) as model:
            yield model

    monkeypatch.setattr(registry, "open_local_model", held)
    return released


@pytest.mark.slow
@in_trio
async def test_an_invalid_request_gets_its_status_before_its_model_has_loaded(tiny, tmp_path, monkeypatch):
    released = hold_loading(monkeypatch)
    monkeypatch.setattr(precheck, "_DELAY_S", 0)
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models")
        await mesh.settle()
        client = await client_of(node, mesh)
        answers = []

        async def ask(path, **body):
            answers.append(await client.post(path, json={"model": "small", "stream": True, **body}))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: ask("/v1/chat/completions", messages=HELLO, max_tokens=1))
            nursery.start_soon(lambda: ask("/v1/completions", prompt=[1, 2], max_tokens=1, stream=False))
            await ask("/api/chat", messages=HELLO, tools=[{"type": "function", "function": {"name": "f"}}])
            await ask("/v1/completions", prompt="a" * 100_000)
            await ask("/v1/responses", input=[{"role": "user", "content": [{"type": "input_image", "image_url": "a"}]}])
            released.set()
        assert [answer.status_code for answer in answers] == [400, 400, 400, 200, 200]
        assert "error" not in answers[3].text + answers[4].text
        await ask("/api/generate", stream=False)
        assert answers[-1].json()["context_length"] == node.models.status()[0].context_tokens


@pytest.mark.slow
@in_trio
async def test_a_peer_takes_the_askers_defaults_and_a_flood_of_embedding_requests(tiny, tmp_path, monkeypatch):
    released = hold_loading(monkeypatch)
    monkeypatch.setattr(vector_queue, "_RUNNING_MAX", 2)
    monkeypatch.setattr(vector_queue, "_REQUESTS_MAX", 12)
    monkeypatch.setattr("meshmoe.mesh.table.machine.WAITING_MAX", 4)
    monkeypatch.setattr(forwarding, "_EXCHANGES_MAX", 8)
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    install(make_model(tmp_path / "bert"), tmp_path / "models", "Org/Vectors")
    async with open_test_mesh(tmp_path) as mesh:
        theirs = RequestDefaults("The holder's own prompt.", None, {"presence_penalty": 2.0})
        a = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", defaults=theirs)
        b = await mesh.add(
            "b", None, 1.0, defaults=RequestDefaults("Be brief.", None, {"temperature": 0.0, "top_k": 3})
        )
        await mesh.settle()
        await until(lambda: b.models.status())
        here = await client_of(a, mesh)
        there = await client_of(b, mesh)
        statuses = []

        async def embed():
            statuses.append((await there.post("/v1/embeddings", json={"model": "vectors", "input": "a"})).status_code)

        async with trio.open_nursery() as nursery:
            for _ in range(13):
                nursery.start_soon(embed)
            await until(lambda: statuses)
            released.set()
        assert statuses == [429] + [200] * 12

        chat = {"model": "small", "messages": HELLO, "max_tokens": 8, "logprobs": True}
        spelled = {"messages": [{"role": "system", "content": "Be brief."}, *HELLO], "temperature": 0}
        expected = await here.post("/v1/chat/completions", json=chat | spelled | {"presence_penalty": 0})
        assert (await there.post("/v1/chat/completions", json=chat)).json()["choices"] == expected.json()["choices"]


@pytest.mark.slow
@in_trio
async def test_a_forwarded_query_passes_a_book_in_every_queue(tiny, tmp_path, monkeypatch):
    released = hold_loading(monkeypatch)
    monkeypatch.setattr(vector_queue, "_RUNNING_MAX", 16)
    monkeypatch.setattr("meshmoe.encoders.embedding.embedder.BATCH_TOKENS", 1)  # so that no requests share a pass
    lengths = []
    forward = Embedder._forward

    def recorded(embedder, batch):
        lengths.extend(len(one.ids) for one in batch)
        return forward(embedder, batch)

    monkeypatch.setattr(Embedder, "_forward", recorded)
    install(make_model(tmp_path / "bert"), tmp_path / "models", "Org/Vectors")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models")
        b = await mesh.add("b", tiny(), 1.0)
        await client_of(a, mesh)
        client = await client_of(b, mesh)
        await until(b.models.status)

        async def embed(text):
            body = {"model": "vectors", "input": text, "truncate_prompt_tokens": -1}
            assert (await client.post("/v1/embeddings", json=body)).status_code == 200

        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(embed, "a " * 500)
            await until(lambda: len(b.models.accepted.tickets) == 30)
            nursery.start_soon(embed, "a a")
            await until(lambda: [entry.requests for entry in a.models.table.local_entries] == [17])
            released.set()
        assert list(a.status().encoders.values()) == ["native on the CPU"]
    del lengths[0]  # Loading computes a sample.
    assert len(lengths) == 31 and lengths.index(min(lengths)) < 8
