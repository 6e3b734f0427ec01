"""Stored responses of ``/v1/responses``, so that a request can refer to earlier turns instead of resending them.

The store is in memory and evicts the least recently used entries. An entry exists only for the key that has
created it, on the node that was asked (`meshmoe.api.openai.forwarded_response`). All keys share the limit.
"""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

import msgspec

from meshmoe.chat.errors import wrong
from meshmoe.core.errors import RequestError

KEPT_BYTES_MAX = 32 << 20
"""The limit for conversations. Responses and single items each have a separate budget of the same size, because they
are small and clients refer to them much later."""

_GONE = (
    "was not found: a node stores only recent responses, in memory, and none for which `store` is false; "
    "send the whole conversation as input"
)


def _not_found(response: str) -> RequestError:
    return RequestError(f"{response!r} {_GONE}", param="response_id", code="response_not_found", http_status=404)


class _Recent:
    """An LRU cache of JSON by id, limited to `KEPT_BYTES_MAX`."""

    def __init__(self) -> None:
        self._kept: OrderedDict[str, bytes] = OrderedDict()
        self._bytes = 0

    def put(self, key: str, content: Any) -> None:
        self.drop(key)
        encoded = msgspec.json.encode(content)
        self._kept[key] = encoded
        self._bytes += len(encoded)
        while self._bytes > KEPT_BYTES_MAX:
            self._bytes -= len(self._kept.popitem(last=False)[1])

    def drop(self, key: str) -> bytes | None:
        found = self._kept.pop(key, None)
        self._bytes -= len(found or b"")
        return found

    def get(self, key: str) -> bytes | None:
        if key in self._kept:
            self._kept.move_to_end(key)
        return self._kept.get(key)


class ResponseStore:
    """Stores responses and their conversations by response id, and output items by item id.

    Asking for or deleting one that was never stored, or has been evicted, raises `RequestError`.
    """

    def __init__(self) -> None:
        self._conversations = _Recent()
        self._responses = _Recent()
        self._items = _Recent()
        self._prefix = ""

    def of(self, caller_id: str) -> ResponseStore:
        """Return the part of this store that belongs to one caller."""
        part = copy.copy(self)
        part._prefix = f"{caller_id}/"
        return part

    def keep(self, response: dict[str, Any], asked: Sequence[Any]) -> None:
        """Store a response as the client receives it. ``asked`` has the items of the whole conversation before it."""
        self._conversations.put(self._prefix + response["id"], [*asked, *response["output"]])
        self._responses.put(self._prefix + response["id"], response)
        for item in response["output"]:
            self._items.put(self._prefix + item["id"], item)

    def response(self, response: str) -> bytes:
        """Return a response as JSON."""
        if (found := self._responses.get(self._prefix + response)) is None:
            raise _not_found(response)
        return found

    def drop(self, response: str) -> None:
        """Delete a response and the conversation up to it."""
        self._conversations.drop(self._prefix + response)
        if (found := self._responses.drop(self._prefix + response)) is None:
            raise _not_found(response)
        for item in msgspec.json.decode(found)["output"]:
            self._items.drop(self._prefix + item["id"])

    def conversation(self, response: str) -> bytes:
        """Return all items up to the end of a response, as JSON."""
        if (found := self._conversations.get(self._prefix + response)) is None:
            raise wrong("previous_response_id", f"{response!r} {_GONE}", "previous_response_not_found")
        return found

    def item(self, item: str, where: str) -> bytes:
        """Return an item as JSON. ``where`` is the request field that refers to it."""
        if (found := self._items.get(self._prefix + item)) is None:
            raise wrong(where, f"{item!r} {_GONE}", "item_not_found")
        return found
