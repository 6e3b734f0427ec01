"""What a Word file shows arrives in its place, and what it hides does not."""

from __future__ import annotations

import pytest

from meshmoe.documents.document import UnreadableFileError
from meshmoe.documents.reader import parse_document
from meshmoe.documents.word.number_formats import formatted_value
from meshmoe.documents.word.numbering import formatted
from tests.documents.writing import with_parts, word_of


def text_of(body, **parts):
    return parse_document(word_of(body, **parts)).text


def run(text, looks=""):
    return f"<w:r><w:rPr>{looks}</w:rPr><w:t>{text}</w:t></w:r>"


def paragraph(text, settings=""):
    return f"<w:p><w:pPr>{settings}</w:pPr>{text if text.startswith('<') else run(text)}</w:p>"


def field(instruction, result=None, data=""):
    begin = f'<w:r><w:fldChar w:fldCharType="begin"><w:ffData>{data}</w:ffData></w:fldChar></w:r>'
    shown = "" if result is None else f'<w:r><w:fldChar w:fldCharType="separate"/></w:r>{run(result)}'
    return f'{begin}<w:r>{instruction}</w:r>{shown}<w:r><w:fldChar w:fldCharType="end"/></w:r>'


STYLES = (
    '<w:style w:styleId="Secret"><w:rPr><w:vanish/></w:rPr></w:style>'
    '<w:style w:styleId="Greek"><w:rPr><w:rFonts w:ascii="Symbol"/></w:rPr></w:style>'
    '<w:style w:styleId="Grid"/><w:style w:styleId="Bands"><w:tcPr><w:shd w:fill="000080"/></w:tcPr></w:style>'
    '<w:style w:styleId="Hint"><w:basedOn w:val="Secret"/></w:style>'
    '<w:style w:styleId="H"><w:name w:val="heading 2"/><w:pPr><w:numPr><w:numId w:val="1"/></w:numPr></w:pPr></w:style>'
)
TEXT_BOX = f"<w:txbxContent>{paragraph('Box')}</w:txbxContent>"
CHOICES = '<w:ddList><w:result w:val="1"/><w:listEntry w:val="Low"/><w:listEntry w:val="High"/></w:ddList>'
SHOWN = {
    "new": f"<w:ins>{run('new')}</w:ins><w:del><w:r><w:delText>old</w:delText></w:r></w:del>",
    "moved": f"<w:moveFrom>{run('moved')}</w:moveFrom><w:moveTo>{run('moved')}</w:moveTo>",
    "Ann": f'<w:fldSimple w:instr="MERGEFIELD name">{run("Ann")}</w:fldSimple>',
    "Dear": field("<w:t>IF hidden</w:t>", "Dear"),
    "漢": f"<w:r><w:ruby><w:rt>{run('かん')}</w:rt><w:rubyBase>{run('漢')}</w:rubyBase></w:ruby></w:r>",
    "שלום": f'<w:dir w:val="rtl">{run("שלום")}</w:dir>',
    "1\n2\t3\n4": '<w:r><w:t>1</w:t><w:cr/><w:t>2</w:t><w:ptab/><w:t>3</w:t><w:br w:type="page"/><w:t>4</w:t></w:r>',
    "5 μg": run("5 ") + run("m", '<w:rFonts w:ascii="Symbol"/>') + run("g"),
    "≥☑": '<w:r><w:sym w:font="Symbol" w:char="F0B3"/><w:sym w:font="Wingdings" w:char="F0FE"/></w:r>',
    "5 mg": run("5 mg", '<w:rStyle w:val="Greek"/><w:rFonts w:asciiTheme="minorHAnsi"/>'),
    "≥5 mg": run("\uf0b35 mg", '<w:rFonts w:ascii="Arial" w:hAnsi="Symbol"/>'),
    "6 μg": run("6 ") + """<w:fldSimple w:instr='SYMBOL 109 \\f "Symbol"'/>""" + run("g"),
    "7 MW, 8 µS": run("7 mw, 8 µs", "<w:caps/>"),
    "here (word/styles.xml)": "".join(f'<w:hyperlink r:id="styles">{run(part)}</w:hyperlink>' for part in ("he", "re")),
    "no end": '<w:r><w:fldChar w:fldCharType="begin"/><w:instrText>PAGE</w:instrText></w:r>' + run("no end"),
    "10^6": run("10") + run("6", '<w:vertAlign w:val="superscript"/>'),
    "10^3": run("10") + run("3", '<w:position w:val="8"/>'),
    "~~900~~700": run("900", "<w:dstrike/>") + run("700"),
    "open": run("a", "<w:vanish/>") + run("b", '<w:rStyle w:val="Hint"/>') + run("open", '<w:vanish w:val="0"/>'),
    "☒☐": field("", data="<w:checkBox><w:checked/></w:checkBox>") + field("", data="<w:checkBox/>"),
    "☒": "<w:sdt><w:sdtPr><w:checkbox><w:checked/></w:checkbox></w:sdtPr></w:sdt>",
    "High": field("", data=CHOICES),
    "Box": f"<w:r><w:AlternateContent><w:Choice><w:drawing>{TEXT_BOX}</w:drawing></w:Choice>"
    f"<w:Fallback><w:pict>{TEXT_BOX}</w:pict></w:Fallback></w:AlternateContent></w:r>",
    "❌": '<w:r><w:AlternateContent><w:Choice><w:symEx w:char="274C"/></w:Choice></w:AlternateContent></w:r>',
    "2024\n\n5": f"<w:AlternateContent><w:Choice>{paragraph('2024')}{paragraph('5')}</w:Choice></w:AlternateContent>",
    "2 1/2 cups": f"{run(2)}<w:oMath><w:f><w:num>{run(1)}</w:num><w:den>{run(2)}</w:den></w:f></w:oMath>{run('cups')}",
    "No[Drawing]\n\n[An image or drawing has been left out.]": run("No")
    + '<w:r><w:drawing><prstGeom prst="ellipse"/></w:drawing><w:drawing><prstGeom prst="line"/></w:drawing></w:r>',
    "2 1/(x+3)": f"<w:oMath>{run(2)}<w:f><w:num>{run(1)}</w:num><w:den>{run('x+3')}</w:den></w:f></w:oMath>",
}


@pytest.mark.parametrize("text", SHOWN)
def test_a_paragraph_reads_as_word_shows_it(text):
    assert text_of(paragraph(SHOWN[text]), styles=STYLES).strip() == text


WHITE_LOOKS = '<w:rPr><w:color w:val="FFFFFF"/></w:rPr>'
WHITE = run("secret", '<w:color w:val="FFFFFF"/>')


def in_table(content, style):
    return f'<w:tbl><w:tblPr><w:tblStyle w:val="{style}"/></w:tblPr><w:tr><w:tc>{content}</w:tc></w:tr></w:tbl>'


HIDDEN = {
    "white": paragraph(WHITE),
    "nearly white": paragraph(run("secret", '<w:color w:val="FEFEFE"/>')),
    "white in a table": in_table(paragraph(WHITE), "Grid"),
    "in the shading's color": paragraph(run("secret", '<w:color w:val="FF0000"/>'), '<w:shd w:fill="ff0000"/>'),
    "blacked out": paragraph(run("secret", '<w:highlight w:val="black"/>')),
    "tiny": paragraph(run("secret", '<w:sz w:val="2"/>')),
    "in an equation": paragraph(f"<w:oMath>{run('secret', '<w:vanish/>')}</w:oMath>"),
    "white in an equation": paragraph(f"<w:oMath><w:f><w:num>{WHITE}</w:num><w:den>{WHITE}</w:den></w:f></w:oMath>"),
    "white after an equation's own properties": f"<w:oMathPara>{WHITE.replace('<w:r>', '<w:r><w:rPr/>')}</w:oMathPara>",
    "by a style in an equation": paragraph(f"<w:oMath>{run('secret')}</w:oMath>", '<w:pStyle w:val="Secret"/>'),
    "white in a field": paragraph(field(f"{WHITE_LOOKS}<w:instrText>MACROBUTTON None secret</w:instrText>")),
    "a white link": paragraph(f"""<w:fldSimple w:instr='HYPERLINK "secret"'>{WHITE}</w:fldSimple>"""),
    "a white hyphen": paragraph(f"<w:r>{WHITE_LOOKS}<w:noBreakHyphen/></w:r>"),
    "a white check box": paragraph(f"<w:sdt><w:sdtPr><w:checkbox/></w:sdtPr>{WHITE}</w:sdt>"),
    "a check box": paragraph(f"<w:sdt><w:sdtPr><w:checkbox/></w:sdtPr>{run('☐', '<w:vanish/>')}</w:sdt>"),
    "in Unicode's tags": paragraph("\U000e0041\U000e0042"),
}


@pytest.mark.parametrize("way", HIDDEN)
def test_hidden_text_does_not_arrive(way):
    document = parse_document(word_of(paragraph("700") + HIDDEN[way], styles=STYLES))
    assert document.text.split() == ["700", *" ".join(f"[{note}]" for note in document.notes).split()]


@pytest.mark.parametrize(
    "body",
    [
        paragraph(WHITE, '<w:shd w:fill="000080"/>'),
        paragraph(WHITE, '<w:shd w:val="solid" w:color="000000" w:fill="FFFFFF"/>'),
        in_table(paragraph(WHITE), "Bands"),
        paragraph(WHITE) + '<w:sectPr><w:headerReference r:id="header"/></w:sectPr>',
    ],
)
def test_white_text_arrives_if_a_color_may_be_behind_it(body):
    banner = paragraph('<w:r><w:drawing><anchor behindDoc="1"/></w:drawing></w:r>')
    assert "secret" in text_of(body, styles=STYLES, header=banner)


def test_a_large_initial_stays_with_its_word():
    assert text_of(paragraph("T", '<w:framePr w:dropCap="drop"/>') + paragraph("he rent")) == "The rent"


def test_a_number_that_the_file_does_not_store_gets_a_note():
    document = parse_document(word_of(paragraph(field("<w:instrText>LISTNUM</w:instrText>") + run(" Rent"))))
    assert document.text.startswith("[Number left out] Rent")
    assert "LISTNUM" in document.notes[0]


def test_clauses_have_the_labels_that_word_computes():
    formats = [("upperRoman", "Article %1", ""), ("decimal", "%1.%2", "<w:isLgl/>"), ("lowerLetter", "(%3)", "")]
    levels = "".join(
        f'<w:lvl w:ilvl="{at}"><w:start w:val="1"/><w:numFmt w:val="{kind}"/>{more}<w:lvlText w:val="{text}"/></w:lvl>'
        for at, (kind, text, more) in enumerate(formats)
    )
    restart = '<w:lvlOverride w:ilvl="0"><w:startOverride w:val="9"/></w:lvlOverride>'
    numbering = f'<w:abstractNum w:abstractNumId="0">{levels}</w:abstractNum>' + "".join(
        f'<w:num w:numId="{name}"><w:abstractNumId w:val="0"/>{more}</w:num>' for name, more in ((1, ""), (2, restart))
    )

    def item(level, name=1, more=""):
        return paragraph("x", f'<w:numPr><w:ilvl w:val="{level}"/><w:numId w:val="{name}"/></w:numPr>{more}')

    deleted = item(0, more="<w:rPr><w:del/></w:rPr>").replace(run("x"), "")
    heading = paragraph("x", '<w:pStyle w:val="H"/>')
    body = [heading, item(1), item(2), item(0, 0), item(2), deleted, item(0), item(1), item(0, 2), item(0, 2)]
    labels = [
        line.removesuffix("x").strip()
        for line in text_of("".join(body), numbering=numbering, styles=STYLES).split("\n\n")
    ]
    assert labels == ["## Article I", "1.1", "(a)", "", "(b)", "Article II", "2.1", "Article IX", "Article X"]


def test_numbers_are_spelled_as_in_word():
    cases = {
        "AA": (27, "upperLetter"),
        "xliv": (44, "lowerRoman"),
        "二十一": (21, "chineseCounting"),
        "07": (7, "decimalZero"),
    }
    assert [formatted(*case) for case in cases.values()] == list(cases)


def test_cells_beside_merged_and_missing_ones_stay_in_their_columns():
    def cell(text, properties=""):
        return f"<w:tc><w:tcPr>{properties}</w:tcPr>{paragraph(text)}</w:tc>"

    rows = [
        cell("EU", '<w:vMerge w:val="restart"/>') + cell("A|B") + cell("12"),
        cell("covered", "<w:vMerge/>") + cell("Hub") + cell("7"),
        '<w:trPr><w:gridBefore w:val="1"/></w:trPr>' + cell("Plug"),
        "<w:trPr><w:del/></w:trPr>" + cell("deleted"),
        cell("Total", '<w:gridSpan w:val="2"/>') + f"<w:sdt><w:sdtContent>{cell('19')}</w:sdtContent></w:sdt>",
    ]
    lines = text_of("<w:tbl>" + "".join(f"<w:tr>{row}</w:tr>" for row in rows) + "</w:tbl>").splitlines()
    assert lines == ["| EU | A\\|B | 12 |", "| | Hub | 7 |", "| | Plug | |", "| Total | | 19 |"]


def test_the_lines_of_a_cell_and_the_rows_of_a_table_in_it_stay_apart():
    def table(*contents):
        return "<w:tbl>" + "".join(f"<w:tr><w:tc>{one}</w:tc></w:tr>" for one in contents) + "</w:tbl>"

    rows = [paragraph("12") + paragraph("500"), paragraph(run(3) + "<w:r><w:br/></w:r>" + run(250))]
    lines = text_of(table(*rows, table(paragraph("1"), paragraph("2")))).splitlines()
    assert lines == ["| 12 <br> 500 |", "| 3 <br> 250 |", "| \\| 1 \\| <br> \\| 2 \\| |"]


def test_a_file_that_only_wraps_another_document_is_not_taken_for_a_scan():
    with pytest.raises(UnreadableFileError, match="embedded document: open it in Word"):
        text_of('<w:altChunk r:id="page"/>', page="<h1>Hello</h1>")


def test_headers_notes_and_comments_arrive_if_they_are_shown():
    references = '<w:r><w:footnoteReference w:id="7"/><w:commentReference w:id="0"/></w:r>'
    margins = '<w:headerReference r:id="header"/><w:headerReference w:type="first" r:id="unused"/>'
    text = text_of(
        paragraph(run("900") + references) + f'<w:sectPr>{margins}<w:footerReference r:id="footer"/></w:sectPr>',
        header=paragraph("Invoice 4711"),
        unused=paragraph("Draft"),
        footer=paragraph("Account 5522"),
        footnotes=f'<w:footnote w:id="7">{paragraph("Net")}</w:footnote>',
        comments=f'<w:comment w:id="0" w:author="Ann">{paragraph("700")}</w:comment>',
    )
    notes = "[1] Net\n\n[Comment 1] Ann: 700"
    assert text == f"[Header]\nInvoice 4711\n\n900^[1] [Comment 1]\n\n{notes}\n\n[Footer]\nAccount 5522"


def test_a_chart_gives_its_values_and_a_picture_a_note():
    def points(axis, *values):
        return f"<{axis}>{''.join(f'<pt idx={str(at)!r}><v>{one}</v></pt>' for at, one in values)}</{axis}>"

    series = points("tx", (0, "Sales")) + points("cat", (0, "May"), (1, "June")) + points("val", (1, 12))
    drawings = '<w:r><w:drawing><chart r:id="chart"/></w:drawing><w:drawing><blip r:embed="x"/></w:drawing></w:r>'
    document = parse_document(word_of(paragraph(drawings), chart=f"<ser>{series}</ser>"))
    assert "[Chart]\n| | May | June |\n| Sales | | 12 |\n[Image]" in document.text
    assert document.notes == ["An image or drawing has been left out."]


@pytest.mark.parametrize(
    ("value", "code", "text"),
    [
        ("0.12", "0%", "12%"),
        ("0.12345", "0.0%", "12.3%"),
        ("4.4000000000000004", "General", "4.4"),
        ("1.2E-2", "General", "0.012"),
        ("1234.5", '"$"#,##0.00', "$1,234.50"),
        ("1234.5", r"#,##0\ [$€-407]", "1,235 €"),
        ("-1500", r"#,##0_);[Red]\(#,##0\)", "(1,500)"),
        ("-1500", "0;[Red]0", "-1500"),
        ("0", '_-* #,##0_-;-* #,##0_-;_-* "-"_-;_-@_-', "-"),
        ("2500000", '0.0,,"M"', "2.5M"),
        ("7", ";;;", "7"),
        ("46023", r"mmm\ yyyy", "Jan 2026"),
        ("46054", "[$-409]dddd, d mmmm yy;@", "Sunday, 1 February 26"),
        ("46023.5625", "m/d/yyyy h:mm AM/PM", "1/1/2026 1:30 PM"),
        ("0.001", "mm:ss", "01:26"),
        ("#N/A", "0%", "#N/A"),
    ],
)
def test_a_number_format_applies_as_in_a_spreadsheet(value, code, text):
    assert formatted_value(value, code) == text


def numbers(tag, code, *values):
    points = "".join(f'<pt idx="{at}"><v>{value}</v></pt>' for at, value in enumerate(values))
    return f"<{tag}><numRef><numCache><formatCode>{code}</formatCode>{points}</numCache></numRef></{tag}>"


def chart_of(markup):
    return parse_document(word_of(paragraph('<w:r><w:drawing><chart r:id="chart"/></w:drawing></w:r>'), chart=markup))


YEAR = numbers("cat", "General", 2026)
AXES = '<axId val="1"/><axId val="2"/>'
PERCENT_AXIS = '<valAx><axId val="2"/><numFmt formatCode="0%" sourceLinked="0"/></valAx>'
SHARE = f"<ser>{YEAR}{numbers('val', 'General', 0.125)}</ser>"
CHARTS = {
    "| | Jan 2026 |\n| | 12% |": f"<ser>{numbers('cat', 'mmm yyyy', 46023)}{numbers('val', '0%', 0.12)}</ser>",
    "| | 2030-01-02 |\n| | 5 |": f"<date1904/><lineChart><ser>{numbers('cat', 'General', 46023)}"
    f'{numbers("val", "General", 5)}</ser>{AXES}</lineChart><dateAx><axId val="1"/></dateAx>',
    "| | 2026 |\n| | 12.5% |": f"<barChart>{SHARE}{AXES}</barChart>{PERCENT_AXIS}",
    "| | 2026 |\n| | 0.125 |": f'<barChart><grouping val="percentStacked"/>{SHARE}{AXES}</barChart>{PERCENT_AXIS}',
    "| | 2026 |\n| | 0.13 |": f'<barChart>{SHARE}<dLbls><numFmt formatCode="0.00"/><showVal/></dLbls></barChart>',
    "| | 30 (75%) | 10 (25%) |": f"<pieChart><ser>{numbers('val', '0', 30, 10)}</ser>"
    "<dLbls><showPercent/></dLbls></pieChart>",
    "| | 2026 |\n| | 310 |": f"<barChart><ser>{YEAR}{numbers('val', '0', 310)}</ser>"
    f"<extLst><ext><filteredBarSeries>{SHARE}</filteredBarSeries></ext></extLst></barChart>",
}


@pytest.mark.parametrize("table", CHARTS)
def test_a_chart_gives_the_values_that_it_shows(table):
    assert chart_of(CHARTS[table]).text.strip() == f"[Chart]\n{table}"


@pytest.mark.parametrize("code", ["[h]:mm", "# ?/?", "[&gt;9]0;0.0", "0.0E+00", "yyyy"])
def test_a_format_that_cannot_be_applied_gets_a_note(code):
    document = chart_of(f"<ser>{numbers('val', code, '1e20')}</ser>")
    assert ("| 1e20 |" in document.text, "as they are stored" in document.notes[0]) == (True, True)


def bound(path, stored, settings=""):
    binding = f'<w:dataBinding w:xpath="{path}" w:storeItemID="{{a}}"/>'
    control = f"<w:sdt><w:sdtPr>{binding}{settings}</w:sdtPr><w:sdtContent>{stored}</w:sdtContent></w:sdt>"
    data = '<bill xmlns="urn:a" paid="true"><sum>1</sum><sum>8450.00</sum><day>2027-02-01T00:00:00Z</day><none/></bill>'
    relations = '<Relationships><Relationship Id="a" Target="{}"/></Relationships>'
    parts = {
        "word/_rels/document.xml.rels": relations.format("../customXml/item1.xml"),
        "customXml/item1.xml": data,
        "customXml/_rels/item1.xml.rels": relations.format("itemProps1.xml"),
        "customXml/itemProps1.xml": '<datastoreItem itemID="{A}"/>',
    }
    return parse_document(with_parts(word_of(paragraph(run("=") + control)), parts))


@pytest.mark.parametrize(
    ("path", "settings", "text"),
    [
        ("/a:bill[1]/a:sum[2]", "", "8450.00"),
        (
            "/a:bill[1]/a:sum[1]",
            '<w:dropDownList><w:listItem w:value="1" w:displayText="One"/></w:dropDownList>',
            "One",
        ),
        ("/a:bill/@paid", "<w:checkbox/>", "☒"),
        ("/a:bill/a:day", '<w:date w:fullDate="2020-01-01T00:00:00Z"/>', "2027-02-01"),
        ("/a:bill/a:day", '<w:date w:fullDate="2027-02-01T00:00:00Z"/>', "100.00"),
        ("/a:bill/a:none", "", ""),
        ("/a:bill/a:none", "<w:showingPlcHdr/>", "100.00"),
        ("/a:bill/a:missing", "", "100.00"),
    ],
)
def test_a_bound_control_gives_the_value_of_its_data(path, settings, text):
    assert bound(path, run("100") + run(".00"), settings).text == f"={text}"


@pytest.mark.parametrize(
    ("path", "settings"), [("/*[local-name()='a']", ""), ("/a:bill/a:sum", "<w:repeatingSection/>")]
)
def test_a_binding_that_cannot_be_applied_gets_a_note(path, settings):
    assert "may be out of date" in bound(path, run("100.00"), settings).notes[0]


@pytest.mark.parametrize(
    ("page", "color", "is_shown"),
    [("FFFFFF", "FFFFFF", False), ("000080", "000080", False), ("000080", "FFFFFF", True)],
)
def test_the_color_of_the_page_decides_what_is_visible(page, color, is_shown):
    colored = f'<r><rPr><color val="{color}"/></rPr><t>secret</t></r>'
    body = f'<background color="{page}"/><body><p><r><t>700</t></r>{colored}</p></body>'
    word = word_of("", settings="<w:displayBackgroundShape/>")
    document = parse_document(with_parts(word, {"word/document.xml": f"<document>{body}</document>"}))
    assert ("secret" in document.text, not document.notes) == (is_shown, is_shown)


def test_white_text_is_quoted_in_a_note_if_only_a_drawing_could_show_it():
    logo = paragraph('<w:r><w:drawing><anchor behindDoc="1"/></w:drawing></w:r>')
    section = '<w:sectPr><w:headerReference r:id="header"/></w:sectPr>'
    document = parse_document(word_of(paragraph("700") + paragraph(WHITE) + section, header=logo))
    assert document.notes == ['This text has the color of the page, so readers may not see it: "secret"']


def test_white_text_gets_its_note_in_an_equation_and_in_a_diagram():
    document = parse_document(word_of(paragraph(f"<w:oMath>{run('x=7')}{WHITE}</w:oMath>")))
    assert document.text == "x=7\n\n[Text that is tiny, or has the color of its background, has been left out.]"
    white = '<r><rPr><solidFill><srgbClr val="FFFFFF"/></solidFill></rPr><t>faint</t></r>'
    diagram = f'<p>{white}<r><rPr sz="100"/><t>secret</t></r></p>'
    document = parse_document(
        word_of(paragraph('<w:r><w:drawing><relIds r:dm="data"/></w:drawing></w:r>'), data=diagram)
    )
    assert "secret" not in document.text
    assert document.notes[1].endswith('may not see it: "faint"')
