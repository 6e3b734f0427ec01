"""The state of a running request: the rows of its next step, the tokens that it has generated, and its events."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from itertools import chain, repeat
from time import perf_counter

import numpy as np
import trio
from torch import Tensor

from meshmoe.core.chat_tags import prefix_for_salt
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.generation import (
    GenerationEvent,
    GenerationRequest,
    GenerationStats,
    PromptImage,
    PromptProgressEvent,
)
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, ROWS_MAX, Row
from meshmoe.engine.kvcache.layout import ALL_LAYERS, TRANSIENT_MARK, Prefix
from meshmoe.engine.kvcache.remote import RoutedPrefix, layers_by_node
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import Pipeline
from meshmoe.engine.routing.choice import Choice as RouteChoice
from meshmoe.engine.routing.choice import Stages
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.sampling.grammar import Constraint
from meshmoe.engine.sampling.sampler import Choice, Prediction
from meshmoe.engine.scheduler.drafter import Drafter
from meshmoe.engine.scheduler.emitter import EVENTS_A_TOKEN_MAX, EventQueue, TokenEmitter
from meshmoe.engine.scheduler.transfer_state import Phase, TransferState
from meshmoe.engine.speculative import DraftLengths


class ImagesNeededError(Exception):
    """A request cannot go on until some ``images`` are encoded, because the KV cache lacks them after all."""

    def __init__(self, images: Sequence[PromptImage]) -> None:
        super().__init__("an image of the prompt has not been encoded")
        self.images = images


class Request:
    """A running request. It belongs to the compute thread, except for ``cancelled``, ``done`` and ``failure``.

    Attributes:
        events: The queue of events for the client.
        emitter: Emits the generated tokens. ``emitter.ids`` is the prompt followed by the output so far.
        stats: Timings and counters.
        sender: Who has sent it.
        is_urgent: Whether it is its sender's only request, and has overtaken another's batch; see `position_among`.
        arrived_s: The ``perf_counter()`` time of admission.
        sequence: The request's KV cache.
        route: Its current route and its target. Only `RouteQueues` assigns it, and any thread may read it.
        pipelines: The layer ranges that peers compute: those of its current route, or in a repair a part of them.
        bypasses_group: Whether this node computes its layers without its group, until it starts again.
        followers: The followers of the groups on its route, as long as all of them have its KV cache.
        transfer: Where it stands with fetching, repairing and moving its KV cache.
        computed: The most tokens that its KV cache has held.
        resumed_tokens: The length of the cached prefix from which it last started.
        running: Whether it has been admitted to the KV cache; see `meshmoe.engine.scheduler.block_account`.
        steps_in_flight: The number of its steps that have begun and not ended. While there are any, nothing else may
            touch the sequence, except that the next prompt chunk may follow one that waits for peers.
        step_error: The first error of those steps. It is handled once all of them have ended.
        step_number: The serial number of its latest step.
        is_streaming: Whether its response has had a decode step without being held for other prompts.
        cancelled: Whether the client has cancelled it.
        done: Set when the request has ended, for whatever reason.
        failure: The error that stopped it.
        pipeline_failures: The number of pipeline failures since its last token.
        isolated_until: Its prompt chunks share no step up to this token, because a shared step has failed there.
        whole_images: The ranges of image rows with bidirectional attention. Each must be prefilled in a single step.
        drafter: Proposes its draft tokens.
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
        """Set up a validated request. ``tokens_max`` must fit the context with the prompt."""
        self.stats = stats or GenerationStats()
        self.events = events
        self.emitter = TokenEmitter(model, asked, tokens_max, constraint, self.stats, clock(), clock)
        self.arrived_s = perf_counter()
        self.running = False
        self.steps_in_flight = 0
        self.step_error: Exception | None = None
        self.step_number = 0
        self._begun_step_number = 0
        """That of the latest step that has taken its rows of the prompt."""
        self.is_streaming = False
        self.cancelled = False
        self.done = trio.Event()
        self.failure: Exception | None = None
        self.route = RouteChoice()
        self.pipelines: tuple[Pipeline, ...] = ()
        self.bypasses_group = False
        self.followers: tuple[LayerRange, ...] = ()
        self.transfer = TransferState()
        self.computed = 0
        self.resumed_tokens = 0
        self.pipeline_failures = 0
        self.isolated_until = 0
        self.sequence = backend.sequence()
        self._backend = backend
        self._asked = asked
        self.sender = asked.sender
        self.is_urgent = False
        self._switch = model.cache.switch_tokens
        self._mode = (asked.sampling.drafts if backend.is_batch_invariant else None) or backend.drafts
        self._open_inputs()
        self.whole_images = [range(one.places[0], one.places[-1] + 1) for one in asked.images if one.whole]
        self._digests: list[bytes] = []
        self._alone = False
        """Whether to bypass the prefix cache, because a peer keeps evicting its part of the prefix."""
        self._layers = ALL_LAYERS
        self._sent = False
        """Whether the current sequence has been in a step."""
        self._followed: set[LayerRange] = set()
        """All followers that may know the current sequence."""

    def _open_inputs(self) -> None:
        self.drafter = Drafter(self._backend, self._mode, self.emitter.sampler, has_images=bool(self._asked.images))
        self._drafts: list[int] = []
        """The draft tokens that its decode step verifies."""
        self._image_rows = {
            place: row
            for one in self._asked.images
            if one.look.rows is not None
            for place, row in zip(one.places, one.look.rows, strict=True)
        }
        """Image embeddings, by their index in the prompt."""
        width = max((row.shape[0] for row in self._image_rows.values()), default=0)
        self._image_layers = max(0, width // self._backend.sizes.hidden - 1)

    def reopen(self) -> None:
        """Prepare it to be served again after an `ImagesNeededError`. Call it on the trio thread."""
        self.done = trio.Event()
        self.transfer = TransferState()
        self.route = RouteChoice()
        self._open_inputs()

    # -- scheduling --------------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether a step with this request is in flight."""
        return self.steps_in_flight > 0

    @property
    def pending(self) -> int:
        """The number of tokens still to be scheduled before the next one can be sampled."""
        repair = self.transfer.repair
        return (len(self.emitter.ids) if repair is None else repair.tokens.stop) - self.sequence.reading

    @property
    def unprefilled(self) -> int:
        """The number of tokens that are not in its KV cache yet. Until it runs, this is an estimate."""
        return len(self.emitter.ids) - (self.sequence.length if self.running else self.route.cached_tokens)

    @property
    def nodes(self) -> object:
        """Is equal for requests that the same nodes compute, which can therefore share a step."""
        return self.pipelines, self.followers, self.layers, self.bypasses_group

    @property
    def next_pipelines(self) -> tuple[Pipeline, ...]:
        """The pipelines of its next step."""
        return self.pipelines if self.running else self.route.wanted.pipelines

    @property
    def peer_layers(self) -> dict[NodeId, int]:
        """The mask of the layers whose KV cache each peer has for it."""
        return layers_by_node(chain(*self.pipelines, self.followers))

    @property
    def layers(self) -> range | None:
        """The layers that its steps compute, or None for all."""
        return None if self.transfer.repair is None else self.transfer.repair.layers

    @property
    def decoding(self) -> bool:
        """Whether prefill is complete, so that only the last generated token is missing from the KV cache."""
        return len(self.emitter.ids) == self.sequence.length + 1 and self.stats.completion_tokens > 0

    @property
    def follows(self) -> bool:
        """Whether another prompt chunk may be scheduled behind the ones in flight.

        A chunk that waits for its turn on the compute thread, or to be retried, is not under way. It still counts as
        `pending`, so its tokens would be scheduled twice.
        """
        is_under_way = self.sequence.last is not None and self._begun_step_number == self.step_number
        may_go_on = not self.is_interrupted and self.transfer.phase is not Phase.MOVING
        return bool(self.pipelines) and is_under_way and self.pending > 0 and may_go_on

    @property
    def is_interrupted(self) -> bool:
        """Whether it has no use for further steps, because it is cancelled, or it or one of its steps has failed."""
        return self.cancelled or self.failure is not None or self.step_error is not None

    @property
    def has_event_capacity(self) -> bool:
        """Whether the event queue has space for another token's events, and for the progress of chunks in flight."""
        return self.events.room >= EVENTS_A_TOKEN_MAX + self.steps_in_flight

    @property
    def multi_step_max(self) -> int:
        """The longest multi-step possible for this request. It is 1 if the user asked for drafts at every token."""
        if self._mode.kind in ("fixed", "lookup"):
            return 1
        most = min(self.emitter.room, self.events.room + 1 - EVENTS_A_TOKEN_MAX)
        if self._switch is not None and not self.sequence.long:
            most = min(most, self._switch + 1 - len(self.emitter.ids))
        return most

    @property
    def chunk(self) -> int | None:
        """The chunk size that the backend requires, or None for any size. See `Backend.chunk`."""
        return self._backend.chunk(self.sequence.reading, len(self._asked.prompt_ids), len(self.emitter.ids))

    @property
    def unscored_rows(self) -> range:
        """The positions in its prompt whose logits it still needs; see `meshmoe.engine.sampling.scoring`."""
        scores = self.emitter.scores
        return range(0) if scores is None else scores.pending_rows

    @property
    def has_images(self) -> bool:
        """Whether its prompt has image rows, or the rotary positions that go with them."""
        return bool(self._asked.images) or self._asked.positions is not None

    @property
    def needs(self) -> Needs:
        """What it requires of a route. Safe on any thread."""
        backend = self._backend
        repair = self.transfer.repair
        tokens = len(self.emitter.ids)
        return Needs(
            backend,
            tokens,
            self.emitter.room,
            ALL_LAYERS if repair is None else repair.mask,
            whole_image_rows=max(map(len, self.whole_images), default=0),
            image_layers=self._image_layers,
            is_one_chunk=(backend.chunk(0, len(self._asked.prompt_ids), tokens) or 0) > ROWS_MAX,
        )

    def digests(self) -> list[bytes]:
        """Return the digests of the full blocks of its prompt and its output so far."""
        return block_digests(self.emitter.ids, self._digests, self._asked.cache_salt, self._asked.is_transient)

    def wanted(self, stages: Stages | None = None) -> RoutedPrefix:
        """Return the longest prefix that the request could start from, on some stages or else on its route."""
        pipelines, followers = stages or self.route.wanted.stages
        ids = self.emitter.ids
        # Rows whose logits are needed must be computed, and the last one always is.
        first_with_logits = self.unscored_rows.start if self.unscored_rows else len(ids) - 1
        usable = 0 if self._alone else first_with_logits // BLOCK_TOKENS
        digests = self.digests()[:usable]
        prefix = Prefix(self._switch is not None and len(ids) > self._switch, digests)
        if (repair := self.transfer.repair) is None:
            return RoutedPrefix(prefix, pipelines, followers=followers)
        wanted = RoutedPrefix(prefix, repair.within(pipelines), repair.mask, followers=())
        return wanted.first(repair.tokens.stop // BLOCK_TOKENS)

    def start(self) -> None:
        """Start or restart prefill, reusing any cached prefix."""
        self._end_sequence()
        self.running = True
        context = self.transfer.fetched or self.wanted()
        prefix = context.prefix
        self.pipelines = context.pipelines
        self._layers = context.layers
        self.followers = context.followers
        self.bypasses_group = False
        if self.route.wanted.bypasses_group:
            self.leave_group()
        self.sequence = self._backend.sequence(prefix.long, self.pipelines, self._layers)
        if self._asked.positions is not None:
            self.sequence.set_positions(0, self._asked.positions)
        self.sequence.digests = self._digests
        shared = self.sequence.share(prefix.digests)
        self.resumed_tokens = shared
        if not self.computed:
            self.stats.shared_tokens = shared
        repair = self.transfer.repair
        if repair is not None and shared not in repair.tokens:  # The cache has changed since it was planned.
            self.transfer.cancel_repair()
            self.start()

    def leave_group(self) -> None:
        """Continue without this node's group. Its leader has the whole KV cache, so nothing has to move."""
        self.bypasses_group = True
        self._followed.update(self.followers)
        of_peers = self._backend.peer_followers(self.pipelines)
        self.followers = tuple(one for one in self.followers if one in of_peers)

    def restart(self, *, alone: bool = False) -> None:
        """Release the KV cache so that prefill starts again. With ``alone``, it bypasses the prefix cache."""
        self._alone = self._alone or alone
        self._end_sequence()
        self.transfer.restart()

    def close(self) -> None:
        """Release the KV blocks. The full ones stay in the prefix cache."""
        if not self.cancelled and self.failure is None:
            self.sequence.archive()
        self.drafter.close()
        self._end_sequence()

    def _end_sequence(self) -> None:
        peers = self._backend.remote_releases
        if self._sent and peers is not None:
            peers.release(self.sequence.name, (*self.pipelines, tuple(self._followed)))
        self.running = False
        self._sent = False
        self._followed = set()
        self.sequence.close()

    def _publish(self) -> None:
        """Add the newly filled blocks to the prefix cache, where a restart or another node finds them."""
        sequence = self.sequence
        context = self.transfer.published
        self.computed = max(self.computed, sequence.length)
        self.digests()
        sequence.publish_new()
        if self.bypasses_group:
            followers = self._backend.peer_followers(self.pipelines)
        else:
            followers = self._backend.followers(self.pipelines, sequence)
        self._followed.update(self.followers, followers)
        if followers != self.followers:
            self.followers = ()
        if context is None or (len(context.prefix.digests), context.followers) != (sequence.published, self.followers):
            prefix = Prefix(sequence.long, self._digests[: sequence.published])
            context = RoutedPrefix(prefix, self.pipelines, self._layers, followers=self.followers)
        self.transfer.publish(context)

    # -- the input of a step -----------------------------------------------------------------------------------------

    def prefill_rows(self, count: int) -> list[Row]:
        """Return the rows for the next ``count`` prompt tokens. Those that ask for logits are the last ones.

        Raises:
            ImagesNeededError: The rest of the prompt has images without rows.
        """
        ids = self.emitter.ids
        begin = self.sequence.reading
        ahead_images = (one for one in self._asked.images if one.places[-1] >= begin)
        if missing := [one for one in ahead_images if one.places[-1] not in self._image_rows]:
            raise ImagesNeededError(missing)
        self._sent = True
        self._begun_step_number = self.step_number
        self.stats.recomputed_tokens += max(0, min(count, self.computed - begin))
        end = begin + count
        alike = map(repeat, (self.stats, False, False, None, 0))
        # Avoids a Python call per row, because the GPU waits while thousands of them are built.
        rows = list(map(tuple.__new__, repeat(Row), zip(repeat(self.sequence), ids[begin:end], *alike)))
        if self._asked.images:
            for at in range(begin, end):
                if ids[at] < 0 or self.whole_images:
                    ahead = next((places.stop - 1 - at for places in self.whole_images if at in places), 0)
                    rows[at - begin] = rows[at - begin]._replace(
                        token=max(ids[at], -1), embedding=self._image_rows.get(at), ahead=ahead
                    )
        if (repair := self.transfer.repair) is not None and repair.inputs is not None:
            inputs = repair.inputs[begin - repair.tokens.start :][:count]
            rows = [row._replace(token=0, embedding=hidden) for row, hidden in zip(rows, inputs, strict=True)]
        unscored = self.unscored_rows
        for at in range(max(begin, unscored.start), min(end, unscored.stop)):
            rows[at - begin] = rows[at - begin]._replace(logits=True)
        if end == len(ids):
            rows[-1] = rows[-1]._replace(logits=True)
        return rows

    def decode_rows(self, lengths: DraftLengths, beside: int, most: int) -> list[Row]:
        """Return the rows for the last token and the draft tokens that follow it."""
        self._sent = True  # After a restart, all earlier tokens may have been cached.
        ids = self.emitter.ids
        if self._mode.length:
            self._drafts = self.drafter.draft(ids, lengths, beside, min(most, self._draft_room()))
        return [Row(self.sequence, token, self.stats) for token in (ids[-1], *self._drafts)]

    def sampling(self, rows: Sequence[Row]) -> bytes | None:
        """Return how to sample those of its step's ``rows`` that ask for logits, or None if it needs the logits."""
        sampler = self.emitter.sampler
        if not rows[-1].logits:
            return b""
        if sampler.needs_logits or self.unscored_rows:
            return None
        drafts = self._drafts if rows[-1].decode else []
        return b"".join([sampler.describe(drafts[:count]) for count in range(len(drafts) + 1)])

    def _draft_room(self) -> int:
        """Return how many unverified tokens may follow the last one."""
        room = min(self.emitter.room, self.events.room // EVENTS_A_TOKEN_MAX) - 1
        if self._switch is not None and not self.sequence.long:
            room = min(room, self._switch - len(self.emitter.ids))  # Past the switch, other RoPE frequencies apply.
        return room

    # -- the output of a step ----------------------------------------------------------------------------------------

    def prefilled(self, predictions: Sequence[Prediction], hidden: Tensor | None) -> list[GenerationEvent]:
        """Handle the output of a prefill chunk, and return the events for the client.

        Args:
            predictions: One for each row that is scored or ends the prompt.
            hidden: ``[n, H]``, the final hidden states of the last n tokens, or None.
        """
        self._publish()
        if self.transfer.repair is not None:
            if self.sequence.length == self.transfer.repair.tokens.stop:
                self.transfer.repair = None
                self.restart()
            return []
        if hidden is not None:
            self._note_hidden(hidden)
        logits = [one for one in predictions if isinstance(one, Tensor)]
        if logits and self.emitter.scores is not None:
            self.emitter.scores.add(self.sequence.length - len(logits), logits)
        if predictions and self.sequence.length == len(self.emitter.ids):
            self._alone = False
            self.sequence.archive()
            if not self.emitter.room:
                return [self.emitter.finish_without_tokens()]
            return self._write([self.emitter.sampler.choose(predictions[-1])])
        if not self._asked.progress or self.stats.completion_tokens:
            return []
        read = self.sequence.length
        total = len(self.emitter.ids)
        return [PromptProgressEvent(read=read, total=total, shared=self.stats.shared_tokens)]

    def decoded(self, predictions: Sequence[Prediction], hidden: Tensor | None) -> list[GenerationEvent]:
        """Sample from the output of `decode_rows`, roll back rejected drafts, and return the events for the client.

        Args:
            predictions: One for each of the n rows.
            hidden: ``[n, H]``, their final hidden states, or None.
        """
        emitter = self.emitter
        drafts = self._drafts
        events: list[GenerationEvent] = []
        count = 0
        # Each token is emitted before the next is sampled, so a response ends exactly where it would without drafts.
        for count, row in enumerate(predictions, 1):
            choice = emitter.sampler.choose(row)
            events += emitter.take(choice, last=True)
            if emitter.finished or count > len(drafts) or choice.token_id != drafts[count - 1]:
                break
        self.sequence.truncate(self.sequence.length + count - len(predictions))
        stats = self.stats
        if hidden is not None:
            self._note_hidden(hidden[:count])
        stats.decode_steps += 1
        stats.decode_tokens += count
        stats.drafted_tokens += len(drafts)
        stats.accepted_tokens += count - 1
        self.pipeline_failures = 0
        self._continue()
        return events

    def multi_stepped(self, chosen: list[Choice]) -> list[GenerationEvent]:
        """Emit the tokens of a multi-step, each sampled from its own pass. All but the last are in the KV cache."""
        self.stats.decode_steps += len(chosen)
        self.stats.decode_tokens += len(chosen)
        self.pipeline_failures = 0
        return self._write(chosen)

    def _note_hidden(self, hidden: Tensor) -> None:
        """Pass the final hidden states of the newest rows to the multi-token prediction layer."""
        if len(hidden):
            self.drafter.note(self.sequence, self.sequence.length - len(hidden), hidden, self.emitter.ids)

    def _write(self, choices: list[Choice]) -> list[GenerationEvent]:
        """Emit sampled tokens and return their events. All but the last token are already in the KV cache."""
        events: list[GenerationEvent] = []
        for at, choice in enumerate(choices, 1):
            events += self.emitter.take(choice, last=at == len(choices))
            if self.emitter.finished:
                break
        self._continue()
        return events

    def _continue(self) -> None:
        """Publish the KV cache after new tokens, or start again if they have passed the switch of RoPE frequencies."""
        if self._switch is not None and len(self.emitter.ids) > self._switch and not self.sequence.long:
            self.transfer.discard_fetched()
            self.restart()
        else:
            self._publish()


def block_digests(ids: Sequence[int], known: list[bytes], salt: str = "", is_transient: bool = False) -> list[bytes]:
    """Append the missing digests of a sequence's full blocks to ``known``, and return it.

    Each covers `GenerationRequest.cache_salt` and all tokens up to the end of its block, so it identifies a prefix.
    Those of a chat begin with its tag (`meshmoe.core.chat_tags`).
    """
    for at in range(len(known), len(ids) // BLOCK_TOKENS):
        tokens = np.array(ids[at * BLOCK_TOKENS : (at + 1) * BLOCK_TOKENS], np.int64)
        key = hashlib.sha256(salt.encode()).digest() if salt and not known else b""
        chained = (known[-1] if known else b"") + tokens.tobytes()
        prefix = prefix_for_salt(salt)
        known.append(prefix + hashlib.blake2b(chained, digest_size=16, key=key).digest()[len(prefix) :])
        if is_transient and not at:
            known[0] = TRANSIENT_MARK + known[0][len(TRANSIENT_MARK) :]
    return known
