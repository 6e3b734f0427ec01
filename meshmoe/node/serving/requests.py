"""Serves this node's own requests: runs them on the engine, and describes how that performs."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from statistics import fmean
from time import perf_counter

import trio

from meshmoe.core.chat_tags import prefix_for_salt
from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.draft_loading import draft_warning
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import (
    FinishEvent,
    GenerationEvent,
    GenerationRequest,
    GenerationStats,
    PromptImage,
    TokenEvent,
)
from meshmoe.mesh.placement.cost.inputs import PROMPT_ROWS
from meshmoe.node.serving.account import MemoryAccount
from meshmoe.node.serving.leases import ResponseLeases, track_engine
from meshmoe.node.serving.vision import VisionService
from meshmoe.routes.stages import RESPONSE_TOKENS
from meshmoe.sharing.remote.client import Client
from meshmoe.status.schema import DraftSourceStatus, ServingStatus

_REQUESTS_RECENT = 64
"""Number of recently finished requests from which rates are computed."""

_CALLS_RECENT_S = 10.0
"""The window over which the status reports the latency of expert calls."""


class Serving:
    """Runs requests on one engine. `meshmoe.node.serving.metering` counts them.

    Attributes:
        recent: The statistics of the requests that have finished last.
    """

    def __init__(self, engine: Engine, vision: VisionService, account: MemoryAccount) -> None:
        """``account`` gets the leases of the engine, the vision encoder and the requests."""
        self._engine = engine
        self.vision = vision
        self.account = account
        self._responses = ResponseLeases(account, engine.model.vocabulary_size)
        track_engine(account, engine)
        vision.use_account(account)
        self.recent: deque[GenerationStats] = deque(maxlen=_REQUESTS_RECENT)
        self.lengths: deque[tuple[int, int]] = deque(maxlen=_REQUESTS_RECENT)
        """The tokens of the recent prompts, without cached prefixes, and of their responses."""

    @asynccontextmanager
    async def generate(self, request: GenerationRequest) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        """Run a generation; see `Engine.generate`."""
        images_s = 0.0

        async def encode(images: Sequence[PromptImage]) -> None:
            nonlocal images_s
            began_s = perf_counter()
            is_of_chat = bool(prefix_for_salt(request.cache_salt))  # a saved image would outlast the chat's deletion
            await self.vision.read(images, is_transient=request.is_transient or is_of_chat)
            images_s += perf_counter() - began_s if images else 0.0

        await encode(await self.vision.unknown(request.images))
        async with self._responses.for_request(request) as note_token, self._engine.generate(request, encode) as events:

            async def watched() -> AsyncIterator[GenerationEvent]:
                async for event in events:
                    if isinstance(event, FinishEvent):
                        event.stats.images_s = images_s
                        self.recent.append(event.stats)
                        uncached_tokens = event.stats.prompt_tokens - event.stats.shared_tokens
                        self.lengths.append((uncached_tokens, event.stats.completion_tokens))
                    elif isinstance(event, TokenEvent):
                        note_token()
                    yield event

            yield watched()

    def status(self, problem: MeshmoeError | None, calls_served: int, client: Client) -> ServingStatus:
        """Return the current rates, without the counts. ``problem`` is why the node cannot serve, if any."""
        recent = list(self.recent)
        calls = sum(s.expert_calls_local + s.expert_calls_remote for s in recent)
        decoded = sum(s.decode_tokens for s in recent)
        drafted = sum(s.drafted_tokens for s in recent)
        passes = sum(s.decode_steps for s in recent)
        decode_s = sum(s.decode_s for s in recent)
        busy_s = decode_s + sum(s.prefill_s for s in recent)
        stats = self._engine.stats()
        relay = self._engine.backend.relay
        times = client.latency.since(trio.current_time() - _CALLS_RECENT_S)
        return ServingStatus(
            ready=problem is None,
            reason=str(problem or ""),
            active=stats.active,
            queued=stats.queued,
            tokens_per_s=sum(s.completion_tokens for s in recent) / busy_s if busy_s > 0 else 0.0,
            decode_tokens_per_s=decoded / decode_s if decode_s > 0 else 0.0,
            hit_ratio=sum(s.expert_calls_local for s in recent) / calls if calls else None,
            rounds_per_token=sum(s.decode_rounds for s in recent) / decoded if decoded else None,
            tokens_per_pass=decoded / passes if passes else None,
            drafted_per_pass=drafted / passes if passes else None,
            acceptance=sum(s.accepted_tokens for s in recent) / drafted if drafted else None,
            draft_sources=self._draft_sources(),
            draft_model=self._engine.model.draft_name,
            draft_warning=draft_warning(self._engine.backend, self._engine.model),
            expert_calls_served=calls_served,
            relay_steps=0 if relay is None else relay.steps,
            calls_recent=times.calls,
            call_p50_ms=round(1000 * times.p50_s, 3),
            call_p99_ms=round(1000 * times.p99_s, 3),
            tokens_per_s_now=round(stats.tokens_per_s, 3),
            busy=round(stats.busy, 3),
        )

    def mean_lengths(self) -> tuple[int, int]:
        """Return the mean lengths of the recent prompts, without cached prefixes, and of the responses; 0 without any.

        A typical request counts too, so that one short request changes no plan. The rounding hides the real lengths.
        """
        if not self.lengths:
            return 0, 0
        prompts = [PROMPT_ROWS * RESPONSE_TOKENS, *(tokens for tokens, _ in self.lengths)]
        responses = [RESPONSE_TOKENS, *(tokens for _, tokens in self.lengths)]
        return _rounded(fmean(prompts)), _rounded(fmean(responses))

    def _draft_sources(self) -> list[DraftSourceStatus]:
        backend = self._engine.backend
        found = list[DraftSourceStatus]()
        for source, present in {
            "lookup": backend.is_batch_invariant,
            "mtp": backend.mtp,
            "model": backend.draft_model,
        }.items():
            proposed = backend.draft_lengths.proposed[source]
            accepted = backend.draft_lengths.accepted[source]
            if present:
                rate = accepted / proposed if proposed else None
                found.append(DraftSourceStatus(source=source, proposed=proposed, accepted=accepted, acceptance=rate))
        return found


def _rounded(tokens: float) -> int:
    """Round a length to a power of the square root of two."""
    return round(math.sqrt(2) ** round(2 * math.log2(max(1.0, tokens))))
