"""Tokenizes prompts without blocking the event loop, and checks that they fit into the model's context."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import trio
from starlette.requests import Request

from meshmoe.api.models import use_model
from meshmoe.api.prompt.request_body import defaults_of, sampling_params
from meshmoe.api.request_state import MEMORY_KEY, state_of
from meshmoe.chat.control_tokens import encode_escaped
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.chat.dropped import DroppedInput
from meshmoe.chat.errors import context_exceeded, wrong
from meshmoe.chat.fields import GenerationFields
from meshmoe.chat.settings import Settings, resolve_settings
from meshmoe.core.errors import RequestError
from meshmoe.engine.generation import GenerationRequest
from meshmoe.node.served_model import ServedModel
from meshmoe.node.serving.request_memory import RequestLease

_TEXT_INLINE_CHARS_MAX = 4_000
"""Shorter prompts are tokenized on the event loop, which takes a millisecond. Longer ones use a thread, because the
loop also answers this node's peers."""

_TOKENIZING_BYTES = 200
"""The memory that a tokenizer takes for each character while it runs."""

_COUNTED_CHARS_MAX = 8 << 20
"""The longest prompt whose tokens are counted although it cannot fit. This bounds the tokenizer's time and memory."""


@dataclass(slots=True)
class TokenizerState:
    """What the requests to one model share. It must not refer to the model, which would then never be freed.

    Attributes:
        one_at_a_time: transformers' tokenizers change their truncation state while encoding, so two threads must not
            share one.
        token_chars_max: The length of the longest token; None until it is needed.
    """

    one_at_a_time: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))
    token_chars_max: int | None = None


async def use_encoder(request: Request, *, must_be_ready: bool = True) -> PromptEncoder:
    """Load the model that a request names, and return an encoder for its prompts. Raises as `use_model`.

    Unless it ``must_be_ready``, the model may be unable to generate, as when experts are missing.
    """
    model = await use_model(request)
    if must_be_ready:
        model.require_ready()
    states: WeakKeyDictionary[Any, TokenizerState] = request.app.state.tokenizers
    loaded = state_of(request).model  # its tokenizer's vocabulary serves all Modelfiles
    encoder = PromptEncoder(model, states.setdefault(loaded.tokenizer, TokenizerState()))
    encoder.follows_urls = state_of(request).forwarded is None
    encoder.memory = request.scope.get(MEMORY_KEY)
    encoder.node_defaults = defaults_of(request)
    return encoder


class PromptEncoder:
    """Tokenizes the prompts of one model, one at a time.

    Attributes:
        model: The model.
        follows_urls: Whether images may be loaded from the places of ``--images-from``. Those are meant for this node's
            own clients, and not for those of a peer that forwards a request.
        counts_only: Whether prompts are only counted, so that they need not fit into the context.
        node_defaults: Those of the node that the client talks to.
        api_defaults: The sampling parameters that the request's API has by default.
        keeps_system_first: Whether a chat's system prompt precedes the messages of the model's Modelfile.
        memory: The request's lease.
    """

    memory: RequestLease | None = None
    node_defaults = RequestDefaults()
    api_defaults: Mapping[str, float] | None = None
    keeps_system_first = False
    follows_urls = True
    counts_only = False

    def __init__(self, model: ServedModel, shared: TokenizerState | None = None) -> None:
        self.model = model
        self._shared = shared or TokenizerState()
        self._one_at_a_time = self._shared.one_at_a_time

    def settings(self, asked: GenerationFields) -> Settings:
        """Resolve the settings of a request to this model."""
        return resolve_settings(asked, self.node_defaults, self.model, self.api_defaults)

    def generations(
        self,
        body: GenerationFields,
        ids: tuple[int, ...],
        *,
        logprobs: int | None = None,
        grammar: str | None = None,
        template_stops: tuple[str, ...] = (),
        dropped: DroppedInput | None = None,
    ) -> list[GenerationRequest]:
        """Build the engine's request for each of the ``n`` choices of a prompt. See `sampling_params`."""
        sampling = partial(
            sampling_params,
            body,
            self.settings(body),
            room_tokens=self.model.context_tokens - len(ids),
            logprobs=logprobs,
            template_stops=template_stops,
            grammar=grammar,
        )
        return [
            GenerationRequest(
                prompt_ids=ids,
                sampling=sampling(copy=copy),
                progress=bool(body.return_progress),
                cache_salt=body.cache_salt or "",
                dropped=dropped or DroppedInput(),
            )
            for copy in range(body.n or 1)
        ]

    async def encode(self, text: str, *, special_tokens: bool, param: str) -> tuple[int, ...]:
        """Return the token ids of ``text``.

        Args:
            text: The prompt.
            special_tokens: Whether the tokenizer adds its special tokens, such as BOS. Chat templates spell them out,
                and plain prompts do not.
            param: The request field to name in an error.

        Raises:
            RequestError: The prompt does not fit into the context.
        """
        tokenizer = self.model.tokenizer

        if len(text) > max(_TEXT_INLINE_CHARS_MAX, self.model.context_tokens):  # Listing a vocabulary takes a while.
            check = partial(self._require_plausible, tokenizer, len(text), param)
            await trio.to_thread.run_sync(check, abandon_on_cancel=True, limiter=self._one_at_a_time)

        def encode() -> tuple[int, ...]:
            return tuple(encode_escaped(tokenizer, text, special_tokens=special_tokens))

        ids = self._not_empty(await self.tokenizing(encode, len(text)))
        if not self.counts_only:
            self._require_fit(ids, param)
        return ids

    async def tokenizing[T](self, function: Callable[[], T], length_chars: int) -> T:
        """Call a function that tokenizes this much text, while no other request uses the tokenizer."""
        if length_chars > _TEXT_INLINE_CHARS_MAX:
            async with nullcontext() if self.memory is None else self.memory.grown(_TOKENIZING_BYTES * length_chars):
                # Abandoned on cancellation so that a stopping node need not wait. The limiter stays held until it ends.
                return await trio.to_thread.run_sync(function, abandon_on_cancel=True, limiter=self._one_at_a_time)
        async with self._one_at_a_time:
            return function()

    def _require_plausible(self, tokenizer: Any, length_chars: int, param: str) -> None:
        """Refuse a prompt that cannot fit however it is tokenized. Tokenizing it could take half a minute."""
        if self.counts_only and length_chars <= _COUNTED_CHARS_MAX:
            return
        context = self.model.context_tokens
        if self._shared.token_chars_max is None:
            self._shared.token_chars_max = max(map(len, tokenizer.get_vocab()))
        token_chars_max = self._shared.token_chars_max
        if length_chars > context * token_chars_max:
            why = f"each of at most {token_chars_max} characters; {_subject(param)} {length_chars} characters"
            raise context_exceeded(param, context, why)

    def check_ids(self, token_ids: list[int]) -> tuple[int, ...]:
        """Validate token ids that a client sent as ``prompt``.

        Raises:
            RequestError: One of them is outside the vocabulary, or they do not fit into the context.
        """
        self._require_fit(token_ids, "prompt")
        vocabulary = self.model.vocabulary_size
        if token_ids:
            for token_id in (min(token_ids), max(token_ids)):
                if not 0 <= token_id < vocabulary:
                    raise wrong("prompt", f"token id {token_id} is outside of the vocabulary of {vocabulary} tokens")
        return self._not_empty(tuple(token_ids))

    def _require_fit(self, token_ids: Sequence[int], param: str) -> None:
        """Refuse a prompt that leaves no space in the context for one generated token.

        Raises:
            RequestError: It is too long; the message says by how much.
        """
        context = self.model.context_tokens
        length = len(token_ids)
        if length >= context:
            is_limited = getattr(self.model, "context_is_limited", False)
            advice = ", or give the node a larger --context (for a local model, more memory)" if is_limited else ""
            why = f"{_subject(param)} {length} tokens: shorten it by at least {length - context + 1}{advice}"
            raise context_exceeded(param, context, f"of which at least 1 is for the answer; {why}")

    def _not_empty(self, token_ids: tuple[int, ...]) -> tuple[int, ...]:
        """Replace an empty prompt with the BOS token, or with EOS if the model has no BOS."""
        if token_ids:
            return token_ids
        tokenizer: Any = self.model.tokenizer
        start = tokenizer.bos_token_id if tokenizer.bos_token_id is not None else tokenizer.eos_token_id
        if start is None:
            raise RequestError("the prompt is empty, and this model has no token to begin with", param="prompt")
        return (int(start),)


def _subject(param: str) -> str:
    """Begin a sentence about the length of a request's field."""
    return "the conversation has" if param == "messages" else f"the {param} has"
