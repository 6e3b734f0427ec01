"""The routes of OpenAI's Responses API, under ``/v1/responses``."""

from __future__ import annotations

import re
from typing import Any

import msgspec
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

from meshmoe.api.callers import caller_of
from meshmoe.api.errors import JsonResponse
from meshmoe.api.openai.chat import ask
from meshmoe.api.openai.response_dialect import ResponsesDialect
from meshmoe.api.openai.response_input import Item, ResponsesBody, as_chat, conversation, with_found_tools
from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.openai.response_tools import functions_of
from meshmoe.api.prompt.chat_encoder import count_chat
from meshmoe.api.prompt.encoder import PromptEncoder, use_encoder
from meshmoe.api.prompt.request_body import read_request
from meshmoe.api.request_state import state_of
from meshmoe.api.streaming import respond
from meshmoe.core.errors import RequestError

type _Json = dict[str, Any]

_LIMIT = 20
_LIMIT_MAX = 100
"""The default and the largest size of a page of input items, as at OpenAI."""


async def responses(request: Request) -> ASGIApp:
    """Answer ``POST /v1/responses``."""
    body, items, encoder = await _asked(request)
    chat = as_chat(body, items)
    skipped_tools = sum(not functions_of([tool]) for tool in body.tools or ())
    truncate = body.truncation == "auto"
    generations, (reader,) = await ask(encoder, chat, truncate=truncate, skipped_tools=skipped_tools)
    response_id = state_of(request).response_id
    sampling = encoder.settings(chat).sampling  # the response reports what was used
    body = replace(with_found_tools(body, items), temperature=sampling.get("temperature"), top_p=sampling.get("top_p"))
    store = store_of(request) if state_of(request).forwarded is None else None
    dialect = ResponsesDialect(encoder.model.model_name, body, items, reader, store, response_id)
    return await respond(request, generations, dialect, stream=bool(body.stream))


async def input_tokens(request: Request) -> JsonResponse:
    """Answer ``POST /v1/responses/input_tokens``."""
    body, items, encoder = await _asked(request)
    chat = as_chat(body, items)
    count = await count_chat(encoder, chat, truncate=body.truncation == "auto")
    return JsonResponse({"object": "response.input_tokens", "input_tokens": count})


def store_of(request: Request) -> ResponseStore:
    """Return the responses that this node has stored for a request's caller."""
    store: ResponseStore = request.app.state.responses
    return store.of(caller_of(request).id)


async def _asked(request: Request) -> tuple[ResponsesBody, list[Item], PromptEncoder]:
    body = await read_request(request, ResponsesBody)
    encoder = await use_encoder(request)
    if state_of(request).forwarded is not None and isinstance(body.input, list):  # It is the whole conversation.
        return body, body.input, encoder
    return body, conversation(body, store_of(request)), encoder


async def stored_response(request: Request) -> Response:
    """Answer ``GET`` and ``DELETE`` of ``/v1/responses/{id}``."""
    store = store_of(request)
    name = request.path_params["id"]
    if request.method == "DELETE":
        store.drop(name)
        return JsonResponse({"id": name, "object": "response", "deleted": True})
    if request.query_params.get("stream", "false").lower() not in ("false", "0"):
        what = "only a background response can be streamed again, and this node has none: leave out `stream`"
        raise RequestError(what, param="stream", code="unsupported_parameter")
    return Response(store.response(name), media_type="application/json")


async def input_items(request: Request) -> JsonResponse:
    """Answer ``GET /v1/responses/{id}/input_items`` with ``limit`` items ``after`` one, newest first by default."""
    store = store_of(request)
    name = request.path_params["id"]
    answered = len(msgspec.json.decode(store.response(name))["output"])
    asked = msgspec.json.decode(store.conversation(name))
    items = [
        _listed(item, f"{name.removeprefix('resp_')}{at}") for at, item in enumerate(asked[: len(asked) - answered])
    ]
    query = request.query_params
    if query.get("order", "desc") not in ("asc", "desc"):
        raise RequestError("order must be asc or desc", param="order", code="invalid_value")
    if query.get("order") != "asc":
        items.reverse()
    limit = query.get("limit", str(_LIMIT))
    if not re.fullmatch(r"[0-9]{1,3}", limit) or not 1 <= int(limit) <= _LIMIT_MAX:
        raise RequestError(f"limit must be from 1 to {_LIMIT_MAX}", param="limit", code="invalid_value")
    if after := query.get("after"):
        ends_by_id = {item["id"]: at + 1 for at, item in enumerate(items)}
        if after not in ends_by_id:
            raise RequestError(f"{after[:80]!r} is no input item of this response", param="after", http_status=404)
        items = items[ends_by_id[after] :]
    page = items[: int(limit)]
    ends = {"first_id": page[0]["id"], "last_id": page[-1]["id"]} if page else {}
    return JsonResponse({"object": "list", "data": page, "has_more": len(page) < len(items), **ends})


def _listed(item: _Json, name: str) -> _Json:
    """Fill in the fields of an item that clients may omit."""
    if item.get("type", "message") != "message":
        return {"id": name, **item}
    role = item.get("role", "user")
    content = item.get("content")
    if isinstance(content, str):
        content = [{"type": "output_text" if role == "assistant" else "input_text", "text": content}]
    return {"id": f"msg_{name}", "status": "completed", **item, "type": "message", "role": role, "content": content}
