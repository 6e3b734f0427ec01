"""Writes the text of a Word file, with Markdown's headings and table rows.

Tracked changes count as accepted. Headers come first. Footnotes, endnotes, comments and footers come last.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import zip_longest
from textwrap import shorten
from xml.etree.ElementTree import Element

from meshmoe.documents.document import (
    CHARS_MAX,
    TICKED,
    TOO_LONG,
    UNTICKED,
    Document,
    Run,
    UnreadableFileError,
    marked,
    pictures_note,
    table_text,
    with_notes,
)
from meshmoe.documents.word.bindings import Bindings
from meshmoe.documents.word.charts import graphic_text
from meshmoe.documents.word.equations import equation_text
from meshmoe.documents.word.fields import UNKNOWN_NUMBER, Fields, instruction_text
from meshmoe.documents.word.looks import (
    Background,
    drawn_text,
    graphic_looks,
    legibility,
    page_background,
    script_of,
    shaded,
    symbol_text,
)
from meshmoe.documents.word.numbering import Numbering, formatted
from meshmoe.documents.word.package import Package, Styles, is_on, number, setting

_COLUMNS_MAX = 64
"""Word's limit."""

_CHARACTERS = {"tab": "\t", "ptab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
_UNSHOWN = {"del", "moveFrom", "rt", "pPr", "rPr", "sdtPr", "sdtEndPr", "tcPr", "trPr", "tblPr", "sectPr"}
_IMAGE_TYPES = {"png": "png", "jpg": "jpeg", "jpeg": "jpeg", "gif": "gif", "webp": "webp"}
_DECORATIONS = ("line", "straightConnector1", "rect", "roundRect")
"""The shapes that only divide or frame the text."""

_QUOTED_CHARS_MAX = 200

_EMBEDDED_NOTE = "An embedded document has been left out. To include it, save the file again with Word."
_ILLEGIBLE_NOTE = "Text that is tiny, or has the color of its background, has been left out."
_NUMBERS_NOTE = "Numbers from AUTONUM or LISTNUM fields have been left out. To include them, save the file as a PDF."


def read_word(data: bytes, images_max: int) -> Document:
    """Read a Word file. If it has only images, the first ``images_max`` are returned.

    Raises:
        UnreadableFileError: It is another kind of archive, is too long, or has no text.
    """
    return _Reader(Package(data)).document(images_max)


def _shown(parent: Element, *tags: str) -> Iterator[Element]:
    """Yield the outermost elements with these tags, from within content controls, insertions and other wrappers."""
    children = parent[:1] if parent.tag == "AlternateContent" else list(parent)
    for child in children:
        if child.tag in tags:
            yield child
        elif child.tag not in _UNSHOWN:
            yield from _shown(child, *tags)


def _with_choices(run: Element) -> Iterator[Element]:
    """Yield a run's children. Of the alternatives for newer and older programs, it yields the first one's."""
    for child in run:
        if child.tag == "AlternateContent":
            yield from (chosen for choice in child[:1] for chosen in choice)
        else:
            yield child


def _joins_next(paragraph: Element) -> bool:
    """Return whether a paragraph's end has been deleted, or it is only the large initial of the next one."""
    is_initial = setting([paragraph], "pPr/framePr", "dropCap") in ("drop", "margin")
    return is_initial or any(paragraph.find(f"pPr/rPr/{change}") is not None for change in ("del", "moveFrom"))


class _Reader:
    """Reads one file."""

    def __init__(self, package: Package) -> None:
        self._package = package
        self._styles = Styles(package.parse(package.part_named("styles")))
        self._numbering = Numbering(package.parse(package.part_named("numbering")), self._styles)
        self._settings = package.parse(package.part_named("settings"))
        self._notes: list[str] = []
        self._bindings = Bindings(package, self._notes)
        self._root = self._bindings.apply(package.parse(package.main))
        self._targets = package.targets(package.main)
        self._fields = Fields(_shown(self._root, "fldChar"))
        self._references: dict[str, dict[str | None, str]] = {"footnote": {}, "endnote": {}, "comment": {}}
        """The labels of the notes that the text refers to, by their kinds and ids."""
        self._pictures: list[str] = []
        """The parts of the pictures that have been left out. A drawing has none."""
        self._doubtful: list[str] = []
        """The texts that show only if something that is not known lies behind them."""
        self._has_words = False
        margins = {one.get("id", "") for one in self._root.iterfind(".//sectPr/*") if one.tag.endswith("Reference")}
        margin_parts = [package.parse(self._targets.get(one, "")) for one in margins]
        self._background = page_background(self._root, margin_parts, self._settings)

    def document(self, images_max: int) -> Document:
        blocks = self._blocks(self._root)
        headers = self._margins("header")
        footers = self._margins("footer")
        for kind in self._references:
            blocks += self._referenced(kind)
        text = "\n\n".join([*headers, *blocks, *footers])
        if len(text) > CHARS_MAX:
            raise UnreadableFileError(TOO_LONG)
        if not self._has_words and _EMBEDDED_NOTE in self._notes:
            raise UnreadableFileError("has its text in an embedded document: open it in Word, and save it again")
        if UNKNOWN_NUMBER in text:
            self._notes.append(_NUMBERS_NOTE)
        if self._doubtful:
            quoted = shorten(" ".join(self._doubtful), _QUOTED_CHARS_MAX, placeholder="...")
            self._notes.append(f'This text has the color of the page, so readers may not see it: "{quoted}"')
        images = [] if self._has_words else self._images(images_max)
        if not self._has_words and not images:
            raise UnreadableFileError("has no text: if it holds scanned pages, attach them as images")
        notes = [*dict.fromkeys(self._notes), *pictures_note(len(self._pictures) - len(images))]
        return with_notes(text, notes, images)

    def _images(self, count: int) -> list[str]:
        urls: list[str] = []
        for part in self._pictures:
            kind = _IMAGE_TYPES.get(part.rpartition(".")[2].lower())
            if kind and len(urls) < count and (data := self._package.read(part)):
                urls.append(f"data:image/{kind};base64,{base64.b64encode(data).decode()}")
        return urls

    def _open(self, part: str) -> Element:
        self._targets = self._package.targets(part)
        root = self._bindings.apply(self._package.parse(part))
        self._fields = Fields(_shown(root, "fldChar"))
        return root

    @contextmanager
    def _on(self, background: Background) -> Iterator[None]:
        outer = self._background
        self._background = background
        yield
        self._background = outer

    def _margins(self, kind: str) -> list[str]:
        """Return the different headers or footers that the sections show."""
        parts = self._package.targets(self._package.main)
        used: dict[str, None] = {}
        inherited: dict[str, str] = {}
        for section in self._root.iter("sectPr"):
            for reference in section.findall(f"{kind}Reference"):
                inherited[reference.get("type", "default")] = parts.get(reference.get("id", ""), "")
            shows = {"first": is_on([section], "titlePg"), "even": is_on([self._settings], "evenAndOddHeaders")}
            used |= {part: None for pages, part in inherited.items() if part and shows.get(pages, True)}
        texts = dict.fromkeys("\n".join(self._blocks(self._open(part))) for part in used)
        return [f"[{kind.title()}]\n{text}" for text in texts if text]

    def _referenced(self, kind: str) -> list[str]:
        """Return the footnotes, endnotes or comments that the text refers to."""
        if not self._references[kind]:
            return []
        notes = {note.get("id"): note for note in self._open(self._package.part_named(f"{kind}s"))}
        texts = []
        for key, label in list(self._references[kind].items()):
            if key in notes:
                author = f" {notes[key].get('author')}:" if notes[key].get("author") else ""
                texts.append(f"[{label}]{author} " + "\n".join(self._blocks(notes[key])).strip())
        return texts

    def _blocks(self, parent: Element) -> list[str]:
        """Return the texts of the paragraphs and tables in an element."""
        blocks = []
        carried = ""
        for block in _shown(parent, "p", "tbl", "altChunk", "oMathPara"):
            if block.tag == "tbl":
                blocks += [carried, self._table(block)]
                carried = ""
            elif block.tag == "altChunk":
                blocks.append("[Embedded document]")
                self._notes.append(_EMBEDDED_NOTE)
            elif block.tag == "oMathPara":
                blocks.append(self._equation(block, self._layers(block)[1:]))
            elif _joins_next(block):
                carried += self._line(block, self._layers(block))
            else:
                blocks.append(self._paragraph(block, carried))
                carried = ""
        return [text for text in (*blocks, carried) if text.strip()]

    def _layers(self, paragraph: Element) -> list[Element]:
        return [paragraph, *self._styles.chain(setting([paragraph], "pPr/pStyle") or self._styles.default)]

    def _line(self, paragraph: Element, layers: Sequence[Element]) -> str:
        is_floating = paragraph.find("pPr/framePr") is not None
        with self._on(shaded(self._background.doubted(is_floating), layers, "pPr/shd")):
            return marked(self._runs(paragraph, layers[1:]))

    def _paragraph(self, paragraph: Element, carried: str) -> str:
        layers = self._layers(paragraph)
        text = (carried + self._line(paragraph, layers)).rstrip()
        if not text and is_on([paragraph.find("pPr"), *layers[1:]], "rPr/vanish"):
            return ""
        depth, label = self._numbering.label(layers)
        if not text and (label == "-" or paragraph.find("pPr/sectPr") is not None):
            return ""
        if label:
            text = f"{label} {text.lstrip()}".rstrip()
        heading = re.fullmatch(r"heading ([1-6])", (setting(layers[1:], "name") or "").lower())
        return f"{'#' * int(heading[1])} {text.lstrip()}" if heading and text else "  " * depth + text

    def _table(self, table: Element) -> str:
        styles = self._styles.chain(setting([table], "tblPr/tblStyle"))
        has_bands = any(style.find(".//shd") is not None for style in styles)
        background = shaded(self._background, [table], "tblPr/shd").doubted(has_bands)
        rows = []
        for row in _shown(table, "tr"):
            if row.find("trPr/del") is not None:
                continue
            cells = [""] * min(number(setting([row], "trPr/gridBefore")), _COLUMNS_MAX)
            for cell in _shown(row, "tc"):
                with self._on(shaded(shaded(background, [row], "tblPrEx/shd"), [cell], "tcPr/shd")):
                    text = "\n".join(self._blocks(cell))
                is_covered = setting([cell], "tcPr/vMerge") not in (None, "restart")
                cells.append("" if is_covered else text)
                cells += [""] * min(number(setting([cell], "tcPr/gridSpan"), 1) - 1, _COLUMNS_MAX)
            rows.append(cells)
        width = max(map(len, rows), default=0)
        return table_text([*cells, *[""] * (width - len(cells))] for cells in rows)

    def _runs(self, parent: Element, styles: Sequence[Element]) -> Iterator[Run]:
        """Yield the text within a paragraph, which has these styles."""
        children = list(_shown(parent, "r", "hyperlink", "fldSimple", "sdt", "oMath", "oMathPara", "p"))
        urls = [self._targets.get(child.get("id", "")) for child in children]
        for child, url, next_url in zip_longest(children, urls, urls[1:]):
            if child.tag == "r":
                yield from self._run(child, styles)
            elif child.tag == "p":  # as in the cells that WPS Office divides diagonally
                yield Run(f"\n{self._paragraph(child, '')}\n")
            elif child.tag.startswith("oMath"):
                yield Run(self._equation(child, styles))
            elif child.tag == "sdt" and child.find("sdtPr/checkbox") is not None:
                if child.find(".//t") is None or marked(self._runs(child, styles)).strip():
                    self._has_words = True
                    yield Run(TICKED if is_on([child], "sdtPr/checkbox/checked") else UNTICKED)
            elif child.tag == "fldSimple":
                yield from self._runs(child, styles)
                if not self._fields.hide_text:
                    shown = instruction_text(child.get("instr", ""), has_result=child.find(".//t") is not None)
                    yield Run(self._visible(shown, self._looks(next(child.iter("r"), child), styles)))
            else:
                runs = list(self._runs(child, styles))
                yield from runs
                if url and url != next_url and marked(runs).strip() not in ("", url, url.removeprefix("mailto:")):
                    yield Run(f" ({url})")

    def _equation(self, equation: Element, styles: Sequence[Element]) -> str:
        return equation_text(equation, lambda run: marked(self._run(run, styles)))

    def _looks(self, run: Element, styles: Sequence[Element]) -> list[Element]:
        """Return the properties of a run and of its styles. In an equation, a run has two sets of its own."""
        own = run.findall("rPr")
        inherited = [*self._styles.chain(setting(own, "rStyle")), *styles]
        return [*own, *(layer for style in inherited for layer in style.findall("rPr"))]

    def _run(self, run: Element, styles: Sequence[Element]) -> Iterator[Run]:
        layers = self._looks(run, styles)
        is_struck = is_on(layers, "strike") or is_on(layers, "dstrike")
        for child in _with_choices(run):
            if child.tag in ("fldChar", "instrText"):
                shown = self._fields.follow(child, partial(self._visible, layers=layers))
                self._has_words |= bool(shown.strip())
                yield Run(shown)
            elif is_on(layers, "vanish") or self._fields.hide_text:
                continue
            elif child.tag in ("t", "sym", "symEx"):
                text = drawn_text(child.text or "", layers) if child.tag == "t" else symbol_text(child)
                text = self._visible(text, layers)
                self._has_words |= bool(text.strip())
                yield Run(text, script_of(text, layers), is_struck)
            elif child.tag in _CHARACTERS:
                yield Run(self._visible(_CHARACTERS[child.tag], layers))
            elif child.tag == "ruby":
                yield from self._runs(child, styles)
            elif child.tag.removesuffix("Reference") in self._references:
                yield self._reference(child)
            elif child.tag in ("drawing", "pict", "object", "contentPart"):
                yield Run(self._drawing(child))

    def _visible(self, text: str, layers: Sequence[Element]) -> str:
        """Return what a reader sees of a run's text. Every text of a run passes through here, wherever it stands."""
        if is_on(layers, "vanish"):
            return ""
        verdict = legibility(layers, self._background) if text.strip() else "legible"
        if verdict == "illegible":
            self._notes.append(_ILLEGIBLE_NOTE)
            return " "
        if verdict == "doubtful":
            self._doubtful.append(text)
        return text

    def _reference(self, reference: Element) -> Run:
        kind = reference.tag.removesuffix("Reference")
        labels = self._references[kind]
        if kind == "comment":
            return Run(f" [{labels.setdefault(reference.get('id'), f'Comment {len(labels) + 1}')}]")
        if reference.get("customMarkFollows") in ("1", "true"):
            label = "*" * (1 + sum(one.startswith("*") for one in labels.values()))
        else:
            layers = [self._root.find("body/sectPr"), self._settings]
            first = number(setting(layers, f"{kind}Pr/numStart"), 1)
            style = setting(layers, f"{kind}Pr/numFmt") or ("lowerRoman" if kind == "endnote" else None)
            label = formatted(first + sum(not one.startswith("*") for one in labels.values()), style)
        return Run(f"^[{labels.setdefault(reference.get('id'), label)}]")

    def _drawing(self, drawing: Element) -> str:
        """Return the text of a text box, WordArt, diagram or chart, and a placeholder for each picture."""
        if setting([drawing], ".//docPr", "hidden") in ("1", "true"):
            return ""
        pieces = []
        for part in _shown(drawing, "txbxContent", "textpath", "relIds", "chart", "blip", "imagedata"):
            target = self._targets.get(part.get("embed") or part.get("id") or part.get("dm") or "", "")
            if part.tag == "txbxContent":
                pieces.append(self._text_box(part))
            elif part.tag == "textpath":
                pieces.append(part.get("string", ""))
            elif part.tag in ("relIds", "chart") and (text := self._graphic(target)):
                self._has_words = True
                pieces.append(f"\n{text}\n")
            else:
                self._pictures.append(target)
                description = setting([drawing], ".//docPr", "descr") or setting([drawing], ".//shape", "alt")
                pieces.append(f"[Image: {' '.join(description.split())}]" if description else "[Image]")
        if not any(pieces) and _is_meaningful_shape(drawing):
            self._pictures.append("")
            return "[Drawing]"
        return " ".join(pieces)

    def _graphic(self, part: str) -> str:
        with self._on(self._background.doubted()):
            root = self._package.parse(part)
            for run in root.iter("r"):
                for text in run.findall("t"):
                    text.text = self._visible(text.text or "", [graphic_looks(run)])
        return graphic_text(root, self._notes)

    def _text_box(self, content: Element) -> str:
        outer_fields = self._fields
        self._fields = Fields(_shown(content, "fldChar"))
        with self._on(self._background.doubted()):
            text = "\n".join(self._blocks(content))
        self._fields = outer_fields
        return f"\n{text}\n" if text else ""


def _is_meaningful_shape(drawing: Element) -> bool:
    """Return whether a drawing has handwriting, or a shape such as an arrow or a circle around an answer."""
    has_ink = any(part.tag in ("contentPart", "custGeom") for part in drawing.iter())
    return has_ink or any(shape.get("prst") not in _DECORATIONS for shape in drawing.iter("prstGeom"))
