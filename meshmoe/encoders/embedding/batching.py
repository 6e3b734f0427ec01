"""Divides a request's inputs into forward passes, and lets the requests that wait share a pass."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field

import trio
from torch import Tensor

from meshmoe.core.errors import MeshmoeError
from meshmoe.encoders.embedding.inputs import Tokens
from meshmoe.encoders.embedding.round_robin import Line, RoundRobin


@dataclass(eq=False)
class _Part:
    """Some inputs of one request, which fit in a pass. ``waiting`` is cancelled once they have their vectors."""

    inputs: Sequence[Tokens]
    vectors: Tensor | None = None
    waiting: trio.CancelScope = field(default_factory=trio.CancelScope)


class Batcher:
    """Computes one pass at a time. The request that is next fills its pass with the inputs of others."""

    def __init__(
        self, forward: Callable[[Sequence[Tokens]], Awaitable[Tensor]], fits: Callable[[int, int, int], bool]
    ) -> None:
        """Begin without requests.

        Args:
            forward: Returns a vector for each input of a pass.
            fits: Returns whether a pass may have so many inputs, with so many tokens in all and in the longest.
        """
        self._forward = forward
        self._fits = fits
        self._queue = RoundRobin(1)
        self._parts = list[_Part]()

    def divide(self, lengths: Sequence[int]) -> Iterator[list[int]]:
        """Group the indices of inputs into passes. Similar lengths go together, for the models that need padding."""
        group = list[int]()
        tokens = 0
        for index in sorted(range(len(lengths)), key=lambda index: -lengths[index]):
            if group and not self._fits(len(group) + 1, tokens + lengths[index], lengths[group[0]]):
                yield group
                group = []
                tokens = 0
            group.append(index)
            tokens += lengths[index]
        if group:
            yield group

    async def compute(self, inputs: Sequence[Tokens], line: Line) -> Tensor:
        """Return the vectors of one group of `divide`.

        If the request that has taken them into its pass fails or is cancelled, they go on waiting for their own pass.
        If their own shared pass fails, another request's input may be the cause, so they are computed again alone.
        """
        own = _Part(inputs)
        self._parts.append(own)
        try:
            with own.waiting:
                async with self._queue.take(line):
                    if own.vectors is None:
                        await self._run_pass(own)
        finally:
            self._parts.remove(own)
        assert own.vectors is not None
        return own.vectors

    async def _run_pass(self, own: _Part) -> None:
        parts = self._with_others(own)
        try:
            await self._compute_together(parts)
        except MeshmoeError:
            if len(parts) == 1:
                raise
            await self._compute_together([own])

    def _with_others(self, own: _Part) -> list[_Part]:
        chosen = [own]
        lengths = [len(one.ids) for one in own.inputs]
        for part in self._parts:
            if part is own or part.vectors is not None:
                continue
            more = lengths + [len(one.ids) for one in part.inputs]
            if self._fits(len(more), sum(more), max(more)):
                chosen.append(part)
                lengths = more
        return chosen

    async def _compute_together(self, parts: Sequence[_Part]) -> None:
        vectors = await self._forward([one for part in parts for one in part.inputs])
        for part, own in zip(parts, vectors.split_with_sizes([len(part.inputs) for part in parts]), strict=True):
            part.vectors = own
            part.waiting.cancel()
