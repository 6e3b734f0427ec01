"""The request for a generation, and the events that it gives.

These types are the boundary between the engine and whoever serves clients (the HTTP API, the tests, the benches): plain
data, no sockets.
"""

from __future__ import annotations

import msgspec
import numpy as np
from numpy.typing import NDArray

from meshmoe.engine.speculative import DraftMode
from meshmoe.model.vision.encoder import PreparedImage

STOP_STRINGS_MAX = 256
LOGIT_BIAS_MAX = 1024

TEMPERATURE_MIN = 1e-5
"""Below it only the likeliest token is left anyway, and float32 has no room for the division."""


class SamplingParams(msgspec.Struct, frozen=True, kw_only=True):
    """How the next token is chosen, and when to stop.

    Attributes:
        max_tokens: Tokens to write at most; None means up to the model's context.
        temperature: Below `TEMPERATURE_MIN` the likeliest token is taken; otherwise logits are divided by it.
        top_k: Keep the k likeliest tokens; 0 keeps all.
        top_p: Keep the smallest set of tokens whose probability reaches p (Holtzman et al. 2020); 1 keeps all.
        min_p: Drop tokens below this share of the likeliest one's probability (Nguyen et al. 2024); 0 keeps all.
        repetition_penalty: Divide positive (multiply negative) logits of tokens already seen, in the prompt or since
            (Keskar et al. 2019); 1 leaves them.
        frequency_penalty: Subtracted from a token's logit as often as the token has been written since the prompt.
        presence_penalty: Subtracted once, if the token has been written since the prompt.
        penalty_tokens: So many last tokens are all that penalties see, also of the prompt; None does not limit them.
        logit_bias: Token ids, each once, with what is added to their logits.
        seed: Seed of this request's own random generator; None draws one.
        stop: Strings that end the text; they are not part of it. They may have special tokens in them.
        stop_token_ids: Tokens that end the text, beside the model's own; they are not part of it.
        ignore_eos: Go on past the model's own end tokens.
        special_tokens: Whether the text shows special tokens, or the ids of those that it shows.
        logprobs: How many of the likeliest tokens to report beside each chosen one; None reports nothing, 0 the chosen
            one only.
        json_schema: A JSON schema, as JSON, or any grammar in llguidance's dialect of Lark; the text is one that it
            allows, if the tokens suffice.
        drafts: How tokens are guessed ahead, which changes none of them; None leaves it to the node.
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
    stop_token_ids: tuple[int, ...] = ()
    ignore_eos: bool = False
    special_tokens: bool | tuple[int, ...] = False
    logprobs: int | None = None
    json_schema: str | None = None
    drafts: DraftMode | None = None


class PromptImage(msgspec.Struct, frozen=True, kw_only=True):
    """A picture in a prompt.

    Attributes:
        look: What it looks like; the engine wants its rows, which are read in place of tokens.
        places: Of these in the prompt, ascending.
        whole: Whether each of them sees all others where a layer has a window (Gemma 4); then they follow each other.
    """

    look: PreparedImage
    places: tuple[int, ...]
    whole: bool = False


class GenerationRequest(msgspec.Struct, frozen=True, kw_only=True):
    """One text to be continued.

    Attributes:
        prompt_ids: Its token ids.
        pictures: In it.
        positions: int32 ``[3, n]``: what its rows are rotated by, where these are not their places in it; else None.
        sampling: How.
        progress: Whether to tell how far the prompt has been read.
    """

    prompt_ids: tuple[int, ...]
    pictures: tuple[PromptImage, ...] = ()
    positions: NDArray[np.int32] | None = None
    sampling: SamplingParams = SamplingParams()
    progress: bool = False

    @property
    def images(self) -> tuple[PromptImage, ...]:
        """The images in the prompt. The field keeps its released name, because struct fields cannot have aliases."""
        return self.pictures


class TokenLogprob(msgspec.Struct, frozen=True):
    """A token with its natural-log probability, from the model's own distribution (before temperature and filters)."""

    token_id: int
    text: str
    logprob: float


class PromptProgressEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A chunk of the prompt has been read; comes before the first token, to those who asked for it.

    Attributes:
        read: Tokens of the prompt that are done, shared ones among them.
        total: Tokens of the prompt.
        shared: Tokens whose keys and values another text had left here.
    """

    read: int
    total: int
    shared: int


class TokenEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A token was written.

    Attributes:
        token_id: Its id.
        text: Text that became certain with it; may be empty (half a character, or a possible stop string), may be more
            than the token's own.
        logprob: Present when asked for.
        top_logprobs: The likeliest tokens, likeliest first, when asked for.
    """

    token_id: int
    text: str
    logprob: float | None = None
    top_logprobs: tuple[TokenLogprob, ...] = ()


class GenerationStats(msgspec.Struct, kw_only=True):
    """Times and counts of a generation; they grow while it runs.

    Attributes:
        prompt_tokens: Tokens read.
        completion_tokens: Tokens written.
        shared_tokens: Of the prompt, tokens whose keys and values another text had left here.
        pictures_s: Reading pictures, before all else.
        queue_s: Waiting for a place among the active requests.
        prefill_s: From then to the first token.
        decode_s: From the first token to the last.
        decode_steps: Steps after the first token.
        decode_tokens: Tokens that these told; more than steps where drafts were right.
        decode_rounds: Rounds in those steps: layers, or pipelines, that had to wait for at least one other node.
        drafted_tokens: Tokens guessed ahead and checked.
        accepted_tokens: Those of them that were right.
        prefill_rounds: Rounds while reading the prompt.
        expert_calls_local: (token, expert) pairs computed here.
        expert_calls_remote: (token, expert) pairs computed elsewhere.
        sent_bytes: Bytes of expert calls sent to peers for this request.
        received_bytes: Bytes of their replies.
        retries: Expert calls that were sent again to another holder, and sequences that were prefilled again.
        remote_wait_s: Time in which the request had nothing to do but wait for peers.
        stalled_s: Of that, spent on calls that had to be asked again, and waiting for experts that nobody held.
    """

    prompt_tokens: int = 0
    completion_tokens: int = 0
    shared_tokens: int = 0
    pictures_s: float = 0.0
    queue_s: float = 0.0
    prefill_s: float = 0.0
    decode_s: float = 0.0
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
    """The last event: why the text ended (``stop``: end-of-text token or stop string; ``length``), and what it took.

    ``text`` is what was still held back, such as the beginning of a stop string that did not complete; ``stop`` is the
    stop string at which the text ended, if it was one.
    """

    reason: str
    stats: GenerationStats
    text: str = ""
    stop: str | None = None


GenerationEvent = PromptProgressEvent | TokenEvent | FinishEvent
