"""``python -m tests.api.chats.crashing SCENARIO FAULT DIRECTORY``, with ``faults.c`` preloaded: fail each write.

A child process makes some changes, of which one write fails, and notes which were acknowledged. Then the stores are
opened as at a node's start. Every acknowledged change must be there, and every other one whole or absent.
"""

# ruff: noqa: E402

import ctypes
import io
import logging
import mmap
import os
import shutil
import sys
import traceback
from collections.abc import Callable
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import trio

# No answer is generated here. That module imports torch, which would make each of a thousand forks slow.
sys.modules["meshmoe.api.chats.answer"] = SimpleNamespace(Answer=object, Progress=object)

from meshmoe.api.chats import keeper as keeper_module
from meshmoe.api.chats.keeper import ChatKeeper, ChatKey
from meshmoe.api.chats.moving import move_chats
from meshmoe.api.chats.store import ChatStore
from meshmoe.api.http.owner import OwnerAccess
from meshmoe.chat.defaults import Modelfile
from meshmoe.cli.chat.files import SavedChat, load_chat, save_chat
from meshmoe.cli.manage.backup import commands
from meshmoe.cli.manage.backup.file import opened_backup
from meshmoe.cli.settings import command as settings
from meshmoe.core import durable
from meshmoe.core.chat_tags import prefix_for
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import forget_settings
from meshmoe.library.created import CreatedModel, read_created
from meshmoe.library.creating import delete_created, save_created
from meshmoe.library.places import own_models_dir
from meshmoe.mesh.admission.member_list import TokenNote
from meshmoe.state.deleted_chats import DeletedChats
from meshmoe.state.replacing import finish_replacing
from meshmoe.state.security import Security, api_keys_of
from tests.api.chats.support import files_with, imported, put, texts_of, unpack_earlier_state

FAULTS = {"none": 0, "full": 1, "io_error": 2, "kill": 3, "flip": 4}

_WRITES_MAX = 10_000

NEW = ["new text " * 100, "more"]
DOOMED = ["doomed text " * 100, "doomed too"]


class Change(NamedTuple):
    """``make`` returns False if it has warned. ``is_made`` fails if the change is neither whole nor absent."""

    make: Callable[[Path], object]
    is_made: Callable[[Path], bool]


def opened(state):
    """Return the store after the work that a node does at its start."""
    store = ChatStore(state)
    store.database.tidy()
    while not store.is_tidy:
        store.tidy_step()
    return store


def has_chat(state, chat_id, texts):
    store = opened(state)
    with closing(store.database):
        assert texts_of(store, "one") == ["owner?", "Why?"], "an untouched chat has changed"
        found = texts_of(store, chat_id)
    assert found in ([], texts), "a chat is stored in part"
    return bool(found)


def with_keeper(state, use):
    async def main():
        keeper = ChatKeeper(state, DeletedChats(state))
        return await use(keeper)

    return trio.run(main)


def add_chat(state):
    with_keeper(state, lambda keeper: keeper.with_chat(ChatKey("owner", "new"), imported(*NEW)))


def is_deleted(state):
    if has_chat(state, "doomed", DOOMED):
        return False
    assert not files_with(state, b"doomed t"), "a deleted chat is still on disk"
    return True


def has_no_blocks(state):
    async def start_node():
        deleted = DeletedChats(state)
        deleted.hear(deleted._read())
        await deleted.add([])

    trio.run(start_node)
    return not list(state.rglob("*.block"))


def delete_blocks(state):
    async def main():
        deleted = DeletedChats(state)
        await deleted.add([b"abcd"])
        return not deleted._undone

    return trio.run(main)


def changing_members(change):
    def make(state):
        security = Security("desk", state)
        change(security.member_list)
        security.file.save_now()

    return make


def members(state):
    return Security("desk", state).member_list


def is_valid(state, name):
    return any(record.name == name and not record.is_revoked for record in members(state).keys.records)


def setting(key):
    forget_settings()
    return settings.stored_value(key)


def preset(name):
    return CreatedModel(Modelfile(name=name), "source", "", 1, 1)


def has_moved(state):
    move_chats(state, state.with_name("renamed"))  # the next start
    assert len(list(state.parent.rglob("chats.sqlite"))) == 1, "chats are duplicated"
    return has_chat(state.with_name("renamed"), "doomed", DOOMED)


def run_command(command, state):
    forget_settings()
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        command.callback(state.with_name("backup"), state, state / "none.sock")


def is_backed_up(state):
    with opened_backup(state.with_name("backup")) as backup:
        chats = {chat_id for _, chat_id in backup.chats}
        assert {"one", "doomed"} <= chats
        assert ("new" in chats) == ("threads" in backup.saved.settings), "the backup is neither the old nor the new one"
        assert backup.saved.terminal_chats
    if "new" in chats:
        assert files_with(state.parent, NEW[0].encode()).count(state.with_name("backup")) == 1
    return "new" in chats


def is_restored(state):
    finish_replacing()  # as every command does
    store = opened(state)
    with closing(store.database):
        assert texts_of(store, "new") == NEW, "the machine's own chat has changed"
        texts = texts_of(store, "doomed")
    assert texts in ([], DOOMED)
    parts = [texts, api_keys_of(state), setting("keep-alive"), read_created(own_models_dir()), load_chat("saved")]
    assert all(parts) or not any(parts), f"only a part is restored: {parts}"
    assert parts[2:] in ([None, [], None], ["1h", [preset("old:latest")], SAVED_CHAT])
    assert not texts or is_valid(state, "anna")
    return all(parts)


def prepare_backup(state, scenario):
    """Make a backup. Then change the machine a little, or for a restore replace it with one that has a chat."""
    use_directories_of(state)
    (state / "settings.toml").write_text('keep-alive = "1h"\n')
    save_created(own_models_dir(), preset("old:latest"))
    save_chat("saved", SAVED_CHAT)
    run_command(commands.backup, state)
    if scenario == "restore":
        (state / "settings.toml").unlink()
        run_command(commands.restore, state)  # so that no fork has to import its modules
        shutil.rmtree(state)
        state.mkdir()
    (state / "settings.toml").write_text("threads = 2\n")
    with closing((store := ChatStore(state)).database):
        put(store, "new", *NEW)


def use_directories_of(state):
    os.environ["MESHMOE_SETTINGS"] = str(state / "settings.toml")
    os.environ |= {f"XDG_{kind}_HOME": str(state / kind) for kind in ("STATE", "DATA", "CACHE")}


SAVED_CHAT = SavedChat(None, {}, [{"role": "user", "content": "Hello."}])

TOKEN = TokenNote(bytes(range(8)), 1, 1, 0, "desk", revoked=True)

SCENARIOS = {
    "chats": [
        Change(add_chat, lambda state: has_chat(state, "new", NEW)),
        Change(lambda state: with_keeper(state, lambda keeper: keeper.delete(ChatKey("owner", "doomed"))), is_deleted),
    ],
    "conversion": [Change(add_chat, lambda state: has_chat(state, "new", NEW))],
    "moving": [Change(lambda state: move_chats(state, state.with_name("renamed")), has_moved)],
    "backup": [Change(partial(run_command, commands.backup), is_backed_up)],
    "restore": [Change(partial(run_command, commands.restore), is_restored)],
    "files": [
        Change(changing_members(lambda known: known.keys.revoke("anna")), lambda state: not is_valid(state, "anna")),
        Change(
            changing_members(lambda known: known.keys.create("dora", "desk", 1, is_admin=False)),
            lambda state: is_valid(state, "dora"),
        ),
        Change(changing_members(lambda known: known.note_token(TOKEN)), lambda state: TOKEN in members(state).tokens),
        Change(lambda state: OwnerAccess(state).revoke(), lambda state: not OwnerAccess(state).has_browsers),
        Change(lambda _: settings._replace("threads", "threads = 2"), lambda _: setting("threads") == "2"),
        Change(lambda _: settings._replace("http", None), lambda _: setting("http") is None),
        Change(
            lambda state: save_created(state / "models", preset("new:latest")),
            lambda state: "new:latest" in [one.name for one in read_created(state / "models")],
        ),
        Change(
            lambda state: delete_created(state / "models", "old:latest"),
            lambda state: "old:latest" not in [one.name for one in read_created(state / "models")],
        ),
        Change(delete_blocks, has_no_blocks),
    ],
}


def prepare(state, scenario):
    unpack_earlier_state(state)
    state.with_name("renamed").mkdir()
    if scenario != "conversion":
        store = opened(state)
        with closing(store.database):
            put(store, "doomed", *DOOMED)
    with (state / "page-keys").open("a") as file:
        file.write(f"{'ab' * 32} 20000 owner\n")
    (state / "settings.toml").write_text('http = "127.0.0.1:1"\n')
    save_created(state / "models", preset("old:latest"))
    if scenario in ("backup", "restore"):
        prepare_backup(state, scenario)
    if scenario == "files":
        durable.store(state / "read" / ("0" * 24) / f"{prefix_for(b'abcd').hex()}00.1.block", b"")


def make_changes(changes, state, acknowledged):
    for number, change in enumerate(changes):
        with suppress(MeshmoeError):  # anything else would be a traceback for the user
            acknowledged[number] = change.make(state) is not False


def main(scenario, fault, directory):
    """Returns the number of writes that were failed."""
    logging.disable()
    durable.RESERVE_BYTES = 1024
    keeper_module._READER_WAIT_S = 0.0
    library = ctypes.CDLL(None)
    changes = SCENARIOS[scenario]
    prepare(directory / "before" / "desk", scenario)
    state = directory / "case" / "desk"
    use_directories_of(state)
    for at in range(_WRITES_MAX):
        shutil.rmtree(state.parent, ignore_errors=True)
        shutil.copytree(directory / "before", state.parent)
        with mmap.mmap(-1, len(changes) + 1) as notes:
            if not (child := os.fork()):
                try:
                    library.arm(FAULTS[fault], at)
                    make_changes(changes, state, notes)
                    notes[-1] = library.calls_so_far() <= at
                except BaseException:
                    traceback.print_exc()
                    os._exit(1)
                os._exit(0)
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            *acknowledged, is_past_the_end = notes[:]
        assert status == 0 or (fault, status) == ("kill", -9), f"write {at} ends in an unexpected error"
        for number, change in enumerate(changes):
            assert change.is_made(state) or not acknowledged[number], f"write {at} loses change {number}"
        if is_past_the_end:
            assert all(acknowledged)
            return at
    raise AssertionError("the changes never end")


if __name__ == "__main__":
    sys.stdout.write(str(main(sys.argv[1], sys.argv[2], Path(sys.argv[3]))))
