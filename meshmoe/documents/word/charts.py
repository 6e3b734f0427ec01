"""Writes the text of a diagram or a chart, with a chart's values as it shows them."""

from __future__ import annotations

import math
from contextlib import suppress
from xml.etree.ElementTree import Element

from meshmoe.documents.document import table_text
from meshmoe.documents.word.number_formats import formatted_value
from meshmoe.documents.word.package import is_on, number, setting

_FORMAT_NOTE = "A chart shows some values in a format that is not supported, so they are given as they are stored."


def graphic_text(root: Element, notes: list[str]) -> str:
    """Return the words of a diagram or a chart, and the chart's values as a table with a row for each series."""
    for parent in list(root.iter()):  # The series that the author has filtered out are kept among the extensions.
        parent[:] = [child for child in parent if child.tag != "extLst"]
    words = ["".join(text.text or "" for text in paragraph.iter("t")) for paragraph in root.iter("p")]
    chart = _Chart(root, notes)
    rows: list[list[str]] = []
    latest_categories = None
    for plot, series in ((parent, child) for parent in root.iter() for child in parent.findall("ser")):
        categories = chart.categories(plot, series)
        if categories != latest_categories:
            rows.append(["", *categories])
        latest_categories = categories
        name = " ".join(value.text or "" for value in series.findall("tx//v"))
        rows.append([name, *chart.values(plot, series)])
        if sizes := chart.points(series.find("bubbleSize")):
            rows.append([f"{name} (size)", *sizes])
    if root.tag == "chartSpace" and not any(any(row[1:]) for row in rows):
        return ""
    lines = [*filter(None, words), *filter(None, [table_text(rows)])]
    return "\n".join(["[Chart]" if rows else "[Diagram]", *lines]) if lines else ""


class _Chart:
    """Formats the points of one chart. A *plot* is a group of series of one type, with their axes."""

    def __init__(self, root: Element, notes: list[str]) -> None:
        self._notes = notes
        self._is_1904 = is_on([root], "date1904")
        self._axes = {setting([axis], "axId"): axis for axis in root.iter() if axis.tag.endswith("Ax")}

    def categories(self, plot: Element, series: Element) -> list[str]:
        return self.points(_first(series, "cat", "xVal"), axis_code=self._axis_code(plot, 0))

    def values(self, plot: Element, series: Element) -> list[str]:
        data = _first(series, "val", "yVal")
        labels = _first(series, "dLbls")
        labels = plot.find("dLbls") if labels is None else labels
        if plot.tag.startswith(("pie", "doughnut", "ofPie")) and is_on([labels], "showPercent"):
            return _with_shares(self.points(data), self.points(data, label_code="General"))
        # The axis of such a plot shows shares of the total, and not the values.
        axis_code = "" if setting([plot], "grouping") == "percentStacked" else self._axis_code(plot, 1)
        return self.points(data, _own_code(labels) if is_on([labels], "showVal") else "", axis_code)

    def points(self, data: Element | None, label_code: str = "", axis_code: str = "") -> list[str]:
        """Return values in the format of their labels, their cells or their axis. The file omits the empty ones."""
        if data is None:
            return []
        is_text = data.find("numRef") is None and data.find("numLit") is None
        values: dict[int, str] = {}
        for point in data.iter("pt"):
            text = point.findtext("v", "")
            code = label_code or point.get("formatCode") or data.findtext(".//formatCode") or "General"
            is_of_axis = code.lower() == "general" and bool(axis_code)
            if not is_text:
                text = self._formatted(text, axis_code if is_of_axis else code, rounds=not is_of_axis)
            index = number(point.get("idx"))
            values[index] = f"{text} {values.get(index, '')}".strip()
        return [values.get(index, "") for index in range(max(values, default=-1) + 1)]

    def _formatted(self, value: str, code: str, *, rounds: bool) -> str:
        try:
            return formatted_value(value, code, is_1904=self._is_1904, rounds=rounds)
        except ValueError:
            self._notes.append(_FORMAT_NOTE)
            return value

    def _axis_code(self, plot: Element, index: int) -> str:
        """Return the format of a plot's axis, or an empty string. The categories have the first axis."""
        names = [reference.get("val") for reference in plot.findall("axId")]
        axis = self._axes.get(names[index]) if index < len(names) else None
        if axis is None or axis.find("dispUnits") is not None:  # its format is for thousands or millions then
            return ""
        return _own_code(axis) or ("yyyy-mm-dd" if axis.tag == "dateAx" else "")


def _first(parent: Element, *tags: str) -> Element | None:
    return next((child for child in parent if child.tag in tags), None)


def _own_code(owner: Element | None) -> str:
    """Return the format of an axis or of labels, unless they take that of the cells."""
    is_linked = setting([owner], "numFmt", "sourceLinked") in ("1", "true")
    return "" if is_linked else setting([owner], "numFmt", "formatCode") or ""


def _with_shares(texts: list[str], values: list[str]) -> list[str]:
    """Add the percentages with which a pie's slices are labeled."""
    with suppress(ValueError, ArithmeticError):
        sizes = [abs(float(value or 0)) for value in values]
        total = math.fsum(sizes)
        shares = [formatted_value(f"{size / total:.9f}", "0.#%") for size in sizes]
        return [f"{text} ({share})" if text else "" for text, share in zip(texts, shares, strict=True)]
    return texts
