"""Random Modelfiles and requests give the prompts and the options that they give in the real Ollama.

Ollama does not report the options in effect, and the two programs draw different random numbers. So Ollama answers
twice with one seed: the request itself, and then, without any Modelfile, the prompt and the options that meshmoe has
made of it. The answers are equal only if those are the ones that Ollama has used.

The deliberate differences:

1. On OpenAI's routes, Ollama replaces a Modelfile's temperature and top_p with 1, and for completions its presence and
   frequency penalties with 0. meshmoe keeps them.
2. Ollama formats the prompt of ``/v1/completions`` as a chat. meshmoe sends it as it is, as OpenAI does.
3. Ollama 0.24 has a default repeat_penalty of 1.1. meshmoe has none, like later versions.
4. A request's stop strings do not replace those that end a turn of the chat format.
5. ``show`` adds the defaults to the parameters, and omits those without an effect here, such as a chat model's num_ctx.
6. Stop strings do not apply to reasoning, and a response whose input was cut says so in ``meshmoe.dropped``.
7. ``/api/create`` refuses a parameter that Ollama does not have. Ollama's command does too, but its route stores it.
"""

import random
from functools import partial

import gguf
import pytest
import torch
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.node.serving.requests import Serving
from tests.encoders.embedding_files.embedding_models import make_model, write_gguf
from tests.model.ollama.models import SERVED
from tests.model.ollama.server import open_ollama
from tests.model.ollama.templates import TEMPLATES
from tests.node.local.support import client_of, in_trio
from tests.node.support import open_test_mesh
from tests.replicas.tools import TOOLS

pytestmark = pytest.mark.slow

RUNNER = {"num_ctx": 512, "num_thread": 1}
OPTIONS = {
    "temperature": (0, 0.3, 1.5),
    "top_k": (2, 5, 100),
    "top_p": (0.3, 0.6, 1),
    "min_p": (0, 0.2),
    "repeat_penalty": (1, 1.8),
    "repeat_last_n": (2, 200),
    "presence_penalty": (0, 1.5),
    "frequency_penalty": (0, 1.5),
    "num_predict": (9, 20),
    "seed": (1, 2, 3),
    "stop": (["e"], ["t", "o"], ["never"], []),
}
IN_OPENAI = {name: name for name in ("temperature", "top_p", "presence_penalty", "frequency_penalty", "seed", "stop")}
IN_OPENAI["num_predict"] = "max_tokens"
RESET_BY_OLLAMA = {
    "/v1/chat/completions": {"temperature": 1, "top_p": 1},
    "/v1/completions": {"temperature": 1, "top_p": 1, "presence_penalty": 0, "frequency_penalty": 0},
}
DEFAULTS_SHOWN = {"temperature": ["0.8"], "top_k": ["40"], "top_p": ["0.9"], "repeat_last_n": ["64"]}


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    """Ollama with a model that has no Modelfile. Its blobs are a link, as after a move to another drive."""
    program = TOOLS / "ollama/bin/ollama"
    if not program.exists():
        pytest.skip("needs Ollama, which .ci/replica-tools downloads")
    home = tmp_path_factory.mktemp("ollama")
    (home / "models").mkdir()
    (home / "models/blobs").symlink_to(tmp_path_factory.mktemp("drive"))
    with open_ollama(program, home) as server:
        SERVED["mistral"].write(checkpoint := tmp_path_factory.mktemp("checkpoint"))
        server.create("bare", checkpoint, template="{{ .Prompt }}", parameters=RUNNER)
        yield server


def some(draw, choices, share):
    return {name: draw.choice(values) for name, values in choices.items() if draw.random() < share}


def random_layers(draw):
    examples = [{"role": "user", "content": "2+2?"}, {"role": "assistant", "content": "4"}]
    choices = {"template": list(TEMPLATES.values()), "system": ("Be brief.", 'Say "ü".\n'), "messages": (examples,)}
    return some(draw, choices, 0.5) | {"parameters": some(draw, OPTIONS, 0.3)}


def random_request(draw, route):
    options = some(draw, OPTIONS, 0.2)
    system = draw.choice(("", "Be kind."))
    history = draw.choice(([], [("user", "Hi"), ("assistant", "Hello")]))
    turns = [*([("system", system)] if system else []), *history, ("user", "Go on")]
    body = {"messages": [{"role": role, "content": content} for role, content in turns]}
    if route == "/api/generate":
        body = {"prompt": "Go on", **({"raw": True} if draw.random() < 0.3 else {"system": system})}
    if route == "/v1/completions":
        body = {"prompt": "Go on"}
    if route.startswith("/api/"):
        return {**body, "options": options, "stream": False}
    return body | {IN_OPENAI[name]: value for name, value in options.items() if name in IN_OPENAI}


def options_of(sampling):
    """Write the engine's parameters as Ollama's options."""
    same = ("temperature", "top_k", "top_p", "min_p", "presence_penalty", "frequency_penalty", "seed", "stop")
    renamed = {"repeat_penalty": sampling.repetition_penalty, "repeat_last_n": sampling.penalty_tokens}
    return {name: getattr(sampling, name) for name in same} | renamed | {"num_predict": sampling.max_tokens}


def outcome(answer):
    """Return the numbers of tokens in a prompt and its response, and the text, on any route."""
    if "usage" in answer:
        (choice,) = answer["choices"]
        text = choice["text"] if "text" in choice else choice["message"]["content"]
        return answer["usage"]["prompt_tokens"], answer["usage"]["completion_tokens"], text
    text = answer["response"] if "response" in answer else answer["message"]["content"]
    return answer["prompt_eval_count"], answer.get("eval_count", 0), text


def compare(ollama, route, request, prompt, generation):
    """Check that Ollama answers a request as it answers the prompt and the options that meshmoe has made of it."""
    options = options_of(generation.sampling)
    options |= {name: value for name, value in RESET_BY_OLLAMA.get(route, {}).items() if name not in request}
    if route == "/v1/completions":
        assert prompt == request["prompt"]
        formatted = ollama.post("/api/generate", model=request["model"], prompt=prompt, _debug_render_only=True)
        prompt = formatted["_debug_info"]["rendered_template"]
    replay = partial(ollama.post, "/api/generate", model="bare", prompt=prompt, raw=True)
    replay(options={"num_predict": 1})  # both answers then start from the same KV cache, with the same rounding
    theirs = outcome(ollama.post(route, **request))
    assert outcome(replay(options=options)) == theirs, (route, request, prompt, options)
    if route != "/v1/completions":
        assert len(generation.prompt_ids) == theirs[0]


def shown(answer):
    parameters = {}
    for line in answer["parameters"].splitlines():
        name, value = line.split(maxsplit=1)
        parameters.setdefault(name, []).append(value)
    fields = {name: answer.get(name) for name in ("system", "template", "messages")}
    return fields | {"parameters": parameters, "family": answer["details"]["family"]}


@pytest.mark.parametrize("seed", range(3))
@in_trio
async def test_chats_and_completions_have_ollamas_prompts_and_options(ollama, tiny, tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    generations = []
    generate = Serving.generate
    monkeypatch.setattr(Serving, "generate", lambda self, one: generations.append(one) or generate(self, one))
    post = partial(trio.to_thread.run_sync, lambda route, body: ollama.post(route, **body))
    pinned = {"repeat_penalty": 1, "seed": 7, "num_predict": 30}
    await post(
        "/api/create", {"model": "base", "from": "bare", "template": TEMPLATES["exchanges"], "parameters": pinned}
    )
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", ollama_dirs=(ollama.directory,))
        client = await client_of(node, mesh)
        for _ in range(4):
            # Both programs derive a model in two steps, and copy it. meshmoe also reads Ollama's from its store.
            first, second = random_layers(draw), random_layers(draw)
            for owner in ("theirs", "ours"):
                for route, body in (
                    ("/api/create", {"model": f"{owner}-parent", "from": "base", **first}),
                    ("/api/create", {"model": f"{owner}-child", "from": f"{owner}-parent", **second}),
                    ("/api/copy", {"source": f"{owner}-child", "destination": owner}),
                ):
                    if owner == "theirs":
                        await post(route, body)
                    else:
                        (await client.post(route, json=body)).raise_for_status()
            expected = shown(await post("/api/show", {"model": "theirs"}))
            parameters = DEFAULTS_SHOWN | expected["parameters"]
            expected["parameters"] = {name: value for name, value in parameters.items() if name not in RUNNER}
            for name in ("theirs", "ours"):
                assert shown((await client.post("/api/show", json={"model": name})).json()) == expected
            tokenizer = (await node.models.card_of(await node.models.select("base"))).tokenizer
            for route in ("/api/chat", "/api/generate", "/v1/chat/completions", "/v1/completions") * 2:
                request = random_request(draw, route) | {"model": "theirs"}
                for name in ("theirs", "ours"):
                    (await client.post(route, json=request | {"model": name})).raise_for_status()
                read, created = generations[-2:]
                assert (created.prompt_ids, created.sampling) == (read.prompt_ids, read.sampling)
                prompt = tokenizer.decode(read.prompt_ids[1:])  # Ollama adds the BOS token
                await trio.to_thread.run_sync(compare, ollama, route, request, prompt, read)


@in_trio
async def test_embeddings_are_cut_where_ollama_cuts_them(ollama, tiny, tmp_path):
    file = tmp_path / "file/model.gguf"
    file.parent.mkdir()
    source = make_model(tmp_path / "source", "bert")
    write_gguf(source, file, gguf.PoolingType.MEAN, more=lambda writer: writer.add_eos_token_id(3))
    for name, tokens in (("short", 8), ("longer", 12)):
        ollama.create(name, file.parent, parameters={"num_ctx": tokens, "num_thread": 1})
    draw = random.Random(0)
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", ollama_dirs=(ollama.directory,))
        client = await client_of(node, mesh)
        for name in ("short", "longer"):
            for route, more in (
                ("/api/embed", {}),
                ("/v1/embeddings", {}),
                ("/api/embed", {"options": {"num_ctx": 10}}),
            ):
                texts = [" ".join(draw.choices(("the", "mesh", "and", "a"), k=words)) for words in (3, 20)]
                request = {"model": name, "input": texts, **more}
                theirs = await trio.to_thread.run_sync(partial(ollama.post, route, **request))
                ours = (await client.post(route, json=request)).json()
                assert vectors_of(ours)[0] == vectors_of(theirs)[0], request
                torch.testing.assert_close(vectors_of(ours)[1], vectors_of(theirs)[1], atol=0.01, rtol=0)


@in_trio
async def test_ollamas_command_creates_a_model_from_what_it_shows(ollama, tiny, tmp_path):
    messages = [{"role": "user", "content": 'Say "2"'}, {"role": "assistant", "content": "2"}]
    layers = {"template": TEMPLATES["system first"], "system": 'Be "brief".\nAlways.', "messages": messages}
    ollama.post(
        "/api/create", model="odd", **{"from": "bare"}, **layers, parameters={"stop": [" Q:", "\n"], "top_p": 0.5}
    )
    async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as nursery:
        places = {"models_dir": tmp_path / "models", "ollama_dirs": (ollama.directory,)}
        node = await mesh.add("a", tiny(), 1.0, allow_pull=True, **places)
        _, (_, port) = await nursery.start(serve_api, node, tmp_path / "s", ("127.0.0.1", 0))
        client = await client_of(node, mesh)

        async def command(*arguments):
            environment = {"HOME": str(tmp_path), "OLLAMA_HOST": f"127.0.0.1:{port}"}
            program = [TOOLS / "ollama/bin/ollama", *arguments]
            return (await trio.run_process(program, env=environment, cwd=tmp_path, capture_stdout=True)).stdout

        (tmp_path / "Modelfile").write_bytes(await command("show", "--modelfile", "odd"))
        await command("create", "again")
        await command("cp", "again", "copied")
        await command("rm", "again")
        answers = [(await client.post("/api/show", json={"model": name})).json() for name in ("odd", "copied")]
        assert shown(answers[0]) == shown(answers[1])
        assert answers[1]["modelfile"].count("\n") == answers[0]["modelfile"].count("\n")
        nursery.cancel_scope.cancel()


def vectors_of(answer):
    """Return the number of tokens and the vectors, on either route."""
    if "usage" in answer:
        return answer["usage"]["prompt_tokens"], torch.tensor([one["embedding"] for one in answer["data"]])
    return answer["prompt_eval_count"], torch.tensor(answer["embeddings"])
