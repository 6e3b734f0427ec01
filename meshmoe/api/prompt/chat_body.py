"""The body of a chat completion request: messages, tools and the tool choice. Every chat API converts to it."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from meshmoe.api.errors import wrong
from meshmoe.api.prompt.content import Content, attachments_of, with_attached
from meshmoe.api.prompt.reasoning import ON
from meshmoe.api.prompt.request_body import TOP_LOGPROBS_MAX, GenerationFields

ToolName = Annotated[str, Meta(pattern=r"^[\w.-]{1,128}$")]


class Schema(msgspec.Struct, frozen=True):
    """The parts of a JSON schema that are validated here."""

    type: str | list[str] | None = None
    properties: dict[str, Schema | bool] | None = None
    required: list[str] | None = None
    enum: list[Any] | None = None
    anyOf: list[Schema | bool] | None = None  # noqa: N815
    oneOf: list[Schema | bool] | None = None  # noqa: N815
    allOf: list[Schema | bool] | None = None  # noqa: N815


def without_nulls(schema: Any) -> Any:
    """Remove the schema keywords whose value is null. Some languages serialize absent fields that way."""
    if isinstance(schema, list):
        return [without_nulls(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    kept = ("const", "default")
    return {name: without_nulls(each) for name, each in schema.items() if each is not None or name in kept}


class FunctionTool(msgspec.Struct, frozen=True):
    """A function that the model may call.

    Attributes:
        name: The function's name.
        description: A description for the model.
        parameters: The JSON schema of the arguments object. If absent, the function takes no arguments.
        strict: Whether the schema is enforced with a grammar.

    Raises:
        RequestError: ``parameters`` is not a JSON schema.
    """

    name: ToolName
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None

    def __post_init__(self) -> None:
        """Check the schema."""
        msgspec.structs.force_setattr(self, "parameters", without_nulls(self.parameters))
        try:
            msgspec.convert(self.parameters, Schema | None)
        except msgspec.ValidationError as error:
            raise wrong("tools", f"the parameters of {self.name} are not a JSON schema: {error}") from None


class Tool(msgspec.Struct, frozen=True, tag_field="type", tag="function"):
    """A function tool in OpenAI's format."""

    function: FunctionTool


class CustomFunction(msgspec.Struct, frozen=True):
    """A tool whose input is free text. If it has a grammar, the grammar is shown to the model but not enforced."""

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
        if isinstance(grammar, dict) and "definition" in grammar:
            told.append(f"The input follows this {grammar.get('syntax')} grammar:\n{grammar['definition']}")
        parameters = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
        return FunctionTool(self.custom.name, "\n\n".join(filter(None, told)), parameters)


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


class ChatMessage(msgspec.Struct, frozen=True):
    """One message of a chat.

    Attributes:
        role: The author's role.
        content: A string or a list of parts. It may be absent if there are tool calls.
        tool_calls: The calls that the assistant made.
        tool_call_id: The call that this message of role ``tool`` answers.
        name: The name of the tool that answers.
        reasoning_content: The assistant's reasoning.
        reasoning: Another common name for ``reasoning_content``.
        refusal: The assistant's refusal, given instead of an answer.
        function_call: A single call in OpenAI's deprecated format.
        images: Images attached as in Ollama's API. They are moved to the end of ``content``.
        image: A single attached image, as some clients send it.
        image_url: Another name for ``image``.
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
    images: list[Any] | None = None
    image: Any = None
    image_url: Any = None

    def __post_init__(self) -> None:
        """Move attached images into the content."""
        if attached := attachments_of(self):
            msgspec.structs.force_setattr(self, "content", with_attached(self.content, attached))
            for name in ("images", "image", "image_url"):
                msgspec.structs.force_setattr(self, name, None)


class Thinking(msgspec.Struct, frozen=True):
    """The ``thinking`` field of Anthropic, DeepSeek and others. A token budget is not enforced."""

    type: str = "enabled"


class ChatFields(GenerationFields, kw_only=True):
    """The fields that all chat endpoints accept. Each API switches reasoning in its own way, and clients mix them."""

    reasoning_effort: Annotated[str, Meta(max_length=32)] | None = None
    think: bool | str | None = None
    thinking: Thinking | bool | None = None
    enable_thinking: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None

    def for_chat(self, effort: str | None = None) -> dict[str, Any]:
        """Return these fields as arguments of `ChatBody`. ``effort`` is the level from the endpoint's own field."""
        thinking = self.thinking.type != "disabled" if isinstance(self.thinking, Thinking) else self.thinking
        switches = [switch for switch in (self.think, thinking, self.enable_thinking) if switch is not None]
        effort = effort or self.reasoning_effort or (self.think if isinstance(self.think, str) else None)
        fields = {name: getattr(self, name) for name in ChatFields.__struct_fields__}
        return fields | {"reasoning_effort": "none" if False in switches else effort or (ON if switches else None)}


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
    """Simplify ``tool_choice``: drop the tools that it does not allow, and treat a custom tool as a function."""
    choice = body.tool_choice
    if isinstance(choice, CustomToolChoice):
        return replace(body, tool_choice=NamedToolChoice(choice.custom))
    if not isinstance(choice, AllowedToolChoice):
        return body
    some = choice.allowed_tools
    names = {(tool.function if isinstance(tool, NamedToolChoice) else tool.custom).name for tool in some.tools}
    return replace(
        body, tools=[tool for tool in body.tools or () if tool.function.name in names], tool_choice=some.mode
    )


def allowed(body: ChatBody) -> list[FunctionTool]:
    """Return the tools that the model may call.

    Raises:
        RequestError: A call is required, but there are no tools or the named tool is missing.
    """
    tools = [tool.function for tool in body.tools or ()]
    choice = body.tool_choice
    if choice == "none":
        return []
    if isinstance(choice, NamedToolChoice):
        tools = [tool for tool in tools if tool.name == choice.function.name]
        if not tools:
            raise wrong("tool_choice", f"there is no tool {choice.function.name!r} among the tools")
    if choice == "required" and not tools:
        raise wrong("tool_choice", "a call is required, and there are no tools")
    return tools


def offered(body: ChatBody) -> list[dict[str, Any]]:
    """Return the tools for the chat template, or none if calls are disabled. Templates expect all three fields."""
    allowed(body)
    tools = [] if body.tool_choice == "none" else body.tools or []
    return [
        {
            "type": "function",
            "function": {
                "name": tool.function.name,
                "description": tool.function.description or "",
                "parameters": tool.function.parameters or {"type": "object", "properties": {}},
            },
        }
        for tool in tools
    ]
