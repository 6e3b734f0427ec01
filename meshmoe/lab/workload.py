"""Seeded requests that combine the engine's features, for the engine simulation and for chaos runs.

Faults hide in combinations and at boundaries. So prompts share prefixes, continue earlier responses, end at the edge of
a KV block or a snapshot, and fill the KV cache. Their clients sample, constrain, stop, pause and cancel.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, LONG_BLOCKS, SNAPSHOT_TOKENS
from meshmoe.engine.speculative import parse_draft_mode

_SMALL_ROOM_TOKENS = 5 * BLOCK_TOKENS
_STOPS = ("e", "a", " ", "t", "he", "0", "\n")
_OBJECT = {"type": "object", "properties": {"n": {"type": "integer"}}, "required": ["n"], "additionalProperties": False}
_SCHEMAS: tuple[tuple[dict[str, Any], str], ...] = (
    ({"const": {"answer": True}}, '{"answer":true} {"answer": true} '),
    ({"enum": ["yes", "no"]}, '"yes" "no" '),
    (_OBJECT, '{"n":1} {"n": 22} '),
)
"""Schemas, each with text from which prompt lookup can draft a response."""


@dataclass(frozen=True, slots=True)
class PlannedRequest:
    """A request, and how its client behaves.

    Attributes:
        prompt_ids: The prompt.
        sampling: Its sampling parameters. They include a seed and a token limit, and ask for log probabilities.
        cancel_after_tokens: The client disconnects after this many tokens; None if it does not.
        cancel_after_s: The client disconnects after this many seconds; None if it does not.
        pause_s: How long the client stops reading after the first token.
    """

    prompt_ids: tuple[int, ...]
    sampling: SamplingParams
    cancel_after_tokens: int | None = None
    cancel_after_s: float | None = None
    pause_s: float = 0.0


@dataclass(slots=True)
class Response:
    """What a client has received.

    Attributes:
        token_ids: The generated tokens.
        logprobs: The log probability of each.
        text: Their text.
        finish_reason: ``stop`` or ``length``; None if the response was cancelled or has failed.
    """

    token_ids: list[int] = field(default_factory=list)
    logprobs: list[float | None] = field(default_factory=list)
    text: str = ""
    finish_reason: str | None = None

    def difference(self, right: Response) -> str:
        """Describe the first difference from a plain node's response, or return an empty string.

        An unfinished response must be a beginning of the right one.
        """
        ours = list(zip(self.token_ids, self.logprobs, strict=True))
        theirs = list(zip(right.token_ids, right.logprobs, strict=True))
        for at, (own, other) in enumerate(zip(ours, theirs, strict=False)):
            if own != other:
                return f"token {at} and its log probability are {own} instead of {other}"
        if len(ours) > len(theirs) or (self.finish_reason is not None and len(ours) < len(theirs)):
            return f"it has {len(ours)} tokens instead of {len(theirs)}"
        if self.finish_reason is not None and (self.finish_reason, self.text) != (right.finish_reason, right.text):
            return f"it ends with {self.finish_reason} {self.text!r} instead of {right.finish_reason} {right.text!r}"
        return ""


class Workload:
    """Draws requests. Later ones share prefixes with earlier ones, and continue their responses."""

    def __init__(self, rng: Random, encode: Callable[[str], Sequence[int]], output_tokens: int) -> None:
        """Create a workload.

        Args:
            rng: Decides everything.
            encode: The model's tokenizer, without special tokens.
            output_tokens: The typical length of a response. Some are four times as long, or fill a small cache.
        """
        self._rng = rng
        self._encode = encode
        self._output_tokens = output_tokens
        self._vocabulary = sorted({token for code in range(32, 127) for token in encode(chr(code))})
        self._edges = (BLOCK_TOKENS, 2 * BLOCK_TOKENS, 4 * BLOCK_TOKENS, SNAPSHOT_TOKENS, 2 * SNAPSHOT_TOKENS)
        self._long_tokens = LONG_BLOCKS * BLOCK_TOKENS
        self._stems = [self._random_tokens(2 * self._long_tokens) for _ in range(2)]
        self._conversations: list[tuple[int, ...]] = []

    def draw(self, room_tokens: int, *, is_long: bool = False) -> PlannedRequest:
        """Draw a request whose prompt and response together have at most ``room_tokens``, which is at least 32.

        With ``is_long``, the prompt is padded to nearly that length.
        """
        rng = self._rng
        max_tokens = min(rng.randint(1, self._output_tokens) * rng.choice((1, 1, 2, 4)), room_tokens // 2)
        outgrows = room_tokens <= _SMALL_ROOM_TOKENS and rng.random() < 0.6
        if outgrows:  # Several such requests are admitted together, and then run out of blocks.
            max_tokens = room_tokens - rng.randint(1, BLOCK_TOKENS - 1)
        options = self._sampling_options()
        prompt = self._prompt(room_tokens - max_tokens)
        if is_long:
            prompt += self._random_tokens(max(0, room_tokens - max_tokens - len(prompt) - rng.randrange(BLOCK_TOKENS)))
        if rng.random() < 0.15:
            schema, example = rng.choice(_SCHEMAS)
            options["json_schema"] = json.dumps(schema)
            prompt = (*prompt, *self._encode(2 * example))[-(room_tokens - max_tokens) :]
        elif rng.random() < (0.7 if outgrows else 0.3):  # A response that repeats itself makes prompt lookup draft.
            options["logit_bias"] = ((rng.choice(prompt), rng.choice((4.0, 100.0))),)
        return PlannedRequest(
            prompt_ids=prompt,
            sampling=SamplingParams(max_tokens=max_tokens, seed=rng.getrandbits(31), logprobs=0, **options),
            cancel_after_tokens=rng.randint(1, max_tokens) if rng.random() < 0.1 else None,
            cancel_after_s=10 ** rng.uniform(-3, 0.5) if rng.random() < 0.1 else None,
            pause_s=10 ** rng.uniform(-1, 0.7) if rng.random() < 0.1 else 0.0,
        )

    def follow_up(self, request: PlannedRequest, response: Response, room_tokens: int) -> PlannedRequest:
        """Draw a conversation's next request. It continues the response, repeats the prompt, or edits a part of it."""
        rng = self._rng
        drawn = self.draw(room_tokens)
        history = (*request.prompt_ids, *response.token_ids)
        kept = rng.choice((len(history), len(history), len(request.prompt_ids), rng.randint(1, len(history))))
        prompt = (*history[:kept], *self._random_tokens(rng.choice((0, 1, 8, 40, 100))))
        return replace(drawn, prompt_ids=prompt[: room_tokens - (drawn.sampling.max_tokens or 0)])

    def answered(self, request: PlannedRequest, response: Response) -> None:
        """Let later prompts continue this conversation."""
        self._conversations = [*self._conversations[-7:], (*request.prompt_ids, *response.token_ids)]

    def _random_tokens(self, count: int) -> tuple[int, ...]:
        return tuple(self._rng.choices(self._vocabulary, k=count))

    def _prompt(self, most: int) -> tuple[int, ...]:
        rng = self._rng
        length = min(most, self._length(most))
        kind = rng.choice(("new", "shared", "shared", "repetitive", "continued"))
        if kind == "continued" and self._conversations:
            return (*rng.choice(self._conversations), *self._random_tokens(rng.randint(0, 40)))[:most]
        if kind == "shared":
            stem = rng.choice(self._stems)[: length - rng.choice((0, rng.randrange(length)))]
            return (*stem, *self._random_tokens(length - len(stem)))
        if kind == "repetitive":
            return (self._random_tokens(rng.randint(1, 9)) * length)[:length]
        return self._random_tokens(length)

    def _length(self, most: int) -> int:
        rng = self._rng
        chance = rng.random()
        if chance < 0.3:
            return rng.randint(1, 40)
        if chance < 0.55:
            return rng.choice(self._edges) + rng.randint(-8, 2)
        if chance < 0.8:
            return rng.randint(1, most)
        if chance < 0.9:
            return self._long_tokens + rng.randint(-8, 200)  # From here on, a context gets a standby copy.
        return most

    def _sampling_options(self) -> dict[str, Any]:
        rng = self._rng
        options: dict[str, Any] = {"ignore_eos": rng.random() < 0.7}
        if rng.random() < 0.5:
            options["temperature"] = rng.choice((0.3, 1.0))
            options["top_k"] = rng.choice((0, 20))
            options["top_p"] = rng.choice((1.0, 0.9))
        if rng.random() < 0.2:
            options[rng.choice(("frequency_penalty", "presence_penalty"))] = 0.5
            options["repetition_penalty"] = rng.choice((1.0, 1.2))
        if rng.random() < 0.15:
            options["stop"] = tuple(rng.sample(_STOPS, 2))
        if rng.random() < 0.25:
            options["drafts"] = parse_draft_mode(rng.choice(("off", "lookup", "auto", "3")))
        return options
