"""A chat as clients send it, and the one text that the model continues.

A tokenizer that brings a chat template is asked to apply it. Base models bring none; for them a chat is written as the
plainest transcript that a model trained on text continues sensibly, and the next speaker's label ends the answer:

    <the system message, if any>

    User: Hello.
    Assistant: Good day.
    User: What is a mesh?
    Assistant:
"""

from __future__ import annotations

import hashlib
import inspect
import json
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from meshmoe.api.errors import unsupported, wrong
from meshmoe.api.prompt.content import IMAGE, Content, ContentPart, text_of, with_attached, without_billing_line
from meshmoe.api.prompt.control_tokens import said, with_images, without_escapes
from meshmoe.api.prompt.reasoning import reasoning_variables
from meshmoe.api.prompt.request_body import TOP_LOGPROBS_MAX, GenerationFields
from meshmoe.api.tools.model_formats import ToolCallFormat, template_of, tool_format_of
from meshmoe.core.errors import RequestError
from meshmoe.model.vision.encoder import BLIND, PreparedImage

ToolName = Annotated[str, Meta(pattern=r"^[\w.-]{1,128}$")]


class Schema(msgspec.Struct, frozen=True):
    """As much of a JSON schema as is looked at here."""

    type: str | list[str] | None = None
    properties: dict[str, Schema | bool] | None = None
    required: list[str] | None = None
    enum: list[Any] | None = None
    anyOf: list[Schema | bool] | None = None  # noqa: N815
    oneOf: list[Schema | bool] | None = None  # noqa: N815
    allOf: list[Schema | bool] | None = None  # noqa: N815


def without_nulls(schema: Any) -> Any:
    """A schema without the keywords that are null, as some languages write what is not there."""
    if isinstance(schema, list):
        return [without_nulls(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    kept = ("const", "default")
    return {name: without_nulls(each) for name, each in schema.items() if each is not None or name in kept}


class FunctionTool(msgspec.Struct, frozen=True):
    """A function that the model may call.

    Attributes:
        name: Its name.
        description: For the model.
        parameters: A JSON schema of its arguments, which are an object; absent, there are none.
        strict: Whether the schema is to be held to.

    Raises:
        RequestError: The schema is none.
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
            raise wrong("tools", f"the parameters of {self.name} are no JSON schema: {error}") from None


class Tool(msgspec.Struct, frozen=True, tag_field="type", tag="function"):
    """OpenAI's wrapping of a function."""

    function: FunctionTool


class CustomFunction(msgspec.Struct, frozen=True):
    """A tool that takes any text, or one that follows a grammar, which the model is told."""

    name: ToolName
    description: str | None = None
    format: dict[str, Any] | None = None


class CustomTool(msgspec.Struct, frozen=True, tag_field="type", tag="custom"):
    """OpenAI's wrapping of a custom tool."""

    custom: CustomFunction

    @property
    def function(self) -> FunctionTool:
        """The same as a function that takes the text as ``input``."""
        form = self.custom.format or {}
        grammar = form.get("grammar", form)
        told = [self.custom.description]
        if isinstance(grammar, dict) and "definition" in grammar:
            told.append(f"The input follows this {grammar.get('syntax')} grammar:\n{grammar['definition']}")
        parameters = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
        return FunctionTool(self.custom.name, "\n\n".join(filter(None, told)), parameters)


class FunctionName(msgspec.Struct, frozen=True):
    """Names a function."""

    name: str


class NamedToolChoice(msgspec.Struct, frozen=True, tag_field="type", tag="function"):
    """``tool_choice``: this one."""

    function: FunctionName


class CustomToolChoice(msgspec.Struct, frozen=True, tag_field="type", tag="custom"):
    """``tool_choice``: this custom tool."""

    custom: FunctionName


class SomeTools(msgspec.Struct, frozen=True):
    """Some of a request's tools, and whether one of them must be called."""

    tools: list[NamedToolChoice | CustomToolChoice]
    mode: Literal["auto", "required"] = "auto"


class AllowedToolChoice(msgspec.Struct, frozen=True, tag_field="type", tag="allowed_tools"):
    """``tool_choice``: one of these."""

    allowed_tools: SomeTools


class CalledFunction(msgspec.Struct, frozen=True):
    """A function, and its arguments: as JSON, or, as some programs have it, as the object itself."""

    name: str
    arguments: str | dict[str, Any] | None = None


class CalledCustom(msgspec.Struct, frozen=True):
    """A custom tool, and the text for it."""

    name: str
    input: str = ""


class CalledTool(msgspec.Struct, frozen=True):
    """A call that the model has made, of a function or of a custom tool."""

    function: CalledFunction | None = None
    id: str | None = None
    custom: CalledCustom | None = None

    @property
    def called(self) -> CalledFunction:
        """What was called, as a function.

        Raises:
            RequestError: Nothing was.
        """
        if self.function is not None:
            return self.function
        if self.custom is None:
            raise wrong("messages", "one of the tool_calls has no function")
        return CalledFunction(self.custom.name, {"input": self.custom.input})


class ChatMessage(msgspec.Struct, frozen=True):
    """One message of a chat.

    Attributes:
        role: Who speaks.
        content: What is said; absent beside calls. `text_of` reads it.
        tool_calls: Calls that the assistant has made.
        tool_call_id: Which of them this message of role ``tool`` answers.
        name: Of the tool that answers.
        reasoning_content: What the assistant thought before.
        reasoning: The same, under another name that is in use.
        refusal: What the assistant said in place of an answer.
        function_call: A call, as it was written before there were several.
        images: Images attached as in Ollama's API. They are moved to the end of ``content``.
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

    def __post_init__(self) -> None:
        """Move attached images into the content."""
        if self.images:
            msgspec.structs.force_setattr(self, "content", with_attached(self.content, self.images))
            msgspec.structs.force_setattr(self, "images", None)


class ChatBody(GenerationFields, kw_only=True):
    """Body of ``POST /v1/chat/completions``."""

    messages: Annotated[list[ChatMessage], Meta(min_length=1)]
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=TOP_LOGPROBS_MAX)] | None = None
    tools: list[Tool | CustomTool] | None = None
    tool_choice: Literal["none", "auto", "required"] | NamedToolChoice | CustomToolChoice | AllowedToolChoice | None = (
        None
    )
    parallel_tool_calls: bool | None = None
    reasoning_effort: Annotated[str, Meta(max_length=32)] | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    continue_final_message: bool | None = None
    add_generation_prompt: bool | None = None


_LABELS = {"user": "User", "assistant": "Assistant"}
_ROLES = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "assistant": "assistant",
    "tool": "tool",
    "function": "tool",
}

TRANSCRIPT_STOPS = ("\nUser:",)
"""Added to the client's own stop strings when the default transcript is used."""

Messages = list[dict[str, Any]]
"""A chat as templates read it."""


class ChatImages(NamedTuple):
    """What a model sees of a chat.

    Attributes:
        blindness: Why it sees nothing; empty if it does.
        mark: What its template writes for a picture.
        looks: Pictures that can be read, by the ids of their parts.
    """

    unsupported_reason: str = BLIND
    mark: str = ""
    looks: Mapping[int, PreparedImage] = {}


class Prompt(NamedTuple):
    """A chat as text.

    Attributes:
        text: What the model continues; control tokens that were only said are marked in it.
        opening: Its end, as far as it belongs to the message that the model writes.
        stops: Stop strings that its format needs.
        pictures: In it, in their order.
    """

    text: str
    opening: str = ""
    stops: tuple[str, ...] = ()
    images: tuple[PreparedImage, ...] = ()


def render_chat(tokenizer: Any, body: ChatBody, *, told: bool = False, sight: ChatImages | None = None) -> Prompt:
    """Write a chat as the text that the model continues.

    Args:
        tokenizer: The model's.
        body: With the chat, oldest message first.
        told: Whether who wrote the last message knows already what of it cannot be read.
        sight: Of the model; None if it reads text.

    Raises:
        RequestError: A message has a role or a content that this server cannot represent, or that the model's own
            template refuses (some insist that roles alternate, say); or the template has no use for what was asked.
    """
    names: dict[str, str] = {}
    new = None if told else last_user_message(body.messages)
    sight, images = sight or ChatImages(), list[PreparedImage]()
    messages = [_plain(message, i, names, sight, images, new=i == new) for i, message in enumerate(body.messages)]
    messages = _without_emptied(messages, body.messages)
    going_on = bool(body.continue_final_message)
    if going_on and body.add_generation_prompt:
        raise unsupported("continue_final_message", "it cannot be had together with add_generation_prompt")
    if going_on and messages[-1]["role"] != "assistant":
        raise unsupported("continue_final_message", "the last message is not the assistant's")
    messages = [{**said(tokenizer, message, message["role"]), "role": message["role"]} for message in messages]
    tools = said(tokenizer, offered(body))
    prompt = _written(tokenizer, body, messages, tools, sight.mark, going_on=going_on)
    if not images:
        return prompt
    text = with_images(prompt.text, sight.mark, [look.text for look in images])
    return prompt._replace(text=text, images=tuple(images))


def _without_emptied(messages: Messages, originals: list[ChatMessage]) -> Messages:
    """Drop system messages that held only the billing line, so that the template's default system prompt applies."""
    return [
        message
        for message, original in zip(messages, originals, strict=True)
        if message["role"] != "system" or message["content"] or not text_of(original.content or "", lambda *_: "")
    ] or messages


def _written(
    tokenizer: Any, body: ChatBody, messages: Messages, tools: list[dict[str, Any]], mark: str, *, going_on: bool
) -> Prompt:
    if not tokenizer.chat_template:
        return _transcript(messages, body, bool(tools))
    template = template_of(tokenizer)
    form = tool_format_of(tokenizer)
    if tools and "tools" not in template:
        messages = _with_tools(messages, tools, form)
    if form is not None and form.calls_tools and "tool_calls" not in template:
        messages = [_with_calls(message, form) for message in messages]
    if "length 9" in template:
        messages = [_with_short_ids(message) for message in messages]
    options = {"tokenize": False, "tools": tools or None, **_variables(tokenizer, template, body)}
    if going_on:
        text = _apply(tokenizer, messages, {**options, "continue_final_message": True}, mark)
        before = _apply(tokenizer, messages[:-1], options, mark) if len(messages) > 1 else ""
        return Prompt(text, text.removeprefix(before) if text.startswith(before) else messages[-1]["content"])
    text = _apply(
        tokenizer, messages, {**options, "add_generation_prompt": body.add_generation_prompt is not False}, mark
    )
    before = _apply(tokenizer, messages, {**options, "add_generation_prompt": False}, mark)
    return Prompt(text, text[len(before) :] if text.startswith(before) else text[-100:])


def _with_tools(messages: Messages, tools: list[dict[str, Any]], form: ToolCallFormat | None) -> Messages:
    """The chat with the tools in its system message: some templates write calls down, but not what can be called."""
    if form is None or not form.calls_tools:
        raise unsupported("tools", "this model's chat template knows none")
    listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
    example = form.written([{"name": "function", "arguments": {"argument": "value"}}])
    told = f"You may call these functions:\n{listed}\n\nA call is written like this:\n{example}"
    if messages[0]["role"] == "system":
        return [{**messages[0], "content": f"{messages[0]['content']}\n\n{told}"}, *messages[1:]]
    return [{"role": "system", "content": told}, *messages]


def _with_short_ids(message: dict[str, Any]) -> dict[str, Any]:
    """Map a message's tool call ids to the nine letters and digits that Mistral's templates insist on."""

    def short(call_id: str) -> str:
        return call_id if len(call_id) == 9 else hashlib.sha256(call_id.encode()).hexdigest()[:9]

    if "tool_calls" in message:
        message = {**message, "tool_calls": [{**call, "id": short(call["id"])} for call in message["tool_calls"]]}
    return {**message, "tool_call_id": short(message["tool_call_id"])} if "tool_call_id" in message else message


def _with_calls(message: dict[str, Any], form: ToolCallFormat) -> dict[str, Any]:
    """A message with its calls in the text: some templates know nothing of messages but role and text."""
    if message["role"] == "tool":
        return {**message, "role": form.result_role}
    if "tool_calls" not in message:
        return message
    return {
        **message,
        "content": message["content"] + form.written([each["function"] for each in message["tool_calls"]]),
    }


def _in_parts(message: dict[str, Any]) -> dict[str, Any]:
    """A message whose texts and pictures are a list, as templates of models that see want them."""
    parts: list[dict[str, str]] = []
    for at, text in enumerate(message["content"].split(IMAGE)):
        parts += [{"type": "image"}] * (at > 0) + [{"type": "text", "text": text}] * bool(text)
    return {**message, "content": parts or [{"type": "text", "text": ""}]}


@lru_cache(maxsize=4)
def _takes_parts_only(tokenizer: Any, template: str) -> bool:
    """Whether a template leaves texts out that stand in no list."""
    word = "mesh"
    try:
        return word not in tokenizer.apply_chat_template([{"role": "user", "content": word}], tokenize=False)
    except Exception:  # it wants more than that
        return False


def _apply(tokenizer: Any, messages: Messages, options: dict[str, Any], mark: str) -> str:
    """The chat in the first of its versions that the template takes and tells in full."""
    refusal: Exception | None = None
    incomplete: str | None = None
    parts_only = _takes_parts_only(tokenizer, template_of(tokenizer))
    for version in _versions(messages):
        # Templates are programs of the model's authors: whatever one raises says that it cannot represent this chat.
        try:
            given = [_in_parts(one) if parts_only or IMAGE in one["content"] else one for one in version]
            text = str(tokenizer.apply_chat_template(given, **options))
        except Exception as error:
            refusal = refusal or error
            continue
        # Some templates silently drop a system message that is not the first one, or images outside user messages.
        system = [part.strip() for m in version if m["role"] == "system" for part in m["content"].split(IMAGE)]
        images = sum(m["content"].count(IMAGE) for m in version)
        if all(part in text for part in system) and (not images or without_escapes(text).count(mark) == images):
            return text
        incomplete = incomplete or text
    if incomplete is not None:
        return incomplete
    if options["tools"] is None:  # which some go through all the same
        return _apply(tokenizer, messages, {**options, "tools": []}, mark)
    raise RequestError(f"messages: the model's chat template refuses them: {refusal}", param="messages") from refusal


def _versions(messages: Messages) -> Iterator[Messages]:
    """The chat, then what else templates can mean by the same: each of them only if there is a difference.

    A chat that went well once must go on, whatever was said in it, so these are all that templates are known to take.
    """
    seen: list[Messages] = []
    moved = _images_from_user(messages)
    for chat in (messages, _one_call_each(messages), moved, _one_call_each(moved)):
        for arranged in (chat, _system_first(chat), _merged(_system_first(chat)), _merged(chat, "system")):
            for arguments in (None, _as_text, _as_object):
                version = arranged if arguments is None else [_with_arguments(each, arguments) for each in arranged]
                if version not in seen:
                    seen.append(version)
                    yield version


def _images_from_user(messages: Messages) -> Messages:
    """Move the images of assistant and tool messages into a user message that follows, keeping their order.

    Many templates render images only in user messages. Tool results stay directly after their calls.
    """
    moved: Messages = []
    pending = ""
    for message in messages:
        if pending and message["role"] != "tool":
            moved.append({"role": "user", "content": pending})
            pending = ""
        if message["role"] in ("assistant", "tool"):
            pending += IMAGE * message["content"].count(IMAGE)
            message = {**message, "content": message["content"].replace(IMAGE, "")}
        moved.append(message)
    return [*moved, {"role": "user", "content": pending}] if pending else moved


def _one_call_each(messages: Messages) -> Messages:
    """The chat as if calls that were made together had come one after the other, each with its result."""
    apart: Messages = []
    waiting: dict[str, dict[str, Any]] = {}
    for message in messages:
        if message["role"] != "tool":
            apart += waiting.values()
            waiting = {}
        elif message["tool_call_id"] in waiting:
            apart.append(waiting.pop(message["tool_call_id"]))
        calls = {call["id"]: call for call in message.get("tool_calls", [])}
        if len(calls) > 1:
            contents = [message["content"], *[""] * len(calls)]
            both = zip(calls.items(), contents, strict=False)
            waiting = {name: {**message, "content": said, "tool_calls": [call]} for (name, call), said in both}
        else:
            apart.append(message)
    return [*apart, *waiting.values()]


def _system_first(messages: Messages) -> Messages:
    """System messages at the beginning become one; later ones are said by the user, where they stand.

    Moved to the front they would change the beginning of the prompt, which then had to be read again.
    """
    count = next((at for at, message in enumerate(messages) if message["role"] != "system"), len(messages))
    first = {"role": "system", "content": "\n\n".join(message["content"] for message in messages[:count])}
    rest = [{**m, "role": "user"} if m["role"] == "system" else m for m in messages[count:]]
    return [first, *rest] if count else rest


def _merged(messages: Messages, *as_user: str) -> Messages:
    """What one side says in a row as one message; also what is said by those who are to be taken for the user."""
    merged: Messages = []
    for message in messages:
        if message["role"] in as_user:
            message = {**message, "role": "user"}
        if merged and message["role"] == merged[-1]["role"] and message["role"] in ("user", "assistant"):
            before = merged[-1]
            joined = "\n\n".join(filter(None, (before["content"], message["content"])))
            calls = before.get("tool_calls", []) + message.get("tool_calls", [])
            merged[-1] = {**before, **message, "content": joined} | ({"tool_calls": calls} if calls else {})
        else:
            merged.append(message)
    return merged


def _with_arguments(message: dict[str, Any], change: Callable[[Any], Any]) -> dict[str, Any]:
    """A message with the arguments of its calls in another form."""
    if "tool_calls" not in message:
        return message
    functions = [call["function"] for call in message["tool_calls"]]
    changed = [{**function, "arguments": change(function["arguments"])} for function in functions]
    calls = [{**call, "function": function} for call, function in zip(message["tool_calls"], changed, strict=True)]
    return {**message, "tool_calls": calls}


def _as_text(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)


def _as_object(arguments: Any) -> dict[str, Any]:
    """What is no object becomes the only argument of one."""
    return arguments if isinstance(arguments, dict) else {"arguments": arguments}


def _variables(tokenizer: Any, template: str, body: ChatBody) -> dict[str, Any]:
    """What the template gets beside the chat."""
    variables: dict[str, Any] = said(tokenizer, body.chat_template_kwargs or {}, "system")
    taken = set(inspect.signature(tokenizer.apply_chat_template).parameters) - {"documents", "kwargs"}
    if wrong := sorted(variables.keys() & (taken | {"messages"})):
        raise unsupported("chat_template_kwargs", f"{wrong[0]!r} is no variable of the template")
    if body.reasoning_effort is None:
        return variables
    return {**reasoning_variables(template, body.reasoning_effort), **variables}


def _transcript(messages: list[dict[str, Any]], body: ChatBody, tools: bool) -> Prompt:
    if tools:
        raise unsupported("tools", "this model has no chat template, and was never taught to call any")
    if body.chat_template_kwargs:
        raise unsupported("chat_template_kwargs", "this model has no chat template")
    for index, message in enumerate(messages):
        if message["role"] == "tool" or "tool_calls" in message:
            raise _refusal("this model has no chat template, and knows no tools", index, "role")
    system = "\n".join(m["content"] for m in messages if m["role"] == "system")
    turns = [f"{_LABELS[m['role']]}: {m['content']}" for m in messages if m["role"] != "system"]
    if not body.continue_final_message and body.add_generation_prompt is not False:
        turns.append("Assistant:")
    return Prompt((f"{system}\n\n" if system else "") + "\n".join(turns), stops=TRANSCRIPT_STOPS)


def has_assistant_prefill(messages: list[ChatMessage]) -> bool:
    """Whether the last message is the beginning of the answer, as those of some clients are."""
    last = messages[-1]
    return last.role == "assistant" and bool(last.content) and not last.tool_calls


def last_user_message(messages: list[ChatMessage]) -> int | None:
    """The place of the message that somebody has just written; None if the last are a program's.

    Programs that run tools put pictures which these return into a message of the user's, behind the results. Claude
    Code puts a system message behind what the user says; refused, it tries again without half of its features.
    """
    last = len(messages) - 1 - (messages[-1].role == "assistant")
    roles = [_ROLES.get(message.role) for message in messages[max(last - 1, 0) : last + 1]]
    return None if "tool" in roles or roles[-1:] == ["system"] else last


def _plain(
    message: ChatMessage,
    index: int,
    names: dict[str, str],
    sight: ChatImages,
    images: list[PreparedImage],
    *,
    new: bool,
) -> dict[str, Any]:
    """A message as templates read it.

    Args:
        message: As the client sent it.
        index: Its place.
        names: Of the tools that were called so far, by the ids of the calls.
        sight: Of the model.
        pictures: Gets those that the message shows.
        new: Whether somebody has just written it, who is told what of it cannot be read.
    """
    if message.role not in _ROLES:
        raise _refusal(f"role {message.role!r} is not one of {', '.join(_ROLES)}", index, "role")
    plain: dict[str, Any] = {"role": _ROLES[message.role], "content": _text(message, index, sight, images, new=new)}
    if message.role == "assistant":
        if reasoning := message.reasoning_content or message.reasoning:
            plain["reasoning_content"] = reasoning
        called = message.tool_calls or ([CalledTool(message.function_call)] if message.function_call else [])
        if called:
            plain["tool_calls"] = calls = []
            for call in called:
                names[call.id or ""] = call.called.name
                function = {"name": call.called.name, "arguments": _arguments(call.called.arguments)}
                calls.append({"id": call.id, "type": "function", "function": function})
    if plain["role"] == "tool":
        plain["tool_call_id"] = message.tool_call_id
        if name := message.name or names.get(message.tool_call_id or ""):
            plain["name"] = name
    return plain


def _arguments(written: str | dict[str, Any] | None) -> Any:
    """Templates take an object apart; what a model once wrote wrongly stays as it was."""
    if isinstance(written, dict):
        return written
    try:
        found = json.loads(written or "{}")
    except (ValueError, RecursionError):
        return written
    return {} if found is None else found


def _text(message: ChatMessage, index: int, sight: ChatImages, images: list[PreparedImage], *, new: bool) -> str:
    if message.content is None:
        if message.role in ("assistant", "tool", "function"):  # who may have had nothing to say
            return message.refusal or ""
        raise _refusal("it has no text", index, "content")

    def instead(kind: str, image: ContentPart | None) -> str:
        if message.role == "assistant" and image is None and kind != "compaction":
            return ""  # a call of a server-side tool, whose result follows
        if (look := sight.looks.get(id(image))) is not None:
            images.append(look)
            return IMAGE
        if new:
            why = sight.unsupported_reason or f"{BLIND} and pictures"
            raise _refusal(f"a part of type {kind!r} is not supported: {why}", index, "content")
        # The conversation has to go on after it.
        return f"[{kind}: it cannot be read]" if image and not sight.unsupported_reason else f"[{kind}: {BLIND} only]"

    is_system = _ROLES[message.role] == "system"
    return text_of(without_billing_line(message.content) if is_system else message.content, instead)


def _refusal(what: str, index: int, field: str) -> RequestError:
    return wrong(f"messages[{index}].{field}", what)


def settled(body: ChatBody) -> ChatBody:
    """A request whose ``tool_choice`` counts for all its tools: those that are not allowed are left out."""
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
    """The tools that the model may call.

    Raises:
        RequestError: One must be called, and there is none, or not that one.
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
    """What the chat template gets: all tools, unless none may be called. Templates expect all three fields."""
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
