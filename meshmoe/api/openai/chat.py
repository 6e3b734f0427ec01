"""``POST /v1/chat/completions``: OpenAI's Chat Completions API.

Every chat API translates its request into a `ChatBody` and calls `ask`, which returns the engine requests and the
parsers for their output.
"""

from __future__ import annotations

import json
import secrets
import string
from collections.abc import Container, Sequence
from typing import Any

import trio
from msgspec import UNSET
from msgspec.structs import replace
from starlette.requests import Request
from starlette.types import ASGIApp

from meshmoe.api.openai.completions import ChoicesDialect, ChoiceShape, token_bytes
from meshmoe.api.prompt.chat_encoder import encode_chat
from meshmoe.api.prompt.encoder import PromptEncoder, use_encoder
from meshmoe.api.prompt.request_body import (
    output_check,
    read_request,
    schema_of,
)
from meshmoe.api.response_types import (
    AssistantMessage,
    ChatChoice,
    ChatLogprobs,
    ChunkChoice,
    ContentLogprob,
    Delta,
    TopLogprob,
    WrittenCall,
    WrittenCustom,
    WrittenFunction,
)
from meshmoe.api.streaming import respond
from meshmoe.chat.chat_body import (
    ChatBody,
    CustomTool,
    GrammarFunction,
    NamedToolChoice,
    allowed,
    is_call_required,
    offered,
    settled,
)
from meshmoe.chat.control_tokens import without_escapes
from meshmoe.chat.errors import unsupported
from meshmoe.chat.grammar.turns import grammar, without_calls
from meshmoe.chat.schema.shapes import Schema
from meshmoe.chat.tools.model_formats import structural_tokens, tool_format_of
from meshmoe.chat.tools.output_check import CheckedTool
from meshmoe.chat.tools.parser import MessageReader, Part, ToolCall
from meshmoe.chat.tools.partial_calls import PartialCall, arguments_object, withdrawn_keys
from meshmoe.core.errors import RequestError
from meshmoe.engine.generation import FinishEvent, GenerationRequest, TokenEvent
from meshmoe.engine.sampling.detokenizer import special_tokens, token_text

_ID_CHARS = string.ascii_letters + string.digits


def call_id(random: bytes = b"") -> str:
    """Create a tool call id from nine random bytes, by default from new ones.

    It has nine letters and digits, because Mistral's templates require that.
    """
    return "".join(_ID_CHARS[byte % len(_ID_CHARS)] for byte in random or secrets.token_bytes(9))


def custom_input(written: str) -> str:
    """Extract a custom tool's input from the arguments of the function that represents it."""
    found = arguments_object(written).get("input", written)
    return found if isinstance(found, str) else json.dumps(found, ensure_ascii=False)


async def chat_completions(request: Request) -> ASGIApp:
    """Answer ``POST /v1/chat/completions``."""
    body = await read_request(request, ChatBody)
    if body.top_logprobs and not body.logprobs:
        raise RequestError("top_logprobs needs logprobs: true", param="top_logprobs", code="invalid_value")
    body = replace(body, **body.for_chat())
    encoder = await use_encoder(request)
    generations, readers = await ask(encoder, body)
    logprobs = bool(body.logprobs)
    token_ids = body.meshmoe is not None and body.meshmoe.token_ids
    custom = {tool.custom.name for tool in body.tools or () if isinstance(tool, CustomTool)}
    shapes = [
        ChatShape(index, encoder.model.tokenizer, reader, custom, logprobs=logprobs, token_ids=token_ids)
        for index, reader in enumerate(readers)
    ]
    kind = "chat.completion.chunk" if body.stream else "chat.completion"
    dialect = ChoicesDialect(encoder.model, body, kind, "chatcmpl", shapes, len(generations[0].prompt_ids))
    return await respond(request, generations, dialect, stream=bool(body.stream))


async def ask(
    encoder: PromptEncoder,
    body: ChatBody,
    *,
    truncate: bool = False,
    context: Sequence[int] = (),
    skipped_tools: int = 0,
) -> tuple[list[GenerationRequest], list[MessageReader]]:
    """Build the engine request and the output parser for each choice of a chat. `encode_chat` explains the options.

    ``skipped_tools`` is the number of the client's tools that ``body`` lacks, which the response reports.

    Raises:
        RequestError: The request cannot be served as it is. The error names the field.
    """
    vision = encoder.model.vision
    tokenizer = encoder.model.tokenizer
    body = settled(body)
    prompt, ids = await encode_chat(encoder, body, truncate, context)
    form = tool_format_of(tokenizer)
    own_template = getattr(tokenizer, "response_template", None) is not None
    tools = offered(body)
    callable_tools = allowed(body)
    if callable_tools and not own_template and (form is None or not form.calls_tools):
        raise unsupported("tools", "this model's tool call format is not supported")
    forbidden = {tool["function"]["name"] for tool in tools} - {tool.name for tool in callable_tools}
    named = isinstance(body.tool_choice, NamedToolChoice)
    one_call = named or body.parallel_tool_calls is False

    def read_schemas() -> tuple[Schema | None, dict[str, Schema], str | None]:
        schema = schema_of(body)
        follows = grammar(
            tokenizer,
            form,
            without_escapes(prompt.opening),
            callable_tools,
            schema,
            required=is_call_required(body),
            one_call=one_call,
            is_subset=bool(forbidden),
        )
        return schema, {tool.name: tool.schema() for tool in callable_tools}, follows

    if callable_tools or body.response_format:
        schema, schemas, follows = await trio.to_thread.run_sync(read_schemas, abandon_on_cancel=True)
    else:
        schema, schemas, follows = read_schemas()
    if follows is None and forbidden and not callable_tools and form is not None:
        follows = without_calls(tokenizer, form, without_escapes(prompt.opening))
    opening = without_escapes(prompt.text if own_template else prompt.opening)
    generations = encoder.generations(
        body,
        ids,
        logprobs=(body.top_logprobs or 0) if body.logprobs else None,
        grammar=follows,
        template_stops=prompt.stops,
        dropped=replace(prompt.dropped, tools=skipped_tools),
    )
    if prompt.images and vision is not None:
        generations = [vision.place(each, prompt.images) for each in generations]
    hide = body.skip_special_tokens is not False
    marks = structural_tokens(tokenizer, form, generations[0].sampling.stop) if hide else ()
    if marks:
        generations = [replace(each, sampling=replace(each.sampling, special_tokens=marks)) for each in generations]
    grammars = {tool.name: tool.lark for tool in callable_tools if isinstance(tool, GrammarFunction)}
    checked = [
        CheckedTool(tool.name, schemas[tool.name], grammars.get(tool.name))
        for tool in callable_tools
        if tool.strict or tool.name in grammars
    ]
    readers = [
        MessageReader(
            tokenizer,
            form,
            opening,
            tools,
            schemas=schemas,
            is_constrained=follows is not None,
            going_on=bool(body.continue_final_message),
            one_call=one_call,
            special_tokens=special_tokens(tokenizer, marks) if marks else None,
            json_answer=schema is not None,
            forbidden=forbidden,
            check=output_check(schema, generation.sampling, checked),
        )
        for generation in generations
    ]
    if reasoning := readers[0].reasoning_marks():
        generations = [replace(each, sampling=replace(each.sampling, reasoning=reasoning)) for each in generations]
    return generations, readers


class ChatShape(ChoiceShape):
    """Formats a choice of ``/v1/chat/completions``. ``custom`` names the custom tools, whose input is free text."""

    def __init__(
        self,
        index: int,
        tokenizer: Any,
        reader: MessageReader,
        custom: Container[str],
        *,
        logprobs: bool,
        token_ids: bool,
    ) -> None:
        super().__init__(index, tokenizer, token_ids=token_ids)
        self._reader = reader
        self._custom = custom
        self._logprobs = logprobs
        self._calls = 0
        self._partial: PartialCall | None = None
        """The call that has been announced and is not complete yet."""

    @property
    def reasoning_tokens(self) -> int:
        """The number of reasoning tokens so far."""
        return self._reader.reasoning_tokens

    def opening(self) -> ChunkChoice:
        """Return the first chunk, which has only the role."""
        return ChunkChoice(self._index, Delta(role="assistant", content=""))

    def piece(self, events: list[TokenEvent]) -> list[ChunkChoice]:
        """Return chunks for the tokens. Tokens without text get one only if logprobs or ids were requested."""
        parts = self._reader.read_tokens([event.text for event in events])
        choices = [ChunkChoice(self._index, delta) for part in parts for delta in self._deltas(part)]
        choices += [ChunkChoice(self._index, delta) for delta in self._partial_deltas()]
        if self._logprobs or self._token_ids:
            choices = choices or [ChunkChoice(self._index, Delta(content=""))]
            choices[0].logprobs = self._token_logprobs(events)
            choices[0].meshmoe = self._extension(events)
        return choices

    def ending(self, event: FinishEvent) -> list[ChunkChoice]:
        """Return the remaining text and the finish reason."""
        parts = self._reader.finish(event.text, event.reason)
        choices = [ChunkChoice(self._index, delta) for part in parts for delta in self._deltas(part)]
        return [*choices, ChunkChoice(self._index, Delta(), None, self._reason(event), self._extension([]))]

    def whole(self, tokens: list[TokenEvent], finish: FinishEvent) -> ChatChoice:
        """Return the choice with the complete message."""
        parts = self._reader.read_tokens([event.text for event in tokens])
        parts += self._reader.finish(finish.text, finish.reason)
        calls = [self._written(part.call) for part in parts if part.call is not None]
        self._calls = len(calls)
        message = AssistantMessage(
            "".join(part.content for part in parts) or (None if calls else ""),
            reasoning_content="".join(part.reasoning for part in parts) or UNSET,
            tool_calls=calls or UNSET,
        )
        return ChatChoice(
            self._index, message, self._token_logprobs(tokens), self._reason(finish), self._extension(tokens)
        )

    def _is_custom(self, call: ToolCall) -> bool:
        """Any text is a valid input of a custom tool, so an invalid call of one is returned as a function call."""
        return call.name in self._custom and not withdrawn_keys(call.arguments)

    def _written(self, call: ToolCall) -> WrittenCall:
        if self._is_custom(call):
            return WrittenCall(
                id=call_id(), type="custom", custom=WrittenCustom(call.name, custom_input(call.arguments))
            )
        return WrittenCall(WrittenFunction(call.arguments, call.name), call_id(), "function")

    def _deltas(self, part: Part) -> list[Delta]:
        if part.call is None:
            return [Delta(reasoning_content=part.reasoning) if part.reasoning else Delta(content=part.content)]
        if self._is_custom(part.call):
            self._calls += 1
            return [Delta(tool_calls=[replace(self._written(part.call), index=self._calls - 1)])]
        partial = self._partial
        self._partial = None
        if partial is None:
            return [self._announce(part.call.name), self._arguments(part.call.arguments)]
        return [self._arguments(partial.rest(part.call.arguments))]

    def _partial_deltas(self) -> list[Delta]:
        """Return what is new of the call that is being generated. A custom tool's call is sent only when complete."""
        found = self._reader.partial_call()
        if found is None or found[0].name in self._custom:
            return []
        partial, new = found
        deltas = [self._announce(partial.name)] if self._partial is None else []
        self._partial = partial
        return [*deltas, self._arguments(new)] if new else deltas

    def _announce(self, name: str) -> Delta:
        self._calls += 1
        return Delta(tool_calls=[WrittenCall(WrittenFunction("", name), call_id(), "function", self._calls - 1)])

    def _arguments(self, text: str) -> Delta:
        return Delta(tool_calls=[WrittenCall(WrittenFunction(text), index=self._calls - 1)])

    def _reason(self, finish: FinishEvent) -> str:
        return "tool_calls" if self._calls and finish.reason == "stop" else finish.reason

    def _token_logprobs(self, tokens: list[TokenEvent]) -> ChatLogprobs | None:
        return ChatLogprobs(content_logprobs(self._tokenizer, tokens)) if self._logprobs else None


def content_logprobs(tokenizer: Any, tokens: Sequence[TokenEvent]) -> list[ContentLogprob]:
    """Return the log-probabilities of the generated tokens and of their most likely alternatives."""

    def written(token_id: int, text: str) -> list[int] | None:
        found = token_bytes(tokenizer, token_id, text)
        return None if found is None else list(found)

    content = []
    for event in tokens:
        text = token_text(tokenizer, event.token_id)
        top = [TopLogprob(t.text, t.logprob, written(t.token_id, t.text)) for t in event.top_logprobs]
        content.append(ContentLogprob(text, event.logprob or 0.0, written(event.token_id, text), top))
    return content
