"""Books the memory that a model takes beside its weights and its KV cache, whether it is shared or not.

Whatever is large is asked for before it is taken, so that idle models give way, or the request is refused before it
starts: the tables for grammars, the vision encoder, a decoded image, and log probabilities. The drafters are booked
with the model's weights, before either is loaded.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol

import trio

from meshmoe.core.errors import CapacityError
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.draft_loading import drafter_kv_caches
from meshmoe.engine.generation import GenerationRequest
from meshmoe.transport.base import next_beat

_WORKING_BYTES = 64 << 20
"""Activations, a compute thread, and short responses."""

_TOKENIZER_BYTES = 400
_GRAMMAR_BYTES = 1400
"""For each token of the vocabulary: the tokenizer, and the tables for schemas and tool calls."""

_LOGPROB_BYTES = 256
"""A response's memory for a token and for each of its alternatives, as objects and as JSON."""

_UNBOOKED_BYTES_MAX = 4 << 20
"""Less than this is part of `_WORKING_BYTES`, so that ordinary requests never wait for the table of models."""

_OPEN_ENDED_TOKENS = 4096
"""A response counts as at most so long before it starts, because most end far below their limit."""

_FOLLOW_S = 1.0


def overhead_bytes(vocabulary_size: int = 0) -> int:
    """Return what is booked for a model beside its weights and its KV cache, from its load on."""
    return _WORKING_BYTES + _TOKENIZER_BYTES * vocabulary_size


def grammar_bytes(vocabulary_size: int) -> int:
    """Return what is booked for a model from its first schema or tool call on."""
    return _GRAMMAR_BYTES * vocabulary_size


class KvRam(NamedTuple):
    """The RAM for the KV caches of a model and its drafters: their budget, and the part that holds nothing."""

    budget_bytes: int
    free_bytes: int


def kv_ram(backend: Backend) -> KvRam:
    """Sum up a backend's KV caches that are not on a GPU."""
    pools = drafter_kv_caches(backend)
    if backend.gpu is None:
        pools.append(backend.blocks)
    budget_bytes = sum(pool.budget_bytes + (0 if pool.states is None else pool.states.budget_bytes) for pool in pools)
    return KvRam(budget_bytes, sum(pool.free_bytes for pool in pools))


class Account(Protocol):
    """A model's entry in the node's table of models; see `meshmoe.node.table.driver.Reserve`."""

    @property
    def booked_bytes(self) -> int:
        """The model's booking."""

    async def more(self, more_bytes: int) -> None:
        """Add to it. Raises `CapacityError`."""

    def settle(self, total_bytes: int) -> None:
        """Replace it."""


class Booking:
    """The memory of one loaded model beside its weights and its KV cache. Use it only on the trio thread.

    Attributes:
        held_bytes: What running requests have been promised. They give it back when they end.
        vision_bytes: Returns what the vision encoder and its cached images take now.
        drafter_bytes: Returns the size of the drafters' weights.
    """

    def __init__(self, vocabulary_size: int = 0) -> None:
        """Until `attach` is called, it only counts."""
        self.held_bytes = 0
        self.vision_bytes: Callable[[], int] = lambda: 0
        self.drafter_bytes: Callable[[], int] = lambda: 0
        self._vocabulary_size = vocabulary_size
        self._grammar_bytes = 0
        self._account: Account | None = None
        self._may_overbook: Callable[[], bool] = lambda: False
        self._reported_bytes = 0
        self._asking = trio.Lock()

    @property
    def size_bytes(self) -> int:
        """The memory that it takes until the model is unloaded, or its vision encoder is idle."""
        return overhead_bytes(self._vocabulary_size) + self._grammar_bytes + self.vision_bytes() + self.drafter_bytes()

    def attach(self, account: Account, may_overbook: Callable[[], bool]) -> None:
        """Begin to keep an account current, which includes `size_bytes` now.

        ``may_overbook`` returns whether a request goes ahead even if it is refused, as where mapped weights give way.
        """
        self._account = account
        self._may_overbook = may_overbook
        self._reported_bytes = self.size_bytes + self.held_bytes

    async def run(self) -> None:
        """Report what the vision encoder frees when it is idle, and what responses have grown to, until cancelled."""
        try:
            while True:
                await next_beat(_FOLLOW_S)
                self._report()
        finally:
            self._account = None  # An interrupted request may outlast the model's entry.

    @asynccontextmanager
    async def holding(self, size_bytes: int) -> AsyncIterator[None]:
        """Book memory for the duration of the block. Raises `CapacityError` if there is none."""
        if size_bytes > _UNBOOKED_BYTES_MAX:
            async with self._asking:
                await self._ask(size_bytes)
        self.held_bytes += size_bytes
        try:
            yield
        finally:
            self.held_bytes -= size_bytes
            self._report()

    @asynccontextmanager
    async def for_request(self, request: GenerationRequest) -> AsyncIterator[Callable[[], None]]:
        """Book what a request will take, and yield a function to call for each token. Raises `CapacityError`."""
        sampling = request.sampling
        if sampling.json_schema is not None and not self._grammar_bytes:
            await self._book_grammar()
        scored_bytes = _LOGPROB_BYTES * (1 + (sampling.logprobs or 0))
        token_bytes = _LOGPROB_BYTES if request.is_streamed else scored_bytes
        left_tokens = min(_OPEN_ENDED_TOKENS, sampling.max_tokens or _OPEN_ENDED_TOKENS)
        scored_tokens = len(request.prompt_ids) if request.scores_prompt else 0

        def note_token() -> None:
            nonlocal left_tokens
            left_tokens -= 1
            if left_tokens < 0:
                self.held_bytes += token_bytes

        async with self.holding(scored_tokens * scored_bytes + left_tokens * token_bytes):
            try:
                yield note_token
            finally:
                self.held_bytes += min(0, left_tokens) * token_bytes

    async def _book_grammar(self) -> None:
        size_bytes = grammar_bytes(self._vocabulary_size)
        async with self._asking:
            if not self._grammar_bytes:
                await self._ask(size_bytes)
                self._grammar_bytes = size_bytes

    async def _ask(self, more_bytes: int) -> None:
        if self._account is None:
            return
        try:
            await self._account.more(more_bytes)
        except CapacityError:
            if not self._may_overbook():
                raise
        else:
            self._reported_bytes += more_bytes

    def _report(self) -> None:
        """Correct the account, unless a request is waiting to add to it."""
        change_bytes = self.size_bytes + self.held_bytes - self._reported_bytes
        if self._account is not None and abs(change_bytes) > _UNBOOKED_BYTES_MAX and not self._asking.locked():
            self._reported_bytes += change_bytes
            self._account.settle(self._account.booked_bytes + change_bytes)
