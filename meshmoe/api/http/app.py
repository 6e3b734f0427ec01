"""The application: which path is answered by whom; and what tells of it, the page's files and ``/openapi.json``."""

from __future__ import annotations

from collections.abc import Collection
from functools import cache
from hashlib import sha256
from importlib import resources
from importlib.resources.abc import Traversable
from typing import Any, NamedTuple

import msgspec
import trio
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp

from meshmoe import __version__
from meshmoe.api import ollama
from meshmoe.api.admin.mesh import (
    ExpelBody,
    NewTokenBody,
    StatusFeed,
    expel,
    health,
    list_models,
    mesh_events,
    mesh_history,
    mesh_leave,
    mesh_status,
    mesh_trace,
    one_model,
    one_token,
    rotate,
    tokens,
)
from meshmoe.api.admin.metrics import metrics
from meshmoe.api.anthropic import count_tokens, messages
from meshmoe.api.errors import ErrorAnswer, JsonResponse, error_response
from meshmoe.api.http.middleware import Gate
from meshmoe.api.openai.chat import chat_completions
from meshmoe.api.openai.completions import CompletionBody, completions
from meshmoe.api.openai.response_input import ResponsesBody
from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.openai.responses import input_items, input_tokens, responses, stored_response
from meshmoe.api.prompt.chat_template import ChatBody
from meshmoe.api.prompt.request_body import PromptEncoder
from meshmoe.core.errors import RequestError, cause
from meshmoe.node.instance.serving import HistorySample
from meshmoe.node.node import Node
from meshmoe.node.status import NodeStatus, TokenStatus


def build_app(
    service: Node,
    feed: StatusFeed,
    stopping: trio.Event,
    api_key: str | None = None,
    origins: Collection[str] = (),
) -> ASGIApp:
    """The ASGI application of one node.

    Args:
        service: The node.
        feed: Its statuses; the caller runs it.
        stopping: Set when the node stops; answers under way then end with an error.
        api_key: What requests over TCP must bring, if anything.
        origins: Of web pages that may use the API.
    """
    _files()  # before an upgrade replaces them under this process
    app = Starlette(
        routes=_ROUTES,
        exception_handlers={HTTPException: _routing_error, Exception: _error},  # type: ignore[dict-item]
    )
    app.router.redirect_slashes = False
    app.state.service = service
    app.state.feed = feed
    app.state.stopping = stopping
    app.state.responses = ResponseStore()
    app.state.encoder = PromptEncoder(service)
    gate = Gate(app, api_key, origins)
    if not origins:
        return gate
    # Around the gate, so that a page may read why it was refused; its preflights have no key.
    return CORSMiddleware(gate, origins, allow_methods=["*"], allow_headers=["*"], allow_private_network=True)


async def _error(request: Request, error: Exception) -> Response:
    return error_response(cause(error), request.url.path)


async def _routing_error(request: Request, error: HTTPException) -> Response:
    """No such path, or not with that method."""
    headers = dict(error.headers or {})
    where = f"{request.method} {request.url.path}"
    if error.status_code == 405:
        allowed = headers.get("Allow", "")
        problem = RequestError(f"{where}: use {allowed}", code="method_not_allowed", http_status=405)
    elif request.url.path.startswith(("/v1/embeddings", "/api/embed")):
        problem = RequestError(
            f"{where}: this mesh serves a model that writes text; it makes no embeddings",
            code="unknown_url",
            http_status=404,
        )
    else:
        offered = ", ".join(route.path.replace(":path", "") for route in _ROUTES)
        problem = RequestError(f"{where} does not exist; there is {offered}", code="unknown_url", http_status=404)
    return error_response(problem, request.url.path, headers)


_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
    "txt": "text/plain; charset=utf-8",
}

_HEADERS = {
    # Scripts only from files of this server, and no text ever read as HTML, whatever a model writes; styles may also be
    # set by scripts, which Cytoscape.js does.
    "content-security-policy": "default-src 'none'; script-src 'self'; require-trusted-types-for 'script'; "
    "trusted-types 'none'; style-src 'self' 'unsafe-inline'; "
    "img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    # Another version of the node may answer at the same address tomorrow: ask, and take 304.
    "cache-control": "no-cache",
}


class _File(NamedTuple):
    content: bytes
    media_type: str
    digest: str


@cache
def _files() -> dict[str, _File]:
    """All files of the page by name, read once; what is not here is not served.

    They ask for nothing from elsewhere, and are not built. ``vendor/`` holds Cytoscape.js and marked with their
    licences, as their npm packages have them.
    """
    found: dict[str, _File] = {}

    def read(directory: Traversable, prefix: str) -> None:
        for entry in directory.iterdir():
            if entry.is_dir():
                read(entry, f"{prefix}{entry.name}/")
            elif (media_type := _TYPES.get(entry.name.rpartition(".")[2])) is not None:
                content = entry.read_bytes()
                found[prefix + entry.name] = _File(content, media_type, sha256(content).hexdigest()[:16])

    read(resources.files("meshmoe.api").joinpath("page_files"), "")
    return found


async def page(request: Request) -> Response:
    """Answer ``GET /``."""
    return _answer(request, "index.html")


async def page_file(request: Request) -> Response:
    """Answer ``GET /page/{name}``."""
    return _answer(request, request.path_params["name"])


def _answer(request: Request, name: str) -> Response:
    file = _files().get(name)
    if file is None:
        raise RequestError(f"{request.url.path} does not exist: the page is at /", code="unknown_url", http_status=404)
    tag = f'"{file.digest}"'
    headers = {**_HEADERS, "etag": tag}
    if request.headers.get("if-none-match") == tag:
        return Response(status_code=304, headers=headers)
    return Response(file.content, media_type=file.media_type, headers=headers)


_OBJECT = {"type": "object"}


async def openapi(_request: Request) -> Response:
    """Answer ``GET /openapi.json``: OpenAPI 3.1, made from the structs that requests are read into.

    Answers of generations are described by their envelope; what a stream's events hold is in docs/api.md.
    """
    return JsonResponse(description())


@cache
def description() -> dict[str, Any]:
    """The whole document."""
    kinds = [
        CompletionBody,
        ChatBody,
        ResponsesBody,
        NewTokenBody,
        ExpelBody,
        ErrorAnswer,
        NodeStatus,
        HistorySample,
        TokenStatus,
    ]
    schemas, components = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    of = dict(zip(kinds, schemas, strict=True))
    error = of[ErrorAnswer]

    def operation(summary: str, answer: Any, body: Any = None, **more: Any) -> dict[str, Any]:
        responses = {
            "200": {"description": "done", "content": _json(answer)},
            **{status: {"description": what, "content": _json(error)} for status, what in _ERRORS.items()},
        }
        described: dict[str, Any] = {"summary": summary, "responses": responses, **more}
        if body is not None:
            described["requestBody"] = {"required": True, "content": _json(body)}
        return described

    def named(parameter: str) -> dict[str, Any]:
        schema = {"type": "string", "minLength": 1}
        return {"parameters": [{"name": parameter, "in": "path", "required": True, "schema": schema}]}

    listed = {"type": "object", "required": ["tokens"], "properties": {"tokens": _list(of[TokenStatus])}}
    paths = {
        "/health": {"get": operation("Whether a request would be served now", _OBJECT)},
        "/v1/models": {"get": operation("The model of this mesh", _OBJECT)},
        "/v1/models/{name}": {"get": operation("One model", _OBJECT, **named("name"))},
        "/v1/completions": {"post": operation("Continue a text", _OBJECT, of[CompletionBody])},
        "/v1/chat/completions": {"post": operation("Answer a chat", _OBJECT, of[ChatBody])},
        "/v1/responses": {"post": operation("Answer a chat, in items", _OBJECT, of[ResponsesBody])},
        "/mesh/status": {"get": operation("This node and its mesh", of[NodeStatus])},
        "/mesh/history": {"get": operation("How it went lately", _list(of[HistorySample]))},
        "/mesh/tokens": {
            "get": operation("Join tokens that were issued", listed),
            "post": operation("Make a join token", of[TokenStatus], of[NewTokenBody]),
        },
        "/mesh/tokens/{id}": {"delete": operation("Revoke a join token", _OBJECT, **named("id"))},
        "/mesh/rotate": {"post": operation("Give the mesh a new secret", _OBJECT)},
        "/mesh/expel": {"post": operation("Strike a member out", _OBJECT, of[ExpelBody])},
    }
    info = {
        "title": "meshmoe",
        "version": __version__,
        "description": "One node of a mesh, as its local clients see it.",
    }
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": {"schemas": components}}


_ERRORS = {
    "400": "the request cannot be served as it stands",
    "401": "no API key, or a wrong one",
    "403": "not from here: another origin, or for the Unix socket only",
    "404": "no such thing",
    "405": "not with this method",
    "408": "the body did not arrive in time",
    "409": "the mesh has none of this",
    "413": "the body is too large",
    "429": "too many requests at once",
    "503": "not now: experts are missing, or the node starts or leaves",
}


def _json(schema: Any) -> dict[str, Any]:
    return {"application/json": {"schema": schema}}


def _list(schema: Any) -> dict[str, Any]:
    return {"type": "array", "items": schema}


_ROUTES = [
    Route("/", page),
    Route("/page/{name:path}", page_file),
    Route("/health", health),
    Route("/metrics", metrics),
    Route("/openapi.json", openapi),
    Route("/v1/models", list_models),
    Route("/v1/models/{name:path}", one_model),
    Route("/v1/completions", completions, methods=["POST"]),
    Route("/v1/chat/completions", chat_completions, methods=["POST"]),
    Route("/v1/responses", responses, methods=["POST"]),
    Route("/v1/responses/input_tokens", input_tokens, methods=["POST"]),
    Route("/v1/responses/{id}", stored_response, methods=["GET", "DELETE"]),
    Route("/v1/responses/{id}/input_items", input_items),
    Route("/v1/messages", messages, methods=["POST"]),
    Route("/v1/messages/count_tokens", count_tokens, methods=["POST"]),
    Route("/api/version", ollama.version),
    Route("/api/tags", ollama.tags),
    Route("/api/ps", ollama.running),
    Route("/api/pull", ollama.pull, methods=["POST"]),
    Route("/api/show", ollama.show, methods=["POST"]),
    Route("/api/chat", ollama.chat, methods=["POST"]),
    Route("/api/generate", ollama.generate, methods=["POST"]),
    Route("/mesh/status", mesh_status),
    Route("/mesh/tokens", tokens, methods=["GET", "POST"]),
    Route("/mesh/tokens/{id}", one_token, methods=["DELETE"]),
    Route("/mesh/rotate", rotate, methods=["POST"]),
    Route("/mesh/expel", expel, methods=["POST"]),
    Route("/mesh/events", mesh_events),
    Route("/mesh/history", mesh_history),
    Route("/mesh/trace", mesh_trace),
    Route("/mesh/leave", mesh_leave, methods=["POST"]),
]
