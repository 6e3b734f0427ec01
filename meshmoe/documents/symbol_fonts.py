"""Translates the codes of fonts that draw symbols in the places of letters: Symbol's ``m`` is a micro sign."""

from __future__ import annotations

import re
from functools import cache

from meshmoe.documents.document import TICKED, UNKNOWN, UNTICKED

_PRIVATE_START = 0xF000
"""Windows also offers these fonts' codes from here on, in Unicode's private use area."""

_SYMBOL = {
    **dict(enumerate(" !∀#∃%&∋()∗+,−./0123456789:;<=>?≅ΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ[∴]⊥_", 0x20)),
    **dict(enumerate("‾αβχδεφγηιϕκλμνοπθρστυϖωξψζ{|}∼", 0x60)),
    **dict(enumerate("€ϒ′≤⁄∞ƒ♣♦♥♠↔←↑→↓°±″≥×∝∂•÷≠≡≈…⏐⎯↵ℵℑℜ℘⊗⊕∅∩∪⊃⊇⊄⊂⊆∈∉∠∇®©™∏√⋅¬∧∨⇔⇐⇑⇒⇓", 0xA0)),
    **dict(enumerate(f"◊⟨®©™∑⎛⎜⎝⎡⎢⎣⎧⎨⎩⎪{UNKNOWN}⟩∫⌠⎮⌡⎞⎟⎠⎤⎥⎦⎫⎬⎭", 0xE0)),
}

_WINGDINGS = {
    **dict(enumerate("☎✆✉✉", 0x28)),
    **dict(enumerate("👍👎☜☞☝☟✋☺😐☹", 0x43)),
    **dict(enumerate(f"●❍■{UNTICKED * 4}⬧⧫◆❖⬥{TICKED}", 0x6C)),
    **dict(enumerate("⓪①②③④⑤⑥⑦⑧⑨⑩⓿❶❷❸❹❺❻❼❽❾❿", 0x80)),
    **dict(enumerate(f"·•▪○○○◉◎○▪{UNTICKED}✦✦★", 0x9E)),
    **dict(enumerate("←→↑↓↖↗↙↘←→↑↓↖↗↙↘⇦⇨⇧⇩⬄⇳", 0xDF)),
    **dict(enumerate(f"✗✓{TICKED}☑", 0xFB)),
    0xD8: "➢",
}

_WINGDINGS_2 = {**dict(enumerate(f"✗✓{TICKED}☑{TICKED * 2}", 0x4F)), 0x2A: UNTICKED, 0x97: "•", 0xA3: UNTICKED}

_DINGBATS = {**dict(enumerate("✓✔✕✖✗✘", 0x33)), **dict(enumerate(f"●❍■{UNTICKED * 4}▲▼◆", 0x6C)), 0x48: "★"}

_FONTS = {
    r"symbol(mt)?\b": _SYMBOL,
    r"wingdings ?2": _WINGDINGS_2,
    r"wingdings ?3|webdings|marlett|mt ?extra": {},
    r"wingdings": _WINGDINGS,
    r"(itc )?zapf ?dingbats": _DINGBATS,
}


@cache
def _table_of(font: str) -> dict[int, str] | None:
    name = font.rpartition("+")[2].lower()  # A PDF names a subset as in ABCDEF+Symbol.
    return next((table for pattern, table in _FONTS.items() if re.match(pattern, name)), None)


def is_symbol_font(font: str) -> bool:
    """Return whether a font draws symbols in the places of letters."""
    return _table_of(font) is not None


def shown_text(text: str, font: str) -> str:
    """Return the characters that a font draws for a text. Rare pictures become `UNKNOWN`."""
    table = _table_of(font)
    if table is None:
        return re.sub("[\ue000-\uf8ff]", UNKNOWN, text)
    return "".join(_shown(character, table) for character in text)


def _shown(character: str, table: dict[int, str]) -> str:
    code = ord(character)
    if _PRIVATE_START <= code <= _PRIVATE_START + 0xFF:
        code -= _PRIVATE_START
    if code <= ord(" "):
        return chr(code)
    return table.get(code, UNKNOWN) if code <= 0xFF or 0xE000 <= code <= 0xF8FF else character
