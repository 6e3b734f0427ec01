"""A program that reads a PDF or Word file from its standard input, and writes its `Document` as JSON.

Its argument is the number of pages that it may return as images. For a file that it refuses, it writes the reason
instead, and exits with `REFUSED`. The reason continues a sentence that begins with the file's name.

Before all that, it writes a line with its process id. In a virtual environment on Windows, the process that the node
has started is only a launcher. It then writes an empty line for each page of a PDF that it has read.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.documents.word.text"]

import faulthandler
import json
import os
import sys
from collections.abc import Callable
from dataclasses import asdict

from meshmoe.documents.document import DAMAGED, ENCRYPTED, Document, UnreadableFileError
from meshmoe.documents.word.text import read_word

REFUSED = 3

WAIT_S_MAX = 120.0
"""The program ends after this time without finishing a page, even if its node has died."""

_COMPOUND_FILE = b"\xd0\xcf\x11\xe0"
"""The start of Office's older files, and of its encrypted ones."""


def is_document(data: bytes) -> bool:
    """Return whether a file is for this program, which may yet refuse it. A PDF may have bytes before its header."""
    is_pdf = data.lstrip().startswith(b"%PDF-") or (b"%PDF-" in data[:1024] and b"%%EOF" in data[-1024:])
    return is_pdf or data.startswith((b"PK\x03\x04", _COMPOUND_FILE))


def parse_document(data: bytes, images_max: int = 0, on_page: Callable[[], None] = lambda: None) -> Document:
    """Read a file in this process, without limits on time and memory. A parser may raise anything.

    ``on_page`` is called after each page of a PDF.
    """
    if data.startswith(_COMPOUND_FILE):
        is_encrypted = "EncryptedPackage".encode("utf-16-le") in data
        raise UnreadableFileError(ENCRYPTED if is_encrypted else "has an old Office format: save it as .docx or PDF")
    if data.startswith(b"PK"):
        return read_word(data, images_max)
    from meshmoe.documents.pdf.text import read_pdf  # PDFium and NumPy take long to import

    return read_pdf(data, images_max, on_page)


def _report_progress(line: bytes = b"") -> None:
    faulthandler.dump_traceback_later(WAIT_S_MAX, exit=True)
    sys.stdout.buffer.write(line + b"\n")
    sys.stdout.buffer.flush()


def _main(images_max: str = "0") -> None:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # NumPy's idle threads would count toward the limit on CPU time.
    _report_progress(b"%d" % os.getpid())
    try:
        document = parse_document(sys.stdin.buffer.read(), int(images_max), _report_progress)
        output = json.dumps(asdict(document), ensure_ascii=False)
        code = 0
    except ImportError as error:
        output = f"cannot be read without {error.name}: install meshmoe again"
        code = REFUSED
    except Exception as error:
        output = str(error) if isinstance(error, UnreadableFileError) else DAMAGED
        code = REFUSED
    sys.stdout.buffer.write(output.encode(errors="replace"))
    sys.exit(code)


if __name__ == "__main__":
    _main(*sys.argv[1:])
