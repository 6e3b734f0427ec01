"""The row ``text`` of ``meshmoe bench http``: responses to real prompts, which speculative decoding needs."""

from __future__ import annotations

from pathlib import Path
from statistics import harmonic_mean

import msgspec
import trio
from msgspec.structs import replace

from meshmoe.core.files import cache_dir
from meshmoe.lab.bench.openai_stream import ServerError
from meshmoe.lab.bench.servers.client import Client
from meshmoe.lab.emulation.replay_drafter import HITS, Script
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.tokenizer import load_tokenizer

PROMPTS = {
    "code": ("Write a Python function that merges two sorted lists, with tests.", "Implement a linked list in C."),
    "prose": ("Explain to a child why the sky is blue.", "Write a short story about a lighthouse keeper."),
}

_REPLAY_TEMPERATURE = 100.0
"""Random weights repeat one token at temperature 0, and all rows of a step would then share their experts."""


class Texts:
    """Times the `PROMPTS` on any number of servers."""

    def __init__(self, model: Path, response_tokens: int, replay_share: float | None, script: Path) -> None:
        """With ``replay_share``, the first server's responses are replayed to the others through the file ``script``.

        That share is the time of a draft token, relative to a token of the first server.
        """
        self._response_tokens = response_tokens
        self._replay_share = replay_share
        self._script_file = trio.Path(script)
        self._scripts: dict[tuple[str, int], Script] = {}
        self._first: Client | None = None
        self._tokenizer = load_tokenizer(Checkpoint.open(model, cache_dir=cache_dir()).directory)

    async def decode_rate(self, client: Client, kind: str) -> float:
        """Return the tokens/s after the first token, for one kind of prompt. Raises `ServerError`."""
        self._first = self._first or client
        return harmonic_mean([await self._time(client, kind, index) for index in range(len(PROMPTS[kind]))])

    async def _time(self, client: Client, kind: str, index: int) -> float:
        prompt = self._encode(PROMPTS[kind][index])
        address = client.server.address
        if self._replay_share is not None:
            address = replace(address, temperature=_REPLAY_TEMPERATURE)
        if self._replay_share is not None and client is not self._first:
            await self._script_file.write_bytes(msgspec.json.encode(self._scripts[kind, index]))
        try:
            (answer,) = await client.stream([prompt], self._response_tokens, address)
        finally:
            with trio.CancelScope(shield=True):
                await self._script_file.unlink(missing_ok=True)
        if not answer.arrivals_s or answer.arrivals_s[-1] == answer.arrivals_s[0]:
            raise ServerError(f"{client.server.name} sent all tokens at once: raise --max-tokens")
        token_s = (answer.arrivals_s[-1] - answer.arrivals_s[0]) / (len(answer.arrivals_s) - 1)
        if self._replay_share is not None and client is self._first:
            self._scripts[kind, index] = Script(
                len(prompt), answer.ids, HITS[kind][index], self._replay_share * token_s
            )
        return 1 / token_s

    def _encode(self, text: str) -> list[int]:
        if self._tokenizer.chat_template:
            chat = [{"role": "user", "content": text}]
            text = self._tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        return list(self._tokenizer(text, add_special_tokens=False).input_ids)
