"""Keeps stored responses on the node that the client talks to, even if a peer generates them.

The peer receives the whole conversation, and stores nothing. Any node with the model can therefore answer a turn.
"""

from __future__ import annotations

import re

import msgspec
from starlette.types import Message, Send

from meshmoe.api.openai.response_input import ResponsesBody, conversation
from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.prompt.request_body import decode_body
from meshmoe.core.nesting import check_json, parse_json

RESPONSES_PATHS = ("/v1/responses", "/v1/responses/input_tokens")
"""The routes whose requests can refer to stored responses."""

_LAST_EVENT = re.compile(rb"^event: response\.(?:completed|incomplete)\ndata: (.*)$", re.MULTILINE)


class ForwardedResponse:
    """One request of the Responses API that peers may answer.

    Attributes:
        body: The request for a peer. Its ``input`` is the whole conversation.
    """

    def __init__(self, path: str, body: bytes, store: ResponseStore, send: Send) -> None:
        """Resolve a request's references to the caller's ``store``. ``send`` reaches the client.

        Raises:
            RequestError: The body is invalid, or refers to something that is not stored.
        """
        asked = decode_body(body, ResponsesBody)
        self._items = conversation(asked, store)
        self.body = msgspec.json.encode({**decode_json(body, dict[str, msgspec.Raw]), "input": self._items})
        self._is_stored = path == RESPONSES_PATHS[0] and asked.store is not False
        self._store = store
        self._send = send
        self._is_stream = bool(asked.stream)
        self._received = bytearray()

    async def send(self, message: Message) -> None:
        """Pass on a piece of the response. It is stored before the client has all of it."""
        if message["type"] == "http.response.start":
            self._is_stored &= message["status"] == 200
        elif self._is_stored:
            self._received += message["body"]
            if self._is_stream:
                self._store_last_event()
            elif not message.get("more_body", False):
                self._store.keep(parse_json(self._received), self._items)
        await self._send(message)

    def _store_last_event(self) -> None:
        events, _, self._received = self._received.rpartition(b"\n\n")
        if (last := _LAST_EVENT.search(events)) is not None:
            check_json(last[1], outer_levels=1)  # The event encloses the request's tools.
            self._store.keep(msgspec.json.decode(last[1])["response"], self._items)
