"""Follows Word's fields, which consist of an instruction that is not shown, and usually of a result that is."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from xml.etree.ElementTree import Element

from meshmoe.documents.document import TICKED, UNTICKED
from meshmoe.documents.symbol_fonts import shown_text
from meshmoe.documents.word.package import is_on, number, setting

UNKNOWN_NUMBER = "[Number left out]"
"""Stands for the number of an AUTONUM or LISTNUM field, which the file does not store."""


@dataclass
class _Field:
    """A field whose end is yet to come. Each piece of its instruction has the function that shows its run's text."""

    instruction: list[tuple[str, Callable[[str], str]]] = field(default_factory=list)
    is_result: bool = False
    is_replaced: bool = False


class Fields:
    """The fields of a text, whose ``fldChar`` elements are ``marks``. One that never ends hides nothing."""

    def __init__(self, marks: Iterable[Element]) -> None:
        self._open: list[_Field] = []
        self._endless: list[Element] = []
        for mark in marks:
            if mark.get("fldCharType") == "begin":
                self._endless.append(mark)
            elif mark.get("fldCharType") == "end" and self._endless:
                self._endless.pop()

    @property
    def hide_text(self) -> bool:
        """Whether the text at this place is part of an instruction, or of a result that `follow` has replaced."""
        return not all(one.is_result and not one.is_replaced for one in self._open)

    def follow(self, mark: Element, visible: Callable[[str], str]) -> str:
        """Take the next ``fldChar`` or ``instrText``. Returns what Word shows there, such as a form's check box.

        ``visible`` returns what a reader sees of a text in the mark's run.
        """
        kind = mark.get("fldCharType")
        if kind == "begin":
            state = _form_state(mark) if all(one.is_result for one in self._open) else ""
            if mark not in self._endless:
                self._open.append(_Field(is_replaced=bool(state)))
            return visible(state)
        if not self._open:
            return ""
        inner = self._open[-1]
        inner.instruction.append((mark.text or "", visible))
        inner.is_result |= kind == "separate"
        if kind != "end":
            return ""
        self._open.pop()
        whole = "".join(piece for piece, _ in inner.instruction)
        if not all(outer.is_result for outer in self._open) or not instruction_text(whole, has_result=inner.is_result):
            return ""
        seen = "".join(shows(piece) for piece, shows in inner.instruction)
        return instruction_text(seen, has_result=inner.is_result)


def _form_state(mark: Element) -> str:
    if (box := mark.find("ffData/checkBox")) is not None:
        return TICKED if is_on([box], "default" if box.find("checked") is None else "checked") else UNTICKED
    entries = mark.findall("ffData/ddList/listEntry")
    chosen = number(setting([mark], "ffData/ddList/result") or setting([mark], "ffData/ddList/default"))
    return entries[chosen].get("val", "") if 0 <= chosen < len(entries) else ""


def instruction_text(instruction: str, *, has_result: bool) -> str:
    """Return what Word shows for a field's instruction, beside its result."""
    if link := re.match(r'\s*HYPERLINK\s+"([^"]+)"', instruction):
        return f" ({link[1]})"
    if has_result:
        return ""
    if re.match(r"\s*(AUTONUM|LISTNUM)", instruction, re.IGNORECASE):
        return UNKNOWN_NUMBER
    if symbol := re.match(r'\s*SYMBOL\s+(\d{1,5})\b(?:.*\\f\s*"([^"]+)")?', instruction, re.IGNORECASE):
        return shown_text(chr(int(symbol[1])), symbol[2] or "")
    shown = re.match(r"\s*(?:MACROBUTTON\s+\S+|EQ)\s+(.*)", instruction, re.IGNORECASE)
    return shown[1].strip() if shown else ""
