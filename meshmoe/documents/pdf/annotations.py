"""Reads a page's form fields and comments, and turns its stamps and typed notes into ordinary text."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from pypdfium2 import raw

from meshmoe.documents.document import TICKED, UNTICKED
from meshmoe.documents.pdf.geometry import Box, box_around
from meshmoe.documents.pdf.lines import joined_lines

_UNSEEN = raw.FPDF_ANNOT_FLAG_HIDDEN | raw.FPDF_ANNOT_FLAG_NOVIEW
_WRITTEN = (raw.FPDF_ANNOT_WIDGET, raw.FPDF_ANNOT_FREETEXT)
"""The annotations whose text is on the page, and not in a comment beside it."""

_MARKINGS = (raw.FPDF_ANNOT_STRIKEOUT, raw.FPDF_ANNOT_SQUARE)
"""The annotations that can strike out or cover text."""

_DRAWINGS = (
    raw.FPDF_ANNOT_INK,
    raw.FPDF_ANNOT_CIRCLE,
    raw.FPDF_ANNOT_LINE,
    raw.FPDF_ANNOT_POLYGON,
    raw.FPDF_ANNOT_POLYLINE,
)
"""The annotations with which people write by hand, or tick, circle or cross out an answer."""

_PASSWORD = 1 << 13
"""The flag of a text field that shows only dots."""


class Annotation(NamedTuple):
    """The value of a form field, a comment, or a drawing, which has no text. The box is in the PDF's coordinates."""

    text: str
    box: Box
    is_comment: bool = False


def take_annotations(page: Any, form: Any) -> tuple[list[Annotation], bool]:
    """Return a page's annotations, and whether it must be loaded again because some have become content.

    ``form`` is PDFium's handle of the document's form.
    """
    found = []
    has_drawn_ones = False
    for index in range(raw.FPDFPage_GetAnnotCount(page)):
        annotation = raw.FPDFPage_GetAnnot(page, index)
        kind = raw.FPDFAnnot_GetSubtype(annotation)
        rect = raw.FS_RECTF()
        raw.FPDFAnnot_GetRect(annotation, rect)
        box = box_around([(rect.left, rect.top), (rect.right, rect.bottom)])
        is_out_of_sight = kind in _WRITTEN and not _overlap(box, Box(*page.get_bbox()))
        if is_out_of_sight or raw.FPDFAnnot_GetFlags(annotation) & _UNSEEN:
            raw.FPDFAnnot_SetFlags(annotation, raw.FPDF_ANNOT_FLAG_HIDDEN)
        elif kind not in (raw.FPDF_ANNOT_LINK, raw.FPDF_ANNOT_POPUP):
            if kind in _DRAWINGS:
                found.append(Annotation("", box))
            if kind in _MARKINGS and not _has_appearance(annotation):
                page.render(scale=0.01, may_draw_forms=False)  # PDFium creates missing appearances when it draws them.
            value = _value_of(annotation, kind, form)
            if value:
                found.append(Annotation(value, box))
                raw.FPDFAnnot_SetFlags(annotation, raw.FPDF_ANNOT_FLAG_HIDDEN)
            elif kind not in _WRITTEN and (text := _comment_of(annotation)):
                found.append(Annotation(text, box, is_comment=True))
            has_drawn_ones |= not value and _has_appearance(annotation)
        raw.FPDFPage_CloseAnnot(annotation)
    if has_drawn_ones:
        raw.FPDFPage_Flatten(page, raw.FLAT_NORMALDISPLAY)
    return found, has_drawn_ones


def _overlap(one: Box, other: Box) -> bool:
    width = min(one.right, other.right) - max(one.left, other.left)
    height = min(one.bottom, other.bottom) - max(one.top, other.top)
    return min(width, height) > 1


def _string(read: Callable[[Any, int], int]) -> str:
    """Call one of PDFium's functions that return the size of a string, and then the string."""
    size = read(None, 0)
    buffer = ctypes.create_string_buffer(size + 2)
    read(ctypes.cast(buffer, ctypes.POINTER(ctypes.c_ushort)), size)
    lines = buffer.raw[:size].decode("utf-16-le", "replace").replace("\0", "").splitlines()
    return joined_lines(" ".join(line.split()) for line in lines if line.strip())


def _entry(annotation: Any, key: bytes) -> str:
    return _string(partial(raw.FPDFAnnot_GetStringValue, annotation, key))


def _has_appearance(annotation: Any) -> bool:
    return bool(raw.FPDFAnnot_HasKey(annotation, b"AP"))


def _comment_of(annotation: Any) -> str:
    text = _entry(annotation, b"Contents")
    author = _entry(annotation, b"T")
    return text and (f"[Comment by {author}: {text}]" if author else f"[Comment: {text}]")


def _value_of(annotation: Any, kind: int, form: Any) -> str:
    """Return the text that stands for an annotation, or nothing if its appearance has the text."""
    if kind == raw.FPDF_ANNOT_FREETEXT:
        return "" if _has_appearance(annotation) else _entry(annotation, b"Contents")
    if kind == raw.FPDF_ANNOT_STAMP and not _has_appearance(annotation):
        return f"[Stamp: {_entry(annotation, b'Name') or 'Draft'}]"
    if kind != raw.FPDF_ANNOT_WIDGET:
        return ""
    field = raw.FPDFAnnot_GetFormFieldType(form, annotation)
    if field in (raw.FPDF_FORMFIELD_CHECKBOX, raw.FPDF_FORMFIELD_RADIOBUTTON):
        state = _entry(annotation, b"AS") or _entry(annotation, b"V")
        return UNTICKED if state in ("", "Off") else TICKED
    if field in (raw.FPDF_FORMFIELD_COMBOBOX, raw.FPDF_FORMFIELD_LISTBOX):
        options = range(raw.FPDFAnnot_GetOptionCount(form, annotation))
        chosen = [at for at in options if raw.FPDFAnnot_IsOptionSelected(form, annotation, at)]
        if chosen:
            return ", ".join(_string(partial(raw.FPDFAnnot_GetOptionLabel, form, annotation, at)) for at in chosen)
    elif field != raw.FPDF_FORMFIELD_TEXTFIELD or raw.FPDFAnnot_GetFormFieldFlags(form, annotation) & _PASSWORD:
        return ""
    # A field with a format may store 0.05 and show 5%.
    is_formatted = (
        raw.FPDFAnnot_GetFormAdditionalActionJavaScript(form, annotation, raw.FPDF_ANNOT_AACTION_FORMAT, None, 0) > 2
    )
    if is_formatted and _has_appearance(annotation):
        return ""
    return _string(partial(raw.FPDFAnnot_GetFormFieldValue, form, annotation))
