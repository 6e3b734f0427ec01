"""The response to ``POST /v1/responses``: a list of items, each of which is reasoning, a message or a tool call.

The stream has an event when an item begins, when it grows and when it is done.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from meshmoe.api.errors import error_answer
from meshmoe.api.openai.chat import call_id, custom_input
from meshmoe.api.openai.response_input import Item, ResponsesBody, functions
from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.openai.response_tools import OfferedTool
from meshmoe.api.streaming import ChoiceEvent, Dialect, encode_event, report, response_failure
from meshmoe.chat.client_tools import openai_call
from meshmoe.chat.origin import derived_bytes, response_origin
from meshmoe.chat.tools.parser import MessageReader, Part, ToolCall
from meshmoe.chat.tools.partial_calls import PartialCall, arguments_object, is_valid, withdrawn_keys
from meshmoe.engine.generation import FinishEvent, GenerationEvent, GenerationStats, TokenEvent

type Json = dict[str, Any]


_TEXTS: dict[str, tuple[str, Json, Json]] = {
    "message": ("output_text", {"annotations": [], "logprobs": []}, {"logprobs": []}),
    "reasoning": ("reasoning_text", {}, {}),
}
"""For each text item: the type of its content part, the part's extra fields, and its events' extra fields."""


_CALLS = {"function": ("function_call", "arguments"), "custom": ("custom_tool_call", "input")}
"""For the tools that take text: the type of a call's item, and the field that holds the text."""


_PREFIXES = {
    "message": "msg",
    "reasoning": "rs",
    "function": "fc",
    "custom": "ctc",
    "shell": "sh",
    "local_shell": "lsh",
    "apply_patch": "apc",
    "tool_search": "tsc",
}
"""Id prefixes by item or tool type. OpenAI accepts no other prefixes in a history."""


class ResponsesDialect(Dialect):
    """Formats one response to the conversation ``asked``, and stores it unless the request sets ``store`` to false.

    ``response_id`` is the id that the client may have received already. If it is empty, a new one is chosen.
    ``store`` is None if a peer has forwarded the request, and stores the response itself.
    """

    def __init__(
        self,
        model: str,
        body: ResponsesBody,
        asked: list[Item],
        reader: MessageReader,
        store: ResponseStore | None,
        response_id: str = "",
    ) -> None:
        self._model = model
        self._body = body
        self._asked = asked
        self._reader = reader
        self._store = store
        self._functions = functions(body)
        offered = [tool for _, tool, _ in self._functions.values()]
        self._tools = [tool for tool in body.tools or () if tool.type == "namespace" or tool in offered]
        self._origin = response_origin()
        self._id = response_id or f"resp_{derived_bytes(self._origin, 'id', 12).hex()}"
        self._created_s = self._origin.unix_s
        self._events = 0
        self._items: list[Json] = []
        self._open = False
        """Whether the last item may still grow."""
        self._partial: PartialCall | None = None
        """The call in the last item, if it is not complete yet."""

    def still(self) -> bytes:
        """Return the response in its current state."""
        return self._about("in_progress")

    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        """Convert engine events to stream events."""
        events = [] if self._events else [self._about("created"), self._about("in_progress")]
        for _, event in ready:
            events += self._take(event)
        return events + self._grow_partial()

    def stream_failure(self, error: BaseException) -> bytes:
        """Return the events that end a failed stream. An item that has not ended is incomplete."""
        items = [item | {"status": "incomplete"} if item["status"] == "in_progress" else item for item in self._items]
        body = msgspec.to_builtins(error_answer(error))
        return response_failure(body, self._events, self._response(None) | {"output": items})

    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> Json:
        """Build the non-streaming response."""
        for event in tokens[0]:
            self._take(event)
        self._take(finishes[0])
        return self._response(finishes[0])

    def _take(self, event: GenerationEvent) -> list[bytes]:
        if isinstance(event, TokenEvent):
            return [line for part in self._reader.read_tokens([event.text]) for line in self._grow(part)]
        if not isinstance(event, FinishEvent):
            return []
        events = [line for part in self._reader.finish(event.text, event.reason) for line in self._grow(part)]
        complete = event.reason == "stop"
        events += self._close("completed" if complete else "incomplete")
        if self._store is not None and self._body.store is not False:
            self._store.keep(self._response(event), self._asked)
        return [*events, self._about("completed" if complete else "incomplete", event)]

    def _grow(self, part: Part) -> list[bytes]:
        if part.call is not None:
            return self._call(part.call)
        kind = "reasoning" if part.reasoning else "message"
        text = part.reasoning or part.content
        events: list[bytes] = []
        if not self._open or self._items[-1]["type"] != kind:
            events += self._begin_text(kind)
        self._items[-1]["content"][0]["text"] += text
        name, _, more = _TEXTS[kind]
        return [*events, self._item_event(f"{name}.delta", content_index=0, delta=text, **more)]

    def _begin_text(self, kind: str) -> list[bytes]:
        name, more, _ = _TEXTS[kind]
        item: Json = {"id": self._next_id(kind), "type": kind, "status": "in_progress", "content": []}
        more_of_item: Json = {"role": "assistant"} if kind == "message" else {"summary": []}
        item |= more_of_item
        events = [*self._close(), self._add(item)]
        self._open = True
        part = {"type": name, "text": "", **more}
        events.append(self._item_event("content_part.added", content_index=0, part=part))
        item["content"].append(part)
        return events

    def _close(self, status: str = "completed") -> list[bytes]:
        """End the last item if it is a text item that is still open."""
        if not self._open:
            return []
        self._open = False
        item = self._items[-1]
        item["status"] = status
        (part,) = item["content"]
        name, _, more = _TEXTS[item["type"]]
        return [
            self._item_event(f"{name}.done", content_index=0, text=part["text"], **more),
            self._item_event("content_part.done", content_index=0, part=part),
            self._done(),
        ]

    def _grow_partial(self) -> list[bytes]:
        """Return the events for what is new of a function call. Calls of other tools are sent only when complete."""
        found = self._reader.partial_call()
        if found is None:
            return []
        partial, new = found
        events: list[bytes] = []
        if self._partial is None:
            namespace, tool = self._tool(partial.name)
            if tool.type != "function":
                return []
            events = self._begin_call(namespace, tool)
            self._partial = partial
        if new:
            self._items[-1]["arguments"] = partial.emitted
            events.append(self._item_event("function_call_arguments.delta", delta=new))
        return events

    def _call(self, call: ToolCall) -> list[bytes]:
        namespace, tool = self._tool(call.name)
        is_free_text = tool.type == "custom" and not withdrawn_keys(call.arguments)
        is_whole = is_free_text or is_valid(call.arguments)
        if not is_whole:  # Codex runs other kinds of items whatever their status is
            tool = OfferedTool("function", tool.name or call.name)
        if tool.type not in _CALLS:
            fields = {"type": f"{tool.type}_call", **openai_call(tool.type, arguments_object(call.arguments))}
            events = self._add_call(namespace, tool, fields)
            self._items[-1]["status"] = "completed"
            return [*events, self._done()]
        kind, field = _CALLS[tool.type]
        if self._partial is None:
            events = self._begin_call(namespace, tool)
            rest = custom_input(call.arguments) if tool.type == "custom" else call.arguments
        else:
            events = []
            rest = self._partial.rest(call.arguments)
            self._partial = None
        item = self._items[-1]
        item[field] += rest
        item["status"] = "completed" if is_whole else "incomplete"
        return [
            *events,
            self._item_event(f"{kind}_{field}.delta", delta=rest),
            self._item_event(f"{kind}_{field}.done", name=tool.name, **{field: item[field]}),
            self._done(),
        ]

    def _tool(self, name: str) -> tuple[str | None, OfferedTool]:
        """Return the namespace and the tool that the model knows by a name. An unknown name counts as a function."""
        namespace, tool, _ = self._functions.get(name, (None, OfferedTool("function", name), None))
        return namespace, tool

    def _begin_call(self, namespace: str | None, tool: OfferedTool) -> list[bytes]:
        kind, field = _CALLS[tool.type]
        return self._add_call(namespace, tool, {"type": kind, "name": tool.name, field: ""})

    def _add_call(self, namespace: str | None, tool: OfferedTool, fields: Json) -> list[bytes]:
        called = call_id(derived_bytes(self._origin, f"call {len(self._items)}", 9))
        item: Json = {"id": self._next_id(tool.type), "status": "in_progress", "call_id": called}
        if namespace:
            item["namespace"] = namespace
        return [*self._close(), self._add(item | fields)]

    def _next_id(self, kind: str) -> str:
        """Return the id for the next item."""
        random = derived_bytes(self._origin, f"item {len(self._items)}", 12)
        return f"{_PREFIXES[kind]}_{random.hex()}"

    def _add(self, item: Json) -> bytes:
        self._items.append(item)
        return self._event("response.output_item.added", output_index=len(self._items) - 1, item=item)

    def _done(self) -> bytes:
        return self._event("response.output_item.done", output_index=len(self._items) - 1, item=self._items[-1])

    def _item_event(self, kind: str, **fields: Any) -> bytes:
        where = {"item_id": self._items[-1]["id"], "output_index": len(self._items) - 1}
        return self._event(f"response.{kind}", **where, **fields)

    def _about(self, status: str, finish: FinishEvent | None = None) -> bytes:
        return self._event(f"response.{status}", response=self._response(finish))

    def _event(self, kind: str, **fields: Any) -> bytes:
        number = self._events
        self._events = self._events + 1
        return encode_event({"type": kind, "sequence_number": number, **fields}, kind)

    def _response(self, finish: FinishEvent | None) -> Json:
        """Build the response object in its current state. ``finish`` is None until it is complete."""
        body = self._body
        if finish is None:
            status = "in_progress"
        elif finish.reason == "stop":
            status = "completed"
        else:
            status = "incomplete"
        told = {
            "id": self._id,
            "object": "response",
            "created_at": self._created_s,
            "status": status,
            "model": self._model,
            "output": self._items,
            "error": None,
            "incomplete_details": {"reason": "max_output_tokens"} if status == "incomplete" else None,
            "usage": None if finish is None else self._usage(finish.stats),
            "store": body.store is not False,
            "previous_response_id": body.previous_response_id,
            "parallel_tool_calls": body.parallel_tool_calls is not False,
            "tool_choice": body.tool_choice or "auto",
            "tools": self._tools,
            "truncation": body.truncation or "disabled",
            "metadata": body.metadata or {},
        }
        same = ("instructions", "max_output_tokens", "reasoning", "temperature", "text", "top_p")
        told |= {name: getattr(body, name) for name in same}
        if self.service_tier is not None:
            told["service_tier"] = self.service_tier
        return told if finish is None else {**told, "meshmoe": report([finish.stats], self.dropped)}

    def _usage(self, stats: GenerationStats) -> Json:
        return {
            "input_tokens": stats.prompt_tokens,
            "input_tokens_details": {"cached_tokens": stats.shared_tokens, "cache_write_tokens": 0},
            "output_tokens": stats.completion_tokens,
            "output_tokens_details": {"reasoning_tokens": self._reader.reasoning_tokens},
            "total_tokens": stats.prompt_tokens + stats.completion_tokens,
        }
