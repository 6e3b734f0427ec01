"""Attached text files, as editors and spreadsheets save them."""

import base64
import random
import re
from collections import Counter
from itertools import permutations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.documents.data_urls import file_bytes, text_document
from meshmoe.documents.document import Document, UnreadableFileError
from meshmoe.documents.plain_text import UnknownEncodingError, read_text

TEXTS = st.text(st.characters(codec="utf-8", exclude_characters="\0\r\ufeff"), max_size=40).filter(
    lambda text: not re.fullmatch(r"[\0-\x7f\u0530-\u07ff]*", text) or text.isascii()  # see the test of accidents
)


@given(TEXTS, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]))
@example("5 €", "utf-8")
@example("a±b×c÷d≤e", "utf-8")
@example("Let א be the size of N, and שלום a greeting.", "utf-8")
@example("+/v8 # coding: cp1251 é", "utf-8")
def test_unicode_is_never_misread_and_needs_no_note(text, encoding):
    assert read_text(text.encode(encoding)) == Document(text)


CELLS = [
    ("en-GB", "cp1252", "25 °C,3 µm,½ inch,±0.5,12 m²,£40,€15,Bolt,Washer,Steel plate"),
    ("en-US", "cp1252", "José,Smith,Müller,Brown,Renée,Taylor,O’Neil,Jones"),
    ("de", "cp1252", "Größe,Müller,Straße,Köln,Gebühr 5 €,Schraube,Lager"),
    ("fr", "cp1252", "Société,Bénéfice,Hôtel,reçu,à payer,Facture,Dépôt"),
    ("es", "cp1252", "Año,Málaga,Dirección,Muñoz,Factura,Artículo"),
    ("pl_PL.UTF-8", "cp1250", "Łódź,Wrocław,Śruba,ilość,Gdańsk,Faktura,Dąbrowski"),
    ("cs", "cp1250", "Příjem,Dvořák,množství,Plzeň,Faktura,šroub"),
    ("tr", "cp1254", "İstanbul,Yılmaz,ağırlık,Şişli,Fatura,ödeme"),
    ("ru-RU,ru;q=0.9", "cp1251", "Москва,Иванов,количество,Счёт,болт"),
    ("el", "cp1253", "Αθήνα,ποσότητα,τιμολόγιο,βίδα"),
    ("ja", "cp932", "東京,請求書,ボルト,数量,さとう"),
    ("zh-CN", "gb18030", "北京,发票,螺栓,数量,王伟"),
    ("ko", "cp949", "서울,청구서,볼트,수량,김민수"),
]
"""The language of a table's author, the encoding in which Excel saves it, and the values of its cells."""


OTHER_ENCODINGS = {
    "cp1252": ["mac_roman", "cp850", "iso8859-15"],
    "cp1250": ["iso8859-2", "cp852", "mac_latin2"],
    "cp1251": ["cp866", "koi8-r", "mac_cyrillic"],
    "cp1253": ["cp737", "mac_greek", "iso8859-7"],
    "cp1254": ["cp857", "mac_turkish"],
    "cp932": ["euc_jp"],
}
"""What Excel's formats for Mac and MS-DOS, and programs for Unix, write instead."""


def tables():
    chance = random.Random(1)
    for language, encoding, values in CELLS:
        cells = values.split(",")
        for count in (3, 30, 1000) * 6:
            rows = [(chance.choice(cells), chance.choice(cells), chance.randrange(9999)) for _ in range(count)]
            lines = [f"{number};{name};{note};{amount},50\n" for number, (name, note, amount) in enumerate(rows)]
            yield language, encoding, "".join(["id;name;note;amount\n", *lines])


def outcome(text, encoding, language):
    try:
        document = read_text(text.replace("\n", "\r\n").encode(encoding), language=language)
    except UnknownEncodingError:
        return "asked"
    return "right" if document.text.startswith(text) else "misread"


@pytest.mark.slow
def test_tables_are_read_in_their_authors_locale_and_seldom_misread_in_another():
    own = Counter(outcome(text, encoding, language) for language, encoding, text in tables())
    added = Counter(
        outcome(text.encode(other, "replace").decode(other), other, language)
        for language, encoding, text in tables()
        for other in OTHER_ENCODINGS.get(encoding, ())
    )
    print(f"in the code page of Windows: {own}; in others: {added}")  # noqa: T201
    assert (own["misread"], own.total(), added["misread"], added.total()) == (0, 234, 0, 540)
    assert own["right"] >= 0.95 * own.total()
    assert (own + added)["right"] >= 0.9 * (own + added).total()
    languages = {encoding: language for language, encoding, _ in CELLS}
    other = Counter(
        outcome(text, encoding, language)
        for _, encoding, text in tables()
        for code_page, language in languages.items()
        if code_page != encoding
    )
    print(f"in another locale: {other}")  # noqa: T201
    assert other["misread"] <= 4


@pytest.mark.parametrize("encoding", ["mac_roman", "cp850"])
def test_excels_csv_for_mac_and_ms_dos_is_read(encoding):
    people = ["José Muñoz,Madrid", "Inés Peña,Sevilla", "Begoña Pérez,Logroño", "Andrés Gil,Toledo"]
    assert outcome("".join(f"{people[row % 4]},{row}\n" for row in range(40)), encoding, "en") == "right"


@pytest.mark.parametrize(
    ("language", "encoding", "values"),
    [
        ("en-US", "cp437", "José,Müller,¥500,25¢"),
        ("en", "mac_roman", "it’s,a – b"),
        ("pt-BR", "cp850", "SÍTIO,maço"),
        ("nl", "cp850", "België,cliënt"),
        ("de", "mac_roman", "Säle,Plätze"),
    ],
)
def test_a_few_accents_do_not_decide_between_the_code_pages_of_mac_and_dos(language, encoding, values):
    for cells in permutations(values.split(","), 2):
        assert outcome(f"id;name;note\n1;{';'.join(cells)}\n", encoding, language) != "misread", cells


@pytest.mark.parametrize(
    ("language", "encoding", "line"),
    [
        ("lt", "cp775", "Šiauliai;sąskaita;Klaipėda"),
        ("he", "cp862", "חיפה;חשבונית;כמות"),
        ("ar", "cp720", "فاتورة;القاهرة;كمية"),
        ("uk", "koi8-u", "Київ;рахунок;кількість"),
    ],
)
def test_further_code_pages_of_dos_and_unix_are_read(language, encoding, line):
    assert outcome(f"{line}\n" * 3, encoding, language) == "right"


@pytest.mark.parametrize(("encoding", "word"), [("mac_latin2", "Dvořák"), ("cp852", "běžet"), ("cp1250", "Úžice")])
def test_a_table_that_is_valid_utf8_by_accident_is_asked_about(encoding, word):
    data = f"1;{word};Faktura\n".encode(encoding)
    assert read_text(data, "utf-8").text == data.decode()
    with pytest.raises(UnknownEncodingError) as raised:
        read_text(data, language="cs")
    assert f"1;{word};Faktura" in raised.value.likely.values()


def test_a_question_counts_the_lines_of_a_mac():
    with pytest.raises(UnknownEncodingError, match="differ in line 3"):
        read_text("id;name\r1;Jahr\r2;Säle\r".encode("mac_roman"), language="de")


@pytest.mark.parametrize(
    "cell", ["north–south", "Ø40", "5 µA", "m³/h", "a×b", "Acme®Bolt", "„Köln“", "¡Hola!", "GROßE"]
)
def test_an_unusual_spelling_is_not_taken_for_another_code_page(cell):
    assert outcome(f"1;{cell};20\n" * 30, "cp1252", "en") != "misread"


@pytest.mark.parametrize(
    ("language", "encoding"), [("pl", "cp1250"), ("ru", "cp1251"), ("el", "cp1253"), ("tr", "cp1254")]
)
@pytest.mark.parametrize("cell", ["21°C", "50 µg", "±1", "5 €", "§ 3"])
def test_a_lone_sign_is_not_taken_for_another_code_page(language, encoding, cell):
    assert outcome(f"1;{cell};20\n" * 30, encoding, language) != "misread"


@pytest.mark.parametrize("cell", ["21°C", "50 µg"])
@pytest.mark.parametrize("ascii_rows", [0, 30_000])
def test_units_are_read_or_asked_about(cell, ascii_rows):
    text = "1,Leeds,20\n" * ascii_rows + f"2,York,{cell}\n" * 300
    assert outcome(text, "cp1252", "en") in ("right", "asked")
    assert read_text(text.encode("cp1252"), "windows-1252") == Document(text)


def test_a_guess_is_named_and_a_question_names_both_readings():
    data = "имя;город\nИван;Москва\n".encode("cp1251")
    document = read_text(data, language="ru")
    assert (document.guessed_encoding, document.notes) == (
        "windows-1251",
        ["The encoding was guessed to be windows-1251."],
    )
    with pytest.raises(UnknownEncodingError, match="may be in windows-1251 or in windows-1252, which differ in line 2"):
        read_text(b"1\n" + data, language="en")
    assert read_text("name\tKöln\n".encode("utf-16-le")).guessed_encoding == "utf-16le"


def test_the_locale_stands_in_for_an_unknown_language(monkeypatch):
    monkeypatch.setattr("meshmoe.core.system.system.language", lambda: "zh_TW.UTF-8")
    assert read_text("姓名,城市\n張三,臺北\n李四,高雄\n".encode("big5")).guessed_encoding == "big5"


@given(st.sampled_from(CELLS), st.integers(1, 40), st.integers(1, 40), st.sampled_from([b"", b"\xef\xbb\xbf"]))
@example(("en", "cp1252", "café"), 120, 1, b"")
def test_a_file_that_is_partly_utf8_is_asked_about(kind, utf8_lines, legacy_lines, mark):
    language, encoding, line = kind
    data = mark + f"{line}\n".encode() * utf8_lines + f"{line}\n".encode(encoding) * legacy_lines
    with pytest.raises(UnknownEncodingError, match=f"is only partly UTF-8, which line {utf8_lines + 1} is not"):
        read_text(data, language=language)
    stated = read_text(data, "utf-8")
    assert stated.text.startswith(f"{line}\n" * utf8_lines)
    assert stated.notes[0] == f"Line {utf8_lines + 1} is the first that is not all UTF-8."


@pytest.mark.parametrize(
    ("label", "encoding", "text"),
    [
        ("ISO-8859-1", "cp1252", "“5 €”"),
        ("gb2312", "gb18030", "朱镕基𠀀"),
        ("windows-31j", "cp932", "①"),
        ("euc-kr", "cp949", "똠"),
        ("windows-874", "cp874", "ไทย"),
        ("x-mac-roman", "mac-roman", "Köln"),
        ("cp850", "cp850", "Köln"),
        ("US-ASCII", "utf-8", "Köln"),
        ("windows-1252", "utf-16", "Köln"),
    ],
)
def test_a_charset_means_what_it_means_to_a_browser(label, encoding, text):
    url = f"data:text/plain;charset={label};base64,{base64.b64encode(text.encode(encoding)).decode()}"
    assert text_document(url) == Document(text)


@pytest.mark.parametrize("label", ["klingon", "punycode", "rot13", "iso-2022-cn"])
def test_a_label_that_names_no_encoding_is_refused(label):
    with pytest.raises(UnreadableFileError, match="name an encoding such as"):
        read_text(b"a", label)


@given(st.lists(st.binary(min_size=1, max_size=200), max_size=3), st.sampled_from(["", "data:text/csv;base64,"]))
def test_base64_may_be_wrapped_or_joined_from_pieces(pieces, header):
    whole = b"".join(pieces)
    assert file_bytes(header + b"".join(map(base64.b64encode, pieces)).decode()) == whole
    assert file_bytes(header + base64.encodebytes(whole).decode().replace("\n", "\r\n")) == whole


@pytest.mark.parametrize(
    "text",
    [
        "The invoice total is 450 euros net",
        "name,qty\npen,4\nink,1234",
        "name\nJohn\nMary\n",
        "data:,SXQg",
        "SX*Qg",
        "é",
    ],
)
def test_text_is_not_taken_for_base64(text):
    with pytest.raises(UnreadableFileError, match="is not encoded in base64"):
        file_bytes(text)


@pytest.mark.parametrize("data", [b"\x7fELF\2\1\1" + bytes(9), b"\xff\xd8\xff\xe0\0\x10JFIF\0\1\1\0\0\1\0\1\0\0"])
def test_a_binary_file_is_refused(data):
    with pytest.raises(UnreadableFileError, match="is not plain text"):
        read_text(data)


@pytest.mark.parametrize(("label", "data"), [("gbk", b"\xd6\xd0\x805,\x80"), ("big5", "中€5,€".encode("cp950"))])
def test_the_euro_sign_of_chinese_windows_is_read(label, data):
    assert read_text(data, label).text == "中€5,€"


def test_japanese_mail_is_not_taken_for_ascii():
    data = "これはテストです".encode("iso2022_jp")
    with pytest.raises(UnknownEncodingError, match="iso-2022-jp"):
        read_text(data)
    assert read_text(data, "iso-2022-jp").text == "これはテストです"
