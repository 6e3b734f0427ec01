"""The leases of a model that generates text, whether it is shared or not. The vision encoder takes its own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.draft_loading import drafter_kv_caches, drafter_weight_bytes
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import GenerationRequest
from meshmoe.node.serving.account import MemoryAccount, Usage

KV_CACHE = "KV cache"
"""The name of the lease for the KV caches that a model and its drafters have in RAM."""

_WORKING_BYTES = 64 << 20
"""Activations and a compute thread."""

_TOKENIZER_BYTES = 400
_GRAMMAR_BYTES = 1400
"""For each token of the vocabulary: the tokenizer, and the tables for schemas and tool calls."""

_LOGPROB_BYTES = 256
"""A response's memory for a token and for each of its alternatives, as objects and as JSON."""

_OPEN_ENDED_TOKENS = 4096
"""A response counts as at most so long before it starts, because most end far below their limit."""


def overhead_bytes(vocabulary_size: int = 0) -> int:
    """Return the size of a model's lease for its tokenizer and its working memory."""
    return _WORKING_BYTES + _TOKENIZER_BYTES * vocabulary_size


def grammar_bytes(vocabulary_size: int) -> int:
    """Return the size of the lease that a model has from its first schema or tool call on."""
    return _GRAMMAR_BYTES * vocabulary_size


def track_engine(account: MemoryAccount, engine: Engine) -> None:
    """Give an account the leases of an engine, apart from the model's weights in RAM."""
    backend = engine.backend
    account.track("working memory", lambda: Usage(overhead_bytes(engine.model.vocabulary_size)))
    account.track("drafters", lambda: Usage(drafter_weight_bytes(backend)))
    account.track(KV_CACHE, lambda: _kv_usage(backend))
    account.track("GPU", lambda: _gpu_usage(backend))


def _kv_usage(backend: Backend) -> Usage:
    pools = drafter_kv_caches(backend)
    if backend.gpu is None:
        pools.append(backend.blocks)
    budget_bytes = sum(pool.budget_bytes + (0 if pool.states is None else pool.states.budget_bytes) for pool in pools)
    free_bytes = min(budget_bytes, sum(pool.free_bytes for pool in pools))
    return Usage(budget_bytes - free_bytes, free_bytes)


def _gpu_usage(backend: Backend) -> Usage:
    gpu = backend.gpu
    if gpu is None or not isinstance(backend, NativeBackend):
        return Usage()
    vram_bytes = backend.residents.weights_vram_bytes + backend.kv_cache_bytes
    unified_bytes = max(0, vram_bytes - (gpu.memory_bytes - gpu.unified_bytes))
    return Usage(unified_bytes, vram_bytes=vram_bytes, unified_bytes=unified_bytes)


class ResponseLeases:
    """Books what the responses of one model take beside their KV cache."""

    def __init__(self, account: MemoryAccount, vocabulary_size: int) -> None:
        self._account = account
        self._vocabulary_size = vocabulary_size
        self._has_grammar = False
        self._booking_grammar = trio.Lock()

    @asynccontextmanager
    async def for_request(self, request: GenerationRequest) -> AsyncIterator[Callable[[], None]]:
        """Book what a request will take, and yield a function to call for each token. Raises `CapacityError`."""
        sampling = request.sampling
        if sampling.json_schema is not None and not self._has_grammar:
            await self._book_grammar()
        scored_bytes = _LOGPROB_BYTES * (1 + (sampling.logprobs or 0))
        token_bytes = _LOGPROB_BYTES if request.is_streamed else scored_bytes
        left_tokens = min(_OPEN_ENDED_TOKENS, sampling.max_tokens or _OPEN_ENDED_TOKENS)
        scored_tokens = len(request.prompt_ids) if request.scores_prompt else 0

        def note_token() -> None:
            nonlocal left_tokens
            left_tokens -= 1
            if left_tokens < 0:
                lease.size_bytes += token_bytes

        async with self._account.lease("responses", scored_tokens * scored_bytes + left_tokens * token_bytes) as lease:
            yield note_token

    async def _book_grammar(self) -> None:
        size_bytes = grammar_bytes(self._vocabulary_size)
        async with self._booking_grammar:
            if not self._has_grammar:
                async with self._account.lease("grammars", size_bytes):
                    self._account.track("grammars", lambda: Usage(size_bytes))
                self._has_grammar = True
