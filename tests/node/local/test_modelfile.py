"""One of Ollama's downloads follows its Modelfile when a node serves it as a local model."""

import json
import shutil
from dataclasses import replace
from string import ascii_letters

import gguf
import pytest

from meshmoe.core.errors import JoinError
from meshmoe.core.files import model_path
from meshmoe.memory.needs import MemoryOffer
from meshmoe.model.files.ollama import ollama_models
from meshmoe.node.arrival import Arrival
from tests.encoders.embedding_files.embedding_models import make_model, write_gguf
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.node.local.ollama_store import GGUF, add_to_ollama, weights_without_template
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, in_trio, install
from tests.node.support import open_test_mesh

HELLO = [{"role": "user", "content": "Hi"}]
GREEDY = {"temperature": 0, "max_tokens": 40, "ignore_eos": True, "stream": False}
ROUTES = [
    ("/v1/chat/completions", {"messages": HELLO}, lambda answer: answer["choices"][0]["message"]["content"]),
    ("/v1/completions", {"prompt": "Hi"}, lambda answer: answer["choices"][0]["text"]),
    ("/api/generate", {"prompt": "Hi", "raw": True}, lambda answer: answer["response"]),
]


@pytest.mark.slow
@in_trio
async def test_a_response_ends_at_the_requests_stop_strings_or_else_at_the_modelfiles(tiny, tmp_path):
    weights = weights_without_template(tmp_path)
    layers = {"model": weights, "template": b"USER: {{ .Prompt }} ASSISTANT:"}
    stops = list(ascii_letters)
    root = tmp_path / "ollama"
    add_to_ollama(root, "endless", **layers)
    add_to_ollama(root, "ending", **layers, params=json.dumps({"stop": stops}).encode())
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", ollama_dirs=(root,))
        client = await client_of(node, mesh)
        await mesh.settle()
        for path, body, text_of in ROUTES:
            texts = []
            for model, stop in (("endless", []), ("endless", stops), ("ending", [])):
                answer = await client.post(path, json={"model": model, "stop": stop, **GREEDY, **body})
                assert answer.status_code == 200, answer.text
                texts.append(text_of(answer.json()))
            whole, *stopped = texts
            assert stopped == [stopped[0]] * 2
            assert len(stopped[0]) < len(whole)
            replaced = await client.post(path, json={"model": "ending", "stop": ["never"], **GREEDY, **body})
            assert text_of(replaced.json()) == whole
            if path.startswith("/api/"):
                options = {**body.get("options", {}), "stop": []}
                cleared = await client.post(path, json={"model": "ending", **GREEDY, **body, "options": options})
                assert text_of(cleared.json()) == whole


@pytest.mark.slow
@in_trio
async def test_the_modelfiles_parameters_and_system_prompt_act_as_if_the_request_had_them(tiny, tmp_path):
    layers = {"model": weights_without_template(tmp_path), "template": b"{{ .System }} Q: {{ .Prompt }} A:"}
    parameters = {"num_predict": 12, "seed": 7, "repeat_penalty": 5, "repeat_last_n": 2}
    root = tmp_path / "ollama"
    add_to_ollama(root, "plain", **layers)
    add_to_ollama(root, "tuned", **layers, params=json.dumps(parameters).encode(), system=b"Be brief.")
    chat = [*HELLO, {"role": "system", "content": "A reminder."}]
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", ollama_dirs=(root,))
        client = await client_of(node, mesh)
        await mesh.settle()

        async def answer(path, model, messages, **body):
            body |= {"model": model, "messages": messages, "ignore_eos": True, "stream": False}
            return (await client.post(path, json=body)).json()

        whole = [{"role": "system", "content": "Be brief."}, *chat]
        expected = await answer("/api/chat", "plain", whole, options=parameters)
        tuned = await answer("/api/chat", "tuned", chat)
        for field in ("message", "prompt_eval_count", "eval_count"):
            assert tuned[field] == expected[field]
        (choice,) = (await answer("/v1/chat/completions", "tuned", chat))["choices"]
        assert choice["message"]["content"] == expected["message"]["content"]
        assert (await answer("/api/chat", "tuned", chat, options={"num_predict": 15}))["eval_count"] == 15


@pytest.mark.slow
@in_trio
async def test_the_modelfiles_messages_begin_every_chat(tiny, tmp_path):
    weights = weights_without_template(tmp_path)
    layers = {"model": weights, "template": b"{{ range .Messages }}{{ .Role }}: {{ .Content }} {{ end }}"}
    examples = [{"role": "user", "content": "2+2?"}, {"role": "assistant", "content": "4"}]
    system = {"role": "system", "content": "Be brief."}
    root = tmp_path / "ollama"
    add_to_ollama(root, "plain", **layers)
    add_to_ollama(root, "primed", **layers, messages=json.dumps(examples).encode())
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", ollama_dirs=(root,))
        client = await client_of(node, mesh)
        await mesh.settle()

        async def result(path, model, **body):
            answer = (await client.post(path, json={"model": model, "logprobs": True, **GREEDY, **body})).json()
            return answer["prompt_eval_count"], answer["logprobs"]

        chat = await result("/api/chat", "primed", messages=[system, *HELLO])
        assert chat == await result("/api/chat", "plain", messages=[*examples, system, *HELLO])
        generated = await result("/api/generate", "primed", system=system["content"], prompt="Hi")
        assert generated == await result("/api/chat", "plain", messages=[system, *examples, *HELLO])
        for verbatim in ({"raw": True}, {"context": [5, 6]}):
            primed = await result("/api/generate", "primed", prompt="Hi", **verbatim)
            assert primed == await result("/api/generate", "plain", prompt="Hi", **verbatim)


TEMPLATE = b"{{ .System }} Q: {{ .Prompt }} A:"


def weights_named(name, directory):
    """Return a file without a template whose ``general.name`` is this, or which has none."""
    metadata, tensors = read_gguf(GGUF)
    metadata = {key: value for key, value in metadata.items() if key not in ("tokenizer.chat_template", "general.name")}
    metadata |= {"general.name": name} if name else {}
    return rewrite_gguf(directory / "a.gguf", metadata, tensors).read_bytes()


async def chatted(client, model, **options):
    body = {"model": model, "messages": HELLO, "options": GREEDY | options, "stream": False}
    answer = await client.post("/api/chat", json=body)
    assert answer.status_code == 200, answer.text
    return answer.json()["prompt_eval_count"], answer.json()["message"]["content"]


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
@in_trio
async def test_a_model_with_linked_blobs_follows_its_modelfile_as_that_changes(tmp_path, is_shared):
    layers = {"model": weights_without_template(tmp_path), "template": TEMPLATE}
    changed = {"system": b"You are a pirate.", "params": b'{"repeat_penalty": 5}', "template": b"> " + TEMPLATE}
    root = tmp_path / "ollama"
    add_to_ollama(root, "mine", **layers, system=b"Be brief.")
    add_to_ollama(root, "plain", **layers)
    add_to_ollama(root, "control", **layers | changed)
    (root / "blobs").rename(tmp_path / "drive")
    (root / "blobs").symlink_to(tmp_path / "drive")
    blob = model_path(ollama_models([root])["mine:latest"])
    async with open_test_mesh(tmp_path) as mesh:
        places = {"models_dir": tmp_path / "models", "ollama_dirs": (root,)}
        node = await mesh.add("a", blob, 1.0, model_asked="mine" if is_shared else "plain", **places)
        client = await client_of(node, mesh)
        await mesh.settle()
        before = await chatted(client, "mine")
        assert before[0] > (await chatted(client, "plain"))[0]
        add_to_ollama(root, "mine", **layers | changed)
        await node.models.refresh()
        assert await chatted(client, "mine") == await chatted(client, "control") != before


@pytest.mark.slow
@in_trio
async def test_a_member_refuses_a_modelfile_that_its_mesh_does_not_serve(tmp_path):
    root = tmp_path / "ollama"
    add_to_ollama(root, "mine", model=weights_named("Other", tmp_path), template=TEMPLATE, system=b"Be brief.")
    blob = model_path(ollama_models([root])["mine:latest"])
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", blob, 1.0, model_asked=str(blob), ollama_dirs=(root,))

        async def restart(asked):
            arrival = Arrival(replace(node.settings, model_asked=asked), node.switcher)
            await arrival.open_first_model(digest, lambda *_: None, is_member=True, has_company=True)
            return arrival.own.manifest.model_digest

        digest = node.model_source.manifest.model_digest
        assert await restart(str(blob)) == digest
        with pytest.raises(JoinError, match=r"without its Modelfile.*meshmoe model use mine:latest"):
            await restart("mine")

        client = await client_of(node, mesh)
        switch = await client.post("/mesh/model", json={"name": "mine"})
        assert '"switched":true' in switch.text
        digest = node.model_source.manifest.model_digest
        assert await restart("mine") == digest


@pytest.mark.slow
@pytest.mark.parametrize("name_in_file", ["", "Mine"])
@in_trio
async def test_a_file_that_is_listed_under_ollamas_name_is_shared_with_its_modelfile(tmp_path, name_in_file):
    root = tmp_path / "ollama"
    for name in ("mine", "twin"):
        add_to_ollama(root, name, model=weights_named(name_in_file, tmp_path), template=TEMPLATE, system=b"Be brief.")
    blob = model_path(ollama_models([root])["mine:latest"])
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", blob, 1.0, model_asked=str(blob), ollama_dirs=(root,))
        peer = await mesh.add("b", None, 1.0)
        await mesh.settle()
        expected = await chatted(await client_of(node, mesh), "twin")
        await until(lambda: len(peer.worker.pool.experts()) == len(peer.worker.model.experts))
        await mesh.remove(node)
        client = await client_of(peer, mesh)
        for name in ("mine", "mine:latest", "default"):
            assert await chatted(client, name) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name_in_file", ["mine:latest", "mine", "Other"])
@in_trio
async def test_no_node_answers_without_a_modelfile_that_the_shared_weights_lack(tmp_path, name_in_file):
    layers = {"model": weights_named(name_in_file, tmp_path), "template": TEMPLATE, "system": b"Be brief."}
    root = tmp_path / "ollama"
    add_to_ollama(root, "twin", **layers)
    blob = model_path(ollama_models([root])["twin:latest"])
    names = ["mine", "mine:latest", *([] if name_in_file == "Other" else ["default"])]
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", blob, 1.0, model_asked=str(blob), ollama_dirs=(root,))
        peer = await mesh.add("b", None, 1.0)
        clients = [await client_of(one, mesh) for one in (node, peer)]
        await mesh.settle()
        add_to_ollama(root, "mine", **layers)  # after the weights have been shared
        await node.models.refresh()
        await until(lambda: len(peer.models.status()) == 2)
        expected = await chatted(clients[0], "twin")
        for client in clients:
            assert [await chatted(client, name) for name in names] == [expected] * len(names)
        assert not any(model.memory_bytes for model in node.models.status()), "all use the mesh's load"

        await mesh.remove(node)
        await until(lambda: "a" not in peer.network.gossip.view.nodes)
        for name in names:
            refused = await clients[1].post("/api/chat", json={"model": name, "messages": HELLO, "stream": False})
            assert (refused.status_code, "mine:latest is on node a" in refused.text) == (503, True)


@pytest.mark.slow
@pytest.mark.parametrize("fits_alone", [False, True])
@in_trio
async def test_a_preset_runs_where_its_waiting_source_does(tiny, tmp_path, monkeypatch, fits_alone):
    base = install(tiny(), tmp_path / "models", "acme/base")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models")
        client = await client_of(node, mesh)
        await client.post("/api/create", json={"model": "mine", "from": "acme/base", "system": "You are a pirate."})
        expected = await chatted(client, "mine")
        for model in (base, tiny(seed=1)):
            await node.shared.commands.use(model)
        if not fits_alone:
            monkeypatch.setattr(node.memory, "offer", lambda: MemoryOffer(free_bytes=0))
        await node.models.refresh()
        selections = [await node.models.select(name) for name in ("mine", "acme/base")]
        assert [one.is_mesh_model for one in selections] == [not fits_alone] * 2
        assert await chatted(client, "mine") == expected


@pytest.mark.slow
@in_trio
async def test_a_created_model_is_never_shared_without_its_modelfile(tmp_path):
    root = tmp_path / "ollama"
    add_to_ollama(root, "base", model=weights_without_template(tmp_path), template=TEMPLATE)
    blob = str(ollama_models([root])["base:latest"])
    places = {"models_dir": tmp_path / "models", "ollama_dirs": (root,)}
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, **places)
        client = await client_of(node, mesh)
        await client.post("/api/create", json={"model": "mine", "from": "base", "system": "You are a pirate."})
        for body in ({"name": "mine"}, {"name": "MINE:latest"}, {"path": blob, "asked": "mine"}):
            refused = await client.post("/mesh/model", json=body)
            assert (refused.status_code, "is a created model" in refused.text) == (409, True)
        expected = await chatted(client, "mine")
        await until(lambda: node.models.default_name == "mine:latest")
        await mesh.remove(node)

        node = await mesh.add("a", None, 1.0, **places)  # as `meshmoe join` without arguments
        client = await client_of(node, mesh)
        assert await chatted(client, "default") == expected
        assert '"switched":true' in (await client.post("/mesh/model", json={"path": blob})).text
        assert await chatted(client, "mine") == expected


@pytest.mark.slow
@in_trio
async def test_ollamas_model_answers_for_its_name_beside_similar_ones(tiny, tmp_path):
    root = tmp_path / "ollama"
    for name in ("mine", "control"):
        add_to_ollama(root, name, model=weights_without_template(tmp_path), template=TEMPLATE)
    install(tiny(), tmp_path / "models", "stranger/mine")
    shared = shutil.copytree(tiny(), tmp_path / "mine-GGUF")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", shared, 1.0, models_dir=tmp_path / "models", ollama_dirs=(root,))
        client = await client_of(node, mesh)
        await mesh.settle()
        listed = {model["name"] for model in (await client.get("/api/tags")).json()["models"]}
        assert listed == {"mine-GGUF", "stranger/mine", "mine:latest", "control:latest"}
        assert await chatted(client, "mine") == await chatted(client, "mine:latest") == await chatted(client, "control")


@pytest.mark.slow
@in_trio
async def test_show_reports_the_settings_that_a_request_gets(tiny, tmp_path):
    parameters = {"temperature": 0.25, "repeat_penalty": 1.5, "num_predict": 7, "stop": ["THE END"], "num_ctx": 9}
    layers = {"template": TEMPLATE, "system": b"Be brief.", "params": json.dumps(parameters).encode()}
    add_to_ollama(tmp_path / "ollama", "mine", model=weights_without_template(tmp_path), **layers)
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", ollama_dirs=(tmp_path / "ollama",))
        client = await client_of(node, mesh)
        shown = (await client.post("/api/show", json={"model": "mine"})).json()
    assert (shown["system"], shown["template"]) == ("Be brief.", TEMPLATE.decode())
    own = {"temperature 0.25", "repeat_penalty 1.5", "num_predict 7", 'stop "THE END"'}
    assert set(shown["parameters"].splitlines()) == own | {"top_k 40", "top_p 0.9", "repeat_last_n 64"}
    assert {"FROM weights@mine:latest", 'SYSTEM "Be brief."', "PARAMETER num_ctx 9"} < set(
        shown["modelfile"].splitlines()
    )


@pytest.mark.slow
@in_trio
async def test_an_embedders_num_ctx_cuts_its_inputs_on_every_route(tiny, tmp_path):
    write_gguf(make_model(tmp_path / "source", "bert"), tmp_path / "a.gguf", gguf.PoolingType.MEAN)
    root = tmp_path / "ollama"
    add_to_ollama(root, "plain", model=(tmp_path / "a.gguf").read_bytes())
    add_to_ollama(root, "short", model=(tmp_path / "a.gguf").read_bytes(), params=b'{"num_ctx": 8}')
    text = "the mesh and a node, " * 3
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", ollama_dirs=(root,))
        client = await client_of(node, mesh)

        async def answer(path, model, **body):
            return (await client.post(path, json={"model": model, **body})).json()

        cut = await answer("/api/embed", "plain", input=text, options={"num_ctx": 8})
        assert (await answer("/api/embed", "short", input=text))["embeddings"] == cut["embeddings"]
        assert (await answer("/v1/embeddings", "short", input=text))["data"][0]["embedding"] == cut["embeddings"][0]
        older = await answer("/api/embeddings", "plain", prompt=text, options={"num_ctx": 8})
        assert await answer("/api/embeddings", "short", prompt=text) == older
        assert (await answer("/api/embed", "short", input=text, options={"num_ctx": 10}))["prompt_eval_count"] == 10
        assert (await answer("/api/show", "short"))["parameters"] == "num_ctx 8"
