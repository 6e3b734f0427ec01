"""``/api/chat`` and ``/api/generate``: Ollama-compatible generation.

Responses stream as newline-delimited JSON unless the request sets ``stream`` to false.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import groupby
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.types import ASGIApp

from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import lenient_keep_alive_s, load_selected, selection_of, unload_selected, use_model
from meshmoe.api.ollama_models import format_time
from meshmoe.api.openai.chat import ask, call_id, content_logprobs
from meshmoe.api.prompt.encoder import PromptEncoder, use_encoder
from meshmoe.api.prompt.infill import can_infill, infill_prompt, with_stop_tokens
from meshmoe.api.prompt.request_body import (
    answer_format,
    output_check,
    read_request,
)
from meshmoe.api.request_state import state_of
from meshmoe.api.streaming import ChoiceEvent, Dialect, dropped_field, encode_line, ollama_durations, respond
from meshmoe.chat.chat_body import (
    CalledFunction,
    CalledTool,
    ChatBody,
    ChatFields,
    ChatMessage,
    NamedToolChoice,
    Tool,
)
from meshmoe.chat.chat_template import has_assistant_prefill
from meshmoe.chat.content import AttachedImages, attachments_of, without_billing_line
from meshmoe.chat.dropped import DroppedInput
from meshmoe.chat.errors import unsupported
from meshmoe.chat.fields import TOP_LOGPROBS_MAX, GenerationFields, JsonObjectFormat
from meshmoe.chat.formats.modelfile import REPEAT_LAST_N_DEFAULT, has_ollamas_format, is_base_model
from meshmoe.chat.reasoning import ON
from meshmoe.chat.tools.output_check import OutputCheck
from meshmoe.chat.tools.parser import MessageReader, Part
from meshmoe.chat.tools.partial_calls import arguments_object
from meshmoe.engine.generation import FinishEvent, TokenEvent
from meshmoe.node.served_model import ServedModel

_API_DEFAULTS = {"repeat_last_n": REPEAT_LAST_N_DEFAULT}

_IMAGE_PLACE = "[img]"
"""Marks where the next image of a message belongs in its text."""


class PastToolCall(msgspec.Struct, frozen=True):
    """A tool call in the history."""

    function: CalledFunction
    id: str | None = None


class Message(AttachedImages, frozen=True):
    """One message of a chat."""

    role: str
    content: str | None = None
    thinking: str | None = None
    tool_calls: list[PastToolCall] | None = None
    tool_name: str | None = None
    tool_call_id: str | None = None


class Options(GenerationFields, kw_only=True):
    """The ``options`` field: sampling settings, some under Ollama's own names. Runtime options are ignored."""

    num_predict: int | None = None
    repeat_penalty: Annotated[float, Meta(ge=0, le=10)] | None = None
    typical_p: float | None = None


class OllamaBody(ChatFields, kw_only=True):
    """The fields that ``/api/chat`` and ``/api/generate`` share. Some clients send ``num_predict`` outside options."""

    system: str | None = None
    num_predict: int | None = None
    options: Options | None = None
    format: Literal["json", "JSON", ""] | dict[str, Any] | None = None
    keep_alive: float | str | None = None
    truncate: bool | None = None
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=TOP_LOGPROBS_MAX)] | None = None


class OllamaChatBody(OllamaBody, kw_only=True):
    """Body of ``POST /api/chat``."""

    messages: list[Message] | None = None
    tools: list[Tool] | None = None
    tool_choice: Literal["none", "auto", "required"] | NamedToolChoice | None = None


class GenerateBody(OllamaBody, kw_only=True):
    """Body of ``POST /api/generate``."""

    prompt: str | None = None
    images: list[Any] | None = None
    raw: bool | None = None
    context: list[int] | None = None
    template: str | None = None
    suffix: str | None = None


async def chat(request: Request) -> ASGIApp:
    """Answer ``POST /api/chat``."""
    body = await read_request(request, OllamaChatBody)
    if not body.messages:
        return await _load_or_unload(request, body)
    is_repeated = any((message.role.lower(), message.content) == ("system", body.system) for message in body.messages)
    system = [ChatMessage("system", body.system)] if body.system and not is_repeated else []
    return await _answer(request, body, system + _plain(body.messages), body.tools or ())


async def generate(request: Request) -> ASGIApp:
    """Answer ``POST /api/generate`` as a one-turn chat, or as a completion for ``raw``, ``suffix`` and base models."""
    body = await read_request(request, GenerateBody)
    if body.template:
        raise unsupported("template", "the model's own is used; send raw: true and an already formatted prompt")
    if body.raw and body.context:
        raise unsupported("context", "it cannot be combined with raw")
    if body.suffix:
        return await _fill_in(request, body, body.suffix)
    if not body.prompt and not body.images:
        return await _load_or_unload(request, body)
    encoder = await use_encoder(request, must_be_ready=False)
    service = encoder.model
    if body.images and (body.raw or not service.tokenizer.chat_template):
        why = "send the request without raw" if body.raw else "this model has none"
        raise unsupported("images", f"images are placed in the prompt by the chat template: {why}")
    # Ollama's own clients send every field in every request, so their empty suffix comes with an empty template.
    is_chat = body.template is not None or body.system or body.images or body.context or body.format
    at_end_of_file = body.suffix == "" and not is_chat and can_infill(service.tokenizer)
    settings = encoder.settings(body)
    is_bare = is_base_model(service.tokenizer) and not settings.messages and not body.images
    if body.prompt and (body.raw or at_end_of_file or is_bare):
        is_verbatim = body.raw or at_end_of_file or body.context
        default = "" if is_verbatim else settings.system_prompt
        instructions = str(without_billing_line(body.system or default))
        return await _continue(request, body, "\n\n".join(filter(None, (instructions, body.prompt))))
    system = [ChatMessage("system", body.system)] if body.system else []
    return await _answer(request, body, [*system, ChatMessage("user", body.prompt or "", images=body.images)])


async def _load_or_unload(request: Request, body: OllamaBody) -> JsonResponse:
    """Answer a request without a prompt, which is Ollama's way to load or unload a model."""
    selection = selection_of(request)
    unloads = lenient_keep_alive_s(body.keep_alive) == 0
    answer = ollama_line(selection.name, is_chat=not isinstance(body, GenerateBody))
    answer |= {"done": True, "done_reason": "unload" if unloads else "load"}
    if unloads:
        await unload_selected(request)
    elif selection.is_mesh_model:
        (await use_model(request)).require_ready()
    else:
        await load_selected(request)
        if selection.kind == "generate":  # its context depends on the memory that was free
            answer["context_length"] = state_of(request).model.context_tokens
    meter = state_of(request).meter
    return JsonResponse(answer | ollama_durations(total=meter.total_s, load=meter.load_s))


def ollama_line(model: str, *, is_chat: bool, parts: Sequence[Part] = ()) -> dict[str, Any]:
    """Return a line of ``/api/chat`` or ``/api/generate`` with some output, or without any."""
    text = "".join(part.content for part in parts)
    thinking = "".join(part.reasoning for part in parts)
    calls = [
        {"id": call_id(), "function": {"name": part.call.name, "arguments": arguments_object(part.call.arguments)}}
        for part in parts
        if part.call is not None
    ]
    thought = {"thinking": thinking} if thinking else {}
    about = {"model": model, "created_at": format_time(time.time())}
    if not is_chat:
        return {**about, "response": text, **thought}
    called = {"tool_calls": calls} if calls else {}
    return {**about, "message": {"role": "assistant", "content": text, **thought, **called}}


async def _answer(
    request: Request, body: OllamaBody, messages: list[ChatMessage], tools: Sequence[Tool] = ()
) -> ASGIApp:
    encoder = await use_encoder(request)
    service = encoder.model
    fields = body.for_chat() | _sampling(body)
    fields["reasoning_effort"] = fields["reasoning_effort"] or ON
    if has_ollamas_format(service.tokenizer):
        messages = [_with_images_first(message) for message in messages]
    asked = ChatBody(
        **fields,
        messages=messages,
        tools=list(tools),
        tool_choice=getattr(body, "tool_choice", None),
        continue_final_message=has_assistant_prefill(messages),
        logprobs=body.logprobs,
        top_logprobs=body.top_logprobs,
    )
    context = body.context if isinstance(body, GenerateBody) else None
    encoder.api_defaults = _API_DEFAULTS
    encoder.keeps_system_first = isinstance(body, GenerateBody)
    truncate = body.truncate is not False
    generations, (reader,) = await ask(encoder, asked, truncate=truncate, context=context or ())
    asked_for = generations[0]
    shown = {place for one in generations[0].images for place in one.places}
    said = [token for at, token in enumerate(asked_for.prompt_ids) if at not in shown]
    dialect = OllamaDialect(service, body, reader, said)
    return await respond(request, generations, dialect, stream=body.stream is not False)


async def _continue(request: Request, body: GenerateBody, text: str) -> ASGIApp:
    encoder = await use_encoder(request)
    begun = bool(body.context) or text.startswith(encoder.model.tokenizer.bos_token or "\0")
    ids = await encoder.encode(text, special_tokens=not begun, param="prompt")
    if body.context:
        ids = encoder.check_ids([*body.context, *ids])
    return await _complete(request, encoder, body, ids)


async def _fill_in(request: Request, body: GenerateBody, suffix: str) -> ASGIApp:
    for name in ("images", "context", "raw"):
        if getattr(body, name):
            raise unsupported(name, "it cannot be combined with suffix")
    encoder = await use_encoder(request)
    truncate = body.truncate is not False
    prompt = await infill_prompt(encoder, body.prompt or "", suffix, truncate=truncate)
    return await _complete(request, encoder, body, *prompt)


async def _complete(
    request: Request,
    encoder: PromptEncoder,
    body: GenerateBody,
    ids: tuple[int, ...],
    stops: Sequence[int] = (),
    dropped_tokens: int = 0,
) -> ASGIApp:
    fields = with_stop_tokens(GenerationFields(**_sampling(body)), stops)
    encoder.api_defaults = _API_DEFAULTS
    schema, grammar = await answer_format(fields)
    generations = encoder.generations(
        fields,
        ids,
        logprobs=(body.top_logprobs or 0) if body.logprobs else None,
        grammar=grammar,
        dropped=DroppedInput(tokens=dropped_tokens),
    )
    dialect = OllamaDialect(encoder.model, body, None, ids)
    dialect.check = output_check(schema, generations[0].sampling)
    return await respond(request, generations, dialect, stream=body.stream is not False)


def _sampling(body: OllamaBody) -> dict[str, Any]:
    """Convert a request's options to the fields of `GenerationFields`. Top-level fields fill in missing options."""
    options = body.options or Options()
    fields = {name: getattr(options, name) for name in GenerationFields.__struct_fields__}
    fields |= {name: getattr(body, name) for name, value in fields.items() if value is None}
    for name, value in (("n", fields["n"]), ("options.typical_p", options.typical_p)):
        if value not in (None, 1):
            raise unsupported(name, "only 1 is supported here")
    if (num_predict := body.num_predict if options.num_predict is None else options.num_predict) is not None:
        fields["max_tokens"] = num_predict if num_predict > 0 else -1
    if options.stop == []:  # Here, unlike on OpenAI's routes, it removes the Modelfile's stop strings.
        fields["stop"] = [""]
    if options.repeat_penalty:
        fields["repetition_penalty"] = options.repeat_penalty
    if body.format:
        fields["response_format"] = JsonObjectFormat(body.format if isinstance(body.format, dict) else None)
    return fields


def _with_images_first(message: ChatMessage) -> ChatMessage:
    """Move a message's images to the places that its text marks, and the others before the text, as Ollama does."""
    if not isinstance(message.content, list):
        return message
    text, *images = message.content
    pieces = text["text"].split(_IMAGE_PLACE, len(images))
    parts = [*images[len(pieces) - 1 :], {"type": "text", "text": pieces[0]}]
    for image, piece in zip(images, pieces[1:], strict=False):
        parts += [image, {"type": "text", "text": piece}]
    return msgspec.structs.replace(message, content=parts)


def _plain(messages: list[Message]) -> list[ChatMessage]:
    """Convert Ollama's messages. A tool result that names neither its call nor its tool answers the oldest call."""
    plain: list[ChatMessage] = []
    waiting: list[tuple[str | None, str, str]] = []
    for index, message in enumerate(messages):
        calls: list[CalledTool] = []
        for call in message.tool_calls or ():
            identity = f"call{index:03}{len(calls):02}"  # Mistral's templates require nine characters
            waiting.append((call.id, call.function.name, identity))
            calls.append(CalledTool(call.function, identity))
        role = message.role.lower()
        answered = None
        if role == "tool" and waiting:
            told = message.tool_call_id or message.tool_name
            answered = next((each for each in waiting if told in each[:2]), waiting[0])
            waiting.remove(answered)
        plain.append(
            ChatMessage(
                role,
                message.content or "",
                calls or None,
                tool_call_id=answered and answered[2],
                name=message.tool_name,
                reasoning_content=message.thinking,
                images=attachments_of(message),
            )
        )
    return plain


class OllamaDialect(Dialect):
    """Formats one response of Ollama's API.

    Without a ``reader`` the output is passed on unparsed. ``prompt_ids`` leaves out the tokens of images.
    """

    media_type = b"application/x-ndjson"
    route = "/api/chat"

    def __init__(
        self, service: ServedModel, body: OllamaBody, reader: MessageReader | None, prompt_ids: Sequence[int] = ()
    ) -> None:
        self._service = service
        self._body = body
        self._reader = reader
        self.check = OutputCheck()
        """Checks output that is passed on unparsed."""
        self._ids = list(prompt_ids)
        """All token ids so far, which ``/api/generate`` returns as ``context``."""

    def still(self) -> bytes:
        """Return a keep-alive line without text."""
        return encode_line({**self._said([]), "done": False}) + b"\n"

    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        """Convert engine events to lines. Each call has a line of its own, since some clients read only the first."""
        finishes = [event for _, event in ready if isinstance(event, FinishEvent)]
        tokens = [event for _, event in ready if isinstance(event, TokenEvent)]
        parts = self._read(tokens)
        parts += [part for event in finishes for part in self._finish(event)]
        pieces = [self._said(list(some)) for _, some in groupby(parts, key=lambda part: id(part.call))]
        if tokens and self._body.logprobs:
            pieces = pieces or [self._said([])]
            pieces[0] |= self._logprobs(tokens)
        lines = [encode_line({**piece, "done": False}) + b"\n" for piece in pieces]
        return lines + [encode_line(self._end([], event)) + b"\n" for event in finishes]

    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> dict[str, Any]:
        """Build the non-streaming response."""
        parts = self._read(tokens[0]) + self._finish(finishes[0])
        return {**self._end(parts, finishes[0]), **self._logprobs(tokens[0])}

    def _logprobs(self, tokens: Sequence[TokenEvent]) -> dict[str, Any]:
        if not self._body.logprobs:
            return {}
        return {"logprobs": content_logprobs(self._service.tokenizer, tokens)}

    def _read(self, tokens: Sequence[TokenEvent]) -> list[Part]:
        texts = [event.text for event in tokens]
        self._ids += [event.token_id for event in tokens]
        if self._reader is not None:
            return self._reader.read_tokens(texts)
        self.check.add_text("".join(texts))
        return [Part("".join(texts))] if any(texts) else []

    def _finish(self, event: FinishEvent) -> list[Part]:
        if self._reader is None:
            self.check.finish(event.reason, event.text)
            return [Part(event.text)] if event.text else []
        return self._reader.finish(event.text, event.reason)

    def _said(self, parts: list[Part]) -> dict[str, Any]:
        return ollama_line(self._service.model_name, is_chat=not isinstance(self._body, GenerateBody), parts=parts)

    def _end(self, parts: list[Part], finish: FinishEvent) -> dict[str, Any]:
        stats = finish.stats
        goes_on = isinstance(self._body, GenerateBody) and not self._body.raw
        return {
            **self._said(parts),
            **({"context": self._ids} if goes_on else {}),
            "done": True,
            "done_reason": finish.reason,
            **ollama_durations(
                total=stats.total_s, load=stats.load_s, prompt_eval=stats.prefill_s, eval=stats.decode_s
            ),
            "prompt_eval_count": stats.prompt_tokens,
            "eval_count": stats.completion_tokens,
            **dropped_field(self.dropped),
        }
