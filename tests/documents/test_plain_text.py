"""Attached text files, as editors and spreadsheets save them."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.documents.document import Document, UnreadableFileError
from meshmoe.documents.plain_text import read_text

TEXTS = st.text(st.characters(codec="utf-8", exclude_characters="\0\r\ufeff"), max_size=40)


@given(TEXTS, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]))
@example("5 €", "utf-8")
@example("a±b×c÷d≤e", "utf-8")
@example("+/v8 # coding: cp1251 é", "utf-8")
def test_unicode_is_never_misread_and_needs_no_note(text, encoding):
    assert read_text(text.encode(encoding)) == Document(text)


@pytest.mark.parametrize(
    ("encoding", "name", "text"),
    [
        ("cp1252", "Windows-1252", "Name;Stadt;Preis\nMüller;Köln;12,50 €\nWeiß;Gießen;3,10 €\n"),
        ("cp1252", "Windows-1252", "Nom;Prénom;Société\nDupont;Hélène;Crédit Agricole\nLefèvre;François;Générale\n"),
        ("cp1252", "Windows-1252", "nombre;año\nMuñoz;2020\nPeña;2021\n"),
        ("cp1252", "Windows-1252", "item,price\nTea,£3.50\nCake,£4.00\n"),
        ("cp1250", "Windows-1250", "jméno;město\nDvořák;Plzeň\nČermák;Ústí nad Labem\n"),
        ("cp1251", "Windows-1251", "имя;город\nИван;Москва\nОльга;Санкт-Петербург\n"),
        ("cp932", "Shift JIS", "名前,都市\n田中,東京\nさとう,大阪\n"),
        ("gbk", "GB 18030", "姓名,城市\n张三,北京\n李四,上海\n"),
        ("utf-16-le", "UTF-16", "name\tcity\nMüller\tKöln\n"),
        ("utf-16-le", "UTF-16", "name\tcity\n"),
    ],
)
def test_a_table_from_excel_is_read_and_its_encoding_is_named(encoding, name, text):
    document = read_text(text.replace("\n", "\r\n").encode(encoding))
    (note,) = document.notes
    assert name in note
    assert document.text == f"{text}\n\n[{note}]"


def test_the_note_leads_to_a_stray_byte_in_utf_8():
    (note,) = read_text("Grüße aus Köln\nPreis: 5".encode() + b"\xa0" + "€\n".encode()).notes
    assert "because byte 0xA0 in line 2 is not UTF-8. If letters are wrong, remove that byte" in note


@pytest.mark.parametrize("data", [b"\x7fELF\2\1\1" + bytes(9), b"\xff\xd8\xff\xe0\0\x10JFIF\0\1\1\0\0\1\0\1\0\0"])
def test_a_binary_file_is_refused(data):
    with pytest.raises(UnreadableFileError, match="is not plain text"):
        read_text(data)
