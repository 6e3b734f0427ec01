"""Parsing and formatting of sizes, rates, durations and shares.

Decimal prefixes are powers of 1000 (``500MB``), and binary ones are powers of 1024 (``512MiB``). Rates are in bits/s or
bytes/s (``500Mbit/s``, ``30GB/s``), as is usual for links and for memory.
"""

from __future__ import annotations

import math
import re

from meshmoe.core.errors import ConfigError

_PREFIX = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12, "ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_SIZE = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([kmgt]i?)?b?\s*\Z", re.IGNORECASE)
_RATE = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([kmgt]i?)?(bit|b)(/s|ps)\s*\Z", re.IGNORECASE)
_SHARE = re.compile(r"\s*(\d+(?:\.\d+)?)\s*%\s*\Z")
_NUMBER = r"(?:\d+(?:\.\d*)?|\.\d+)"
_UNIT_S = {"ns": 1e-9, "us": 1e-6, "\N{MICRO SIGN}s": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_DURATION_PART = f"({_NUMBER})({'|'.join(_UNIT_S)})"
_FOREVER_S = 1e9
_TOKENS = re.compile(r"\s*(\d{1,3}(?:[,_]\d{3}){1,3}|\d{1,12}(?:\.\d+(?=\s*[km]))?)\s*([km])?\s*\Z", re.IGNORECASE)
_TOKENS_MIN = 256
_TOKENS_MAX = 16 << 20
_PLAIN_BYTES_MIN = (1 << 20) + 1
"""Contexts go up to a million tokens."""
_MACHINE_BYTES_MIN = 1 << 29


def parse_size(text: str) -> int:
    """Read a number of bytes such as ``512MiB``, ``1.5 GB`` or ``4096``.

    Raises:
        ConfigError: The text is not a size.
    """
    match = _SIZE.match(text)
    if match is None or (text.strip().isdecimal() and 0 < int(text) < 1024):  # nobody means five bytes
        raise ConfigError(f"{text!r} is not a size: write it like 512MiB, 1.5GB or 4096")
    return int(float(match[1]) * _PREFIX[(match[2] or "").lower()])


def parse_machine_memory(text: str) -> int:
    """Read the size of a machine's RAM like `parse_size`, but refuse a plain number of megabytes or kilobytes."""
    if re.fullmatch(r"\s*\d+(\.\d+)?\s*", text) and 1024 <= (number := float(text)) < _MACHINE_BYTES_MIN:
        meant = f"{text.strip()}{'MiB' if number < 1 << 21 else 'KiB'}"
        raise ConfigError(f"{text!r} has no unit, and would mean bytes: write it like {meant} or 32GB")
    return parse_size(text)


def parse_memory_size(text: str) -> int:
    """Read a size like `parse_size`, but refuse one that is more likely to mean tokens, such as 32768 or 64k."""
    size_bytes = parse_size(text)
    if _TOKENS.match(text) and size_bytes < _PLAIN_BYTES_MIN:
        raise ConfigError(
            f"{size_bytes} bytes would hold next to nothing: give a size like 2GiB, or a number of tokens with "
            f"--context {text.strip()}"
        )
    return size_bytes


def parse_tokens(text: str) -> int:
    """Read a number of tokens such as ``65536``, ``65,536`` or ``64k``, where ``k`` is 1,024 and ``m`` its square.

    Raises:
        ConfigError: The text is no such number, or is out of range.
    """
    match = _TOKENS.match(text)
    if match is None:
        raise ConfigError(f"{text[:40]!r} is not a number of tokens: write it like 32768 or 64k")
    tokens = round(float(re.sub("[,_]", "", match[1])) * _PREFIX[f"{match[2].lower()}i" if match[2] else ""])
    if not _TOKENS_MIN <= tokens <= _TOKENS_MAX:
        raise ConfigError(f"a context must have {_TOKENS_MIN} to {_TOKENS_MAX:,} tokens: write it like 32768 or 64k")
    return tokens


def parse_rate(text: str) -> float:
    """Read a rate such as ``500Mbit/s`` or ``30GB/s``, and return it in bytes/s.

    Raises:
        ConfigError: The text is not a rate.
    """
    match = _RATE.match(text)
    if match is None:
        raise ConfigError(f"{text!r} is not a rate: write it like 500Mbit/s or 30GB/s")
    value = float(match[1]) * _PREFIX[(match[2] or "").lower()]
    if match[3] == "b" and match[4] == "/s" and (match[2] or "").islower():
        raise ConfigError(f"{text!r} may mean bits or bytes: write it like 500Mbit/s or 30GB/s")
    return value if match[3] == "B" else value / 8


def parse_share(text: str) -> float:
    """Read a share such as ``40%``; the result is a fraction, and may exceed one.

    Raises:
        ConfigError: The text is not a percentage.
    """
    match = _SHARE.match(text)
    if match is None:
        raise ConfigError(f"{text!r} is not a share: write it like 40%")
    return float(match[1]) / 100


def parse_keep_alive_s(text: str) -> float:
    """Read Ollama's ``keep_alive``: seconds, or a duration such as ``1h30m``. A negative one is infinite.

    Raises:
        ConfigError: The text is not a duration.
    """
    sign, digits = (-1, text.strip()[1:]) if text.strip().startswith("-") else (1, text.strip())
    if re.fullmatch(rf"{_NUMBER}(?:e[+-]?\d+)?", digits):
        seconds = float(digits)
    elif len(digits) < 100 and re.fullmatch(f"(?:{_DURATION_PART})+", digits):
        seconds = sum(float(number) * _UNIT_S[unit] for number, unit in re.findall(_DURATION_PART, digits))
    else:
        raise ConfigError(f"{text[:40]!r} is not a duration: write it like 30s, 5m or 1h, or -1 for no limit")
    return seconds if 0 <= sign * seconds < _FOREVER_S else math.inf


def format_size(size_bytes: float) -> str:
    """Write a number of bytes with three digits and a binary prefix: ``23.2 MiB``."""
    value = float(size_bytes)
    for prefix in ("B", "KiB", "MiB", "GiB", "TiB"):
        if abs(value) < 1000 or prefix == "TiB":
            break
        value /= 1024
    decimals = 0 if prefix == "B" else max(0, 3 - len(str(int(abs(value)))))
    return f"{value:.{decimals}f} {prefix}"


def _three_digits(value: float) -> str:
    """Round to three significant digits, without the exponent that ``.3g`` uses from 999.5 on."""
    return f"{float(f'{value:.3g}'):.0f}" if abs(value) >= 100 else f"{value:.3g}"


def format_rate(bytes_per_s: float) -> str:
    """Format a rate in bits/s with a decimal prefix, such as ``500 Mbit/s``."""
    value = bytes_per_s * 8
    for prefix in ("", "k", "M"):
        if abs(value) < 1000:
            return f"{_three_digits(value)} {prefix}bit/s"
        value /= 1000
    return f"{_three_digits(value)} Gbit/s"


def format_time_left(left_s: float) -> str:
    """Write an estimate of the remaining time: ``about 15 s left``, ``about 3 min left``."""
    whole_s = math.ceil(left_s)
    return f"about {whole_s} s left" if whole_s < 100 else f"about {whole_s / 60:.0f} min left"


def plural(count: int, noun: str) -> str:
    """Return ``1 node`` or ``2 nodes``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_age(age_s: float) -> str:
    """Write how long ago something happened: ``40 s ago``, ``5 min ago``, ``3 h ago``, ``12 days ago``."""
    for unit, unit_s, least_s in (("days", 86400, 2 * 86400), ("h", 3600, 3600), ("min", 60, 60)):
        if age_s >= least_s:
            return f"{int(age_s // unit_s)} {unit} ago"
    return f"{max(0, int(age_s))} s ago"


def format_duration(duration_s: float) -> str:
    """Write a duration with three digits: ``1.20 ms``, ``35 us``, ``2.5 s``, ``1430 s``."""
    for unit, scale in (("s", 1.0), ("ms", 1e-3)):
        if duration_s >= scale:
            return f"{_three_digits(duration_s / scale)} {unit}"
    return f"{_three_digits(duration_s * 1e6)} us"
