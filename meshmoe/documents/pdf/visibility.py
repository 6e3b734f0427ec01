"""Decides which characters a reader can see, by rendering the page.

A PDF has many ways to hide text: white on white, under a box, clipped, off the page, in a layer that is off, or not
painted at all. Whatever the way, it leaves no trace in the pixels.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pypdfium2 import raw

from meshmoe.documents.pdf.geometry import Box
from meshmoe.documents.pdf.glyphs import Glyphs, read_glyphs
from meshmoe.documents.pdf.graphics import Graphics

_PIXELS_MAX = 2000
"""The limit for the longer side. Smaller pages are rendered with one pixel per point."""

_CONTRAST_MIN = 4
"""The least difference between two of 256 gray levels that counts as visible."""

_SIZE_MIN = 1.5
"""Smaller text is a speck, in points."""

_ROWS = sorted(np.arange(24) / 24, key=lambda share: abs(share - 0.6))
"""The rows of pixels that are searched for a character's ink, as shares of its height, the likeliest first."""

_FAR = 100_000
"""A distance beyond any page, in points."""

_COVERS_MAX = 2000
_LATIN_END = 0x180


def is_recognized_scan(glyphs: Glyphs, graphics: Graphics) -> bool:
    """Return whether most of the text is an invisible transcript of the images, as OCR programs add it."""
    is_transcript = np.zeros(len(glyphs.codes), bool)
    order = _drawing_order(glyphs, graphics)
    images = set(graphics.images)
    for position, box in graphics.covers[:_COVERS_MAX]:
        if box in images:
            is_transcript |= _within(glyphs, box) & ((glyphs.style("is_unpainted") > 0) | (order < position))
    return bool(2 * is_transcript[~glyphs.is_space].sum() > (~glyphs.is_space).sum())


def with_visibility(page: Any, glyphs: Glyphs, graphics: Graphics) -> tuple[Glyphs, NDArray[np.bool_]]:
    """Return the characters, and for each whether it shows. The page must not be rotated.

    PDFium drops a character that repeats an earlier one in its place, even if that one has been painted over, as when
    an editor corrects 500 to 700. The result has such characters again.
    """
    is_doubtful = _may_be_hidden(glyphs, graphics)
    shows = _visible(page, glyphs, is_doubtful)
    if shows[is_doubtful].all():
        return glyphs, shows
    hidden = glyphs.objects[is_doubtful & ~shows]
    with _without(hidden), _moved_away(hidden):
        uncovered = read_glyphs(page.get_textpage())
    incomplete = list(_lengths(uncovered) - _lengths(glyphs))
    if not incomplete:
        return glyphs, shows
    kept = glyphs.selected(~np.isin(glyphs.objects, incomplete))
    glyphs = kept.followed_by(uncovered.selected(np.isin(uncovered.objects, incomplete)))
    return glyphs, _visible(page, glyphs, _may_be_hidden(glyphs, graphics))


def _lengths(glyphs: Glyphs) -> Counter[int]:
    """Count the characters of each text object, without spaces."""
    return Counter(glyphs.objects[~glyphs.is_space].tolist())


def _objects_at(addresses: NDArray[np.int64]) -> list[Any]:
    return [ctypes.cast(address, raw.FPDF_PAGEOBJECT) for address in np.unique(addresses).tolist()]


@contextmanager
def _moved_away(addresses: NDArray[np.int64]) -> Iterator[None]:
    """Move text objects for the duration of the block. PDFium drops even the copy of one that is not drawn."""
    places = [(one, raw.FS_MATRIX()) for one in _objects_at(addresses)]
    for one, matrix in places:
        raw.FPDFPageObj_GetMatrix(one, matrix)
        raw.FPDFPageObj_Transform(one, 1, 0, 0, 1, _FAR, _FAR)
    try:
        yield
    finally:
        for one, matrix in places:
            raw.FPDFPageObj_SetMatrix(one, matrix)


@contextmanager
def _without(addresses: NDArray[np.int64]) -> Iterator[None]:
    """Keep text objects from being drawn or read for the duration of the block."""
    objects = _objects_at(addresses)
    for one in objects:
        raw.FPDFPageObj_SetIsActive(one, False)
    try:
        yield
    finally:
        for one in objects:
            raw.FPDFPageObj_SetIsActive(one, True)


def _may_be_hidden(glyphs: Glyphs, graphics: Graphics) -> NDArray[np.bool_]:
    order = _drawing_order(glyphs, graphics)
    is_doubtful = glyphs.style("may_be_hidden") > 0
    for position, box in graphics.covers[:_COVERS_MAX]:
        if position:
            is_doubtful |= _within(glyphs, box) & (order < position)
    return is_doubtful & ~glyphs.is_space


def _visible(page: Any, glyphs: Glyphs, is_doubtful: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Other ink in the place of a doubtful character proves nothing, so the page is rendered again without those."""
    scale = min(1.0, _PIXELS_MAX / max(page.get_size()))
    left, _, _, top = page.get_bbox()
    areas = _ink_boxes(glyphs) - (left, top, left, top)
    areas = areas[:, [0, 3, 2, 1]] * (scale, -scale, scale, -scale)
    pixels = _rendered(page, scale)
    shows = _has_any(np.abs(np.diff(pixels, axis=1)) >= _CONTRAST_MIN, areas)
    if is_doubtful.any():
        with _without(glyphs.objects[is_doubtful]):
            shows &= ~is_doubtful | _has_any(np.abs(pixels - _rendered(page, scale)) >= _CONTRAST_MIN, areas)
    # The file may leave a font to the reader's machine, and this one may lack it.
    may_lack_font = (glyphs.style("is_embedded") == 0) & (glyphs.codes >= _LATIN_END)
    shows |= may_lack_font & _within(glyphs, Box(*page.get_bbox()))
    return np.asarray(shows & (glyphs.style("is_unpainted") == 0) & (glyphs.style("size") >= _SIZE_MIN))


def _drawing_order(glyphs: Glyphs, graphics: Graphics) -> NDArray[np.int64]:
    addresses, which = np.unique(glyphs.objects, return_inverse=True)
    return np.array([graphics.text_order.get(address, 0) for address in addresses.tolist()], np.int64)[which]


def _within(glyphs: Glyphs, box: Box) -> NDArray[np.bool_]:
    x = (glyphs.boxes[:, 0] + glyphs.boxes[:, 2]) / 2
    y = (glyphs.boxes[:, 1] + glyphs.boxes[:, 3]) / 2
    return (box.left <= x) & (x <= box.right) & (box.top <= y) & (y <= box.bottom)


def _ink_boxes(glyphs: Glyphs) -> NDArray[np.float64]:
    """Return the characters' boxes, which for horizontal letters and digits end before the neighboring lines."""
    boxes = glyphs.boxes.copy()
    baselines = glyphs.style("y")
    is_on_line = (np.abs(glyphs.style("angle")) < 1e-4) & (boxes[:, 1] <= baselines) & (baselines < boxes[:, 3])
    is_tall = is_on_line & (glyphs.codes < _LATIN_END) & (glyphs.codes != ord("_"))
    boxes[is_tall, 1] = baselines[is_tall]
    boxes[is_tall, 3] = (baselines + 0.7 * glyphs.style("size"))[is_tall]
    return boxes


def _rendered(page: Any, scale: float) -> NDArray[np.int16]:
    bitmap = page.render(scale=scale, grayscale=True, draw_annots=False, may_draw_forms=False)
    return np.array(bitmap.to_numpy(), np.int16).reshape(bitmap.height, bitmap.width)


def _has_any(marks: NDArray[np.bool_], areas: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Return for each area, given by its left, top, right and bottom, whether it has a marked pixel."""
    height, width = marks.shape
    marked = np.flatnonzero(marks)
    left, top, right, bottom = np.clip(np.floor(areas) + np.array([0, 0, 1, 1]), 0, (width, height) * 2).astype(int).T
    found = np.zeros(len(areas), bool)
    for share in _ROWS:
        rest = np.flatnonzero(~found & (top < bottom))
        start = (top[rest] + share * (bottom - top)[rest]).astype(int) * width
        found[rest] = np.searchsorted(marked, start + right[rest]) > np.searchsorted(marked, start + left[rest])
    return found
