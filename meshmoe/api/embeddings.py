"""The embedding routes of OpenAI's and Ollama's APIs, and reranking as Cohere, Jina and llama.cpp offer it.

- A node queues up to 8,192 concurrent requests, and answers 429 beyond that. Programs alternate, and so do short
  and long requests.
- A request has at most 2,048 inputs or documents. The limit for one input is the model's own (``max_seq_length``, which
  is 256 tokens for all-MiniLM-L6-v2), and never above 8,192 tokens. Padding that yields no tokens does not count, but
  an input is refused if its first 4 million characters are almost all padding.
- The ``num_ctx`` of a Modelfile truncates inputs on every route, as in Ollama, unless ``truncate`` is false.
- ``dimensions`` keeps the leading dimensions of each vector, before normalization. That suits only models that were
  trained for it, such as Qwen3-Embedding.
- Reranking returns ``results`` in order of relevance. Each has the document's ``index`` and a ``relevance_score`` from
  0 to 1, which is the sigmoid of the model's logit.
- Some models expect a prefix such as ``query: ``. Add it yourself, or select one of a safetensors model's prompts with
  ``prompt_name`` or ``input_type`` (``query``, ``document``).
- Other servers' fields that would change the result, such as ``task`` and ``raw_scores``, are refused. So are model
  settings that cannot be applied.
- Token ids must come from the model's own tokenizer, and include its special tokens. LangChain's ``OpenAIEmbeddings``
  sends the ids of OpenAI's tokenizer by default. The node refuses those, because they lack the special tokens. A model
  without special tokens takes only text. Pass ``check_embedding_ctx_length=False``, or use ``OllamaEmbeddings``.
"""

from __future__ import annotations

import base64
import math
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
import torch
import trio
from msgspec import Meta
from starlette.requests import Request
from torch import Tensor

from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import modelfile_for, selection_of, use_embedder
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.prompt.request_body import listed_prompts
from meshmoe.api.prompt.unsupported_fields import REFUSED_FOR_VECTORS, refuse_unsupported
from meshmoe.api.request_state import MEMORY_KEY, state_of
from meshmoe.api.streaming import dropped_field, ollama_durations, while_wanted
from meshmoe.chat.dropped import DroppedInput
from meshmoe.chat.errors import unsupported, wrong
from meshmoe.chat.formats.modelfile import context_tokens_of
from meshmoe.encoders.embedding.embedder import Embeddings, Scores
from meshmoe.encoders.embedding.inputs import Limit
from meshmoe.encoders.embedding_files.description import TOKENS_MAX

_INPUTS_MAX = 2048
"""The most inputs or documents in one request, as in OpenAI's API."""

_NUMBER_BYTES = 72
"""A number of a vector is held twice as a float, and three times as JSON on its way into the response."""

type Positive = Annotated[int, Meta(ge=1, lt=1 << 31)]

_DOCUMENT_KINDS = ("document", "passage", "corpus")
_KEPT_ADVICE = "shorten it, or leave out truncate: false"


class EmbeddingsBody(msgspec.Struct, kw_only=True):
    """Body of ``POST /v1/embeddings``, with the extensions of vLLM, Voyage and Text Embeddings Inference."""

    model: str | None = None
    input: str | list[str | int | list[int]]
    dimensions: Positive | None = None
    encoding_format: Literal["float", "base64"] | None = None
    truncate_prompt_tokens: Annotated[int, Meta(ge=-1, lt=1 << 31)] | None = None
    truncate: bool | str | None = None
    add_special_tokens: bool | None = None
    normalize: bool | None = None
    input_type: str | None = None
    prompt_name: str | None = None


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

    def limit(self, modelfile_tokens: int | None) -> Limit:
        """Ollama truncates long inputs unless it is told not to. The request's ``num_ctx`` replaces the Modelfile's."""
        tokens = self.options.num_ctx if self.options is not None else None
        advice = _KEPT_ADVICE if self.truncate is False else None
        return Limit(tokens if tokens is not None and tokens > 0 else modelfile_tokens or TOKENS_MAX, advice)


class Document(msgspec.Struct):
    """A document that was sent as a string, in the form in which it is returned."""

    text: str


class RerankBody(msgspec.Struct, kw_only=True):
    """Body of ``POST /v1/rerank``."""

    model: str | None = None
    query: str
    documents: Annotated[list[str | dict[str, Any]], Meta(max_length=_INPUTS_MAX)]
    top_n: Annotated[int, Meta(ge=0, lt=1 << 31)] | None = None
    top_k: Annotated[int, Meta(ge=0, lt=1 << 31)] | None = None
    rank_fields: list[str] | None = None
    instruction: str | None = None
    return_documents: bool | None = None
    max_tokens_per_doc: Positive | None = None
    truncate: bool | str | None = None


def _keeps_input(truncate: bool | str | None) -> bool:
    """Return whether a client forbids truncation. Cohere and NVIDIA write that as ``NONE``."""
    return str(truncate).lower() in ("false", "none") and truncate is not None


async def embeddings(request: Request) -> JsonResponse:
    """Answer ``POST /v1/embeddings``."""
    body = await _read(request, EmbeddingsBody)
    if body.add_special_tokens is False:
        raise unsupported("add_special_tokens", "the model's special tokens are always added to a text")
    inputs = _inputs(body.input)
    modelfile_tokens = await _modelfile_tokens(request)
    if body.truncate_prompt_tokens and body.truncate_prompt_tokens > 0:
        limit = Limit(body.truncate_prompt_tokens, None)
    elif body.truncate_prompt_tokens or modelfile_tokens:
        limit = Limit(modelfile_tokens or TOKENS_MAX, None)
    else:
        limit = Limit(TOKENS_MAX, "split it into shorter texts, or send truncate_prompt_tokens: -1")
    if _keeps_input(body.truncate):
        limit = limit._replace(advice=limit.advice or _KEPT_ADVICE)
    embedder = await use_embedder(request, "embed")
    prompt = _prompt(body, embedder.prompts)
    raw = body.normalize is False
    embed = partial(
        embedder.embed, inputs, limit, dimensions=body.dimensions, normalize=not raw, raw=raw, prompt=prompt
    )
    vectors, tokens, dropped_tokens = await _compute(request, embed, len(inputs) * embedder.dimensions)
    encoded = await _encode(vectors, _as_base64 if body.encoding_format == "base64" else Tensor.tolist)
    return JsonResponse(
        {
            "object": "list",
            "data": [{"object": "embedding", "index": index, "embedding": one} for index, one in enumerate(encoded)],
            "model": selection_of(request).name,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
            **_truncation(dropped_tokens),
        }
    )


async def ollama_embed(request: Request) -> JsonResponse:
    """Answer ``POST /api/embed``, whose vectors always have unit length. Without input it only loads the model."""
    body = decode_json(await request.body(), OllamaEmbedBody)
    if body.prompt and not body.input:
        raise unsupported("prompt", "send input, or use /api/embeddings")
    inputs = _inputs(body.input) if body.input else []
    embedder = await use_embedder(request, "embed")
    answer: dict[str, Any] = {"model": selection_of(request).name, "embeddings": []}
    if inputs:
        limit = body.limit(await _modelfile_tokens(request))
        embed = partial(embedder.embed, inputs, limit, dimensions=body.dimensions or None, normalize=True)
        vectors, answer["prompt_eval_count"], dropped_tokens = await _compute(
            request, embed, len(inputs) * embedder.dimensions
        )
        answer |= _truncation(dropped_tokens)
        answer["embeddings"] = await _encode(vectors, Tensor.tolist)
    meter = state_of(request).meter
    return JsonResponse(answer | ollama_durations(total=meter.total_s, load=meter.load_s))


async def ollama_embeddings(request: Request) -> JsonResponse:
    """Answer ``POST /api/embeddings``. Without a prompt it only loads the model."""
    body = decode_json(await request.body(), OllamaEmbedBody)
    if body.input and not body.prompt:
        raise unsupported("input", "send prompt, or use /api/embed")
    embedder = await use_embedder(request, "embed")
    if not body.prompt:
        return JsonResponse({"embedding": []})
    limit = body.limit(await _modelfile_tokens(request))
    embed = partial(embedder.embed, [body.prompt], limit, dimensions=body.dimensions or None)
    vectors, _, dropped_tokens = await _compute(request, embed)
    return JsonResponse({"embedding": vectors[0].tolist(), **_truncation(dropped_tokens)})


async def rerank(request: Request) -> JsonResponse:
    """Answer ``POST /v1/rerank`` with the documents in order of relevance, and scores from 0 to 1."""
    body = await _read(request, RerankBody)
    texts = [_text(one, body.rank_fields, index) for index, one in enumerate(body.documents)]
    embedder = await use_embedder(request, "rerank")
    if body.instruction and not embedder.takes_instruction:
        raise unsupported("instruction", "this model takes no instruction: leave it out, or use Qwen3-Reranker")
    score = partial(
        embedder.rerank,
        document_tokens_max=body.max_tokens_per_doc,
        instruction=body.instruction,
        advice=_KEPT_ADVICE if _keeps_input(body.truncate) else None,
    )
    logits, tokens, dropped_tokens = await _compute(request, partial(score, body.query, texts))
    results = []
    for index in sorted(range(len(texts)), key=lambda index: -logits[index])[: body.top_n or body.top_k or None]:
        sent = body.documents[index]
        document = {"document": Document(sent) if isinstance(sent, str) else sent} if body.return_documents else {}
        results.append({"index": index, "relevance_score": _sigmoid(logits[index]), **document})
    return JsonResponse(
        {
            "id": f"rerank-{secrets.token_hex(12)}",
            "object": "list",
            "model": selection_of(request).name,
            "results": results,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
            **_truncation(dropped_tokens),
        }
    )


async def _modelfile_tokens(request: Request) -> int | None:
    """Return ``num_ctx`` of the selected model's Modelfile, if any. Raises `CheckpointError` if that is damaged."""
    entry = selection_of(request).entry
    modelfile = None if entry is None else await modelfile_for(entry)
    return None if modelfile is None else context_tokens_of(modelfile)


def _truncation(dropped_tokens: int) -> dict[str, Any]:
    return dropped_field(DroppedInput(tokens=dropped_tokens))


async def _compute[Result: (Embeddings, Scores)](
    request: Request, compute: Callable[..., Awaitable[Result]], number_count: int = 0
) -> Result:
    """Call a method of `Embedder` with the request's line, for as long as the client wants the result.

    It first waits for the memory for a response with ``number_count`` numbers.
    """
    await while_wanted(request, partial(request.scope[MEMORY_KEY].grow, _NUMBER_BYTES * number_count))
    state = state_of(request)
    state.meter.begin()
    with state.meter.computing():
        result = await while_wanted(request, partial(compute, line=state.line))
    state.meter.add(prompt_tokens=result.tokens)
    return result


async def _read[Body: msgspec.Struct](request: Request, body_type: type[Body]) -> Body:
    data = await request.body()
    refuse_unsupported(decode_json(data, dict[str, msgspec.Raw]), body_type, REFUSED_FOR_VECTORS)
    return decode_json(data, body_type)


def _prompt(body: EmbeddingsBody, prompts: Mapping[str, str | None]) -> str | None:
    """Return the prompt that ``prompt_name`` or ``input_type`` selects, or None for the model's default."""
    field = "prompt_name"
    name = body.prompt_name
    if name is None:
        names = {name.lower().removeprefix("search_"): name for name, text in prompts.items() if text != ""}
        field = "input_type"
        kind = (body.input_type or "").lower().removeprefix("search_")
        found = (names[one] for one in (_DOCUMENT_KINDS if kind in _DOCUMENT_KINDS else (kind,)) if one in names)
        if (name := next(found, None)) is None:
            # As in sentence-transformers, queries and documents without their own prompt do not get the default one.
            return "" if kind in ("query", *_DOCUMENT_KINDS) else None
    if name not in prompts:
        raise wrong(field, f"this model's prompts are: {', '.join(prompts) or 'none'}")
    if prompts[name] is None:
        raise unsupported(field, "this model leaves its prompt out of the pooling, which meshmoe cannot: omit it")
    return prompts[name]


def _text(document: str | dict[str, Any], fields: list[str] | None, index: int) -> str:
    """Return the text by which a document is ranked. Several fields become lines of the form ``name: value``."""
    if isinstance(document, str):
        return document
    values = {name: document.get(name) for name in fields or ("text",)}
    for name, value in values.items():
        if not isinstance(value, str | int | float):
            raise wrong(f"documents[{index}].{name}", "expected a string: add it, or name other fields in rank_fields")
    return "\n".join(f"{name}: {value}" if len(values) > 1 else str(value) for name, value in values.items())


def _sigmoid(logit: float) -> float:
    return math.exp(min(logit, 0)) / (1 + math.exp(-abs(logit)))


def _inputs(given: str | Sequence[str | int | list[int]]) -> list[str | list[int]]:
    inputs = listed_prompts(given, "input", "invalid_value")
    if len(inputs) > _INPUTS_MAX:
        raise wrong("input", f"{len(inputs)} inputs are more than the limit of {_INPUTS_MAX}: send several requests")
    return inputs


async def _encode(vectors: Tensor, convert: Callable[[Tensor], Any]) -> list[msgspec.Raw]:
    """Encode each vector as JSON. Millions of numbers at once would block the event loop, which streams tokens too."""
    encoded = []
    for some in torch.split(vectors, 64):
        encoded += [msgspec.Raw(msgspec.json.encode(convert(vector))) for vector in some]
        await trio.lowlevel.checkpoint()
    return encoded


def _as_base64(vector: Tensor) -> str:
    return base64.b64encode(vector.numpy().astype("<f4").tobytes()).decode()
