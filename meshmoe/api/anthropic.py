"""``POST /v1/messages``: Anthropic's Messages API.

A message is a list of blocks: thinking, text and tool use. The stream has an event when a block begins, when it grows
and when it ends.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.types import ASGIApp

from meshmoe.api.errors import THREAD_UNSUPPORTED, JsonResponse
from meshmoe.api.openai.chat import ask, call_id
from meshmoe.api.prompt.chat_encoder import count_chat
from meshmoe.api.prompt.encoder import use_encoder
from meshmoe.api.prompt.request_body import read_request
from meshmoe.api.streaming import ChoiceEvent, Dialect, dropped_field, encode_event, respond
from meshmoe.chat.chat_body import (
    CalledFunction,
    CalledTool,
    ChatBody,
    ChatFields,
    ChatMessage,
    CustomTool,
    FunctionName,
    FunctionTool,
    LateTool,
    NamedToolChoice,
    RemovedTool,
    Tool,
    announcement,
)
from meshmoe.chat.chat_template import has_assistant_prefill
from meshmoe.chat.client_tools import anthropic_tool, require_skippable
from meshmoe.chat.content import AttachedImages, Content, ContentPart, attachments_of, images_in, text_of, with_attached
from meshmoe.chat.errors import unsupported, wrong
from meshmoe.chat.fields import JsonSchemaFormat
from meshmoe.chat.tools.parser import MessageReader, Part
from meshmoe.chat.tools.partial_calls import PartialCall, arguments_object, json_text
from meshmoe.engine.generation import FinishEvent, GenerationStats, TokenEvent


class ToolUse(msgspec.Struct, frozen=True):
    """A ``tool_use`` block."""

    name: str
    id: str | None = None
    input: dict[str, Any] | None = None


class ToolResult(msgspec.Struct, frozen=True):
    """A ``tool_result`` block."""

    tool_use_id: str | None = None
    content: Content | None = None
    is_error: bool | None = None


class _TurnConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The ``output_config`` field of a system message."""

    effort: str | None = None


class AnthropicMessage(AttachedImages, frozen=True):
    """One message of the conversation. A system message may set the effort, and may last only for one turn."""

    role: Literal["user", "assistant", "system"]
    content: Content = ""
    clear_at: Literal["next_user_message", "never"] | None = None
    output_config: _TurnConfig | None = None


class OfferedTool(msgspec.Struct, frozen=True):
    """A tool definition. Server-side tools, which run at Anthropic, are not offered to the model.

    A tool with ``defer_loading`` is shown where a ``tool_reference`` block names it.
    """

    name: str = ""
    type: str | None = None
    description: str | None = None
    input_schema: dict[str, Any] | None = None
    strict: bool | None = None
    defer_loading: bool | None = None
    input_examples: list[Any] | None = None


class Choice(msgspec.Struct, frozen=True):
    """The ``tool_choice`` field."""

    type: Literal["auto", "any", "tool", "none"]
    name: str = ""
    disable_parallel_tool_use: bool | None = None


class SchemaFormat(msgspec.Struct, frozen=True):
    """The ``output_config.format`` field, formerly ``output_format``."""

    schema: dict[str, Any]


class OutputConfig(msgspec.Struct, frozen=True):
    """The ``output_config`` field."""

    effort: str | None = None
    format: SchemaFormat | None = None


class MessagesBody(ChatFields, kw_only=True):
    """Body of ``POST /v1/messages`` and ``/v1/messages/count_tokens``."""

    messages: Annotated[list[AnthropicMessage], Meta(min_length=1)]
    n: Annotated[int, Meta(ge=1, le=1)] | None = None
    system: Content | None = None
    stop_sequences: list[str] | None = None
    tools: list[OfferedTool] | None = None
    tool_choice: Choice | None = None
    output_config: OutputConfig | None = None
    output_format: SchemaFormat | None = None
    compaction: None = None
    thread: Any = None
    resumption: dict[str, Any] | None = None


async def messages(request: Request) -> ASGIApp:
    """Answer ``POST /v1/messages``."""
    body = await read_request(request, MessagesBody)
    encoder = await use_encoder(request)
    skipped_tools = sum(_function(tool) is None for tool in body.tools or ())
    generations, (reader,) = await ask(encoder, as_chat(body), skipped_tools=skipped_tools)
    dialect = MessagesDialect(encoder.model.model_name, body, reader, len(generations[0].prompt_ids))
    return await respond(request, generations, dialect, stream=bool(body.stream))


async def count_tokens(request: Request) -> JsonResponse:
    """Answer ``POST /v1/messages/count_tokens``."""
    body = await read_request(request, MessagesBody)
    encoder = await use_encoder(request, must_be_ready=False)
    return JsonResponse({"input_tokens": await count_chat(encoder, as_chat(body))})


_TOOL_CHANGES = ("tool_addition", "tool_removal")
_ERROR_HEAD_CHARS = 40
"""A failed tool's result that mentions an error this early is passed on as it is."""


class _Toolbox:
    """A request's tools, which the blocks of its conversation load, add and remove.

    Raises:
        RequestError: A tool's type is unknown, or all tools are server-side, so that the request depends on one.
    """

    def __init__(self, body: MessagesBody) -> None:
        tools = body.tools or []
        runnable = [(tool, function) for tool in tools if (function := _function(tool)) is not None]
        if tools and not runnable and (body.tool_choice is None or body.tool_choice.type != "none"):
            raise unsupported("tools[0].type", f"{tools[0].type!r} is not supported here, functions are")
        # Only Anthropic's own tool search could find the deferred tools of a request that has it.
        defers = not any(str(tool.type).startswith("tool_search_tool") for tool in tools)
        self._listed = [function for tool, function in runnable if not (defers and tool.defer_loading)]
        self._known = {function.name: function for _, function in runnable}
        self._removed = set[str]()

    @property
    def tools(self) -> list[Tool | CustomTool]:
        """The tools after the blocks so far."""
        current = [function for name, function in self._known.items() if name not in self._removed]
        tools: list[Tool | CustomTool] = [Tool(one) if one in current else RemovedTool(one) for one in self._listed]
        return tools + [LateTool(one) for one in current if one not in self._listed]

    def as_text(self, block: ContentPart, where: str) -> ContentPart:
        """Apply a block that is about a tool, and return the text block that informs the model. Others stay."""
        kind = block.get("type")
        tool = block.get("tool")
        if kind == "tool_reference":
            name = str(block.get("tool_name"))
        elif kind in _TOOL_CHANGES and isinstance(tool, dict):
            name = self._define(tool["definition"], where) if "definition" in tool else str(tool.get("name"))
        else:
            return block
        if kind == "tool_removal":
            self._removed.add(name)
            return {"type": "text", "text": f"You can no longer call the tool {name}.\n"}
        self._removed.discard(name)
        text = announcement([self._known[name]]) if name in self._known else f"The tool {name} is not available."
        return {"type": "text", "text": f"{text}\n"}

    def _define(self, definition: Any, where: str) -> str:
        tool = _converted(definition, OfferedTool, where)
        if (function := _function(tool)) is not None:
            self._known[tool.name] = function
        return tool.name


def _converted[Kind](block: Any, kind: type[Kind], where: str) -> Kind:
    try:
        return msgspec.convert(block, kind)
    except msgspec.ValidationError as error:
        raise wrong(where, str(error)) from None


def _function(tool: OfferedTool) -> FunctionTool | None:
    if tool.type in (None, "custom"):
        examples = [f"Example input: {json_text(example)}" for example in tool.input_examples or ()]
        description = "\n".join(filter(None, [tool.description, *examples]))
        return FunctionTool(tool.name, description or None, tool.input_schema, tool.strict)
    if (function := anthropic_tool(tool.type, tool.name)) is None:
        require_skippable(tool.type)
    return function


_CHOICES: dict[str, Literal["auto", "required", "none"]] = {"auto": "auto", "any": "required", "none": "none"}


def as_chat(body: MessagesBody) -> ChatBody:
    """Convert the request to a chat completion request.

    Raises:
        RequestError: A block lacks a required field, or the request relies on a server-side conversation.
    """
    if body.thread is not None:
        why = "this server does not store conversations: send the whole conversation, without `thread`"
        raise wrong("thread", why, THREAD_UNSUPPORTED)
    if body.resumption is not None and body.resumption.get("token"):
        raise unsupported("resumption.token", "a paused turn cannot be resumed here: leave the token out")
    choice = body.tool_choice or Choice("auto")
    config = body.output_config or OutputConfig()
    efforts = [said.output_config.effort for said in body.messages if said.output_config is not None]
    shared = body.for_chat(next(filter(None, reversed(efforts)), config.effort))
    if body.for_chat()["reasoning_effort"] is None:  # An effort alone does not turn reasoning on in this API.
        shared["reasoning_effort"] = "none"
    shared["stop"] = body.stop_sequences or body.stop
    if body.max_tokens == 0:  # the client only wants to warm the prefix cache; the one token is not returned
        shared["max_tokens"] = 1
    if form := config.format or body.output_format:
        shared["response_format"] = JsonSchemaFormat(schema=form.schema)
    toolbox = _Toolbox(body)
    messages = _system(body.system, toolbox)
    last_user = max((at for at, said in enumerate(body.messages) if said.role == "user"), default=0)
    for at, said in enumerate(body.messages):
        converted = _plain(said, at, toolbox)
        if said.clear_at != "next_user_message" or at >= last_user:
            messages += converted
    if not messages:
        raise wrong("messages", "none of them has content")
    return ChatBody(
        **shared,
        messages=messages,
        continue_final_message=has_assistant_prefill(messages),
        tools=toolbox.tools,
        tool_choice=NamedToolChoice(FunctionName(choice.name)) if choice.type == "tool" else _CHOICES[choice.type],
        parallel_tool_calls=not choice.disable_parallel_tool_use,
    )


def _system(system: Content | None, toolbox: _Toolbox) -> list[ChatMessage]:
    """Convert the ``system`` field to a message, with a blank line between its text blocks."""
    if not isinstance(system, list):
        return [ChatMessage("system", system)] if system else []
    blocks = [block for block in system if block.get("text") != "" or images_in([block])]
    return _plain(AnthropicMessage("system", blocks), 0, toolbox)


def _result_message(result: ToolResult, where: str, toolbox: _Toolbox) -> ChatMessage:
    """Convert a tool's result. Chat templates have no field for a failure, so the text must mention it."""
    given = result.content or ""
    content = given if isinstance(given, str) else [toolbox.as_text(block, where) for block in given]
    if result.is_error and "error" not in text_of(content, lambda *_: "")[:_ERROR_HEAD_CHARS].lower():
        parts = [{"type": "text", "text": content}] if isinstance(content, str) else content
        content = [{"type": "text", "text": "Error: "}, *parts]
    return ChatMessage("tool", content, tool_call_id=result.tool_use_id)


def _plain(said: AnthropicMessage, index: int, toolbox: _Toolbox) -> list[ChatMessage]:
    """Convert a message. Its ``tool_result`` blocks become separate messages of role ``tool``."""
    blocks = with_attached(said.content, attachments_of(said)) or said.content
    if isinstance(blocks, str):
        return [ChatMessage(said.role, blocks)] if blocks or said.role != "system" else []
    content = list[ContentPart]()
    thoughts = list[str]()
    calls = list[CalledTool]()
    results = list[ChatMessage]()
    for at, block in enumerate(blocks):
        kind = block.get("type")
        where = f"messages[{index}].content[{at}]"
        if kind in ("thinking", "tool_use") and said.role != "assistant":
            raise wrong(where, f"a {kind} block belongs in a message of the assistant")
        if kind == "compaction":
            changes = _converted(block.get("tool_changes") or [], list[ContentPart], where)
            content += [block] if block.get("content") or block.get("encrypted_content") else []
            content += [toolbox.as_text(change, where) for change in changes]
        elif kind == "thinking":
            if thought := block.get("thinking"):  # a keep-alive can leave an empty block
                thoughts.append(str(thought))
        elif kind == "tool_use":
            use = _converted(block, ToolUse, where)
            calls.append(CalledTool(CalledFunction(use.name, use.input), use.id))
        elif kind == "tool_result":
            results.append(_result_message(_converted(block, ToolResult, where), where, toolbox))
        else:
            if content and said.role != "assistant" and "image" not in (kind, content[-1].get("type")):
                content.append({"type": "text", "text": "\n\n"})
            content.append(toolbox.as_text(block, where))
    if said.role != "assistant":
        silent = results or said.role == "system"
        return results + ([ChatMessage(said.role, content)] if content or not silent else [])
    return [ChatMessage("assistant", content, calls or None, reasoning_content="\n".join(thoughts) or None), *results]


type Json = dict[str, Any]


def empty_message(model: str, prompt_tokens: int) -> Json:
    """Return a new message, as the event ``message_start`` has it."""
    return {
        "id": f"msg_{secrets.token_hex(12)}",
        "type": "message",
        "role": "assistant",
        "model": model,
        "content": [],
        "stop_reason": None,
        "stop_sequence": None,
        "usage": {"input_tokens": prompt_tokens, "output_tokens": 0},
    }


class MessagesDialect(Dialect):
    """Formats one response of the Messages API."""

    route = "/v1/messages"

    def __init__(self, model: str, body: MessagesBody, reader: MessageReader, prompt_tokens: int) -> None:
        self._stop_sequences = body.stop_sequences or ()
        self._tokens_max = body.tokens_max
        self._reader = reader
        self._wants_thinking = body.for_chat()["reasoning_effort"] not in (None, "none")
        self._blocks: list[Json] = []
        self._open = False
        """Whether the last block may still grow."""
        self._begun = False
        self._partial: PartialCall | None = None
        """The call in the last block, if it is not complete yet."""
        self._message = empty_message(model, prompt_tokens)

    def still(self) -> bytes:
        """Return a ping and an empty delta, because Claude Code gives up on a stream that has only pings."""
        events = [*self.stream([]), _event("ping")]
        if not self._open:
            events += self._begin_text("thinking" if self._reader.is_reasoning or self._expects_thinking else "text")
        kind = self._blocks[-1]["type"]
        if kind == "tool_use":
            events.append(self._delta("input_json_delta", "partial_json", ""))
        else:
            events.append(self._delta(f"{kind}_delta", kind, ""))
        return b"".join(events)

    @property
    def _expects_thinking(self) -> bool:
        return self._wants_thinking and self._reader.may_reason and not self._blocks

    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        """Convert engine events to stream events."""
        events = [] if self._begun else [_event("message_start", message=self._message)]
        self._begun = True
        for _, event in ready:
            if isinstance(event, TokenEvent):
                events += self._grow(self._reader.read_tokens([event.text]))
            elif isinstance(event, FinishEvent):
                events += self._grow(self._reader.finish(event.text, event.reason)) + self._close()
                usage = self._usage(event.stats)
                events.append(
                    _event("message_delta", delta=self._end(event), usage=usage, **dropped_field(self.dropped))
                )
                events.append(_event("message_stop"))
        return events + self._grow_partial()

    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> Json:
        """Build the non-streaming response."""
        finish = finishes[0]
        self._grow(self._reader.read_tokens([event.text for event in tokens[0]]))
        self._grow(self._reader.finish(finish.text, finish.reason))
        message = {**self._message, "content": self._blocks, **self._end(finish), "usage": self._usage(finish.stats)}
        return message | dropped_field(self.dropped)

    def _grow(self, parts: list[Part]) -> list[bytes]:
        events: list[bytes] = []
        if self._tokens_max == 0:
            return events
        for part in parts:
            if part.call is not None:
                used = arguments_object(part.call.arguments)
                if self._partial is None:
                    events += self._begin_call(part.call.name)
                    rest = json_text(used)
                else:
                    rest = self._partial.rest_of_object(used)
                    self._partial = None
                events.append(self._delta("input_json_delta", "partial_json", rest))
                self._blocks[-1] = {**self._blocks[-1], "input": used}
                events += self._close()
                continue
            kind, text = ("thinking", part.reasoning) if part.reasoning else ("text", part.content)
            if not self._open or self._blocks[-1]["type"] != kind:
                events += self._begin_text(kind)
            self._blocks[-1][kind] += text
            events.append(self._delta(f"{kind}_delta", kind, text))
        return events

    def _grow_partial(self) -> list[bytes]:
        """Return the events for what is new of the call that is being generated."""
        found = self._reader.partial_call()
        if found is None or self._tokens_max == 0:
            return []
        partial, new = found
        events = self._begin_call(partial.name) if self._partial is None else []
        self._partial = partial
        return [*events, self._delta("input_json_delta", "partial_json", new)] if new else events

    def _begin_text(self, kind: str) -> list[bytes]:
        # Anthropic signs thinking blocks to verify them later. Clients require the field.
        return self._begin({"type": kind, kind: "", **({"signature": ""} if kind == "thinking" else {})})

    def _begin_call(self, name: str) -> list[bytes]:
        return self._begin({"type": "tool_use", "id": call_id(), "name": name, "input": {}})

    def _begin(self, block: Json) -> list[bytes]:
        events = self._close()
        self._blocks.append(block)
        self._open = True
        return [*events, _event("content_block_start", index=len(self._blocks) - 1, content_block=block)]

    def _delta(self, kind: str, name: str, text: str) -> bytes:
        return _event("content_block_delta", index=len(self._blocks) - 1, delta={"type": kind, name: text})

    def _close(self) -> list[bytes]:
        was_open = self._open
        self._open = False
        return [_event("content_block_stop", index=len(self._blocks) - 1)] if was_open else []

    def _end(self, finish: FinishEvent) -> Json:
        """Return the stop reason and the stop sequence."""
        sequence = finish.stop if finish.stop in self._stop_sequences else None
        if sequence is not None:
            reason = "stop_sequence"
        elif finish.reason == "stop":
            reason = "tool_use" if any(block["type"] == "tool_use" for block in self._blocks) else "end_turn"
        elif self._tokens_max in (None, -1) or finish.stats.completion_tokens < self._tokens_max:
            reason = "model_context_window_exceeded"
        else:
            reason = "max_tokens"
        return {"stop_reason": reason, "stop_sequence": sequence}

    def _usage(self, stats: GenerationStats) -> Json:
        """Return the usage. Tokens from the prefix cache are counted separately from ``input_tokens``."""
        return {
            "input_tokens": stats.prompt_tokens - stats.shared_tokens,
            "cache_read_input_tokens": stats.shared_tokens,
            "cache_creation_input_tokens": 0,
            "output_tokens": stats.completion_tokens if self._tokens_max != 0 else 0,
        }


def _event(type: str, **fields: Any) -> bytes:
    return encode_event({"type": type, **fields}, type)
