"""Constrained decoding (structured outputs): restrict sampling to the tokens that a grammar allows.

At each step the grammar masks the tokens after which the output could not be completed (Willard and Louf 2023). The
llguidance library does this work. `meshmoe.chat.schema` decides what a JSON schema means.

The mask affects which token is sampled, but not the reported log probabilities.

llguidance works with any Hugging Face fast tokenizer, has no dependencies, and ships one wheel for all Python versions.
We read about outlines-core and xgrammar but did not measure them. The first compiles a schema into an automaton over
the whole vocabulary before the first token, and the second is designed for GPU servers.

Grammars are compiled one at a time in a worker thread, and cached. llguidance's copies of a matcher share its lexer,
whose states add up to a limit and whose errors are permanent. An error in a copy may therefore be another request's
fault. So the request compiles a matcher of its own and replays its tokens, and fails only if that one does.
"""

from __future__ import annotations

import json
import math
import re
import weakref
from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np
import torch
import trio
from llguidance import LLMatcher, LLTokenizer, TokenizerWrapper
from llguidance.hf import from_tokenizer
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.chat.grammar.values import answer_grammar
from meshmoe.chat.schema.normalize import SchemaError, normalize
from meshmoe.chat.tools.compiling import GRAMMAR_BYTES_MAX, GRAMMAR_RULES_MAX, compile_grammar
from meshmoe.core.errors import OverloadedError, RequestError
from meshmoe.core.system import system

_WAIT_S_MAX = 30.0
"""How long a request waits for the grammars of others to be compiled, before its client is told to retry."""

_COMPILE_S_MAX = 10.0
"""Time limit for compiling a schema. The request then fails, but a worker thread stays busy until llguidance stops."""

_GRAMMARS_MAX = 16
"""The number of compiled grammars that are cached for later requests."""

_CACHED_COMPILE_S_MAX = 1.0
"""A grammar that takes longer to compile is not cached, because decoding waits while a failed copy is replaced."""

_NUMBER_DIGITS_MAX = 64
"""After this many digits a number must end as soon as its schema allows. Otherwise a model that falls into repeating a
digit would continue until ``max_tokens``, and the output would not be valid JSON."""

_ENDING_DIGITS_MAX = 2
"""How many digits ahead to search for a way to end a number that cannot end yet, such as 0.000 with a minimum of 0
excluded."""

_NUMBER_BYTES = b"0123456789.eE+-"

_TOO_COMPLEX = (
    "the schema is too complex to enforce: make more properties required, group them into nested objects, or use "
    "fewer alternatives and simpler patterns"
)


class _Vocabulary:
    """A model's tokens as bytes, in the form that llguidance's `TokenizerWrapper` takes.

    llguidance tokenizes text that a grammar forces, such as the only value of an ``enum``. The model's own tokenizer
    turns ``</s>`` in such text into a control token, which the grammar then rejects. This one spells it out instead.

    Attributes:
        tokenizer: The llguidance tokenizer to compile grammars with.
        in_number: ``[V]`` bool, true for tokens whose first byte can continue a number.
        digits: The tokens that are a single digit.
        letters: The tokens ``a`` and ``A``, which a grammar allows in text and hexadecimal strings but not in numbers.
    """

    bos_token_id = None

    def __init__(self, original: LLTokenizer) -> None:
        self._original = original
        self.eos_token_id = original.eos_token
        self.tokens = [original.decode_bytes([token]) for token in range(original.vocab_size)]
        self.special_token_ids = list(filter(original.is_special_token, range(original.vocab_size)))
        # A strong reference would form a cycle through native code, which the garbage collector cannot free.
        self.tokenizer = LLTokenizer(TokenizerWrapper(weakref.proxy(self)), eos_token=original.eos_tokens)
        self.in_number = np.array([bool(text) and text[0] in _NUMBER_BYTES for text in self.tokens])
        self.in_number[self.special_token_ids] = False
        self.digits = [token for digit in "0123456789" for token in original.greedy_tokenize(digit)]
        self.letters = [token for letter in "aA" for token in original.greedy_tokenize(letter)]

    def __call__(self, text: bytes) -> list[int]:
        """Tokenize valid UTF-8 without using control tokens."""
        tokens = self._original.tokenize_bytes(text)
        if any(map(self._original.is_special_token, tokens)):
            return self._original.greedy_tokenize(text.decode())
        return tokens


class Constraint:
    """The state of one request's grammar.

    Args:
        matcher: A matcher in its initial state.
        vocabulary: The length of a row of logits.
        eos_ids: The EOS tokens. A grammar's "any token" includes them, so they are masked until the output is valid.
        tokens: The bytes of each token, which are needed to enforce `_NUMBER_DIGITS_MAX`.
        recompile: Returns a new matcher in its initial state. Given if ``matcher`` shares its lexer.
    """

    def __init__(
        self,
        matcher: LLMatcher,
        vocabulary: int,
        eos_ids: Collection[int] = (),
        tokens: _Vocabulary | None = None,
        recompile: Callable[[], LLMatcher] | None = None,
    ) -> None:
        self._recompile = recompile
        self._accepted: list[int] = []
        self._tokens = tokens
        self._digits = 0
        """Digits in the number that the output currently ends with."""
        self._matcher = matcher
        self._vocabulary = vocabulary
        self._eos_ids = [each for each in eos_ids if each < vocabulary]
        self._mask = np.zeros((vocabulary + 31) // 32, dtype=np.int32)

    def allow(self, scores: Tensor) -> Tensor:
        """Return a copy of the ``[V]`` float32 scores with disallowed tokens set to minus infinity.

        Raises:
            RequestError: The grammar's state has exceeded the limits of llguidance.
        """
        bits = self._allowed(self._matcher)
        if self._replace_failed_copy():
            bits = self._allowed(self._matcher)
        self._check()
        if self._tokens is not None and self._digits >= _NUMBER_DIGITS_MAX and not bits[self._tokens.letters].any():
            bits = self._ending_number(bits, self._tokens)
        return scores.masked_fill(torch.from_numpy(bits) == 0, -torch.inf)

    def _allowed(self, matcher: LLMatcher) -> NDArray[np.uint8]:
        """Return ``[V]``, 1 for each token that ``matcher`` allows next."""
        matcher.unsafe_compute_mask_ptr(self._mask.ctypes.data, self._mask.nbytes)
        bits = np.unpackbits(self._mask.view(np.uint8), bitorder="little")[: self._vocabulary]
        if not matcher.is_accepting():
            bits[self._eos_ids] = 0
        return bits

    def _ending_number(self, bits: NDArray[np.uint8], tokens: _Vocabulary) -> NDArray[np.uint8]:
        """Narrow the allowed tokens to those that end the current number soonest; keep them all if none can."""
        others = ~tokens.in_number
        if bits[others].any():
            return np.where(others, bits, np.uint8(0))
        for count in range(1, _ENDING_DIGITS_MAX + 1):
            narrowed = np.zeros_like(bits)
            for digits in product(tokens.digits, repeat=count):
                if bits[digits[0]] and not narrowed[digits[0]]:
                    ahead = self._matcher.deep_copy()
                    if ahead.try_consume_tokens(list(digits)) == count:
                        narrowed[digits[0]] = ahead.is_accepting() or self._allowed(ahead)[others].any()
            if narrowed.any():
                return narrowed
        return bits

    def accept(self, token_id: int) -> None:
        """Advance the grammar past a sampled token."""
        self._accepted.append(token_id)
        self._matcher.consume_token(token_id)
        self._replace_failed_copy()
        self._check()
        if self._tokens is not None:
            text = self._tokens.tokens[token_id]
            before = text.rstrip(_NUMBER_BYTES)
            self._digits = (0 if before else self._digits) + len(re.findall(rb"[0-9]", text[len(before) :]))

    @property
    def complete(self) -> bool:
        """Whether the grammar allows no further tokens."""
        return bool(self._matcher.is_stopped())

    def _replace_failed_copy(self) -> bool:
        """If a matcher with a shared lexer has failed, continue with a new one. Returns whether that was the case."""
        if self._recompile is None or not self._matcher.is_error():
            return False
        self._matcher = self._recompile()
        self._recompile = None
        if self._accepted:
            self._matcher.consume_tokens(self._accepted)
        return True

    def _check(self) -> None:
        if self._matcher.is_error():
            raise _refusal(_TOO_COMPLEX)


@dataclass
class _Cached:
    """A matcher in its initial state, and whether one of its copies has failed. The sampler's thread sets that."""

    matcher: LLMatcher
    has_failed: bool = False


class Grammars:
    """Compiles and caches grammars for one model, whose rows of logits have the length ``vocabulary``."""

    def __init__(self, tokenizer: Any, vocabulary: int, eos_ids: Collection[int]) -> None:
        self._model_tokenizer = tokenizer
        self._vocabulary = vocabulary
        self._eos_ids = eos_ids
        self._tokenizer: _Vocabulary | None = None
        self._cached: OrderedDict[str, _Cached] = OrderedDict()
        self._lock = trio.Lock()

    async def constraint(self, grammar: str) -> Constraint:
        """Return a new constraint for a JSON schema or a Lark grammar.

        Raises:
            RequestError: The grammar is invalid, too large or too slow to compile.
            OverloadedError: Other grammars have taken too long.
        """
        if constraint := self._from_cache(grammar):
            return constraint
        with trio.move_on_after(_WAIT_S_MAX) as waiting:
            async with self._lock:  # One compilation at a time, because schemas are untrusted input.
                waiting.deadline = math.inf
                return self._from_cache(grammar) or await self._compiled(grammar)
        raise OverloadedError("this node is busy compiling the schemas of other requests: try again")

    def _from_cache(self, grammar: str) -> Constraint | None:
        cached = self._cached.pop(grammar, None)
        return None if cached is None or cached.has_failed else self._sharing(grammar, cached)

    def _sharing(self, grammar: str, cached: _Cached) -> Constraint:
        """Make a grammar the cache's newest entry, and return a constraint with a copy of its matcher."""

        def recompile() -> LLMatcher:
            cached.has_failed = True
            return self._compile(grammar)

        self._cached[grammar] = cached
        if len(self._cached) > _GRAMMARS_MAX:
            self._cached.popitem(last=False)
        return Constraint(cached.matcher.deep_copy(), self._vocabulary, self._eos_ids, self._tokenizer, recompile)

    async def _compiled(self, grammar: str) -> Constraint:
        if self._tokenizer is None:  # Done once, and takes seconds for a large vocabulary.
            self._tokenizer = await trio.to_thread.run_sync(self._read_tokenizer, abandon_on_cancel=True)
        began = trio.current_time()
        with trio.move_on_after(_COMPILE_S_MAX):
            matcher = await trio.to_thread.run_sync(self._compile, grammar, abandon_on_cancel=True)
            if trio.current_time() - began > _CACHED_COMPILE_S_MAX:
                return Constraint(matcher, self._vocabulary, self._eos_ids, self._tokenizer)
            return self._sharing(grammar, _Cached(matcher))
        raise _refusal(f"the schema took longer than {_COMPILE_S_MAX:.0f} s to compile: simplify it")

    def _read_tokenizer(self) -> _Vocabulary:
        """Convert the model's tokenizer for llguidance. Runs in a worker thread."""
        try:
            return _Vocabulary(from_tokenizer(self._model_tokenizer, self._vocabulary, sorted(self._eos_ids) or None))
        except Exception as error:  # llguidance has no specific exception for an unsupported tokenizer.
            raise _refusal(f"this model's tokenizer does not support schemas ({_line(str(error))})") from None
        finally:
            system.release_free_memory()  # The allocator would keep the tokenizer's JSON and its parsed copies.

    def _compile(self, grammar: str) -> LLMatcher:
        """Compile a schema or grammar. It blocks, so it must not run in trio's thread."""
        assert self._tokenizer is not None
        if grammar.startswith("{"):
            try:
                grammar = answer_grammar(normalize(json.loads(grammar), is_strict=True))
            except (SchemaError, json.JSONDecodeError) as error:
                raise _refusal(str(error)) from None
        if len(grammar.encode()) > GRAMMAR_BYTES_MAX or grammar.count("\n") > GRAMMAR_RULES_MAX:
            raise _refusal("the schemas are too large to enforce: send fewer tools, or fewer properties")
        matcher = compile_grammar(self._tokenizer.tokenizer, LLMatcher.grammar_from_lark(grammar))
        if matcher.is_error():
            raise _refusal(f"{_TOO_COMPLEX} ({_line(matcher.get_error())})")
        return matcher


def _line(text: str) -> str:
    """Shorten llguidance's message to one line, without its excerpt of a grammar that the user has not written."""
    reason, *_ = re.split(r"\n *\d+ \| |<backtrace>|<state>", text)
    return " ".join(re.sub(r"^at \d+\(\d+\): ", "", reason).split())[:300]


def _refusal(what: str) -> RequestError:
    """Build the error for a grammar. It is built from the response format and the tools, so either may be at fault."""
    return RequestError(f"response_format, tools: {what}", param="response_format", code="invalid_value")
