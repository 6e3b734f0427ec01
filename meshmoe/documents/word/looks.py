"""Decides what a run's formatting does to its text. ``layers`` are its properties, followed by those of its styles."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from xml.etree.ElementTree import Element

from meshmoe.documents.symbol_fonts import is_symbol_font, shown_text
from meshmoe.documents.word.package import is_on, number, setting

Color = str | None
"""Six hexadecimal digits, or None if only a layout of the page would tell."""

_WHITE = "FFFFFF"
_BLACK = "000000"
_HIGHLIGHTS = {"white": _WHITE, "black": _BLACK, "yellow": "FFFF00", "red": "FF0000", "green": "00FF00"}

_CONTRAST_MIN = 4
"""The least difference between two of 256 levels that counts as visible."""

_HALF_POINTS_MIN = 3
"""Smaller text is a speck."""

_EFFECTS = ("outline", "shadow", "emboss", "imprint", "textOutline/solidFill", "textFill")
"""These show a text that has its background's color."""


def page_color(parts: Iterable[Element]) -> Color:
    """Return the color behind the text, given the document's main part, its headers and its footers."""
    for part in parts:
        has_drawing_behind = any(anchor.get("behindDoc") in ("1", "true") for anchor in part.iter("anchor"))
        has_shape_behind = any("z-index:-" in shape.get("style", "") for shape in part.iterfind(".//pict//*"))
        if has_drawing_behind or has_shape_behind or part.find("background") is not None:
            return None
    return _WHITE


def shaded(outer: Color, layers: Iterable[Element], path: str) -> Color:
    """Return the color behind a text, if the first of the layers that has a shading at ``path`` covers ``outer``."""
    shading = next((found for layer in layers if (found := layer.find(path)) is not None), None)
    if shading is None or shading.get("val") == "nil":
        return outer
    if shading.get("val", "clear") != "clear":  # a pattern
        return None
    fill = shading.get("fill", "auto")
    return outer if fill == "auto" and shading.get("themeFill") is None else fill


def is_illegible(layers: Sequence[Element], background: Color) -> bool:
    """Return whether a run is tiny, or has the color of what is behind it."""
    if 0 < number(setting(layers, "sz")) < _HALF_POINTS_MIN:
        return True
    color = setting(layers, "color") or "auto"
    highlight = setting(layers, "highlight") or "none"
    if highlight == "none":
        background = shaded(background, layers, "shd")
    else:
        background = _HIGHLIGHTS.get(highlight)
        color = color.replace("auto", _BLACK)  # The automatic color adapts only to a shading.
    if background is None or not all(re.fullmatch("[0-9A-Fa-f]{6}", one) for one in (color, background)):
        return False
    contrast = max(abs(one - other) for one, other in zip(bytes.fromhex(color), bytes.fromhex(background), strict=True))
    return contrast < _CONTRAST_MIN and not any(is_on(layers, effect) for effect in _EFFECTS)


def drawn_text(text: str, layers: Sequence[Element]) -> str:
    """Return the characters that a run's fonts draw for a text. A run has one font for ASCII, and one for the rest."""
    if is_on(layers, "caps"):
        text = re.sub("[^µμ]+", lambda found: found[0].upper(), text)  # A capital µ would read as mega.
    ascii_font = _font_of(layers, "ascii")
    if text.isascii():
        return shown_text(text, ascii_font)
    other_font = _font_of(layers, "hAnsi") or ascii_font
    fonts = (other_font, ascii_font, _font_of(layers, "eastAsia"), _font_of(layers, "cs"))
    symbol_font = next(filter(is_symbol_font, fonts), "")
    pieces = re.findall("([\0-\x7f]+)|([\uf000-\uf0ff]+)|([^\0-\x7f\uf000-\uf0ff]+)", text)
    return "".join(
        shown_text(plain, ascii_font) + shown_text(private, symbol_font) + shown_text(other, other_font)
        for plain, private, other in pieces
    )


def symbol_text(symbol: Element) -> str:
    """Return the character of a ``sym`` element, which names its own font."""
    return shown_text(chr(int(symbol.get("char", "20"), 16)), symbol.get("font", ""))


def _font_of(layers: Sequence[Element], characters: str) -> str:
    """Return the font for a range of characters. One of the theme's fonts has only its role for a name."""
    names = (setting([layer], "rFonts", key) for layer in layers for key in (f"{characters}Theme", characters))
    return next(filter(None, names), "")


def script_of(text: str, layers: Sequence[Element]) -> str:
    """Return whether a run is raised or lowered. Word's own converters shift whole lines, which means nothing."""
    shift = number(setting(layers, "position")) if len(text) <= 4 else 0
    alignment = setting(layers, "vertAlign")
    if alignment == "superscript" or shift >= 4:
        return "^"
    return "_" if alignment == "subscript" or shift <= -4 else ""
