"""Turns a request's sampled tokens into events, and carries those to its client."""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress
from time import perf_counter

import trio

from meshmoe.engine.generation import (
    FinishEvent,
    GenerationEvent,
    GenerationRequest,
    GenerationStats,
    ScoredToken,
    TokenEvent,
    TokenLogprob,
)
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.sampling.detokenizer import StoppingText, token_text
from meshmoe.engine.sampling.grammar import Constraint
from meshmoe.engine.sampling.sampler import Choice, Sampler
from meshmoe.engine.sampling.scoring import PromptScores

EVENTS_A_TOKEN_MAX = 2
"""Maximum number of events that `TokenEmitter.take` returns for one token."""

_NEARLY_FULL = 4


class TokenEmitter:
    """Turns one request's sampled tokens into text and events, and checks the stop conditions.

    Attributes:
        ids: The prompt and the generated tokens. For image rows, see `ids_with_image_digests`.
        sampler: The request's sampler.
        room: The number of tokens that may still be generated.
        ends: The token ids that end generation.
        finished: Whether generation has ended.
        scores: Collects the prompt's log probabilities, if the request asks for them.
    """

    def __init__(
        self,
        model: LoadedModel,
        asked: GenerationRequest,
        tokens_max: int,
        constraint: Constraint | None,
        stats: GenerationStats,
        admitted_at: float,
        clock: Callable[[], float] = perf_counter,
    ) -> None:
        self.ids = ids_with_image_digests(asked)
        self.sampler = Sampler(asked.sampling, asked.prompt_ids, constraint, *model.never)
        self.room = tokens_max
        own_ends = frozenset() if asked.sampling.ignore_eos else model.eos_ids
        self.ends = own_ends.union(asked.sampling.stop_token_ids)
        self.finished = False
        self.scores: PromptScores | None = None
        if asked.scores_prompt:
            self.scores = PromptScores(model.tokenizer, asked.prompt_ids, asked.sampling.logprobs or 0)
        self._tokenizer = model.tokenizer
        self._stats = stats
        self._admitted_at = admitted_at
        self._clock = clock
        self._text = StoppingText(model.tokenizer, asked.sampling, asked.prompt_ids)
        stats.prompt_tokens = len(asked.prompt_ids)

    def take(self, choice: Choice, *, last: bool = True) -> list[GenerationEvent]:
        """Emit a sampled token. Returns its `TokenEvent`, followed by a `FinishEvent` if generation ends here.

        An EOS token has no `TokenEvent`, and does not count as generated.

        ``last`` is whether it is the sampler's most recent token.
        """
        stats = self._stats
        self._note_time()
        if choice.token_id in self.ends:
            return [self._finish("stop", None if self.scores is None else self.scores.scored(choice))]
        prompt_scores = self._unsent_scores()
        stats.completion_tokens += 1
        self.room -= 1
        self.ids.append(choice.token_id)
        piece, stopped = self._text.push(choice.token_id)
        top = tuple([TokenLogprob(token, token_text(self._tokenizer, token), lp) for token, lp in choice.top])
        event = TokenEvent(
            token_id=choice.token_id, text=piece, logprob=choice.logprob, top_logprobs=top, prompt_scores=prompt_scores
        )
        if stopped or (last and self.sampler.complete):
            return [event, self._finish("stop")]
        return [event] if self.room else [event, self._finish("length")]

    def finish_without_tokens(self) -> FinishEvent:
        """End a request that has only asked for the scores of its prompt."""
        self._note_time()
        return self._finish("length")

    def _note_time(self) -> None:
        stats = self._stats
        elapsed_s = self._clock() - self._admitted_at
        if len(self.ids) == stats.prompt_tokens:
            stats.prefill_s = elapsed_s
        stats.decode_s = elapsed_s - stats.prefill_s

    def _unsent_scores(self) -> tuple[ScoredToken, ...]:
        return () if self.scores is None or self._stats.completion_tokens else tuple(self.scores.tokens)

    def _finish(self, reason: str, end_token: ScoredToken | None = None) -> FinishEvent:
        self.finished = True
        rest, stopped = self._text.finish()
        reason = "stop" if stopped else reason
        return FinishEvent(
            reason=reason,
            stats=self._stats,
            text=rest,
            stop=self._text.stop,
            prompt_scores=self._unsent_scores(),
            end_token=end_token,
        )


class EventQueue:
    """Carries a request's events from the compute thread to the trio task that consumes them.

    A consumer that falls behind by ``events_max`` events pauses only its own request.
    """

    def __init__(self, events_max: int, on_taken: Callable[[], None] | None = None) -> None:
        """``on_taken`` is called when the consumer has taken an event from a queue that was nearly full."""
        self._events_max = events_max
        self._on_taken = on_taken
        self._send, self._receive = trio.open_memory_channel[GenerationEvent](events_max)
        self._announced = 0
        """Written by the compute thread only."""
        self._taken = 0
        """Written by the trio thread only. A stale value only makes the compute thread wait longer."""
        self._failure: Exception | None = None

    @property
    def room(self) -> int:
        """The number of events that can be added without blocking."""
        return self._events_max - (self._announced - self._taken)

    def announce(self, events: int) -> None:
        """Reserve space for later calls to `put`, at most `room`. Call this on the compute thread."""
        self._announced += events

    def put(self, event: GenerationEvent) -> None:
        """Deliver an event that was announced. Call this on the trio thread."""
        # If the consumer has gone, the event is not needed.
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            self._send.send_nowait(event)

    def end(self, failure: Exception | None = None) -> None:
        """Close the queue, on the trio thread. The consumer receives the queued events, then ``failure`` is raised."""
        self._failure = failure
        self._send.close()

    def __aiter__(self) -> EventQueue:
        return self

    async def __anext__(self) -> GenerationEvent:
        try:
            try:
                event = self._receive.receive_nowait()  # Queued events are taken without yielding to trio.
            except trio.WouldBlock:
                event = await self._receive.receive()
        except trio.EndOfChannel:
            failure = self._failure
            self._failure = None
            if failure is None:
                raise StopAsyncIteration from None
            try:
                raise failure from None
            finally:
                del failure
        was_full = self.room < _NEARLY_FULL
        self._taken += 1
        if was_full and self._on_taken is not None:
            self._on_taken()
        return event


def ids_with_image_digests(asked: GenerationRequest) -> list[int]:
    """Return a prompt's token ids, with each image row replaced by a negative number taken from the image's digest.

    Two prompts then have a common prefix only if they contain the same images, encoded to the same bits.
    """
    ids = list(asked.prompt_ids)
    for one in asked.images:
        names = [-2 - (number >> 2) for number in struct.unpack("<4Q", one.look.rows_digest or one.look.digest)]
        for at, place in enumerate(one.places):
            ids[place] = names[at % len(names)]
    return ids
