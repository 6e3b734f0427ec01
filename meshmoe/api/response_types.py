"""What clients get: OpenAI's response bodies and stream chunks, as structs that msgspec encodes.

UNSET fields do not appear in the JSON; None appears as null. OpenAI's shapes need both.
"""

from __future__ import annotations

import msgspec
from msgspec import UNSET, UnsetType


class PromptTokens(msgspec.Struct):
    """Of the tokens read, those whose keys and values were here already."""

    cached_tokens: int


class CompletionTokens(msgspec.Struct):
    """Of the tokens written, those of the reasoning."""

    reasoning_tokens: int


class Usage(msgspec.Struct):
    """Tokens read and written; the details are for chats."""

    prompt_tokens: int
    completion_tokens: int
    total_tokens: int
    prompt_tokens_details: PromptTokens | UnsetType = UNSET
    completion_tokens_details: CompletionTokens | UnsetType = UNSET


class ChoiceExtension(msgspec.Struct):
    """The ``meshmoe`` object of a choice, present when the request asked for token ids."""

    token_ids: list[int]


class CompletionLogprobs(msgspec.Struct):
    """Log-probabilities in the shape of the older endpoint: parallel lists."""

    tokens: list[str]
    token_logprobs: list[float | None]
    top_logprobs: list[dict[str, float]] | None
    text_offset: list[int]


class CompletionChoice(msgspec.Struct):
    """One text of ``/v1/completions``, or a piece of it."""

    index: int
    text: str
    logprobs: CompletionLogprobs | None
    finish_reason: str | None
    meshmoe: ChoiceExtension | UnsetType = UNSET


class TopLogprob(msgspec.Struct):
    """A token that might have stood there."""

    token: str
    logprob: float
    bytes: list[int] | None


class ContentLogprob(msgspec.Struct):
    """A token that stands there, with those that might have."""

    token: str
    logprob: float
    bytes: list[int] | None
    top_logprobs: list[TopLogprob]


class ChatLogprobs(msgspec.Struct):
    """Log-probabilities in the shape of the chat endpoint."""

    content: list[ContentLogprob]
    refusal: None = None


class WrittenFunction(msgspec.Struct):
    """A function that the model calls, or more of its arguments."""

    arguments: str
    name: str | UnsetType = UNSET


class WrittenCustom(msgspec.Struct):
    """A custom tool that the model calls, and the text for it."""

    name: str
    input: str


class WrittenCall(msgspec.Struct):
    """A call, or in a stream more of it; ``index`` is there only."""

    function: WrittenFunction | UnsetType = UNSET
    id: str | UnsetType = UNSET
    type: str | UnsetType = UNSET
    index: int | UnsetType = UNSET
    custom: WrittenCustom | UnsetType = UNSET


class AssistantMessage(msgspec.Struct):
    """The whole answer of a chat."""

    content: str | None
    role: str = "assistant"
    refusal: None = None
    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[WrittenCall] | UnsetType = UNSET


class ChatChoice(msgspec.Struct):
    """One answer of a chat."""

    index: int
    message: AssistantMessage
    logprobs: ChatLogprobs | None
    finish_reason: str | None
    meshmoe: ChoiceExtension | UnsetType = UNSET


class Delta(msgspec.Struct):
    """What a chunk adds to an answer."""

    role: str | UnsetType = UNSET
    content: str | UnsetType = UNSET
    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[WrittenCall] | UnsetType = UNSET


class ChunkChoice(msgspec.Struct):
    """A piece of an answer of a chat."""

    index: int
    delta: Delta
    logprobs: ChatLogprobs | None = None
    finish_reason: str | None = None
    meshmoe: ChoiceExtension | UnsetType = UNSET


class PromptProgress(msgspec.Struct):
    """How far a prompt has been read, under the names that llama.cpp's server gives it.

    Attributes:
        total: Tokens of the prompt.
        cache: Those whose keys and values were here already.
        processed: Those that are done, ``cache`` among them.
        time_ms: Since the request began.
    """

    total: int
    cache: int
    processed: int
    time_ms: int


class Envelope(msgspec.Struct):
    """What every response and chunk has around its choices."""

    id: str
    object: str
    created: int
    model: str
    system_fingerprint: str
    choices: list[CompletionChoice] | list[ChatChoice] | list[ChunkChoice]
    usage: Usage | UnsetType | None = UNSET
    meshmoe: GenerationReport | UnsetType = UNSET
    prompt_progress: PromptProgress | UnsetType = UNSET


class GenerationReport(msgspec.Struct, kw_only=True):
    """The ``meshmoe`` object of a response: what the mesh did for it, all choices of the request together.

    Counts are sums over the choices. Durations are the longest, because choices are written side by side.
    """

    prompt_tokens: int
    completion_tokens: int
    images_s: float = 0.0
    pictures_s: float = 0.0  # the older name of images_s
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

    def __post_init__(self) -> None:
        """Fill in both names of the image time, since an older node sends only one."""
        self.images_s = self.pictures_s = self.images_s or self.pictures_s
