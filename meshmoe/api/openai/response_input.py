"""The body of ``POST /v1/responses``, and its conversion to a chat completion request."""

from __future__ import annotations

from itertools import takewhile
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.openai.response_tools import OfferedTool, Toolbox, ToolUpdate, functions_of, joined
from meshmoe.chat.chat_body import (
    AllowedToolChoice,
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
    SomeTools,
    Tool,
    announcement,
)
from meshmoe.chat.content import AttachedImages, Content, ContentPart, attachments_of, with_attached
from meshmoe.chat.errors import unsupported, wrong
from meshmoe.chat.fields import JsonObjectFormat, JsonSchema, JsonSchemaFormat, TextFormat, TokensMax
from meshmoe.chat.reasoning import effort_of

type Json = dict[str, Any]


class Item(AttachedImages, frozen=True, omit_defaults=True):
    """One item of the conversation, such as a message or a tool call. Its type decides which fields are set."""

    type: str | None = "message"
    id: str | None = None
    role: str = "user"
    content: Content | None = None
    summary: list[ContentPart] | None = None
    call_id: str = ""
    namespace: str | None = None
    name: str = ""
    arguments: str | dict[str, Any] | None = None
    input: Any = None
    action: Any = None
    operation: Any = None
    output: Any = None
    outputs: Any = None
    results: Any = None
    tools: Any = None
    result: Any = None
    status: Any = None
    actions: Any = None
    reasoning: Any = None
    text: Any = None
    current_time: Any = None
    deadline: Any = None
    author: Any = None


class FlatToolChoice(msgspec.Struct, frozen=True, omit_defaults=True):
    """A ``tool_choice`` that names one tool or a set of allowed tools."""

    type: str
    name: str | None = None
    mode: Literal["auto", "required"] = "auto"
    tools: list[FlatToolChoice] | None = None

    def named(self) -> NamedToolChoice:
        """Convert a choice of one tool. A tool without a name is named after its type."""
        return NamedToolChoice(FunctionName(self.name or self.type))


class FlatSchemaFormat(msgspec.Struct, frozen=True, tag_field="type", tag="json_schema"):
    """A ``text.format`` with a JSON schema."""

    schema: dict[str, Any]
    name: str | None = None
    strict: bool | None = None


class TextOptions(msgspec.Struct, frozen=True):
    """The ``text`` field."""

    format: TextFormat | JsonObjectFormat | FlatSchemaFormat | None = None
    verbosity: Any = None


class _ReasoningUpdate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The ``reasoning`` field of a ``configuration_update`` item."""

    effort: Annotated[str, Meta(max_length=32)] | None = None


class _Update(msgspec.Struct, frozen=True):
    """A ``configuration_update`` item. Each setting replaces the request's, until a later item changes it."""

    reasoning: _ReasoningUpdate | None = None
    text: TextOptions | None = None
    tools: ToolUpdate | None = None


class ResponsesBody(ChatFields, kw_only=True):
    """Body of ``POST /v1/responses``. The conversation is that of ``previous_response_id``, followed by ``input``.

    Log-probabilities and stored prompt templates are not supported on this endpoint.
    """

    input: str | Annotated[list[Item], Meta(min_length=1)]
    n: Annotated[int, Meta(ge=1, le=1)] | None = None
    include: list[Any] | None = None
    instructions: str | None = None
    max_output_tokens: TokensMax | None = None
    metadata: Any = None
    image: dict[str, Any] | None = None  # OpenAI's options for image input, which are ignored
    parallel_tool_calls: bool | None = None
    previous_response_id: str | None = None
    store: bool | None = None
    text: TextOptions | None = None
    tool_choice: Literal["none", "auto", "required"] | FlatToolChoice | None = None
    tools: list[OfferedTool] | None = None
    truncation: Literal["auto", "disabled"] | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=0)] | None = None
    prompt: None = None


def conversation(body: ResponsesBody, store: ResponseStore) -> list[Item]:
    """Return all items before the answer, including stored ones that the request refers to by id.

    Raises:
        RequestError: A stored response or item was not found.
    """
    before = store.conversation(body.previous_response_id) if body.previous_response_id else b"[]"
    items = [Item(content=body.input)] if isinstance(body.input, str) else body.input
    return msgspec.json.decode(before, type=list[Item]) + [
        msgspec.json.decode(store.item(item.id, f"input[{index}].id"), type=Item)
        if item.id and (item.type in ("item_reference", None) or item == Item(id=item.id))
        else item
        for index, item in enumerate(items)
    ]


_WITH_TOOLS = ("additional_tools", "tool_search_output")
_UPDATE = "configuration_update"


def _update_of(item: Item, index: int) -> _Update:
    """Read a ``configuration_update`` item. Raises `RequestError`."""
    where = f"input[{index}]"
    try:
        update = msgspec.convert(item, _Update, from_attributes=True)
    except msgspec.ValidationError as error:
        raise unsupported(where, f"this {_UPDATE} is not supported: {error}") from None
    if update == _Update():
        raise unsupported(where, f"a {_UPDATE} can change only reasoning, text and tools, and this has none of them")
    return update


def _apply_tools(toolbox: Toolbox, item: Item, index: int) -> None:
    toolbox.add(found_tools([item]))
    if item.type == _UPDATE and (update := _update_of(item, index).tools) is not None:
        toolbox.update(update, f"input[{index}].tools")


def _tools_after(body: ResponsesBody, items: list[Item]) -> list[OfferedTool]:
    toolbox = Toolbox(body.tools or [])
    for index, item in enumerate(items):
        _apply_tools(toolbox, item, index)
    return toolbox.active


def found_tools(items: list[Item]) -> list[OfferedTool]:
    """Return the tools that items of the conversation added."""
    try:
        return [
            tool
            for item in items
            if item.type in _WITH_TOOLS
            for tool in msgspec.convert(item.tools or [], list[OfferedTool])
        ]
    except msgspec.ValidationError as error:
        raise wrong("input", f"tools of an item: {error}") from None


def functions(body: ResponsesBody) -> dict[str, tuple[str | None, OfferedTool, FunctionTool]]:
    """Return the namespace, tool and function of each supported tool, keyed by the name that the model sees.

    Agents also offer server-side tools, which are skipped.

    Raises:
        RequestError: A tool has no name, or all tools are server-side, so that the request depends on one of them.
    """
    found = functions_of(body.tools or [])
    if body.tools and not found:
        raise unsupported("tools[0].type", f"{body.tools[0].type!r} is not supported here, functions are")
    return found


def with_found_tools(body: ResponsesBody, items: list[Item]) -> ResponsesBody:
    """Return the request with the tools that are left after its conversation has added and removed some."""
    return replace(body, tools=_tools_after(body, items) or None)


def _preamble_length(items: list[Item]) -> int:
    """Return how many items at the start only give instructions and tools."""
    is_setup = (item.type in ("additional_tools", _UPDATE) or item.role in ("system", "developer") for item in items)
    return sum(1 for _ in takewhile(bool, is_setup))


def _tools(body: ResponsesBody, items: list[Item]) -> list[Tool | CustomTool]:
    """Return the request's tools, and then those that the conversation has added or redefined."""
    first = functions_of(_tools_after(body, items[: _preamble_length(items)]))
    early = [function for _, _, function in first.values()]
    current = [function for _, _, function in functions(with_found_tools(body, items)).values()]
    tools: list[Tool | CustomTool] = [Tool(one) if one in current else RemovedTool(one) for one in early]
    return tools + [LateTool(one) for one in current if one not in early]


def _announcement_of(item: Item) -> str:
    return announcement(function for _, _, function in functions_of(found_tools([item])).values())


def _tool_changes(body: ResponsesBody, items: list[Item]) -> dict[int, str]:
    """Return what the model is told at each update after the preamble that changes its tools, by the item's index."""
    toolbox = Toolbox(body.tools or [])
    preamble_length = _preamble_length(items)
    changes = {}
    for index, item in enumerate(items):
        is_told = item.type == _UPDATE and index >= preamble_length
        before = functions_of(toolbox.active) if is_told else {}
        _apply_tools(toolbox, item, index)
        after = functions_of(toolbox.active) if is_told else {}
        lines = [f"You can no longer call the tool {name}." for name in before if name not in after]
        if added := [found[2] for name, found in after.items() if before.get(name) != found]:
            lines.append(announcement(added))
        if lines:
            changes[index] = "\n".join(lines)
    return changes


def as_chat(body: ResponsesBody, items: list[Item]) -> ChatBody:
    """Convert the request and its conversation to a chat completion request.

    Raises:
        RequestError: An input item has an unsupported type, or the request asks for log-probabilities.
    """
    if "message.output_text.logprobs" in (body.include or ()):
        raise unsupported("include", "log-probabilities are available on /v1/chat/completions only")
    shared = body.for_chat()
    shared["response_format"] = _format(body.text) or body.response_format
    for index, item in enumerate(items):
        update = _update_of(item, index) if item.type == _UPDATE else _Update()
        shared["response_format"] = _format(update.text) or shared["response_format"]
        if update.reasoning is not None and update.reasoning.effort is not None:
            shared["reasoning_effort"] = effort_of(update.reasoning.effort, f"input[{index}].reasoning.effort")
    return ChatBody(
        **{
            **shared,
            "max_completion_tokens": body.tokens_max if body.max_output_tokens is None else body.max_output_tokens,
        },
        messages=_messages(body.instructions, items, _tool_changes(body, items)),
        tools=_tools(body, items),
        tool_choice=_choice(body.tool_choice),
        parallel_tool_calls=body.parallel_tool_calls,
    )


def _choice(
    choice: Literal["none", "auto", "required"] | FlatToolChoice | None,
) -> Literal["none", "auto", "required"] | NamedToolChoice | AllowedToolChoice | None:
    if not isinstance(choice, FlatToolChoice):
        return choice
    if choice.type != "allowed_tools":
        return choice.named()
    return AllowedToolChoice(SomeTools([tool.named() for tool in choice.tools or ()], choice.mode))


def _format(text: TextOptions | None) -> TextFormat | JsonObjectFormat | JsonSchemaFormat | None:
    wanted = text.format if text else None
    if isinstance(wanted, FlatSchemaFormat):
        return JsonSchemaFormat(JsonSchema(wanted.name, wanted.schema, wanted.strict))
    return wanted


def _messages(instructions: str | None, items: list[Item], tool_changes: dict[int, str]) -> list[ChatMessage]:
    """Convert items to messages. The several items of one assistant turn become one message.

    Raises:
        RequestError: An item's type is unknown, or asks for something other than an answer.
    """
    messages = [ChatMessage("system", instructions)] if instructions else []
    turn: dict[str, Any] = {}
    found: list[ContentPart] = []
    """The results of server-side tools in this turn, from a hosted model that served the conversation earlier."""

    def end_turn() -> None:
        if found:
            said = turn.get("content") or []
            turn["content"] = found + ([{"type": "text", "text": said}] if isinstance(said, str) else said)
        if turn:
            messages.append(ChatMessage("assistant", **turn))
            turn.clear()
            found.clear()

    preamble_length = _preamble_length(items)
    for index, item in enumerate(items):
        kind = item.type or "message"
        if kind == "reasoning":
            end_turn()
            parts = item.content if isinstance(item.content, list) else item.summary or []
            turn["reasoning_content"] = "\n".join(str(part.get("text") or "") for part in parts)
        elif kind == "message" and item.role == "assistant":
            if turn.keys() - {"reasoning_content"}:
                end_turn()
            turn["content"] = with_attached(item.content, attachments_of(item))
        elif kind == "message":
            end_turn()
            messages.append(ChatMessage(item.role, item.content, images=attachments_of(item)))
        elif kind == "agent_message":
            end_turn()
            parts = [{"type": "text", "text": item.content}] if isinstance(item.content, str) else item.content or []
            messages.append(ChatMessage("user", [{"type": "text", "text": f"From {item.author}:\n"}, *parts]))
        elif kind in _RESULTS or (kind.endswith("_output") and item.output is not None):
            end_turn()
            messages.append(
                ChatMessage("tool", _output(item), tool_call_id=item.call_id or item.id, images=attachments_of(item))
            )
        elif _is_clients_call(item):
            turn.setdefault("tool_calls", []).append(CalledTool(_called(item), item.call_id))
        elif kind in _HOSTED or (kind == "mcp_approval_response" and index < len(items) - 1):
            found.extend(_hosted_parts(item))
        elif kind in _CONTENT_PARTS:
            raise wrong(f"input[{index}].type", f"{kind!r} is a content part: put it in the content of a message")
        elif kind not in ("additional_tools", _UPDATE, *_NOTICES):
            raise unsupported(f"input[{index}].type", f"an item of type {kind[:64]!r} is not supported")
        elif notice := _notice(item, index >= preamble_length) or tool_changes.get(index):
            end_turn()
            messages.append(ChatMessage("system", notice))
    end_turn()
    if items and not messages:
        raise wrong("input", "it has no message")
    return messages


_CONTENT_PARTS = ("input_text", "input_image", "input_file", "input_audio", "text", "image", "image_url", "file")

_CALLS = ("function_call", "custom_tool_call", "tool_search_call", "clock_call")
_RESULTS = ("function_call_output", "custom_tool_call_output", "tool_search_output", "apply_patch_call_output")
"""The calls that may have no arguments, and the results that may have no ``output``."""

_HOSTED = (
    "web_search_call",
    "file_search_call",
    "code_interpreter_call",
    "image_generation_call",
    "tool_search_call",
    "mcp_call",
    "mcp_list_tools",
    "mcp_approval_request",
    "program",
    "program_output",
    "compaction",
)
"""What a hosted model's server has done earlier in the conversation. The model is shown any results."""

_NOTICES = ("current_time_reminder", "reasoning_deadline")


def _is_clients_call(item: Item) -> bool:
    """Return whether an item is a call that the client has run. One without an id was run by a server."""
    has_arguments = any(field is not None for field in (item.input, item.arguments, _action_of(item)))
    return bool(item.call_id) and (item.type in _CALLS or (str(item.type).endswith("_call") and has_arguments))


def _action_of(item: Item) -> Any:
    return item.action or item.operation or ({"actions": item.actions} if item.actions else None)


def _hosted_parts(item: Item) -> list[ContentPart]:
    if item.type == "image_generation_call" and item.result:
        return [{"type": "image", "data": item.result}]
    if item.type == "program_output":
        return [{"type": item.type, "output": item.result}]
    return (
        [msgspec.to_builtins(item)] if item.type == "compaction" or item.output or item.outputs or item.results else []
    )


def _notice(item: Item, is_late: bool) -> str:
    """Return the system message for an item that only informs the model. Empty if it needs none."""
    if item.type == "current_time_reminder":
        return f"The current time is {item.current_time}."
    if item.type == "reasoning_deadline":
        return f"Finish this turn by {item.deadline}."
    return _announcement_of(item) if item.type == "additional_tools" and is_late else ""


def _output(item: Item) -> Content:
    """Return a tool's output as message content. It is a string, a list of parts, or for some tools an object."""
    if item.type in _WITH_TOOLS:
        return _announcement_of(item)
    if item.type == "apply_patch_call_output" and (item.status == "failed" or not item.output):
        return " ".join(filter(None, [f"The patch has {item.status or 'completed'}.", str(item.output or "")]))
    if item.output is None or isinstance(item.output, str):
        return item.output or ""
    output = item.output if isinstance(item.output, list) else [item.output]
    if all(isinstance(part, dict) for part in output):
        return [_with_outcome(part) for part in output]
    return msgspec.json.encode(item.output).decode()


def _with_outcome(part: ContentPart) -> ContentPart:
    """Add to the output of a shell command that it has failed, which the model could not tell otherwise."""
    outcome = part.get("outcome")
    if not isinstance(outcome, dict) or (outcome.get("type") == "exit" and not outcome.get("exit_code")):
        return part
    ending = f"Exit code {outcome.get('exit_code')}" if outcome.get("type") == "exit" else "The command timed out"
    return {**part, "stderr": f"{part.get('stderr') or ''}\n{ending}.".lstrip()}


def _called(item: Item) -> CalledFunction:
    """Convert a call of any kind of tool to a function call."""
    name = joined(item.namespace, item.name or str(item.type).removesuffix("_call"))
    if item.input is not None:
        return CalledFunction(name, {"input": item.input})
    arguments = item.arguments or _action_of(item)
    if item.type == "multi_agent_call":
        name = str(item.action)
    return CalledFunction(name, arguments if isinstance(arguments, str | dict) else None)
