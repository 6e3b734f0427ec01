"""The routes under ``/mesh/chats``, which only the web page uses. A caller reaches its own chats and no others.

- ``GET /mesh/chats?stamp=``: the ``stamp`` of the list, and unless that is the given one, its ``chats``. A tab
  repeats the response's ``person`` in the header ``meshmoe-person``, so that it saves no draft for the next user.
  ``is_shared`` says that all who have the node's own API key see these chats.
- ``GET /mesh/chats/ID?revision=&answer_chars=&reasoning_chars=``: `ChatNews`. A tab chooses the id of a new chat.
- ``PATCH``, ``PUT`` and ``DELETE /mesh/chats/ID``: change, import and delete a chat. A deletion may have a
  ``warning``.
- ``POST`` and ``DELETE /mesh/chats/ID/answer``: start and stop an answer.
- ``POST /mesh/chats/ID/files``, and ``GET`` and ``DELETE /mesh/chats/ID/files/FILE``: the attachments.
- ``GET /mesh/chats/ID/export?format=``: the turns that are shown, as ``md`` or ``json``.

Clients without a key cannot be told apart, so they have no chats. A browser on a port that needs no key gets one of its
own (`meshmoe.api.http.owner`).
"""

from __future__ import annotations

import re
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshmoe.api.callers import API_KEY, GUEST_KEY, OWNER, caller_of
from meshmoe.api.chats import edits
from meshmoe.api.chats.keeper import ChatKeeper, ChatKey, Known
from meshmoe.api.chats.records import path_to
from meshmoe.api.chats.store import Account, StoredChat
from meshmoe.api.chats.transcript import markdown_of, messages_of
from meshmoe.api.errors import JsonResponse
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.core.errors import RequestError

_NOT_CACHED = {"cache-control": "no-store"}
"""A browser's cache would keep a copy, which another server at this address could read."""


def _keeper(request: Request) -> ChatKeeper:
    keeper: ChatKeeper = request.app.state.chats
    return keeper


def account_of(request: Request) -> str:
    """Return whose chats a request reaches. The node's own API key is the owner's, who needs it on a phone."""
    caller = caller_of(request)
    if caller.is_anonymous and GUEST_KEY in request.scope:
        return str(request.scope[GUEST_KEY])
    # A page that has no key yet may look at the chats of the anonymous account, which stays empty.
    if caller.is_anonymous and (request.method != "GET" or "authorization" in request.headers):
        what = "chats are kept for each key, and this request has none: run `meshmoe open`"
        raise RequestError(what, code="browser_key_needed", http_status=401)
    return OWNER.id if caller.id == API_KEY.id else caller.id


def _person(request: Request) -> str:
    """Return a mark of whose chats a request reaches. It is empty for a guest, whose chats pass to its next key."""
    return "" if caller_of(request).is_anonymous else sha256(account_of(request).encode()).hexdigest()[:16]


def _expected_account(request: Request) -> str:
    """Return `account_of`. Raises `RequestError` if the tab still holds the chats and drafts of another person."""
    account = account_of(request)
    if request.headers.get("meshmoe-person", "") not in ("", _person(request)):
        raise RequestError("another person has signed in: reload the page", code="person_changed", http_status=409)
    return account


def _key(request: Request) -> ChatKey:
    chat_id = request.path_params["id"]
    if not re.fullmatch(r"\w{1,64}", chat_id, re.ASCII):
        raise RequestError("the id of a chat has up to 64 letters and digits", code="not_found", http_status=404)
    return ChatKey(_expected_account(request), chat_id)


def _number(name: str, text: str) -> int:
    if not re.fullmatch(r"\d{1,18}", text, re.ASCII):
        raise RequestError(f"{name} must be a whole number", param=name, code="invalid_value")
    return int(text)


def _json(content: Any) -> Response:
    return JsonResponse(content, headers=_NOT_CACHED)


async def _list(request: Request) -> Response:
    def read(account: Account) -> dict[str, Any]:
        stamp = account.stamp()
        if stamp == request.query_params.get("stamp"):
            return {"stamp": stamp}
        return {"stamp": stamp, "chats": [{"id": chat_id, "title": title} for chat_id, title in account.titles()]}

    listed = await _keeper(request).read_account(_expected_account(request), read)
    is_shared = account_of(request) == OWNER.id and request.app.state.api_key is not None
    return _json({**listed, "person": _person(request), "is_shared": is_shared})


async def _chat(request: Request) -> Response:
    keeper = _keeper(request)
    key = _key(request)
    if request.method == "PATCH":
        wanted = decode_json(await request.body(), edits.Change)
        change = partial(edits.change, wanted=wanted)
        clears_draft = wanted.draft is not None and not wanted.draft.text
        return _json(await keeper.with_chat(key, change, if_idle=wanted.version is not None, deletes=clears_draft))
    if request.method == "PUT":
        imported = decode_json(await request.body(), edits.ImportedChat)
        await keeper.with_chat(key, partial(edits.import_chat, imported=imported), if_idle=True)
        return _json({})
    if request.method == "DELETE":
        warning = await keeper.delete(key)
        return _json({"warning": warning} if warning else {})
    known = Known(*(_number(name, request.query_params.get(name, "0")) for name in Known._fields))
    return _json(await keeper.news(key, known))


async def _answer(request: Request) -> Response:
    key = _key(request)
    if request.method == "POST":
        await _keeper(request).begin_answer(request, key, decode_json(await request.body(), edits.Question))
    else:
        await _keeper(request).stop_answer(key)
    return _json({})


async def _files(request: Request) -> Response:
    key = _key(request)
    file = decode_json(await request.body(), edits.NewFile)
    return _json(await _keeper(request).with_chat(key, partial(edits.attach, file=file)))


async def _file(request: Request) -> Response:
    key = _key(request)
    file_id = _number("file", request.path_params["file"])
    if request.method == "DELETE":
        await _keeper(request).with_chat(key, partial(edits.detach, file_id=file_id), deletes=True)
        return _json({})
    return _json(await _keeper(request).read_chat(key, lambda chat: chat.file(file_id)))


async def _export(request: Request) -> Response:
    is_answering = _keeper(request).is_answering(_key(request))

    def export(chat: StoredChat) -> Response:
        head = chat.head
        path = path_to(chat.turns, head.last)
        if is_answering and path:
            path[-1].is_failed = False  # it only counts as interrupted in case the node stops
        if request.query_params.get("format") == "json":
            messages = messages_of(path, head.settings, chat.file, has_errors=True)
            text = msgspec.json.format(msgspec.json.encode(messages)) + b"\n"
            return Response(text, media_type="application/json", headers=_NOT_CACHED)
        markdown = markdown_of(head.title, path, head.settings, chat.file)
        return Response(markdown, media_type="text/markdown", headers=_NOT_CACHED)

    return await _keeper(request).read_chat(_key(request), export)


CHAT_ROUTES = [
    Route("/mesh/chats", _list),
    Route("/mesh/chats/{id}", _chat, methods=["GET", "PATCH", "PUT", "DELETE"]),
    Route("/mesh/chats/{id}/answer", _answer, methods=["POST", "DELETE"]),
    Route("/mesh/chats/{id}/files", _files, methods=["POST"]),
    Route("/mesh/chats/{id}/files/{file}", _file, methods=["GET", "DELETE"]),
    Route("/mesh/chats/{id}/export", _export),
]
