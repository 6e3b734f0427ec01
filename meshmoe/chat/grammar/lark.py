"""Writes grammars in llguidance's dialect of Lark, for one model's vocabulary.

Two properties of llguidance shape them. It matches text with ordinary tokens only, so added tokens, which most markers
are, must be referenced by id. And its lexer never backtracks: it extends a lexeme for as long as any can continue.

A negated expression should have only ASCII classes. With Unicode's ``\\w``, the lexer exceeds its limits.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Sequence
from itertools import groupby, islice

ANY_TEXT = "/(?s:.*)/"
_ANY_BYTES = r"~/[^\s\S]/"
"""Once an unwanted text has occurred, the lexer sees at once that the negation of this matches nothing. With
`ANY_TEXT`, invalid UTF-8 would remain, and ruling that out can exceed the lexer's limits."""
_SOME_TEXT = "/(?s:.+)/"
_BETWEEN_TAGS = re.compile(r"(?<=[>\]])(\s+)(?=[<\[])")
_PLACEHOLDERS = {"INDEX": "/[0-9]+/", "IDENTIFIER": "/[A-Za-z0-9]{1,32}/"}


def literal(text: str) -> str:
    """Match exactly this text, spelled with ordinary tokens."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", r"\u007f")  # Unlike JSON, Lark needs DEL escaped.


def one_of(choices: Iterable[str]) -> str:
    """Match any of some expressions."""
    return f"({' | '.join(dict.fromkeys(choices))})"


def not_starting(unwanted: Iterable[str]) -> str:
    """Return the part of a lexeme that rules out any text that begins with one of these expressions."""
    return f"~({one_of(unwanted)} {_ANY_BYTES})"


def without(unwanted: Iterable[str]) -> str:
    """Return the part of a lexeme that rules out any text with these expressions in it."""
    return f"~({ANY_TEXT} {one_of(unwanted)} {_ANY_BYTES})"


class LarkWriter:
    """Collects the rules of a grammar. Its methods return expressions that may refer to them.

    Args:
        marks: The ids of the model's added tokens.
    """

    def __init__(self, marks: dict[str, int]) -> None:
        self.marks = marks
        longest_first = sorted(self.marks, key=len, reverse=True)
        self._split = re.compile("(" + "|".join(map(re.escape, longest_first)) + ")")
        self._rules: list[str] = []
        self._names: dict[tuple[str, str], str] = {}
        self._pieces: dict[str, str] = {}
        self._count = 0
        self.size_bytes = 0
        """The size of the rules so far."""
        self._options: list[str] = []

    def grammar(self, start: str) -> str:
        """Return the complete grammar with ``start`` as its start rule."""
        return "\n".join([f"start: {start}", *self._rules, *self._options])

    def expect_token_after_intersection(self) -> None:
        """Prepare for an added token right after a lexeme with several conditions.

        The lexer may not notice that such a lexeme cannot go on, and llguidance then fails when it tries to force the
        token. Without forcing, the same texts are allowed, but the model chooses how fixed text is tokenized.
        """
        self._options = ['%llguidance {"no_forcing": true}']

    def new_name(self, stem: str = "rule") -> str:
        """Return an unused name, for a rule that is referred to before `define` is called."""
        self._count += 1
        return f"{stem}{self._count}"

    def define(self, head: str, body: str) -> None:
        """Add a rule. ``head`` is its name, with any attribute or parameter."""
        self._rules.append(f"{head}: {body}")
        self.size_bytes += len(self._rules[-1].encode()) + 1

    @property
    def rule_count(self) -> int:
        """The number of rules so far."""
        return len(self._rules)

    def checkpoint(self) -> tuple[int, int, int]:
        """Return the state for `roll_back`."""
        return len(self._rules), len(self._names), self.size_bytes

    def roll_back(self, checkpoint: tuple[int, int, int]) -> None:
        """Remove the rules that have been added since a `checkpoint`."""
        rules, names, self.size_bytes = checkpoint
        del self._rules[rules:]
        self._pieces.clear()
        self._names = dict(islice(self._names.items(), names))

    def rule(self, body: str) -> str:
        """Return the name of a rule with this body."""
        return self._named("rule", "", body)

    def lexeme(self, *conditions: str, is_lazy: bool = False) -> str:
        """Match text that fits all of some regular expressions. A lazy lexeme ends as soon as it can."""
        body = " & ".join(conditions)
        return self._named("until", "[lazy]", body) if is_lazy else self._named("TEXT", "", body)

    def _named(self, stem: str, attribute: str, body: str) -> str:
        if (stem, body) not in self._names:
            self._names[stem, body] = self.new_name(stem)
            self.define(self._names[stem, body] + attribute, body)
        return self._names[stem, body]

    def parts(self, text: str) -> list[str]:
        """Split a string of the format into added tokens and the text between them."""
        # As one literal, "to=self" would rule out a call of the tool "search".
        return [each for part in self._split.split(text) for each in re.split("(?<= to=)", part) if each]

    def first_mark(self, text: str) -> str | None:
        """Return the first added token in a string."""
        return next((part for part in self.parts(text) if part in self.marks), None)

    def text(self, text: str, **filled: str) -> str:
        """Match a string of the format, with its markers as tokens. ``filled`` has expressions for placeholders."""
        words = _PLACEHOLDERS | filled
        pieces = re.split(f"({'|'.join(words)})", text)
        return " ".join(words.get(piece) or self._piece(piece) for piece in pieces).strip()

    def _piece(self, piece: str) -> str:
        """Match text without placeholders. The same few pieces recur for every parameter of every tool."""
        if piece not in self._pieces:
            self._pieces[piece] = " ".join(map(self._part, self.parts(piece)))
        return self._pieces[piece]

    def _part(self, part: str) -> str:
        """Match a marker or a literal. Whitespace around tags is optional, since related models differ in it."""
        if part in self.marks:
            return f"<[{self.marks[part]}]>"
        text = part.strip(" \n")
        before, _, behind = part.partition(text) if text else (part, "", "")
        optional = [[f"{literal(space)}?" for space in spaces] for spaces in (before, behind)]
        pieces = _BETWEEN_TAGS.split(text)
        inner = " ".join(literal(piece) + "?" * (at % 2) for at, piece in enumerate(pieces) if piece)
        return " ".join([*optional[0], self.lexeme(inner) if len(pieces) > 1 else inner, *optional[1]])

    def any_token(self, stops: Collection[str]) -> str:
        """Match any token except the first added one of each string in ``stops``. There must be one."""
        return f"<[^{_ranges(self._first_ids(stops))}]>"

    def added_token(self, stops: Collection[str]) -> str:
        """Match an added token, except the first one of each string in ``stops``. Returns "" if none is left."""
        ids = set(self.marks.values()) - self._first_ids(stops)
        return f"<[{_ranges(ids)}]>" if ids else ""

    def _first_ids(self, texts: Collection[str]) -> set[int]:
        return {self.marks[mark] for mark in map(self.first_mark, texts) if mark is not None}

    def free_text(self, stops: Sequence[str], patterns: Sequence[str] = (), ending: str | None = None) -> str:
        """Match any output that has none of the ``stops``, neither as tokens nor spelled with ordinary ones.

        Args:
            stops: Strings of the format.
            patterns: Regular expressions that must not occur either.
            ending: Plain text that must end the output. It may end in a stop.
        """
        unwanted = [*map(literal, stops), *patterns]
        text = f"{self.lexeme(_SOME_TEXT, without(unwanted))}?"
        last = text
        if ending:
            last = self.lexeme(f"({ANY_TEXT} & {without(unwanted)}) {literal(ending)}")
        token = self.added_token(stops)
        # Two lexemes in a row could spell a stop between them, so a token always separates them.
        return f"{self.rule(f'({text} {token})*')} {last}" if token else last

    def up_to(self, end: str, stops: Sequence[str], patterns: Sequence[str] = ()) -> str:
        """Match text without ``stops`` that fits all ``patterns``, and then the marker ``end``."""
        first = self.parts(end)[0]
        stops = [end, *stops]
        if not patterns and first in self.marks:
            return f"{self.free_text(stops)} {self.text(end)}"
        if not patterns:
            return f"{self.free_text(stops, ending=first)} {self.text(end.removeprefix(first))}"
        text = " & ".join([*patterns, without(map(literal, stops))])
        if first in self.marks:
            self.expect_token_after_intersection()
            return f"{self.lexeme(text)} {self.text(end)}"
        return f"{self.lexeme(f'({text}) {literal(first)}')} {self.text(end.removeprefix(first))}"


def _ranges(ids: Iterable[int]) -> str:
    runs = groupby(enumerate(sorted(ids)), key=lambda pair: pair[1] - pair[0])
    spans = [[token for _, token in run] for _, run in runs]
    return ",".join(f"{span[0]}-{span[-1]}" if len(span) > 1 else str(span[0]) for span in spans)
