"""A service whose answers are written down beforehand: it plays models that are too large for a test.

All but the choice of tokens is real. What is said goes through the engine's own `TokenEmitter`, token by token.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from types import SimpleNamespace
from typing import Any

import trio
from transformers import AddedToken

from meshmoe.engine.generation import GenerationEvent, GenerationRequest, GenerationStats
from meshmoe.engine.sampling.sampler import Choice
from meshmoe.engine.scheduler.request import TokenEmitter
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.api.scripted import ScriptedService

CHATML = """
{%- if tools %}<|im_start|>system
{% for tool in tools %}{{ tool | tojson }}
{% endfor %}<tool_call>{"name": ..., "arguments": ...}</tool_call><|im_end|>
{% endif %}
{%- for message in messages %}<|im_start|>{{ message.role }}
{% if message.reasoning_content %}<think>{{ message.reasoning_content }}</think>
{% endif %}{{ message.content }}
{%- for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|im_end|>
{% endfor %}
{%- if add_generation_prompt %}<|im_start|>assistant
{% if enable_thinking is defined and not enable_thinking %}<think>

</think>

{% endif %}{% endif %}"""
"""A small template in the manner of Qwen3's, with calls as Hermes models write them."""


@cache
def chat_tokenizer() -> Any:
    """Bytes, the marks of a chat model, and `CHATML`."""
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>", "<|im_end|>"]})
    marks = ("<think>", "</think>", "<tool_call>", "</tool_call>")
    tokenizer.add_tokens([AddedToken(mark, special=False, normalized=False) for mark in marks])
    tokenizer.eos_token = "<|im_end|>"
    tokenizer.chat_template = CHATML
    return tokenizer


class ChattingService(ScriptedService):
    """Says ``answers``, one a request, and the last one again and again."""

    model_name = "chatty"

    def __init__(self, *answers: str, tokenizer: Any = None) -> None:
        super().__init__()
        self.context_tokens = 200_000
        self.answers = list(answers)
        self.fail_after_answer: Exception | None = None
        self._own_tokenizer = tokenizer or chat_tokenizer()

    @property
    def tokenizer(self) -> Any:
        return self._own_tokenizer

    def prompt(self, request: int = -1) -> str:
        """What a request was for the model."""
        return str(self.tokenizer.decode(self.requests[request].prompt_ids))

    @asynccontextmanager
    async def generate(self, request: GenerationRequest) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        self.requests.append(request)
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        yield self._write(request, answer)

    async def _write(self, request: GenerationRequest, answer: str) -> AsyncIterator[GenerationEvent]:
        tokenizer = self.tokenizer
        model: Any = SimpleNamespace(tokenizer=tokenizer, eos_ids=frozenset([tokenizer.eos_token_id]), never=((), ()))
        tokens_max = request.sampling.max_tokens or 100_000
        writer = TokenEmitter(model, request, tokens_max, None, GenerationStats(), 0.0, lambda: 1.0)
        for token_id in [*tokenizer.encode(answer, add_special_tokens=False), tokenizer.eos_token_id]:
            await trio.lowlevel.checkpoint()
            if token_id == tokenizer.eos_token_id and self.fail_after_answer is not None:
                raise self.fail_after_answer
            for event in writer.take(Choice(token_id, -0.5 if request.sampling.logprobs is not None else None, ())):
                yield event
            if writer.finished:
                return
