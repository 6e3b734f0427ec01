"""Fills content controls with the data that they are bound to, as Word does when it opens a file.

Some programs fill a template by writing only its custom XML part, and leave the old values in the text.
"""

from __future__ import annotations

import re
from functools import cached_property
from html import unescape
from xml.etree.ElementTree import Element, ParseError, SubElement

from meshmoe.documents.word.package import Package, is_on

_PROPERTY_STORES = {
    "{6C3C8BC8-F283-45AE-878A-BAB7291924A1}": "docProps/core.xml",
    "{6668398D-A668-4E3E-A5EB-62B293D839F1}": "docProps/app.xml",
}
"""The ids under which controls refer to the document's properties, such as its title."""

_NOTE = "Fields that Word fills from the file's data may be out of date. To update them, save the file again with Word."


class Bindings:
    """The data of one file. What cannot be applied is reported in ``notes``."""

    def __init__(self, package: Package, notes: list[str]) -> None:
        self._package = package
        self._notes = notes

    def apply(self, root: Element) -> Element:
        """Update the controls of a part, and return it."""
        for control in root.findall(".//sdt/sdtPr/dataBinding/../.."):
            try:
                self._update(control)
            except (SyntaxError, KeyError, ParseError):  # ElementTree has only a part of XPath
                self._notes.append(_NOTE)
        return root

    @cached_property
    def _stores(self) -> dict[str, Element]:
        """The data by its ids. Each is the only child of an element, from which paths start."""
        parts = dict(_PROPERTY_STORES)
        for part in self._package.targets(self._package.main).values():
            if re.search(r"customXml/[^/]+$", part, re.IGNORECASE):
                properties = map(self._package.parse, self._package.targets(part).values())
                parts[next((one.get("itemID", "").upper() for one in properties), part)] = part
        stores = {name: Element("store") for name in parts}
        for name, part in parts.items():
            stores[name].append(self._package.parse(part))
        return stores

    def _values(self, binding: Element) -> list[str]:
        path = re.sub(r"""('[^']*'|"[^"]*")|[\w.-]+:(?!:)""", r"\1", binding.get("xpath", ""))  # without namespaces
        path, _, attribute = path.removesuffix("/text()").partition("/@")
        named = self._stores.get(binding.get("storeItemID", "").upper())
        found = [
            node
            for store in (self._stores.values() if named is None else [named])
            for node in store.findall(f".{path}")
        ]
        if attribute:
            return [node.attrib[attribute] for node in found if attribute in node.attrib]
        return ["".join(node.itertext()) for node in found]

    def _update(self, control: Element) -> None:
        (settings, *_) = control.findall("sdtPr")
        (binding, *_) = settings.findall("dataBinding")
        values = self._values(binding)
        if not values or settings.find("picture") is not None:
            return
        if settings.find("repeatingSection") is not None:
            if len(values) != len(control.findall("sdtContent/sdt/sdtPr/repeatingSectionItem")):
                self._notes.append(_NOTE)
        elif (box := settings.find("checkbox")) is not None:
            box[:] = [Element("checked", val=values[0].strip().lower() or "0")]
        elif (text := _shown_value(settings, values[0])) is not None:
            _set_text(control, text)


def _shown_value(settings: Element, value: str) -> str | None:
    """Return the text that a control shows for a value, or None if the stored text is right."""
    if not value.strip() and is_on([settings], "showingPlcHdr"):
        return None
    if (date := settings.find("date")) is not None and re.match(r"\d{4}-\d\d-\d\d", value):
        is_stored = date.get("fullDate", "")[:10] == value[:10]
        return None if is_stored else re.sub(r"T00:00:00\S*", "", value)
    if "<pkg:package" in value[:500]:  # A control with rich text stores a whole document.
        body = value.partition("<w:body>")[2].partition("</w:body>")[0].replace("</w:p>", "<w:t>\n</w:t>")
        return unescape("".join(re.findall(r"<w:t(?: [^>]*)?>([^<]*)", body))).strip()
    choices = {item.get("value"): item.get("displayText") for item in settings.iter("listItem")}
    return choices.get(value) or value


def _set_text(control: Element, text: str) -> None:
    """Put a text into a control's first run, unless it differs from the stored one only in its whitespace."""
    pieces = list(control.iter("t"))
    if "".join("".join(piece.text or "" for piece in pieces).split()) == "".join(text.split()):
        return
    if not pieces:
        paragraph = control.find(".//p")
        pieces = [SubElement(SubElement(control if paragraph is None else paragraph, "r"), "t")]
    for piece in pieces:
        piece.text = ""
    pieces[0].text = text
