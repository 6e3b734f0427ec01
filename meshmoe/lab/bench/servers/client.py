"""The client of ``meshmoe bench http``. Its prompts are random tokens, which no prefix cache can have."""

from __future__ import annotations

import random
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import trio

from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, StreamedAnswer, ask, call
from meshmoe.lab.bench.servers.server import Server

_TOKEN_IDS = range(300, 4000)
"""Ordinary tokens in the vocabularies of published models and of the bundled one."""


class Client:
    """Times requests to one server. Its methods raise `ServerError` if a request fails.

    Attributes:
        server: That server.
        random: The source of its prompts. With the same seed, all servers get the same ones.
        outputs: The tokens that a mesh has generated, by prompt.
    """

    def __init__(self, server: Server, fields: Mapping[str, Any]) -> None:
        """``fields`` are added to each request that is not streamed."""
        self.server = server
        self.random = random.Random(0)
        self.outputs: dict[tuple[int, ...], list[int]] = {}
        self._fields = fields

    def prompt(self, tokens: int) -> list[int]:
        """Return a new prompt."""
        return self.random.choices(_TOKEN_IDS, k=tokens)

    async def time_requests(
        self, prompt_tokens: int, response_tokens: int, streams: int = 1, address: ServerAddress | None = None
    ) -> float:
        """Return the seconds until all of some concurrent requests have ended."""
        prompts = [self.prompt(prompt_tokens) for _ in range(streams)]
        failures: list[ServerError] = []

        async def complete(prompt: list[int]) -> None:
            try:
                await self._complete(address or self.server.address, prompt, response_tokens)
            except ServerError as error:
                failures.append(error)

        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for prompt in prompts:
                nursery.start_soon(complete, prompt)
        if failures:
            raise failures[0]
        return trio.current_time() - began_s

    async def stream(
        self, prompts: list[list[int]], response_tokens: int, address: ServerAddress | None = None
    ) -> list[StreamedAnswer]:
        """Stream the greedy responses to some concurrent requests."""
        answers = [StreamedAnswer(0.0) for _ in prompts]
        async with trio.open_nursery() as nursery:
            for prompt, answer in zip(prompts, answers, strict=True):
                nursery.start_soon(ask, address or self.server.address, prompt, response_tokens, answer)
        for prompt, answer in zip(prompts, answers, strict=True):
            self.keep(prompt, answer)
        return answers

    def keep(self, prompt: list[int], answer: StreamedAnswer) -> None:
        """Record the tokens of a streamed response, or raise its failure."""
        if answer.error:
            raise ServerError(f"{self.server.name} did not stream a response: {answer.error}")
        if answer.ids:
            self.outputs[tuple(prompt)] = answer.ids

    async def _complete(self, address: ServerAddress, prompt: list[int], tokens: int) -> None:
        body = {"model": address.model, "prompt": prompt, "max_tokens": tokens, "ignore_eos": True, "seed": 1}
        body |= {"meshmoe": {"token_ids": True}, **self._fields}
        response = await call(address, self.server.completion_path, body)
        # The second is llama.cpp's own format.
        generated = response["usage"]["completion_tokens"] if "usage" in response else response["tokens_predicted"]
        if generated != tokens:
            raise ServerError(f"{self.server.name} generated {generated} tokens instead of {tokens}")
        for choice in response.get("choices", ()):
            if ids := choice.get("meshmoe", {}).get("token_ids"):
                self.outputs[tuple(prompt)] = ids


def longest_pause_s(answers: list[StreamedAnswer]) -> float:
    """Return the most seconds between two tokens of any response."""
    return max((later - earlier for one in answers for earlier, later in pairwise(one.arrivals_s)), default=0.0)
