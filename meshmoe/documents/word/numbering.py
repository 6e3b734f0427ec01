"""Computes the labels of numbered paragraphs and notes, which a Word file does not store."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from xml.etree.ElementTree import Element

from meshmoe.documents.document import TICKED, UNTICKED
from meshmoe.documents.symbol_fonts import shown_text
from meshmoe.documents.word.package import Styles, is_on, number, setting

_LEVELS = 9
_SPELLED_MAX = 4000
"""Larger numbers are written in digits."""

_ROMAN = {"m": 1000, "cm": 900, "d": 500, "cd": 400, "c": 100, "xc": 90, "l": 50, "xl": 40, "x": 10, "ix": 9, "v": 5}
_ROMAN |= {"iv": 4, "i": 1}

_ALPHABETS = {
    "lowerLetter": "abcdefghijklmnopqrstuvwxyz",
    "russianLower": "абвгдежзиклмнопрстуфхцчшщыэюя",
    "hebrew2": "אבגדהוזחטיכלמנסעפצקרשת",
    "arabicAlpha": "أبتثجحخدذرزسشصضطظعغفقكلمنهوي",
    "arabicAbjad": "أبجدهوزحطيكلمنسعفصقرشتثخذضظغ",
    "ganada": "가나다라마바사아자차카타파하",
    "chicago": "*†‡§",
}
"""After the last letter, Word continues with aa, bb and so on."""

_SHORT_SERIES = {
    "decimalEnclosedCircle": "①②③④⑤⑥⑦⑧⑨⑩⑪⑫⑬⑭⑮⑯⑰⑱⑲⑳",
    "decimalEnclosedCircleChinese": "①②③④⑤⑥⑦⑧⑨⑩",
    "ideographTraditional": "甲乙丙丁戊己庚辛壬癸",
    "hebrew1": "אבגדהוזחטי",
    "aiueoFullWidth": "アイウエオカキクケコサシスセソタチツテト",
}

_CHINESE = ("chineseCounting", "chineseCountingThousand", "japaneseCounting", "taiwaneseCountingThousand")


def formatted(value: int, kind: str | None) -> str:
    """Write a number in one of Word's formats. Rare ones become digits, which have the same value."""
    if kind == "none":
        return ""
    if kind is None or not 0 < value < _SPELLED_MAX:
        return str(value)
    if kind in ("upperLetter", "upperRoman", "russianUpper"):
        return formatted(value, kind.replace("upper", "lower").replace("Upper", "Lower")).upper()
    if kind == "lowerRoman":
        text = ""
        for letters, worth in _ROMAN.items():
            count, value = divmod(value, worth)
            text += letters * count
        return text
    if kind in _ALPHABETS:
        rounds, index = divmod(value - 1, len(_ALPHABETS[kind]))
        return _ALPHABETS[kind][index] * (rounds + 1)
    if value <= len(_SHORT_SERIES.get(kind, "")):
        return _SHORT_SERIES[kind][value - 1]
    if kind in _CHINESE and value < 100:
        digits: list[str] = ["", *"一二三四五六七八九"]
        tens, ones = divmod(value, 10)
        return (digits[tens] if tens > 1 else "") + ("十" if tens else "") + digits[ones]
    return f"{value:02}" if kind == "decimalZero" else str(value)


class Numbering:
    """Counts the items of a document's lists, which must be passed to `label` in order."""

    def __init__(self, root: Element, styles: Styles) -> None:
        self._styles = styles
        self._lists = {one.get("numId"): one for one in root.findall("num")}
        self._definitions = {one.get("abstractNumId"): one for one in root.findall("abstractNum")}
        self._counts: defaultdict[Element, dict[int, int]] = defaultdict(dict)
        """The latest number of each level. Lists with the same definition continue each other."""
        self._begun: set[tuple[Element, int]] = set()

    def label(self, layers: Sequence[Element]) -> tuple[int, str]:
        """Count a paragraph, which is followed by its styles in ``layers``. Returns its level and its label, if any."""
        instance = self._lists.get(setting(layers, "pPr/numPr/numId"))
        if instance is None or (definition := self._definition_of(instance)) is None:
            return 0, ""
        levels = [_level_layers(instance, definition, depth) for depth in range(_LEVELS)]
        depth = _depth_of(layers, levels)
        counts = self._counts[definition]
        restart = setting([instance], f"lvlOverride[@ilvl='{depth}']/startOverride")
        if restart is not None and (instance, depth) not in self._begun:
            counts[depth] = number(restart)
        elif depth in counts:
            counts[depth] += 1
        else:
            counts[depth] = number(restart or setting(levels[depth], "start"))
        self._begun.add((instance, depth))
        for above in range(depth):
            counts.setdefault(above, number(setting(levels[above], "start")))
        for below in range(depth + 1, _LEVELS):
            if depth < number(setting(levels[below], "lvlRestart"), below):
                counts.pop(below, None)
        return depth, _label_of(levels, depth, counts)

    def _definition_of(self, instance: Element) -> Element | None:
        definition = self._definitions.get(setting([instance], "abstractNumId"))
        if (style := setting([definition], "numStyleLink")) is None:
            return definition
        linked = self._lists.get(setting(self._styles.chain(style), "pPr/numPr/numId"))
        return self._definitions.get(setting([linked], "abstractNumId"))


def _level_layers(instance: Element, definition: Element, depth: int) -> list[Element | None]:
    return [instance.find(f"lvlOverride[@ilvl='{depth}']/lvl"), definition.find(f"lvl[@ilvl='{depth}']")]


def _depth_of(layers: Sequence[Element], levels: Sequence[Sequence[Element | None]]) -> int:
    """Return a paragraph's level: its own, or the one that names its style."""
    for layer in layers:
        if (depth := setting([layer], "pPr/numPr/ilvl")) is not None:
            return min(max(number(depth), 0), _LEVELS - 1)
        for at, level in enumerate(levels):
            if setting(level, "pStyle") == layer.get("styleId", ""):
                return at
    return 0


def _label_of(levels: Sequence[Sequence[Element | None]], depth: int, counts: dict[int, int]) -> str:
    template = setting(levels[depth], "lvlText") or ""
    if setting(levels[depth], "numFmt") == "bullet":
        bullet = shown_text(template, setting(levels[depth], "rPr/rFonts", "ascii") or "")
        return bullet if bullet in (TICKED, UNTICKED, "☑", "✓", "✔", "✗") else "-"

    def spelled(placeholder: re.Match[str]) -> str:
        at = int(placeholder[1]) - 1
        kind = setting(levels[at], "numFmt") or setting(levels[at], "AlternateContent/Fallback/numFmt")
        is_legal = is_on(levels[depth], "isLgl") and kind != "decimalZero"
        return formatted(counts[at], None if is_legal else kind) if at in counts else ""

    return re.sub("%([1-9])", spelled, template)
