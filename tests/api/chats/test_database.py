"""The file of chats keeps nothing that is deleted, lets others read it, and loses little to damage."""

import re
import sqlite3
from contextlib import closing, suppress
from random import Random

import pytest

from meshmoe.api.chats import database
from meshmoe.api.chats.database import UnavailableError
from meshmoe.api.chats.records import Turn
from meshmoe.api.chats.store import Account, ChatStore
from meshmoe.api.chats.transcript import markdown_of
from tests.api.chats.support import delete, files_with, put, texts_of, unpack_earlier_state


@pytest.fixture
def store(tmp_path):
    store = ChatStore(tmp_path)
    with closing(store.database):
        yield store


def stored_bytes(directory):
    return b"".join(file.read_bytes() for file in directory.glob("chats.sqlite*"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_no_text_of_a_deleted_chat_stays_however_the_trees_were_rebalanced(store, tmp_path, seed):
    """Without the padding, SQLite keeps copies of some rows, although ``secure_delete`` is on."""
    rng = Random(seed)

    def write(account):
        for _ in range(1500):
            number = rng.randrange(150)
            text = f"<{number:04}>" * int(1 + rng.expovariate(1 / rng.choice([3, 30, 200])))
            chat = account.chat(str(number))
            chat.head.draft.text = text
            chat.save()
            account.put("turns", chat.id, 1 + rng.randrange(5), Turn(text=text))

    store.write("owner", write)
    deleted = set(rng.sample(range(150), 75))
    for number in deleted:
        delete(store, str(number))
    found = {int(number) for number in re.findall(rb"<(\d{4})>", stored_bytes(tmp_path))}
    assert found == set(range(150)) - deleted


def test_deleting_gives_the_space_back_and_an_id_begins_anew(store, tmp_path):
    put(store, "large", *["x" * 20_000] * 70)
    put(store, "small", "kept")
    store.write("owner", lambda account: account.delete("large"))
    assert (store.counts, texts_of(store, "large")) == ({"owner": 1}, [])
    put(store, "large", "again")
    assert (store.counts, texts_of(store, "large")) == ({"owner": 2}, ["again"])
    assert len(stored_bytes(tmp_path)) < 100_000


def test_a_reader_blocks_nobody_and_delays_only_the_removal_of_text(store, tmp_path):
    put(store, "a", "confidential")
    with closing(sqlite3.connect(tmp_path / "chats.sqlite", isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM turns").fetchall()
        put(store, "b", "new")
        with pytest.raises(UnavailableError, match="another program is reading"):
            delete(store, "a")
        assert (texts_of(store, "a"), texts_of(store, "b")) == ([], ["new"])
    while not store.is_tidy:
        store.tidy_step()
    assert not files_with(tmp_path, b"confidential")


def test_another_writer_is_named_and_blocks_no_reader(store, tmp_path, monkeypatch):
    monkeypatch.setattr(database, "_BUSY_S", 0.01)
    put(store, "a", "one")
    with closing(sqlite3.connect(tmp_path / "chats.sqlite", isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        with pytest.raises(UnavailableError, match=r"chats.sqlite .* close the program"):
            put(store, "b", "two")
        assert texts_of(store, "a") == ["one"]


@pytest.mark.parametrize(
    "damage", [rb"(A) telescope", rb'"parent":\d{14}(\d)', rb'"last":\d{14}(\d)', rb'({)"id":\d+,"p']
)
def test_a_damaged_record_costs_its_chat_which_can_still_be_deleted(store, tmp_path, damage):
    put(store, "damaged", "first", "A telescope")
    store.database.close()
    file = tmp_path / "chats.sqlite"
    data = bytearray(file.read_bytes())
    at = re.search(damage, data).start(1)
    data[at] ^= 1 if chr(data[at]).isdigit() else 0x80
    file.write_bytes(data)
    put(store, "other", "whole")
    with pytest.raises(UnavailableError, match=f"this chat is damaged in {re.escape(str(file))}"):
        texts_of(store, "damaged")
    assert (len(store.read("owner", Account.titles)), texts_of(store, "other")) == (2, ["whole"])
    delete(store, "damaged")
    assert store.counts == {"owner": 1}


@pytest.mark.slow
def test_a_damaged_page_gets_a_message_and_costs_few_chats(store, tmp_path):
    ids = [f"c{number}" for number in range(20)]
    for chat_id in ids:
        put(store, chat_id, f"text of {chat_id}")
    store.database.close()
    file = tmp_path / "chats.sqlite"
    whole = file.read_bytes()
    losses = []
    for begin in range(0, len(whole), 1024):
        file.write_bytes(whole[:begin] + b"\xff" * 1024 + whole[begin + 1024 :])
        with suppress(UnavailableError):
            store.read("owner", Account.titles)
        lost = 0
        for chat_id in ids:
            try:
                assert texts_of(store, chat_id) == [f"text of {chat_id}"]
            except UnavailableError as error:
                lost += 1
                message = str(error)
        assert not lost or str(file) in message
        losses.append(lost)
        store.database.close()
    # Only the schema and the roots of the trees are needed by all chats.
    assert sum(lost > 8 for lost in losses) <= 8
    assert len(losses) > 50


def test_an_earlier_file_is_converted_and_then_shrinks(tmp_path, store):
    unpack_earlier_state(tmp_path)
    assert texts_of(store, "one") == ["owner?", "Why?"]
    with closing(sqlite3.connect(tmp_path / "chats.sqlite")) as reader:
        pragmas = [reader.execute(f"PRAGMA {name}").fetchone()[0] for name in ("journal_mode", "auto_vacuum")]
    assert (pragmas, sum(store.counts.values())) == (["wal", 2], 6)
    delete(store, "one")
    assert b"a file of owner" not in stored_bytes(tmp_path)
    assert b"a file of ben" in stored_bytes(tmp_path)


def test_an_earlier_file_that_cannot_be_converted_yet_works_and_is_converted_later(tmp_path, store, monkeypatch):
    unpack_earlier_state(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(database, "_CONVERSION", "BEGIN; SELECT no_room();")
        put(store, "large", *["confidential " * 1000] * 40)
        with pytest.raises(UnavailableError):
            delete(store, "large")
        assert (texts_of(store, "one"), files_with(tmp_path, b"confidential")) == (["owner?", "Why?"], [])
    store.tidy_step()
    assert (store.is_tidy, len(stored_bytes(tmp_path)) < 100_000) == (True, True)


@pytest.mark.parametrize("text", ["~" * 4_000_000 + "`", " " * 4_000_000, "~" * 2_000_000 + "\n~~~" * 50_000], ids=len)
def test_an_export_of_the_longest_message_ends(text):
    """In quadratic time, each would take hours."""
    assert text in markdown_of("T", [Turn(text=text)], {}, read=None)
