"""Generates the answer of a turn, with an ordinary request to the node's own API in the name of the chat's caller."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any, Literal

import msgspec
import trio
from starlette.requests import Request
from starlette.types import Message

from meshmoe.api.callers import CALLER_KEY
from meshmoe.api.chats.records import Turn
from meshmoe.api.errors import error_answer
from meshmoe.api.models import registry_of
from meshmoe.api.request_state import STATE_KEY, RequestState
from meshmoe.core.errors import MeshmoeError, cause
from meshmoe.core.nesting import parse_json

_INHERITED = ("type", "http_version", "scheme", "headers", "client", "server", CALLER_KEY)
"""The parts of the page's request that also describe the request for the answer."""

log = logging.getLogger(__name__)


class Progress(msgspec.Struct):
    """What a tab lacks of an answer that is being generated.

    Attributes:
        turn: The id of its turn.
        stage: What the node is doing for it. ``encoding`` is ``reading`` a prompt whose last message has images.
        waited_s: The time since it was asked for.
        read_tokens, prompt_tokens: How far the prompt has been read; both 0 until the model reports that.
        answer, reasoning: The text after the characters that the tab has.
        answer_chars, reasoning_chars: How many characters the tab has with these.
    """

    turn: int
    stage: Literal["loading", "encoding", "reading", "writing"]
    waited_s: float
    read_tokens: int
    prompt_tokens: int
    answer: str
    reasoning: str
    answer_chars: int
    reasoning_chars: int


class Answer:
    """A running request, which writes into its ``turn``.

    Attributes:
        turn: The turn, with the text so far.
        scope: Cancelling it stops the request.
        is_stored: Set by its owner once the result is in the store.
    """

    def __init__(self, request: Request, turn: Turn, path: str, body: dict[str, Any]) -> None:
        self.turn = turn
        self.scope = trio.CancelScope()
        self.is_stored = trio.Event()
        self._request = request
        self._path = path
        self._body = body
        self._state = RequestState()
        self._begun_s = trio.current_time()
        self._prompt_progress = (0, 0)
        self._is_writing = False
        self._is_refused = False
        self._pending = b""
        self._report: dict[str, Any] = {}
        self._error: dict[str, Any] | None = None
        self._finish_reason = ""

    def progress(self, answer_chars: int, reasoning_chars: int) -> Progress:
        """Describe the answer to a tab that has so many of its characters."""
        turn = self.turn
        return Progress(
            turn.id,
            self._stage(),
            trio.current_time() - self._begun_s,
            *self._prompt_progress,
            turn.answer[answer_chars:],
            turn.reasoning[reasoning_chars:],
            len(turn.answer),
            len(turn.reasoning),
        )

    def _stage(self) -> Literal["loading", "encoding", "reading", "writing"]:
        if self._is_writing:
            return "writing"
        if any(self._prompt_progress):
            return "reading"
        if self._state.model is None:  # it may also be answered by another node
            local = registry_of(self._request).status()
            if not any(one.name == self.turn.model and one.memory_bytes for one in local):
                return "loading"
        has_images = isinstance(self._body.get("messages", [{}])[-1].get("content"), list)
        return "encoding" if has_images else "reading"

    async def run(self) -> None:
        """Generate the answer, and note in the turn how it has ended. If the node stops, the turn stays interrupted."""
        # The request ends by cancellation, so the event is never set.
        connection = SimpleNamespace(gone=trio.Event(), is_tcp=True)
        scope = {name: self._request.scope[name] for name in _INHERITED}
        scope |= {"method": "POST", "path": self._path, "query_string": b"", STATE_KEY: self._state}
        scope["state"] = {**self._request.scope["state"], "connection": connection}

        async def receive() -> Message:
            body = await trio.to_thread.run_sync(msgspec.json.encode, self._body)
            return {"type": "http.request", "body": body, "more_body": False}

        with self.scope:
            try:
                await self._request.app(scope, receive, self._take)
            except Exception as group:
                error = cause(group)
                if not isinstance(error, MeshmoeError):
                    log.error("an answer for the web page: %s: %s", type(error).__name__, error)
                self._error = self._error or msgspec.to_builtins(error_answer(error).error)
            self._conclude()
        if self.scope.cancelled_caught:
            self.turn.is_failed = False
            self.turn.note = "stopped"

    async def _take(self, message: Message) -> None:
        """Receive a piece of the response."""
        if message["type"] == "http.response.start":
            self._is_refused = message["status"] != 200
            return
        self._pending += message["body"]
        if self._is_refused:
            if not message.get("more_body", False):
                self._error = parse_json(self._pending)["error"]
            return
        *lines, self._pending = self._pending.split(b"\n")
        for line in lines:
            if line.startswith(b"data: {"):
                self._add(parse_json(line.removeprefix(b"data: ")))

    def _add(self, chunk: dict[str, Any]) -> None:
        self._error = chunk.get("error") or self._error
        self._report = chunk.get("meshmoe") or self._report
        if progress := chunk.get("prompt_progress"):
            self._prompt_progress = (progress["processed"], progress["total"])
        for choice in chunk.get("choices", ()):
            delta = choice.get("delta", {})
            answer = choice.get("text") or delta.get("content") or ""
            reasoning = delta.get("reasoning_content") or ""
            self.turn.answer += answer
            self.turn.reasoning += reasoning
            self._is_writing |= bool(answer or reasoning)
            self._finish_reason = choice.get("finish_reason") or self._finish_reason

    def _conclude(self) -> None:
        turn = self.turn
        if self._error is not None:
            turn.is_failed = True
            turn.is_full = self._error.get("code") == "context_length_exceeded"
            turn.note = "This is more than fits in the model's context." if turn.is_full else self._error["message"]
            return
        tokens = self._report.get("completion_tokens", 0)
        turn.is_cut = self._finish_reason == "length"
        if turn.is_cut and tokens != float(self._body.get("max_tokens", "nan")):
            turn.is_failed = True
            turn.is_full = True
            turn.note = "Cut off, because the context is full."
        else:
            turn.is_failed = False
            speed = self._report.get("tokens_per_s", 0)
            turn.note = f"{tokens} {'token' if tokens == 1 else 'tokens'} · {speed:.1f} tokens/s"
