"""Parses and validates a generation request, and converts it to token ids and sampling parameters for the engine.

`GenerationFields` has the fields that all endpoints share. Unknown fields are ignored, as OpenAI's clients expect of
compatible servers. Fields that other servers support and that would change the output are refused by name, because
ignoring them would silently answer a different request.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, TypeVar
from weakref import WeakKeyDictionary

import msgspec
import trio
from msgspec import Meta
from starlette.requests import Request

from meshmoe.api.errors import wrong
from meshmoe.api.prompt.content import Refusals
from meshmoe.api.prompt.control_tokens import encode_escaped
from meshmoe.api.tools.schemas import without_annotations
from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.engine.generation import LOGIT_BIAS_MAX, STOP_STRINGS_MAX, TEMPERATURE_MIN, SamplingParams
from meshmoe.engine.speculative import DraftMode, parse_draft_mode
from meshmoe.node.local.interface import ServedModel
from meshmoe.node.local.names import best_match, is_default, not_found

CHOICES_MAX = 128
TOP_LOGPROBS_MAX = 20
STOP_CHARS_MAX = 1000
STOP_TOKENS_MAX = 1024

TokensMax = Annotated[int, Meta(ge=-1, lt=1 << 31)]
"""-1 means as many tokens as fit into the context, as in llama.cpp's server."""

StopString = Annotated[str, Meta(max_length=STOP_CHARS_MAX)]

Penalty = Annotated[float, Meta(ge=-2, le=2)]
Bias = Annotated[float, Meta(ge=-100, le=100)]
TokenIdText = Annotated[str, Meta(pattern="^[0-9]{1,9}$")]


class StreamOptions(msgspec.Struct, frozen=True):
    """OpenAI's ``stream_options``."""

    include_usage: bool | None = None


class Extensions(msgspec.Struct, frozen=True):
    """The ``meshmoe`` object of a request.

    Attributes:
        token_ids: Whether to report the ids of the generated tokens along with their text.
        drafts: The speculative decoding mode, as for ``meshmoe join --drafts``: ``auto``, ``off``, ``lookup`` or a
            number. Defaults to the node's setting.
    """

    token_ids: bool = False
    drafts: Annotated[str, Meta(max_length=8)] | Annotated[int, Meta(ge=0, le=999)] | None = None


class TextFormat(msgspec.Struct, frozen=True, tag_field="type", tag="text"):
    """A ``response_format`` that allows any text."""


class JsonObjectFormat(msgspec.Struct, frozen=True, tag_field="type", tag="json_object"):
    """A ``response_format`` that requires a JSON object. As in llama.cpp, it may have a schema."""

    schema: dict[str, Any] | None = None


class JsonSchema(msgspec.Struct, frozen=True):
    """A schema and its name.

    Attributes:
        name: Accepted and ignored.
        schema: The JSON schema. If absent, any object is allowed.
        strict: Accepted and ignored, because the schema is always enforced.
    """

    name: str | None = None
    schema: dict[str, Any] | None = None
    strict: bool | None = None


class JsonSchemaFormat(msgspec.Struct, frozen=True, tag_field="type", tag="json_schema"):
    """A ``response_format`` with a JSON schema: in ``json_schema`` as for OpenAI, or in ``schema`` as for llama.cpp."""

    json_schema: JsonSchema | None = None
    schema: dict[str, Any] | None = None


class GenerationFields(msgspec.Struct, kw_only=True):
    """The fields that all endpoints accept. None means absent or null, which OpenAI treats alike."""

    model: str | None = None
    temperature: Annotated[float, Meta(ge=0, le=100)] | None = None
    top_p: Annotated[float, Meta(ge=0, le=1)] | None = None
    frequency_penalty: Penalty | None = None
    presence_penalty: Penalty | None = None
    logit_bias: Annotated[dict[TokenIdText, Bias], Meta(max_length=LOGIT_BIAS_MAX)] | None = None
    n: Annotated[int, Meta(ge=1, le=CHOICES_MAX)] | None = None
    max_tokens: TokensMax | None = None
    max_completion_tokens: TokensMax | None = None
    stop: StopString | Annotated[list[StopString], Meta(max_length=STOP_STRINGS_MAX)] | None = None
    seed: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] | None = None
    stream: bool | None = None
    stream_options: StreamOptions | None = None

    # Extensions that other inference servers accept under the same names.
    top_k: Annotated[int, Meta(ge=-1, lt=1 << 31)] | None = None
    min_p: Annotated[float, Meta(ge=0, le=1)] | None = None
    repetition_penalty: Annotated[float, Meta(ge=0.01, le=10)] | None = None
    repeat_last_n: Annotated[int, Meta(ge=-1, lt=1 << 31)] | None = None
    ignore_eos: bool | None = None
    stop_token_ids: Annotated[list[int], Meta(max_length=STOP_TOKENS_MAX)] | None = None
    skip_special_tokens: bool | None = None
    return_progress: bool | None = None
    response_format: TextFormat | JsonObjectFormat | JsonSchemaFormat | None = None
    meshmoe: Extensions | None = None


Body = TypeVar("Body", bound=GenerationFields)
Decoded = TypeVar("Decoded")

_AT_FIELD = re.compile(r"(?P<what>.*) - at (?:`key` in )?`\$\.?(?P<path>.*)`\Z", re.DOTALL)
_NO_NUMBER = re.compile(r'"\s*[+-]?(?:nan|inf(?:inity)?)\s*"', re.IGNORECASE)
_HALF = re.compile("[\ud800-\udfff]")
_MISSING = re.compile(r"Object missing required field `(?P<field>\w+)`")


async def read_request(request: Request, body_type: type[Body]) -> Body:
    """Parse a request's body. On a route that has not selected a model, it must name the mesh's.

    Raises:
        RequestError: See `decode_body` and `require_model`.
    """
    body = decode_body(await request.body(), body_type)
    if "lease" not in request.scope:
        require_model(request.app.state.service, body.model)
    return body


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

    Args:
        data: The bytes that the client sent.
        body_type: The struct to decode into.

    Raises:
        RequestError: The body is not JSON, or a field has a wrong type or value or is not supported. The message gives
            the position or the field.
    """
    body = decode_json(data, body_type)
    refuse_unsupported(decode_json(data, dict[str, msgspec.Raw]), body_type)  # includes fields that the struct ignores
    return body


def decode_json(data: bytes, body_type: type[Decoded]) -> Decoded:
    """Parse a JSON body like `decode_body`, but ignore all fields that ``body_type`` does not have."""
    encoding = json.detect_encoding(data)
    try:
        # Other encodings, and byte order marks, occur only in files saved by an editor.
        return _decode(data if encoding == "utf-8" else data.decode(encoding), body_type)
    except msgspec.ValidationError as error:
        raise _wrong_field(str(error)) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        if (whole := _whole_characters(data)) != data:
            return decode_json(whole, body_type)
        raise RequestError(f"the body is not valid JSON: {_position(data, error)}", code="invalid_json") from None
    except RecursionError:
        raise RequestError("the body is not usable JSON: it is nested too deeply", code="invalid_json") from None


def _decode(text: bytes | str, body_type: type[Decoded]) -> Decoded:
    """Decode JSON into a struct, with lenient numbers.

    8.0 is accepted as an integer, because some languages have no integer type. "0.5" is accepted as a number in fields
    that cannot be strings, because forms and templates produce such values.
    """
    try:
        return msgspec.json.decode(text, type=body_type)
    except msgspec.ValidationError:
        numbers = _NO_NUMBER.sub('""', text if isinstance(text, str) else text.decode())
        msgspec.json.decode(numbers, type=body_type, strict=False)  # raises where "nan" stands for a number
        return msgspec.json.decode(text, type=body_type, strict=False)


def _whole_characters(data: bytes) -> bytes:
    """Replace lone surrogates, as browsers do. A client that cut a string inside a pair would resend it forever."""
    try:
        text = json.dumps(json.loads(data), ensure_ascii=False)
    except (ValueError, RecursionError):
        return data
    if not _HALF.search(text):
        return data
    return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace").encode()


def _wrong_field(text: str) -> RequestError:
    """Turn msgspec's message into one that begins with the field's name."""
    match = _AT_FIELD.match(text)
    what, path = (match["what"], match["path"]) if match else (text, "")
    what = what.replace("`", "").replace(" | null", "")
    missing = _MISSING.match(text)
    if missing:
        path = f"{path}.{missing['field']}" if path else missing["field"]
        return RequestError(f"{path} is missing", param=path, code="missing_required_parameter")
    if not path:
        return RequestError(f"the body must be a JSON object: {_lower_first(what)}", code="invalid_type")
    return wrong(path, _lower_first(what))


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]


def _position(data: bytes, error: Exception) -> str:
    """Describe where the JSON is malformed. The standard library reports lines and columns, and msgspec does not."""
    if not data.strip():
        return "it is empty"
    try:
        json.loads(data)
    except json.JSONDecodeError as located:
        return f"{_lower_first(located.msg)}, line {located.lineno} column {located.colno}"
    except UnicodeDecodeError as located:
        return f"it is not UTF-8, byte {located.start}"
    except (RecursionError, ValueError):
        pass
    # The lenient parser of the standard library takes NaN, which is not JSON text.
    return _lower_first(str(error).removeprefix("JSON is malformed: "))


_REFUSED: dict[str, tuple[Any, ...]] = {
    # OpenAI
    "background": ("", False),
    "conversation": ("send previous_response_id",),
    "max_tool_calls": ("",),
    "previous_response_id": ("it is for /v1/responses",),
    "audio": ("",),
    "best_of": ("", 1),
    "function_call": ("send tool_choice", "none", "auto"),
    "functions": ("send tools", []),
    "modalities": ("", ["text"]),
    "moderation": ("",),
    "suffix": ("", ""),
    "web_search_options": ("",),
    # vLLM
    "allowed_token_ids": ("", []),
    "bad_words": ("", []),
    "chat_template": ("the model's own is used",),
    "documents": ("send them in chat_template_kwargs", []),
    "include_reasoning": ("", True),
    "include_stop_str_in_output": ("", False),
    "length_penalty": ("", 1),
    "logits_processors": ("", []),
    "min_tokens": ("", 0),
    "prompt_logprobs": ("", 0, False),
    "return_token_ids": ('send {"meshmoe": {"token_ids": true}}', False),
    "return_tokens_as_token_ids": ("", False),
    "structured_outputs": ("send response_format", {}),
    "guided_choice": ("", []),
    "guided_grammar": ("", ""),
    "guided_json": ("send response_format",),
    "guided_regex": ("", ""),
    "logprob_token_ids": ("",),
    "multi_modal_data": ("put images in a chat message", {}),
    "previous_input_messages": ("", []),
    "previous_response": ("",),
    "prompt_embeds": ("",),
    "repetition_detection": ("",),
    "return_prompt_text": ("", False),
    "thinking_token_budget": ("", -1),
    "truncate_prompt_tokens": ("", -1),
    "use_beam_search": ("", False),
    "vllm_xargs": ("", {}),
    "watermarking": ("", False),
    # llama.cpp
    "adaptive_target": ("", -1),
    "dry_multiplier": ("", 0),
    "dynatemp_range": ("", 0),
    "extra_params": ("send them beside the other fields", {}),
    "grammar": ("send response_format", ""),
    "json_schema": ("send response_format",),
    "image_data": ("put images in a chat message", []),
    "lora": ("", []),
    "min_keep": ("", 0),
    "mirostat": ("", 0),
    "n_cmpl": ("send n", 1),
    "n_indent": ("", 0),
    "n_predict": ("send max_tokens",),
    "n_probs": ("send logprobs", 0),
    "post_sampling_probs": ("", False),
    "reasoning_budget_tokens": ("", -1),
    "reasoning_format": ("", "auto", "deepseek"),
    "repeat_penalty": ("send repetition_penalty", 1),
    "return_tokens": ('send {"meshmoe": {"token_ids": true}}', False),
    "samplers": ("", []),
    "t_max_predict_ms": ("", 0),
    "thinking_budget_tokens": ("", -1),
    "top_n_sigma": ("", -1, 0),
    "typical_p": ("", 1),
    "xtc_probability": ("", 0),
    # Fields that only some of our endpoints support
    "add_special_tokens": ("", False),
    "continue_final_message": ("", False),
    "echo": ("", False),
    "image": ("put it in a chat message", ""),
    "image_url": ("put it in a chat message", ""),
    "images": ("put them in a chat message", []),
    "instructions": ("send a system message", ""),
    "logprobs": ("", False),
    "max_output_tokens": ("send max_tokens",),
    "reasoning": ("send reasoning_effort", {}),
    "text": ("send response_format", {}),
    "tools": ("they are for chats", []),
    "top_logprobs": ("send logprobs", 0),
}
"""Unsupported fields that would change the output. Each entry has a hint on what to send instead, followed by the
values that are accepted like null, because clients often send such fields with their "off" value."""


def refuse_unsupported(fields: dict[str, msgspec.Raw], body_type: type[msgspec.Struct]) -> None:
    """Check that a request sets no field that would change the output but be ignored.

    Args:
        fields: All top-level fields of the body.
        body_type: The struct of the endpoint, whose own fields are supported.

    Raises:
        RequestError: Such a field is set. The message names it.
    """
    for name in fields.keys() & _REFUSED.keys() - set(body_type.__struct_fields__):
        instead, *off = _REFUSED[name]
        value = msgspec.json.decode(fields[name])
        if value is not None and value not in off:
            what = f"{name} is not supported here{instead and ': '}{instead}"
            raise RequestError(what, param=name, code="unsupported_parameter")


TEXT_INLINE_CHARS_MAX = 4_000
"""Shorter prompts are tokenized on the event loop, which takes a millisecond. Longer ones use a thread, because the
loop also answers this node's peers."""


@dataclass(slots=True)
class TokenizerState:
    """What the requests to one model share. It must not refer to the model, which would then never be freed.

    Attributes:
        refusals: The message parts that were refused recently.
        one_at_a_time: transformers' tokenizers change their truncation state while encoding, so two threads must not
            share one.
        token_chars_max: The length of the longest token; None until it is needed.
    """

    refusals: Refusals = field(default_factory=Refusals)
    one_at_a_time: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))
    token_chars_max: int | None = None


def encoder_of(request: Request, model: ServedModel) -> PromptEncoder:
    """Return an encoder for a request's prompts. Raises `MeshmoeError` if the model is not loaded."""
    states: WeakKeyDictionary[Any, TokenizerState] = request.app.state.tokenizers
    encoder = PromptEncoder(model, states.setdefault(model.tokenizer, TokenizerState()))
    encoder.follows_urls = "forwarded_model" not in request.scope
    return encoder


class PromptEncoder:
    """Tokenizes the prompts of one model, one at a time.

    Attributes:
        refusals: The message parts that were refused recently.
        follows_urls: Whether images may be loaded from the places of ``--images-from``. Those are meant for this node's
            own clients, and not for those of a peer that forwards a request.
    """

    follows_urls = True

    def __init__(self, service: ServedModel, shared: TokenizerState | None = None) -> None:
        self._service, self._shared = service, shared or TokenizerState()
        self.refusals, self._one_at_a_time = self._shared.refusals, self._shared.one_at_a_time

    async def encode(self, text: str, *, special_tokens: bool, param: str) -> tuple[int, ...]:
        """Return the token ids of ``text``.

        Args:
            text: The prompt.
            special_tokens: Whether the tokenizer adds its special tokens, such as BOS. Chat templates spell them out,
                and plain prompts do not.
            param: The request field to name in an error.

        Raises:
            RequestError: The prompt does not fit into the context.
        """
        tokenizer, is_long = self._service.tokenizer, len(text) > TEXT_INLINE_CHARS_MAX

        def encode() -> tuple[int, ...]:
            if is_long:
                self._require_plausible(tokenizer, len(text), param)
            return tuple(encode_escaped(tokenizer, text, special_tokens=special_tokens))

        if is_long:
            # Abandoned on cancellation so that a stopping node need not wait. The limiter stays held until it ends.
            ids = await trio.to_thread.run_sync(encode, abandon_on_cancel=True, limiter=self._one_at_a_time)
        else:
            async with self._one_at_a_time:
                ids = encode()
        ids = self._not_empty(ids)
        self._require_fit(ids, param)
        return ids

    def _require_plausible(self, tokenizer: Any, length_chars: int, param: str) -> None:
        """Refuse a prompt that cannot fit however it is tokenized. Tokenizing it could take half a minute."""
        if self._shared.token_chars_max is None:
            self._shared.token_chars_max = max(map(len, tokenizer.get_vocab()))
        context, token_chars_max = self._service.context_tokens, self._shared.token_chars_max
        if length_chars > context * token_chars_max:
            raise RequestError(
                f"this model's maximum context length is {context} tokens, each of at most {token_chars_max} "
                f"characters; the {param} has {length_chars} characters",
                param=param,
                code="context_length_exceeded",
            )

    def check_ids(self, token_ids: list[int]) -> tuple[int, ...]:
        """Validate token ids that a client sent as ``prompt``.

        Raises:
            RequestError: One of them is outside the vocabulary, or they do not fit into the context.
        """
        self._require_fit(token_ids, "prompt")
        vocabulary = self._service.vocabulary_size
        for token_id in (min(token_ids), max(token_ids)) if token_ids else ():
            if not 0 <= token_id < vocabulary:
                raise wrong("prompt", f"token id {token_id} is outside of the vocabulary of {vocabulary} tokens")
        return self._not_empty(tuple(token_ids))

    def _require_fit(self, token_ids: Sequence[int], param: str) -> None:
        """Refuse a prompt that leaves no space in the context for one generated token.

        Raises:
            RequestError: It is too long; the message says by how much.
        """
        context, length = self._service.context_tokens, len(token_ids)
        if length >= context:
            raise RequestError(
                f"this model's maximum context length is {context} tokens, of which at least 1 is for the answer; "
                f"the {param} has {length} tokens: shorten it by at least {length - context + 1}",
                param=param,
                code="context_length_exceeded",
            )

    def _not_empty(self, token_ids: tuple[int, ...]) -> tuple[int, ...]:
        """Replace an empty prompt with the BOS token, or with EOS if the model has no BOS."""
        if token_ids:
            return token_ids
        tokenizer: Any = self._service.tokenizer
        start = tokenizer.bos_token_id if tokenizer.bos_token_id is not None else tokenizer.eos_token_id
        if start is None:
            raise RequestError("the prompt is empty, and this model has no token to begin with", param="prompt")
        return (int(start),)


TEMPERATURE_DEFAULT = 1.0
"""OpenAI's default, like all defaults here."""

TOP_P_MIN = 1e-6
"""OpenAI allows a top_p of 0, which can only mean the most likely token. A value this small has the same effect."""

_ANY_OBJECT = {"type": "object"}

SEED_MASK = (1 << 63) - 1
SEED_OF_CHANCE = -1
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
        max_tokens: The most tokens to generate. None and -1 mean as many as fit.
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

    def said(name: str, default: float) -> Any:
        value = getattr(body, name)
        return value if value is not None else default if greedy else own.get(name, default)

    return SamplingParams(
        max_tokens=room_tokens if max_tokens in (None, -1) else min(max_tokens, room_tokens),
        temperature=said("temperature", TEMPERATURE_DEFAULT),
        top_k=max(said("top_k", 0), 0),
        top_p=max(said("top_p", 1.0), TOP_P_MIN),
        min_p=said("min_p", 0.0),
        repetition_penalty=said("repetition_penalty", 1.0),
        frequency_penalty=body.frequency_penalty or 0.0,
        presence_penalty=body.presence_penalty or 0.0,
        penalty_tokens=None if body.repeat_last_n == -1 else body.repeat_last_n,
        logit_bias=_logit_bias(body.logit_bias or {}),
        seed=None if body.seed in (None, SEED_OF_CHANCE) else (body.seed + copy) & SEED_MASK,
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


def tokens_max(body: GenerationFields) -> int | None:
    """Return the most tokens to generate, from ``max_completion_tokens`` or ``max_tokens``."""
    return body.max_tokens if body.max_completion_tokens is None else body.max_completion_tokens


def schema_of(body: GenerationFields) -> dict[str, Any] | None:
    """Return the schema that the output must follow, or None. The engine checks whether it can be enforced.

    Raises:
        RequestError: The format is ``json_schema`` but the schema is missing.
    """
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
    return closed(_ANY_OBJECT if schema is None else without_annotations(schema))


_OPEN = {"additionalProperties", "unevaluatedProperties", "patternProperties", "anyOf", "oneOf", "if", "$ref"}
"""Keywords that may allow an object more properties than it lists."""


def closed(schema: dict[str, Any]) -> dict[str, Any]:
    """Forbid additional properties in objects that list their properties and do not mention others.

    This keeps the model from inventing properties. A schema that combines objects with ``allOf`` is left unchanged,
    because each of those objects lists only some of the properties.
    """
    return schema if _joins_objects(schema) else dict(_closed(schema))


def _joins_objects(schema: Any) -> bool:
    """Return whether a schema has an ``allOf`` that combines objects, as opposed to one that annotates a reference."""
    if isinstance(schema, list):
        return any(map(_joins_objects, schema))
    if not isinstance(schema, dict):
        return False
    if isinstance(parts := schema.get("allOf"), list):
        beside = {name: value for name, value in schema.items() if name != "allOf"}
        if sum('"properties"' in part or '"$ref"' in part for part in map(json.dumps, [beside, *parts])) > 1:
            return True
    return any(map(_joins_objects, schema.values()))


def _closed(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    found = dict(schema)
    for name in ("properties", "$defs", "definitions"):
        if isinstance(found.get(name), dict):
            found[name] = {key: _closed(value) for key, value in found[name].items()}
    for name in ("prefixItems",) if "properties" in found else ("prefixItems", "anyOf", "oneOf"):
        if isinstance(found.get(name), list):
            found[name] = [_closed(each) for each in found[name]]
    if "items" in found:
        found["items"] = _closed(found["items"])
    if found.get("properties") and not found.keys() & _OPEN:
        found["additionalProperties"] = False
    return found
