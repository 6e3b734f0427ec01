"""A program that reads a PDF or Word file from its standard input, and writes the text in UTF-8.

It imports nothing of meshmoe, so that it starts quickly. For a file that it refuses, it writes the reason instead, and
exits with `REFUSED`. The reason continues a sentence that begins with the file's name.

Before all that, it writes a line with its process id. In a virtual environment on Windows, the process that the node
has started is only a launcher.
"""

from __future__ import annotations

import faulthandler
import io
import os
import re
import sys
import unicodedata
import zipfile
from functools import partial
from html.parser import HTMLParser
from typing import Any

REFUSED = 3

CHARS_MAX = 4 << 20
"""About a million tokens."""

WAIT_S_MAX = 120.0
"""The program ends after this time, even if its node has died."""

TOO_LONG = "is too long: attach a part of it"
DAMAGED = "is damaged, or is not the kind of file that it seems: save it again"

_PAGES_MAX = 5000
_XML_BYTES_MAX = 32 << 20
"""The limit for the unpacked text and markup of a Word file. A page takes about 20 KiB."""

_ENCRYPTED = "is encrypted: save a copy without the password"
_COMPOUND_FILE = b"\xd0\xcf\x11\xe0"
"""The start of Office's older files, and of its encrypted ones."""

_LOOKALIKES = re.compile("[\u2f00-\u2fd5\ufb00-\ufb06]")
"""Chinese radicals and Latin ligatures, which PDF producers write for the characters that share their glyphs."""

_WORD_REWRITES = (
    (rb"(</?w:)(?:fldSimple|ruby|rubyBase|dir|bdo)\b", rb"\1smartTag"),
    (rb"(</?w:)cr\b", rb"\1br"),
    (rb"(</?w:)ptab\b", rb"\1tab"),
    (rb'<w:br w:type="(?:page|column)"', b"<w:br"),
    (rb"(</?w:)vMerge\b", rb"\1noWrap"),
)
"""Replacements for markup whose text or spacing mammoth drops, by markup that it reads.

The last one keeps the cells below a merged one as empty cells, so that the others stay in their columns.
"""


class _RefusalError(Exception):
    """The file has no text that could be used."""


def is_document(data: bytes) -> bool:
    """Return whether a file is for this program, which may yet refuse it. A PDF may have bytes before its header."""
    is_pdf = data.lstrip().startswith(b"%PDF-") or (b"%PDF-" in data[:1024] and b"%%EOF" in data[-1024:])
    return is_pdf or data.startswith((b"PK\x03\x04", _COMPOUND_FILE))


def _text_of(data: bytes) -> str:
    if data.startswith(_COMPOUND_FILE):
        is_encrypted = "EncryptedPackage".encode("utf-16-le") in data
        raise _RefusalError(_ENCRYPTED if is_encrypted else "has an old Office format: save it as .docx or PDF")
    text = _word_text(data) if data.startswith(b"PK") else _pdf_text(data)
    if len(text) > CHARS_MAX:
        raise _RefusalError(TOO_LONG)
    return text


def _pdf_text(data: bytes) -> str:
    import pypdfium2

    try:
        document = pypdfium2.PdfDocument(data)
    except pypdfium2.PdfiumError as error:
        is_locked = error.err_code in (pypdfium2.raw.FPDF_ERR_PASSWORD, pypdfium2.raw.FPDF_ERR_SECURITY)
        raise _RefusalError(_ENCRYPTED if is_locked else DAMAGED) from None
    if len(document) > _PAGES_MAX:
        raise _RefusalError(f"has more than {_PAGES_MAX:,} pages: attach a part of it")
    document.init_forms()
    pages = []
    chars = 0
    for index in range(len(document)):
        pages.append(_page_text(document, index))
        chars += len(pages[-1])
        if chars > CHARS_MAX:
            raise _RefusalError(TOO_LONG)
    if not any(pages):
        raise _RefusalError("has no text, and may be a scan: run text recognition (OCR) on it, or attach images")
    if len(pages) == 1:
        return pages[0]
    empty = "[This page has no text. It may be blank, an image or a scan.]"
    return "\n\n".join(f"[Page {number}]\n{text or empty}" for number, text in enumerate(pages, 1))


def _page_text(document: Any, index: int) -> str:
    page = document[index]
    if document.formenv is not None:  # What has been filled into a form becomes text only by flattening.
        page.flatten()
        page.close()
        page = document[index]
    characters = page.get_textpage()
    text = re.sub("[0-9]{2,}", partial(_split_stacked_digits, characters), characters.get_text_range())
    page.close()
    text = re.sub("[\x02\ufffe]", "-", text.replace("\r\n", "\n"))  # PDFium's marks for a hyphen at the end of a line
    return _LOOKALIKES.sub(lambda found: unicodedata.normalize("NFKC", found[0]), text).replace("\0", "").strip()


def _split_stacked_digits(characters: Any, number: re.Match[str]) -> str:
    """Put digits on separate lines if they are so on the page. PDFium takes a column of them for vertical writing."""
    from pypdfium2 import raw

    def is_below(upper: int, lower: int) -> bool:
        first, second = (raw.FPDFText_GetCharIndexFromTextIndex(characters, at) for at in (upper, lower))
        if min(first, second) < 0 or raw.FPDFText_GetCharAngle(characters, second):
            return False
        _, bottom, _, _ = characters.get_charbox(first)
        _, _, _, top = characters.get_charbox(second)
        return bool(top < bottom)

    start, end = number.span()
    if not is_below(start, end - 1):
        return number[0]
    return "".join(number.string[at] + "\n" * is_below(at, at + 1) for at in range(start, end - 1)) + number[0][-1]


def _rewritten_markup(data: bytes) -> io.BytesIO:
    """Return a Word file without its images, and with `_WORD_REWRITES` applied."""
    file = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(data)) as archive, zipfile.ZipFile(file, "w") as rewritten:
        members = [member for member in archive.infolist() if member.filename.endswith((".xml", ".rels"))]
        if not any(member.filename.startswith("word/") for member in members):
            raise _RefusalError("is neither a PDF, a Word file nor text: save it as one of these")
        if sum(member.file_size for member in members) > _XML_BYTES_MAX:
            raise _RefusalError(TOO_LONG)
        for member in members:
            markup = archive.read(member)
            for pattern, replacement in _WORD_REWRITES:
                markup = re.sub(pattern, replacement, markup)
            rewritten.writestr(member.filename, markup)
    return file


def _word_text(data: bytes) -> str:
    import mammoth

    converted = mammoth.convert_to_html(
        _rewritten_markup(data),
        convert_image=mammoth.images.img_element(lambda _: {}),
        include_embedded_style_map=False,
        external_file_access=False,
    )
    writer = _PlainText()
    writer.feed(converted.value)
    if not writer.has_words:
        raise _RefusalError("has no text: if it holds scanned pages, attach them as images")
    has_equations = any("oMath" in message.message for message in converted.messages)
    return writer.text() + ("\n\n[The equations of this file have been left out.]" if has_equations else "")


class _PlainText(HTMLParser):
    """Writes mammoth's HTML as text, with Markdown's headings, lists and table rows."""

    def __init__(self) -> None:
        super().__init__()
        self.has_words = False
        self._pieces: list[str] = []
        self._lists: list[int | None] = []
        """For each open list, the number of its latest item; None if it has bullets."""
        self._open_cells: list[int] = []
        """For each open cell, the number of columns that it spans."""
        self._is_item_empty = False
        self._link = ""

    def text(self) -> str:
        """Return what has been fed."""
        return re.sub(r"\n{3,}", "\n\n", "".join(self._pieces)).strip()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        if tag in ("ul", "ol"):
            self._break("" if self._lists else "\n")
            self._lists.append(0 if tag == "ol" else None)
        elif tag == "li":
            number = self._lists[-1]
            self._lists[-1] = None if number is None else number + 1
            self._break("\n" + "  " * (len(self._lists) - 1))
            self._pieces.append("- " if number is None else f"{number + 1}. ")
            self._is_item_empty = True
        elif tag in ("td", "th"):
            self._open_cells.append(int(attributes.get("colspan") or 1))
        elif tag == "tr":
            self._break("\n")
            self._pieces.append("|")
        elif tag == "img":
            self._pieces.append(f"[Image: {attributes['alt']}]" if attributes.get("alt") else "[Image]")
        elif tag == "a":
            self._link = attributes.get("href") or ""
        elif tag in ("sup", "s"):
            self._pieces.append("^" if tag == "sup" else "~~")
        elif re.fullmatch("h[1-6]", tag):
            self._break("\n\n" + "#" * int(tag[1]) + " ")
        elif tag in ("p", "br", "table") and not self._is_item_empty:
            self._break("\n\n" if tag == "p" else "\n")

    def handle_endtag(self, tag: str) -> None:
        if tag in ("ul", "ol"):
            self._lists.pop()
        elif tag in ("td", "th"):
            self._pieces.append(" |" * self._open_cells.pop())
        elif tag == "s":
            self._pieces.append("~~")
        elif tag == "a":
            if self._link[:1] not in ("", "#") and self._pieces[-1:] != [self._link]:
                self._pieces.append(f" ({self._link})")
            self._link = ""

    def handle_data(self, data: str) -> None:
        if not self._link.startswith(("#footnote-ref-", "#endnote-ref-")):  # the link from a footnote back to its place
            self._pieces.append(data)
            self._is_item_empty = False
            self.has_words |= bool(data.strip())

    def _break(self, text: str) -> None:
        """Begin a line, except in a table's cell, which must stay on its row's."""
        self._pieces.append(" " if self._open_cells else text)


def _main() -> None:
    faulthandler.dump_traceback_later(WAIT_S_MAX, exit=True)
    sys.stdout.buffer.write(b"%d\n" % os.getpid())
    sys.stdout.buffer.flush()
    try:
        output = _text_of(sys.stdin.buffer.read())
        code = 0
    except ImportError as error:
        output = f"cannot be read without {error.name}: install meshmoe again"
        code = REFUSED
    except Exception as error:  # A parser may raise anything.
        output = str(error) if isinstance(error, _RefusalError) else DAMAGED
        code = REFUSED
    sys.stdout.buffer.write(output.encode(errors="replace"))
    sys.exit(code)


if __name__ == "__main__":
    _main()
