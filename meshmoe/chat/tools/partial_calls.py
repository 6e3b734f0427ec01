"""Converts the arguments of a tool call to JSON, the same way whether they are complete or still being generated.

A parser emits only what no later text can change, so a stream is always the beginning of the whole response. It repairs
a slip whose meaning is certain, and stops at any other. The call is then *invalid*, and ends like this:

    {"path": "a.py", "content": "half a fi", "path": null, "content": null, "arguments": "what was not understood"]

The wrong bracket is rejected even by clients that complete open JSON. One that repairs it gets null for each argument,
because JSON parsers keep the last value of a key.

A key with two values usually shows that a bracket or tag is missing, so it makes a call invalid. Under a grammar,
nothing is missing, but the keys of a record can repeat. The parsers then get ``may_repeat``, and the last value counts.
"""

from __future__ import annotations

import json
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Generator
from typing import Any

from meshmoe.chat.tools.call_syntax import GEMMA_QUOTE, LENIENT_JSON, Ending
from meshmoe.core.nesting import parse_lenient_json

type Parsing[T] = Generator[None, None, T]
"""A step of a parser. It yields when it needs more text."""

_SURROGATE = re.compile("[\ud800-\udfff]")
_NEXT = re.compile(r"\s*+(?=\S)")


class UnreadableCallError(Exception):
    """The meaning of a call's text is not certain."""


def json_text(value: Any) -> str:
    """Encode a value. A lone surrogate becomes U+FFFD, as in requests, because UTF-8 cannot represent it."""
    return _SURROGATE.sub("\ufffd", json.dumps(value, ensure_ascii=False))


def _object_in(written: str) -> dict[str, Any] | None:
    try:
        found = parse_lenient_json(written)
    except ValueError:
        return None
    return found if isinstance(found, dict) else None


def is_valid(written: str) -> bool:
    """Return whether a call's arguments are a JSON object."""
    return _object_in(written) is not None


def withdrawn_keys(written: str) -> list[str]:
    """Return the keys of arguments that a parser has marked as invalid, or an empty list for any other text."""
    found = _object_in(written[:-1] + "}") if written.endswith("]") else None
    return list(found or ())


def arguments_object(written: str) -> dict[str, Any]:
    """Parse a call's arguments for clients that require an object. Anything else goes under the key ``arguments``."""
    found = _object_in(written)
    return dict.fromkeys(withdrawn_keys(written)) | {"arguments": written} if found is None else found


def invalid_arguments(text: str) -> str:
    """Return the arguments of an invalid call of which nothing has been emitted. ``text`` is what the model wrote."""
    return json_text({"arguments": text})[:-1] + "]"


class PartialCall(ABC):
    """A call whose arguments are being generated. Strings are emitted as they grow, other values once complete.

    Attributes:
        name: The tool's name.
        emitted: The JSON that `advance` has returned so far.
    """

    def __init__(self, name: str, begin: int, *, may_repeat: bool) -> None:
        """Start parsing at the offset ``begin`` of the call's text."""
        self._may_repeat = may_repeat
        self.name = name
        self.emitted = ""
        self._text = ""
        self._at = begin
        self._ending: Ending | None = None
        """How the text has ended. None while it grows."""
        self._values: dict[str, Any] = {}
        self._new: list[str] = []
        self._in_string = False
        self._is_read = False
        self._steps = self._run()

    def advance(self, text: str) -> str:
        """Return the JSON that has become certain since the last call. ``text`` is all of the call's text so far."""
        self._text = text
        next(self._steps, None)
        new = "".join(self._new)
        self._new.clear()
        self.emitted += new
        return new

    def finish(self, text: str, ending: Ending) -> int | None:
        """Parse the call's complete text. Returns the offset after the arguments, or None if they are invalid."""
        self._ending = ending
        self.advance(text)
        return self._at if self._is_read else None

    def as_valid(self) -> str:
        """Return the arguments, after `finish` has succeeded."""
        return (self.emitted or "{") + "}"

    def as_invalid(self) -> str:
        """Return `emitted`, followed by the end of an invalid call."""
        withdrawn = dict.fromkeys(self._values) | {"arguments": self._text[self._at :]}
        return self.emitted + self._ending_with(withdrawn)[:-1] + "]"

    def rest(self, arguments: str) -> str:
        """Return what follows `emitted`, given the complete call's arguments."""
        return arguments[len(self.emitted) :]

    def rest_of_object(self, values: dict[str, Any]) -> str:
        """Return what follows `emitted` so that the whole is valid JSON with these values, repeating keys if needed."""
        whole = json_text(values)
        if whole.startswith(self.emitted):
            return self.rest(whole)
        return self._ending_with(dict.fromkeys(self._values) | values)

    def _ending_with(self, values: dict[str, Any]) -> str:
        if not self.emitted:
            return json_text(values)
        return ('", ' if self._in_string else ", ") + json_text(values)[1:]

    def _run(self) -> Parsing[None]:
        try:
            yield from self._parse()
        except UnreadableCallError:
            return
        self._is_read = True

    @abstractmethod
    def _parse(self) -> Parsing[None]:
        """Parse the arguments, and emit them. Raises `UnreadableCallError`."""

    def _look(self, pattern: re.Pattern[str], at: int | None = None) -> Parsing[re.Match[str] | None]:
        """Wait until a pattern matches and some text follows it, or until the text is complete."""
        while True:
            found = pattern.match(self._text, self._at if at is None else at)
            if self._ending is not None or (found is not None and found.end() < len(self._text)):
                return found
            yield

    def _expect(self, pattern: re.Pattern[str]) -> Parsing[re.Match[str]]:
        found = yield from self._look(pattern)
        if found is None:
            raise UnreadableCallError
        self._at = found.end()
        return found

    def _peek(self) -> Parsing[str]:
        """Skip whitespace, and return the next character, or an empty string at the end of the text."""
        space = yield from self._look(_NEXT)
        self._at = len(self._text) if space is None else space.end()
        return self._text[self._at : self._at + 1]

    def _member(self, key: str, value: Any) -> None:
        if key not in self._values or (self._may_repeat and _conflicts(self._values, key, value)):
            self._emit_key(key)
            self._new.append(json_text(value))
        store(self._values, key, value, may_repeat=self._may_repeat)

    def _begin_string(self, key: str) -> None:
        self._emit_key(key)
        self._values[key] = ""
        self._new.append('"')
        self._in_string = True

    def _extend_string(self, more: str) -> None:
        if self._in_string:
            self._new.append(json_text(more)[1:-1])

    def _end_string(self, key: str, value: str) -> None:
        self._values[key] = value
        self._new.append('"')
        self._in_string = False

    def _emit_key(self, key: str) -> None:
        self._new.append(f"{', ' if self._values else '{'}{json_text(key)}: ")


def store(members: dict[str, Any], key: str, value: Any, *, may_repeat: bool) -> None:
    """Add a member to an object. Raises `UnreadableCallError` if its key has another value, unless it may repeat."""
    if not may_repeat and _conflicts(members, key, value):
        raise UnreadableCallError
    members[key] = value


def _conflicts(members: dict[str, Any], key: str, value: Any) -> bool:
    return key in members and json_text(members[key]) != json_text(value)


_DEPTH_MAX = 64
"""It is below the limit for requests, so that a client can send any call back inside its next request."""
_HEX = "[0-9a-fA-F]"
_ESCAPE = rf'\\["\\/bfnrt]|\\u(?![dD][89abAB]){_HEX}{{4}}|\\u[dD][89abAB]{_HEX}{{2}}\\u{_HEX}{{4}}'
_CHARACTERS = re.compile(rf'(?:[^"\\]+|{_ESCAPE})*+')
"""The complete characters of a JSON string. The first half of a surrogate pair waits for the second."""
_ODD_ESCAPE = re.compile(r"\\(?:[^u]|u.{10})", re.DOTALL)
"""Enough text to tell what a backslash means."""
_GOOD_ESCAPE = re.compile(_ESCAPE)
_UNICODE_ESCAPE = re.compile(rf"\\u{_HEX}{{4}}")
_AFTER_QUOTE = re.compile(r'"\s*+(?:,\s*+)?+(?P<next>.)', re.DOTALL)
_SEPARATOR_IN_STRING = re.compile(r""""\s*(?::|,\s*["']?[\w.$-]+["']?\s*:)""")
_BAD = rf'\\(?!["/bfnrt]|u{_HEX}{{4}})'
_LOST_BACKSLASH = re.compile(
    rf"\\[bf]|{_BAD}[\w.-]{{0,255}}\\[nrt]|\\[nrt][\w.-]{{0,255}}{_BAD}|\b[A-Za-z]:\\[nrt]\w+[ \\]"
)
r"""Escapes that are probably not meant as such if the string has a bad one, as in ``\bword\d`` or ``C:\dir\new``."""
_BARE_KEY = re.compile(r"[\w.$-]++")
_COLON = re.compile(r"\s*:")
_WORD = re.compile(r"[\w.+-]++")
_CONSTANTS = {"True": True, "False": False, "None": None}


def are_escapes_certain(written: str) -> bool:
    """Return whether a string with a bad escape can be read by taking that for a backslash and the others as usual."""
    escapes = written.replace("\\\\", "  ")
    return escapes.count('\\"') % 2 == 0 and not _LOST_BACKSLASH.search(escapes)


class PartialJsonCall(PartialCall):
    r"""A call whose arguments are a JSON object.

    These slips are repaired: raw newlines, a backslash that begins no escape (``\d``), pairs of unescaped quotes in an
    argument's string, unquoted keys, trailing commas, Python's constants, and a missing last brace before an end tag.
    """

    _closing = "}"
    """The bracket that ends the arguments."""

    def _parse(self) -> Parsing[None]:
        if (yield from self._peek()) != "{":
            raise UnreadableCallError
        self._at += 1
        yield from self._arguments()

    def _arguments(self) -> Parsing[None]:
        is_first = True
        while (yield from self._has_more(self._closing, is_first=is_first, may_end=True)):
            is_first = False
            key = yield from self._key()
            is_string = yield from self._is_string_next()
            if is_string and key not in self._values:
                self._begin_string(key)
                value = yield from self._string(is_argument=True)
                self._end_string(key, value)
                continue
            begin = self._at
            try:
                self._member(key, (yield from self._value(0)))
            except UnreadableCallError:
                self._at = begin  # nothing of the value has been emitted
                raise

    def _has_more(self, closing: str, *, is_first: bool, may_end: bool = False) -> Parsing[bool]:
        """Consume the comma before the next element, or the closing bracket."""
        following = yield from self._peek()
        if not following and may_end and not is_first and self._ending == "tag":
            return False
        if not is_first and following != closing:
            if following != ",":
                raise UnreadableCallError
            self._at += 1
            following = yield from self._peek()
        self._at += following == closing
        return following != closing

    def _key(self) -> Parsing[str]:
        if (yield from self._is_string_next()):
            key = yield from self._string()
        else:
            key = (yield from self._expect(_BARE_KEY))[0]
        yield from self._expect(_COLON)
        return key

    def _value(self, depth: int) -> Parsing[Any]:
        if (yield from self._is_string_next()):
            return (yield from self._string())
        bracket = yield from self._peek()
        if bracket not in ("[", "{"):
            return (yield from self._constant())
        if depth > _DEPTH_MAX:
            raise UnreadableCallError
        self._at += 1
        if bracket == "[":
            items: list[Any] = []
            while (yield from self._has_more("]", is_first=not items)):
                items.append((yield from self._value(depth + 1)))
            return items
        members: dict[str, Any] = {}
        while (yield from self._has_more("}", is_first=not members)):
            key = yield from self._key()
            store(members, key, (yield from self._value(depth + 1)), may_repeat=self._may_repeat)
        return members

    def _constant(self) -> Parsing[Any]:
        word = yield from self._look(_WORD)
        if word is None:
            raise UnreadableCallError
        try:
            value = _CONSTANTS[word[0]] if word[0] in _CONSTANTS else json.loads(word[0])
        except ValueError:
            raise UnreadableCallError from None
        if isinstance(value, float) and not math.isfinite(value):
            raise UnreadableCallError
        self._at = word.end()
        return value

    def _is_string_next(self) -> Parsing[bool]:
        return (yield from self._peek()) == '"'

    def _string(self, *, is_argument: bool = False) -> Parsing[str]:
        """Parse a string. Only an argument's own string may have unescaped quotes."""
        self._at += 1
        begin = self._at
        pieces: list[str] = []
        quotes = 0
        has_bad_escape = False
        while True:
            characters = _CHARACTERS.match(self._text, self._at)
            assert characters is not None
            if characters[0]:
                piece = LENIENT_JSON.decode(f'"{characters[0]}"')
                self._at = characters.end()
            elif self._at == len(self._text):
                if self._ending is not None:
                    raise UnreadableCallError
                yield
                continue
            elif self._text[self._at] == "\\":
                piece = yield from self._odd_escape()
                has_bad_escape |= piece == "\\"
            elif is_argument and (yield from self._is_inner_quote()):
                piece = '"'
                quotes += 1
                self._at += 1
            else:
                break
            pieces.append(piece)
            self._extend_string(piece)
        if quotes % 2 or (has_bad_escape and not are_escapes_certain(self._text[begin : self._at])):
            raise UnreadableCallError
        self._at += 1
        return "".join(pieces)

    def _odd_escape(self) -> Parsing[str]:
        """Parse a backslash that begins no complete escape so far. Returns an empty string if it does by now."""
        yield from self._look(_ODD_ESCAPE)
        if _GOOD_ESCAPE.match(self._text, self._at):
            return ""
        if half := _UNICODE_ESCAPE.match(self._text, self._at):
            self._at = half.end()
            return "\ufffd"
        if self._text[self._at + 1 : self._at + 2] in ("", "'"):  # \' may mean a quote, or a backslash and a quote
            raise UnreadableCallError
        self._at += 1
        return "\\"

    def _is_inner_quote(self) -> Parsing[bool]:
        """Return whether the quote at this place belongs to the string, because no JSON can follow it."""
        after = yield from self._look(_AFTER_QUOTE)
        if after is None or after["next"] in (self._closing + '"' if "," in after[0] else self._closing):
            return False
        while self._ending is None:  # such a slip is rare, and judging it takes more than a fixed amount of text
            yield
        if _SEPARATOR_IN_STRING.match(self._text, self._at):
            raise UnreadableCallError
        return True


_QUOTE = re.escape(GEMMA_QUOTE)
_GEMMA_VALUE = rf'{_QUOTE}|["\[{{]|(?:-?\d[\d.eE+-]*|[Tt]rue|[Ff]alse|null|None)\s*(?:[,)\]}}]|\Z)'
"""The start of a value that has no slip."""
_GEMMA_START = re.compile(_GEMMA_VALUE)
_GEMMA_KEY = re.compile(rf'(?P<key>[^,{{}}<>="\n]{{1,128}}?)\s*:(?=\s*(?:{_GEMMA_VALUE}))')
_SIMPLE_KEY = re.compile(r"(?P<key>[\w.$-]+)\s*[:=]")
_UNOPENED_STRING = re.compile(rf"(?<=[:=,\[])(?P<text>(?:(?!{_QUOTE}).)+){_QUOTE}(?=\s*[,)\]}}])", re.DOTALL)
_SINGLE_QUOTED = re.compile(rf"'(?P<text>(?:(?!{_QUOTE})[^'\\])*+)'")
"""A string in Python's syntax that has no escapes."""
_NEXT_MEMBER = re.compile(r",\s*[\w.$-]+\s*[:=]")


class PartialGemmaCall(PartialJsonCall):
    """A call in Gemma's syntax: JSON with unquoted keys, and with unescaped strings between two special tokens.

    These further slips are repaired: parentheses around the arguments, ``=`` after a key, a missing opening quote,
    and single quotes around a string.
    """

    def _parse(self) -> Parsing[None]:
        if (yield from self._peek()) != "(":
            yield from super()._parse()
            return
        self._at += 1
        if (yield from self._peek()) == "{":
            yield from super()._parse()
            self._at += (yield from self._peek()) == ")"
            return
        self._closing = ")"
        yield from self._arguments()

    def _key(self) -> Parsing[str]:
        if (yield from self._peek()) in ('"', GEMMA_QUOTE[0]):
            return (yield from super()._key())
        if self._text.startswith("'", self._at):
            key = (yield from self._expect(_SINGLE_QUOTED))["text"]
            yield from self._expect(_COLON)
            return key
        found = yield from self._look(_GEMMA_KEY)
        found = found or _SIMPLE_KEY.match(self._text, self._at)
        if found is None:
            raise UnreadableCallError
        self._at = found.end()
        return found["key"]

    def _is_string_next(self) -> Parsing[bool]:
        if (yield from self._peek()) == '"':
            return True
        start = yield from self._look(_GEMMA_START)
        return self._unopened_string() is not None if start is None else start[0] == GEMMA_QUOTE

    def _constant(self) -> Parsing[Any]:
        if self._text.startswith("'", self._at):
            return (yield from self._expect(_SINGLE_QUOTED))["text"]
        return (yield from super()._constant())

    def _unopened_string(self) -> re.Match[str] | None:
        """Match a string that lacks only its opening quote, in the complete text of a call."""
        found = _UNOPENED_STRING.match(self._text, self._at)
        if found is None or _NEXT_MEMBER.search(found["text"]) or self._text.count(GEMMA_QUOTE, found.end()) % 2:
            return None
        return found

    def _string(self, *, is_argument: bool = False) -> Parsing[str]:
        if self._text[self._at] == '"':
            return (yield from super()._string(is_argument=is_argument))
        start = yield from self._look(_GEMMA_START)
        if start is not None:
            self._at = start.end()
        elif self._unopened_string() is None:
            raise UnreadableCallError
        begin = self._at
        while (end := self._text.find(GEMMA_QUOTE, self._at)) < 0:
            certain = max(self._at, len(self._text) - len(GEMMA_QUOTE))
            self._extend_string(self._text[self._at : certain])
            self._at = certain
            if self._ending is not None:
                raise UnreadableCallError
            yield
        self._extend_string(self._text[self._at : end])
        self._at = end + len(GEMMA_QUOTE)
        return self._text[begin:end]


def json_value(text: str, begin: int = 0, *, may_repeat: bool) -> tuple[Any, int]:
    """Parse a JSON value in complete text, with repairs. Returns it and its end. Raises `UnreadableCallError`."""
    parser = PartialJsonCall("", begin, may_repeat=may_repeat)
    parser._text = text
    parser._ending = "stop"
    try:
        next(parser._value(0))
    except StopIteration as done:
        return done.value, parser._at
    raise AssertionError("a parser does not wait for text that is complete")
