"""The ASGI application: the route table, the web page's files, and ``/openapi.json``."""

from __future__ import annotations

from functools import cache, partial
from hashlib import sha256
from importlib import resources
from importlib.resources.abc import Traversable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import msgspec
import trio
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshmoe import __version__
from meshmoe.api import ollama, ollama_create, ollama_models, pulling
from meshmoe.api.admin import keys as api_keys
from meshmoe.api.admin.choices import ModelChoices, list_choices, one_choice
from meshmoe.api.admin.fallbacks import mesh_address, mesh_fallbacks
from meshmoe.api.admin.files import member_files
from meshmoe.api.admin.health import health
from meshmoe.api.admin.mesh import (
    ExpelBody,
    ForgetBody,
    NewTokenBody,
    StatusFeed,
    expel,
    forget,
    list_models,
    mesh_events,
    mesh_history,
    mesh_leave,
    mesh_model,
    mesh_restart,
    mesh_status,
    mesh_trace,
    one_model,
    one_token,
    own_token,
    rotate,
    tokens,
)
from meshmoe.api.admin.metrics import metrics
from meshmoe.api.anthropic import count_tokens, messages
from meshmoe.api.callers import Permission
from meshmoe.api.chats.keeper import ChatKeeper
from meshmoe.api.chats.people import People
from meshmoe.api.chats.routes import CHAT_ROUTES
from meshmoe.api.document_text import DocumentBody, extract_text
from meshmoe.api.embeddings import EmbeddingsBody, RerankBody, embeddings, ollama_embed, ollama_embeddings, rerank
from meshmoe.api.errors import ErrorAnswer, JsonResponse, error_response
from meshmoe.api.http.dispatch import model_route, serve_forwarded
from meshmoe.api.http.owner import SESSION_PATH, OwnerAccess, exchange_key, new_link, new_session
from meshmoe.api.http.vector_queue import VectorQueue
from meshmoe.api.infill import InfillBody, infill
from meshmoe.api.openai.chat import chat_completions
from meshmoe.api.openai.completions import CompletionBody, completions
from meshmoe.api.openai.response_input import ResponsesBody
from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.openai.responses import input_items, input_tokens, responses, stored_response
from meshmoe.api.placing import ModelPlace, PlaceBody, mesh_place
from meshmoe.api.request_queue import RequestQueue
from meshmoe.api.tokens import TokenizeBody, tokenize
from meshmoe.chat.chat_body import ChatBody
from meshmoe.core.errors import RequestError, cause
from meshmoe.mesh.admission.status import TokenStatus
from meshmoe.node.leaving import StartCheck
from meshmoe.node.node import Node
from meshmoe.node.serving.history import HistorySample
from meshmoe.status.schema import NodeStatus


def build_app(service: Node, owner: OwnerAccess, api_key: str | None, check_start: StartCheck | None) -> Starlette:
    """Build the ASGI application of one node, which belongs behind a `meshmoe.api.http.middleware.Gate`.

    The caller runs the ``feed``, the ``chats`` and the ``people`` of its ``state``. It sets ``stopping`` when the node
    stops, and running responses then end with an error. `meshmoe.api.http.server.serve_api` explains the arguments.
    """
    _files()  # load them now, before an upgrade can replace them on disk
    app = Starlette(
        routes=ROUTES,
        exception_handlers={HTTPException: _routing_error, Exception: _error},  # type: ignore[dict-item]
    )
    app.router.redirect_slashes = False
    chats = ChatKeeper(owner.state_dir, service.deleted_chats)
    app.state.service = service
    app.state.feed = StatusFeed(service)
    app.state.stopping = trio.Event()
    app.state.responses = ResponseStore()
    app.state.api_key = api_key
    app.state.owner = owner
    app.state.chats = chats
    app.state.people = People(chats, service.keys)
    app.state.check_start = check_start
    app.state.usage = service.usage
    app.state.request_queue = _request_queue(service)
    app.state.vector_queue = VectorQueue()
    app.state.downloads = {}
    app.state.choices = ModelChoices()
    app.state.tokenizers = WeakKeyDictionary()
    app.state.models = service.models
    service.models.handler = partial(serve_forwarded, app)
    service.usage.count_chats = lambda: chats.counts
    return app


def _request_queue(service: Node) -> RequestQueue:
    def count_nodes() -> int:
        return 1 if service.network is None else len(service.network.gossip.view.nodes)

    return RequestQueue(count_nodes, service.settings.queue_max)


async def _error(request: Request, error: Exception) -> Response:
    return error_response(cause(error), request.url.path)


async def _routing_error(request: Request, error: HTTPException) -> Response:
    """Respond to an unknown path, or to a method that the path does not support."""
    headers = dict(error.headers or {})
    where = f"{request.method} {request.url.path}"
    if error.status_code == 405:
        allowed = headers.get("Allow", "")
        problem = RequestError(f"{where}: use {allowed}", code="method_not_allowed", http_status=405)
    else:
        offered = ", ".join(route.path.replace(":path", "") for route in ROUTES)
        problem = RequestError(f"{where} does not exist; the routes are {offered}", code="unknown_url", http_status=404)
    return error_response(problem, request.url.path, headers)


_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
    "woff2": "font/woff2",
    "txt": "text/plain; charset=utf-8",
}

_HEADERS = {
    # Scripts load only from this server, and no string is ever parsed as HTML, whatever a model generates. Scripts may
    # set styles, which Cytoscape.js does.
    "content-security-policy": "default-src 'none'; script-src 'self'; require-trusted-types-for 'script'; "
    "trusted-types 'none'; style-src 'self' 'unsafe-inline'; font-src 'self'; "
    "img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    # The node may be upgraded at the same address, so browsers must revalidate. Unchanged files get a 304.
    "cache-control": "no-cache",
}


class _File(NamedTuple):
    content: bytes
    media_type: str
    digest: str


@cache
def _files() -> dict[str, _File]:
    """Return all files of the web page by name. They are read once, and nothing else is served.

    The page needs no build step and loads nothing from other hosts. ``vendor/`` holds these files with their
    licenses, unchanged from their npm packages:

    - ``cytoscape`` 3.35.1: ``dist/cytoscape.min.js``
    - ``@highlightjs/cdn-assets`` 11.13.1: ``es/highlight.min.js``
    - ``marked`` 18.4.6: ``lib/marked.esm.js``
    - ``temml`` 0.14.0: ``dist/temml.min.js``, ``dist/Temml-Local.css`` and ``dist/Temml.woff2``

    The origin of the font ``stretching-signs.woff2`` is in its license file.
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


async def _page_file(request: Request) -> Response:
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
    """Answer ``GET /openapi.json`` with an OpenAPI 3.1 document generated from the request structs.

    Generation responses are described only as objects. docs/api.md describes the events of a stream.
    """
    return JsonResponse(description())


@cache
def description() -> dict[str, Any]:
    """Build the OpenAPI document."""
    kinds = [
        CompletionBody,
        ChatBody,
        ResponsesBody,
        EmbeddingsBody,
        RerankBody,
        InfillBody,
        TokenizeBody,
        DocumentBody,
        NewTokenBody,
        ExpelBody,
        ForgetBody,
        PlaceBody,
        ModelPlace,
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
            "200": {"description": "Success", "content": _json(answer)},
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
    model = {"name": "model", "in": "query", "schema": {"type": "string"}}
    paths = {
        "/health": {"get": operation("Check whether the node can serve a request now", _OBJECT, parameters=[model])},
        "/v1/models": {"get": operation("List the models of all nodes", _OBJECT)},
        "/v1/models/{name}": {"get": operation("Get a model", _OBJECT, **named("name"))},
        "/v1/completions": {"post": operation("Create a completion", _OBJECT, of[CompletionBody])},
        "/v1/chat/completions": {"post": operation("Create a chat completion", _OBJECT, of[ChatBody])},
        "/v1/responses": {"post": operation("Create a response", _OBJECT, of[ResponsesBody])},
        "/v1/embeddings": {"post": operation("Create embeddings", _OBJECT, of[EmbeddingsBody])},
        "/v1/rerank": {"post": operation("Rank documents by their relevance to a query", _OBJECT, of[RerankBody])},
        "/infill": {"post": operation("Complete code between a prefix and a suffix", _OBJECT, of[InfillBody])},
        "/tokenize": {"post": operation("Tokenize a text", _OBJECT, of[TokenizeBody])},
        "/v1/documents/text": {"post": operation("Extract the text of an attached file", _OBJECT, of[DocumentBody])},
        "/mesh/status": {"get": operation("Get the status of this node and its mesh", of[NodeStatus])},
        "/mesh/history": {"get": operation("Get recent performance samples", _list(of[HistorySample]))},
        "/mesh/models": {"get": operation("List the downloaded and the recommended models", _OBJECT)},
        "/mesh/models/{name}": {"get": operation("Estimate a model's fit and speed", _OBJECT, **named("name"))},
        "/mesh/place": {"post": operation("Find out where a model would run", of[ModelPlace], of[PlaceBody])},
        "/mesh/tokens": {
            "get": operation("List the join tokens that were issued", listed),
            "post": operation("Create a join token", of[TokenStatus], of[NewTokenBody]),
        },
        "/mesh/tokens/{id}": {"delete": operation("Revoke a join token", _OBJECT, **named("id"))},
        "/mesh/rotate": {"post": operation("Rotate the mesh's secret", _OBJECT)},
        "/mesh/expel": {"post": operation("Expel a member from the mesh", _OBJECT, of[ExpelBody])},
        "/mesh/forget": {"post": operation("Forget an absent member", _OBJECT, of[ForgetBody])},
    }
    info = {
        "title": "meshmoe",
        "version": __version__,
        "description": "The HTTP API of one meshmoe node.",
    }
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": {"schemas": components}}


_ERRORS = {
    "400": "The request is invalid",
    "401": "The API key is missing or wrong",
    "403": "The request comes from another origin, or its key lacks the permission for this route",
    "404": "Not found",
    "405": "Method not allowed",
    "408": "The body did not arrive in time",
    "409": "The request conflicts with the state of the mesh",
    "413": "The body is too large",
    "429": "Too many concurrent requests",
    "503": "Temporarily unavailable: experts are missing, or the node is starting or leaving",
}


def _json(schema: Any) -> dict[str, Any]:
    return {"application/json": {"schema": schema}}


def _list(schema: Any) -> dict[str, Any]:
    return {"type": "array", "items": schema}


_ROUTES_BY_PERMISSION = {
    Permission.NONE: [
        Route("/", page),
        Route("/page/{name:path}", _page_file),
        Route("/health", health),
        Route(SESSION_PATH, new_session, methods=["GET", "POST", "DELETE"]),  # the secret in its body authorizes it
    ],
    Permission.RUN: [
        Route("/v1/models", list_models),
        Route("/v1/models/{name:path}", one_model),
        model_route("/v1/completions", completions),
        model_route("/v1/chat/completions", chat_completions),
        model_route("/v1/responses", responses),
        model_route("/v1/responses/input_tokens", input_tokens),
        Route("/v1/responses/{id}", stored_response, methods=["GET", "DELETE"]),
        Route("/v1/responses/{id}/input_items", input_items),
        model_route("/v1/embeddings", embeddings, is_queued=True),
        *(model_route(path, rerank, is_queued=True) for path in ("/v1/rerank", "/v2/rerank", "/rerank")),
        model_route("/infill", infill),
        model_route("/tokenize", tokenize),
        Route("/v1/documents/text", extract_text, methods=["POST"]),
        model_route("/v1/messages", messages),
        model_route("/v1/messages/count_tokens", count_tokens),
        Route("/api/version", ollama_models.version),
        Route("/api/tags", ollama_models.tags),
        Route("/api/ps", ollama_models.running),
        model_route("/api/show", ollama_models.show),
        model_route("/api/chat", ollama.chat),
        model_route("/api/generate", ollama.generate),
        model_route("/api/embed", ollama_embed, is_queued=True),
        model_route("/api/embeddings", ollama_embeddings, is_queued=True),
    ],
    Permission.READ: [
        Route("/metrics", metrics),
        Route("/openapi.json", openapi),
        # Clients pull models that are there already. A download needs CHANGE_MODELS.
        Route("/api/pull", pulling.pull, methods=["POST"]),
        Route("/mesh/status", mesh_status),
        Route(f"{SESSION_PATH}/key", exchange_key, methods=["POST"]),
        *CHAT_ROUTES,  # each caller reaches only its own
        Route("/mesh/events", mesh_events),
        Route("/mesh/history", mesh_history),
        Route("/mesh/place", mesh_place, methods=["POST"]),
        Route("/mesh/models", list_choices),
        Route("/mesh/models/{name:path}", one_choice),
    ],
    Permission.CHANGE_MODELS: [
        Route("/api/delete", pulling.delete, methods=["DELETE"]),
        Route("/api/create", ollama_create.create, methods=["POST"]),
        Route("/api/copy", ollama_create.copy, methods=["POST"]),
        Route("/mesh/model", mesh_model, methods=["POST", "DELETE"]),
    ],
    Permission.ADMINISTER: [
        Route("/mesh/trace", mesh_trace),  # the experts of each token reveal other callers' text
        Route("/mesh/leave", mesh_leave, methods=["POST"]),
        Route("/mesh/restart", mesh_restart, methods=["POST"]),
    ],
    Permission.SOCKET: [
        Route("/mesh/address", mesh_address),
        Route("/mesh/page", new_link, methods=["POST", "DELETE"]),
        Route("/mesh/files", member_files, methods=["POST"]),
        Route("/mesh/fallbacks", mesh_fallbacks),
        Route("/mesh/tokens", tokens, methods=["GET", "POST"]),
        Route("/mesh/own-token", own_token),
        Route("/mesh/tokens/{id}", one_token, methods=["DELETE"]),
        Route("/mesh/state", api_keys.state_directory),
        Route("/mesh/keys", api_keys.keys, methods=["GET", "POST"]),
        Route("/mesh/keys/{name}", api_keys.one_key, methods=["PUT", "DELETE"]),
        Route("/mesh/keys/{name}/chats", api_keys.revoked_chats, methods=["POST", "DELETE"]),
        Route("/mesh/rotate", rotate, methods=["POST"]),
        Route("/mesh/expel", expel, methods=["POST"]),
        Route("/mesh/forget", forget, methods=["POST"]),
    ],
}
"""The permission that each route needs. The gate checks it before the body is read, and before any handler runs."""

ROUTES = [route for routes in _ROUTES_BY_PERMISSION.values() for route in routes]


def permission_for(path: str) -> Permission:
    """Return the permission that a request's path needs: the highest one, if several routes match it.

    Whoever may run models may also learn that a path does not exist.
    """
    table = _ROUTES_BY_PERMISSION.items()
    matching = (permission for permission, routes in table if any(route.path_regex.match(path) for route in routes))
    return max(matching, default=Permission.RUN)
