"""Intersects and subtracts two forms. Their children are only collected here, and are resolved later."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from fractions import Fraction

from meshmoe.chat.schema.languages import ANYTHING, complement, exactly, intersection
from meshmoe.chat.schema.shapes import Array, Bound, Constants, Number, Scalar, Text, exact
from meshmoe.chat.schema.terms import EVERY_ARRAY, EVERY_OBJECT, FALSE, TRUE, Form, Members, Terms, joined

type Negate = Callable[[Terms], Terms]
"""Returns the schemas for the values that do not fit some others."""


def higher(first: Bound | None, second: Bound | None) -> Bound | None:
    """Return the stricter of two lower bounds."""
    return max(filter(None, (first, second)), default=None)


def lower(first: Bound | None, second: Bound | None) -> Bound | None:
    """Return the stricter of two upper bounds."""
    return min(filter(None, (first, second)), key=lambda bound: (bound.value, not bound.is_open), default=None)


def both(first: Form, second: Form) -> list[Form]:
    """Return the form of the values that fit two forms, or an empty list if evidently there are none."""
    match first, second:
        case Constants(), _:
            return _constants(_among(first, second))
        case _, Constants():
            return _constants(_among(second, first))
        case Number(), Number():
            low = higher(first.low, second.low)
            high = lower(first.high, second.high)
            avoided = tuple(dict.fromkeys(first.avoided_steps + second.avoided_steps))
            return checked(Number(low, high, _common_multiple(first.step, second.step), avoided))
        case Text(), Text():
            languages = tuple(dict.fromkeys(first.languages + second.languages))
            possible = tuple(dict.fromkeys(first.possible + second.possible))
            return checked(Text(*_counts(first, second), languages, possible))
        case Array(), Array():
            return checked(_both_arrays(first, second))
        case Members(), Members():
            return checked(_both_objects(first, second))
    return []


def checked(form: Form) -> list[Form]:
    """Return a form with tight bounds, or an empty list if they leave no value."""
    if isinstance(form, Constants):
        return _constants(form.values)
    if isinstance(form, Number):
        return _checked_number(form)
    least = max(form.least, len(form.required)) if isinstance(form, Members) else form.least
    return [form] if form.most is None or least <= form.most else []


def _checked_number(form: Number) -> list[Form]:
    low = form.low
    high = form.high
    if step := form.step:
        if any(step % avoided == 0 for avoided in form.avoided_steps):
            return []
        if low:
            low = Bound(step * (low.value // step + 1 if low.is_open else math.ceil(low.value / step)))
        if high:
            high = Bound(step * (math.ceil(high.value / step) - 1 if high.is_open else high.value // step))
        form = Number(low, high, step, form.avoided_steps)
    return [] if low and high and low.value >= high.value and low.value not in form else [form]


def _constants(values: list[Scalar]) -> list[Form]:
    return [Constants(values)] if values else []


def _among(constants: Constants, form: Form) -> list[Scalar]:
    """Return those of some constants that fit a form."""
    if isinstance(form, Constants):
        return [value for value in constants.values if value in form]
    if isinstance(form, Text):
        return list(form.among(value for value in constants.values if isinstance(value, str)))
    if isinstance(form, Number):
        return [value for value in _numbers(constants) if exact(value) in form]
    return []


def _numbers(constants: Constants) -> list[float]:
    return [value for value in constants.values if isinstance(value, int | float) and not isinstance(value, bool)]


def _common_multiple(first: Fraction | None, second: Fraction | None) -> Fraction | None:
    if first is None or second is None:
        return first or second
    return Fraction(math.lcm(first.numerator, second.numerator), math.gcd(first.denominator, second.denominator))


def _counts(first: Text | Array[Terms] | Members, second: Text | Array[Terms] | Members) -> tuple[int, int | None]:
    limits = [most for most in (first.most, second.most) if most is not None]
    return max(first.least, second.least), min(limits, default=None)


def _both_arrays(first: Array[Terms], second: Array[Terms]) -> Array[Terms]:
    if first is second or EVERY_ARRAY in (first, second):
        return second if first is EVERY_ARRAY else first
    count = max(len(first.first), len(second.first))
    items = tuple(joined(first.item(index), second.item(index)) for index in range(count))
    return Array(joined(first.rest, second.rest), items, *_counts(first, second), first.is_unique or second.is_unique)


def _both_objects(first: Members, second: Members) -> Members:
    if first is second or EVERY_OBJECT in (first, second):
        return second if first is EVERY_OBJECT else first
    return Members(
        {name: joined(first.member(name), second.member(name)) for name in first.listed | second.listed},
        tuple(dict.fromkeys(first.required + second.required)),
        tuple(dict.fromkeys(first.rules + second.rules)),
        joined(first.names, second.names),
        *_counts(first, second),
        first.is_closed or second.is_closed,
    )


def without(form: Form, unwanted: Form, negate: Negate) -> list[Form]:
    """Return forms for the values that fit one form and not another.

    The result never has an unwanted value, but may lack some others: an object gets no member that it would not
    generate otherwise, and an array differs as early as it can.
    """
    if isinstance(form, Constants):
        if isinstance(unwanted, Text):
            unwanted = replace(unwanted, languages=unwanted.possible)
        removed = Constants(_among(form, unwanted))
        return _constants([value for value in form.values if value not in removed])
    others: Iterator[Form]
    match form, unwanted:
        case Number(), Constants():
            points = [Bound(value, is_open=True) for value in sorted(map(exact, _numbers(unwanted)))]
            others = (Number(low, high) for low, high in zip([None, *points], [*points, None], strict=True))
        case Text(), Constants():
            language = complement(exactly(value for value in unwanted.values if isinstance(value, str)))
            return [form] if language == ANYTHING else both(form, Text(0, None, (language,), (language,)))
        case Number(), Number():
            others = _other_numbers(unwanted)
        case Text(), Text():
            others = _other_texts(unwanted)
        case Array(), Array():
            others = _other_arrays(form, unwanted, negate)
        case Members(), Members():
            others = _other_objects(form, unwanted, negate)
        case _:
            return [form]
    return [each for other in others for each in both(form, other)]


def _other_numbers(unwanted: Number) -> Iterator[Form]:
    if unwanted.low:
        yield Number(high=Bound(unwanted.low.value, not unwanted.low.is_open))
    if unwanted.high:
        yield Number(low=Bound(unwanted.high.value, not unwanted.high.is_open))
    if unwanted.step:
        yield Number(avoided_steps=(unwanted.step,))


def _other_counts[Counted: (Text, Array[Terms], Members)](every: Counted, unwanted: Counted) -> Iterator[Form]:
    if unwanted.least:
        yield replace(every, most=unwanted.least - 1)
    if unwanted.most is not None:
        yield replace(every, least=unwanted.most + 1)


def _other_texts(unwanted: Text) -> Iterator[Form]:
    yield from _other_counts(Text(), unwanted)
    if unwanted.possible:
        language = complement(intersection(*unwanted.possible))
        yield Text(0, None, (language,), (language,))


def _restricts(terms: Terms) -> bool:
    return any(term is not TRUE for term in terms)


def _other_arrays(form: Array[Terms], unwanted: Array[Terms], negate: Negate) -> Iterator[Form]:
    yield from _other_counts(EVERY_ARRAY, unwanted)
    for index in range(max(len(form.first), len(unwanted.first)) + 1):
        if _restricts(unwanted.item(index)):
            yield Array((), (*((),) * index, negate(unwanted.item(index))), least=index + 1)


def _other_objects(form: Members, unwanted: Members, negate: Negate) -> Iterator[Form]:
    missing = [name for name in unwanted.required if name not in form.required]
    never_generated = [name for name in missing if not form.generates(name)]
    for name in never_generated[:1] or missing:
        yield Members({name: (FALSE,)})
    if never_generated:
        return
    yield from _other_counts(EVERY_OBJECT, unwanted)
    named = [name for name in dict.fromkeys([*form.listed, *form.required]) if form.generates(name)]
    for name in dict.fromkeys([*named, *filter(form.generates, unwanted.listed)]):
        if _restricts(unwanted.member(name)):
            yield Members({name: negate(unwanted.member(name))}, required=(name,))
    for language, terms in unwanted.rules:
        if not named and _restricts(terms):  # A record differs if it has members, and all of them do.
            rules = ((complement(language), (FALSE,)), (language, negate(terms)))
            yield Members(dict.fromkeys(unwanted.listed, (FALSE,)), rules=rules, least=1)
