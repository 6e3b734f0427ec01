"""Translates a schema's ``pattern`` to the set of strings in which it finds a match.

llguidance has no assertions, but it can intersect and negate. A lookahead restricts all that follows it, so ``(?!A)B``
becomes the strings that match ``B`` and do not begin with ``A``. A lookbehind restricts all that precedes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import takewhile

from meshmoe.chat.schema import pattern_syntax as syntax
from meshmoe.chat.schema.languages import CHARACTER, NOTHING, Language, LanguageError, complement, intersection, union
from meshmoe.chat.schema.pattern_syntax import END, START, Choices, Group, Look, Plain

type _Sequence = list[Plain | Look]

_SEQUENCES_MAX = 128
"""How many sequences the groups with assertions may be multiplied out to."""
_LANGUAGE_CHARS_MAX = 1 << 17

_ANY_TEXT = Plain(f"{CHARACTER}*", may_be_empty=True)
_EMPTY: Language = "/(?:)/"


@lru_cache(maxsize=512)
def language_of(pattern: str) -> Language:
    """Return the strings that a pattern accepts.

    Raises:
        LanguageError: The pattern is invalid, or a grammar cannot enforce it.
    """
    return _whole([[_ANY_TEXT, Group(syntax.parse(pattern)), _ANY_TEXT]], has_start=True, has_end=True)


def _whole(choices: Choices, *, has_start: bool, has_end: bool) -> Language:
    """Return the texts that match in full. ``has_start`` and ``has_end`` say which ends they share with the string."""
    found = union(*(_language(parts, has_start=has_start, has_end=has_end) for parts in _sequences(choices)))
    if len(found) > _LANGUAGE_CHARS_MAX:
        raise LanguageError("is too complex")
    return found


def _sequences(choices: Choices) -> list[_Sequence]:
    """Multiply out the groups that have assertions in them."""
    found: list[_Sequence] = []
    for parts in choices:
        heads: list[_Sequence] = [[]]
        for at, part in enumerate(parts):
            if isinstance(part, Group):
                heads = _product(heads, _group_sequences(part, parts[:at], parts[at + 1 :]))
            else:
                for head in heads:
                    head.append(part)
        found += heads
    return found


def _product(heads: list[_Sequence], tails: list[_Sequence]) -> list[_Sequence]:
    if len(heads) * len(tails) > _SEQUENCES_MAX:
        raise LanguageError("has too many assertions")
    return [head + tail for head in heads for tail in tails]


def _group_sequences(group: Group, before: Sequence[object], after: Sequence[object]) -> list[_Sequence]:
    if group is syntax.BOUNDARY and _is_word(after[:1]):
        return [[syntax.NOT_AFTER_WORD]]
    if group is syntax.BOUNDARY and _is_word(before[-1:]):
        return [[syntax.NOT_BEFORE_WORD]]
    once = _sequences(group.choices)
    if group.most is None or group.most > 4:
        match once, after:
            # The idiom ((?!A).)*$ says that A begins nowhere in the rest of the string.
            case [[Look(inner, True, True), Plain(is_character=True) as each]], [following, *_] if following is END:
                anywhere: Choices = [[_ANY_TEXT, Look([[each]], is_ahead=True, is_negative=False), Group(inner)]]
                return [[Look(anywhere, True, True), syntax.repeated(each, group.least, group.most)]]
        raise LanguageError("has an assertion inside a repetition")
    found: list[_Sequence] = []
    power: list[_Sequence] = [[]]
    for count in range(group.most + 1):
        if count:
            power = _product(power, once)
        if count >= group.least:
            found += power
    return found


def _is_word(parts: Sequence[object]) -> bool:
    return any(isinstance(part, Plain) and part.is_word and not part.may_be_empty for part in parts)


def _language(parts: _Sequence, *, has_start: bool, has_end: bool) -> Language:
    """Return the texts that match one sequence in full. See `_whole`."""
    if any(isinstance(part, Look) and not (has_end if part.is_ahead else has_start) for part in parts):
        raise LanguageError("has a lookahead and a lookbehind inside each other")
    begin = max((at for at, part in enumerate(parts) if part is START), default=0)
    end = min((at for at, part in enumerate(parts) if part is END), default=len(parts))
    outside = {at for at, part in enumerate(parts) if isinstance(part, Plain) and not begin <= at < end}
    if not all(isinstance(part := parts[at], Plain) and part.may_be_empty for at in outside):
        return NOTHING
    parts = [part for at, part in enumerate(parts) if at not in outside and part is not START and part is not END]

    # Assertions at the two ends restrict the whole text.
    leading = len(list(takewhile(lambda part: isinstance(part, Look), parts)))
    trailing = len(parts) - len(list(takewhile(lambda part: isinstance(part, Look), reversed(parts))))
    conditions = []
    inner: _Sequence = []
    for at, part in enumerate(parts):
        if isinstance(part, Look) and (at < leading if part.is_ahead else at >= trailing):
            conditions.append(_condition(part, has_start=has_start, has_end=has_end))
        else:
            inner.append(part)
    return intersection(_folded(inner), *conditions)


def _folded(parts: _Sequence) -> Language:
    """Apply the lookbehinds from the left, and the lookaheads from the right."""
    split = next((at for at, part in enumerate(parts) if isinstance(part, Look) and part.is_ahead), len(parts))
    adjacent = list(takewhile(lambda part: isinstance(part, Look), parts[split:]))
    behind = [part for part in adjacent if isinstance(part, Look) and not part.is_ahead]
    ahead = [part for part in adjacent if isinstance(part, Look) and part.is_ahead]
    head = _EMPTY
    for part in [*parts[:split], *behind]:
        if isinstance(part, Plain):
            head = _joined(head, f"/{part.regex}/")
        else:
            head = intersection(head, _condition(part, has_start=True, has_end=False))
    tail = _EMPTY
    for part in reversed([*ahead, *parts[split + len(adjacent) :]]):
        if isinstance(part, Plain):
            tail = _joined(f"/{part.regex}/", tail)
        elif part.is_ahead:
            tail = intersection(tail, _condition(part, has_start=False, has_end=True))
        else:
            raise LanguageError("has a lookbehind after a lookahead")
    return _joined(head, tail)


def _condition(look: Look, *, has_start: bool, has_end: bool) -> Language:
    """Return the texts that may follow a lookahead, or precede a lookbehind."""
    choices: Choices = [[Group(look.choices), _ANY_TEXT] if look.is_ahead else [_ANY_TEXT, Group(look.choices)]]
    found = _whole(choices, has_start=has_start, has_end=has_end)
    return complement(found) if look.is_negative else found


def _joined(first: Language, second: Language) -> Language:
    if _EMPTY in (first, second):
        return second if first == _EMPTY else first
    if first.startswith("/") and second.startswith("/"):
        return first[:-1] + second[1:]
    return f"({first} {second})"
