"""Embeddings and reranking through a real node, with the clients that people use."""

import math
import shutil
from contextlib import asynccontextmanager

import httpx2
import ollama
import openai
import pytest
import torch

from meshmoe.api.embeddings import EmbeddingsBody, _prompt
from meshmoe.core.errors import RequestError
from meshmoe.encoders.embedding_files.directory import open_directory
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.api.serving import Served
from tests.encoders.embedding_files.embedding_models import (
    TEXTS,
    TOKENS_MAX,
    VOCABULARY,
    logits,
    make_model,
    write_json,
)
from tests.encoders.embedding_support import LONG, expected, unit
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.xdist_group("embeddings")


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("models")
    vectors = make_model(root / "vectors", normalize=False)
    write_json(vectors / "config_sentence_transformers.json", {"prompts": {"query": "node ", "passage": "token "}})
    return vectors, make_model(root / "scores", pooling="rerank")


@pytest.fixture(scope="module")
def url(models, tmp_path_factory):
    root = tmp_path_factory.mktemp("node")

    @asynccontextmanager
    async def opened():
        async with open_test_mesh(root) as mesh:
            chat = make_tiny_checkpoint("qwen3_moe", root / "chat")
            node = await mesh.add("a", chat, 1.0, local_models=(*models, shutil.copytree(chat, root / "other")))
            await mesh.settle()
            yield node

    with Served(None, root / "m.sock", ("127.0.0.1", 0), opened) as served:
        yield f"http://127.0.0.1:{served.addresses.http[1]}"


def close(found, wanted):
    torch.testing.assert_close(torch.tensor(found), wanted, atol=1e-5, rtol=0)


def test_openai_client(url, models):
    create = openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0).embeddings.create
    wanted = unit(expected(models[0], "mean", [*TEXTS, LONG]))
    for options in ({}, {"encoding_format": "float"}):  # the client's default is base64
        answer = create(model="vectors", input=TEXTS, **options)
        close([one.embedding for one in answer.data], wanted[:-1])
    assert (answer.model, [one.index for one in answer.data]) == ("vectors", [0, 1, 2, 3])
    one = create(model="VECTORS", input=[2, 5, 6, VOCABULARY.index("."), 3], dimensions=4)
    close(one.data[0].embedding, unit(wanted[:1, :4])[0])
    assert one.usage.prompt_tokens == 5
    with pytest.raises(openai.BadRequestError, match="truncate_prompt_tokens") as raised:
        create(model="vectors", input=LONG)
    assert raised.value.code == "context_length_exceeded"
    close(create(model="vectors", input=LONG, extra_body={"truncate_prompt_tokens": -1}).data[0].embedding, wanted[-1])


@pytest.mark.parametrize(
    ("fields", "text"),
    [({}, "a"), ({"prompt_name": "query"}, "node a"), ({"input_type": "search_document"}, "token a")],
)
def test_prompts_and_raw_vectors(url, models, fields, text):
    body = {"model": "vectors", "input": "a", "normalize": False, **fields}
    (found,) = httpx2.post(f"{url}/v1/embeddings", json=body, timeout=60).json()["data"]
    close(found["embedding"], expected(models[0], "mean", [text])[0])


@pytest.mark.parametrize(
    ("input_type", "prompt"),
    [("query", "q: "), ("classification", "c: "), ("document", ""), ("clustering", None), (None, None)],
)
def test_an_input_type_selects_its_prompt_and_an_unknown_one_keeps_the_default(input_type, prompt):
    body = EmbeddingsBody(input="a", input_type=input_type)
    assert _prompt(body, {"search_query": "q: ", "Classification": "c: "}) == prompt


@pytest.mark.parametrize("field", ["input_type", "prompt_name"])
def test_a_prompt_that_the_model_leaves_out_of_the_pooling_is_refused(tmp_path, field):
    path = make_model(tmp_path / "model")
    write_json(path / "config_sentence_transformers.json", {"prompts": {"query": "node ", "document": ""}})
    write_json(path / "1_Pooling" / "config.json", {"pooling_mode": "mean", "include_prompt": False})
    prompts = open_directory(path).prompts
    assert _prompt(EmbeddingsBody(input="a", **{field: "document"}), prompts) == ""
    with pytest.raises(RequestError, match=f"{field}: this model leaves its prompt out of the pooling"):
        _prompt(EmbeddingsBody(input="a", **{field: "query"}), prompts)


def test_reranking_by_fields(url, models):
    documents = [{"id": 1, "title": "mesh", "text": "a"}, {"id": 2, "title": "token", "text": "b"}]
    for fields, texts in (
        (["title"], ["mesh", "token"]),
        (["text", "title"], ["text: a\ntitle: mesh", "text: b\ntitle: token"]),
    ):
        body = {"model": "scores", "query": "node", "documents": documents, "rank_fields": fields, "top_k": 1}
        (best,) = httpx2.post(f"{url}/rerank", json={**body, "return_documents": True}, timeout=60).json()["results"]
        scores = torch.tensor(logits(models[1], "node", texts)).sigmoid()
        assert best["document"] == documents[scores.argmax()]
        assert best["relevance_score"] == pytest.approx(scores.max().item(), abs=1e-5)


def test_ollama_client(url, models):
    client, wanted = ollama.Client(url), expected(models[0], "mean", ["a", LONG])
    answer = client.embed("vectors", ["a", LONG])
    close(answer.embeddings, unit(wanted))
    assert answer.prompt_eval_count == 3 + TOKENS_MAX
    close(client.embed("vectors", "a", dimensions=8).embeddings, unit(wanted[:1, :8]))
    close(client.embeddings("vectors", "a").embedding, wanted[0])
    assert client.embed("vectors", "").embeddings == []
    listed = {one["name"]: one["capabilities"] for one in httpx2.get(f"{url}/api/tags", timeout=60).json()["models"]}
    assert listed == {"chat": ["completion"], "other": ["completion"], "vectors": ["embedding"], "scores": ["rerank"]}
    assert client.embed("vectors", LONG, options={"num_ctx": 10}).prompt_eval_count == 10
    with pytest.raises(ollama.ResponseError, match="maximum context length"):
        client.embed("vectors", LONG, truncate=False)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/api/embed", lambda text: {"input": ["a", text]}),
        ("/api/embeddings", lambda text: {"prompt": text}),
        ("/v1/embeddings", lambda text: {"input": text, "truncate_prompt_tokens": -1}),
        ("/v1/rerank", lambda text: {"model": "scores", "query": "", "documents": [text]}),
    ],
)
def test_a_response_says_how_many_tokens_were_cut(url, path, body):
    def answer(words):
        return httpx2.post(url + path, json={"model": "vectors", **body("a " * words)}, timeout=60).json()

    assert "meshmoe" not in answer(1)
    special_tokens = 3 if "rerank" in path else 2
    assert answer(TOKENS_MAX + 7)["meshmoe"]["dropped"]["tokens"] == 7 + special_tokens


@pytest.mark.parametrize("keep", [False, "NONE"])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/embeddings", lambda text: {"model": "vectors", "input": text, "truncate_prompt_tokens": -1}),
        ("/v1/rerank", lambda text: {"model": "scores", "query": "node", "documents": ["a", text]}),
        ("/v1/rerank", lambda text: {"model": "scores", "query": text, "documents": ["a"]}),
    ],
)
def test_no_input_is_cut_that_the_client_wants_to_keep(url, path, body, keep):
    assert httpx2.post(url + path, json={**body("mesh"), "truncate": keep}, timeout=60).status_code == 200
    refused = httpx2.post(url + path, json={**body(LONG), "truncate": keep}, timeout=60)
    assert refused.json()["error"]["code"] == "context_length_exceeded"


def test_reranking(url, models):
    body = {"model": "scores", "query": "node", "documents": [*TEXTS, {"text": LONG}]}
    scores = [1 / (1 + math.exp(-logit)) for logit in logits(models[1], "node", [*TEXTS, LONG])]
    results = httpx2.post(f"{url}/v1/rerank", json=body, timeout=60).json()["results"]
    assert [one["index"] for one in results] == sorted(range(5), key=lambda index: -scores[index])
    assert [one["relevance_score"] for one in results] == pytest.approx(sorted(scores, reverse=True), abs=1e-5)
    (best,) = httpx2.post(f"{url}/rerank", json={**body, "top_n": 1, "return_documents": True}).json()["results"]
    assert best == {**results[0], "document": {"text": [*TEXTS, LONG][best["index"]]}}
    assert httpx2.post(f"{url}/v2/rerank", json={**body, "documents": []}).json()["results"] == []


@pytest.mark.parametrize(
    ("path", "body", "words"),
    [
        ("/v1/embeddings", {}, "input is missing"),
        ("/v1/embeddings", {"input": []}, "input: expected a string"),
        ("/v1/embeddings", {"input": ["a", 1]}, "input: expected a string"),
        ("/v1/embeddings", {"input": ["a"] * 2049}, "limit of 2048"),
        ("/v1/embeddings", {"input": "a", "dimensions": 0}, "dimensions"),
        ("/v1/embeddings", {"input": "a", "encoding_format": "int8"}, "encoding_format"),
        ("/v1/embeddings", {"input": "a", "model": "scores"}, "use vectors"),
        ("/v1/embeddings", {"input": "a", "model": None}, "use vectors"),
        ("/v1/embeddings", {"input": "a", "output_dimension": 8}, "send dimensions"),
        ("/v1/embeddings", {"input": "a", "prompt_name": "x"}, "prompts are: query, passage"),
        ("/v1/rerank", {"query": "a", "documents": [{"title": "b"}]}, "documents[0].text"),
        ("/v1/rerank", {"query": "a", "documents": ["b"], "raw_scores": True}, "raw_scores is not supported"),
        ("/v1/rerank", {"model": "scores", "query": "a", "documents": ["b"], "instruction": "c"}, "takes no instr"),
        ("/api/embed", {"prompt": "a"}, "send input"),
        ("/api/embeddings", {"input": "a"}, "send prompt"),
        ("/v1/rerank", {"query": "a", "documents": ["b"]}, "use scores"),
        ("/v1/completions", {"prompt": "a"}, "not for text generation"),
    ],
)
def test_bad_requests(url, path, body, words):
    response = httpx2.post(url + path, json={"model": "vectors", **body}, timeout=60)
    assert response.status_code == 400
    assert words in response.text
