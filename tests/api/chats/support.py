"""Helpers for tests of stored chats.

``earlier_state.tar.xz`` is the state directory of the node ``desk``, written by commit 0c8a2e95, and must never change.
Its ``keys.json`` has the keys in plain text, by the title of the one chat that each has. The owner has one too.
"""

import json
import tarfile
from functools import partial
from pathlib import Path

from meshmoe.api.chats import edits
from meshmoe.api.chats.records import path_to


def unpack_earlier_state(state):
    """Write that state directory, and return its keys."""
    with tarfile.open(Path(__file__).with_name("earlier_state.tar.xz")) as archive:
        archive.extractall(state, filter="data")
    state.chmod(0o700)
    return json.loads((state / "keys.json").read_text())


def imported(*texts, used_s=1.0):
    """Return the change that gives a chat a turn for each text, and the beginning of the first as its title."""
    turns = [edits.ImportedTurn(text=text, answer="Yes.") for text in texts]
    return partial(edits.import_chat, imported=edits.ImportedChat(texts[0][:20], used_s, {}, turns))


def put(store, chat_id, *texts, account="owner"):
    store.write(account, lambda opened: imported(*texts)(opened.chat(chat_id)))


def texts_of(store, chat_id, account="owner"):
    def read(opened):
        chat = opened.chat(chat_id)
        return [turn.text for turn in path_to(chat.turns, chat.head.last)]

    return store.read(account, read)


def delete(store, chat_id, account="owner"):
    store.write(account, lambda opened: opened.delete(chat_id), deletes=True)
    while not store.is_tidy:
        store.tidy_step()


def files_with(directory, content):
    """List the files below a directory that contain some bytes."""
    return [file for file in directory.rglob("*") if file.is_file() and content in file.read_bytes()]


def body_with(text):
    """Return the body of a ``PUT`` that stores a chat."""
    return {"title": text[:60], "used_s": 1, "settings": {}, "turns": [{"text": text, "answer": "Yes."}]}
