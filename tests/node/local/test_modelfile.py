"""One of Ollama's downloads follows its Modelfile when a node serves it as a local model."""

import json
from string import ascii_letters

import pytest

from tests.node.local.ollama_store import add_to_ollama, weights_without_template
from tests.node.local.support import client_of, in_trio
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
async def test_a_response_ends_at_the_modelfiles_stop_strings_and_at_the_requests(tiny, tmp_path):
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
            for model, stop in (("endless", []), ("endless", stops), ("ending", []), ("ending", ["never"])):
                answer = await client.post(path, json={"model": model, "stop": stop, **GREEDY, **body})
                assert answer.status_code == 200, answer.text
                texts.append(text_of(answer.json()))
            whole, *stopped = texts
            assert stopped == [stopped[0]] * 3
            assert len(stopped[0]) < len(whole)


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
