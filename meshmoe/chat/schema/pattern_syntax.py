r"""Parses a regular expression in JavaScript's dialect, which JSON Schema uses.

``\w``, ``\d`` and ``\b`` know only ASCII, and ``.`` matches no line terminator. As in browsers, a dash beside a class
escape, a stray bracket and an unknown escape stand for themselves. pydantic and MCP servers pass on patterns from
other languages, so ``(?i)``, ``(?s)``, ``(?P<name>``, ``\A``, ``\z``, ``\Z`` and ``[[:alpha:]]`` are understood too.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from meshmoe.chat.schema.languages import CHARACTER, LanguageError, escaped

type Choices = list[list[Plain | Look | Group]]
type _Ranges = list[tuple[int, int]]

_LAST = 0x10FFFF
_DEPTH_MAX = 50
_WORD = [(0x30, 0x39), (0x41, 0x5A), (0x5F, 0x5F), (0x61, 0x7A)]
_SPACE = [(9, 13), (0x2000, 0x200A), (0x2028, 0x2029)]
_SPACE += [(code, code) for code in (0x20, 0xA0, 0x1680, 0x202F, 0x205F, 0x3000, 0xFEFF)]
_CLASS_ESCAPES = {"d": _WORD[:1], "w": _WORD, "s": _SPACE}
_LINE_ENDS = [(10, 10), (13, 13), (0x2028, 0x2029)]
_CONTROL_ESCAPES = {"t": 9, "n": 10, "v": 11, "f": 12, "r": 13, "b": 8, "0": 0}
_POSIX_CLASSES = {"alpha": "AZaz", "digit": "09", "alnum": "09AZaz", "upper": "AZ", "lower": "az", "xdigit": "09AFaf"}
_POSIX_CLASSES |= {"space": "\t\r  ", "blank": "\t\t  ", "punct": "!/:@[`{~", "print": " ~", "graph": "!~"}
_POSIX_CLASSES |= {"word": "09AZ__az", "ascii": "\0\x7f", "cntrl": "\0\x1f\x7f\x7f"}
"""The first and last character of each range."""
_SHORT_REPEATS: dict[str, tuple[int, int | None]] = {"*": (0, None), "+": (1, None), "?": (0, 1)}


@dataclass(frozen=True)
class Plain:
    """A part without assertions.

    Attributes:
        regex: The part in the syntax of `meshmoe.chat.schema.languages`.
        may_be_empty: Whether it matches the empty string.
        is_word: Whether it matches only word characters.
        is_character: Whether it is one class of characters.
    """

    regex: str
    may_be_empty: bool = False
    is_word: bool = False
    is_character: bool = False


@dataclass(frozen=True)
class Look:
    """A lookahead or a lookbehind."""

    choices: Choices
    is_ahead: bool
    is_negative: bool


@dataclass(frozen=True)
class Group:
    """A group with assertions in it, which is repeated ``least`` to ``most`` times."""

    choices: Choices
    least: int = 1
    most: int | None = 1


START = Look([[Plain(CHARACTER)]], is_ahead=False, is_negative=True)
END = Look([[Plain(CHARACTER)]], is_ahead=True, is_negative=True)
AFTER_WORD, NOT_AFTER_WORD, BEFORE_WORD, NOT_BEFORE_WORD = (
    Look([[Plain(r"[0-9A-Z\x5fa-z]")]], is_ahead, is_negative)
    for is_ahead in (False, True)
    for is_negative in (False, True)
)
BOUNDARY = Group([[AFTER_WORD, NOT_BEFORE_WORD], [NOT_AFTER_WORD, BEFORE_WORD]])
NO_BOUNDARY = Group([[AFTER_WORD, BEFORE_WORD], [NOT_AFTER_WORD, NOT_BEFORE_WORD]])
_ASSERTIONS: dict[str, Look | Group] = {"^": START, r"\A": START, "$": END, r"\z": END, r"\Z": END}
_ASSERTIONS |= {r"\b": BOUNDARY, r"\B": NO_BOUNDARY}


def parse(pattern: str) -> Choices:
    """Return a pattern's alternatives, each as a sequence. Raises `LanguageError`."""
    return _Parser(pattern).whole()


def repeated(part: Plain, least: int, most: int | None) -> Plain:
    """Repeat a part ``least`` to ``most`` times."""
    inner = part.regex if part.is_character else f"(?:{part.regex})"
    return Plain(f"{inner}{{{least},{'' if most is None else most}}}", part.may_be_empty or not least, part.is_word)


class _Parser:
    def __init__(self, pattern: str) -> None:
        self._pattern = pattern
        self._at = 0
        self._flags = set[str]()

    def whole(self) -> Choices:
        choices = self._choices(0)
        if self._at < len(self._pattern):
            raise _invalid("a parenthesis closes nothing")
        return choices

    def _take(self, regex: str) -> re.Match[str] | None:
        found = re.compile(regex, re.DOTALL).match(self._pattern, self._at)
        if found:
            self._at = found.end()
        return found

    def _choices(self, depth: int) -> Choices:
        if depth > _DEPTH_MAX:
            raise LanguageError("is too complex")
        choices: Choices = [[]]
        while self._at < len(self._pattern) and self._pattern[self._at] != ")":
            if self._take(r"\|"):
                choices.append([])
            elif flags := self._take(r"\(\?([a-z]*)(?:-([a-z]+))?\)"):
                self._set_flags(flags)
            else:
                choices[-1].append(self._with_repetition(self._atom(depth)))
        return choices

    def _set_flags(self, flags: re.Match[str]) -> None:
        if unknown := set(flags[1]) - set("isu"):
            raise LanguageError(f"has the flag {min(unknown)}")
        self._flags = (self._flags | set(flags[1])) - set(flags[2] or "")

    def _with_repetition(self, atom: Plain | Look | Group) -> Plain | Look | Group:
        found = self._take(r"(?:([*+?])|\{([0-9]{1,9})(,?)([0-9]{0,9})\})\??")
        if found is None:
            return atom
        if found[1]:
            least, most = _SHORT_REPEATS[found[1]]
        else:
            least = int(found[2])
            most = int(found[4]) if found[4] else None
            most = most if found[3] else least
        if most is not None and most < least:
            raise _invalid("the numbers of a repetition are out of order")
        return repeated(atom, least, most) if isinstance(atom, Plain) else Group([[atom]], least, most)

    def _atom(self, depth: int) -> Plain | Look | Group:
        if assertion := self._take(r"[$^]|\\[AzZbB]"):
            return _ASSERTIONS[assertion[0]]
        if self._take(r"\("):
            return self._group(depth)
        if self._take(r"\\[1-9]|\\k<"):
            raise LanguageError("has a backreference")
        if self._take("[*+?]"):
            raise _invalid("a repetition follows nothing")
        if self._take(r"\."):
            return _characters([] if "s" in self._flags else _LINE_ENDS, "", is_negated=True)
        if opening := self._take(r"\[\^?"):
            return self._class(is_negated=opening[0] == "[^")
        member = self._member()
        if isinstance(member, str):
            return _characters([], member)
        return _characters(self._cased(member))

    def _group(self, depth: int) -> Plain | Look | Group:
        outer_flags = self._flags
        look = self._take(r"\?(<?)([=!])")
        if not look and (flags := self._take(r"\?([a-z]*)(?:-([a-z]+))?:")):
            self._set_flags(flags)
        elif not look:
            self._take(r"\?P?<[\w$]+>")
        choices = self._choices(depth + 1)
        self._flags = outer_flags
        if not self._take(r"\)"):
            raise _invalid("a parenthesis is not closed")
        if look:
            return Look(choices, is_ahead=not look[1], is_negative=look[2] == "!")
        plain = [[part for part in parts if isinstance(part, Plain)] for parts in choices]
        if list(map(len, plain)) != list(map(len, choices)):
            return Group(choices)
        if len(plain) == len(plain[0]) == 1:
            return plain[0][0]
        return Plain(
            f"(?:{'|'.join(''.join(part.regex for part in parts) for parts in plain)})",
            may_be_empty=any(all(part.may_be_empty for part in parts) for parts in plain),
            is_word=all(part.is_word for parts in plain for part in parts),
        )

    def _class(self, *, is_negated: bool) -> Plain:
        ranges: _Ranges = []
        properties = ""
        while not self._take(r"\]"):
            if posix := self._take(rf"\[:({'|'.join(_POSIX_CLASSES)}):\]"):
                codes = list(map(ord, _POSIX_CLASSES[posix[1]]))
                ranges += zip(codes[::2], codes[1::2], strict=True)
                continue
            members = [self._member()]
            if self._take(r"-(?!\])"):
                members += [ord("-"), self._member()]
            match members:
                case [int(first), _, int(last)]:
                    if last < first:
                        raise _invalid("a range of characters is out of order")
                    members = [[(first, last)]]
            for member in members:
                if isinstance(member, str):
                    properties += member
                else:
                    ranges += self._cased(member)
        return _characters(ranges, properties, is_negated=is_negated)

    def _member(self) -> int | _Ranges | str:
        """Parse one character or escape. Returns its code point, its ranges, or a Unicode property in Rust's syntax."""
        if found := self._take(r"\\([dwsDWS])"):
            ranges = _CLASS_ESCAPES[found[1].lower()]
            return _inverted(ranges) if found[1].isupper() else ranges
        if found := self._take(r"\\[pP](?:\{[A-Za-z0-9_=]+\}|[A-Z])"):
            return found[0]
        if found := self._take(r"(?i)\\u(d[89ab][0-9a-f]{2})\\u(d[c-f][0-9a-f]{2})"):
            return ord(bytes.fromhex(found[1] + found[2]).decode("utf-16-be"))
        if found := self._take(r"\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|[ux]\{([0-9a-fA-F]{1,6})\})"):
            return min(int(found[1] or found[2] or found[3], 16), _LAST)
        if found := self._take(r"\\c([A-Za-z])"):
            return ord(found[1]) % 32
        if found := self._take(r"\\([0-3][0-7]{2}|[0-7]{1,2})"):
            return int(found[1], 8)
        if found := self._take(r"\\(.)"):
            return _CONTROL_ESCAPES.get(found[1], ord(found[1]))
        if found := self._take(r"[^\\]"):
            return ord(found[0])
        raise _invalid("it ends inside a class or an escape")

    def _cased(self, member: int | _Ranges) -> _Ranges:
        """Return ranges of characters, with their other case if the flag ``i`` is set."""
        ranges = [(member, member)] if isinstance(member, int) else member
        if "i" not in self._flags:
            return ranges
        letters = (chr(code) for first, last in ranges for code in range(first, min(last, first + 0x600) + 1))
        others = ((letter, letter.swapcase()) for letter in letters)
        codes = [ord(other) for letter, other in others if len(other) == 1 and other.swapcase() == letter]
        return [*ranges, *((code, code) for code in codes)]


def _characters(ranges: _Ranges, properties: str = "", *, is_negated: bool = False) -> Plain:
    """Return the class with some ranges and Unicode properties. Surrogates are left out, because UTF-8 has none."""
    ranges = _inverted([*_inverted(ranges), (0xD800, 0xDFFF)])
    inside = "".join(escaped(first) + (f"-{escaped(last)}" if last > first else "") for first, last in ranges)
    is_word = all(any(low <= first and last <= high for low, high in _WORD) for first, last in ranges)
    if not inside and not properties:
        return Plain(CHARACTER if is_negated else f"[^{CHARACTER[1:]}", is_character=True)
    is_letter = len(inside) == 1 and not properties and not is_negated
    regex = inside if is_letter else f"[{'^' if is_negated else ''}{inside}{properties}]"
    return Plain(regex, is_word=is_word and not properties and not is_negated, is_character=True)


def _inverted(ranges: _Ranges) -> _Ranges:
    found = []
    start = 0
    for first, last in sorted(ranges):
        if first > start:
            found.append((start, first - 1))
        start = max(start, last + 1)
    return [*found, (start, _LAST)] if start <= _LAST else found


def _invalid(why: str) -> LanguageError:
    return LanguageError(f"is not a regular expression ({why})")
