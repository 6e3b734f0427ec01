"""Chooses the prompt chunks of a prefill step.

Prompts are prefilled in the order of their arrival, and what one leaves of a step's token budget goes to the next. A
request with the same prefix as an earlier one waits for that, also in a pipeline, and then finds it cached.

A *short* prompt, which has at most `_SHORT_SHARE` of an older one's uncached tokens, goes first. It also overtakes
a large chunk in progress. So a chat message waits for one layer of that, and not for all of an agent's long prompt.
Once short prompts have taken `LEAD_TOKENS` more than the older ones, the two take turns, so a long prompt always gets
half of the tokens.

Prompts that arrive together are all prefilled before their responses begin, within limits. The responses then share
their decode steps. Otherwise the first would end before the last began, and each would read the weights for itself.
Responses that are *held* in this way still get a token about every `HELD_S_MAX`.

`meshmoe.engine.scheduler.step_plan` decides the size of a step. Its chunks are then fitted to the backend, to the KV
cache and to the prompts' images.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from time import perf_counter

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, GPU_ROWS_MAX, ROWS_MAX
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.sampling.scoring import scored_rows_max
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.step_plan import ROWS_FOLLOWING_MAX, StepPlan

TOGETHER_S = 0.25
"""For so long after its arrival, a response may wait for any prompts. A user does not notice that."""

HELD_S_MAX = 1.0
"""Held responses get one decode step after waiting so long. A lower value takes more time from the prompts, in steps
with few requests."""

_APART_S_MAX = 1.0
"""Requests arrive together if they do so within this time. A node whose cores all compute is slow to parse them."""

_TOGETHER_TOKENS_MAX = 1024
_TOGETHER_PROMPT_MAX = 256
"""A response waits for so many tokens of such prompts, or for any number of prompts that have at most so many each.
With longer prompts, batching gains little beside the prefill."""

_SHORT_SHARE = 0.25
"""A higher value lets more prompts overtake, and computes more of a prefix twice if they share it with the long one."""

_AWAITED_BLOCKS_MIN = 2
"""A prompt waits for an older one that is about to compute so many of its KV blocks. Fewer are not worth a step."""

LEAD_TOKENS = 1024
"""A short prompt of up to this many uncached tokens is prefilled without a chunk of the long one in between."""


class PrefillPlanner:
    """Fills prefill steps. It belongs to the compute thread."""

    def __init__(self, backend: Backend, account: BlockAccount, transfers: KvTransfers) -> None:
        self._backend = backend
        self._account = account
        self._transfers = transfers
        self._lead_tokens = 0

    def holds_decode_back(self, requests: Sequence[Request], remote_prefill_s: float | None) -> bool:
        """Return whether a queue's responses should wait for its prompts. At least one response must be decoding.

        They should if the wait is too short to notice, or if the requests `are_together`.

        Args:
            requests: The queue's requests, oldest first.
            remote_prefill_s: The predicted time of its prompts if it only passes through this node; otherwise None.
        """
        oldest = next(request for request in requests if request.decoding)
        if remote_prefill_s is not None:
            wait_s = remote_prefill_s
        elif oldest.pipelines:
            wait_s = math.inf
        else:
            rows = sum(request.pending for request in requests if not request.decoding)
            wait_s = 0.0 if self._backend.gpu_only and rows <= GPU_ROWS_MAX else math.inf
        return perf_counter() - oldest.arrived_s + wait_s < TOGETHER_S or self.are_together(requests)

    def are_together(self, requests: Sequence[Request]) -> bool:
        """Return whether some requests have arrived together, with similar prompts, and no response streams yet."""
        decoding = [request for request in requests if request.decoding]
        if any(request.is_streaming for request in decoding):
            return False
        if not self._backend.is_batch_invariant or requests[-1].arrived_s - requests[0].arrived_s > _APART_S_MAX:
            return False
        left = [self._tokens_left(request) for request in requests if not request.decoding]
        shortest = min(request.stats.prompt_tokens - request.stats.shared_tokens for request in decoding)
        longest = max(left, default=0)
        is_brief = sum(left) <= _TOGETHER_TOKENS_MAX or longest <= _TOGETHER_PROMPT_MAX
        return is_brief and shortest > _SHORT_SHARE * longest

    def chunks(
        self,
        requests: Sequence[Request],
        routes: Collection[Route],
        plan: StepPlan,
        planned_rows: Callable[[Request], int | None],
    ) -> dict[Request, int]:
        """Return the number of tokens to prefill for each request of the next step.

        Args:
            requests: The requests of the step's queue, oldest first.
            routes: The routes that can take a step now.
            plan: Its limits. A short prompt shares no large step with a much longer chunk, for which it would wait.
            planned_rows: Returns the size that is planned for a step that begins with a running request, if any.
        """
        prompts = [request for request in requests if not request.decoding and request.has_event_capacity]
        short = self._short_ones(prompts)
        first = short if self._lead_tokens < LEAD_TOKENS else []
        chunks = dict[Request, int]()
        left = plan.rows
        is_full = False
        for request in first if plan.overtakes else (*first, *(one for one in prompts if one not in first)):
            taken = sum(chunks.values())
            rows = min(left, request.pending)
            makes_step_large = 0 < taken <= _SHORT_SHARE * rows and taken + rows > plan.small_rows
            follows_short = request not in first and not chunks.keys().isdisjoint(first)
            if left <= 0 or makes_step_large or (follows_short and plan.isolates_short):
                break
            if request.next_pipelines not in routes or (request.busy and (plan.overtakes or not request.follows)):
                continue
            if not request.busy and not request.sequence.reading:
                if self._awaits_prefix(request, prompts):
                    continue
                # A long prompt that started before an older one would only be preempted by it.
                if (is_full and request not in short and not request.running) or not self._transfers.ready(request):
                    continue
                if not self._account.admit(request):
                    is_full = is_full or request not in first
                    continue
            left = self._add(request, chunks, left, planned_rows)
        chunks = {request: count for request, count in chunks.items() if request.running}  # Some may be preempted.
        if chunks and (following := next((one for one in prompts if not one.running and not one.busy), None)):
            self._transfers.ready(following)  # Busy peers are slow to say what they have of its prefix.
        lead_tokens = sum(count if request in short else -count for request, count in chunks.items())
        self._lead_tokens = max(0, self._lead_tokens + lead_tokens) if len(prompts) > 1 else 0
        return chunks

    def _short_ones(self, prompts: Sequence[Request]) -> list[Request]:
        """Return the prompts that are much shorter than an older one, the shortest first."""
        if len(prompts) < 2:
            return []
        short = dict[Request, int]()
        longest = 0
        for request in prompts:
            tokens = self._tokens_left(request)
            if 0 < tokens <= _SHORT_SHARE * longest:
                short[request] = tokens
            longest = max(longest, tokens)
        return sorted(short, key=short.__getitem__)

    def _awaits_prefix(self, request: Request, prompts: Sequence[Request]) -> bool:
        """Return whether a request should let an older one of these prompts compute their common prefix first."""
        if request.unscored_rows:  # It could not use that prefix.
            return False
        digests = request.digests()
        for older in prompts[: prompts.index(request)]:
            if older.next_pipelines != request.route.wanted.pipelines or older.transfer.repair is not None:
                continue
            left = older.unprefilled if older.running else self._transfers.uncached_tokens(older)
            computed = len(older.emitter.ids) - left
            last = computed // BLOCK_TOKENS + _AWAITED_BLOCKS_MIN - 1
            is_common = last < len(digests) and digests[last] in older.digests()[last : last + 1]
            # A short prompt computes the prefix sooner than the other's large chunk would end.
            if is_common and len(request.emitter.ids) - computed > _SHORT_SHARE * left:
                return True
        return False

    def _tokens_left(self, request: Request) -> int:
        if request.running:
            return request.unprefilled
        return min(request.unprefilled, self._transfers.uncached_tokens(request))  # A peer may have the prefix.

    def _add(
        self, request: Request, chunks: dict[Request, int], left: int, planned_rows: Callable[[Request], int | None]
    ) -> int:
        """Add a running request's next chunk if it can share the step and gets its blocks. Returns the budget left."""
        if request.nodes != next(iter(chunks), request).nodes:
            return left
        planned = None if chunks else planned_rows(request)
        is_shared = bool(request.pipelines or request.followers)
        available = planned or (min(left, ROWS_MAX) if is_shared else left)  # Every peer accepts so many.
        whole_rows = planned or min(available, ROWS_FOLLOWING_MAX)
        is_alone = bool(request.pipelines) and (request.busy or request.pending > whole_rows)
        rows = min(whole_rows if is_alone else available, request.pending)
        if request.unscored_rows:
            taken = sum(count for one, count in chunks.items() if one.unscored_rows)
            rows_max = scored_rows_max(self._backend.sizes.vocabulary) - taken
            if rows_max <= 0:
                return left
            if rows > rows_max:
                rows = rows_max
                is_alone = bool(request.pipelines)
        # Pipelined chunks hold one sequence each, so a failure affects only that request.
        shares = not is_alone and request.sequence.reading >= request.isolated_until
        if chunks and not shares:
            return left
        offloads = self._backend.offloads
        count = request.chunk or _around_images(request, self._account.chunk_rows(request, rows, offloads=offloads))
        if not self._account.grant(request, count):
            return left
        chunks[request] = count
        return available - count if self._backend.is_batch_invariant and shares else 0


def _around_images(request: Request, rows: int) -> int:
    """Adjust a chunk size so that the chunk does not split an image with bidirectional attention.

    Only a lone CPU computes such attention, so a chunk beyond `ROWS_MAX` leaves the image to a chunk of its own.
    """
    begin = request.sequence.reading
    for places in request.whole_images:
        if begin + rows in places[1:] or (rows > ROWS_MAX and begin <= places.start < begin + rows):
            return places.start - begin if begin < places.start else places.stop - begin
    return rows
