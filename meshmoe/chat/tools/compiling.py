"""Compiles grammars with llguidance, on a stack that the deepest grammar within the size limits cannot overflow.

llguidance follows a grammar's rules by recursion. A chain of a thousand overflows a normal stack, which ends the
process. Predicting that depth would mean following the rules exactly as llguidance does, so the text's size is limited
instead. A compiled matcher needs no deep stack.
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

from llguidance import LLMatcher, LLParserLimits, LLTokenizer

GRAMMAR_BYTES_MAX = 4 << 20
"""The largest grammar that meshmoe builds for one request. Coding agents send the schemas of dozens of tools."""

GRAMMAR_RULES_MAX = 16_000
"""The most rules in such a grammar. A chain of them takes 9 KiB of stack for each."""

LARK_BYTES_MAX = 128 << 10
"""The largest Lark grammar that a client may write. Nested groups take 1 KiB of stack for each byte."""

_STACK_BYTES = 255 << 20
"""The most that Python allows on Windows. Only the pages that are used take memory."""

_LIMITS = LLParserLimits(
    max_items_in_row=50_000, step_max_items=500_000, initial_lexer_fuel=10_000_000, step_lexer_fuel=1_000_000
)
"""The defaults fail for an object with several hundred optional members, and for a format with a limited length."""

_stack_size_lock = threading.Lock()


def compile_grammar(tokenizer: LLTokenizer, grammar: str) -> LLMatcher:
    """Return a matcher for a result of ``LLMatcher.grammar_from_...``. Its ``is_error`` reports an invalid grammar."""
    with ThreadPoolExecutor(1, "grammar") as pool:
        with _stack_size_lock:  # The size applies to every thread that starts meanwhile.
            usual_bytes = threading.stack_size(_STACK_BYTES)
            try:
                matcher = pool.submit(LLMatcher, tokenizer, grammar, log_level=0, limits=_LIMITS)
            finally:
                threading.stack_size(usual_bytes)
        return matcher.result()
