"""What a PDF shows arrives in its place, and what it hides does not."""

from __future__ import annotations

import base64
import io

import pypdfium2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from PIL import Image

from meshmoe.documents.document import UnreadableFileError
from meshmoe.documents.reader import parse_document
from tests.documents.writing import HELVETICA, pdf_of, scan, stream, text_at

FULL_PAGE = "q 600 0 0 800 0 0 cm /I Do Q "
SECRET = text_at(100, 700, "secret")
OVER_SECRET = "98 695 60 18 re f "


def text_of(*arguments, **options):
    return parse_document(pdf_of(*arguments, **options)).text


SHOWN = {
    "10^6 cells": text_at(72, 700, "10") + text_at(85.4, 704.5, "6", 8) + text_at(93, 700, "cells"),
    "10^-3": "BT /F 12 Tf 72 700 Td (10) Tj 4 Ts (-3) Tj ET",
    "H_2O": "BT /F 12 Tf 72 700 Td (H) Tj /F 8 Tf -2 Ts (2) Tj /F 12 Tf 0 Ts (O) Tj ET",
    "^(1)2024 ended": "BT /F 7 Tf 72 700 Td 4 Ts (1) Tj /F 12 Tf 0 Ts (2024 ended) Tj ET",
    "125000": "BT /F 12 Tf 3 Tc 72 700 Td (125000) Tj ET",
    "1250": text_at(72, 700, "1250") + text_at(300, 700, " ") * 6 + text_at(72.3, 700, "125") + text_at(92.3, 700, "0"),
    "~~900~~ 700": text_at(72, 700, "900 700") + "72 703.5 m 92 703.5 l S",
    "900 700": text_at(72, 700, "900 700") + "72 698.5 m 92 698.5 l S",
    "☒ yes\t☐ no": "72 699 9 9 re S 72 699 m 81 708 l S 172 699 9 9 re S "
    + text_at(85, 700, "yes")
    + text_at(185, 700, "no"),
    "Matemática garçon": "BT /F 12 Tf 72 700 Td [(Matem)-100(\xb4)440(atica garc)420(\xb8)-90(on)] TJ ET",
    "| | Net | Tax |\n| Rent | 900 | 12 |": "BT /F 12 Tf 0 1 -1 0 210 715 Tm (Net) Tj 0 -100 Td (Tax) Tj ET "
    + text_at(50, 700, "Rent")
    + text_at(200, 700, "900")
    + text_at(300, 700, "12"),
    "2 1/2 cups": text_at(72, 700, "2")
    + text_at(80, 706, "1", 8)
    + "80 704 m 85 704 l S "
    + text_at(80, 696, "2", 8)
    + text_at(90, 700, "cups"),
    "x = (a+b)/25": text_at(72, 700, "x =") + text_at(98, 708, "a+b") + "97 703 22 0.5 re f " + text_at(101, 692, "25"),
    "Net 120\nSum 120": text_at(72, 700, "Net 120") + "94 697 m 115 697 l S " + text_at(66, 686, "Sum 120"),
    "Sum:\t125000": text_at(20, 700, "Sum:")
    + "".join(f"{72 + 16 * at} 696 16 16 re S " + text_at(76 + 16 * at, 700, one) for at, one in enumerate(" 125000")),
    "dated 29.01.2016\t1074935": f"q 0 0 148 800 re W n {text_at(72, 700, 'dated 29.01.2016')} Q "
    + text_at(164, 700, "1074935"),
    "| Fee | 979400 | 253600 |\n| Tax | 0 | 723600 |": text_at(50, 700, "Fee")
    + "BT /F 12 Tf 100 700 Td [(979400)-1000(253600)] TJ ET "
    + text_at(50, 686, "Tax")
    + "BT /F 12 Tf 133.4 686 Td [(0)-1000(723600)] TJ ET",
    "white on black": "0 0 600 800 re f 1 g " + text_at(72, 700, "white on black"),
    "| Net | 10 |\n| Tax | |\n| Tip | 3 |": text_at(50, 700, "Net")
    + text_at(50, 680, "Tax")
    + text_at(50, 660, "Tip")
    + text_at(200, 700, "10")
    + text_at(200, 660, "3"),
    "| Net | 10 |\n| Tip | 2 |\n\n2024": text_at(50, 700, "Net")
    + text_at(50, 680, "Tip")
    + text_at(200, 700, "10")
    + text_at(200, 680, "2")
    + "BT /F 12 Tf 0 -1 1 0 50 600 Tm (2024) Tj ET",
    "| Rent | 900 | |\n| Wage | | 70 |": "40 660 300 60 re S 140 660 m 140 720 l S 240 660 m 240 720 l S "
    + text_at(50, 700, "Rent")
    + text_at(150, 700, "900")
    + text_at(50, 685, "Wage")
    + text_at(250, 685, "70"),
}


@pytest.mark.parametrize("turn", ["", "0 1 -1 0 750 0 cm "])
@pytest.mark.parametrize("text", SHOWN)
def test_figures_keep_their_value_and_place_also_on_a_page_that_is_turned(text, turn):
    assert text_of(turn + SHOWN[text]) == text


HIDDEN = {
    "white": "1 g " + SECRET,
    "not painted": "3 Tr " + SECRET,
    "blacked out": SECRET + OVER_SECRET,
    "painted over": SECRET + "1 g " + OVER_SECRET,
    "in the background's color": "0.5 g " + OVER_SECRET + SECRET,
    "clipped": "0 0 9 9 re W n " + SECRET,
    "off the page": text_at(700, 700, "secret"),
    "tiny": text_at(100, 700, "secret", 0.5),
    "in a layer that is off": f"/OC /L BDC {SECRET} EMC",
}


@pytest.mark.parametrize("way", HIDDEN)
@pytest.mark.parametrize("x", [100, 300])
def test_hidden_text_does_not_arrive_even_from_below_other_text(way, x):
    if way in ("blacked out", "in the background's color"):
        x = 300
    layers = "/OCProperties<</OCGs[6 0 R]/D<</OFF[6 0 R]>>>>"
    assert text_of(f"q {HIDDEN[way]} Q " + text_at(x, 700, "WWW 700"), catalog=layers) == "WWW 700"


FIGURES = st.text("057", min_size=3, max_size=3)


@settings(max_examples=30)
@given(FIGURES, FIGURES, st.booleans())
@example("500", "700", True)
@example("700", "700", False)
def test_a_figure_that_replaces_a_covered_one_arrives_whole(old, new, is_in_sentence):
    line = text_at(48, 700, "Pay " + old) if is_in_sentence else text_at(48, 700, "Pay") + text_at(72, 700, old)
    assert text_of(line + "1 g 71 695 30 18 re f 0 g " + text_at(72, 700, new)).split() == ["Pay", new]


@pytest.mark.parametrize("borders", ["", "40 655 200 60 re S 140 655 m 140 715 l S 40 675 200 20 re S "])
@pytest.mark.parametrize("matrix", ["2 0 0 2 120 678", "1 1 -1 1 135 655"])
def test_a_watermark_stays_out_of_the_cells_that_it_crosses(borders, matrix):
    rows = {700: ("Rent", 900), 680: ("Wage", 70), 660: ("Tip", 3)}
    table = borders + "".join(text_at(50, y, name) + text_at(150, y, value) for y, (name, value) in rows.items())
    watermark = f"q 0.8 g BT /F 20 Tf {matrix} Tm (COPY 2) Tj ET Q "
    assert text_of(watermark + table) == text_of(table) + "\n\n[Written across the page: COPY 2]"


@pytest.mark.parametrize("turn", ["", "0 1 -1 0 750 0 cm "])
@pytest.mark.parametrize("name", ["2", ")", "≥", "ÿ", " ", "\x03", "\xad", "\u200b", "\ue000"])
def test_a_minus_sign_stays_one_whatever_its_font_calls_it(name, turn):
    names = f"begincmap 1 begincodespacerange <00> <FF> endcodespacerange 1 beginbfchar <2D> <{ord(name):04X}>"
    content = turn + text_at(72, 700, "2 at x=-10")
    font = HELVETICA + "/ToUnicode 7 0 R"
    assert text_of(content, stream(names + " endbfchar endcmap"), font=font) == "2 at x=-10"


@pytest.mark.parametrize(("kind", "shown"), [("StrikeOut", "~~900~~ 700"), ("Square/IC[0 0 0]", "700")])
def test_a_marking_counts_even_if_the_file_leaves_it_to_the_viewer_to_draw(kind, shown):
    area = "/Rect[71 696 93 711]/QuadPoints[72 710 92 710 72 697 92 697]"
    annotation = f"<</Type/Annot/Subtype/{kind}/C[0 0 0]{area}>>"
    assert text_of(text_at(72, 700, "900 700"), annotation, page="/Annots[7 0 R]") == shown


@pytest.mark.parametrize("kind", ["Circle", "Ink/InkList[[72 698 90 712]]"])
def test_a_mark_by_hand_gets_a_note_and_alone_is_an_image(kind):
    annotation = f"<</Type/Annot/Subtype/{kind}/C[0 0 0]/Rect[70 696 92 714]>>"
    form = parse_document(pdf_of(text_at(72, 700, "yes no"), annotation, page="/Annots[7 0 R]"))
    assert "yes no" in form.text
    assert form.notes == ["An image or drawing has been left out."]
    assert len(parse_document(pdf_of("", annotation, page="/Annots[7 0 R]"), 1).images) == 1


def test_a_table_whose_columns_are_only_a_space_apart_keeps_its_empty_ones():
    rows = [["0001", "0002", "0003", "0004", "0005"], ["0011", "", "13", "", ""], ["0021", "", "23", "24", "25"]]
    cells = [(50 + 30 * x, 700 - 14 * y, text) for y, row in enumerate(rows) for x, text in enumerate(row) if text]
    lines = text_of("".join(text_at(*cell) for cell in cells)).splitlines()
    assert [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines] == rows


def test_a_justified_line_is_no_row_of_a_table():
    rows = {700: [0, 32, 64, 96, 128], 686: [0, 16, 32, 48, 64, 80, 96, 112, 128]}
    text = text_of("".join(text_at(50 + x, y, "on") for y, row in rows.items() for x in row))
    assert text.split() == ["on"] * 14


def test_a_space_within_a_ligature_cuts_no_word():
    content = "BT /F 12 Tf 72 700 Td [(de\x01)250( )28(ne it)] TJ ET"
    assert text_of(content, font="/Subtype/Type1/BaseFont/Helvetica/Encoding<</Differences[1/fi]>>") == "define it"


def test_a_character_beyond_the_basic_plane_cuts_no_number():
    letters = "begincmap 1 begincodespacerange <00> <FF> endcodespacerange 1 beginbfchar <78> <D835DC65> endbfchar"
    content = text_at(72, 700, "x and x") + text_at(72, 686, "125000")
    assert text_of(content, stream(letters + " endcmap"), font=HELVETICA + "/ToUnicode 7 0 R") == "𝑥 and 𝑥\n125000"


@pytest.mark.parametrize(
    ("entries", "shown"),
    [
        ("/Subtype/Widget/FT/Tx/T(a)/V(5000)", "Income:\t5000"),
        ("/Subtype/Widget/FT/Tx/T(a)/V(5000)/F 2", "Income:"),
        ("/Subtype/Widget/FT/Btn/T(a)/V/Yes/AS/Yes", "Income:\t☒"),
        ("/Subtype/Widget/FT/Btn/T(a)/V/Off/AS/Off", "Income:\t☐"),
        ("/Subtype/Widget/FT/Ch/Ff 131072/T(a)/V(2)/Opt[[(1)(Low)][(2)(High)]]", "Income:\tHigh"),
        ("/Subtype/FreeText/Contents(Room 12)", "Income:\tRoom 12"),
        ("/Subtype/Widget/FT/Tx/T(a)/Ff 4096/V(12\\r500)", "Income:\t12\n500"),
        ("/Subtype/Widget/FT/Tx/T(a)/V(5000)/Rect[0 0 0 0]", "Income:"),
        ("/Subtype/Widget/FT/Tx/T(a)/V(5000)/Rect[900 696 990 714]", "Income:"),
        ("/Subtype/Stamp/Name/Approved", "Income:\t[Stamp: Approved]"),
        ("/Subtype/Stamp/AP<</N 8 0 R>>", "Income:\tPAID"),
        ("/Subtype/Text/T(Ann)/Contents(Too low)", "Income:\n\n[Comment by Ann: Too low]\n"),
    ],
)
@pytest.mark.parametrize("catalog", ["/AcroForm<</Fields[7 0 R]>>", ""])
def test_what_is_filled_in_or_added_stays_with_its_label(entries, shown, catalog):
    annotation = f"<</Type/Annot/Rect[200 696 400 714]/DA(/F 12 Tf){entries}>>"
    resources = f"/Resources<</Font<</F<</Type/Font{HELVETICA}>>>>>>"
    stamp = stream(text_at(2, 4, "PAID"), f"/Subtype/Form/BBox[0 0 200 18]{resources}")
    content = text_at(72, 700, "Income:") + text_at(72, 680, "Costs:")
    assert text_of(content, annotation, stamp, page="/Annots[7 0 R]", catalog=catalog) == f"{shown}\nCosts:"


@pytest.mark.parametrize("sine", [0, 0.01, 0.035, -0.08])
def test_a_scan_with_recognized_text_is_read_with_a_warning_even_if_it_is_askew(sine):
    lines = "".join(text_at(72, 700 - 14 * line, f"The whole rent is due on day {line}.") for line in range(6))
    document = parse_document(pdf_of(f"{FULL_PAGE} 1 {sine} {-sine} 1 0 0 cm 3 Tr {lines}"))
    assert document.text.startswith("".join(f"The whole rent is due on day {line}.\n" for line in range(6)))
    assert document.notes == ["Scanned pages have text from OCR, which may have errors: 1."]


UNMAPPED = (
    "/Subtype/Type0/BaseFont/A/Encoding/Identity-H/DescendantFonts[<</Type/Font/Subtype/CIDFontType2/BaseFont/A"
    "/CIDSystemInfo<</Registry(Adobe)/Ordering(Identity)/Supplement 0>>/DW 600/CIDToGIDMap/Identity>>]"
)
GLYPHS = "".join(f"{ord(letter) - 29:04x}" for letter in "The total is 1250 euros, due in March.")
UNUSABLE = {
    "a stamped scan": pdf_of(FULL_PAGE + text_at(200, 400, "RECEIVED 2024")),
    "unmapped glyphs": pdf_of(f"BT /F 12 Tf 72 700 Td <{GLYPHS}> Tj ET", font=UNMAPPED),
    "outlines": pdf_of("".join(f"{x} 700 m {x + 1} 709 {x + 3} 709 {x + 4} 700 c f " for x in range(72, 500, 5))),
}


@pytest.mark.parametrize("kind", UNUSABLE)
def test_a_page_without_usable_text_is_an_image_or_is_refused(kind):
    with pytest.raises(UnreadableFileError, match="run text recognition"):
        parse_document(UNUSABLE[kind])
    (url,) = parse_document(UNUSABLE[kind], 8).images
    assert Image.open(io.BytesIO(base64.b64decode(url.partition(",")[2]))).size == (1200, 1600)


def test_too_much_text_is_refused_before_any_page_is_laid_out(monkeypatch):
    book = pypdfium2.PdfDocument(pdf_of(text_at(72, 700, "Chapter")))
    book.import_pages(pypdfium2.PdfDocument(pdf_of(text_at(72, 700, "End"))))
    book.save(file := io.BytesIO())
    finished = []
    monkeypatch.setattr("meshmoe.documents.pdf.text.CHARS_MAX", len("ChapterEnd") - 1)
    with pytest.raises(UnreadableFileError, match="is too long"):
        parse_document(file.getvalue(), 0, lambda: finished.append(True))
    assert not finished
    monkeypatch.setattr("meshmoe.documents.pdf.text.CHARS_MAX", len("ChapterEnd"))
    assert parse_document(file.getvalue(), 0, lambda: finished.append(True)).text.endswith("End")
    assert len(finished) == 2


def test_the_notes_name_the_pages_that_are_missing():
    mixed = pypdfium2.PdfDocument(pdf_of(text_at(72, 700, "Cover")))
    mixed.import_pages(pypdfium2.PdfDocument(scan(4)))
    mixed.save(file := io.BytesIO())
    for images, missing in ((0, "2-5. Run text recognition"), (3, "5. At most 3 can be sent")):
        document = parse_document(file.getvalue(), images)
        assert len(document.images) == images
        assert document.notes[0].startswith(f"Pages without usable text have been left out: {missing}")
        assert document.text.endswith(f"[{document.notes[0]}]")


SIDE = text_at(72, 700, "The side is") + text_at(144, 700, "144") + text_at(169, 700, "cm long.")


@pytest.mark.parametrize("turn", ["", "0 1 -1 0 750 0 cm "])
@pytest.mark.parametrize(
    ("drawn", "note"),
    [
        ("134 704 m 136 705.5 l 139 698 l 143 711.5 l 165 711.5 l S", "drawn signs"),
        ("137 705 m 140 698 l S 140 698 m 143 711.5 l S 143 711.5 m 165 711.5 l S", "drawn signs"),
        ("134 704 m 139 698 l 143 711 l 165 711 l 165 712 l 142 712 l 139 700 l f", "drawn signs"),
        ("137 703.5 6 0.6 re f", "drawn signs"),
        ("q 8 0 0 10 134 699 cm /I Do Q", "drawn signs"),
        (text_at(145, 700, "269"), "printed over each other"),
        (text_at(144, 701.5, "75"), "printed over each other"),
        ("144 698.5 m 164 698.5 l S", None),
        ("62 704 m 62 708 68 708 68 704 c 68 700 62 700 62 704 c f", None),
        ("143 697 m 165 697 l 167 699 l 167 710 l 165 712 l 143 712 l 141 710 l 141 699 l h S", None),
        ("300 300 m 340 350 l S", None),
    ],
)
def test_what_is_drawn_into_a_line_gets_a_note_unless_it_is_decoration(drawn, note, turn):
    notes = parse_document(pdf_of(turn + SIDE + drawn)).notes
    assert [note in one for one in notes] == ([] if note is None else [True])
