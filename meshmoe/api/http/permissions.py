"""The permission that each route needs. The gate checks it before the body is read, and before any handler runs."""

from __future__ import annotations

from starlette.routing import compile_path

from meshmoe.api.callers import Permission

ROUTE_PERMISSIONS = {
    "/": Permission.NONE,
    "/page/{name:path}": Permission.NONE,
    "/health": Permission.NONE,
    "/mesh/session": Permission.NONE,  # the secret in its body authorizes it
    "/v1/models": Permission.RUN,
    "/v1/models/{name:path}": Permission.RUN,
    "/v1/completions": Permission.RUN,
    "/v1/chat/completions": Permission.RUN,
    "/v1/responses": Permission.RUN,
    "/v1/responses/input_tokens": Permission.RUN,
    "/v1/responses/{id}": Permission.RUN,
    "/v1/responses/{id}/input_items": Permission.RUN,
    "/v1/embeddings": Permission.RUN,
    "/v1/rerank": Permission.RUN,
    "/v2/rerank": Permission.RUN,
    "/rerank": Permission.RUN,
    "/infill": Permission.RUN,
    "/tokenize": Permission.RUN,
    "/v1/documents/text": Permission.RUN,
    "/v1/messages": Permission.RUN,
    "/v1/messages/count_tokens": Permission.RUN,
    "/api/version": Permission.RUN,
    "/api/tags": Permission.RUN,
    "/api/ps": Permission.RUN,
    "/api/show": Permission.RUN,
    "/api/chat": Permission.RUN,
    "/api/generate": Permission.RUN,
    "/api/embed": Permission.RUN,
    "/api/embeddings": Permission.RUN,
    "/metrics": Permission.READ,
    "/openapi.json": Permission.READ,
    "/mesh/status": Permission.READ,
    "/mesh/events": Permission.READ,
    "/mesh/history": Permission.READ,
    "/mesh/models": Permission.READ,
    "/mesh/models/{name:path}": Permission.READ,
    "/mesh/place": Permission.READ,
    "/mesh/session/key": Permission.READ,
    "/mesh/chats": Permission.READ,  # each caller reaches only its own
    "/mesh/chats/{id}": Permission.READ,
    "/mesh/chats/{id}/answer": Permission.READ,
    "/mesh/chats/{id}/files": Permission.READ,
    "/mesh/chats/{id}/files/{file}": Permission.READ,
    "/mesh/chats/{id}/export": Permission.READ,
    "/api/pull": Permission.READ,  # clients pull models that are there already; a download needs CHANGE_MODELS
    "/api/create": Permission.CHANGE_MODELS,
    "/api/copy": Permission.CHANGE_MODELS,
    "/api/delete": Permission.CHANGE_MODELS,
    "/mesh/model": Permission.CHANGE_MODELS,
    "/mesh/trace": Permission.ADMINISTER,  # the experts of each token reveal other callers' text
    "/mesh/leave": Permission.ADMINISTER,
    "/mesh/restart": Permission.ADMINISTER,
    "/mesh/address": Permission.SOCKET,
    "/mesh/files": Permission.SOCKET,
    "/mesh/fallbacks": Permission.SOCKET,
    "/mesh/page": Permission.SOCKET,
    "/mesh/tokens": Permission.SOCKET,
    "/mesh/tokens/{id}": Permission.SOCKET,
    "/mesh/state": Permission.SOCKET,
    "/mesh/keys": Permission.SOCKET,
    "/mesh/keys/{name}": Permission.SOCKET,
    "/mesh/keys/{name}/chats": Permission.SOCKET,
    "/mesh/rotate": Permission.SOCKET,
    "/mesh/expel": Permission.SOCKET,
    "/mesh/forget": Permission.SOCKET,
}
"""By the path of each route in `meshmoe.api.http.app`, which does not start with a route that is missing here."""

_PATTERNS = [(compile_path(path)[0], permission) for path, permission in ROUTE_PERMISSIONS.items()]


def permission_for(path: str) -> Permission:
    """Return the permission that a request's path needs: the highest one, if several routes match it.

    Whoever may run models may also learn that a path does not exist.
    """
    return max((permission for pattern, permission in _PATTERNS if pattern.match(path)), default=Permission.RUN)
