"""The string formats of JSON Schema, as patterns."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from meshmoe.chat.schema.languages import Language, LanguageError, intersection, is_empty
from meshmoe.chat.schema.patterns import language_of


class Format(NamedTuple):
    """Two patterns that enclose a format.

    Attributes:
        generated: Matches only valid strings, and all that are in common use.
        possible: Matches every valid string. It decides what to avoid where a value must not have the format.
        local: Matches the times without an offset, which RFC 3339 lacks.
    """

    generated: str
    possible: str = ""
    local: str = ""

    def beside(self, pattern: Language) -> Format:
        """Return what the format means beside a pattern. zod describes a local time by a pattern without an offset."""
        with suppress(LanguageError):
            if self.local and is_empty(intersection(pattern, language_of(self.generated))):
                return Format(self.local, f"{self.local}|{self.possible}")
        return self


_LEAP_YEAR = r"(\d\d(0[48]|[2468][048]|[13579][26])|(0[48]|[2468][048]|[13579][26])00)"
_DAY = r"((0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)"
_DATE = rf"(([1-9]\d\d\d|0[1-9]\d\d|00[1-9]\d|000[1-9])-{_DAY}|{_LEAP_YEAR}-02-29)"
_MINUTE = r"([01]\d|2[0-3]):[0-5]\d"
_TIME = rf"{_MINUTE}:[0-5]\d(\.\d{{1,9}})?([Zz]|[+-]{_MINUTE})"
_LOCAL_TIME = rf"{_MINUTE}(:[0-5]\d(\.\d{{1,9}})?)?"
_HOURS = r"T(\d+H(\d+M(\d+S)?)?|\d+M(\d+S)?|\d+S)"
_DURATION = rf"P((\d+Y(\d+M(\d+D)?)?|\d+M(\d+D)?|\d+D)({_HOURS})?|{_HOURS}|\d+W)"

_OCTET = r"(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)"
_IPV4 = rf"{_OCTET}(\.{_OCTET}){{3}}"
_HEX = "[0-9A-Fa-f]"
_PIECE = f"{_HEX}{{1,4}}"


def _pieces(most: int) -> str:
    return f"({_PIECE}(:{_PIECE}){{0,{most - 1}}})?" if most else ""


_SHORTENED = "|".join(f"{_pieces(count)}::{_pieces(7 - count)}" for count in range(8))
_IPV6 = f"({_PIECE}(:{_PIECE}){{7}}|{_SHORTENED}|::([Ff]{{4}}:)?{_IPV4})"

# Two dashes in a row would have to be valid Punycode. The counts keep a label within 63 characters, and a name
# within 253, without the intersections that would make the lexer slow.
_ALNUM = "[A-Za-z0-9]"
_LONG_LABEL = f"({_ALNUM}(-?{_ALNUM}){{0,31}}|{_ALNUM}{{33,63}})"
_SHORT_LABEL = f"{_ALNUM}(-?{_ALNUM}){{0,14}}"
_HOST = rf"{_LONG_LABEL}(\.{_LONG_LABEL}(\.{_SHORT_LABEL}){{0,4}})?"
_ATOM = "[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]"
_EMAIL = rf"{_ATOM}(\.?{_ATOM}){{0,31}}@{_HOST}"

_PERCENT = f"%{_HEX}{{2}}"
_IN_NAME = f"([A-Za-z0-9._~!$&'()*+,;=-]|{_PERCENT})"
_IN_PATH = f"([A-Za-z0-9._~!$&'()*+,;=:@-]|{_PERCENT})"
_SEGMENTS = f"(/{_IN_PATH}*)*"
_PORT = r"(\d{1,4}|[1-5]\d{4}|6[0-4]\d{3}|65[0-4]\d\d|655[0-2]\d|6553[0-5])"
_AUTHORITY = rf"//(({_IN_NAME}|:)*@)?({_IN_NAME}*|\[{_IPV6}\])(:{_PORT})?{_SEGMENTS}"
_ABSOLUTE_PATH = f"/({_IN_PATH}+{_SEGMENTS})?"
_QUERY = rf"(\?({_IN_PATH}|[/?])*)?(#({_IN_PATH}|[/?])*)?"
_URI = f"[A-Za-z][A-Za-z0-9+.-]*:({_AUTHORITY}|{_ABSOLUTE_PATH}|{_IN_PATH}+{_SEGMENTS}){_QUERY}"
_REFERENCE = f"({_URI}|({_AUTHORITY}|{_ABSOLUTE_PATH}|({_IN_NAME}|@)+{_SEGMENTS})?{_QUERY})"
_VARIABLE = r"\w+(\*|:[1-9]\d{0,3})?"
_TEMPLATE = rf"([A-Za-z0-9._~!$&()*+,;=:@/?#\[\]-]|{_PERCENT}|\{{[+#./;?&]?{_VARIABLE}(,{_VARIABLE})*\}})*"
_POINTER = "(/([^~/]|~[01])*)*"

_REGEX_ESCAPE = r"\\[dDwWsSnrt$()*+./?\[\\\]^{|}]"
_REGEX_CLASS = rf"\[\^?(a-z|A-Z|0-9|a-f|A-F|1-9|[\w !#$%()*+,./:;<=>?@{{|}}]|{_REGEX_ESCAPE})+-?\]"
_REGEX_REPEAT = r"(([*+?]|\{\d\d?,?\}|\{[01],[1-9]\d?\}|\{\d,[1-9]\d\})\??)?"
_REGEX_PART = rf"([$^|]|\\b|([^$()*+?\[\\\]^{{|}}\x00-\x1f]|{_REGEX_ESCAPE}|{_REGEX_CLASS}){_REGEX_REPEAT})"
_REGEX = rf"({_REGEX_PART}|\((\?:)?{_REGEX_PART}*\){_REGEX_REPEAT})*"

_SCHEME = "^[A-Za-z][A-Za-z0-9+.-]*:"

FORMATS = {
    "date": Format(f"^{_DATE}$", r"^\d{4}-\d\d-\d\d$"),
    "time": Format(f"^{_TIME}$", r"^\d\d:\d\d:\d\d", f"^{_LOCAL_TIME}$"),
    "date-time": Format(f"^{_DATE}[Tt]{_TIME}$", r"^\d{4}-\d\d-\d\d[Tt ]\d\d:", f"^{_DATE}[Tt ]{_LOCAL_TIME}$"),
    "duration": Format(f"^{_DURATION}$", "^P[0-9T]"),
    "email": Format(f"^{_EMAIL}$", "@"),
    "idn-email": Format(f"^{_EMAIL}$", "@"),
    "hostname": Format(f"^{_HOST}$", "^[A-Za-z0-9.-]+$"),
    "idn-hostname": Format(f"^{_HOST}$", "^[^ :/@]+$"),
    "ipv4": Format(f"^{_IPV4}$", f"^{_IPV4}$"),
    "ipv6": Format(f"^{_IPV6}$", "^[0-9A-Fa-f]*:[0-9A-Fa-f:.]+$"),
    "uuid": Format(f"^{_HEX}{{8}}(-{_HEX}{{4}}){{3}}-{_HEX}{{12}}$", "^[0-9A-Fa-f-]{36}$"),
    "uri": Format(f"^{_URI}$", _SCHEME),
    "iri": Format(f"^{_URI}$", _SCHEME),
    "uri-reference": Format(f"^{_REFERENCE}$", "^[^ ]*$"),
    "iri-reference": Format(f"^{_REFERENCE}$", "^[^ ]*$"),
    "uri-template": Format(f"^{_TEMPLATE}$", "^[^ ]*$"),
    "json-pointer": Format(f"^{_POINTER}$", f"^{_POINTER}$"),
    "relative-json-pointer": Format(rf"^(0|[1-9]\d*)(#|{_POINTER})$", r"^\d"),
    "regex": Format(f"^{_REGEX}$"),
}
FORMATS |= {
    f"uuid{version}": Format(f"^{_HEX}{{8}}-{_HEX}{{4}}-{version}{_HEX}{{3}}-[89ABab]{_HEX}{{3}}-{_HEX}{{12}}$")
    for version in range(1, 9)
}
"""pydantic names a UUID's version in the format."""
