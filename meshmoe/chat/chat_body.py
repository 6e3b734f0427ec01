"""The body of a chat completion request: messages, tools and the tool choice. Every chat API converts to it."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Annotated, Any, Literal, Self

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from meshmoe.chat.content import AttachedImages, Content, attachments_of, with_attached, with_audio
from meshmoe.chat.errors import unsupported, wrong
from meshmoe.chat.fields import TOP_LOGPROBS_MAX, GenerationFields
from meshmoe.chat.reasoning import ON, effort_of, sets_reasoning, switches_in
from meshmoe.chat.schema.normalize import SchemaError, normalize
from meshmoe.chat.schema.shapes import Schema

type ToolName = Annotated[str, Meta(pattern=r"^[\w.-]{1,128}$")]

_NO_PARAMETERS = {"type": "object", "properties": {}}


def _without_nulls(schema: Any) -> Any:
    """Remove the schema keywords whose value is null. Some languages serialize absent fields that way.

    Chat templates print a schema, and expect a keyword that is present to have a value.
    """
    if isinstance(schema, list):
        return [_without_nulls(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    present = {name: each for name, each in schema.items() if each is not None or name in ("const", "default")}
    return {
        name: each if name in ("const", "default", "enum") else _without_nulls(each) for name, each in present.items()
    }


class FunctionTool(msgspec.Struct, frozen=True):
    """A function that the model may call.

    Attributes:
        name: The function's name.
        description: A description for the model.
        parameters: The JSON schema of the arguments object. If absent, the function takes no arguments.
        strict: Whether the schema is enforced with a grammar.
    """

    name: ToolName
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None

    def schema(self) -> Schema:
        """Return the normalized schema of the arguments.

        Raises:
            RequestError: The tool is strict, and its schema cannot be enforced.
        """
        try:
            return normalize(self.parameters or _NO_PARAMETERS, is_strict=bool(self.strict), is_arguments=True)
        except SchemaError as error:
            advice = "change the schema, or make the tool not strict"
            raise wrong("tools", f"in the parameters of {self.name}, {error}; {advice}") from None


class GrammarFunction(FunctionTool, frozen=True):
    """The function of a custom tool whose argument ``input`` must follow the grammar ``lark``."""

    lark: str = ""


class Tool(msgspec.Struct, frozen=True, tag_field="type", tag="function"):
    """A function tool in OpenAI's format."""

    function: FunctionTool


class LateTool(Tool, frozen=True):
    """A tool that is loaded during a conversation. A message defines it, so the start of the prompt stays the same."""


class RemovedTool(Tool, frozen=True):
    """A tool that may no longer be called. It stays at the start of the prompt, which would otherwise change."""


class CustomFunction(msgspec.Struct, frozen=True):
    """A tool whose input is text. A regular expression for it is enforced, and a Lark grammar checked afterwards."""

    name: ToolName
    description: str | None = None
    format: dict[str, Any] | None = None


class CustomTool(msgspec.Struct, frozen=True, tag_field="type", tag="custom"):
    """A custom tool in OpenAI's format."""

    custom: CustomFunction

    @property
    def function(self) -> FunctionTool:
        """The equivalent function, which takes the text as its argument ``input``."""
        form = self.custom.format or {}
        grammar = form.get("grammar", form)
        told = [self.custom.description]
        text = {"type": "string"}
        if isinstance(grammar, dict) and "definition" in grammar:
            told.append(f"The input follows this {grammar.get('syntax')} grammar:\n{grammar['definition']}")
            if grammar.get("syntax") == "regex":
                text["pattern"] = f"^(?:{grammar['definition']})$"
        parameters = {"type": "object", "properties": {"input": text}, "required": ["input"]}
        description = "\n\n".join(filter(None, told))
        if isinstance(grammar, dict) and grammar.get("syntax") == "lark":
            return GrammarFunction(self.custom.name, description, parameters, lark=str(grammar.get("definition", "")))
        return FunctionTool(self.custom.name, description, parameters, "pattern" in text or None)


class FunctionName(msgspec.Struct, frozen=True):
    """A reference to a function by name."""

    name: str


class NamedToolChoice(msgspec.Struct, frozen=True, tag_field="type", tag="function"):
    """A ``tool_choice`` that forces a call of one function."""

    function: FunctionName


class CustomToolChoice(msgspec.Struct, frozen=True, tag_field="type", tag="custom"):
    """A ``tool_choice`` that forces a call of one custom tool."""

    custom: FunctionName


class SomeTools(msgspec.Struct, frozen=True):
    """A subset of a request's tools, and whether one of them must be called."""

    tools: list[NamedToolChoice | CustomToolChoice]
    mode: Literal["auto", "required"] = "auto"


class AllowedToolChoice(msgspec.Struct, frozen=True, tag_field="type", tag="allowed_tools"):
    """A ``tool_choice`` that allows only some of the tools."""

    allowed_tools: SomeTools


class CalledFunction(msgspec.Struct, frozen=True):
    """A called function. The arguments are a JSON string, or the object itself as some clients send it."""

    name: str
    arguments: str | dict[str, Any] | None = None


class CalledCustom(msgspec.Struct, frozen=True):
    """A called custom tool and its input."""

    name: str
    input: str = ""


class CalledTool(msgspec.Struct, frozen=True):
    """A tool call in the history, of a function or of a custom tool."""

    function: CalledFunction | None = None
    id: str | None = None
    custom: CalledCustom | None = None

    @property
    def called(self) -> CalledFunction:
        """The call as a function call.

        Raises:
            RequestError: It has neither ``function`` nor ``custom``.
        """
        if self.function is not None:
            return self.function
        if self.custom is None:
            raise wrong("messages", "one of the tool_calls has no function")
        return CalledFunction(self.custom.name, {"input": self.custom.input})


class ChatMessage(AttachedImages, frozen=True):
    """One message of a chat. Attached images are moved to the end of ``content``.

    Attributes:
        role: The author's role.
        content: A string or a list of parts. It may be absent if there are tool calls.
        tool_calls: The calls that the assistant made.
        tool_call_id: The call that this message of role ``tool`` answers.
        name: The name of the author, or of the tool that answers.
        reasoning_content: The assistant's reasoning.
        reasoning: Another common name for ``reasoning_content``.
        refusal: The assistant's refusal, given instead of an answer.
        function_call: A single call in OpenAI's deprecated format.
        audio: A spoken answer of a hosted model. It is moved to the end of ``content``.
    """

    role: str
    content: Content | None = None
    tool_calls: list[CalledTool] | None = None
    tool_call_id: str | None = None
    name: str | None = None
    reasoning_content: str | None = None
    reasoning: str | None = None
    refusal: str | None = None
    function_call: CalledFunction | None = None
    audio: Any = None

    def __post_init__(self) -> None:
        """Move attached images and audio into the content."""
        if self.audio is not None:
            msgspec.structs.force_setattr(self, "content", with_audio(self.content, self.audio))
            msgspec.structs.force_setattr(self, "audio", None)
        if attached := attachments_of(self):
            msgspec.structs.force_setattr(self, "content", with_attached(self.content, attached))
            for name in AttachedImages.__struct_fields__:
                msgspec.structs.force_setattr(self, name, None)


class Thinking(msgspec.Struct, frozen=True):
    """The ``thinking`` field of Anthropic, DeepSeek and others. A token budget is not enforced."""

    type: str = "enabled"
    budget_tokens: int | None = None
    enabled: bool | None = None
    disabled: bool | None = None

    @property
    def is_off(self) -> bool:
        """Whether a field other than ``type`` switches reasoning off."""
        return self.budget_tokens == 0 or self.enabled is False or self.disabled is True


class ReasoningOptions(msgspec.Struct, frozen=True):
    """The ``reasoning`` field of OpenAI and OpenRouter. There are no summaries, and ``max_tokens`` is not enforced."""

    effort: Annotated[str, Meta(max_length=32)] | None = None
    enabled: bool | UnsetType | None = UNSET
    max_tokens: int | UnsetType | None = UNSET
    exclude: bool | UnsetType | None = UNSET


class ChatFields(GenerationFields, kw_only=True):
    """The fields that all chat endpoints accept. Each API switches reasoning in its own way, and clients mix them."""

    reasoning_effort: Annotated[str, Meta(max_length=32)] | bool | None = None
    reasoning: ReasoningOptions | bool | str | None = None
    think: bool | str | None = None
    thinking: Thinking | bool | str | None = None
    enable_thinking: bool | None = None
    disable_thinking: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    extra_body: Any = None
    """An argument of OpenAI's library that some clients send as a field. Only its reasoning switches are read."""

    def with_reasoning(self, effort: str | None) -> Self:
        """Fill in a reasoning effort if the request says nothing about reasoning. Raises as `for_chat`."""
        if not effort or sets_reasoning(self.chat_template_kwargs or {}):
            return self
        return self if self.for_chat()["reasoning_effort"] else replace(self, reasoning_effort=effort)

    def for_chat(self, effort: str | None = None) -> dict[str, Any]:
        """Return these fields as arguments of `ChatBody`. ``effort`` is the level from the endpoint's own field.

        Reasoning is off if any field says so. Otherwise the first level counts.

        Raises:
            RequestError: A field has a value that is neither a level nor a switch.
        """
        settings = [effort_of(value, name) for name, value in self._reasoning_settings(effort).items()]
        levels = [setting for setting in settings if setting not in (None, ON)]
        chosen = "none" if "none" in levels else next(iter(levels), ON if ON in settings else None)
        return {name: getattr(self, name) for name in ChatFields.__struct_fields__} | {"reasoning_effort": chosen}

    def _reasoning_settings(self, effort: str | None) -> dict[str, str | bool | None]:
        """Return all that the request says about reasoning, by the name of the field."""
        found: dict[str, str | bool | None] = {"output_config.effort": effort}
        if isinstance(options := self.reasoning, ReasoningOptions):
            if options.exclude:
                raise unsupported("reasoning.exclude", "reasoning is always returned; leave the field out")
            found["reasoning.effort"] = options.effort
            found["reasoning.enabled"] = None if options.enabled is UNSET else options.enabled
            found["reasoning.max_tokens"] = options.max_tokens != 0 if isinstance(options.max_tokens, int) else None
        else:
            found["reasoning"] = options
        found |= {"reasoning_effort": self.reasoning_effort, "think": self.think}
        if isinstance(self.thinking, Thinking):
            found["thinking.type"] = False if self.thinking.is_off else self.thinking.type
        else:
            found["thinking"] = self.thinking
        if self.disable_thinking:
            found["disable_thinking"] = False
        if isinstance(self.extra_body, dict):
            found |= {f"extra_body.{name}": is_on for name, is_on in switches_in(self.extra_body).items()}
        return found | {"enable_thinking": self.enable_thinking}


class ChatBody(ChatFields, kw_only=True):
    """Body of ``POST /v1/chat/completions``."""

    messages: Annotated[list[ChatMessage], Meta(min_length=1)]
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=TOP_LOGPROBS_MAX)] | None = None
    tools: list[Tool | CustomTool] | None = None
    tool_choice: Literal["none", "auto", "required"] | NamedToolChoice | CustomToolChoice | AllowedToolChoice | None = (
        None
    )
    parallel_tool_calls: bool | None = None
    continue_final_message: bool | None = None
    add_generation_prompt: bool | None = None


def settled(body: ChatBody) -> ChatBody:
    """Simplify ``tool_choice``: treat a custom tool as a function."""
    choice = body.tool_choice
    return replace(body, tool_choice=NamedToolChoice(choice.custom)) if isinstance(choice, CustomToolChoice) else body


def is_call_required(body: ChatBody) -> bool:
    """Return whether the model must call a tool."""
    choice = body.tool_choice
    if isinstance(choice, AllowedToolChoice):
        return choice.allowed_tools.mode == "required"
    return choice not in (None, "none", "auto")


def allowed(body: ChatBody) -> list[FunctionTool]:
    """Return the tools that the model may call.

    Raises:
        RequestError: A call is required, but there are no tools or the named tool is missing.
    """
    tools = [tool.function for tool in body.tools or () if not isinstance(tool, RemovedTool)]
    choice = body.tool_choice
    if choice == "none":
        return []
    if isinstance(choice, NamedToolChoice):
        tools = [tool for tool in tools if tool.name == choice.function.name]
        if not tools:
            raise wrong("tool_choice", f"there is no tool {choice.function.name!r} among the tools")
    if isinstance(choice, AllowedToolChoice):
        some = choice.allowed_tools.tools
        names = {(tool.function if isinstance(tool, NamedToolChoice) else tool.custom).name for tool in some}
        tools = [tool for tool in tools if tool.name in names]
    if is_call_required(body) and not tools:
        raise wrong("tool_choice", "a call is required, and there are no tools")
    return tools


def offered(body: ChatBody) -> list[dict[str, Any]]:
    """Return all tools in the form of chat templates, which expect all three fields.

    They do not depend on ``tool_choice``, because the prompt begins with them, and its cached prefix would be lost.
    """
    allowed(body)
    return [{"type": "function", "function": _definition(tool.function)} for tool in body.tools or ()]


def listed(body: ChatBody) -> list[dict[str, Any]]:
    """Return those of the `offered` tools that the prompt begins with.

    If all are late, they are listed nonetheless, because a template explains the syntax of calls only beside its list.
    """
    tools = offered(body)
    early = [each for each, tool in zip(tools, body.tools or (), strict=True) if not isinstance(tool, LateTool)]
    return early or tools


def announcement(functions: Iterable[FunctionTool]) -> str:
    """Return the text that defines late tools inside a message."""
    lines = [json.dumps(_definition(function), ensure_ascii=False) for function in functions]
    return "\n".join(["You can now call these tools too:", *lines]) if lines else "No tools were found."


def _definition(function: FunctionTool) -> dict[str, Any]:
    return {
        "name": function.name,
        "description": function.description or "",
        "parameters": _without_nulls(function.parameters or _NO_PARAMETERS),
    }
