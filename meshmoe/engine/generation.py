"""Generation requests, and the events that the engine streams back for them.

These plain data types are the boundary between the engine and its callers: the HTTP API, tests and benchmarks.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from meshmoe.chat.dropped import DroppedInput
from meshmoe.chat.images import PreparedImage
from meshmoe.chat.tools.call_syntax import ReasoningMarks
from meshmoe.engine.speculative import DraftMode

TEMPERATURE_MIN = 1e-5
"""Sampling is greedy below this temperature: only one token would remain, and the division would overflow float32."""


class SamplingParams(msgspec.Struct, frozen=True, kw_only=True):
    """How tokens are sampled, and when generation stops.

    Attributes:
        max_tokens: Maximum number of tokens to generate. None generates up to the model's context length.
        temperature: Logits are divided by this. Below `TEMPERATURE_MIN`, sampling is greedy.
        top_k: Keep the k likeliest tokens; 0 keeps all.
        top_p: Keep the smallest set of tokens whose probability reaches p (Holtzman et al. 2020); 1 keeps all.
        min_p: Drop tokens below this fraction of the top probability (Nguyen et al. 2024); 0 keeps all.
        repetition_penalty: Divides positive logits, and multiplies negative ones, of tokens that occur in the prompt
            or the output (Keskar et al. 2019); 1 disables it.
        frequency_penalty: Subtracted from a token's logit once for each time that it occurs in the output.
        presence_penalty: Subtracted from a token's logit if it occurs in the output.
        penalty_tokens: Penalties look only at this many last tokens, prompt tokens included. None means no limit.
        logit_bias: Pairs of a token id and a value to add to its logit. Each id occurs once.
        seed: Seed of this request's random generator. None picks a random seed.
        stop: Strings that end generation and are left out of the output. They may contain special tokens.
        reasoning: If set, stop strings apply only to the answer, unless they contain a control token.
        stop_token_ids: Tokens that end generation in addition to the model's EOS tokens. They are not output.
        ignore_eos: Keep generating past the model's EOS tokens.
        special_tokens: Whether the output text includes special tokens, or the ids of the ones to include.
        logprobs: Number of top tokens to report with each sampled token. 0 reports only the sampled token's log
            probability, and None reports nothing.
        json_schema: A JSON schema (as JSON text), or a grammar in llguidance's dialect of Lark. The output conforms to
            it unless the token limit cuts it short.
        drafts: Speculative decoding mode, which never changes the output. None uses the node's default.
    """

    max_tokens: int | None = None
    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    penalty_tokens: int | None = None
    logit_bias: tuple[tuple[int, float], ...] = ()
    seed: int | None = None
    stop: tuple[str, ...] = ()
    reasoning: ReasoningMarks | None = None
    stop_token_ids: tuple[int, ...] = ()
    ignore_eos: bool = False
    special_tokens: bool | tuple[int, ...] = False
    logprobs: int | None = None
    json_schema: str | None = None
    drafts: DraftMode | None = None


class PromptImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image in a prompt.

    Attributes:
        look: The prepared image. The engine uses its ``rows`` in place of token embeddings, unless the KV cache
            has them.
        places: The indices of those rows in the prompt, ascending.
        whole: Whether the rows attend to each other bidirectionally in sliding-window layers (Gemma 4). If so, the
            indices are consecutive.
    """

    look: PreparedImage
    places: tuple[int, ...]
    whole: bool = False


class Sender(NamedTuple):
    """Who has sent a request, for taking turns (`meshmoe.engine.fair_queue`).

    Attributes:
        key: Equal for the requests of one API key.
        program: Equal for those of one program, as far as programs can be told apart.
        priority: As in vLLM, a lower value is served earlier.
    """

    key: str = ""
    program: str = ""
    priority: int = 0

    @property
    def is_low(self) -> bool:
        """Whether its requests yield to ordinary ones."""
        return self.priority > 0


class GenerationRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A prompt to continue.

    Attributes:
        prompt_ids: The prompt's token ids.
        images: The images in the prompt.
        positions: int32 ``[3, n]`` RoPE positions, or None if each token's position is its index in the prompt.
        sampling: The sampling parameters.
        progress: Whether to report prefill progress with `PromptProgressEvent`.
        cache_salt: Requests share a cached prefix only if their salts are equal, on any node and on disk.
        is_transient: Whether no node may save its KV cache or its images to disk.
        is_streamed: Whether its events are sent as they come, so that the node does not keep their alternatives.
        sender: Decides its turn among other requests.
        scores_prompt: Whether the first `TokenEvent` or `FinishEvent` has ``prompt_scores``, with as many alternatives
            as ``sampling.logprobs``. Only then may ``sampling.max_tokens`` be 0.
        dropped: What the prompt lacks of the client's input.
    """

    prompt_ids: tuple[int, ...]
    images: tuple[PromptImage, ...] = ()
    positions: NDArray[np.int32] | None = None
    sampling: SamplingParams = SamplingParams()
    progress: bool = False
    cache_salt: str = ""
    is_transient: bool = False
    is_streamed: bool = False
    sender: Sender = Sender()
    scores_prompt: bool = False
    dropped: DroppedInput = DroppedInput()


class TokenLogprob(msgspec.Struct, frozen=True):
    """A token with its natural-log probability, from the model's own distribution (before temperature and filters)."""

    token_id: int
    text: str
    logprob: float


class ScoredToken(msgspec.Struct, frozen=True):
    """A token that was not generated as text: one of the prompt, or the one that ends a response.

    Attributes:
        token_id: The token's id.
        text: Its own text, in which a partial character is U+FFFD.
        logprob: Its log probability. None for the first token of a prompt.
        top_logprobs: The likeliest tokens at its position, in descending order.
    """

    token_id: int
    text: str
    logprob: float | None
    top_logprobs: tuple[TokenLogprob, ...]


class PromptProgressEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A chunk of the prompt has been prefilled. Sent before the first token, if the request asked for progress.

    Attributes:
        read: Prompt tokens processed so far, including cached ones.
        total: Length of the prompt in tokens.
        shared: Prompt tokens found in the prefix cache.
    """

    read: int
    total: int
    shared: int


class TokenEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A token was generated.

    Attributes:
        token_id: The token's id.
        text: The text that became final with this token. It is empty while an incomplete character or a possible stop
            string is held back, and may include text held back from earlier tokens.
        logprob: The token's log probability, if requested.
        top_logprobs: The likeliest tokens in descending order, if requested.
        prompt_scores: All tokens of the prompt, if this is the first token and they were requested.
    """

    token_id: int
    text: str
    logprob: float | None = None
    top_logprobs: tuple[TokenLogprob, ...] = ()
    prompt_scores: tuple[ScoredToken, ...] = ()


class GenerationStats(msgspec.Struct, kw_only=True):
    """Timings and counters of one request, updated while it runs.

    Attributes:
        prompt_tokens: Length of the prompt in tokens.
        completion_tokens: Tokens generated.
        shared_tokens: Prompt tokens found in the prefix cache, of this node or of another.
        recomputed_tokens: Tokens that were computed again after a failure, a preemption or a change of route.
        load_s: Seconds spent waiting for the model to be loaded. The API sets it.
        images_s: Seconds spent encoding images, before the request was queued.
        queue_s: Seconds spent waiting for admission.
        prefill_s: Seconds from admission to the first token.
        decode_s: Seconds from the first token to the last.
        total_s: Seconds from the request's arrival to its last token. The API sets it.
        decode_steps: Decode steps after the first token.
        decode_tokens: Tokens that those steps produced. Accepted draft tokens make this exceed ``decode_steps``.
        decode_rounds: Network round trips during decode: layers or pipelines that had to wait for another node.
        drafted_tokens: Draft tokens that were verified.
        accepted_tokens: Draft tokens that were accepted.
        prefill_rounds: Network round trips during prefill.
        expert_calls_local: (token, expert) pairs computed on this node.
        expert_calls_remote: (token, expert) pairs computed on other nodes, including their share in a group.
        sent_bytes: Bytes of expert calls and of a group's exchanges sent to peers for this request.
        received_bytes: Bytes of the replies to expert calls.
        retries: Expert calls that were resent to another node, plus sequences that were prefilled again.
        remote_wait_s: Seconds in which the request only waited for peers.
        stalled_s: The part of ``remote_wait_s`` spent on calls that were retried, and on experts that no node held.
    """

    prompt_tokens: int = 0
    completion_tokens: int = 0
    shared_tokens: int = 0
    recomputed_tokens: int = 0
    load_s: float = 0.0
    images_s: float = 0.0
    queue_s: float = 0.0
    prefill_s: float = 0.0
    decode_s: float = 0.0
    total_s: float = 0.0
    decode_steps: int = 0
    decode_tokens: int = 0
    decode_rounds: int = 0
    drafted_tokens: int = 0
    accepted_tokens: int = 0
    prefill_rounds: int = 0
    expert_calls_local: int = 0
    expert_calls_remote: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    retries: int = 0
    remote_wait_s: float = 0.0
    stalled_s: float = 0.0


class FinishEvent(msgspec.Struct, frozen=True, kw_only=True):
    """The last event of a request.

    Attributes:
        reason: ``stop`` for an EOS token or a stop string, ``length`` for the token limit.
        stats: The request's final timings and counters.
        text: Text that was still held back, such as the beginning of a stop string that never completed.
        stop: The stop string that ended generation, if any.
        prompt_scores: All tokens of the prompt, if they were requested and no token was generated.
        end_token: The EOS or stop token that ended generation, if the prompt was scored.
    """

    reason: str
    stats: GenerationStats
    text: str = ""
    stop: str | None = None
    prompt_scores: tuple[ScoredToken, ...] = ()
    end_token: ScoredToken | None = None


type GenerationEvent = PromptProgressEvent | TokenEvent | FinishEvent
