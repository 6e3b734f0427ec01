"""``/api/create`` and ``/api/copy`` give a model another name and Modelfile, and change none of its files."""

import json
import shutil

import pytest
import trio
from click.testing import CliRunner

from meshmoe.chat.defaults import Modelfile
from meshmoe.cli.main import cli
from meshmoe.library.created import CreatedModel, read_created
from meshmoe.library.creating import save_created
from meshmoe.library.places import own_models_dir
from tests.node.local.ollama_store import add_to_ollama, weights_without_template
from tests.node.local.support import client_of, in_trio, install
from tests.node.support import open_test_mesh

SYSTEM = "You are a pirate. ⚓"
HELLO = [{"role": "user", "content": "Hi"}]


async def chat(client, model, messages=HELLO, **options):
    """Return what shows a response's prompt and settings."""
    body = {"model": model, "messages": messages, "options": {"seed": 1, "ignore_eos": True, **options}}
    answer = await client.post("/api/chat", json=body)
    lines = [json.loads(line) for line in answer.text.splitlines()]
    assert lines[-1].get("done"), answer.text
    assert lines[-1]["model"].startswith(model)
    return lines[-1]["prompt_eval_count"], "".join(line["message"]["content"] for line in lines)


async def create(client, name, source, **layers):
    return await client.post("/api/create", json={"model": name, "from": source, **layers})


async def delete(client, name):
    return await client.request("DELETE", "/api/delete", json={"model": name})


async def names(client):
    return {model["name"] for model in (await client.get("/api/tags")).json()["models"]}


@pytest.mark.slow
@in_trio
async def test_a_created_model_answers_as_its_source_does_with_those_settings(tiny, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    root = tmp_path / "ollama"
    layers = {"template": b"{{ .System }} Q: {{ .Prompt }} A:", "params": b'{"top_k": 3, "num_predict": 4}'}
    add_to_ollama(root, "ollamas", model=weights_without_template(tmp_path), **layers)
    store = {path: path.is_file() and path.read_bytes() for path in root.rglob("*")}
    install(tiny(), own_models_dir(), "org/download")
    places = {"models_dir": own_models_dir(), "ollama_dirs": (root,)}
    told = [{"role": "system", "content": SYSTEM}, *HELLO]
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, **places)
        client = await client_of(node, mesh)
        await mesh.settle()
        for source in ("ollamas", "org/download", node.shared.model_name):
            created = await create(client, "pirate", source, system=SYSTEM, parameters={"num_predict": 12})
            assert created.json() == {"status": "success"}
            expected = await chat(client, source, told, num_predict=12)
            assert await chat(client, "pirate") == expected
            assert (await client.post("/api/copy", json={"source": "PIRATE", "destination": "me/twin:1"})).is_success
            assert (await delete(client, "pirate")).is_success
            assert "pirate:latest" not in await names(client)
            assert await chat(client, "me/twin:1") == expected
            assert (await client.post("/api/show", json={"model": "me/twin:1"})).json()["system"] == SYSTEM
        pulled = await client.post("/api/pull", json={"model": "me/twin:1", "stream": False})
        assert pulled.json() == {"status": "success"}
        await mesh.remove(node)
        client = await client_of(await mesh.add("a", tiny(), 1.0, **places), mesh)
        await mesh.settle()
        assert await chat(client, "me/twin:1") == expected
    assert {path: path.is_file() and path.read_bytes() for path in root.rglob("*")} == store


@pytest.mark.slow
@in_trio
async def test_a_model_created_from_the_shared_one_uses_its_weights_and_answers_on_every_node(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        nodes = [
            await mesh.add(name, model, 1.0, models_dir=tmp_path / name / "downloads")
            for name, model in (("a", tiny()), ("b", None))
        ]
        clients = [await client_of(node, mesh) for node in nodes]
        await mesh.settle()
        shared = nodes[0].shared.model_name
        plain = await chat(clients[0], shared, num_predict=8)
        answers = []
        for name, (here, there) in (("of-a", clients), ("of-b", clients[::-1])):
            layers = {"system": SYSTEM, "template": "{{ .System }}|{{ .Prompt }}", "parameters": {"num_predict": 8}}
            assert (await create(here, name, "default", **layers)).is_success
            with trio.fail_after(60):
                while f"{name}:latest" not in await names(there):
                    await trio.sleep(0.05)
            answers += [await chat(here, name), await chat(there, name)]
            refused = await create(there, "other", name)
            assert (refused.status_code, "create the model there" in refused.text) == (409, True)
        assert answers == [answers[0]] * 4
        assert answers[0][0] == len(f"{SYSTEM}|Hi".encode())
        assert await chat(clients[0], shared, num_predict=8) == plain
        assert [model["name"] for model in (await clients[0].get("/api/ps")).json()["models"]] == [shared]


@pytest.mark.slow
@in_trio
async def test_a_model_created_from_a_shared_one_keeps_its_weights_when_another_is_shared(tiny, tmp_path):
    other = shutil.copytree(tiny(seed=1), tmp_path / "other")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models")
        client = await client_of(node, mesh)
        await mesh.settle()
        first = node.shared.model_name
        expected = await chat(client, first, num_predict=8)
        assert (await create(client, "early", first, parameters={"num_predict": 8})).is_success
        await node.shared.commands.use(other)
        assert (await create(client, "late", first, parameters={"num_predict": 8})).is_success
        assert await chat(client, "other", num_predict=8) != expected
        assert [await chat(client, name) for name in ("early", "late")] == [expected] * 2
        assert [model["name"] for model in (await client.get("/api/ps")).json()["models"]] == [first]


REFUSED = [
    ({"model": "../up"}, 400, "cannot be a model's name"),
    ({"model": "default"}, 400, "cannot be a model's name"),
    ({"template": "{{ .Prompt }}!", "renderer": "qwen3.5"}, 400, "leave one of them out"),
    ({"from": ""}, 400, "missing"),
    ({"from": "unknown"}, 404, "does not exist"),
    ({"files": {"a.gguf": "sha256:00"}}, 400, "files"),
    ({"quantize": "q4_K_M"}, 400, "quantize"),
    ({"template": "{{ if }"}, 400, "template"),
    ({"renderer": "unknown"}, 400, "renderer"),
    ({"parameters": {"top_p": 2}}, 400, "top_p"),
    ({"parameters": {"stop": "one"}}, 400, "stop"),
    ({"parameters": {"typical_p": 0.5}}, 400, "typical_p"),
    ({"parameters": {"temprature": 0.5}}, 400, "no parameter 'temprature': did you mean temperature?"),
    ({"messages": [{"role": "narrator"}]}, 400, "role"),
    ({"messages": [{"role": "user", "images": ["AA=="]}]}, 400, "images"),
    ({"system": "a" * (2 << 20)}, 413, "shorten it"),
]


@pytest.mark.slow
@in_trio
async def test_what_cannot_be_kept_is_refused(tiny, tmp_path):
    install(tiny(), tmp_path / "models", "org/download")
    async with open_test_mesh(tmp_path) as mesh:
        client = await client_of(await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models"), mesh)
        for body, status, words in REFUSED:
            answer = await client.post("/api/create", json={"model": "new", "from": "org/download", **body})
            assert (answer.status_code, words in answer.json()["error"]) == (status, True), answer.text
        assert not read_created(tmp_path / "models")
        upload = await client.post(f"/api/blobs/sha256:{'0' * 64}", content=b"GGUF")
        assert (upload.status_code, "`meshmoe run PATH`" in upload.json()["error"]) == (400, True)


def test_the_commands_know_a_created_model_and_survive_a_damaged_one(tiny, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    directory = install(tiny(), own_models_dir(), "org/download")
    save_created(own_models_dir(), CreatedModel(Modelfile("pirate:latest"), "org/download", str(directory), 1, 0))
    (tmp_path / "data/meshmoe/created-models/other.json").write_text("{")

    def run(*arguments):
        result = CliRunner().invoke(cli, arguments)
        return result.exit_code, result.output + str(result.exception)

    assert "created from org/download" in run("list")[1]
    for name in ("download", "pirate"):  # --typical refuses a topology before it reads the context
        assert "TOPOLOGY" not in run("plan", name, "--typical", "--context", "x")[1]
    assert "Modelfiles of created models" in run("disk")[1]
    assert run("rm", "org/download")[0] == 0
    assert not directory.exists()
    assert "context" in run("show", "pirate")[1]
    assert "give its weights" in run("join", "--model", "pirate", "--no-discovery")[1]
    assert run("rm", "pirate")[0] == 0
    assert not read_created(own_models_dir())
    assert not list(tmp_path.glob("data/**/*.safetensors"))


def test_erasing_leaves_nothing_of_a_created_model(tiny, tmp_path, monkeypatch):
    for kind in ("DATA", "STATE", "CACHE", "CONFIG"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind))
    directory = install(tiny(), own_models_dir(), "org/download")
    save_created(
        own_models_dir(), CreatedModel(Modelfile("mine:1", system=SYSTEM), "org/download", str(directory), 1, 0)
    )
    result = CliRunner().invoke(cli, ["disk", "--erase", "--yes", "--socket", str(tmp_path / "none")])
    assert (result.exit_code, list(tmp_path.glob("DATA/*"))) == (0, []), result.output
