"""PDF and Word files in the chat APIs: their text, and the files that are refused."""

from __future__ import annotations

import base64
import io
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psutil
import pypdfium2
import pytest
import trio

from meshmoe.documents import extraction
from tests.api.chatting import ChattingService
from tests.api.serving import Served
from tests.documents.make_files import CHINESE, FILES, LEFT, RIGHT, TABLE, TITLE
from tests.documents.writing import pdf_of, scan, text_at, word_of

PARTS = {
    "/v1/messages": lambda data: {
        "type": "document",
        "title": "a.pdf",
        "source": {"type": "base64", "media_type": "application/pdf", "data": data},
    },
    "/v1/chat/completions": lambda data: {"type": "file", "file": {"filename": "a.pdf", "file_data": data}},
    "/v1/responses": lambda data: {
        "type": "input_file",
        "filename": "a.pdf",
        "file_data": f"data:application/pdf;base64,{data}",
    },
}


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with Served(ChattingService("Yes."), tmp_path_factory.mktemp("api") / "m.sock") as running:
        yield running


def encoded(data):
    return base64.b64encode(data).decode()


def extract(served, data):
    with served.client() as client:
        return client.post("/v1/documents/text", json={"filename": "a.pdf", "file_data": encoded(data)}, timeout=300)


def chat(served, path, part, *later):
    messages = [{"role": "user", "content": [part, {"type": "text", "text": "Well?"}]}, *later]
    with served.client() as client:
        return client.post(path, json={"input" if path == "/v1/responses" else "messages": messages}, timeout=300)


def pdf_bomb():
    """Return a PDF of a few kilobytes, whose page unpacks to 4 GiB."""
    packer = zlib.compressobj()
    first = packer.compress(b" " * (1 << 20)) + packer.flush(zlib.Z_FULL_FLUSH)
    further = packer.compress(b" " * (1 << 20)) + packer.flush(zlib.Z_FULL_FLUSH)
    return pdf_of(zlib.compress(first + further * 4095).decode("latin-1"), filters="/FlateDecode/FlateDecode")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["libreoffice.pdf", "libreoffice.docx", "chromium.pdf", "reportlab.pdf"])
def test_columns_a_table_and_chinese_come_in_reading_order(served, name):
    text = extract(served, (FILES / name).read_bytes()).json()["text"].replace("|", " ").replace("#", "")
    rows = [" ".join(row) for row in TABLE]
    assert text.split() == " ".join([TITLE, LEFT, RIGHT, *rows, CHINESE]).split()
    assert set(rows) <= {" ".join(line.split()) for line in text.splitlines()}


def test_a_filled_form_has_its_values_and_an_empty_page_a_note(served):
    text = extract(served, (FILES / "form.pdf").read_bytes()).json()["text"]
    assert " ".join(text.split()).startswith("[Page 1] Name: Ada Lovelace [Page 2] [This page has no text.")


@pytest.mark.parametrize("path", PARTS)
def test_every_api_reads_a_file_once_and_refuses_a_bad_one_only_while_it_is_new(served, path, monkeypatch):
    part = PARTS[path](encoded(pdf_of("BT /F 12 Tf 50 700 Td (It is so.) Tj ET")))
    assert chat(served, path, part).status_code == 200
    assert "user\na.pdf\nIt is so.\n" in served.service.prompt()
    locked = PARTS[path](encoded((FILES / "encrypted.pdf").read_bytes()))
    refused = chat(served, path, locked)
    assert (refused.status_code, "a.pdf is encrypted" in refused.text) == (400, True)
    assert chat(served, path, locked, {"role": "user", "content": "And a longer question?"}).status_code == 400

    monkeypatch.setattr(extraction, "_read_in_process", None)
    later = [{"role": "assistant", "content": "No."}, {"role": "user", "content": [part]}]
    assert chat(served, path, locked, *later).json()["meshmoe"]["dropped"]["attachments"] == 1
    assert ("[a.pdf is encrypted" in served.service.prompt(), "It is so." in served.service.prompt()) == (True, True)


def test_a_legacy_text_file_is_read_in_a_guessed_or_the_named_charset(served, monkeypatch):
    monkeypatch.setenv("LC_ALL", "de_DE.UTF-8")
    path = "/v1/chat/completions"
    table = encoded("Müller;Köln;12,50 €".encode("cp1252"))
    assert chat(served, path, PARTS[path](table)).status_code == 200
    assert "Müller;Köln;12,50 €\n\n[The encoding was guessed to be windows-1252" in served.service.prompt()
    post = partial(served.client().post, "/v1/documents/text", json={"file_data": table})
    assert post().json()["guessed_encoding"] == "windows-1252"
    question = post(headers={"accept-language": "ru-RU,ru;q=0.9"}).json()["error"]
    assert (question["code"], ";charset=windows-125" in question["message"]) == ("unknown_encoding", True)
    data = encoded("Děkuji".encode("cp1250"))
    wrong = chat(served, path, PARTS[path](f"data:text/plain;charset=utf-8;base64,{data}"))
    assert "a.pdf is not in utf-8 in line 1" in wrong.text
    assert chat(served, path, PARTS[path](f"data:text/plain;charset=windows-1250;base64,{data}")).status_code == 200
    assert "Děkuji" in served.service.prompt()


@pytest.mark.parametrize("path", PARTS)
def test_every_api_validates_base64(served, path):
    assert "a.pdf is not encoded in base64" in chat(served, path, PARTS[path]("name,qty\npen,4\nink,1234")).text
    assert chat(served, path, PARTS[path](encoded(b"It i") + encoded(b"s so."))).status_code == 200
    assert "It is so." in served.service.prompt()


REFUSED = {
    "may be a scan": scan,
    "is damaged": lambda: (FILES / "chromium.pdf").read_bytes()[:3000],
    "is damaged, or": lambda: (FILES / "libreoffice.docx").read_bytes()[:3000],
    "has an old Office format": lambda: b"\xd0\xcf\x11\xe0" + bytes(600),
    "is neither a PDF nor": lambda: b"Hello",
    "is too long": lambda: word_of(" " * (40 << 20)),
}


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("words", REFUSED)
def test_a_file_without_usable_text_is_refused_with_the_reason(served, words):
    error = extract(served, REFUSED[words]()).json()["error"]
    assert (error["code"], words in error["message"]) == ("invalid_file", True), error


@pytest.mark.slow
def test_a_small_file_that_expands_to_gigabytes_is_refused_while_other_requests_go_on(served):
    bomb = pdf_bomb()
    assert len(bomb) < 20_000
    with ThreadPoolExecutor() as threads:
        refusal = threads.submit(extract, served, bomb)
        while not refusal.done():
            assert chat(served, "/v1/messages", {"type": "text", "text": "Hi"}).status_code == 200
    assert "a.pdf takes more than 512 MiB of memory to read" in refusal.result().text
    assert not [child for child in psutil.Process().children() if "reader.py" in " ".join(child.cmdline())]


@pytest.mark.slow
def test_a_file_that_takes_too_long_is_refused(served, monkeypatch):
    monkeypatch.setattr(extraction, "_CPU_S_MAX", 0.0)
    endless = word_of("<w:p><w:r><w:t>a</w:t></w:r></w:p>" * 500_000)
    assert "a.pdf takes more than 0 s to read" in extract(served, endless).text


@pytest.mark.slow
def test_each_finished_page_extends_the_time_limit(served, monkeypatch):
    book = pypdfium2.PdfDocument(pdf_of(text_at(50, 700, "Once more")))
    book.import_pages(pypdfium2.PdfDocument(pdf_of(text_at(50, 700, "And again"))), [0] * 199)
    book.save(file := io.BytesIO())
    has_page = threading.Event()
    enforce_limits = extraction._enforce_limits

    async def from_first_page(pid, output):
        while output.count(b"\n") < 2:
            await trio.sleep(0.001)
        has_page.set()
        await enforce_limits(pid, output)

    monkeypatch.setattr(extraction, "_enforce_limits", from_first_page)
    monkeypatch.setattr(extraction, "_CPU_S_MAX", 0.0)
    monkeypatch.setattr(extraction, "_CPU_S_PER_PAGE", 600.0)
    assert extract(served, file.getvalue()).json()["text"].endswith("[Page 200]\nAnd again")
    assert has_page.is_set()
