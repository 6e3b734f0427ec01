"""Sets of strings, written as terminals of llguidance's Lark: regular expressions with intersection and complement.

Inside a language's regular expressions, every character except a letter or digit is part of a class, and a class
contains no brackets. `quoted` relies on that to convert a language to the spelling that it has between quotes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache

from llguidance import LLMatcher, LLTokenizer

type Language = str

CHARACTER = r"[\x00-\U0010ffff]"
ANYTHING: Language = f"/{CHARACTER}*/"
NOTHING: Language = r"/[^\x00-\U0010ffff]/"

_CLASS = re.compile(r"\[[^\[\]]*\]")
_CONTROLS = "".join(map(chr, range(0x20)))


class LanguageError(ValueError):
    """A set of strings cannot be enforced. The message continues a sentence that begins with the keyword."""


def escaped(code: int) -> str:
    """Spell a code point inside a class, in a way that both Rust and Python understand."""
    if code < 0x80 and chr(code).isalnum():
        return chr(code)
    return f"\\x{code:02x}" if code < 0x100 else f"\\U{code:08x}"


def exactly(texts: Iterable[str]) -> Language:
    """Return the language that has only these strings."""
    spelled = ["".join(f"[{escaped(ord(char))}]" for char in text) for text in texts]
    return f"/(?:{'|'.join(spelled)})/" if spelled else NOTHING


def of_length(least: int, most: int | None) -> Language:
    """Return the strings with ``least`` to ``most`` code points."""
    if not least and most is None:
        return ANYTHING
    return f"/{CHARACTER}{{{least},{'' if most is None else most}}}/"


def intersection(*languages: Language) -> Language:
    """Return the strings that are in all of some languages."""
    kept = [each for each in dict.fromkeys(languages) if each != ANYTHING] or [ANYTHING]
    if NOTHING in kept:
        return NOTHING
    return kept[0] if len(kept) == 1 else f"({' & '.join(kept)})"


def union(*languages: Language) -> Language:
    """Return the strings that are in any of some languages."""
    kept = [each for each in dict.fromkeys(languages) if each != NOTHING] or [NOTHING]
    if ANYTHING in kept:
        return ANYTHING
    return kept[0] if len(kept) == 1 else f"({' | '.join(kept)})"


def complement(language: Language) -> Language:
    """Return the strings that are not in a language."""
    if language in (ANYTHING, NOTHING):
        return NOTHING if language == ANYTHING else ANYTHING
    return f"({ANYTHING} & ~{language})"


def quoted(language: Language, quote: str) -> str:
    """Return a terminal for a language's strings between two quotes, with the escapes that JSON requires."""
    inner = _CLASS.sub(lambda found: _with_escapes(found[0], quote), language)
    return f"{json.dumps(quote)} {inner} {json.dumps(quote)}"


@lru_cache(maxsize=1024)
def _with_escapes(characters: str, quote: str) -> str:
    inside = _members(characters, f"{quote}\\{_CONTROLS}")
    if not inside:
        return characters
    short = {quote: quote, "\\": "\\", "\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t"}
    choices = [f"[{characters}--[\\x00-\\x1f\\x5c{escaped(ord(quote))}]]"]
    if letters := "".join(escaped(ord(short[char])) for char in inside if char in short):
        choices.append(f"\\x5c[{letters}]")
    for high in (0, 1):
        lows = "".join(f"{ord(char) % 16:x}" for char in inside if ord(char) // 16 == high)
        if lows:
            choices.append(f"\\x5cu00{high}[{lows}{lows.upper()}]")
    return f"(?:{'|'.join(choices)})"


def mentions(language: Language, char: str) -> bool:
    """Return whether one of a language's classes has a punctuation mark. If not, none of its strings has it."""
    return any(_members(characters, char) for characters in set(_CLASS.findall(language)))


@lru_cache(maxsize=1024)
def _members(characters: str, candidates: str) -> list[str]:
    if re.search(r"\\[pP]", characters):
        return matching(f"/{characters}/", candidates)
    return re.findall(characters, candidates)


def matching(language: Language, texts: Sequence[str]) -> list[str]:
    """Return those of some texts that are in a language. Unlike with `re`, no pattern takes exponential time.

    Raises:
        LanguageError: The language exceeds the limits of llguidance.
    """
    if language == ANYTHING or not texts:
        return list(texts)
    start = _matcher(language)
    found = []
    for text in texts:
        matcher = start.deep_copy()
        tokens = list(f"<{text}".encode(errors="replace"))
        if matcher.try_consume_tokens(tokens) == len(tokens) and matcher.is_accepting():
            found.append(text)
        _require_no_error(matcher)
    return found


@lru_cache(maxsize=4096)
def has_name(language: Language, name: str) -> bool:
    """Return whether the name of a member is in a language. Raises as `matching`."""
    return bool(matching(language, [name]))


@lru_cache(maxsize=1024)
def is_empty(terminal: str) -> bool:
    """Return whether a terminal matches no text. Raises as `matching`."""
    if terminal in (ANYTHING, NOTHING):
        return terminal == NOTHING
    matcher = _matcher(terminal)
    is_possible = matcher.try_consume_tokens(list(b"<")) == 1
    _require_no_error(matcher)
    return not is_possible


def _matcher(terminal: str) -> LLMatcher:
    """Compile a terminal behind ``<``, which the lexer accepts only if the terminal can follow."""
    grammar = LLMatcher.grammar_from_lark(f'start: "-" | WHOLE\nWHOLE: "<" INNER\nINNER: {terminal}')
    matcher = LLMatcher(_byte_tokenizer(), grammar, log_level=0)
    _require_no_error(matcher)
    return matcher


def _require_no_error(matcher: LLMatcher) -> None:
    if matcher.is_error():
        is_unknown = "Unicode property" in matcher.get_error()
        raise LanguageError("has an unknown Unicode property" if is_unknown else "is too complex")


@cache
def _byte_tokenizer() -> LLTokenizer:
    return LLTokenizer("byte")
