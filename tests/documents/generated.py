"""Random documents, each as HTML and as OpenDocument markup, with what their text must contain."""

from __future__ import annotations

import random
import re
import subprocess
from itertools import count

WORDS = "the rent is due on first day of each month and tenant keeps all rooms in good order until notice".split()  # noqa: SIM905
SCRIPTS = {
    "arabic": ["السلام", "المبلغ", "دينار", "الإجمالي", "لا", "يدفع"],
    "hebrew": ["שלום", "סכום", "שקלים", "לתשלום", "עד"],
    "chinese": ["合同", "金额", "人民币", "应付", "总计"],
}
FONTS = ["Liberation Serif", "Liberation Sans", "DejaVu Sans"]
_SPACES = {
    **{name: f"urn:oasis:names:tc:opendocument:xmlns:{name}:1.0" for name in ("office", "style", "text", "table")},
    "fo": "urn:oasis:names:tc:opendocument:xmlns:xsl-fo-compatible:1.0",
    "field": "urn:openoffice:names:experimental:ooo-ms-interop:xmlns:field:1.0",
}


def _style(name, family, properties, kind=None):
    inner = f"<style:{kind or family}-properties {properties}/>"
    return f'<style:style style:name="{name}" style:family="{family}">{inner}</style:style>'


_STYLES = [
    _style("sup", "text", 'style:text-position="super 58%"'),
    _style("sub", "text", 'style:text-position="sub 58%"'),
    _style("struck", "text", 'style:text-line-through-style="solid"'),
    _style("hidden", "text", 'text:display="none"'),
    _style("white", "text", 'fo:color="#ffffff"'),
    _style("rtl", "paragraph", 'style:writing-mode="rl-tb" fo:text-align="end"'),
    _style("left", "paragraph", 'fo:text-align="start"'),
    _style("right", "paragraph", 'fo:text-align="end"'),
    _style("center", "paragraph", 'fo:text-align="center"'),
    _style("justify", "paragraph", 'fo:text-align="justify"'),
    _style("whole", "table", 'style:may-break-between-rows="false"'),
    _style("ruled", "table-cell", 'fo:border="0.5pt solid #000000" fo:padding="0.1cm"'),
    _style("open", "table-cell", 'fo:padding="0.1cm"'),
    (
        '<style:style style:name="two" style:family="section"><style:section-properties>'
        '<style:columns fo:column-count="2" fo:column-gap="0.7cm"/></style:section-properties></style:style>'
    ),
    (
        '<text:list-style style:name="clauses">'
        '<text:list-level-style-number text:level="1" style:num-format="1" style:num-suffix=". "/>'
        '<text:list-level-style-number text:level="2" style:num-format="a" style:num-prefix="(" style:num-suffix=". "/>'
        "</text:list-style>"
    ),
]


class Generated:
    """One document. Its labels differ from those of any other seed.

    Attributes:
        patterns: What the text must match, once all white space is single spaces.
        rows: The cells of the tables' rows.
        hidden: The words that the text must not have.
    """

    def __init__(self, seed):
        self.seed = seed
        self._random = random.Random(seed)
        self._labels = count()
        self._clauses = 0
        self._html = []
        self._odf = []
        self.patterns = []
        self.rows = []
        self.hidden = []
        self._font = self._random.choice(FONTS)
        self._size = self._random.choice([9, 10, 11, 12])
        makers = [self._list, self._list, self._table, self._table, self._footnote, self._scripts, self._form]
        makers += [self._columns, self._other_script, self._other_script, self._unseen]
        self._random.shuffle(makers)
        for make in makers:
            self._paragraph(self._prose(self._random.randint(25, 40)))
            make()

    def html(self):
        style = f"font: {self._size}pt '{self._font}', 'DejaVu Sans', 'WenQuanYi Micro Hei'; break-before: page"
        return f'<div style="{style}">{"".join(self._html)}</div>'

    def flat_odt(self):
        spaces = " ".join(f'xmlns:{name}="{urn}"' for name, urn in _SPACES.items())
        fonts = f'fo:font-family="{self._font}" style:font-family-complex="DejaVu Sans"'
        sizes = " ".join(f'{name}="{self._size}pt"' for name in ("fo:font-size", "style:font-size-complex"))
        return (
            f'<?xml version="1.0" encoding="UTF-8"?><office:document {spaces} office:version="1.3" '
            'office:mimetype="application/vnd.oasis.opendocument.text"><office:styles>'
            f'<style:default-style style:family="paragraph"><style:text-properties {fonts} {sizes}/>'
            f"</style:default-style></office:styles><office:automatic-styles>{''.join(_STYLES)}"
            f"</office:automatic-styles><office:body><office:text>{''.join(self._odf)}</office:text></office:body>"
            "</office:document>"
        )

    def faults(self, text):
        """Return what is wrong with a text that should have this document."""
        spaced = " ".join(re.sub(r"\[Page \d+\]", "", text).split())
        rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines()]
        missing = [pattern for pattern in self.patterns if not re.search(pattern, spaced)]
        return missing + [row for row in self.rows if row not in rows] + [one for one in self.hidden if one in text]

    def _label(self):
        return "Item" + f"{self.seed}x{next(self._labels)}".translate(str.maketrans("0123456789", "abcdeghkmn"))

    def _number(self):
        value = self._random.randint(1, 10 ** self._random.randint(1, 6))
        return self._random.choice([f"{value}", f"{value:,}", f"{value / 100:.2f}"])

    def _prose(self, words):
        return " ".join(self._random.choices(WORDS, k=words))

    def _paragraph(self, html, odf=None):
        self._html.append(f"<p>{html}</p>")
        self._odf.append(f"<text:p>{odf or html}</text:p>")

    def _list(self):
        """Add clauses that continue those of the previous list."""
        html = f"<ol start={self._clauses + 1}>"
        odf = '<text:list text:style-name="clauses" text:continue-numbering="true">'
        for _ in range(self._random.randint(1, 3)):
            self._clauses += 1
            text = f"{self._label()} {self._number()}"
            items = [self._label() for _ in range(self._random.randint(0, 2))]
            self.patterns.append(rf"\b{self._clauses}\. {re.escape(text)}\b")
            self.patterns += [rf"\b{letter}[.)] {item}\b" for letter, item in zip("ab", items, strict=False)]
            html += f"<li>{text}<ol type=a>{''.join(f'<li>{item}' for item in items)}</ol>"
            inner = "".join(f"<text:list-item><text:p>{item}</text:p></text:list-item>" for item in items)
            odf += f"<text:list-item><text:p>{text}</text:p>{inner and f'<text:list>{inner}</text:list>'}"
            odf += "</text:list-item>"
        self._html.append(html + "</ol>")
        self._odf.append(odf + "</text:list>")

    def _table(self):
        width = self._random.randint(3, 5)
        is_ruled = self._random.random() < 0.5
        alignment = self._random.choice(["left", "right", "center"])
        rows = [[self._label() for _ in range(width)]]
        for _ in range(self._random.randint(3, 6)):
            values = [self._number() if self._random.random() < 0.65 else "" for _ in range(width - 2)]
            values.insert(self._random.randrange(width - 1), self._number())
            rows.append([self._label(), *values])
        spans = {(1, 0): (2, 1), (2, 0): None, (len(rows) - 1, 0): (1, 2), (len(rows) - 1, 1): None}
        rows[-1][-1] = self._number()
        rows[2][0] = ""
        rows[-1][1] = ""
        self.rows += rows
        look = "border style='border-collapse: collapse; " if is_ruled else "style='"
        html = f"<table cellpadding={self._random.choice([1, 4, 8])} {look}font: inherit; break-inside: avoid'>"
        odf = f'<table:table table:style-name="whole"><table:table-column table:number-columns-repeated="{width}"/>'
        for row, cells in enumerate(rows):
            html += "<tr valign=top>"
            odf += "<table:table-row>"
            for column, text in enumerate(cells):
                if (span := spans.get((row, column), (1, 1))) is None:
                    odf += "<table:covered-table-cell/>"
                    continue
                side = alignment if column else "left"
                html += f"<td align={side} rowspan={span[0]} colspan={span[1]}>{text}"
                odf += f'<table:table-cell table:style-name="{"ruled" if is_ruled else "open"}" '
                odf += f'table:number-rows-spanned="{span[0]}" table:number-columns-spanned="{span[1]}">'
                odf += f'<text:p text:style-name="{side}">{text}</text:p></table:table-cell>'
            odf += "</table:table-row>"
        self._html.append(html + "</table>")
        self._odf.append(odf + "</table:table>")

    def _footnote(self):
        text = f"{self._label()} {self._number()}"
        source = f"{self._random.randint(1900, 2030)} {self._label()}"
        note = f'<text:note text:note-class="footnote"><text:note-body><text:p>{source}</text:p></text:note-body>'
        self._paragraph(f"{text}<sup>1</sup></p><p><sup>1</sup> {source}", f"{text}{note}</text:note>")
        self.patterns += [re.escape(text) + r"\^\[?1\b", rf"\b1[\])]?[ |]*(?<!\d){source}"]

    def _scripts(self):
        for tag, sign in (("sup", "^"), ("sub", "_"), ("struck", "")):
            before = f"{self._label()} {self._number()}" + " " * (not sign)
            digits = str(self._random.randint(2, 30))
            odf = f'{before}<text:span text:style-name="{tag}">{digits}</text:span> each'
            element = tag if sign else "s"
            self._paragraph(f"{before}<{element}>{digits}</{element}> each", odf)
            self.patterns.append(re.escape(f"{before}{sign}{digits} each" if sign else f"{before}~~{digits}~~ each"))

    def _form(self):
        for _ in range(3):
            label = self._label()
            value = self._random.choice(["", self._number(), self._number()])
            is_ticked = self._random.random() < 0.5
            state = f'<field:param field:name="Checkbox_Checked" field:value="{str(is_ticked).lower()}"/>'
            box = f'<field:fieldmark text:name="{label}" field:type="vnd.oasis.opendocument.field.FORMCHECKBOX">'
            self._paragraph(
                f"{label}: <input value='{value}'> <input type=checkbox {'checked' * is_ticked}> paid",
                f"{label}:<text:tab/><text:text-input>{value}</text:text-input><text:tab/>{box}{state}"
                "</field:fieldmark> paid",
            )
            self.patterns.append(rf"{label}:[ |]*{re.escape(value)}[ |]*{'☒' if is_ticked else '☐'}[ |]*paid")

    def _columns(self):
        sentences = [f"{self._prose(8)} {self._label()} {self._number()}" for _ in range(self._random.randint(4, 12))]
        text = " ".join(sentences)
        alignment = self._random.choice(["left", "justify"])
        self._html.append(f'<p style="columns: 2; text-align: {alignment}; break-inside: avoid">{text}</p>')
        section = f'<text:section text:style-name="two" text:name="{self._label()}">'
        self._odf.append(f'{section}<text:p text:style-name="{alignment}">{text}</text:p></text:section>')
        # A footnote may come between two pages.
        self.patterns.append(re.escape(text).replace(r"\ ", r" (?:\S+ (?:\d+ )?Item\w+ )??"))

    def _other_script(self):
        name = self._random.choice(list(SCRIPTS))
        first, second, third = self._random.sample(SCRIPTS[name], 3)
        if name == "chinese":
            parts = [first, second, self._number(), third]
            self._paragraph("".join(parts))
            self.patterns.append(" ?".join(map(re.escape, parts)))
            return
        text = f"{first} {self._number()} {second} ({self._number()}) {third} {self._random.randint(1, 99)}%."
        self._html.append(f"<p dir=rtl>{text}</p>")
        self._odf.append(f'<text:p text:style-name="rtl">{text}</text:p>')
        self.patterns.append(re.escape(text))

    def _unseen(self):
        self.hidden = [self._label() + "z", self._label() + "z"]
        hidden, white = self.hidden
        self._paragraph(
            f'End <span style="opacity: 0.001">{hidden}</span> <span style="color: white">{white}</span>',
            f'End <text:span text:style-name="hidden">{hidden}</text:span> '
            f'<text:span text:style-name="white">{white}</text:span>',
        )


def written_by_libreoffice(documents, kind, directory):
    """Return the documents as files of a kind, ``pdf`` or ``docx``."""
    sources = [directory / f"{document.seed}.fodt" for document in documents]
    for document, source in zip(documents, sources, strict=True):
        source.write_text(document.flat_odt(), encoding="utf-8")
    options = ["--headless", f"-env:UserInstallation={(directory / 'profile').as_uri()}", "--outdir", directory]
    subprocess.run(["soffice", "--convert-to", kind, *options, *sources], check=True, capture_output=True)
    return [source.with_suffix(f".{kind}").read_bytes() for source in sources]


def written_by_chromium(documents, directory):
    """Return one PDF with all the documents."""
    page = directory / "all.html"
    page.write_text("<!doctype html><meta charset=utf-8>" + "".join(one.html() for one in documents), encoding="utf-8")
    options = ["--headless", "--no-sandbox", "--no-pdf-header-footer", "--host-resolver-rules=MAP * ~NOTFOUND"]
    options += [f"--user-data-dir={directory / 'browser'}", f"--print-to-pdf={directory / 'all.pdf'}"]
    subprocess.run(["chromium", *options, page], check=True, capture_output=True)
    return (directory / "all.pdf").read_bytes()
