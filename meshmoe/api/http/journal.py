"""Lets any node with the same model continue a stream at the very byte at which another node has failed.

The node that generates a forwarded stream sends it as `Entry` messages. Each has the bytes for the client, and the
calls of the `Dialect` that have produced them. The node that the client talks to keeps those calls: the *journal*.

A successor gets the request with the journal. It repeats the calls on its own dialect and discards the output, which
puts the dialect into the same state, with the same open blocks and sequence numbers. Then it generates from the start
with the same seeds, and checks each token against the journal until it has caught up. This works alike for every API.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

import msgspec
import trio
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from meshmoe.api.replay import Delivered
from meshmoe.api.streaming import ChoiceEvent, Dialect
from meshmoe.chat.origin import derived_bytes
from meshmoe.core.errors import MeshmoeError, WireError
from meshmoe.core.nesting import check_msgpack
from meshmoe.engine.generation import FinishEvent, GenerationRequest, PromptProgressEvent, TokenEvent
from meshmoe.node.served_model import ServedModel
from meshmoe.transport.messages import ExpectedModel, ResponseOrigin

MEDIA_TYPE = "application/vnd.meshmoe.journal"
"""The content type of a response that consists of entries."""

_LENGTH_BYTES = 4

_CALLS_AT_ONCE = 64
"""How many calls are repeated before other tasks get the event loop."""


class _Event(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """A `ChoiceEvent`. Exactly one of the last three fields is set."""

    choice: int
    token: TokenEvent | None = None
    finish: FinishEvent | None = None
    progress: PromptProgressEvent | None = None


type _Call = list[_Event] | None
"""The argument of one call of `Dialect.stream`, or None for `Dialect.still`."""


class Opening(msgspec.Struct, array_like=True, frozen=True):
    """What a stream is made from.

    Attributes:
        media_type: Its content type for the client.
        model: The copy that generates it.
        prompts_digest: A digest of its prompts' token ids.
    """

    media_type: bytes
    model: ExpectedModel
    prompts_digest: int


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """A piece of a stream.

    Attributes:
        data: The bytes for the client, which are whole events.
        calls: The encoded calls since the previous entry. A journal is the concatenation of these.
        has_tokens: Whether the calls have any token.
        opening: Set in the first entry from each node.
        is_last: Whether the stream ends with it.
        is_retryable: Whether it is the event for an error that another node might not have.
    """

    data: bytes
    calls: bytes = b""
    has_tokens: bool = False
    opening: Opening | None = None
    is_last: bool = False
    is_retryable: bool = False


def is_retryable(status: int) -> bool:
    """Return whether an HTTP status blames the node, and not the request."""
    return status == 429 or status >= 500


def take_entries(received: bytearray) -> list[Entry]:
    """Remove the complete entries from the start of a buffer, and return them. Raises `WireError`."""
    entries: list[Entry] = _take(received, Entry)
    return entries


def _framed(message: object) -> bytes:
    encoded = msgspec.msgpack.encode(message)
    return len(encoded).to_bytes(_LENGTH_BYTES, "little") + encoded


def _take(received: bytearray, kind: Any) -> list[Any]:
    """Decode and remove the complete results of `_framed`."""
    found = []
    while (end := _LENGTH_BYTES + int.from_bytes(received[:_LENGTH_BYTES], "little")) <= len(received):
        encoded = received[_LENGTH_BYTES:end]
        try:
            check_msgpack(encoded)
            found.append(msgspec.msgpack.decode(encoded, type=kind))
        except (msgspec.MsgspecError, ValueError) as error:
            raise WireError(f"the journal of a stream is invalid: {error}") from None
        del received[:end]
    return found


class Journal(NamedTuple):
    """What a node needs to begin or continue a stream as entries. It is stored in the `RequestState`.

    Attributes:
        origin: The response's randomness and time.
        calls: The calls so far; empty for a new stream.
        identify: Returns the identity of this node's copy of the model, once that is loaded.
    """

    origin: ResponseOrigin
    calls: bytes
    identify: Callable[[], Awaitable[str]]

    async def attach(
        self, model: ServedModel, generations: Sequence[GenerationRequest], dialect: Dialect
    ) -> tuple[list[GenerationRequest], Dialect]:
        """Return the generations that have yet to finish, and a dialect that continues the stream with entries.

        Raises:
            WireError: The journal is invalid.
        """
        copy = ExpectedModel(await self.identify(), model.context_tokens)
        digest = xxh3_64_intdigest(msgspec.msgpack.encode([generation.prompt_ids for generation in generations]))
        sent = {choice: Delivered[int]() for choice in range(len(generations))}
        for number, call in enumerate(_take(bytearray(self.calls), _Call)):
            _repeat(call, dialect, sent)
            if number % _CALLS_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
        for tokens in sent.values():
            tokens.restart()
        unfinished = [self._seeded(generations[choice], choice) for choice in sent]
        return unfinished, _JournaledDialect(dialect, Opening(dialect.media_type, copy, digest), sent)

    def _seeded(self, generation: GenerationRequest, choice: int) -> GenerationRequest:
        sampling = generation.sampling
        if sampling.seed is None:
            seed = int.from_bytes(derived_bytes(self.origin, f"seed {choice}", 8), "little") >> 1
            sampling = replace(sampling, seed=seed)
        return replace(generation, sampling=sampling)


def _repeat(call: _Call, dialect: Dialect, sent: dict[int, Delivered[int]]) -> None:
    """Make a call again. Its tokens are added to ``sent``, from which the choices that it finishes are removed."""
    if call is None:
        dialect.still()
        return
    ready = []
    for one in call:
        event = one.token or one.finish or one.progress
        if event is None or one.choice not in sent:
            raise WireError("the journal of a stream does not belong to its request")
        ready.append(ChoiceEvent(one.choice, event))
        if one.token is not None:
            sent[one.choice].add([one.token.token_id])
        elif one.finish is not None:
            del sent[one.choice]
    dialect.stream(ready)


class _JournaledDialect(Dialect):
    """Wraps another dialect's output in entries, and leaves out the tokens that the client has already.

    ``sent`` has those tokens, for each choice that is still to be generated.
    """

    media_type = MEDIA_TYPE.encode()

    def __init__(self, inner: Dialect, opening: Opening, sent: dict[int, Delivered[int]]) -> None:
        self._inner = inner
        self._opening: Opening | None = opening
        self._sent = sent
        self._choices = list(sent)
        """The choice of each generation."""
        self._resumed = {choice for choice, tokens in sent.items() if tokens}
        self._calls = bytearray()
        self._has_tokens = False

    def still(self) -> bytes:
        self._calls += _framed(None)
        return self._entry(self._inner.still())

    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        events = [ChoiceEvent(self._choices[index], event) for index, event in ready]
        new = list(filter(self._is_new, events))
        self._calls += _framed(list(map(_recorded, new)))
        self._has_tokens |= any(isinstance(event, TokenEvent) for _, event in new)
        data = b"".join(self._inner.stream(new))
        # Calls without output wait for the next entry, because an empty one would delay the next keep-alive.
        return [self._entry(data)] if data or self._opening is not None else []

    def stream_end(self) -> bytes:
        return self._entry(self._inner.stream_end(), is_last=True)

    def stream_failure(self, error: BaseException) -> bytes:
        status = error.http_status if isinstance(error, MeshmoeError) else 500
        self._calls.clear()  # A successor generates the tokens again that the client has not seen.
        self._has_tokens = False
        return self._entry(self._inner.stream_failure(error), is_last=True, is_retryable=is_retryable(status))

    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> Any:
        return self._inner.whole(tokens, finishes)

    def _is_new(self, item: ChoiceEvent) -> bool:
        """Return whether the client lacks an event. Raises `NotReadyError` if the event contradicts what it has."""
        choice, event = item
        if isinstance(event, PromptProgressEvent):
            return choice not in self._resumed
        if isinstance(event, TokenEvent):
            return bool(self._sent[choice].add([event.token_id]))
        self._sent[choice].finish()
        return True

    def _entry(self, data: bytes, *, is_last: bool = False, is_retryable: bool = False) -> bytes:
        entry = Entry(data, bytes(self._calls), self._has_tokens, self._opening, is_last, is_retryable)
        self._calls.clear()
        self._has_tokens = False
        self._opening = None
        return _framed(entry)


def _recorded(item: ChoiceEvent) -> _Event:
    choice, event = item
    if isinstance(event, TokenEvent):
        return _Event(choice, token=replace(event, top_logprobs=()))  # They are large, and no dialect keeps them.
    return _Event(choice, finish=event) if isinstance(event, FinishEvent) else _Event(choice, progress=event)
