"""Spells a range of numbers as a terminal of llguidance's Lark.

llguidance's own ranges go through a float, which changes the bounds of a 64-bit integer. These compare digits instead.
"""

from __future__ import annotations

from fractions import Fraction
from functools import lru_cache

from meshmoe.chat.schema.languages import LanguageError
from meshmoe.chat.schema.shapes import Bound, Number

_DIGITS_MAX = 100
"""Bounds are clamped to this many digits on each side of the point. The sampler ends a number well before that."""

_FACTOR_MAX = 9999
"""The largest significant digits of a step. The lexer needs a state for each remainder."""

_WHOLE = f"(?:0|[1-9][0-9]{{0,{_DIGITS_MAX - 1}}})"
_FRACTION = rf"\.[0-9]{{1,{_DIGITS_MAX}}}"
_ANY_FRACTION = r"(?:\.[0-9]+)?"
_FLOAT = r"(?:0|[1-9][0-9]{0,14})"
"""A fraction follows only as many digits as a float keeps, so that rounding cannot carry it past an integer bound."""
_SHORTEST = r"/0|-?[0-9.]*[1-9]|-?[1-9][0-9]*/"
"""A number without needless zeros. llguidance does not recognize every other spelling as a multiple."""
_PRECISE = r"/-?(?:[0-9]+|[0-9.]{1,16})/"
"""Different numbers with at most 15 digits are different floats."""


@lru_cache(maxsize=1024)
def terminal_of(number: Number) -> str:
    """Return a terminal for numbers that fit, also after a client has rounded them to floats.

    Raises:
        LanguageError: A step cannot be enforced.
    """
    limit = 10**_DIGITS_MAX
    low = None if number.low is None or number.low.value <= -limit else number.low
    high = None if number.high is None or number.high.value >= limit else number.high
    if low is None and high is None and number.step is None and not number.avoided_steps:
        return f"/-?{_WHOLE}(?:{_FRACTION})?(?:[eE][-+]?[0-9]{{1,2}})?/"
    conditions = [f"/-?{_WHOLE}/" if number.is_integer else f"/-?(?:{_WHOLE}|{_FLOAT}{_FRACTION})/"]
    if low:
        conditions.append(_beyond(low, "", "-"))
    if high:
        conditions.append(_beyond(Bound(-high.value, high.is_open), "-", ""))
    if number.step and number.step != 1:
        conditions.append(_multiples(number.step))
    if number.avoided_steps:
        conditions += [_SHORTEST, *(f"~{_multiples(step, is_avoided=True)}" for step in number.avoided_steps)]
    has_open_bound = any(bound.is_open and bound.value for bound in filter(None, (low, high)))
    if not number.is_integer and (has_open_bound or number.step or number.avoided_steps):
        conditions.append(_PRECISE)
    return " & ".join(conditions)


def _beyond(bound: Bound, sign: str, other_sign: str) -> str:
    """Match the numbers from a lower bound on. With the signs swapped, that is an upper bound."""
    if bound.value > 0 or (bound.value == 0 and bound.is_open):
        return f"/{sign}(?:{_at_least(bound.value, is_open=bound.is_open)})/"
    if bound.value == 0 and not sign:  # -0 would be valid, but only invites a negative number.
        return "/[0-9.]+/"
    return f"/{sign}[0-9.]+|{other_sign}(?:{_at_most(-bound.value, is_open=bound.is_open)})/"


def _digits(value: Fraction) -> tuple[str, str]:
    """Return the digits before and after the point."""
    whole, fraction = divmod(int(min(value, Fraction(10**_DIGITS_MAX)) * 10**_DIGITS_MAX), 10**_DIGITS_MAX)
    return str(whole), f"{fraction:0{_DIGITS_MAX}}".rstrip("0")


def _at_least(value: Fraction, *, is_open: bool) -> str:
    whole, fraction = _digits(value)
    is_open |= (value * 10**_DIGITS_MAX).denominator > 1
    wholes = [f"[0-9]{{{len(whole) + 1},}}"]
    for at, digit in enumerate(whole):
        if digit != "9":
            wholes.append(f"{whole[:at]}[{int(digit) + 1}-9][0-9]{{{len(whole) - at - 1}}}")
    fractions = [f"{fraction[:at]}[{int(digit) + 1}-9]" for at, digit in enumerate(fraction) if digit != "9"]
    fractions.append(f"{fraction}0*[1-9]" if is_open else fraction)
    if not fraction and not is_open:
        wholes.append(whole)
    return rf"(?:{'|'.join(wholes)}){_ANY_FRACTION}|{whole}\.(?:{'|'.join(fractions)})[0-9]*"


def _at_most(value: Fraction, *, is_open: bool) -> str:
    whole, fraction = _digits(value)
    wholes = [f"[0-9]{{1,{len(whole) - 1}}}"] if len(whole) > 1 else []
    for at, digit in enumerate(whole):
        if digit != "0":
            wholes.append(f"{whole[:at]}[0-{int(digit) - 1}][0-9]{{{len(whole) - at - 1}}}")
    choices = [f"(?:{'|'.join(wholes)}){_ANY_FRACTION}"] if wholes else []
    fractions = [f"{fraction[:at]}(?:[0-{int(digit) - 1}][0-9]*)?" for at, digit in enumerate(fraction) if digit != "0"]
    fractions += [fraction[:at] for at, digit in enumerate(fraction) if digit == "0"]
    if not is_open:
        fractions.append(f"{fraction}0*")
    if fractions:
        choices.append(rf"{whole}(?:\.(?:{'|'.join(fractions)}))?")
    return "|".join(choices) or "[^0-9.][0-9]"


def _multiples(step: Fraction, *, is_avoided: bool = False) -> str:
    """Match the multiples of a step, among numbers without an exponent."""
    whole, fraction = _digits(step)
    significant = (whole + fraction).strip("0")
    if not significant or int(significant) > _FACTOR_MAX or (step * 10**_DIGITS_MAX).denominator > 1:
        raise LanguageError("has too many digits")
    if significant == "1" and (fraction or whole == "1"):
        return rf"/-?[0-9]+(?:\.[0-9]{{0,{len(fraction)}}}0*)?/"
    if step.numerator == 1 and step.denominator <= _FACTOR_MAX:
        fractions = "|".join(_digits(step * count)[1] for count in range(step.denominator))
        return rf"/-?[0-9]+(?:\.(?:{fractions})0*)?/"
    if fraction and is_avoided:  # llguidance misses those multiples that have fewer digits than the step.
        raise LanguageError("cannot be negated")
    if fraction:
        return f'%regex {{"type": "number", "multipleOf": {whole}.{fraction}}}'
    zeros = whole[len(significant) :]
    return f'("0" | %regex {{"type": "integer", "multipleOf": {significant}}} /(?:{zeros})/)'
