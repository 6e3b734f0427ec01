"""The fields that all generation endpoints share."""

from __future__ import annotations

import datetime
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from meshmoe.core.request_limits import LOGIT_BIAS_MAX, STOP_STRINGS_MAX

CHOICES_MAX = 128
TOP_LOGPROBS_MAX = 20
_STOP_CHARS_MAX = 1000
_STOP_TOKENS_MAX = 1024

type TokensMax = Annotated[int, Meta(ge=-1, lt=1 << 31)]
"""-1 means as many tokens as fit into the context, as in llama.cpp's server."""

type StopString = Annotated[str, Meta(max_length=_STOP_CHARS_MAX)]

type Penalty = Annotated[float, Meta(ge=-2, le=2)]
type Bias = Annotated[float, Meta(ge=-100, le=100)]
type TokenIdText = Annotated[str, Meta(pattern="^[0-9]{1,9}$")]


class StreamOptions(msgspec.Struct, frozen=True):
    """OpenAI's ``stream_options``."""

    include_usage: bool | None = None


class Extensions(msgspec.Struct, frozen=True):
    """The ``meshmoe`` object of a request.

    Attributes:
        token_ids: Whether to report the ids of the generated tokens along with their text.
        drafts: The speculative decoding mode, as for ``meshmoe join --drafts``: ``auto``, ``off``,
            ``lookup`` or a number. Defaults to the node's setting.
        date: The day that a chat template takes for today. Defaults to today in UTC.
    """

    token_ids: bool = False
    drafts: Annotated[str, Meta(max_length=8)] | Annotated[int, Meta(ge=0, le=999)] | None = None
    date: datetime.date | None = None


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
    stop_token_ids: Annotated[list[int], Meta(max_length=_STOP_TOKENS_MAX)] | None = None
    skip_special_tokens: bool | None = None
    return_progress: bool | None = None
    cache_salt: Annotated[str, Meta(max_length=1024)] | None = None
    response_format: TextFormat | JsonObjectFormat | JsonSchemaFormat | None = None
    meshmoe: Extensions | None = None

    @property
    def tokens_max(self) -> int | None:
        """The most tokens to generate, from ``max_completion_tokens`` or ``max_tokens``."""
        return self.max_tokens if self.max_completion_tokens is None else self.max_completion_tokens
