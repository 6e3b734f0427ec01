"""Gets a page's characters from PDFium, as arrays, because a loop over a book's million would take too long."""

from __future__ import annotations

import ctypes
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, fields
from itertools import repeat
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pypdfium2 import raw

from meshmoe.documents.document import UNKNOWN
from meshmoe.documents.pdf.graphics import address_of
from meshmoe.documents.symbol_fonts import is_symbol_font, shown_text

_HYPHENS = (0x02, 0xAD, 0xFFFE)
"""A soft hyphen that is drawn, and PDFium's marks for a hyphen at the end of a line."""

_SPACES = (0x09, 0x0A, 0x0D, 0x20, 0xA0, *range(0x2000, 0x200B), 0x202F, 0x3000)
_FORMATTING = (0x200B, 0x200E, 0x200F, *range(0x202A, 0x202F), *range(0x2060, 0x206A), 0xFEFF)

_NEVER_FLAT = re.compile(r"[\s\u200b0-9A-Za-z!#$%&()+/:;<>?@\[\]{}¡-«°-¶À-ÿ≤≥\ufffd]")
"""Characters that do not look like a dash in any font."""


def _with_addresses(function: Any, result: Any, *arguments: Any) -> Any:
    """Declare a function of a text page and an index again, with integers for pointers, which is faster to call."""
    prototype = ctypes.PYFUNCTYPE(result, ctypes.c_void_p, ctypes.c_int, *arguments)
    address = ctypes.cast(function, ctypes.c_void_p).value
    assert address is not None
    return prototype(address)


_code_of = _with_addresses(raw.FPDFText_GetUnicode, ctypes.c_uint)
_object_of = _with_addresses(raw.FPDFText_GetTextObject, ctypes.c_size_t)
_is_generated = _with_addresses(raw.FPDFText_IsGenerated, ctypes.c_int)
_is_unmapped = _with_addresses(raw.FPDFText_HasUnicodeMapError, ctypes.c_int)
_store_box = _with_addresses(raw.FPDFText_GetLooseCharBox, ctypes.c_int, ctypes.c_void_p)


class Style(NamedTuple):
    """What the characters of one text object share.

    Attributes:
        x: Where its baseline begins.
        y: Likewise.
        size: The font's size on the page.
        angle: The direction of the baseline, counterclockwise in right angles.
        is_unpainted: Whether it is neither filled nor outlined.
        may_be_hidden: Whether it is white, transparent, clipped, or in a layer.
        is_embedded: Whether the file contains the font.
        font: The font's address.
    """

    x: float
    y: float
    size: float
    angle: float
    is_unpainted: bool
    may_be_hidden: bool
    is_embedded: bool
    font: int


@dataclass
class Glyphs:
    """Arrays with one item for each character, in PDFium's order.

    Attributes:
        codes: Code points, or halves of them as in UTF-16.
        boxes: The smallest x and y and the largest, in the PDF's coordinates.
        objects: The addresses of the text objects.
        styles: The fields of `Style`.
        is_space: Whether it is a space or a line break.
        is_generated: Whether it is a space that PDFium has inferred from a gap.
    """

    codes: NDArray[np.int64]
    boxes: NDArray[np.float64]
    objects: NDArray[np.int64]
    styles: NDArray[np.float64]
    is_space: NDArray[np.bool_]
    is_generated: NDArray[np.bool_]

    def style(self, name: str) -> NDArray[np.float64]:
        """Return one field of every character's `Style`."""
        return self.styles[:, Style._fields.index(name)]

    def selected(self, which: NDArray[Any]) -> Glyphs:
        """Return the characters that a mask or an array of indexes selects."""
        return Glyphs(*(getattr(self, field.name)[which] for field in fields(self)))

    def followed_by(self, others: Glyphs) -> Glyphs:
        """Return these characters and then the others."""
        pairs = ((getattr(self, field.name), getattr(others, field.name)) for field in fields(self))
        return Glyphs(*map(np.concatenate, pairs))


def read_glyphs(text_page: Any) -> Glyphs:
    """Return the characters of PDFium's text page. Those that the file does not identify are `UNKNOWN`."""
    count = max(raw.FPDFText_CountChars(text_page), 0)
    handle = address_of(text_page.raw)

    def each(function: Any, indexes: Sequence[int], *more: range) -> NDArray[np.int64]:
        return np.fromiter(map(function, repeat(handle), indexes, *more), np.int64, len(indexes))

    rects = np.zeros((count, 4), np.float32)
    each(_store_box, range(count), range(rects.ctypes.data, rects.ctypes.data + rects.nbytes, 4 * rects.itemsize))
    corners = np.nan_to_num(rects.astype(np.float64)).reshape(count, 2, 2)
    boxes = np.hstack([corners.min(axis=1), corners.max(axis=1)])
    codes = each(_code_of, range(count))
    objects = each(_object_of, range(count))
    is_space = np.isin(codes, _SPACES)
    spaces_last = np.argsort(is_space, kind="stable")  # An inferred space has an object, but not its matrix.
    addresses, firsts = np.unique(objects[spaces_last], return_index=True)
    which = np.searchsorted(addresses, objects)
    reader = _StyleReader(text_page.raw)
    styles = np.array([reader.style_at(index) for index in spaces_last[firsts].tolist()], np.float64)
    styles = np.nan_to_num(styles.reshape(-1, len(Style._fields))[which])
    glyphs = Glyphs(codes, boxes, objects, styles, is_space, np.zeros(count, bool))
    glyphs.is_generated[glyphs.is_space] = each(_is_generated, np.flatnonzero(glyphs.is_space).tolist()) == 1
    _, fonts = np.unique(glyphs.style("font"), return_inverse=True)
    _, firsts, which = np.unique(fonts << 33 | codes << 1 | glyphs.is_generated, return_index=True, return_inverse=True)
    is_unmapped = each(_is_unmapped, firsts.tolist())[which] == 1
    codes[np.isin(codes, _HYPHENS) & ~is_unmapped] = ord("-")
    for font, name in reader.names.items():
        in_font = (glyphs.style("font") == font) & ~glyphs.is_space
        if is_symbol_font(name):
            is_unmapped &= ~in_font
        _translate_symbols(codes, in_font, name)
        _correct_sizes(glyphs, in_font)
    if not _reads_as_words(codes[is_unmapped]):
        codes[is_unmapped & (codes != ord(" "))] = ord(UNKNOWN)
        glyphs.is_space &= codes != ord(UNKNOWN)
    is_control = (codes < 0x20) | ((codes >= 0x7F) & (codes < 0xA0)) | (codes > 0x10FFFF)
    codes[is_control & ~glyphs.is_space] = ord(UNKNOWN)
    _restore_minus_signs(glyphs, text_page.raw, fonts)
    return glyphs.selected(~np.isin(codes, _FORMATTING))


def _restore_minus_signs(glyphs: Glyphs, text_page: Any, fonts: NDArray[np.intp]) -> None:
    """Recognize minus signs by their shape. The fonts of many journals call them ``2``, ``)``, a space or nothing."""
    sizes = np.maximum(glyphs.style("size"), 0.1)
    # A font may have one name for two glyphs, whose widths then tell them apart.
    extents = np.clip(50 * (glyphs.boxes[:, 2:] - glyphs.boxes[:, :2]).sum(axis=1) / sizes, 0, 255).astype(np.int64)
    keys = np.where(glyphs.is_generated, -1, fonts << 41 | glyphs.codes << 8 | extents)
    for key, at in zip(*(one.tolist() for one in np.unique(keys, return_index=True)), strict=True):
        is_candidate = key >= 0 and _NEVER_FLAT.match(chr(glyphs.codes[at]))
        if is_candidate and _is_dash(text_page, at, Style(*glyphs.styles[at].tolist())):
            glyphs.codes[keys == key] = ord("-")
            glyphs.is_space[keys == key] = False


def _is_dash(text_page: Any, index: int, style: Style) -> bool:
    """Return whether a character's ink is a thin bar along its line, at the height of a minus sign."""
    left, right, bottom, top = (ctypes.c_double() for _ in range(4))
    raw.FPDFText_GetCharBox(text_page, index, left, right, bottom, top)
    origin = complex(style.x, style.y)
    rotation = 1j**-style.angle / (style.size or 1)
    first = (complex(left.value, bottom.value) - origin) * rotation
    second = (complex(right.value, top.value) - origin) * rotation
    low, high = sorted((first.imag, second.imag))
    is_bar = 0.02 < high - low < 0.13 and abs(first.real - second.real) > 0.2
    return is_bar and 0.15 < low < 0.4 and not style.is_unpainted and abs(style.angle - round(style.angle)) < 0.001


class _StyleReader:
    """Reads the styles of a page's text objects, and collects the ``names`` of their fonts."""

    def __init__(self, text_page: Any) -> None:
        self._page = text_page
        self._matrix = raw.FS_MATRIX()
        self._color = [ctypes.c_uint() for _ in "rgba"]
        self._is_embedded: dict[int, bool] = {}
        self.names: dict[int, str] = {}

    def style_at(self, index: int) -> Style:
        text_object = raw.FPDFText_GetTextObject(self._page, index)
        if not text_object:
            return Style(0, 0, 0, 0, False, False, True, 0)
        handle = raw.FPDFTextObj_GetFont(text_object)
        font = address_of(handle)
        if font not in self.names:
            name = ctypes.create_string_buffer(256)
            raw.FPDFFont_GetBaseFontName(handle, name, len(name))
            self.names[font] = name.value.decode("latin-1")
            self._is_embedded[font] = raw.FPDFFont_GetIsEmbedded(handle) == 1
        matrix = self._matrix
        raw.FPDFText_GetMatrix(self._page, index, matrix)
        size = raw.FPDFText_GetFontSize(self._page, index)
        height = abs(size * (matrix.a * matrix.d - matrix.b * matrix.c)) / (math.hypot(matrix.a, matrix.b) or 1)
        angle = math.atan2(matrix.b * size, matrix.a * size) / (math.pi / 2)
        raw.FPDFPageObj_GetFillColor(text_object, *self._color)
        *color, alpha = (part.value for part in self._color)
        is_unpainted = raw.FPDFTextObj_GetTextRenderMode(text_object) == raw.FPDF_TEXTRENDERMODE_INVISIBLE
        is_clipped = raw.FPDFClipPath_CountPaths(raw.FPDFPageObj_GetClipPath(text_object)) > 0
        is_faint = min(color) > 240 or alpha < 8
        may_be_hidden = is_clipped or is_faint or _is_in_layer(text_object)
        return Style(matrix.e, matrix.f, height, angle, is_unpainted, may_be_hidden, self._is_embedded[font], font)


def _is_in_layer(text_object: Any) -> bool:
    """Return whether a text object belongs to optional content, which may be switched off."""
    for index in range(raw.FPDFPageObj_CountMarks(text_object)):
        name = (ctypes.c_ushort * 3)()
        size = ctypes.c_ulong()
        raw.FPDFPageObjMark_GetName(raw.FPDFPageObj_GetMark(text_object, index), name, ctypes.sizeof(name), size)
        if bytes(name) == "OC\0".encode("utf-16-le"):
            return True
    return False


def _translate_symbols(codes: NDArray[np.int64], in_font: NDArray[np.bool_], name: str) -> None:
    """Replace private codes, and the letters for which a font draws symbols."""
    is_private = (codes >= 0xE000) & (codes <= 0xF8FF)
    for code in set(codes[in_font & (is_private | is_symbol_font(name))].tolist()):
        # PDFium has translated the signs of the Symbol font already, and its µ is a letter.
        if code >= 0xE000 or "symbol" not in name.lower() or re.match("[A-Za-z]", chr(code)):
            codes[in_font & (codes == code)] = ord(shown_text(chr(min(code, 0x10FFFF)), name))


def _correct_sizes(glyphs: Glyphs, in_font: NDArray[np.bool_]) -> None:
    """Estimate the size of a font from its glyphs if it has its own scale, as bitmap fonts do."""
    sizes = glyphs.style("size")
    if not in_font.any() or not sizes[in_font].all():
        return
    boxes = glyphs.boxes[in_font]
    scale = float(np.median((boxes[:, 2:] - boxes[:, :2]).max(axis=1) / sizes[in_font]))
    if scale > 4 or 0 < scale < 0.15:
        sizes[in_font] *= 1.4 * scale


def _reads_as_words(codes: NDArray[np.int64]) -> bool:
    """Return whether the numbers of glyphs without names are evidently ASCII, as in the bitmap fonts of TeX."""
    letters = int(((codes >= ord("a")) & (codes <= ord("z"))).sum())
    vowels = int(np.isin(codes, list(b"aeiou")).sum())
    return letters > 0.4 * len(codes) and 0.28 * letters < vowels < 0.55 * letters
