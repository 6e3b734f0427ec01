"""Decides what a run's formatting does to its text. ``layers`` are its properties, followed by those of its styles."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple
from xml.etree.ElementTree import Element, SubElement

from meshmoe.documents.symbol_fonts import is_symbol_font, shown_text
from meshmoe.documents.word.package import is_on, number, setting

_WHITE = "FFFFFF"
_BLACK = "000000"
_HIGHLIGHTS = {"white": _WHITE, "black": _BLACK, "yellow": "FFFF00", "red": "FF0000", "green": "00FF00"}
_HIGHLIGHTS |= {"blue": "0000FF", "cyan": "00FFFF", "magenta": "FF00FF", "lightGray": "C0C0C0", "darkGray": "808080"}
_HIGHLIGHTS |= {"darkRed": "800000", "darkGreen": "008000", "darkBlue": "000080", "darkYellow": "808000"}
_HIGHLIGHTS |= {"darkCyan": "008080", "darkMagenta": "800080"}

_CONTRAST_MIN = 4
"""The least difference between two of 256 levels that counts as visible."""

_HALF_POINTS_MIN = 3
"""Smaller text is a speck."""

_EFFECTS = ("outline", "shadow", "emboss", "imprint", "textOutline/solidFill", "textFill")
"""These can show a text that has its background's color."""


class Background(NamedTuple):
    """The color behind a text, as six hexadecimal digits. Unless it ``is_certain``, something else may cover it."""

    color: str
    is_certain: bool = True

    def doubted(self, has_reason: bool = True) -> Background:
        """Return a background that only a layout of the page would tell, if there is a reason."""
        return self._replace(is_certain=False) if has_reason else self


def page_background(main: Element, margins: Iterable[Element], settings: Element) -> Background:
    """Return what is behind the text, given the document's main part, its headers and footers, and its settings."""
    color = (setting([main], "background", "color") or _WHITE).upper().replace("AUTO", _WHITE)
    has_picture = main.find("background//fill") is not None
    may_be_off = color != _WHITE and not is_on([settings], "displayBackgroundShape")
    background = Background(_WHITE if may_be_off else color)
    return background.doubted(has_picture or may_be_off or any(map(_has_drawing_behind, (main, *margins))))


def _has_drawing_behind(part: Element) -> bool:
    has_shape = any("z-index:-" in shape.get("style", "") for shape in part.iterfind(".//pict//*"))
    return has_shape or any(anchor.get("behindDoc") in ("1", "true") for anchor in part.iter("anchor"))


def shaded(outer: Background, layers: Iterable[Element], path: str) -> Background:
    """Return what is behind a text, if the first of the layers that has a shading at ``path`` covers ``outer``."""
    shading = next((found for layer in layers if (found := layer.find(path)) is not None), None)
    if shading is None or shading.get("val") == "nil":
        return outer
    pattern = shading.get("val", "clear")
    if pattern == "solid":
        return Background(shading.get("color", "auto").replace("auto", _BLACK))
    fill = shading.get("fill", "auto")
    background = outer.doubted(shading.get("themeFill") is not None) if fill == "auto" else Background(fill)
    return background.doubted(pattern != "clear")


def legibility(layers: Sequence[Element], background: Background) -> Literal["legible", "doubtful", "illegible"]:
    """Return whether a run can be seen. It cannot if it is tiny, or has the color of what is behind it."""
    if 0 < number(setting(layers, "sz")) < _HALF_POINTS_MIN:
        return "illegible"
    color = setting(layers, "textFill/solidFill/srgbClr") or setting(layers, "color") or "auto"
    if highlight := _HIGHLIGHTS.get(setting(layers, "highlight") or ""):
        background = Background(highlight)
        color = color.replace("auto", _BLACK)  # The automatic color adapts only to a shading.
    else:
        background = shaded(background, layers, "shd")
    if not is_on(layers, "textFill/noFill") and _contrast(color, background.color) >= _CONTRAST_MIN:
        return "legible"
    has_effect = any(is_on(layers, effect) for effect in _EFFECTS)
    return "illegible" if background.is_certain and not has_effect else "doubtful"


def graphic_looks(run: Element) -> Element:
    """Translate the size and color of a run in a chart or diagram to the properties that `legibility` reads."""
    looks = Element("rPr")
    if hundredths := number(setting([run], "rPr", "sz")):
        SubElement(looks, "sz", val=str(max(1, hundredths // 50)))
    if color := setting([run], "rPr/solidFill/srgbClr"):
        SubElement(looks, "color", val=color)
    if run.find("rPr/noFill") is not None:
        SubElement(SubElement(looks, "textFill"), "noFill")
    return looks


def _contrast(*colors: str) -> int:
    """Return the greatest difference between the levels of two colors. The automatic one differs from any."""
    if not all(re.fullmatch("[0-9A-Fa-f]{6}", color) for color in colors):
        return 255
    first, second = map(bytes.fromhex, colors)
    return max(abs(one - other) for one, other in zip(first, second, strict=True))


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
