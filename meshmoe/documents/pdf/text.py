"""Writes the text of a PDF, and renders the pages that have none."""

from __future__ import annotations

import base64
import io
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import pypdfium2
from pypdfium2 import raw

from meshmoe.documents.document import (
    CHARS_MAX,
    DAMAGED,
    ENCRYPTED,
    TICKED,
    TOO_LONG,
    UNKNOWN,
    UNTICKED,
    Document,
    UnreadableFileError,
    pictures_note,
    with_notes,
)
from meshmoe.documents.pdf.annotations import Annotation, take_annotations
from meshmoe.documents.pdf.doubts import has_overprints, has_unread_signs
from meshmoe.documents.pdf.fractions import with_fractions
from meshmoe.documents.pdf.geometry import Box, Word, block, box_around
from meshmoe.documents.pdf.glyphs import read_glyphs
from meshmoe.documents.pdf.graphics import Graphics
from meshmoe.documents.pdf.layout import page_text
from meshmoe.documents.pdf.lines import in_visual_order
from meshmoe.documents.pdf.overlays import split_watermarks, with_level_headings
from meshmoe.documents.pdf.ruled_tables import with_tables
from meshmoe.documents.pdf.visibility import is_recognized_scan, with_visibility
from meshmoe.documents.pdf.words import main_turns, mark_struck, straightened, words_of

_PAGES_MAX = 5000
_IMAGE_PIXELS = 1600
"""The longer side of a page's image."""

_PICTURE_SIDE_MIN = 24
"""A smaller image is an icon or an ornament, in points."""

_STAMP_CHARS_MAX = 100
"""A page that is mostly an image needs more characters within its margins to count as text."""

_UNKNOWN_SHARE_MAX = 0.3
_VALUE_SIZE = 10.0
"""The assumed font size of a form's values."""

_NO_TEXT = "has no text, and may be a scan: run text recognition (OCR) on it, or attach images"
_NO_TEXT_HERE = "[This page has no text. It may be blank, an image or a scan.]"


class _Page(NamedTuple):
    """A page's text. If it ``is_unreadable``, it shows something else, and the text is at most a stamp."""

    text: str
    is_unreadable: bool = False
    pictures: int = 0
    is_recognized: bool = False
    has_unread_signs: bool = False
    has_overprints: bool = False


def read_pdf(data: bytes, images_max: int, on_page: Callable[[], None]) -> Document:
    """Read a PDF, and render the first ``images_max`` of the pages that have no usable text.

    ``on_page`` is called after each page.

    Raises:
        UnreadableFileError: It is damaged, encrypted or too long, or yields neither text nor images.
    """
    document = _opened(data)
    _check_length(document)
    pages = []
    chars = 0
    for index in range(len(document)):
        pages.append(_read_page(document, index))
        chars += len(pages[-1].text)
        if chars > 2 * CHARS_MAX:  # Comments and the borders of tables add to what has been counted.
            raise UnreadableFileError(TOO_LONG)
        on_page()
    unreadable = [number for number, page in enumerate(pages, 1) if page.is_unreadable]
    rendered = unreadable[:images_max]
    if not rendered and not any(page.text and not page.is_unreadable for page in pages):
        raise UnreadableFileError(_NO_TEXT)
    texts = []
    for number, page in enumerate(pages, 1):
        parts = [f"[Page {number}]" if len(pages) > 1 else "", page.text]
        if number in rendered:
            parts.append(f"[This page is attached as image {rendered.index(number) + 1} of this file.]")
        elif not page.text:
            parts.append(_NO_TEXT_HERE)
        elif page.is_unreadable:
            parts.append("[The rest of this page is an image or a scan, and has been left out.]")
        texts.append("\n".join(filter(None, parts)))
    untouched = _opened(data) if rendered else None
    images = [_image_of(untouched, number - 1) for number in rendered]
    return with_notes("\n\n".join(texts), _notes(document, pages, unreadable[images_max:], len(images)), images)


def _opened(data: bytes) -> Any:
    try:
        document = pypdfium2.PdfDocument(data)
    except pypdfium2.PdfiumError as error:
        is_locked = error.err_code in (raw.FPDF_ERR_PASSWORD, raw.FPDF_ERR_SECURITY)
        raise UnreadableFileError(ENCRYPTED if is_locked else DAMAGED) from None
    if len(document) > _PAGES_MAX:
        raise UnreadableFileError(f"has more than {_PAGES_MAX:,} pages: attach a part of it")
    if not document.init_forms():
        # Programs that merge or split PDFs often keep a page's fields, but drop the form that lists them.
        settings = raw.FPDF_FORMFILLINFO(version=2)
        document.formenv = pypdfium2.PdfFormEnv(raw.FPDFDOC_InitFormFillEnvironment(document, settings), settings)
    return document


def _check_length(document: Any) -> None:
    """Raise `UnreadableFileError` for too much text, which takes far less time to count than to lay out."""
    chars = 0
    for page in document:
        chars += len(page.get_textpage().get_text_range().replace("\r\n", "\n").strip())
        page.close()
        if chars > CHARS_MAX:
            raise UnreadableFileError(TOO_LONG)


def _notes(document: Any, pages: Sequence[_Page], left_out: Sequence[int], images: int) -> list[str]:
    notes = []
    if left_out:
        why = (
            f"At most {images} can be sent as images."
            if images
            else "Run text recognition (OCR), or use a vision model."
        )
        notes.append(f"Pages without usable text have been left out: {_ranges(left_out)}. {why}")
    if recognized := [number for number, page in enumerate(pages, 1) if page.is_recognized]:
        notes.append(f"Scanned pages have text from OCR, which may have errors: {_ranges(recognized)}.")
    if with_signs := [number for number, page in enumerate(pages, 1) if page.has_unread_signs]:
        notes.append(f"Pages have formulas or drawn signs, which may be missing or misplaced: {_ranges(with_signs)}.")
    if overprinted := [number for number, page in enumerate(pages, 1) if page.has_overprints]:
        notes.append(f"Pages have words or figures that are printed over each other: {_ranges(overprinted)}.")
    notes += pictures_note(sum(page.pictures for page in pages))
    if document.get_formtype() == raw.FORMTYPE_XFA_FULL:
        notes.append("The content of this XFA form has been left out. Print it to a PDF with Adobe Reader.")
    if document.count_attachments():
        notes.append("The files that are embedded in this one have been left out.")
    return notes


def _ranges(numbers: Sequence[int]) -> str:
    """Write ascending numbers as in ``1-3, 7``."""
    present = set(numbers)
    firsts = [number for number in numbers if number - 1 not in present]
    lasts = [number for number in numbers if number + 1 not in present]
    return ", ".join(
        str(first) if first == last else f"{first}-{last}" for first, last in zip(firsts, lasts, strict=True)
    )


def _read_page(document: Any, index: int) -> _Page:
    page = document[index]
    annotations, has_changed = take_annotations(page, document.formenv)
    if has_changed:
        page.close()
        page = document[index]
    try:
        return _page_of(page, annotations)
    finally:
        page.close()


def _page_of(page: Any, annotations: Sequence[Annotation]) -> _Page:
    glyphs = read_glyphs(page.get_textpage())
    graphics = Graphics(page)
    turns = main_turns(glyphs)
    turns = page.get_rotation() // 90 if turns is None else turns
    page.set_rotation(0)
    is_transcript = bool(graphics.images) and is_recognized_scan(glyphs, graphics)
    shows = np.ones(len(glyphs.codes), bool)
    if not is_transcript and not glyphs.is_space.all():
        glyphs, shows = with_visibility(page, glyphs, graphics)
    words = words_of(straightened(glyphs, turns), shows, turns)
    letters = "".join(word.text for word in words)
    is_garbled = letters.count(UNKNOWN) > _UNKNOWN_SHARE_MAX * len(letters)
    words = [] if is_garbled else words

    sheet = Box(*page.get_bbox()).upright(turns)
    areas = [box.upright(turns) for box in (*graphics.images, *filter(None, [graphics.drawing]))]
    corners = [corner for one in annotations if not one.text for corner in (one.box[:2], one.box[2:])]
    handwriting = [box_around(corners).upright(turns)] if corners else []
    is_unreadable = is_garbled or _is_scan(words, areas or handwriting, sheet)
    pictures = [box for box in areas if min(box.width, box.height) >= _PICTURE_SIDE_MIN]
    if is_unreadable or is_transcript:
        pictures = []
    if not is_unreadable and graphics.drawing is None:
        pictures += handwriting
    rules = [rule.upright(turns) for rule in graphics.rules]
    words, watermarks = split_watermarks(words)
    words, rules = with_fractions(words, rules)
    mark_struck(words, rules)
    has_signs = has_unread_signs(words, _unread_shapes(graphics, annotations, turns), rules)
    is_overprinted = has_overprints(words)
    written = [annotation for annotation in annotations if annotation.text]
    for annotation in [*written, *_printed_boxes(graphics, written, words, turns)]:
        _insert(words, _word_of(annotation, turns, words))
    for box in pictures:
        _insert(words, block("[Image]", box._replace(bottom=box.top + 1)))
    is_recognized = is_transcript and bool(glyphs.style("is_unpainted").any()) and not is_unreadable
    text = page_text(with_level_headings(with_tables(words, rules)))
    if watermarks:
        text += f"\n\n[Written across the page: {' '.join(watermarks)}]"
    return _Page(text, is_unreadable, len(pictures), is_recognized, has_signs, is_overprinted)


def _unread_shapes(graphics: Graphics, annotations: Sequence[Annotation], turns: int) -> list[Box]:
    """Return the strokes and small images that neither a check box, a form field nor the note on drawings explains."""
    known = [box for box, _ in graphics.check_boxes()] + [annotation.box for annotation in annotations]
    icons = [box for box in graphics.images if min(box.width, box.height) < _PICTURE_SIDE_MIN]
    shapes = icons + (graphics.strokes if graphics.drawing is None else [])
    return [box.upright(turns) for box in shapes if not any(outer.contains(box, 3) for outer in known)]


def _is_scan(words: Sequence[Word], pictures: Sequence[Box], sheet: Box) -> bool:
    """Return whether a page's content is in its pictures, and its words are at most a stamp or a page number."""
    share = sum(box.width * box.height for box in pictures) / (sheet.width * sheet.height or 1)
    margin = 0.1 * sheet.height
    inner = [word for word in words if sheet.top + margin < word.baseline < sheet.bottom - margin]
    chars = sum(len(word.text) for word in inner if not word.is_block)
    chars += sum(map(len, {word.text for word in inner if word.is_block}))  # A watermark may be repeated.
    if not words:
        return bool(pictures)
    return chars < _STAMP_CHARS_MAX if share > 0.6 else share > 0.15 and not inner


def _printed_boxes(
    graphics: Graphics, fields: Sequence[Annotation], words: Sequence[Word], turns: int
) -> Iterator[Annotation]:
    """Yield the check boxes that are drawn with lines beside a word, and have no text or form field in them."""
    for box, is_ticked in graphics.check_boxes():
        area = box.upright(turns)
        level = [word for word in words if area.top < word.center[1] < area.bottom]
        is_filled = any(word.left + 1 < area.right and area.left < word.right - 1 for word in level)
        if level and not is_filled and not any(field.box.contains(box, 3) for field in fields):
            yield Annotation(TICKED if is_ticked else UNTICKED, box)


def _word_of(annotation: Annotation, turns: int, words: Sequence[Word]) -> Word:
    box = annotation.box.upright(turns)
    if annotation.is_comment:
        return block(annotation.text, box._replace(top=box.bottom - 1))
    size = max(min(_VALUE_SIZE, 1.2 * box.height), 1)
    baseline = box.top + min(box.height, 2.4 * size) / 2 + 0.3 * size
    # A value joins the line of its label, which is the nearest word at the field's height.
    beside = [word for word in words if not word.is_block and box.top < word.center[1] < box.bottom]
    if beside:
        label = min(beside, key=lambda word: abs(word.center[0] - box.left) + 5 * abs(word.baseline - baseline))
        baseline = label.baseline
        size = label.size
    right = min(box.right, box.left + 0.5 * size * len(annotation.text) + size)
    return Word(in_visual_order(annotation.text), box.left, right, baseline, size)


def _insert(words: list[Word], new: Word) -> None:
    """Add a word after the nearest one, where it does not disturb the order in which the file draws its columns."""

    def distance(at: int) -> float:
        word = words[at]
        return max(word.left - new.right, new.left - word.right, 0) + 20 * abs(word.baseline - new.baseline)

    words.insert(min(range(len(words)), key=distance, default=-1) + 1, new)


def _image_of(document: Any, index: int) -> str:
    page = document[index]
    file = io.BytesIO()
    page.render(scale=_IMAGE_PIXELS / max(page.get_size())).to_pil().convert("RGB").save(file, "JPEG", quality=85)
    page.close()
    return f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
