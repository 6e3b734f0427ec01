"""Finds what a page draws besides text: rules, filled areas, images and drawings."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from pypdfium2 import PdfMatrix, raw

from meshmoe.documents.pdf.geometry import Box, box_around

_RULE_WIDTH_MAX = 3.5
_CHECK_BOX_SIDES = (6.0, 19.0)
_PAIRS_MAX = 50_000
"""With more pairs of small shapes to compare, they are the points of a chart."""

_SEGMENTS_MAX = 2000
"""A longer path is a drawing, and is not searched for rules."""

_DRAWING_CURVES_MIN = 150
"""More curves and slanted lines than a few rounded corners have, and about as many as ten outlined letters."""


def address_of(pointer: Any) -> int:
    """Return the address of one of PDFium's objects, which identifies it."""
    return ctypes.addressof(pointer.contents) if pointer else 0


class Graphics:
    """The objects of a page, in the PDF's coordinates.

    Attributes:
        rules: Thin horizontal and vertical lines.
        images: The areas of the images.
        strokes: The areas of the slanted lines and curves that are not a frame, a dot or a filled area.
        covers: The areas that could hide earlier text, each after the number of text objects that are drawn before it.
        text_order: The position of each text object among those that are drawn, by its address.
    """

    def __init__(self, page: Any) -> None:
        self.rules: list[Box] = []
        self.images: list[Box] = []
        self.strokes: list[Box] = []
        self.covers: list[tuple[int, Box]] = []
        self.text_order: dict[int, int] = {}
        self._squares: dict[Box, bool] = {}
        """The outlines that could be check boxes, and whether each is stroked."""
        self._marks: list[tuple[Box, bool]] = []
        """The small outlines with slanted lines or curves, which could be ticks, and whether each is closed."""
        self._curves = 0
        self._curve_corners: list[tuple[float, float]] = []
        count = raw.FPDFPage_CountObjects(page)
        self._add_all((raw.FPDFPage_GetObject(page, index) for index in range(count)), PdfMatrix())

    @property
    def drawing(self) -> Box | None:
        """The area of the page's curves, if they are enough for a chart, a signature or a text."""
        return box_around(self._curve_corners) if self._curves >= _DRAWING_CURVES_MIN else None

    def check_boxes(self) -> list[tuple[Box, bool]]:
        """Return the small squares and circles of a printed form, each with whether it is ticked."""
        if len(self._squares) * len(self._marks) > _PAIRS_MAX or len(self._squares) ** 2 > _PAIRS_MAX:
            return []
        found: list[tuple[Box, bool]] = []
        for box in sorted(self._squares, key=lambda box: -box.width):
            # A round outline is no tick of itself, but a cross may fill the whole box.
            is_ticked = any(
                0.3 < mark.width / box.width < (0.8 if is_closed else 1.5) and box.contains(mark, 2)
                for mark, is_closed in self._marks
            )
            if (is_ticked or self._squares[box]) and not any(outer.contains(box, 1) for outer, _ in found):
                found.append((box, is_ticked))
        return found

    def _add_all(self, objects: Iterator[Any], outer: Any) -> None:
        for one in objects:
            kind = raw.FPDFPageObj_GetType(one)
            if kind == raw.FPDF_PAGEOBJ_TEXT:
                self.text_order[address_of(one)] = len(self.text_order)
            elif kind == raw.FPDF_PAGEOBJ_FORM:
                count = raw.FPDFFormObj_CountObjects(one)
                inner = [raw.FPDFFormObj_GetObject(one, index) for index in range(count)]
                self._add_all(iter(inner), _matrix_of(one).multiply(outer))
            elif kind == raw.FPDF_PAGEOBJ_IMAGE:
                self._add_image(Box(*_matrix_of(one).multiply(outer).on_rect(0, 0, 1, 1)))
            elif kind == raw.FPDF_PAGEOBJ_PATH:
                self._add_path(one, _matrix_of(one).multiply(outer))

    def _add_image(self, box: Box) -> None:
        if _is_rule(box) and min(box.width, box.height) < 1:  # as older versions of TeX draw them
            self.rules.append(box)
        else:
            self.images.append(box)
            self.covers.append((len(self.text_order), box))

    def _add_path(self, path: Any, matrix: Any) -> None:
        is_filled = ctypes.c_int()
        is_stroked = ctypes.c_int()
        raw.FPDFPath_GetDrawMode(path, is_filled, is_stroked)
        for points in _outlines(path, matrix):
            box = box_around(points)
            if _is_rule(box):
                self.rules.append(box)
                if len(points) == 2 and min(box.width, box.height) > 1:  # a steep line, as in a root sign
                    self.strokes.append(box)
                continue
            sides = [box_around(pair) for pair in pairwise(points)]
            curves = sum(min(side.width, side.height) > 0.05 for side in sides)
            if max(box.width, box.height) < _CHECK_BOX_SIDES[1]:
                self._add_small(points, box, is_stroked=bool(is_stroked), is_slanted=curves > 0)
            if curves:
                self._curves += curves
                self._curve_corners += [box[:2], box[2:]]
                if not _is_compact(points, box, is_filled=bool(is_filled)):
                    self.strokes.append(box)
            if is_stroked:
                self.rules += [side for side in sides if min(side.width, side.height) < 0.5 and _is_rule(side)]
            if is_filled and min(box.width, box.height) > _RULE_WIDTH_MAX:
                self.covers.append((len(self.text_order), box))

    def _add_small(self, points: list[tuple[float, float]], box: Box, *, is_stroked: bool, is_slanted: bool) -> None:
        is_closed = len(points) > 4 and math.dist(points[0], points[-1]) < 0.1
        if is_closed and box.width > _CHECK_BOX_SIDES[0] and abs(box.width - box.height) < 0.08 * box.width:
            self._squares[box] = is_stroked or self._squares.get(box, False)
        if is_slanted:
            self._marks.append((box, is_closed))


def _is_compact(points: list[tuple[float, float]], box: Box, *, is_filled: bool) -> bool:
    """Return whether an outline is closed and takes most of its box, as a circle or a rounded rectangle does."""
    area = abs(sum(x * next_y - y * next_x for (x, y), (next_x, next_y) in pairwise([*points, points[0]]))) / 2
    return (is_filled or math.dist(points[0], points[-1]) < 0.1) and area > 0.7 * box.width * box.height


def _is_rule(box: Box) -> bool:
    return min(box.width, box.height) <= _RULE_WIDTH_MAX < max(box.width, box.height)


def _matrix_of(page_object: Any) -> Any:
    matrix = raw.FS_MATRIX()
    raw.FPDFPageObj_GetMatrix(page_object, matrix)
    return PdfMatrix.from_raw(matrix)


def _outlines(path: Any, matrix: Any) -> list[list[tuple[float, float]]]:
    """Return the points of each connected part of a path."""
    outlines: list[list[tuple[float, float]]] = []
    x = ctypes.c_float()
    y = ctypes.c_float()
    for index in range(min(raw.FPDFPath_CountSegments(path), _SEGMENTS_MAX)):
        segment = raw.FPDFPath_GetPathSegment(path, index)
        if not outlines or raw.FPDFPathSegment_GetType(segment) == raw.FPDF_SEGMENT_MOVETO:
            outlines.append([])
        raw.FPDFPathSegment_GetPoint(segment, x, y)
        outlines[-1].append(matrix.on_point(x.value, y.value))
    return outlines
