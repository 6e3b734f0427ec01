"""Constrained decoding (structured outputs): restrict sampling to the tokens that a grammar allows.

A JSON schema is compiled to a grammar over bytes. At each step the grammar masks the tokens after which the output
could not be completed (Willard and Louf 2023). The llguidance library does this work. It rejects JSON Schema keywords
that it cannot enforce, so the output is always valid.

The mask affects which token is sampled, but not the reported log probabilities.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import trio
from llguidance import LLMatcher, LLParserLimits, LLTokenizer
from llguidance.hf import from_tokenizer
from torch import Tensor

from meshmoe.core.errors import MeshmoeError, RequestError

if TYPE_CHECKING:
    from llguidance._lib import JsonCompileOptions

SCHEMA_BYTES_MAX = 256 << 10
"""Maximum size of a schema. Coding agents send the schemas of dozens of tools at once."""
GRAMMARS_MAX = 16
"""The number of compiled grammars cached for later requests."""

COMPILE_S_MAX = 10.0
"""Time limit for compiling a schema. The request then fails, but a worker thread stays busy until llguidance stops."""

_SPACING: JsonCompileOptions = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
"""The spacing of Python's ``json.dumps``. With free whitespace, a weak model could generate blanks until the limit."""


class Constraint:
    """The state of one request's grammar.

    Args:
        matcher: A matcher in its initial state.
        vocabulary: The length of a row of logits.
        eos_ids: The EOS tokens. A grammar's "any token" includes them, so they are masked until the output is valid.
    """

    def __init__(self, matcher: LLMatcher, vocabulary: int, eos_ids: Collection[int] = ()) -> None:
        self._matcher = matcher
        self._vocabulary = vocabulary
        self._eos_ids = [each for each in eos_ids if each < vocabulary]
        self._mask = np.zeros((vocabulary + 31) // 32, dtype=np.int32)

    def allow(self, scores: Tensor) -> Tensor:
        """Return a copy of the scores with disallowed tokens set to minus infinity.

        Args:
            scores: ``[V]`` float32.

        Raises:
            MeshmoeError: The grammar's state has exceeded the limits of llguidance.
        """
        self._matcher.unsafe_compute_mask_ptr(self._mask.ctypes.data, self._mask.nbytes)
        self._check()
        bits = np.unpackbits(self._mask.view(np.uint8), bitorder="little")[: self._vocabulary]
        if not self._matcher.is_accepting():
            bits[self._eos_ids] = 0
        return scores.masked_fill(torch.from_numpy(bits) == 0, -torch.inf)

    def accept(self, token_id: int) -> None:
        """Advance the grammar past a sampled token."""
        self._matcher.consume_token(token_id)
        self._check()

    @property
    def complete(self) -> bool:
        """Whether the grammar allows no further tokens."""
        return bool(self._matcher.is_stopped())

    def _check(self) -> None:
        if self._matcher.is_error():
            raise MeshmoeError(f"response_format: the schema is too complex here ({_line(self._matcher.get_error())})")


class Grammars:
    """Compiles and caches grammars for one model.

    Args:
        tokenizer: The model's tokenizer.
        vocabulary: The length of a row of logits.
        eos_ids: The model's EOS tokens.
    """

    def __init__(self, tokenizer: Any, vocabulary: int, eos_ids: Collection[int]) -> None:
        self._model_tokenizer, self._vocabulary, self._eos_ids = tokenizer, vocabulary, eos_ids
        self._tokenizer: LLTokenizer | None = None
        self._ready: OrderedDict[bytes, LLMatcher] = OrderedDict()
        self._lock = trio.Lock()

    async def constraint(self, schema: str) -> Constraint:
        """Return a new constraint for a JSON schema or a Lark grammar, compiling it unless it is cached.

        Raises:
            RequestError: The schema is invalid, or uses a feature that cannot be enforced.
        """
        try:
            return await self._constraint(schema)
        except RequestError as error:
            if schema.startswith("{"):
                raise
            # A Lark grammar is built from the tools' schemas and the response format, so either may be at fault.
            message = str(error).removeprefix("response_format: ")
            raise RequestError(f"tools, response_format: {message}", param="tools", code=error.code) from None

    async def _constraint(self, schema: str) -> Constraint:
        if len(schema.encode()) > SCHEMA_BYTES_MAX:
            raise _refusal(f"the schema is larger than {SCHEMA_BYTES_MAX >> 10} KiB")
        key = hashlib.sha256(schema.encode()).digest()
        async with self._lock:  # Done once, and takes seconds for a large vocabulary.
            if self._tokenizer is None:
                self._tokenizer = await trio.to_thread.run_sync(self._read_tokenizer, abandon_on_cancel=True)
        with trio.move_on_after(COMPILE_S_MAX):
            async with self._lock:  # One compilation at a time, because schemas are untrusted input.
                if key not in self._ready:
                    self._ready[key] = await trio.to_thread.run_sync(self._compile, schema, abandon_on_cancel=True)
                    while len(self._ready) > GRAMMARS_MAX:
                        self._ready.popitem(last=False)
                self._ready.move_to_end(key)
                return Constraint(self._ready[key].deep_copy(), self._vocabulary, self._eos_ids)
        raise _refusal(f"the schema took longer than {COMPILE_S_MAX:.0f} s to compile: simplify it")

    def _read_tokenizer(self) -> LLTokenizer:
        """Convert the model's tokenizer for llguidance. Runs in a worker thread."""
        try:
            return from_tokenizer(self._model_tokenizer, self._vocabulary, sorted(self._eos_ids) or None)
        except Exception as error:  # llguidance has no specific exception for an unsupported tokenizer.
            raise _refusal(f"this model's tokenizer does not support schemas ({_line(str(error))})") from None

    def _compile(self, schema: str) -> LLMatcher:
        """Compile a schema or grammar. Runs in a worker thread."""
        assert self._tokenizer is not None
        try:
            if schema.startswith("{"):
                grammar = LLMatcher.grammar_from_json_schema(schema, overrides=_SPACING)
            else:
                grammar = LLMatcher.grammar_from_lark(schema)
        except ValueError as error:
            raise _refusal(_line(str(error))) from None
        matcher = LLMatcher(self._tokenizer, grammar, log_level=0, limits=LLParserLimits())
        if matcher.is_error():
            raise _refusal(_line(matcher.get_error()))
        return matcher


def _line(text: str) -> str:
    return " ".join(text.split())[:300]


def _refusal(what: str) -> RequestError:
    return RequestError(f"response_format: {what}", param="response_format", code="invalid_value")
