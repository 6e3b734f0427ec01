"""One request under way: what its next step reads, what it writes of the tokens that a step tells, and its events."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import repeat, takewhile
from time import perf_counter

import numpy as np
import trio
from torch import Tensor

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.generation import (
    FinishEvent,
    GenerationEvent,
    GenerationRequest,
    GenerationStats,
    PromptProgressEvent,
    TokenEvent,
    TokenLogprob,
)
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, Row
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import Pipeline
from meshmoe.engine.sampling.detokenizer import StoppingText, token_text
from meshmoe.engine.sampling.grammar import Constraint
from meshmoe.engine.sampling.sampler import Choice, Sampler
from meshmoe.engine.speculative import MTP, MTP_DEPTH_MAX, DraftLengths, PromptLookup
from meshmoe.native.library import ThreadPool

PIPELINE_FAILURES_MAX = 8
"""A sequence that peers have failed more often, with no token between, has no layers computed by them any more."""

EVENTS_A_TOKEN_MAX = 2
"""Events that `TokenEmitter.take` makes of one token at most."""

_NEARLY_FULL = 4


class Request:
    """Belongs to the compute thread, but for `cancelled`, `done` and `failure`.

    Attributes:
        events: What the client gets.
        writer: What has been written; ``writer.ids`` is all that has to be read.
        stats: Counters.
        arrived_s: ``perf_counter()`` when it was admitted.
        sequence: What has been read.
        pipelines: Which layers of the sequence peers compute, from its beginning on.
        steps: Steps under way with its rows. Then nobody else may touch the sequence; but where one waits for peers,
            the next chunk of the prompt may follow.
        turn: The number of the latest of its steps.
        broken: What the first of these failed by; once all have ended, it is dealt with.
        cancelled: Whether nobody wants it any more.
        done: Set when it is through, however it ended.
        failure: What stopped it.
        pipeline_failures: How often peers have not computed their layers of it since its last token.
        drafts: Tokens that its next step checks behind the last one, and how many tokens of context they were found by,
            or `MTP`.
        mtp: What the layer that guesses tokens knows of the sequence; None where it is not asked.
    """

    def __init__(
        self,
        backend: Backend,
        model: LoadedModel,
        asked: GenerationRequest,
        tokens_max: int,
        events: EventQueue,
        constraint: Constraint | None = None,
        stats: GenerationStats | None = None,
        clock: Callable[[], float] = perf_counter,
    ) -> None:
        """Admit a request.

        Args:
            backend: Reads it.
            model: The model.
            asked: What the client wants; valid.
            tokens_max: Tokens to write at most, at least 1; the prompt and these fit into the context.
            events: Takes what comes out.
            constraint: Of the answer's form.
            stats: The counters, if there is something in them already.
            clock: Seconds that it is timed by.
        """
        self.stats = stats or GenerationStats()
        self.events = events
        self.writer = TokenEmitter(model, asked, tokens_max, constraint, self.stats, clock(), clock, backend.threads)
        self.arrived_s = perf_counter()
        self.steps = self.turn = 0
        self.broken: Exception | None = None
        self.cancelled = False
        self.done = trio.Event()
        self.failure: Exception | None = None
        self.pipelines: tuple[Pipeline, ...] = ()
        self.pipeline_failures = 0
        self.drafts: tuple[list[int], int] = [], 0
        self.sequence = backend.sequence()
        self._backend, self._asked = backend, asked
        self._switch = model.cache.switch_tokens
        self._mode = (asked.sampling.drafts if backend.steady else None) or backend.drafts
        by_layer = backend.mtp is not None and self._mode.kind in ("auto", "fixed") and not asked.images
        self.mtp = backend.mtp.sequence() if backend.mtp is not None and by_layer else None
        self._lookup = PromptLookup()
        self._seen = {
            place: row
            for one in asked.images
            if one.look.rows is not None
            for place, row in zip(one.places, one.look.rows, strict=True)
        }
        """Rows of pictures, by their places."""
        self._whole = [range(one.places[0], one.places[-1] + 1) for one in asked.images if one.whole]
        """Places that are read in one step."""
        self._digests: list[bytes] = []
        self._alone = False
        """Whether not to begin with what other sequences have left here: a peer has forgotten that."""

    # -- what the scheduler asks -------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether a step with its rows is under way."""
        return self.steps > 0

    @property
    def pending(self) -> int:
        """Tokens that have to be taken up before the next can be chosen."""
        return len(self.writer.ids) - self.sequence.reading

    @property
    def decoding(self) -> bool:
        """Whether only its last written token has to be read; otherwise it is in prefill."""
        return len(self.writer.ids) == self.sequence.length + 1 and self.stats.completion_tokens > 0

    @property
    def follows(self) -> bool:
        """Whether another chunk of its prompt may be taken up behind those under way."""
        return bool(self.pipelines) and self.pending > 0 and self.broken is None and not self.cancelled

    @property
    def has_event_capacity(self) -> bool:
        """Whether its consumer has taken enough events for another token."""
        return self.events.room >= EVENTS_A_TOKEN_MAX

    @property
    def burst_max(self) -> int:
        """How many tokens may be chosen before any is written. Drafts that were asked for are made for each token."""
        if self._mode.kind in ("fixed", "lookup"):
            return 1
        most = min(self.writer.room, self.events.room + 1 - EVENTS_A_TOKEN_MAX)
        if self._switch is not None and not self.sequence.long:
            most = min(most, self._switch + 1 - len(self.writer.ids))
        return most

    @property
    def chunk(self) -> int | None:
        """See `Backend.chunk`."""
        return self._backend.chunk(self.sequence.reading, len(self._asked.prompt_ids), len(self.writer.ids))

    def uncut(self, count: int) -> int:
        """How many tokens to read instead of the next ``count``, so that no picture is cut that sees itself whole."""
        begin = self.sequence.reading
        for places in self._whole:
            if begin + count in places[1:]:
                return places.start - begin if begin < places.start else places.stop - begin
        return count

    def start(self) -> None:
        """Begin prefill, or begin it again: with what other sequences have left here."""
        self.sequence.close()
        ids = self.writer.ids
        # Where peers forget a sequence again and again, they are asked for single experts.
        failed = self.pipeline_failures > PIPELINE_FAILURES_MAX
        self.pipelines = () if failed else tuple(filter(self._passes, self._backend.pipelines))
        self.sequence = self._backend.sequence(self._switch is not None and len(ids) > self._switch, self.pipelines)
        if self._asked.positions is not None:
            self.sequence.turn(0, self._asked.positions)
        self.sequence.digests = block_digests(ids, self._digests)
        # At least the last token is left, because its logits are wanted.
        shared = 0 if self._alone else self.sequence.share(self._digests[: (len(ids) - 1) // BLOCK_TOKENS])
        if not self.stats.completion_tokens:
            self.stats.shared_tokens = shared

    def _passes(self, pipeline: Pipeline) -> bool:
        """Whether peers can compute it: steps that they take may cut a picture, and whoever begins a layer range in the
        middle does not know what pictures add behind the first layers."""
        wide = max((row.shape[0] for row in self._seen.values()), default=0) // self._backend.sizes.hidden
        return not self._whole and not any(0 < layers.begin < wide - 1 for layers in pipeline)

    def restart(self, *, alone: bool = False) -> None:
        """Forget what has been read; prefill begins again, ``alone`` if not even with what others have left."""
        self._alone = self._alone or alone
        self.sequence.close()

    def close(self) -> None:
        """Give the blocks back; what is in them may serve others."""
        if not self.cancelled and self.failure is None:
            self.sequence.publish(block_digests(self.writer.ids, self._digests))
        if self.mtp is not None:
            self.mtp.close()
        self.sequence.close()

    # -- what a step reads -------------------------------------------------------------------------------------------

    def prefill_rows(self, count: int) -> list[Row]:
        """The next tokens of a prompt."""
        ids, begin = self.writer.ids, self.sequence.reading
        end, alike = begin + count, map(repeat, (self.stats, False, False, None, 0))
        # Without a call of Python for each: a card waits while thousands are made.
        rows = list(map(tuple.__new__, repeat(Row), zip(repeat(self.sequence), ids[begin:end], *alike)))
        for at in range(begin, end) if self._asked.images else ():
            if ids[at] < 0 or self._whole:
                ahead = next((places.stop - 1 - at for places in self._whole if at in places), 0)
                rows[at - begin] = rows[at - begin]._replace(
                    token=max(ids[at], -1), seen=self._seen.get(at), ahead=ahead
                )
        if end == len(ids):
            rows[-1] = rows[-1]._replace(logits=True)
        return rows

    def decode_rows(self, lengths: DraftLengths, beside: int, most: int) -> list[Row]:
        """The last token, and drafts behind it."""
        rows = [Row(self.sequence, self.writer.ids[-1], self.stats)]
        if self._mode.length:
            self.drafts = self._draft(lengths, beside, most)
            rows += [Row(self.sequence, token, self.stats) for token in self.drafts[0]]
        return rows

    def _draft(self, lengths: DraftLengths, beside: int, most: int) -> tuple[list[int], int]:
        writer, mode = self.writer, self._mode
        room = min(writer.room, self.events.room // EVENTS_A_TOKEN_MAX) - 1
        if self._switch is not None and not self.sequence.long:
            room = min(room, self._switch - len(writer.ids))  # beyond, all is read again with other frequencies
        most = min(most, mode.length, room)
        if most <= 0:
            return [], 0
        if mode.kind == "fixed" and self.mtp is not None:
            return self._foretold(lengths, most), MTP
        self._lookup.catch_up(writer.ids)
        found, context = self._lookup.draft(most)
        found = list(takewhile(lambda token: token >= 0, found))  # nobody writes a picture
        if mode.kind != "auto":
            return found, context
        gain, length = lengths.promise(context, beside, most)
        if self.mtp is not None and not beside:
            own_gain, own_length = lengths.promise(MTP, beside, min(most, MTP_DEPTH_MAX))
            if own_gain > gain and (foretold := self._foretold(lengths, own_length)):
                return foretold, MTP
        return found[:length], context

    def _foretold(self, lengths: DraftLengths, count: int) -> list[int]:
        """Tokens that the model's own layer guesses."""
        assert self.mtp is not None
        began = perf_counter()
        found = self.mtp.guess(self.writer.ids, self.writer.sampler.guess, count)
        if found:
            lengths.guessed(len(found), perf_counter() - began)
        return found

    # -- what comes of a step ----------------------------------------------------------------------------------------

    def prefilled(self, logits: Sequence[Tensor], hidden: Tensor | None) -> list[GenerationEvent]:
        """Tokens of a prompt have been read.

        Args:
            logits: ``[vocabulary]`` of the last token if it was the prompt's last; else empty.
            hidden: ``[n, H]``, what the last n were behind the last layer; perhaps none.
        """
        if hidden is not None:
            self._learn(hidden)
        if logits:
            self.sequence.publish(self._digests)
            return self._write([self.writer.sampler.choose(logits[0])])
        if not self._asked.progress or self.stats.completion_tokens:
            return []
        read, total = self.sequence.length, len(self.writer.ids)
        return [PromptProgressEvent(read=read, total=total, shared=self.stats.shared_tokens)]

    def decoded(self, logits: Sequence[Tensor], hidden: Tensor | None, lengths: DraftLengths) -> list[GenerationEvent]:
        """The rows of `decode_rows` have been read; wrong drafts are forgotten.

        Args:
            logits: ``[vocabulary]`` of each of these n rows.
            hidden: ``[n, H]``, what they were behind the last layer; perhaps none.
            lengths: Learns which drafts were right.
        """
        (drafts, context), length, stats = self.drafts, self.sequence.length, self.stats
        chosen: list[Choice] = []
        for at, row in enumerate(logits):
            chosen.append(self.writer.sampler.choose(row))
            token_id = chosen[-1].token_id
            if at == len(drafts) or token_id != drafts[at] or token_id in self.writer.ends:
                break
        self.sequence.truncate(length - len(logits) + len(chosen))
        if hidden is not None:
            self._learn(hidden[: len(chosen)])
        stats.decode_steps += 1
        stats.decode_tokens += len(chosen)
        if drafts:
            right = len(chosen) - 1
            lengths.checked(context, len(drafts), right)
            stats.drafted_tokens += len(drafts)
            stats.accepted_tokens += right
        self.pipeline_failures = 0
        return self._write(chosen)

    def burst(self, chosen: list[Choice]) -> list[GenerationEvent]:
        """Tokens have been chosen, a pass each, and all but the last have been read."""
        self.stats.decode_steps += len(chosen)
        self.stats.decode_tokens += len(chosen)
        self.pipeline_failures = 0
        return self._write(chosen)

    def _learn(self, hidden: Tensor) -> None:
        """Keep what the last rows were behind the last layer, for drafts."""
        if self.mtp is not None and len(hidden):
            self.mtp.note(self.sequence.length - len(hidden), hidden)

    def _write(self, choices: list[Choice]) -> list[GenerationEvent]:
        """Write chosen tokens, all but the last of which have been read; returns what the client hears."""
        events: list[GenerationEvent] = []
        for at, choice in enumerate(choices, 1):
            events += self.writer.take(choice, last=at == len(choices))
            if self.writer.finished:
                break
        if self._switch is not None and len(self.writer.ids) > self._switch and not self.sequence.long:
            self.restart()
        elif len(self.writer.ids) % BLOCK_TOKENS == 0:
            block_digests(self.writer.ids, self._digests)
        return events


class TokenEmitter:
    """Turns the chosen tokens of one request into text and events, and decides when it ends.

    Attributes:
        ids: Prompt and written tokens; for those of pictures see `ids_with_image_digests`.
        sampler: Chooses the tokens.
        room: Tokens that may still be written.
        ends: Tokens that end it.
        finished: Whether it has ended.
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
        threads: ThreadPool | None = None,
    ) -> None:
        self.ids = ids_with_image_digests(asked)
        self.sampler = Sampler(asked.sampling, asked.prompt_ids, constraint, *model.never, threads)
        self.room = tokens_max
        own_ends = frozenset() if asked.sampling.ignore_eos else model.eos_ids
        self.ends = own_ends.union(asked.sampling.stop_token_ids)
        self.finished = False
        self._tokenizer, self._stats, self._admitted_at, self._clock = model.tokenizer, stats, admitted_at, clock
        self._text = StoppingText(model.tokenizer, asked.sampling, asked.prompt_ids)
        stats.prompt_tokens = len(asked.prompt_ids)

    def take(self, choice: Choice, *, last: bool = True) -> list[GenerationEvent]:
        """Write a chosen token; returns its `TokenEvent`, and a `FinishEvent` if the text ends with it.

        The end-of-text token itself has no event and is not counted as written.

        Args:
            choice: The token.
            last: Whether it is the last one that the sampler has chosen.
        """
        stats, elapsed_s = self._stats, self._clock() - self._admitted_at
        if len(self.ids) == stats.prompt_tokens:
            stats.prefill_s = elapsed_s
        stats.decode_s = elapsed_s - stats.prefill_s
        if choice.token_id in self.ends:
            return [self._finish("stop")]
        stats.completion_tokens += 1
        self.room -= 1
        self.ids.append(choice.token_id)
        piece, stopped = self._text.push(choice.token_id)
        top = tuple([TokenLogprob(token, token_text(self._tokenizer, token), lp) for token, lp in choice.top])
        event = TokenEvent(token_id=choice.token_id, text=piece, logprob=choice.logprob, top_logprobs=top)
        if stopped or (last and self.sampler.complete):
            return [event, self._finish("stop")]
        return [event] if self.room else [event, self._finish("length")]

    def _finish(self, reason: str) -> FinishEvent:
        self.finished = True
        rest, stopped = self._text.finish()
        reason = "stop" if stopped else reason
        return FinishEvent(reason=reason, stats=self._stats, text=rest, stop=self._text.stop)


class EventQueue:
    """The way of a request's events from the compute thread to the trio task that consumes them.

    A consumer that falls behind by ``events_max`` events pauses its own request, nothing else.
    """

    def __init__(self, events_max: int, on_taken: Callable[[], None] | None = None) -> None:
        """``on_taken`` is called when the consumer has taken an event from a queue that was nearly full."""
        self._events_max = events_max
        self._on_taken = on_taken
        self._send, self._receive = trio.open_memory_channel[GenerationEvent](events_max)
        self._announced = 0
        """Written by the compute thread only."""
        self._taken = 0
        """Written by the trio thread only; when the compute thread reads it late, it just waits needlessly."""
        self._failure: Exception | None = None

    @property
    def room(self) -> int:
        """Events that can be put without waiting."""
        return self._events_max - (self._announced - self._taken)

    def announce(self, events: int) -> None:
        """Say that events will be `put`; on the compute thread, and only as many as there is room for."""
        self._announced += events

    def put(self, event: GenerationEvent) -> None:
        """Hand over an event that was announced; on the trio thread."""
        # The consumer may have gone, and then nobody misses the event.
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            self._send.send_nowait(event)

    def end(self, failure: Exception | None = None) -> None:
        """No more events come, and the consumer gets ``failure`` after those that did; on the trio thread."""
        self._failure = failure
        self._send.close()

    def __aiter__(self) -> EventQueue:
        return self

    async def __anext__(self) -> GenerationEvent:
        try:
            try:
                event = self._receive.receive_nowait()  # one after the other if several came together
            except trio.WouldBlock:
                event = await self._receive.receive()
        except trio.EndOfChannel:
            failure, self._failure = self._failure, None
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
    """A prompt's token ids, where rows of pictures have negative numbers instead, made of the pictures' digests.

    So texts begin alike only if the same pictures are in them, whoever compares.
    """
    ids = list(asked.prompt_ids)
    for one in asked.images:
        names = [-2 - (number >> 2) for number in struct.unpack("<4Q", one.look.digest)]
        for at, place in enumerate(one.places):
            ids[place] = names[at % len(names)]
    return ids


def block_digests(ids: Sequence[int], known: list[bytes]) -> list[bytes]:
    """Extend the digests of a sequence's full blocks: each is of all tokens up to the block's end.

    Args:
        ids: The sequence.
        known: Of its first blocks; gets the others.
    """
    for at in range(len(known), len(ids) // BLOCK_TOKENS):
        tokens = np.array(ids[at * BLOCK_TOKENS : (at + 1) * BLOCK_TOKENS], np.int64)
        known.append(hashlib.blake2b((known[-1] if known else b"") + tokens.tobytes(), digest_size=16).digest())
    return known
