"""Applies a spreadsheet's number format, such as ``0.0%`` or ``mmm yyyy``, to a chart's value (ECMA-376, 18.8.31)."""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from decimal import ROUND_HALF_UP, Decimal

_TOKEN = re.compile(
    r'"[^"]*"|[\\_*].|\[[^\]]*\]|General|AM/PM|y+|m+|d+|h+|s+|(?:[0#?]|[.,](?=[0#?]))[0#?.,]*|.', re.IGNORECASE
)
_UNSUPPORTED = re.compile(r"\[(?:[<>=].*|h+|m+|s+|DBNum.*)\]|[beg]", re.IGNORECASE)
"""Conditions, elapsed times, other numerals and calendars, and exponents."""

_DAY_S = 24 * 3600


def formatted_value(value: str, code: str, *, is_1904: bool = False, rounds: bool = True) -> str:
    """Return a stored value as its format shows it. Text stays as it is.

    Args:
        value: The value.
        code: The format. Its sections are for positive numbers, negative ones and zero.
        is_1904: Whether dates count from 1904, as in files from older Macs.
        rounds: Whether to omit the decimals that the format has no place for.

    Raises:
        ValueError: The format is not supported, or the value is out of its range.
    """
    if not re.fullmatch(r"[-+]?\d*\.?\d+(?:[eE][-+]?\d{1,2})?", value):
        return value
    number = Decimal(f"{float(value):.15g}")
    sections: list[list[str]] = [[]]
    for token in _TOKEN.findall(code):
        if _UNSUPPORTED.fullmatch(token):
            raise ValueError(code)
        if token == ";":  # noqa: S105
            sections.append([])
        else:
            sections[-1].append(token)
    tokens = sections[0]
    sign = "-" if number < 0 else ""
    if number < 0 and len(sections) > 1 and sections[1]:
        tokens = sections[1]
        sign = "" if re.search(r"[-−(▲△]", "".join(map(_literal, tokens))) else "-"  # only a color may mark it
    elif number == 0 and len(sections) > 2:
        tokens = sections[2]
    try:
        if any(token[0].lower() in "ymdhs" for token in tokens):
            return _date_text(number, tokens, is_1904=is_1904)
        return sign + (_number_text(abs(number), tokens, rounds=rounds).strip() or f"{abs(number):f}")
    except ArithmeticError:
        raise ValueError(code) from None


def _literal(token: str) -> str:
    """Return the text of a token that is not a placeholder. Colors, locales and padding have none."""
    if token.startswith("[$"):
        return token[2:-1].partition("-")[0]
    return "" if token[0] in "[_*" else token.removeprefix("\\").strip('"')


def _number_text(number: Decimal, tokens: list[str], *, rounds: bool) -> str:
    places = [token for token in tokens if re.fullmatch(r"[.,]?[0#?][0#?.,]*|General|@", token, re.IGNORECASE)]
    if len(places) > 1:  # a fraction, or groups of digits such as those of a phone number
        raise ValueError(places)
    number *= 100 ** tokens.count("%")
    return "".join(_digits(number, token, rounds=rounds) if token in places else _literal(token) for token in tokens)


def _digits(number: Decimal, place: str, *, rounds: bool) -> str:
    if place.lower() in ("general", "@"):
        return f"{number.normalize():f}"
    number /= 1000 ** (len(place) - len(place.rstrip(",")))
    whole_place, _, decimal_place = place.rstrip(",").partition(".")
    if rounds:
        number = number.quantize(Decimal(10) ** -len(decimal_place), ROUND_HALF_UP)
    whole, _, decimals = format(number, ",f" if "," in whole_place else "f").partition(".")
    decimals = decimals.rstrip("0").ljust(decimal_place.count("0"), "0")
    return whole.zfill(whole_place.count("0")) + (f".{decimals}" if decimals else "")


def _date_text(days: Decimal, tokens: list[str], *, is_1904: bool) -> str:
    # Spreadsheets count 29 February 1900, which did not exist.
    start = datetime(1904, 1, 1) if is_1904 else datetime(1899, 12, 30 + (days < 60))
    time = start + timedelta(seconds=round(days * _DAY_S))
    has_half_days = "am/pm" in map(str.lower, tokens)
    fields = [(at, token.lower()) for at, token in enumerate(tokens) if token[0].lower() in "ymdhs"]
    letters = "".join(field[0] for _, field in fields)
    half_day = "AM" if time.hour < 12 else "PM"
    texts = [half_day if token.lower() == "am/pm" else _literal(token) for token in tokens]
    values = {"m": time.month, "d": time.day, "s": time.second}
    values["h"] = (time.hour - 1) % 12 + 1 if has_half_days else time.hour
    for index, (at, field) in enumerate(fields):
        is_minute = field[0] == "m" and (letters[:index].endswith("h") or letters[index + 1 :].startswith("s"))
        if field[0] == "y":
            texts[at] = f"{time:%Y}" if len(field) > 2 else f"{time:%y}"
        elif len(field) > 2 and field[0] in "md":
            name = f"{time:%B}" if field[0] == "m" else f"{time:%A}"
            texts[at] = name if len(field) == 4 else name[:3]
        else:
            texts[at] = str(time.minute if is_minute else values[field[0]]).zfill(len(field))
    return "".join(texts).strip()
