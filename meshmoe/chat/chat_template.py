"""Renders a chat as the prompt text that the model continues.

If the tokenizer has a chat template, it is applied. Base models have none. For them the chat becomes a plain transcript
that a model trained on text can continue, and the next speaker's label is a stop string:

    <the system message, if any>

    User: Hello.
    Assistant: Good day.
    User: What is a mesh?
    Assistant:
"""

from __future__ import annotations

import hashlib
import inspect
import itertools
import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from meshmoe.chat.chat_body import CalledTool, ChatBody, ChatMessage, listed
from meshmoe.chat.chat_variants import Demands, Messages, arranged, one_call_each, paired, spellings, versions
from meshmoe.chat.content import (
    IMAGE,
    TRACES,
    ContentPart,
    is_hosted_result,
    text_of,
    thinking_in,
    unknown_type,
    without_billing_line,
)
from meshmoe.chat.control_tokens import said, with_images, without_escapes
from meshmoe.chat.dropped import DroppedInput
from meshmoe.chat.errors import unsupported, wrong
from meshmoe.chat.formats import chat_token, is_own_template
from meshmoe.chat.images import BLIND, PreparedImage
from meshmoe.chat.reasoning import ON, effort_of, reasoning_variables, switches_in
from meshmoe.chat.template_clock import clock_options
from meshmoe.chat.tokenizers import per_tokenizer, template_problem
from meshmoe.chat.tools.call_syntax import ToolCallFormat
from meshmoe.chat.tools.model_formats import template_of, tool_format_of
from meshmoe.chat.tools.partial_calls import json_text
from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.core.nesting import NestingError, parse_lenient_json

_LABELS = {"user": "User", "assistant": "Assistant"}
_ROLES = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "assistant": "assistant",
    "tool": "tool",
    "function": "tool",
}

_TRANSCRIPT_STOPS = ("\nUser:",)
"""Added to the client's own stop strings when the default transcript is used."""

_IMAGE_FRAMES = {"<|image_pad|>": "<|vision_start|><|image_pad|><|vision_end|>"}
"""The image marks around which a model's published template writes further tokens."""

_KEEP_REASONING = {
    "preserve_thinking": True,
    "preserved_thinking": True,
    "keep_past_thinking": True,
    "clear_thinking": False,
    "drop_thinking": False,
    "truncate_history_thinking": False,
}
"""Variables that keep a template from removing the reasoning of earlier tool calls when the user writes again."""


class ChatImages(NamedTuple):
    """The images of a chat, prepared for the model.

    Attributes:
        unsupported_reason: Why the model cannot take images. Empty if it can.
        mark: The marker that the chat template emits for an image.
        looks: The images that could be read, keyed by the ``id()`` of their content part.
    """

    unsupported_reason: str = BLIND
    mark: str = ""
    looks: Mapping[int, PreparedImage] = {}


class Prompt(NamedTuple):
    """A chat rendered as text.

    Attributes:
        text: The text that the model continues. Control tokens in client input are escaped.
        opening: The end of ``text`` that already belongs to the message being generated.
        stops: Stop strings that the format needs.
        images: The images in the prompt, in order.
        dropped: What the text lacks of the chat.
    """

    text: str
    opening: str = ""
    stops: tuple[str, ...] = ()
    images: tuple[PreparedImage, ...] = ()
    dropped: DroppedInput = DroppedInput()


def render_chat(tokenizer: Any, body: ChatBody, *, sight: ChatImages | None = None) -> Prompt:
    """Render a chat as the prompt text that the model continues.

    Args:
        tokenizer: The model's tokenizer.
        body: The request, with the oldest message first.
        sight: The prepared images, or None for a text-only model.

    Raises:
        RequestError: A message has a role or content that this server cannot represent, or that the model's template
            rejects (some require alternating roles, for example), or the template does not support a requested feature.
        CheckpointError: The template is damaged.
    """
    names: dict[str, str] = {}
    new = new_messages(body.messages)
    sight = sight or ChatImages()
    attached = list[PreparedImage | None]()
    messages = [_plain(message, i, names, sight, attached, new=i in new) for i, message in enumerate(body.messages)]
    messages = _without_emptied(_with_authors(messages, body), body.messages)
    going_on = bool(body.continue_final_message)
    if going_on and body.add_generation_prompt:
        raise unsupported("continue_final_message", "it cannot be combined with add_generation_prompt")
    if going_on and messages[-1]["role"] != "assistant":
        raise unsupported("continue_final_message", "the last message is not the assistant's")
    messages = [{**said(tokenizer, message, message["role"]), "role": message["role"]} for message in messages]
    tools = said(tokenizer, listed(body))
    if body.tool_choice == "none" and not _supports_tools(tokenizer):
        tools = []
    try:
        prompt = _written(tokenizer, body, messages, tools, sight.mark, going_on=going_on)
    except Exception as error:
        if problem := template_problem(tokenizer):
            raise CheckpointError(f"this model cannot chat, because {problem}: correct its files") from error
        raise
    prompt = prompt._replace(dropped=DroppedInput(attachments=attached.count(None)))
    images = [image for image in attached if image is not None]
    if not images:
        return prompt
    text = with_images(prompt.text, sight.mark, [look.text for look in images])
    return prompt._replace(text=text, images=tuple(images))


def _supports_tools(tokenizer: Any) -> bool:
    form = tool_format_of(tokenizer)
    return getattr(tokenizer, "response_template", None) is not None or (form is not None and form.calls_tools)


def _with_authors(messages: Messages, body: ChatBody) -> Messages:
    """Begin each message that has a ``name`` with it, because hardly any template shows that field.

    A model would imitate a name before its own answers, so those get one only if several assistants take part.
    """
    assistants = {original.name for original in body.messages if original.role == "assistant" and original.name}
    named: Messages = []
    for message, original in zip(messages, body.messages, strict=True):
        name = (original.name or "").replace(IMAGE, "")
        is_continued = body.continue_final_message and message is messages[-1]
        is_models_own = message["role"] == "assistant" and (len(assistants) < 2 or is_continued)
        is_shown = name.lower() not in ("", original.role) and message["role"] != "tool" and not is_models_own
        named.append(
            {**message, "content": f"{name}: {message['content']}"} if is_shown and message["content"] else message
        )
    return named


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
        _warn_of_transcript(tokenizer)
        return _transcript(messages, body, bool(tools))
    template = template_of(tokenizer)
    form = tool_format_of(tokenizer)
    messages = arranged(paired(messages), _demands(tokenizer, template))
    if tools and "tools" not in template:
        messages = _with_tools(messages, tools, form)
    if form is not None and form.calls_tools and not _calls_rendered(tokenizer, template):
        messages = [_with_calls(message, form) for message in messages]
    if "length 9" in template:
        messages = [_with_short_ids(message) for message in messages]
    if "<|tool_call_argument_begin|>" in template:
        messages = _with_numbered_ids(messages)
    if _calls_rendered(tokenizer, template) == 1:
        messages = one_call_each(messages)
    options = {"tokenize": False, "tools": tools or None, **_variables(tokenizer, template, body)}
    if "strftime_now" in template:
        day = body.meshmoe.date if body.meshmoe else None
        options |= clock_options(tokenizer.get_chat_template(None, tools or None), day)
    if going_on:
        text = _apply(tokenizer, messages, {**options, "continue_final_message": True}, mark)
        before = _apply(tokenizer, messages[:-1], options, mark) if len(messages) > 1 else ""
        return Prompt(text, text.removeprefix(before) if text.startswith(before) else messages[-1]["content"])
    text = _apply(
        tokenizer, messages, {**options, "add_generation_prompt": body.add_generation_prompt is not False}, mark
    )
    before = _apply(tokenizer, messages, {**options, "add_generation_prompt": False}, mark)
    opening = text[len(before) :] if text.startswith(before) else text[-100:]
    ends_with_result = messages[-1]["role"] == "tool" and body.add_generation_prompt is not False
    if ends_with_result and (omitted := _omitted_opening(tokenizer, before, opening, options)):
        opening = omitted
        text = before + omitted
    ending = _end_of_reasoning(form, opening) if _effort(body) == "none" else ""
    return Prompt(text + ending, opening + ending)


def _omitted_opening(tokenizer: Any, before: str, opening: str, options: dict[str, Any]) -> str:
    """Return the usual generation prompt if a template has closed the model's turn without opening another.

    Gemma 4's does that after the result of a call that came with text.

    Args:
        tokenizer: The model's tokenizer.
        before: The chat without a generation prompt.
        opening: What the template adds as the generation prompt.
        options: The template's variables.
    """
    question = {"role": "user", "content": "?"}
    answer = {"role": "assistant", "content": "probe0001"}
    options = {**options, "tools": None, "add_generation_prompt": False}
    try:
        closing = _apply(tokenizer, [question, answer], options, "").partition(answer["content"])[2]
        asked = _apply(tokenizer, [question], options, "")
        prompted = _apply(tokenizer, [question], {**options, "add_generation_prompt": True}, "")
    except RequestError:
        return ""
    usual = prompted[len(asked) :] if prompted.startswith(asked) else ""
    is_closed = bool(closing.strip()) and before.endswith(closing)
    return usual if is_closed and usual.strip().partition("\n")[0] not in opening else ""


def _end_of_reasoning(form: ToolCallFormat | None, opening: str) -> str:
    """Return the text that skips the reasoning, for a template that begins it whatever the request says."""
    if form is None or not without_escapes(opening).rstrip().endswith(form.thoughts[0].strip()):
        return ""
    padding = "\n" if opening.endswith("\n") else ""
    return padding + form.thoughts[1] + form.after_thoughts + 2 * padding


def _effort(body: ChatBody) -> str | None:
    """Return the request's reasoning effort. A switch among its template variables counts under any usual name."""
    switches = switches_in(body.chat_template_kwargs or {}).values()
    if False in switches:
        return "none"
    effort = effort_of(body.reasoning_effort, "reasoning_effort")
    return ON if switches and effort in (None, "none") else effort


def _with_tools(messages: Messages, tools: list[dict[str, Any]], form: ToolCallFormat | None) -> Messages:
    """List the tools in the system message, for templates that render calls but not tool definitions."""
    if form is None or not form.calls_tools:
        raise unsupported("tools", "this model's chat template does not support tools")
    listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
    example = form.written([{"name": "function", "arguments": {"argument": "value"}}])
    told = f"You may call these functions:\n{listed}\n\nA call is written like this:\n{example}"
    if messages[0]["role"] == "system":
        return [{**messages[0], "content": f"{messages[0]['content']}\n\n{told}"}, *messages[1:]]
    return [{"role": "system", "content": told}, *messages]


def _with_short_ids(message: dict[str, Any]) -> dict[str, Any]:
    """Map a message's tool call ids to the nine letters and digits that Mistral's templates insist on."""

    def short(call_id: str | None) -> str:
        call_id = call_id or ""
        return call_id if len(call_id) == 9 else hashlib.sha256(call_id.encode()).hexdigest()[:9]

    if "tool_calls" in message:
        message = {**message, "tool_calls": [{**call, "id": short(call["id"])} for call in message["tool_calls"]]}
    return {**message, "tool_call_id": short(message["tool_call_id"])} if "tool_call_id" in message else message


def _with_numbered_ids(messages: Messages) -> Messages:
    """Give calls ids in Kimi's form. Its template shows ids in place of tool names, and the model imitates them."""
    numbers = itertools.count()
    new_ids = dict[str | None, str]()
    renamed: Messages = []
    for message in messages:
        calls = []
        for call in message.get("tool_calls", ()):
            new_ids[call["id"]] = f"functions.{call['function']['name']}:{next(numbers)}"
            calls.append({**call, "id": new_ids[call["id"]]})
        if message["role"] == "tool":
            message = {**message, "tool_call_id": new_ids.get(message["tool_call_id"], message["tool_call_id"])}
        renamed.append({**message, "tool_calls": calls} if calls else message)
    return renamed


@per_tokenizer
def _calls_rendered(tokenizer: Any, template: str) -> int:
    """Return how many of two parallel calls a template renders. gpt-oss's drops one, and DeepSeek-R1's both."""
    if "tool_calls" not in template:
        return 0
    names = ("probe0001", "probe0002")
    for arguments in (dict[str, Any](), "{}"):
        calls = [{"id": "", "type": "function", "function": {"name": one, "arguments": arguments}} for one in names]
        chat = [{"role": "user", "content": "?"}, {"role": "assistant", "content": "", "tool_calls": calls}]
        with suppress(Exception):
            text = tokenizer.apply_chat_template(chat, tokenize=False)
            return sum(name in text for name in names)
    return len(names)  # A template that refuses them gets other variants of the chat from `versions`.


@per_tokenizer
def _demands(tokenizer: Any, template: str) -> Demands:
    """Find out which orders of messages a template cannot render.

    Deciding this for each template and not for each chat keeps a new message from changing how earlier ones appear.
    """
    call = {"id": "probe0000", "type": "function", "function": {"name": "probe", "arguments": {}}}
    system = {"role": "system", "content": "probe0001"}
    user = {"role": "user", "content": "probe0002"}
    answer = {"role": "assistant", "content": "probe0003"}
    empty = {"role": "assistant", "content": ""}
    caller = {**empty, "tool_calls": [call]}
    result = {"role": "tool", "content": "probe0004", "tool_call_id": "probe0000", "name": "probe"}

    def render(*messages: dict[str, Any]) -> str:
        for version, tools in itertools.product(spellings(list(messages)), (None, list[Any]())):
            with suppress(Exception):  # a template may raise anything
                given = [_with_typed_content(one, tokenizer) for one in version]
                return str(tokenizer.apply_chat_template(given, tools, tokenize=False, add_generation_prompt=True))
        return ""

    beginning = render(user, answer, user).partition(answer["content"])[0]
    if not beginning:
        return Demands()
    with_system = [render(user, answer, system, user), render(user, answer, user, system)]
    with_result = render(user, caller, result)
    unusual = [render(user, user), render(user, empty, user), render(answer, user)]
    is_system_in_place = all(text.startswith(beginning) and system["content"] in text for text in with_system)
    return Demands(
        system_first=not is_system_in_place and not is_own_template(template),  # ours put it where Ollama does
        alternation=not all(unusual) or (bool(with_result) and not render(user, caller, result, user)),
        call_before_result=result["content"] in with_result and result["content"] not in render(user, answer, result),
    )


def _with_typed_content(message: dict[str, Any], tokenizer: Any, mark: str = "") -> dict[str, Any]:
    """Convert a message's content to a list of parts, if the template would otherwise lose some of the message.

    Our own templates take only text, in which an image is its ``mark``.
    """
    template = template_of(tokenizer)
    if is_own_template(template):
        return {**message, "content": message["content"].replace(IMAGE, _IMAGE_FRAMES.get(mark, mark))}
    if "reasoning_content" in message and "block['thinking']" in template:  # Mistral's
        thinking = {"type": "thinking", "thinking": message["reasoning_content"]}
        return {**message, "content": [thinking, *_in_parts(message)["content"]], "reasoning_content": None}
    return _in_parts(message) if IMAGE in message["content"] or _takes_parts_only(tokenizer, template) else message


def _with_calls(message: dict[str, Any], form: ToolCallFormat) -> dict[str, Any]:
    """Render a message's calls into its text, for templates that use only the role and the content."""
    if message["role"] == "tool":
        return {**message, "role": form.result_role}
    if "tool_calls" not in message:
        return message
    return {
        **message,
        "content": message["content"] + form.written([each["function"] for each in message["tool_calls"]]),
    }


def _in_parts(message: dict[str, Any]) -> dict[str, Any]:
    """Convert a message's content to a list of text and image parts, as the templates of vision models expect."""
    parts: list[dict[str, str]] = []
    for at, text in enumerate(message["content"].split(IMAGE)):
        if at > 0:
            parts.append({"type": "image"})
        if text:
            parts.append({"type": "text", "text": text})
    return {**message, "content": parts or [{"type": "text", "text": ""}]}


@per_tokenizer
def _takes_parts_only(tokenizer: Any, template: str) -> bool:
    """Return whether a template drops content that is a plain string instead of a list of parts."""
    word = "mesh"
    try:
        return word not in tokenizer.apply_chat_template([{"role": "user", "content": word}], tokenize=False)
    except Exception:  # the template needs more than one user message
        return False


def _apply(tokenizer: Any, messages: Messages, options: dict[str, Any], mark: str) -> str:
    """Render the first variant of the chat that the template accepts and renders completely."""
    refusal: Exception | None = None
    incomplete: str | None = None
    for version in versions(messages):
        # A template is arbitrary code, and any exception from it means that it cannot represent this variant.
        try:
            given = [_with_typed_content(one, tokenizer, mark) for one in version]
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
    if options["tools"] is None:  # some templates iterate over the tools even if there are none
        return _apply(tokenizer, messages, {**options, "tools": []}, mark)
    raise RequestError(f"messages: the model's chat template refuses them: {refusal}", param="messages") from refusal


def _variables(tokenizer: Any, template: str, body: ChatBody) -> dict[str, Any]:
    """Return the extra variables for the template."""
    variables: dict[str, Any] = said(tokenizer, body.chat_template_kwargs or {}, "system")
    taken = set(inspect.signature(tokenizer.apply_chat_template).parameters) - {"documents", "kwargs"}
    if wrong := sorted(variables.keys() & (taken | {"messages"})):
        raise unsupported("chat_template_kwargs", f"{wrong[0]!r} is reserved and cannot be a template variable")
    effort = _effort(body)
    reasoning = {} if effort is None else reasoning_variables(template, effort)
    # An agent's turn has many steps, all of which would be prefilled again without their reasoning.
    kept = {name: value for name, value in _KEEP_REASONING.items() if body.tools and name in template}
    return {**kept, **reasoning, **variables, **switches_in(variables)}


@per_tokenizer
def _warn_of_transcript(tokenizer: Any) -> None:
    """Warn, once for each model, if it may have been trained on a chat format that its files do not describe."""
    if (token := chat_token(tokenizer)) is not None:
        logging.getLogger(__name__).warning(
            "a model has the chat token %s but no chat template, so its chats are sent as a plain transcript: unless "
            "it is a base model, use a download that has the template",
            token,
        )


def _transcript(messages: list[dict[str, Any]], body: ChatBody, tools: bool) -> Prompt:
    if tools:
        raise unsupported("tools", "this model has no chat template, so it cannot call tools")
    if body.chat_template_kwargs:
        raise unsupported("chat_template_kwargs", "this model has no chat template")
    for index, message in enumerate(messages):
        if message["role"] == "tool" or "tool_calls" in message:
            raise _refusal("this model has no chat template, so it does not support tools", index, "role")
    system = "\n".join(m["content"] for m in messages if m["role"] == "system")
    turns = [f"{_LABELS[m['role']]}: {m['content']}" for m in messages if m["role"] != "system"]
    if not body.continue_final_message and body.add_generation_prompt is not False:
        turns.append("Assistant:")
    return Prompt((f"{system}\n\n" if system else "") + "\n".join(turns), stops=_TRANSCRIPT_STOPS)


def has_assistant_prefill(messages: list[ChatMessage]) -> bool:
    """Return whether the last message is the beginning of the answer, which the model should continue."""
    last = messages[-1]
    return last.role == "assistant" and bool(last.content) and not last.tool_calls


def new_messages(messages: list[ChatMessage]) -> range:
    """Return the indexes of the messages that the model has not answered yet, unless a tool's result is among them.

    An unreadable attachment in these fails the request. The user cannot take back an earlier one, or one from a tool,
    which agents put into the tool's result or into a user message after it.
    """
    answers = [at for at, message in enumerate(messages[:-1]) if message.role == "assistant"]
    begin = max(answers, default=-1) + 1
    has_result = any(_ROLES.get(message.role) == "tool" for message in messages[begin:])
    return range(0) if has_result else range(begin, len(messages))


def _plain(
    message: ChatMessage,
    index: int,
    names: dict[str, str],
    sight: ChatImages,
    attached: list[PreparedImage | None],
    *,
    new: bool,
) -> dict[str, Any]:
    """Convert a message to the form that templates take.

    Args:
        message: The message as the client sent it.
        index: Its index in the chat.
        names: The names of the tools called so far, by call id. This message's calls are added.
        sight: The prepared images.
        attached: The message's images are appended to this list, and None for each part that cannot be read.
        new: Whether it is one of the `new_messages`. Unreadable parts are then refused instead of replaced by a note.
    """
    if message.role not in _ROLES:
        raise _refusal(f"role {message.role!r} is not one of {', '.join(_ROLES)}", index, "role")
    plain: dict[str, Any] = {"role": _ROLES[message.role], "content": _text(message, index, sight, attached, new=new)}
    if message.role == "assistant":
        if reasoning := message.reasoning_content or message.reasoning or thinking_in(message.content):
            plain["reasoning_content"] = reasoning
        called = message.tool_calls or ([CalledTool(message.function_call)] if message.function_call else [])
        if called:
            plain["tool_calls"] = calls = []
            for call in called:
                if call.id:
                    names[call.id] = call.called.name
                function = {"name": call.called.name, "arguments": _arguments(call.called.arguments, index)}
                calls.append({"id": call.id, "type": "function", "function": function})
    if plain["role"] == "tool":
        plain["tool_call_id"] = message.tool_call_id
        if name := message.name or names.get(message.tool_call_id or ""):
            plain["name"] = name
    return plain


def _arguments(written: str | dict[str, Any] | None, index: int) -> Any:
    """Parse a call's arguments, since templates expect an object. Invalid JSON is returned unchanged.

    Raises:
        RequestError: They are an object that is nested too deeply. The error names the message at ``index``.
    """
    if isinstance(written, dict):
        return written
    try:
        found = json.loads(json_text(parse_lenient_json(written or "{}")))  # an escape may be half of a surrogate pair
    except ValueError as error:
        # Any other text may be a model's own output, and refusing that would block the conversation forever.
        if isinstance(error, NestingError) and written and written.lstrip().startswith("{"):
            raise _refusal(f"a call's JSON is not usable: {error}; flatten it", index, "tool_calls") from None
        return written
    return {} if found is None else found


def _text(
    message: ChatMessage, index: int, sight: ChatImages, attached: list[PreparedImage | None], *, new: bool
) -> str:
    if message.content is None:
        if message.role in ("assistant", "tool", "function"):  # these may be empty
            return message.refusal or ""
        raise _refusal("it has no text", index, "content")
    if (unknown := unknown_type(message.content)) is not None:
        raise _refusal(f"a part of type {unknown[:64]!r} is not supported: leave it out", index, "content")

    def instead(kind: str, image: ContentPart | None) -> str:
        is_trace = kind in TRACES or is_hosted_result(kind) or kind.endswith("_call")
        if message.role == "assistant" and image is None and is_trace:
            return ""  # for example a call of a server-side tool, whose result follows
        look = sight.looks.get(id(image))
        attached.append(look)
        if look is not None:
            return IMAGE
        if new:
            why = sight.unsupported_reason or f"{BLIND} and images"
            what = f"a part of type {kind!r} is not supported: {why}; remove it from the conversation"
            raise _refusal(what, index, "content")
        # Refusing an older message would block the conversation forever, so the model gets a note instead.
        return f"[{kind}: it cannot be read]" if image and not sight.unsupported_reason else f"[{kind}: {BLIND} only]"

    role = _ROLES[message.role]
    content = without_billing_line(message.content) if role == "system" else message.content
    return text_of(content, instead, separates=role == "tool")


def _refusal(what: str, index: int, field: str) -> RequestError:
    return wrong(f"messages[{index}].{field}", what)
