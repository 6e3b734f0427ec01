"""``POST /infill``: code completion in the format of llama.cpp's server, which llama.vim and llama.vscode use.

- ``input_prefix`` followed by ``prompt`` is the text before the cursor, and ``input_suffix`` the text after it.
- ``input_extra`` has context from other files, as a list of ``{"filename", "text"}``.
- ``n_predict`` is the most tokens to generate; 0 only fills the prefix cache.
- ``n_indent`` cuts the completion before the first line that is indented less. It cannot be combined with ``stream``.
- ``samplers``, ``t_max_predict_ms`` and ``n_cmpl`` are ignored. The other sampling fields apply.

The response has ``content``, ``stop_type`` and ``timings``. A model without fill-in-the-middle tokens gets a 400. If
the prompt is too long, this route and ``/api/generate`` drop the first of the other files, and then the code farthest
from the cursor.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Any

from msgspec import Meta
from starlette.requests import Request
from starlette.types import ASGIApp

from meshmoe.api.prompt.encoder import use_encoder
from meshmoe.api.prompt.infill import ContextFile, infill_prompt, with_stop_tokens
from meshmoe.api.prompt.request_body import read_request
from meshmoe.api.streaming import ChoiceEvent, Dialect, dropped_field, encode_event, respond
from meshmoe.chat.dropped import DroppedInput
from meshmoe.chat.errors import unsupported
from meshmoe.chat.fields import GenerationFields, TokensMax
from meshmoe.engine.generation import FinishEvent, TokenEvent


class InfillBody(GenerationFields, kw_only=True):
    """Body of ``POST /infill``.

    Attributes:
        input_prefix: The text before the cursor's line, or all text before the cursor.
        input_suffix: The text after the cursor.
        input_extra: Context from other files.
        prompt: The cursor's line up to the cursor.
        n_predict: The most tokens to generate. 0 only fills the prefix cache.
        n_indent: The completion ends before a line with less indentation than this many characters.
        repeat_penalty: llama.cpp's name for ``repetition_penalty``.
        truncate: Whether a prompt that exceeds the context is cut. Otherwise it is refused.
        samplers: Ignored. The editor plugins always send it.
        t_max_predict_ms: Ignored, so that the completion does not depend on the machine's speed.
        n_cmpl: Ignored; there is always one completion.
    """

    input_prefix: str
    input_suffix: str
    input_extra: Annotated[list[ContextFile], Meta(max_length=1024)] | None = None
    prompt: str | None = None
    n_predict: TokensMax | None = None
    n_indent: Annotated[int, Meta(ge=0, le=10_000)] | None = None
    repeat_penalty: Annotated[float, Meta(ge=0.01, le=10)] | None = None
    truncate: bool | None = None
    samplers: Any = None
    t_max_predict_ms: Any = None
    n_cmpl: Any = None


async def infill(request: Request) -> ASGIApp:
    """Answer ``POST /infill``."""
    body = await read_request(request, InfillBody)
    if body.n_indent and body.stream:
        raise unsupported("n_indent", "it cannot be combined with stream")
    if body.response_format is not None or (body.n or 1) > 1:
        raise unsupported("response_format" if body.response_format else "n", "use /v1/completions with suffix")
    encoder = await use_encoder(request)
    prefix = body.input_prefix + (body.prompt or "")
    files = body.input_extra or ()
    truncate = body.truncate is not False
    prompt = await infill_prompt(encoder, prefix, body.input_suffix, files, param="model", truncate=truncate)
    fields = with_stop_tokens(body, prompt.stop_token_ids)
    fields.repetition_penalty = body.repeat_penalty or body.repetition_penalty
    if body.n_predict is not None:
        fields.max_completion_tokens = body.n_predict or 1
    generations = encoder.generations(fields, prompt.ids, dropped=DroppedInput(tokens=prompt.dropped_tokens))
    return await respond(request, generations, InfillDialect(encoder.model.model_name, body), stream=bool(body.stream))


class InfillDialect(Dialect):
    """Formats one response of ``/infill``."""

    def __init__(self, model_name: str, body: InfillBody) -> None:
        self._model_name = model_name
        self._body = body

    def still(self) -> bytes:
        """Return a chunk without text."""
        return encode_event({"content": "", "stop": False})

    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        """Convert engine events to chunks. The last one has ``stop`` set, and the statistics."""
        text = self._wanted("".join(event.text for _, event in ready if isinstance(event, TokenEvent)))
        chunks = [{"content": text, "stop": False}] if text else []
        chunks += [self._end(self._wanted(event.text), event) for _, event in ready if isinstance(event, FinishEvent)]
        return list(map(encode_event, chunks))

    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> dict[str, Any]:
        """Build the non-streaming response."""
        text = "".join(event.text for event in tokens[0]) + finishes[0].text
        return self._end(self._wanted(text), finishes[0])

    def _wanted(self, text: str) -> str:
        if self._body.n_predict == 0:
            return ""
        indent = self._body.n_indent
        outdented = re.search(rf"\n[ \t]{{0,{indent - 1}}}(?=\S)", text) if indent else None
        return text if outdented is None else text[: outdented.start() + 1]

    def _end(self, text: str, finish: FinishEvent) -> dict[str, Any]:
        stats = finish.stats
        stop_type = "word" if finish.stop else "eos"
        return {
            "content": text,
            "stop": True,
            "model": self._model_name,
            "stop_type": "limit" if finish.reason == "length" else stop_type,
            "stopping_word": finish.stop or "",
            "truncated": bool(self.dropped),
            "tokens_evaluated": stats.prompt_tokens,
            "tokens_cached": stats.shared_tokens,
            "tokens_predicted": stats.completion_tokens,
            "timings": {
                **_timing("prompt", stats.prompt_tokens - stats.shared_tokens, stats.prefill_s),
                **_timing("predicted", stats.completion_tokens, stats.decode_s),
            },
            **dropped_field(self.dropped),
        }


def _timing(name: str, tokens: int, seconds: float) -> dict[str, float]:
    rate = tokens / seconds if seconds else 0.0
    return {f"{name}_n": tokens, f"{name}_ms": 1000 * seconds, f"{name}_per_second": rate}
