"""``POST /v1/completions``, and the response format that it shares with ``/v1/chat/completions``.

Both endpoints return a list of choices in an envelope, which `ChoicesDialect` builds. They differ only in the format of
one choice, which is a `ChoiceShape`.
"""

from __future__ import annotations

import re
import time
from abc import ABC, abstractmethod
from codecs import IncrementalDecoder, getincrementaldecoder
from collections.abc import Sequence
from itertools import groupby
from typing import Annotated, Any

import trio
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace
from starlette.requests import Request
from starlette.types import ASGIApp
from transformers.convert_slow_tokenizer import bytes_to_unicode

from meshmoe.api.prompt.encoder import use_encoder
from meshmoe.api.prompt.infill import infill_prompt, with_stop_tokens
from meshmoe.api.prompt.request_body import (
    answer_format,
    listed_prompts,
    output_check,
    read_request,
)
from meshmoe.api.response_types import (
    ChatChoice,
    ChoiceExtension,
    ChunkChoice,
    CompletionChoice,
    CompletionLogprobs,
    CompletionTokens,
    Delta,
    Envelope,
    GenerationReport,
    PromptProgress,
    PromptTokens,
    Usage,
)
from meshmoe.api.streaming import ChoiceEvent, Dialect, encode_event, report, respond
from meshmoe.chat.errors import unsupported
from meshmoe.chat.fields import CHOICES_MAX, TOP_LOGPROBS_MAX, GenerationFields
from meshmoe.chat.origin import derived_bytes, response_origin
from meshmoe.chat.tools.output_check import OutputCheck
from meshmoe.core.errors import RequestError
from meshmoe.engine.generation import (
    FinishEvent,
    GenerationRequest,
    GenerationStats,
    PromptProgressEvent,
    ScoredToken,
    TokenEvent,
)
from meshmoe.engine.sampling.detokenizer import REPLACEMENT, special_tokens, token_text
from meshmoe.node.served_model import ServedModel

_MAX_TOKENS_DEFAULT = 16
"""OpenAI's default for this endpoint."""

type AnyChoice = CompletionChoice | ChatChoice | ChunkChoice


class CompletionBody(GenerationFields, kw_only=True):
    """Body of ``POST /v1/completions``."""

    prompt: str | list[str | int | list[int]]
    suffix: str | None = None
    echo: bool | None = None
    add_special_tokens: bool | None = None
    logprobs: Annotated[int, Meta(ge=0, le=TOP_LOGPROBS_MAX)] | None = None


async def completions(request: Request) -> ASGIApp:
    """Answer ``POST /v1/completions``."""
    body = await read_request(request, CompletionBody)
    scores_prompt = bool(body.echo) and body.logprobs is not None
    if scores_prompt and body.suffix:
        raise unsupported("suffix", "it cannot be combined with both echo and logprobs")
    encoder = await use_encoder(request)
    service = encoder.model
    prompts = listed_prompts(body.prompt, "prompt", "invalid_type")
    copies = body.n or 1
    encoder.api_defaults = {"max_tokens": _MAX_TOKENS_DEFAULT}
    only_scores = scores_prompt and body.tokens_max == 0
    if only_scores:
        body = replace(body, max_completion_tokens=1)
    if len(prompts) * copies > CHOICES_MAX:
        raise RequestError(
            f"{len(prompts)} prompts with {copies} choices each are more than the limit of {CHOICES_MAX} sequences",
            param="prompt",
            code="invalid_value",
        )
    token_ids = body.meshmoe is not None and body.meshmoe.token_ids
    schema, grammar = await answer_format(body)
    generations: list[GenerationRequest] = []
    shapes: list[ChoiceShape] = []
    prompt_tokens = 0
    for prompt in prompts:
        fields = body
        if body.suffix:
            if not isinstance(prompt, str):
                raise unsupported("suffix", "it needs a prompt that is text, not token ids")
            ids, stops, _ = await infill_prompt(encoder, prompt, body.suffix)
            text = prompt
            fields = with_stop_tokens(body, stops)
        elif isinstance(prompt, str):
            ids = await encoder.encode(prompt, special_tokens=body.add_special_tokens is not False, param="prompt")
            text = prompt
        else:
            ids = encoder.check_ids(prompt)
            text = str(service.tokenizer.decode(ids)) if body.echo else ""
            await trio.lowlevel.checkpoint()
        prompt_tokens += len(ids)
        for generation in encoder.generations(fields, ids, logprobs=body.logprobs, grammar=grammar):
            sampling = replace(generation.sampling, max_tokens=0) if only_scores else generation.sampling
            generations.append(replace(generation, sampling=sampling, scores_prompt=scores_prompt))
            shapes.append(
                CompletionShape(
                    len(shapes),
                    service.tokenizer,
                    echo=text if body.echo else "",
                    logprobs=body.logprobs,
                    token_ids=token_ids,
                    scores_prompt=scores_prompt,
                    check=output_check(schema, sampling),
                )
            )
    dialect = ChoicesDialect(service, body, "text_completion", "cmpl", shapes, prompt_tokens)
    return await respond(request, generations, dialect, stream=bool(body.stream))


class ChoiceShape(ABC):
    """Formats one choice of a response. Each choice has its own instance, because formatting is stateful."""

    def __init__(self, index: int, tokenizer: Any, *, token_ids: bool) -> None:
        self._index = index
        self._tokenizer = tokenizer
        self._token_ids = token_ids

    @property
    def reasoning_tokens(self) -> int | None:
        """The number of reasoning tokens, or None if this endpoint does not separate reasoning."""
        return None

    @abstractmethod
    def opening(self) -> AnyChoice | None:
        """Return the chunk that a stream sends before the first token, if any."""

    @abstractmethod
    def piece(self, events: list[TokenEvent]) -> Sequence[AnyChoice]:
        """Return the chunks for tokens that arrived together."""

    @abstractmethod
    def ending(self, event: FinishEvent) -> Sequence[AnyChoice]:
        """Return the chunks that end the choice. The last one has the finish reason."""

    @abstractmethod
    def whole(self, tokens: list[TokenEvent], finish: FinishEvent) -> AnyChoice:
        """Return the choice for a non-streaming response."""

    def _extension(self, tokens: list[TokenEvent]) -> ChoiceExtension | UnsetType:
        return ChoiceExtension([event.token_id for event in tokens]) if self._token_ids else UNSET


class CompletionShape(ChoiceShape):
    """Formats a choice of ``/v1/completions``, which begins with the text ``echo``.

    ``logprobs`` is how many of the most likely tokens to report for each position. None reports no log-probabilities.

    With ``scores_prompt``, they begin with those of the prompt's tokens, and include an EOS token that ends the
    response, as vLLM's do. lm-eval asks for one token and always drops the last entry, so without that one it would
    score too few tokens.
    """

    def __init__(
        self,
        index: int,
        tokenizer: Any,
        *,
        echo: str,
        logprobs: int | None,
        token_ids: bool,
        scores_prompt: bool = False,
        check: OutputCheck,
    ) -> None:
        super().__init__(index, tokenizer, token_ids=token_ids)
        self._check = check
        self._echo = echo
        self._logprobs = logprobs
        self._scores_prompt = scores_prompt
        self._offset_chars = len(echo)
        self._characters = getincrementaldecoder("utf-8")("replace")

    def opening(self) -> CompletionChoice | None:
        """Return the echoed prompt, if any, unless it has to wait for its log-probabilities."""
        return self._choice(self._echo, []) if self._echo and not self._scores_prompt else None

    def piece(self, events: list[TokenEvent]) -> list[CompletionChoice]:
        """Return a chunk for the tokens. Tokens without text get one only if logprobs or ids were requested."""
        text = "".join([event.text for event in events])
        self._check.add_text(text)
        if not text and self._logprobs is None and not self._token_ids:
            return []
        return [*self._scored_echo(events[0]), self._choice(text, events)]

    def ending(self, event: FinishEvent) -> list[CompletionChoice]:
        """Return the remaining text and the finish reason."""
        self._check.finish(event.reason, event.text)
        return [*self._scored_echo(event), self._choice(event.text, [], event)]

    def whole(self, tokens: list[TokenEvent], finish: FinishEvent) -> CompletionChoice:
        """Return the complete choice."""
        text = "".join(event.text for event in tokens)
        self._check.finish(finish.reason, text + finish.text)
        prompt = tokens[0].prompt_scores if tokens else finish.prompt_scores
        return self._choice(self._echo + text + finish.text, tokens, finish, prompt)

    def _scored_echo(self, event: TokenEvent | FinishEvent) -> list[CompletionChoice]:
        """Return the chunk with the prompt, if this event brings its log-probabilities."""
        return [self._choice(self._echo, [], None, event.prompt_scores)] if event.prompt_scores else []

    def _choice(
        self,
        text: str,
        tokens: list[TokenEvent],
        finish: FinishEvent | None = None,
        prompt: Sequence[ScoredToken] = (),
    ) -> CompletionChoice:
        reason = None if finish is None else finish.reason
        end_token = None if finish is None else finish.end_token
        if self._logprobs is None or not (prompt or tokens or end_token):
            return CompletionChoice(self._index, text, None, reason, self._extension(tokens))
        shown = CompletionLogprobs([], [], [] if self._logprobs else None, [])
        for token, offset_chars in zip(prompt, self._prompt_offsets(prompt), strict=True):
            self._append(shown, token, token.text, offset_chars)
        for event in tokens:
            own_text = token_text(self._tokenizer, event.token_id)
            self._append(shown, event, own_text, self._offset_chars)
            self._offset_chars += len(self._completed_text(self._characters, event.token_id, own_text))
        if end_token is not None:
            self._append(shown, end_token, end_token.text, self._offset_chars)
        return CompletionChoice(self._index, text, shown, reason, self._extension(tokens))

    def _prompt_offsets(self, prompt: Sequence[ScoredToken]) -> list[int]:
        """Return where each token begins in the echo, which lacks a BOS token or a space that the tokenizer added."""
        characters = getincrementaldecoder("utf-8")("replace")
        offsets = []
        at = 0
        for token in prompt:
            offsets.append(min(at, len(self._echo)))
            text = self._completed_text(characters, token.token_id, token.text)
            if not self._echo.startswith(text, at):
                text = "" if special_tokens(self._tokenizer).fullmatch(text) else text.removeprefix(" ")
            at += len(text)
        return offsets

    def _completed_text(self, characters: IncrementalDecoder, token_id: int, text: str) -> str:
        """Return the characters that end in a token. ``characters`` has the bytes of the tokens before it."""
        written = token_bytes(self._tokenizer, token_id, text)
        return text if written is None else characters.decode(written)

    def _append(self, shown: CompletionLogprobs, token: TokenEvent | ScoredToken, text: str, offset_chars: int) -> None:
        name = self._named(token.token_id, text)
        shown.tokens.append(name)
        shown.token_logprobs.append(token.logprob)
        shown.text_offset.append(offset_chars)
        if shown.top_logprobs is None:
            return
        # Several tokens can have the same text, such as an empty one. The most likely token is reported.
        likeliest: dict[str, float] = {}
        for top in token.top_logprobs:
            likeliest.setdefault(self._named(top.token_id, top.text), top.logprob)
        if token.logprob is not None:
            likeliest.setdefault(name, token.logprob)
        shown.top_logprobs.append(likeliest or None)

    def _named(self, token_id: int, text: str) -> str:
        """Return a token's text, or its bytes in OpenAI's notation if it is only part of a character."""
        written = token_bytes(self._tokenizer, token_id, text)
        if written is None or REPLACEMENT not in text:
            return text
        return "bytes:" + "".join(f"\\x{byte:02x}" for byte in written)


_BYTES = {character: byte for byte, character in bytes_to_unicode().items()}  # type: ignore[no-untyped-call]
"""Maps the characters of a byte-level vocabulary to their bytes."""


def token_bytes(tokenizer: Any, token_id: int, text: str) -> bytes | None:
    """Return a token's bytes, even if it is only part of a character. Returns None if the vocabulary hides them."""
    if REPLACEMENT not in text:
        return text.encode()
    name = str(tokenizer.convert_ids_to_tokens(token_id))
    if re.fullmatch("<0x[0-9A-F]{2}>", name):  # SentencePiece's byte fallback
        return bytes([int(name[3:5], 16)])
    return bytes(_BYTES[character] for character in name) if _BYTES.keys() >= set(name) else None


class ChoicesDialect(Dialect):
    """Formats responses and stream chunks that consist of choices in an envelope, whose ``object`` is ``kind``.

    In ``prompt_tokens``, a prompt with several choices counts once, as in OpenAI's usage.
    """

    def __init__(
        self,
        service: ServedModel,
        body: GenerationFields,
        kind: str,
        id_prefix: str,
        shapes: Sequence[ChoiceShape],
        prompt_tokens: int,
    ) -> None:
        self._model = service.model_name
        self._fingerprint = service.fingerprint
        self._kind = kind
        origin = response_origin()
        self._id = f"{id_prefix}-{derived_bytes(origin, 'id', 12).hex()}"
        self._shapes = shapes
        self._prompt_tokens = prompt_tokens
        self._include_usage = body.stream_options is not None and bool(body.stream_options.include_usage)
        self._token_ids = body.meshmoe is not None and body.meshmoe.token_ids
        self._created_s = origin.unix_s
        self._begun_s = time.monotonic()
        self._opened: set[int] = set()
        self._finished: list[GenerationStats] = []
        self._unfinished = set(range(len(shapes)))

    def still(self) -> bytes:
        """Return a chunk without content for a choice that has not ended."""
        index = min(self._unfinished, default=0)
        if opening := self._open(index):
            return b"".join(opening)
        chunk = self._empty_chunk(index)
        if self._token_ids:  # so that a client that times the tokens does not count this chunk as one
            chunk.choices[0].meshmoe = ChoiceExtension([])
        return encode_event(chunk)

    def _open(self, index: int) -> list[bytes]:
        """Return a choice's opening chunk, unless it has none or it has been sent."""
        if index in self._opened:
            return []
        self._opened.add(index)
        opening = self._shapes[index].opening()
        return [] if opening is None else [self._chunk(opening)]

    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        """Convert engine events to chunks. The final chunk carries the usage and the ``meshmoe`` object.

        A speculative decoding step yields several tokens at once. They are sent as one chunk, because every chunk costs
        CPU time for this node and for its client, which often runs on the same machine.
        """
        lines: list[bytes] = []
        for index, together in groupby(ready, lambda each: each.choice):
            events = [event for _, event in together]
            shape = self._shapes[index]
            lines += self._open(index)
            # Only the latest progress is sent, since it supersedes the earlier ones.
            if read := [event for event in events if isinstance(event, PromptProgressEvent)]:
                lines.append(self._progress(index, read[-1]))
            if tokens := [event for event in events if isinstance(event, TokenEvent)]:
                lines += map(self._chunk, shape.piece(tokens))
            event = events[-1]
            if not isinstance(event, FinishEvent):
                continue
            self._finished.append(event.stats)
            self._unfinished.discard(index)
            last = len(self._finished) == len(self._shapes)
            *rest, end = shape.ending(event)
            lines += map(self._chunk, rest)
            lines.append(self._chunk(end, self._report() if last and not self._include_usage else UNSET))
            if last and self._include_usage:
                lines.append(encode_event(self._envelope([], self._usage(), self._report())))
        return lines

    def _progress(self, index: int, event: PromptProgressEvent) -> bytes:
        """Build a progress chunk as llama.cpp's server does, with an empty choice."""
        chunk = self._empty_chunk(index)
        time_ms = round(1000 * (time.monotonic() - self._begun_s))
        chunk.prompt_progress = PromptProgress(event.total, event.shared, event.read, time_ms)
        return encode_event(chunk)

    def _empty_chunk(self, index: int) -> Envelope:
        chat = self._kind == "chat.completion.chunk"
        nothing = ChunkChoice(index, Delta()) if chat else CompletionChoice(index, "", None, None)
        return self._envelope([nothing], None if self._include_usage else UNSET)

    def _chunk(self, choice: AnyChoice, extension: GenerationReport | UnsetType = UNSET) -> bytes:
        # With include_usage, every OpenAI chunk has the usage field, which is null in all but the last.
        return encode_event(self._envelope([choice], None if self._include_usage else UNSET, extension))

    def stream_end(self) -> bytes:
        """Return OpenAI's end-of-stream marker."""
        return b"data: [DONE]\n\n"

    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> Envelope:
        """Build the non-streaming response, with all choices, the usage and the ``meshmoe`` object."""
        self._finished = [finish.stats for finish in finishes]
        written = zip(self._shapes, tokens, finishes, strict=True)
        choices = [shape.whole(each, finish) for shape, each, finish in written]
        return self._envelope(choices, self._usage(), self._report())

    def _report(self) -> GenerationReport:
        return report(self._finished, self.dropped)

    def _usage(self) -> Usage:
        written = sum(stats.completion_tokens for stats in self._finished)
        usage = Usage(self._prompt_tokens, written, self._prompt_tokens + written)
        reasoning = [shape.reasoning_tokens for shape in self._shapes if shape.reasoning_tokens is not None]
        if self._finished[0].prompt_tokens == self._prompt_tokens:  # the choices have one prompt
            usage.prompt_tokens_details = PromptTokens(min(stats.shared_tokens for stats in self._finished))
        if reasoning:
            usage.completion_tokens_details = CompletionTokens(sum(reasoning))
        return usage

    def _envelope(
        self,
        choices: list[AnyChoice],
        usage: Usage | UnsetType | None = UNSET,
        extension: GenerationReport | UnsetType = UNSET,
    ) -> Envelope:
        """Put ``choices`` into a response or a chunk."""
        return Envelope(
            id=self._id,
            object=self._kind,
            created=self._created_s,
            model=self._model,
            system_fingerprint=self._fingerprint,
            choices=choices,  # type: ignore[arg-type]  # one endpoint never mixes them
            usage=usage,
            meshmoe=extension,
            service_tier=self.service_tier or UNSET,
        )
