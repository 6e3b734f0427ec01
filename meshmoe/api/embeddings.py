"""The embedding routes of OpenAI's and Ollama's APIs, and reranking as Cohere, Jina and llama.cpp offer it."""

from __future__ import annotations

import base64
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Annotated, Any, Literal, TypeVar, cast

import msgspec
import torch
import trio
from msgspec import Meta
from starlette.requests import Request
from torch import Tensor

from meshmoe.api.errors import JsonResponse, unsupported, wrong
from meshmoe.api.models import selection_of, use_embedder
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.streaming import watching
from meshmoe.core.errors import cause
from meshmoe.engine.embedding.inputs import Limit
from meshmoe.model.embedding.description import TOKENS_MAX

INPUTS_MAX = 2048
"""The most inputs or documents in one request, as in OpenAI's API."""

Positive = Annotated[int, Meta(ge=1, lt=1 << 31)]

T = TypeVar("T")


class EmbeddingsBody(msgspec.Struct, kw_only=True):
    """Body of ``POST /v1/embeddings``. ``truncate_prompt_tokens`` is vLLM's; -1 stands for the model's limit."""

    model: str | None = None
    input: str | list[str | int | list[int]]
    dimensions: Positive | None = None
    encoding_format: Literal["float", "base64"] | None = None
    truncate_prompt_tokens: Annotated[int, Meta(ge=-1, lt=1 << 31)] | None = None
    add_special_tokens: bool | None = None


class OllamaOptions(msgspec.Struct):
    """The one option that affects embeddings."""

    num_ctx: int | None = None


class OllamaEmbedBody(msgspec.Struct, kw_only=True):
    """Body of ``POST /api/embed``, which has ``input``, and of the older ``/api/embeddings``, which has ``prompt``."""

    input: str | list[str] | None = None
    prompt: str | None = None
    truncate: bool | None = None
    dimensions: Annotated[int, Meta(ge=0, lt=1 << 31)] | None = None
    options: OllamaOptions | None = None

    @property
    def limit(self) -> Limit:
        """Ollama truncates long inputs unless it is told not to."""
        tokens = self.options.num_ctx if self.options is not None else None
        advice = "shorten it, or leave out truncate: false" if self.truncate is False else None
        return Limit(tokens if tokens is not None and tokens > 0 else TOKENS_MAX, advice)


class Document(msgspec.Struct):
    """A document that is sent as an object."""

    text: str


class RerankBody(msgspec.Struct, kw_only=True):
    """Body of ``POST /v1/rerank``."""

    model: str | None = None
    query: str
    documents: Annotated[list[str | Document], Meta(max_length=INPUTS_MAX)]
    top_n: Annotated[int, Meta(ge=0, lt=1 << 31)] | None = None
    return_documents: bool | None = None
    max_tokens_per_doc: Positive | None = None


async def embeddings(request: Request) -> JsonResponse:
    """Answer ``POST /v1/embeddings``."""
    body = decode_json(await request.body(), EmbeddingsBody)
    if body.add_special_tokens is False:
        raise unsupported("add_special_tokens", "the model's special tokens are always added to a text")
    inputs = _inputs(body.input)
    if body.truncate_prompt_tokens:
        limit = Limit(body.truncate_prompt_tokens if body.truncate_prompt_tokens > 0 else TOKENS_MAX, None)
    else:
        limit = Limit(TOKENS_MAX, "split it into shorter texts, or send truncate_prompt_tokens: -1")
    embedder = await use_embedder(request, "embed")
    vectors, tokens = await _while_wanted(request, partial(embedder.embed, inputs, limit, dimensions=body.dimensions))
    encoded = await _encode(vectors, _as_base64 if body.encoding_format == "base64" else Tensor.tolist)
    return JsonResponse(
        {
            "object": "list",
            "data": [{"object": "embedding", "index": index, "embedding": one} for index, one in enumerate(encoded)],
            "model": selection_of(request).name,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
        }
    )


async def ollama_embed(request: Request) -> JsonResponse:
    """Answer ``POST /api/embed``, whose vectors always have unit length. Without input it only loads the model."""
    body = decode_json(await request.body(), OllamaEmbedBody)
    if body.prompt and not body.input:
        raise unsupported("prompt", "send input, or use /api/embeddings")
    inputs = _inputs(body.input) if body.input else []
    began_ns = time.perf_counter_ns()
    embedder = await use_embedder(request, "embed")
    answer: dict[str, Any] = {"model": selection_of(request).name, "embeddings": []}
    answer["load_duration"] = time.perf_counter_ns() - began_ns
    if inputs:
        embed = partial(embedder.embed, inputs, body.limit, dimensions=body.dimensions or None, normalize=True)
        vectors, answer["prompt_eval_count"] = await _while_wanted(request, embed)
        answer["embeddings"] = await _encode(vectors, Tensor.tolist)
    return JsonResponse({**answer, "total_duration": time.perf_counter_ns() - began_ns})


async def ollama_embeddings(request: Request) -> JsonResponse:
    """Answer ``POST /api/embeddings``. Without a prompt it only loads the model."""
    body = decode_json(await request.body(), OllamaEmbedBody)
    if body.input and not body.prompt:
        raise unsupported("input", "send prompt, or use /api/embed")
    embedder = await use_embedder(request, "embed")
    if not body.prompt:
        return JsonResponse({"embedding": []})
    embed = partial(embedder.embed, [body.prompt], body.limit, dimensions=body.dimensions or None)
    vectors, _ = await _while_wanted(request, embed)
    return JsonResponse({"embedding": vectors[0].tolist()})


async def rerank(request: Request) -> JsonResponse:
    """Answer ``POST /v1/rerank`` with the documents in order of relevance, and scores from 0 to 1."""
    body = decode_json(await request.body(), RerankBody)
    texts = [one if isinstance(one, str) else one.text for one in body.documents]
    embedder = await use_embedder(request, "rerank")
    score = partial(embedder.rerank, body.query, texts, document_tokens_max=body.max_tokens_per_doc)
    logits, tokens = await _while_wanted(request, score)
    results = []
    for index in sorted(range(len(texts)), key=lambda index: -logits[index])[: body.top_n or None]:
        document = {"document": {"text": texts[index]}} if body.return_documents else {}
        results.append({"index": index, "relevance_score": _sigmoid(logits[index]), **document})
    return JsonResponse(
        {
            "id": f"rerank-{secrets.token_hex(12)}",
            "object": "list",
            "model": selection_of(request).name,
            "results": results,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
        }
    )


def _sigmoid(logit: float) -> float:
    return math.exp(min(logit, 0)) / (1 + math.exp(-abs(logit)))


def _inputs(given: str | Sequence[str | int | list[int]]) -> list[str | list[int]]:
    """Normalize the four forms of ``input``: a text, texts, token ids, or lists of token ids."""
    if isinstance(given, str):
        return [given]
    kinds = set(map(type, given))
    if kinds == {int}:
        return [cast("list[int]", given)]
    if kinds not in ({str}, {list}):
        raise wrong("input", "expected a string, a list of strings, a list of token ids, or a list of such lists")
    if len(given) > INPUTS_MAX:
        raise wrong("input", f"{len(given)} inputs are more than the limit of {INPUTS_MAX}: send several requests")
    return cast("list[str | list[int]]", given)


async def _while_wanted(request: Request, compute: Callable[[], Awaitable[T]]) -> T:
    """Compute until the client disconnects or the node stops."""
    try:
        async with watching(request):
            result = await compute()
    except Exception as group:
        raise cause(group) from None
    return result


async def _encode(vectors: Tensor, convert: Callable[[Tensor], Any]) -> list[msgspec.Raw]:
    """Encode each vector as JSON. Millions of numbers at once would block the event loop, which streams tokens too."""
    encoded = []
    for some in torch.split(vectors, 64):
        encoded += [msgspec.Raw(msgspec.json.encode(convert(vector))) for vector in some]
        await trio.lowlevel.checkpoint()
    return encoded


def _as_base64(vector: Tensor) -> str:
    return base64.b64encode(vector.numpy().astype("<f4").tobytes()).decode()
