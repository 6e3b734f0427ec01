"""What `/v1/responses` remembers, so that a request may name what was said before instead of sending it again.

In memory only, up to a size, the least recently used first to go. Whoever may use the API may name it; ids are not
guessed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

import msgspec

from meshmoe.api.errors import wrong
from meshmoe.core.errors import RequestError

KEPT_BYTES_MAX = 32 << 20
"""For conversations, and once more each for responses and for single items: those are small, and long ago is when they
are named, too."""

_GONE = (
    "is not here: a node keeps only what was said lately, in memory, and nothing where `store` is false; "
    "send the whole conversation as input"
)


def _not_found(response: str) -> RequestError:
    return RequestError(f"{response!r} {_GONE}", param="response_id", code="response_not_found", http_status=404)


class _Recent:
    """JSON by id, within `KEPT_BYTES_MAX`."""

    def __init__(self) -> None:
        self._kept: OrderedDict[str, bytes] = OrderedDict()
        self._bytes = 0

    def put(self, key: str, content: Any) -> None:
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
    """Responses, with the conversations before them, by their ids, and items by their own."""

    def __init__(self) -> None:
        self._conversations = _Recent()
        self._responses = _Recent()
        self._items = _Recent()

    def keep(self, response: dict[str, Any], asked: Sequence[Any]) -> None:
        """Keep a response.

        Args:
            response: As the client gets it.
            asked: Items of the whole conversation before it.
        """
        self._conversations.put(response["id"], [*asked, *response["output"]])
        self._responses.put(response["id"], response)
        for item in response["output"]:
            self._items.put(item["id"], item)

    def response(self, response: str) -> bytes:
        """A response, as JSON.

        Raises:
            RequestError: It is not here, or not any more.
        """
        if (found := self._responses.get(response)) is None:
            raise _not_found(response)
        return found

    def drop(self, response: str) -> None:
        """Forget a response, and what was said up to it.

        Raises:
            RequestError: It is not here, or not any more.
        """
        self._conversations.drop(response)
        if (found := self._responses.drop(response)) is None:
            raise _not_found(response)
        for item in msgspec.json.decode(found)["output"]:
            self._items.drop(item["id"])

    def conversation(self, response: str) -> bytes:
        """All items up to the end of a response, as JSON.

        Raises:
            RequestError: It is not here, or not any more.
        """
        if (found := self._conversations.get(response)) is None:
            raise wrong("previous_response_id", f"{response!r} {_GONE}", "previous_response_not_found")
        return found

    def item(self, item: str, where: str) -> bytes:
        """An item, as JSON.

        Args:
            item: Its id.
            where: The field that names it.

        Raises:
            RequestError: It is not here, or not any more.
        """
        if (found := self._items.get(item)) is None:
            raise wrong(where, f"{item!r} {_GONE}", "item_not_found")
        return found
