"""The fields that all generation endpoints share, and their conversion to the engine's sampling parameters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeVar, cast

import msgspec
from starlette.requests import Request

from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.prompt.unsupported_fields import refuse_unsupported
from meshmoe.api.request_state import state_of
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.chat.errors import wrong
from meshmoe.chat.fields import (
    GenerationFields,
    JsonObjectFormat,
    JsonSchema,
    JsonSchemaFormat,
)
from meshmoe.chat.tools.output_check import CheckedTool, OutputCheck
from meshmoe.chat.tools.schemas import closed, without_annotations
from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.core.request_limits import STOP_STRINGS_MAX
from meshmoe.engine.generation import TEMPERATURE_MIN, SamplingParams
from meshmoe.engine.speculative import DraftMode, parse_draft_mode
from meshmoe.library.matching import best_match, is_default, not_found
from meshmoe.library.modelfile_defaults import pulled_defaults
from meshmoe.node.served_model import ServedModel

Body = TypeVar("Body", bound=GenerationFields)


async def read_request(request: Request, body_type: type[Body]) -> Body:
    """Parse a request's body, and fill in the node's defaults.

    On a route that has not selected a model, the request must name the mesh's.

    Raises:
        RequestError: See `decode_body` and `require_model`.
    """
    body = decode_body(await request.body(), body_type)
    if state_of(request).lease is None:
        require_model(request.app.state.service, body.model)
    return body.with_defaults(defaults_of(request))


def defaults_of(request: Request) -> RequestDefaults:
    """Return the defaults of the node that the client talks to, even if a peer answers for it."""
    service = request.app.state.service
    own: RequestDefaults = getattr(service, "defaults", None) or RequestDefaults()  # A program's own may have none.
    sent = state_of(request).defaults
    return own if sent is None else sent


def _model_defaults(model: ServedModel) -> RequestDefaults:
    own: RequestDefaults = getattr(model, "defaults", RequestDefaults())
    return pulled_defaults(model.tokenizer) or own


def system_prompt_of(request: Request, model: ServedModel) -> str:
    """Return the system prompt for a chat that has none: the node's, or else the model's own."""
    return defaults_of(request).system_prompt or _model_defaults(model).system_prompt


def model_stops(model: ServedModel) -> tuple[str, ...]:
    """Return the stop strings that end all of a model's responses."""
    return _model_defaults(model).stops


def model_messages(model: ServedModel) -> tuple[tuple[str, str], ...]:
    """Return the role and the content of the messages that begin all of a model's chats."""
    return _model_defaults(model).messages


def require_model(service: ServedModel, name: str | None) -> None:
    """Check that ``name`` refers to the given model.

    Raises:
        RequestError: It names another model.
        MeshmoeError: The node is starting and has no model yet.
    """
    if not service.model_name:
        service.require_ready()
    if name and not is_default(name) and best_match(name, [(service.model_name, *service.model_aliases)]) is None:
        raise not_found(name, service.model_name)


def decode_body(data: bytes, body_type: type[Body]) -> Body:
    """Parse a request's JSON body.

    Raises:
        RequestError: The body is not JSON, or a field has a wrong type or value or is not supported. The message gives
            the position or the field.
    """
    body = decode_json(data, body_type)
    refuse_unsupported(decode_json(data, dict[str, msgspec.Raw]), body_type)  # includes fields that the struct ignores
    return body


_TEMPERATURE_DEFAULT = 1.0
"""OpenAI's default, like all defaults here."""

_TOP_P_MIN = 1e-6
"""OpenAI allows a top_p of 0, which can only mean the most likely token. A value this small has the same effect."""

_ANY_OBJECT = {"type": "object"}

_SEED_MASK = (1 << 63) - 1
_SEED_OF_CHANCE = -1
"""The seed that means "random", for clients that always send a seed."""


def sampling_params(
    body: GenerationFields,
    own: Mapping[str, float],
    *,
    copy: int,
    max_tokens: int | None,
    room_tokens: int,
    logprobs: int | None,
    template_stops: tuple[str, ...] = (),
    grammar: str | None = None,
) -> SamplingParams:
    """Build the sampling parameters of one choice.

    Args:
        body: The request.
        own: The model's recommended sampling settings. They fill in what the request omits, unless it is greedy.
        copy: The index among the ``n`` choices of a prompt. It is added to the client's seed.
        max_tokens: The most tokens to generate. -1 means as many as fit. So does None, unless ``own`` has a limit.
        room_tokens: How many tokens fit into the context after the prompt. A larger ``max_tokens`` is reduced to this.
        logprobs: How many alternatives to report for each token, or None for no log-probabilities.
        template_stops: The stop strings of the chat format, added to the client's.
        grammar: The JSON schema or Lark grammar that the output must follow.

    Raises:
        RequestError: There are too many stop strings, or ``drafts`` is invalid.
    """
    if max_tokens == 0:
        raise RequestError("max_tokens: expected at least 1, or -1 for as many as fit", param="max_tokens")
    stop = tuple(filter(None, (body.stop,) if isinstance(body.stop, str) else body.stop or ()))
    # The client's stop strings come first, so that those of the format are dropped if there are too many.
    stop = (stop + template_stops)[: max(len(stop), STOP_STRINGS_MAX)]
    if len(stop) > STOP_STRINGS_MAX:
        raise wrong("stop", f"at most {STOP_STRINGS_MAX} strings")
    greedy = body.temperature is not None and body.temperature < TEMPERATURE_MIN

    def said(name: str, default: float | None) -> Any:
        value = getattr(body, name)
        if value is not None:
            return value
        return default if greedy else own.get(name, default)

    if max_tokens is None:
        max_tokens = int(own.get("max_tokens", -1))
    repeat_last_n = said("repeat_last_n", None)
    seed = said("seed", _SEED_OF_CHANCE)
    return SamplingParams(
        max_tokens=room_tokens if max_tokens == -1 else min(max_tokens, room_tokens),
        temperature=said("temperature", _TEMPERATURE_DEFAULT),
        top_k=max(said("top_k", 0), 0),
        top_p=max(said("top_p", 1.0), _TOP_P_MIN),
        min_p=said("min_p", 0.0),
        repetition_penalty=said("repetition_penalty", 1.0),
        frequency_penalty=said("frequency_penalty", 0.0),
        presence_penalty=said("presence_penalty", 0.0),
        penalty_tokens=None if repeat_last_n == -1 else repeat_last_n,
        logit_bias=_logit_bias(body.logit_bias or {}),
        seed=None if seed == _SEED_OF_CHANCE else (seed + copy) & _SEED_MASK,
        stop=stop,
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


def tokens_max(body: GenerationFields) -> int | None:
    """Return the most tokens to generate, from ``max_completion_tokens`` or ``max_tokens``."""
    return body.max_tokens if body.max_completion_tokens is None else body.max_completion_tokens


def schema_of(body: GenerationFields) -> dict[str, Any] | None:
    """Return the schema for the output's grammar, or None. The engine checks whether it can be enforced.

    Raises:
        RequestError: The format is ``json_schema`` but the schema is missing.
    """
    schema = _sent_schema(body)
    return None if schema is None else closed(without_annotations(schema))


def output_check(body: GenerationFields, sampling: SamplingParams, tools: Sequence[CheckedTool] = ()) -> OutputCheck:
    """Return the check for what the grammar of one choice cannot enforce. Raises as `schema_of`."""
    return OutputCheck(_sent_schema(body), tools, has_stops=bool(sampling.stop or sampling.stop_token_ids))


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
