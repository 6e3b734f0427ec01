"""Writes small PDF and Word files from their markup."""

from __future__ import annotations

import io
import zipfile

from PIL import Image

HELVETICA = "/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding"
_RELATIONS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"


def stream(content, entries=""):
    return f"<<{entries}/Length {len(content)}>>stream\n{content}\nendstream"


def pdf_of(content, *more, filters="", page="", catalog="", font=HELVETICA):
    """Return a PDF of one page with the font F, the image I and the layer L. ``more`` are the objects from 7 on."""
    resources = f"/Resources<</Font<</F<</Type/Font{font}>>>>/XObject<</I 5 0 R>>/Properties<</L 6 0 R>>>>"
    objects = [
        f"<</Type/Catalog/Pages 2 0 R{catalog}>>",
        "<</Type/Pages/Kids[3 0 R]/Count 1>>",
        f"<</Type/Page/Parent 2 0 R/MediaBox[0 0 600 800]/Contents 4 0 R{resources}{page}>>",
        stream(content, f"/Filter[{filters}]"),
        stream("\xff\xa0\xa0\xff", "/Subtype/Image/Width 2/Height 2/ColorSpace/DeviceGray/BitsPerComponent 8"),
        "<</Type/OCG/Name(Layer)>>",
        *more,
    ]
    body = "".join(f"{number} 0 obj\n{one}\nendobj\n" for number, one in enumerate(objects, 1))
    return f"%PDF-1.5\n{body}trailer<</Root 1 0 R>>\n%%EOF".encode("latin-1")


def text_at(x, y, text, size=12):
    return f"BT /F {size} Tf {x} {y} Td ({text}) Tj ET "


def scan(pages=1):
    file = io.BytesIO()
    images = [Image.new("L", (60, 80), 20 * page) for page in range(pages)]
    images[0].save(file, "PDF", save_all=True, append_images=images[1:])
    return file.getvalue()


def word_of(body, **parts):
    """Return a Word file with this markup as its body, and with further parts, whose names are also their ids."""
    spaces = f'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main" xmlns:r="{_RELATIONS}"'
    relations = "".join(f'<Relationship Id="{one}" Type="{_RELATIONS}/{one}" Target="{one}.xml"/>' for one in parts)
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr("word/_rels/document.xml.rels", f"<Relationships>{relations}</Relationships>")
        for name, markup in {"document": f"<w:body>{body}</w:body>", **parts}.items():
            archive.writestr(f"word/{name}.xml", f"<w:{name} {spaces}>{markup}</w:{name}>")
    return file.getvalue()


def with_parts(word, parts):
    """Return a Word file with further parts, which are given by their paths. They replace those that it has."""
    with zipfile.ZipFile(io.BytesIO(word)) as archive:
        parts = {name: archive.read(name) for name in archive.namelist()} | parts
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for name, content in parts.items():
            archive.writestr(name, content)
    return file.getvalue()
