"""The fields that all generation endpoints share, and their conversion to the engine's sampling parameters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

import msgspec
import trio
from starlette.requests import Request

from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.prompt.unsupported_fields import refuse_unsupported
from meshmoe.api.request_state import state_of
from meshmoe.chat.chat_body import ChatFields
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.chat.errors import wrong
from meshmoe.chat.fields import (
    GenerationFields,
    JsonObjectFormat,
    JsonSchema,
    JsonSchemaFormat,
)
from meshmoe.chat.grammar.values import answer_grammar
from meshmoe.chat.schema.normalize import SchemaError, normalize
from meshmoe.chat.schema.shapes import Schema
from meshmoe.chat.settings import Settings
from meshmoe.chat.tools.output_check import CheckedTool, OutputCheck
from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.core.request_limits import STOP_STRINGS_MAX
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.speculative import DraftMode, parse_draft_mode


async def read_request[Body: GenerationFields](request: Request, body_type: type[Body]) -> Body:
    """Parse a request's body, and fill in the node's reasoning effort. Raises as `decode_body`."""
    body = decode_body(await request.body(), body_type)
    return body.with_reasoning(defaults_of(request).reasoning) if isinstance(body, ChatFields) else body


def defaults_of(request: Request) -> RequestDefaults:
    """Return the defaults of the node that the client talks to, even if a peer answers for it."""
    own: RequestDefaults = request.app.state.service.defaults
    sent = state_of(request).defaults
    return own if sent is None else sent


def decode_body[Body: GenerationFields](data: bytes, body_type: type[Body]) -> Body:
    """Parse a request's JSON body.

    Raises:
        RequestError: The body is not JSON, or a field has a wrong type or value or is not supported. The message gives
            the position or the field.
    """
    body = decode_json(data, body_type)
    refuse_unsupported(decode_json(data, dict[str, msgspec.Raw]), body_type)  # includes fields that the struct ignores
    return body


_TOP_P_MIN = 1e-6
"""OpenAI allows a top_p of 0, which can only mean the most likely token. A value this small has the same effect."""

_ANY_OBJECT = {"type": "object"}

_SEED_MASK = (1 << 63) - 1
_SEED_OF_CHANCE = -1
"""The seed that means "random", for clients that always send a seed."""


def sampling_params(
    body: GenerationFields,
    settings: Settings,
    *,
    copy: int,
    room_tokens: int,
    logprobs: int | None,
    template_stops: tuple[str, ...] = (),
    grammar: str | None = None,
) -> SamplingParams:
    """Build the sampling parameters of one choice.

    Args:
        body: The request.
        settings: Its resolved settings.
        copy: The index among the ``n`` choices of a prompt. It is added to the client's seed.
        room_tokens: How many tokens fit into the context after the prompt. A larger ``max_tokens`` is reduced to this.
        logprobs: How many alternatives to report for each token, or None for no log-probabilities.
        template_stops: The stop strings of the chat format, added to the client's.
        grammar: The Lark grammar that the output must follow.

    Raises:
        RequestError: ``max_tokens`` or ``drafts`` is invalid.
    """
    sampling: Mapping[str, Any] = settings.sampling
    max_tokens = sampling.get("max_tokens", -1)
    if max_tokens == 0:
        raise RequestError("max_tokens: expected at least 1, or -1 for as many as fit", param="max_tokens")
    repeat_last_n = sampling.get("repeat_last_n", -1)
    seed = sampling.get("seed", _SEED_OF_CHANCE)
    return SamplingParams(
        max_tokens=room_tokens if max_tokens == -1 else min(max_tokens, room_tokens),
        temperature=sampling.get("temperature", 1.0),
        top_k=max(sampling.get("top_k", 0), 0),
        top_p=max(sampling.get("top_p", 1.0), _TOP_P_MIN),
        min_p=sampling.get("min_p", 0.0),
        repetition_penalty=sampling.get("repetition_penalty", 1.0),
        frequency_penalty=sampling.get("frequency_penalty", 0.0),
        presence_penalty=sampling.get("presence_penalty", 0.0),
        penalty_tokens=None if repeat_last_n == -1 else repeat_last_n,
        logit_bias=_logit_bias(body.logit_bias or {}),
        seed=None if seed == _SEED_OF_CHANCE else (seed + copy) & _SEED_MASK,
        # The client's stop strings come first, so that those of the format are dropped if there are too many.
        stop=(settings.stops + template_stops)[:STOP_STRINGS_MAX],
        stop_token_ids=tuple(body.stop_token_ids or ()),
        ignore_eos=bool(body.ignore_eos),
        special_tokens=body.skip_special_tokens is False,
        logprobs=logprobs,
        json_schema=grammar,
        drafts=_drafts(body),
    )


def _drafts(body: GenerationFields) -> DraftMode | None:
    if body.meshmoe is None or body.meshmoe.drafts is None:
        return None
    try:
        return parse_draft_mode(str(body.meshmoe.drafts))
    except ConfigError as error:
        raise RequestError(f"meshmoe.drafts: {error}", param="meshmoe", code="invalid_value") from None


def _logit_bias(named: dict[str, float]) -> tuple[tuple[int, float], ...]:
    """Return the biases sorted by token id. If an id is spelled twice the later one wins, as for repeated JSON keys."""
    return tuple(sorted({int(token): bias for token, bias in named.items()}.items()))


def listed_prompts(given: str | Sequence[str | int | list[int]], field: str, code: str) -> list[str | list[int]]:
    """Normalize the four forms of a field with prompts. Any other raises `RequestError` with the error ``code``."""
    kinds = {str} if isinstance(given, str) else set(map(type, given))
    if kinds not in ({int}, {str}, {list}):
        raise wrong(field, "expected a string, a list of strings, a list of token ids, or a list of such lists", code)
    return cast("list[str | list[int]]", [given] if isinstance(given, str) or kinds == {int} else given)


def schema_of(body: GenerationFields) -> Schema | None:
    """Return the normalized schema of ``response_format``, or None. Call it in a worker thread.

    Raises:
        RequestError: The schema is missing, or cannot be enforced.
    """
    schema = _sent_schema(body)
    try:
        return None if schema is None else normalize(schema, is_strict=True)
    except SchemaError as error:
        raise wrong("response_format", f"{error}; change the schema") from None


async def answer_format(body: GenerationFields) -> tuple[Schema | None, str | None]:
    """Return `schema_of` and its grammar, for an output that has neither reasoning nor calls. Raises as `schema_of`."""
    if _sent_schema(body) is None:
        return None, None
    schema = await trio.to_thread.run_sync(schema_of, body, abandon_on_cancel=True)
    assert schema is not None
    return schema, await trio.to_thread.run_sync(answer_grammar, schema, abandon_on_cancel=True)


def output_check(schema: Schema | None, sampling: SamplingParams, tools: Sequence[CheckedTool] = ()) -> OutputCheck:
    """Return the final check of one choice."""
    return OutputCheck(schema, tools, has_stops=bool(sampling.stop or sampling.stop_token_ids))


def _sent_schema(body: GenerationFields) -> dict[str, Any] | None:
    match body.response_format:
        case JsonObjectFormat(schema=schema) | JsonSchemaFormat(json_schema=JsonSchema(schema=schema)):
            pass
        case JsonSchemaFormat(schema=None):
            where = "response_format.json_schema"
            raise RequestError(f"{where} is missing", param=where, code="missing_required_parameter")
        case JsonSchemaFormat(schema=schema):
            pass
        case _:
            return None
    return _ANY_OBJECT if schema is None else schema
