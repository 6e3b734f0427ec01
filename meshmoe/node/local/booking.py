"""Books the memory that a local model takes beside its weights and its KV cache, when it is first used."""

from __future__ import annotations

import trio

from meshmoe.engine.generation import GenerationRequest
from meshmoe.node.serving.vision import VisionService
from meshmoe.node.table.driver import Reserve

_WORKING_BYTES = 64 << 20
"""Activations, a compute thread, and the responses in progress."""

_TOKENIZER_BYTES = 400
_GRAMMAR_BYTES = 1400
"""For each token of the vocabulary: the tokenizer, and the tables for schemas and tool calls."""


def overhead_bytes(vocabulary_size: int = 0) -> int:
    """Return what is booked for a model beside its weights and its KV cache, from its load on."""
    return _WORKING_BYTES + _TOKENIZER_BYTES * vocabulary_size


class Extras:
    """The parts of one loaded model that only some requests need."""

    def __init__(self, reserve: Reserve, vocabulary_size: int, vision: VisionService) -> None:
        self._reserve = reserve
        self._vision = vision
        self._unbooked_grammar_bytes = _GRAMMAR_BYTES * vocabulary_size
        self._vision_bytes = 0
        self._booking = trio.Lock()

    async def book_for(self, request: GenerationRequest) -> None:
        """Book what a request is about to take. Raises `CapacityError` if that exceeds a limit."""
        if request.sampling.json_schema is not None and self._unbooked_grammar_bytes:
            async with self._booking:
                if self._unbooked_grammar_bytes:
                    await self._reserve.more(self._unbooked_grammar_bytes)
                    self._unbooked_grammar_bytes = 0

    async def run(self) -> None:
        """Follow the vision encoder and its cached images, which are freed when they are idle, until cancelled."""
        while not self._vision.unsupported_reason:
            await trio.sleep(1.0)
            async with self._booking:
                if change_bytes := self._vision.size_bytes - self._vision_bytes:
                    self._vision_bytes += change_bytes
                    self._reserve.settle(self._reserve.booked_bytes + change_bytes)
