"""Writes the text of a Word file, with Markdown's headings and table rows.

Tracked changes count as accepted. Headers come first. Footnotes, endnotes, comments and footers come last.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from xml.etree.ElementTree import Element

from meshmoe.api.documents.document import (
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
from meshmoe.api.documents.symbol_fonts import shown_text
from meshmoe.api.documents.word.equations import equation_text
from meshmoe.api.documents.word.numbering import Numbering, formatted
from meshmoe.api.documents.word.package import Package, Styles, is_on, number, setting

_COLUMNS_MAX = 64
"""Word's limit."""

_CHARACTERS = {"tab": "\t", "ptab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
_UNSHOWN = {"del", "moveFrom", "rt", "pPr", "rPr", "sdtPr", "sdtEndPr", "tcPr", "trPr", "tblPr", "sectPr"}
_WHITE = (None, "auto", "FFFFFF", "ffffff", "white", "none")
_IMAGE_TYPES = {"png": "png", "jpg": "jpeg", "jpeg": "jpeg", "gif": "gif", "webp": "webp"}
_DECORATIONS = ("line", "straightConnector1", "rect", "roundRect")
"""The shapes that only divide or frame the text."""

_EMBEDDED_NOTE = "An embedded document has been left out. To include it, save the file again with Word."


def read_word(data: bytes, images_max: int) -> Document:
    """Read a Word file. If it has only images, the first ``images_max`` are returned.

    Raises:
        UnreadableFileError: It is another kind of archive, is too long, or has no text.
    """
    return _Reader(Package(data)).document(images_max)


@dataclass
class _Field:
    """A field whose end is yet to come. Word shows its result, but not the instruction before that."""

    instruction: str = ""
    is_result: bool = False
    is_replaced: bool = False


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


class _Reader:
    """Reads one file."""

    def __init__(self, package: Package) -> None:
        self._package = package
        self._styles = Styles(package.parse(package.part_named("styles")))
        self._numbering = Numbering(package.parse(package.part_named("numbering")), self._styles)
        self._settings = package.parse(package.part_named("settings"))
        self._root = package.parse(package.main)
        self._targets = package.targets(package.main)
        self._fields: list[_Field] = []
        self._references: dict[str, dict[str | None, str]] = {"footnote": {}, "endnote": {}, "comment": {}}
        """The labels of the notes that the text refers to, by their kinds and ids."""
        self._pictures: list[str] = []
        """The parts of the pictures that have been left out. A drawing has none."""
        self._notes: list[str] = []
        self._has_words = False
        self._backgrounds = int(self._root.find("background") is not None)
        """How many of the enclosing elements may have a color, on which white text would show."""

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
        self._fields = []
        return self._package.parse(part)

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
                texts.append(f"[{label}]{author} {' '.join(self._blocks(notes[key])).strip()}")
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
                blocks.append(equation_text(block))
            elif block.find("pPr/rPr/del") is not None or block.find("pPr/rPr/moveFrom") is not None:
                carried += self._line(block, self._layers(block))  # Its end is deleted, so it joins the next one.
            else:
                blocks.append(self._paragraph(block, carried))
                carried = ""
        return [text for text in (*blocks, carried) if text.strip()]

    def _layers(self, paragraph: Element) -> list[Element]:
        return [paragraph, *self._styles.chain(setting([paragraph], "pPr/pStyle") or self._styles.default)]

    def _line(self, paragraph: Element, layers: Sequence[Element]) -> str:
        is_shaded = setting(layers, "pPr/shd", "fill") not in _WHITE or paragraph.find("pPr/framePr") is not None
        self._backgrounds += is_shaded
        text = marked(self._runs(paragraph, layers[1:]))
        self._backgrounds -= is_shaded
        return text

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
        is_colored = table.find("tblPr/tblStyle") is not None or setting([table], "tblPr/shd", "fill") not in _WHITE
        rows = []
        for row in _shown(table, "tr"):
            if row.find("trPr/del") is not None:
                continue
            cells = [""] * min(number(setting([row], "trPr/gridBefore")), _COLUMNS_MAX)
            for cell in _shown(row, "tc"):
                is_shaded = is_colored or setting([cell], "tcPr/shd", "fill") not in _WHITE
                self._backgrounds += is_shaded
                text = "\n".join(self._blocks(cell))
                self._backgrounds -= is_shaded
                is_covered = setting([cell], "tcPr/vMerge") not in (None, "restart")
                cells.append("" if is_covered else text)
                cells += [""] * min(number(setting([cell], "tcPr/gridSpan"), 1) - 1, _COLUMNS_MAX)
            rows.append(cells)
        width = max(map(len, rows), default=0)
        return table_text([*cells, *[""] * (width - len(cells))] for cells in rows)

    def _runs(self, parent: Element, styles: Sequence[Element]) -> Iterator[Run]:
        """Yield the text within a paragraph, which has these styles."""
        for child in _shown(parent, "r", "hyperlink", "sdt", "oMath", "oMathPara", "p"):
            if child.tag == "r":
                yield from self._run(child, styles)
            elif child.tag == "p":  # as in the cells that WPS Office divides diagonally
                yield Run(f"\n{self._paragraph(child, '')}\n")
            elif child.tag.startswith("oMath"):
                self._has_words = True
                yield Run(equation_text(child))
            elif child.tag == "sdt" and child.find("sdtPr/checkbox") is not None:
                self._has_words = True
                yield Run(TICKED if is_on([child], "sdtPr/checkbox/checked") else UNTICKED)
            else:
                runs = list(self._runs(child, styles))
                yield from runs
                url = self._targets.get(child.get("id", ""))
                if url and marked(runs).strip() not in ("", url, url.removeprefix("mailto:")):
                    yield Run(f" ({url})")

    def _run(self, run: Element, styles: Sequence[Element]) -> Iterator[Run]:
        owners = [run, *self._styles.chain(setting([run], "rPr/rStyle")), *styles]
        layers = [layer for owner in owners if (layer := owner.find("rPr")) is not None]
        is_hidden = is_on(layers, "vanish") or self._is_white_on_white(layers)
        is_struck = is_on(layers, "strike") or is_on(layers, "dstrike")
        font = setting(layers, "rFonts", "ascii") or setting(layers, "rFonts", "hAnsi") or ""
        for child in _with_choices(run):
            if child.tag in ("fldChar", "instrText"):
                shown = self._follow_field(child)
                self._has_words |= bool(shown) and not is_hidden
                yield Run("" if is_hidden else shown)
            elif is_hidden or not all(field.is_result and not field.is_replaced for field in self._fields):
                continue
            elif child.tag in ("t", "sym", "symEx"):
                text = child.text or "" if child.tag == "t" else chr(int(child.get("char", "20"), 16))
                text = shown_text(text, child.get("font", font))
                self._has_words |= bool(text.strip())
                yield Run(text, _script_of(layers, text), is_struck)
            elif child.tag in _CHARACTERS:
                yield Run(_CHARACTERS[child.tag])
            elif child.tag == "ruby":
                yield from self._runs(child, styles)
            elif child.tag.removesuffix("Reference") in self._references:
                yield self._reference(child)
            elif child.tag in ("drawing", "pict", "object", "contentPart"):
                yield Run(self._drawing(child))

    def _is_white_on_white(self, layers: Sequence[Element]) -> bool:
        if self._backgrounds or (setting(layers, "color") or "").upper() != "FFFFFF":
            return False
        if setting(layers, "shd", "fill") not in _WHITE or setting(layers, "highlight") not in _WHITE:
            return False
        # A floating shape or a header's picture may lie behind it, which only a layout of the page would tell.
        if self._root.find(".//anchor") is not None or self._root.find(".//pict") is not None:
            return False
        self._notes.append("White text on the white page has been left out.")
        return True

    def _follow_field(self, mark: Element) -> str:
        """Track a field's marks. Returns the state of a form's check box or list, which the field's result lacks."""
        kind = mark.get("fldCharType")
        if kind == "begin":
            state = _form_state(mark) if all(field.is_result for field in self._fields) else ""
            self._fields.append(_Field(is_replaced=bool(state)))
            return state
        if not self._fields:
            return ""
        field = self._fields[-1]
        field.instruction += mark.text or ""
        field.is_result |= kind == "separate"
        if kind != "end":
            return ""
        self._fields.pop()
        return _instruction_text(field) if all(outer.is_result for outer in self._fields) else ""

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
            elif part.tag in ("relIds", "chart") and (text := _graphic_text(self._package.parse(target))):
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

    def _text_box(self, content: Element) -> str:
        outer_fields = self._fields
        self._fields = []
        self._backgrounds += 1
        text = "\n".join(self._blocks(content))
        self._backgrounds -= 1
        self._fields = outer_fields
        return f"\n{text}\n" if text else ""


def _is_meaningful_shape(drawing: Element) -> bool:
    """Return whether a drawing has handwriting, or a shape such as an arrow or a circle around an answer."""
    has_ink = any(part.tag in ("contentPart", "custGeom") for part in drawing.iter())
    return has_ink or any(shape.get("prst") not in _DECORATIONS for shape in drawing.iter("prstGeom"))


def _script_of(layers: Sequence[Element], text: str) -> str:
    """Return whether a run is raised or lowered. Word's own converters shift whole lines, which means nothing."""
    shift = number(setting(layers, "position")) if len(text) <= 4 else 0
    alignment = setting(layers, "vertAlign")
    if alignment == "superscript" or shift >= 4:
        return "^"
    return "_" if alignment == "subscript" or shift <= -4 else ""


def _form_state(mark: Element) -> str:
    if (box := mark.find("ffData/checkBox")) is not None:
        return TICKED if is_on([box], "default" if box.find("checked") is None else "checked") else UNTICKED
    entries = mark.findall("ffData/ddList/listEntry")
    chosen = number(setting([mark], "ffData/ddList/result") or setting([mark], "ffData/ddList/default"))
    return entries[chosen].get("val", "") if 0 <= chosen < len(entries) else ""


def _instruction_text(field: _Field) -> str:
    """Return what Word shows for a field's instruction, beside its result."""
    if link := re.match(r'\s*HYPERLINK\s+"([^"]+)"', field.instruction):
        return f" ({link[1]})"
    if field.is_result:
        return ""
    if symbol := re.match(r'\s*SYMBOL\s+(\d{1,5})\b(?:.*\\f\s*"([^"]+)")?', field.instruction):
        return shown_text(chr(int(symbol[1])), symbol[2] or "")
    shown = re.match(r"\s*(?:MACROBUTTON\s+\S+|EQ)\s+(.*)", field.instruction)
    return shown[1].strip() if shown else ""


def _graphic_text(root: Element) -> str:
    """Return the words of a diagram or a chart, and the chart's values as a table with a row for each series."""
    words = ["".join(text.text or "" for text in paragraph.iter("t")) for paragraph in root.iter("p")]
    rows: list[list[str]] = []
    latest_categories = None
    for series in root.iter("ser"):
        categories = _points(series, "cat") or _points(series, "xVal")
        if categories != latest_categories:
            rows.append(["", *categories])
        latest_categories = categories
        name = " ".join(value.text or "" for value in series.findall("tx//v"))
        rows.append([name, *(_points(series, "val") or _points(series, "yVal"))])
    if root.tag == "chartSpace" and not any(any(row[1:]) for row in rows):
        return ""
    lines = [*filter(None, words), *filter(None, [table_text(rows)])]
    return "\n".join(["[Chart]" if rows else "[Diagram]", *lines]) if lines else ""


def _points(series: Element, axis: str) -> list[str]:
    """Return the values of a series on one axis. The file omits the empty ones."""
    values: dict[int, str] = {}
    for point in series.findall(f"{axis}//pt"):
        index = number(point.get("idx"))
        values[index] = f"{point.findtext('v', '')} {values.get(index, '')}".strip()
    return [values.get(index, "") for index in range(max(values, default=-1) + 1)]
