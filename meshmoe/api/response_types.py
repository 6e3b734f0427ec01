"""OpenAI's response bodies and stream chunks, as msgspec structs.

UNSET fields are omitted from the JSON, and None becomes null. OpenAI's formats need both.

A response's extra object ``meshmoe`` has these fields:

- ``prompt_tokens``, ``completion_tokens``: Token counts over all choices.
- ``load_s``, ``images_s``, ``queue_s``, ``prefill_s``, ``decode_s``: Seconds spent waiting for the model to be loaded,
  encoding images, in queues, until the first token, and from there to the last. Of several choices, the longest
  counts.
- ``decode_steps``, ``decode_tokens``, ``tokens_per_pass``, ``tokens_per_s``: Forward passes after the first token, the
  tokens that they produced, tokens per pass, and tokens/s.
- ``decode_rounds``, ``prefill_rounds``, ``rounds_per_token``: How often a layer or a pipeline waited for other nodes.
- ``drafted_tokens``, ``accepted_tokens``, ``acceptance``, ``drafted_per_pass``: Draft tokens proposed and accepted, the
  acceptance rate (null without drafts), and draft tokens per pass.
- ``expert_calls_local``, ``expert_calls_remote``, ``hit_ratio``: (Token, expert) pairs computed on this node and on
  others, and the local share. A group's calls count by each member's share of the work.
- ``sent_bytes``, ``received_bytes``, ``retries``, ``remote_wait_s``: Traffic of calls to peers (the first also of a
  group's exchanges), repeated calls, and the time spent waiting for peers.
- ``dropped``: Present if the model did not get all of the input; see `DroppedInput`.

``meshmoe run --json`` prints these fields together with ``model``, ``text``, ``reasoning``, ``token_ids`` and
``finish_reason``. It groups the durations under ``timings`` and adds ``total_s``. ``meshmoe run`` samples with the
model's recommended settings, and is greedy by default only for a base model that recommends none. It generates at most
256 tokens, or with ``--chat`` as many as fit.
"""

from __future__ import annotations

import msgspec
from msgspec import UNSET, UnsetType

from meshmoe.chat.dropped import DroppedInput


class PromptTokens(msgspec.Struct):
    """The number of prompt tokens that came from the prefix cache."""

    cached_tokens: int


class CompletionTokens(msgspec.Struct):
    """The number of generated tokens that were reasoning."""

    reasoning_tokens: int


class Usage(msgspec.Struct):
    """Token counts of a request. Only chat completions have the details."""

    prompt_tokens: int
    completion_tokens: int
    total_tokens: int
    prompt_tokens_details: PromptTokens | UnsetType = UNSET
    completion_tokens_details: CompletionTokens | UnsetType = UNSET


class ChoiceExtension(msgspec.Struct):
    """The ``meshmoe`` object of a choice, present when the request asked for token ids."""

    token_ids: list[int]


class CompletionLogprobs(msgspec.Struct):
    """Log-probabilities in the format of ``/v1/completions``, as parallel lists."""

    tokens: list[str]
    token_logprobs: list[float | None]
    top_logprobs: list[dict[str, float] | None] | None
    text_offset: list[int]


class CompletionChoice(msgspec.Struct):
    """A choice of ``/v1/completions``, or a streamed piece of one."""

    index: int
    text: str
    logprobs: CompletionLogprobs | None
    finish_reason: str | None
    meshmoe: ChoiceExtension | UnsetType = UNSET


class TopLogprob(msgspec.Struct):
    """One of the most likely tokens at a position."""

    token: str
    logprob: float
    bytes: list[int] | None


class ContentLogprob(msgspec.Struct):
    """A generated token with its most likely alternatives."""

    token: str
    logprob: float
    bytes: list[int] | None
    top_logprobs: list[TopLogprob]


class ChatLogprobs(msgspec.Struct):
    """Log-probabilities in the format of ``/v1/chat/completions``."""

    content: list[ContentLogprob]
    refusal: None = None


class WrittenFunction(msgspec.Struct):
    """A function call that the model generated, or a streamed piece of its arguments."""

    arguments: str
    name: str | UnsetType = UNSET


class WrittenCustom(msgspec.Struct):
    """A custom tool call that the model generated, with its input."""

    name: str
    input: str


class WrittenCall(msgspec.Struct):
    """A tool call, or a streamed piece of one. ``index`` is set only in streams."""

    function: WrittenFunction | UnsetType = UNSET
    id: str | UnsetType = UNSET
    type: str | UnsetType = UNSET
    index: int | UnsetType = UNSET
    custom: WrittenCustom | UnsetType = UNSET


class AssistantMessage(msgspec.Struct):
    """The complete message of a chat completion."""

    content: str | None
    role: str = "assistant"
    refusal: None = None
    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[WrittenCall] | UnsetType = UNSET


class ChatChoice(msgspec.Struct):
    """A choice of a chat completion."""

    index: int
    message: AssistantMessage
    logprobs: ChatLogprobs | None
    finish_reason: str | None
    meshmoe: ChoiceExtension | UnsetType = UNSET


class Delta(msgspec.Struct):
    """The increment that a stream chunk adds to a message."""

    role: str | UnsetType = UNSET
    content: str | UnsetType = UNSET
    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[WrittenCall] | UnsetType = UNSET


class ChunkChoice(msgspec.Struct):
    """A streamed piece of a chat completion's choice."""

    index: int
    delta: Delta
    logprobs: ChatLogprobs | None = None
    finish_reason: str | None = None
    meshmoe: ChoiceExtension | UnsetType = UNSET


class PromptProgress(msgspec.Struct):
    """The progress of the prefill, with the field names of llama.cpp's server.

    Attributes:
        total: The number of prompt tokens.
        cache: How many of them came from the prefix cache.
        processed: How many are done, including the cached ones.
        time_ms: The time since the request began.
    """

    total: int
    cache: int
    processed: int
    time_ms: int


class Envelope(msgspec.Struct):
    """The fields around the choices of every response and stream chunk."""

    id: str
    object: str
    created: int
    model: str
    system_fingerprint: str
    choices: list[CompletionChoice] | list[ChatChoice] | list[ChunkChoice]
    usage: Usage | UnsetType | None = UNSET
    meshmoe: GenerationReport | UnsetType = UNSET
    prompt_progress: PromptProgress | UnsetType = UNSET
    service_tier: str | UnsetType = UNSET


class GenerationReport(msgspec.Struct, kw_only=True):
    """The ``meshmoe`` object of a response: timings and mesh statistics over all choices of the request.

    Counts are sums over the choices. Durations are maxima, because the choices are generated concurrently.
    """

    prompt_tokens: int
    completion_tokens: int
    load_s: float = 0.0
    images_s: float = 0.0
    queue_s: float
    prefill_s: float
    decode_s: float
    tokens_per_s: float
    decode_steps: int
    decode_tokens: int
    drafted_tokens: int
    accepted_tokens: int
    acceptance: float | None
    tokens_per_pass: float
    drafted_per_pass: float = 0.0
    decode_rounds: int
    prefill_rounds: int
    rounds_per_token: float
    hit_ratio: float
    expert_calls_local: int
    expert_calls_remote: int
    sent_bytes: int
    received_bytes: int
    retries: int
    remote_wait_s: float
    dropped: DroppedInput | UnsetType = UNSET
