"""A backup of a running node gives each person the same chats on a new machine, with the same keys."""

import lzma
import os
import re
import shutil
import sqlite3
import stat
import subprocess
import sys
from contextlib import asynccontextmanager, closing
from itertools import count
from pathlib import Path

import pytest
import trio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from meshmoe.api.chats import edits
from meshmoe.api.chats.store import ChatStore
from meshmoe.chat.defaults import Modelfile
from meshmoe.cli.chat.files import SavedChat, chats_dir, save_chat
from meshmoe.cli.manage.backup import commands
from meshmoe.cli.manage.backup.file import opened_backup
from meshmoe.cli.starting.api_key import keep_api_key, kept_api_key
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import forget_settings, path_setting, read_settings, settings_path
from meshmoe.library.created import CreatedModel, read_created, record_path
from meshmoe.library.creating import delete_created, save_created
from meshmoe.state.paths import download_dirs, own_state, state_dir
from meshmoe.state.security import MESH_FILE
from tests.api.chats.support import body_with, delete, files_with, put, texts_of, unpack_earlier_state
from tests.api.support import api_of, bearer
from tests.node.support import open_test_mesh

PRESET = CreatedModel(Modelfile(name="tutor:latest"), "source", "", 1, 1)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Returns a function that gives this process the directories of another machine, whose node is ``desk``."""

    def use(name, settings=""):
        home = tmp_path / name
        home.mkdir(exist_ok=True)
        for variable in ("XDG_STATE_HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "HF_HOME"):
            monkeypatch.setenv(variable, str(home / variable))
        monkeypatch.setenv("MESHMOE_SETTINGS", str(home / "settings.toml"))
        settings_path().write_text(f'name = "desk"\n{settings}')
        forget_settings()
        return state_dir("desk")

    yield use
    forget_settings()


@asynccontextmanager
async def node_in(state, socket_path):
    async with open_test_mesh(state.parent) as mesh:
        node = await mesh.add("desk", None, 1.0, no_model=True, socket_path=socket_path)
        async with api_of(node) as (local, _):
            yield local


async def chats_of(client, key):
    headers = bearer(key)
    listed = (await client.get("/mesh/chats", headers=headers)).raise_for_status().json()["chats"]
    return {one["id"]: (await client.get(f"/mesh/chats/{one['id']}", headers=headers)).json() for one in listed}


@pytest.mark.slow
def test_a_backup_under_load_restores_everything_on_a_new_machine(tmp_path, machine, invoke):
    file = tmp_path / "backup"
    old = machine("old", '# mine\nkeep-alive = "1h"\nlisten = "127.0.0.1:9"\n')
    keys = unpack_earlier_state(old)
    people = [keys["anna"], keys["ben"], None]
    save_created(download_dirs()[0], PRESET)

    async def command(*arguments):
        return await trio.to_thread.run_sync(invoke, *arguments)

    async def write(client, key):
        for number in count():
            body = body_with(f"{key} {number} " * 300)
            (await client.put(f"/mesh/chats/c{number}", json=body, headers=bearer(key))).raise_for_status()
            await trio.sleep(0.02)

    async def on_old_machine():
        async with node_in(old, tmp_path / "m.sock") as local:
            people.append((await command("key", "replace", "carl")).stdout.strip())
            async with trio.open_nursery() as nursery:
                for key in people:
                    nursery.start_soon(write, local, key)
                while len(before := await chats_of(local, people[0])) < 4:
                    pass
                saved = await command("backup", str(file))
                nursery.cancel_scope.cancel()
            assert (saved.exit_code, saved.stderr) == (0, "")
            assert "is running" in (await command("restore", str(file))).stderr
            assert "chats on desk: `meshmoe key replace ben`" in (await command("key", "revoke", "ben")).stdout
            assert "`meshmoe key inherit ben`" in (await command("key", "new", "ben")).stderr
            assert "--yes" in (await command("key", "erase", "ben")).stderr
            assert (await command("key", "inherit", "ben")).exit_code == 0
            assert " on desk" in (await command("key", "list")).stdout
            people[1] = (await command("key", "replace", "ben")).stdout.strip()
            after = [await chats_of(local, key) for key in people]
            people[1] = keys["ben"]
            return before, after

    before, after = trio.run(on_old_machine)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert (old / "node.key").read_bytes() not in file.read_bytes()
    new = machine("new")
    restored = invoke("restore", str(file))
    assert restored.stdout.startswith("restored 3 keys, ")
    assert settings_path().read_text() == 'name = "desk"\n# mine\nkeep-alive = "1h"\n'
    assert read_created(download_dirs()[0]) == [PRESET]
    assert invoke("restore", str(file)).stdout.startswith("restored 0 keys, 0 chats, 0 presets and 0 settings")

    async def on_new_machine():
        async with node_in(new, tmp_path / "m.sock") as local:
            assert (await local.get("/mesh/chats", headers=bearer(keys["anna's revoked"]))).status_code == 401
            return [await chats_of(local, key) for key in people]

    found = trio.run(on_new_machine)
    assert before.items() <= found[0].items()
    assert all("one" in now and now.items() <= then.items() for now, then in zip(found, after, strict=True))


@pytest.mark.slow
def test_the_list_of_keys_names_the_command_that_recovers_a_browsers_chats(tmp_path, machine, invoke):
    state = machine("old")
    unpack_earlier_state(state)

    async def command(*arguments):
        return await trio.to_thread.run_sync(invoke, "key", *arguments)

    async def main():
        async with node_in(state, tmp_path / "m.sock") as local:
            (browser,) = re.findall(r"inherit anonymous --browser ([\w-]+)", (await command("list")).stderr)
            assert "only for the name anonymous" in (await command("inherit", "ben", "--browser", browser)).stderr
            assert (await command("inherit", "anonymous", "--browser", browser)).exit_code == 0
            assert (len(await chats_of(local, None)), (await command("list")).stderr) == (2, "")

    trio.run(main)


def test_a_backup_has_no_deleted_chat_and_restoring_overwrites_nothing(tmp_path, machine, invoke):
    state = machine("old")
    store = ChatStore(state)
    with closing(store.database):
        for chat_id in ("changed", "lost", "deleted"):
            put(store, chat_id, f"the {chat_id} one")
        store.write("owner", lambda account: account.delete("deleted"))  # its rows are still there
        assert "2 chats" in invoke("backup", str(tmp_path / "backup")).stdout
        put(store, "changed", "the changed one", "more")
        delete(store, "lost")
    assert tmp_path / "backup" not in files_with(tmp_path, b"the deleted one")
    assert "kept this machine's version of 1 chat" in invoke("restore", str(tmp_path / "backup")).stdout
    with closing(store.database):
        assert [len(texts_of(store, chat_id)) for chat_id in ("changed", "lost", "deleted")] == [2, 1, 0]
    assert "chats (2) of node desk are only on this machine" in invoke("disk", "--erase", "--yes").stderr
    assert not state.exists()


@pytest.mark.parametrize("text", [b"a message", b"an attachment", b"a draft"])
def test_a_damaged_chat_never_replaces_its_whole_copy(tmp_path, machine, invoke, text):
    state = machine("old")
    store = ChatStore(state)
    draft = edits.Change(draft=edits.DraftChange("a draft"))
    with closing(store.database):
        put(store, "whole", "untouched")
        put(store, "damaged", "first", "a message")
        store.write("owner", lambda account: edits.attach(account.chat("damaged"), edits.NewFile("an attachment", [])))
        store.write("owner", lambda account: edits.change(account.chat("damaged"), draft))
    file = tmp_path / "backup"
    assert invoke("backup", str(file)).exit_code == 0
    whole = file.read_bytes()
    chats = state / "chats.sqlite"
    chats.write_bytes(chats.read_bytes().replace(text + b'"', text + b"\xff"))

    refused = invoke("backup", str(file))
    assert (refused.exit_code, file.read_bytes()) == (1, whole)
    assert "has 1 damaged chat" in refused.stderr
    rest = invoke("backup", str(tmp_path / "rest"))
    assert "0 keys, 1 chat," in rest.stdout
    assert "left out 1 chat" in rest.stderr

    chats.write_bytes(bytes(100) + chats.read_bytes()[100:])
    assert "too damaged to list its chats" in invoke("backup", str(file)).stderr
    chats.rename(tmp_path / "away")
    assert "2 chats" in invoke("restore", str(file)).stdout
    with closing(store.database):
        assert texts_of(store, "damaged") == ["first", "a message"]


def test_a_new_machine_does_not_replace_a_backup_with_an_empty_one(tmp_path, machine, invoke):
    file = tmp_path / "backup"
    unpack_earlier_state(machine("old"))
    invoke("backup", str(file))
    whole = file.read_bytes()
    machine("new").mkdir(parents=True)
    assert "meshmoe restore" in invoke("backup", str(file)).stderr
    assert file.read_bytes() == whole


def test_bad_files_get_one_line_and_stay_as_they_are(tmp_path, machine, invoke):
    state = machine("old")
    unpack_earlier_state(state)
    file = tmp_path / "backup"
    invoke("backup", str(file))
    whole = file.read_bytes()
    (tmp_path / "short").write_bytes(whole[: len(whole) // 2])
    (tmp_path / "notes").write_text("mine")
    cases = {
        ("backup", "notes"): "is not a backup",
        ("backup", "old/XDG_STATE_HOME/meshmoe/desk/chats.sqlite"): "is not a backup",
        ("backup", "old"): "is not a backup",
        ("backup", "missing/backup"): "no backup was written",
        ("restore", "notes"): "is not a backup",
        ("restore", "missing"): "cannot be read",
        ("restore", "short"): "damaged or incomplete",
    }
    for (command, name), expected in cases.items():
        result = invoke(command, str(tmp_path / name))
        assert (result.exit_code in (1, 2), result.stderr.count("\n"), expected in result.stderr) == (True, 1, True)
    assert (tmp_path / "notes").read_text() == "mine"
    with own_state(state, tmp_path / "other.sock"):
        assert "is running" in invoke("restore", str(file)).stderr


def with_store(state, use, *arguments):
    store = ChatStore(state)
    with closing(store.database):
        return use(store, *arguments)


@pytest.fixture
def furnished(tmp_path, machine, invoke):
    """The state directory of a machine that has some of everything, and has been backed up to ``backup``."""
    (tmp_path / "key.txt").write_text("a-long-secret-of-the-office\n")
    state = machine("old", f"api-key-file = '{tmp_path / 'key.txt'}'\nkeep-alive = '1h'\n")
    unpack_earlier_state(state)
    with_store(state, put, "rent", "The rent is high.", "We have agreed on 1500 euros.")
    shutil.copyfile(state / "chats.sqlite", tmp_path / "older.sqlite")
    with_store(state, put, "rent", "The rent is high.", "We have agreed on 1500 euros.", "Really?")
    save_created(download_dirs()[0], PRESET)
    save_chat("saved", SavedChat(None, {}, []))
    assert invoke("backup", str(tmp_path / "backup")).exit_code == 0
    return state


def start_over(state):
    (state / "chats.sqlite").unlink()
    for chat_id in map(str, range(9)):
        with_store(state, put, chat_id, "written after the loss")
        with_store(state, delete, chat_id)
    with_store(state, put, "later", "written after the loss")


def lose_a_row(state):
    with closing(sqlite3.connect(state / "chats.sqlite")) as database, database:
        database.execute("DELETE FROM chats WHERE chat = 'rent'")


def flip_a_bit(state):
    (state / "chats.sqlite").write_bytes((state / "chats.sqlite").read_bytes().replace(b"1500", b"1400"))


LOSSES = {
    "an empty file": (lambda state: (state / "chats.sqlite").write_bytes(b""), "lost 7 chats"),
    "a new file": (start_over, "lost 7 chats"),
    "a row": (lose_a_row, "lost 1 chat"),
    "an older file": (lambda state: shutil.copy(state.parents[3] / "older.sqlite", state / "chats.sqlite"), "1 chat"),
    "a bit": (flip_a_bit, "1 damaged chat"),
    "keys": (lambda state: (state / MESH_FILE).unlink(), "lost 4 keys"),
    "a preset": (lambda _: record_path(download_dirs()[0], PRESET.name).write_bytes(b""), "lost 1 preset"),
    "a terminal chat": (lambda _: (chats_dir() / "saved.json").write_bytes(b""), "lost 1 terminal chat"),
    "settings": (lambda _: settings_path().write_bytes(b""), "lost 3 settings"),
    "a key's file": (lambda state: (state.parents[3] / "key.txt").unlink(), "key.txt"),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_a_backup_stays_until_what_the_machine_has_lost_is_restored(furnished, tmp_path, invoke, loss):
    cause, words = LOSSES[loss]
    arguments = str(tmp_path / "backup"), "--state", str(furnished)
    whole = (tmp_path / "backup").read_bytes()
    cause(furnished)
    refused = invoke("backup", *arguments)
    assert (refused.exit_code, words in refused.stderr) == (1, True), refused.stderr
    assert (tmp_path / "backup").read_bytes() == whole
    if loss == "a bit":
        with_store(furnished, delete, "rent")
    assert invoke("restore", *arguments).exit_code == 0
    assert with_store(furnished, texts_of, "rent")[1:] == ["We have agreed on 1500 euros.", "Really?"]
    with_store(furnished, delete, "rent")
    assert invoke("backup", *arguments).exit_code == 0


def test_a_chat_that_has_gone_on_from_an_older_state_loses_no_message_on_either_side(furnished, tmp_path, invoke):
    arguments = str(tmp_path / "backup"), "--state", str(furnished)
    whole = (tmp_path / "backup").read_bytes()
    shutil.copy(tmp_path / "older.sqlite", furnished / "chats.sqlite")
    with_store(furnished, put, "rent", "The rent is high.", "We have agreed on 1500 euros.", "Since when?")
    assert "export and delete #chat/rent" in invoke("backup", *arguments).stderr
    assert (tmp_path / "backup").read_bytes() == whole
    invoke("restore", *arguments)
    assert with_store(furnished, texts_of, "rent")[-1] == "Since when?"


def test_a_restore_keeps_the_draft_of_an_older_chat(furnished, tmp_path, invoke):
    draft = edits.Change(draft=edits.DraftChange("unsent"))
    with_store(furnished, lambda store: store.write("owner", lambda one: edits.change(one.chat("rent"), draft)))
    shutil.copyfile(furnished / "chats.sqlite", tmp_path / "older.sqlite")
    with_store(furnished, put, "rent", "Another beginning.")
    invoke("backup", str(tmp_path / "backup"))
    shutil.copy(tmp_path / "older.sqlite", furnished / "chats.sqlite")
    assert invoke("restore", str(tmp_path / "backup")).stdout.startswith("restored 0 keys, 0 chats")


def test_an_answer_that_is_being_continued_is_no_loss(furnished, tmp_path, invoke):
    def go_on(account):
        chat = account.chat("rent")
        edits.begin_answer(chat, edits.Question("continue", chat.head.last))

    with_store(furnished, lambda store: store.write("owner", go_on))
    assert invoke("backup", str(tmp_path / "backup")).exit_code == 0


def test_a_new_chat_may_have_the_id_of_a_deleted_one(furnished, tmp_path, invoke):
    with_store(furnished, delete, "rent")
    with_store(furnished, put, "rent", "Something else.")
    assert invoke("backup", str(tmp_path / "backup")).exit_code == 0


@pytest.mark.parametrize("prepare", [Path.touch, lambda path: path.symlink_to("drive")], ids=["empty", "link"])
def test_a_path_that_holds_nothing_gets_a_backup(furnished, tmp_path, invoke, prepare):
    prepare(tmp_path / "next")
    assert invoke("backup", str(tmp_path / "next")).exit_code == 0
    with opened_backup(tmp_path / "next") as written:
        assert ("owner", "rent") in written.chats


def test_chats_that_were_moved_to_another_disk_are_restored_there(furnished, tmp_path, invoke):
    (tmp_path / "disk").mkdir()
    moved = (furnished / "chats.sqlite").rename(tmp_path / "disk/mine.sqlite")
    (furnished / "chats.sqlite").symlink_to(moved)
    with_store(furnished, delete, "rent")
    assert invoke("restore", str(tmp_path / "backup")).stdout.startswith("restored 0 keys, 1 chat,")
    assert ((furnished / "chats.sqlite").is_symlink(), b"1500 euros" in moved.read_bytes()) == (True, True)


def test_a_log_that_has_outlived_its_file_is_not_replayed_into_restored_chats(furnished, tmp_path, invoke):
    with closing(sqlite3.connect(furnished / "chats.sqlite")) as reader:
        reader.executescript("BEGIN; SELECT * FROM chats")
        with_store(furnished, put, "stale", "only in the log")
        log = (furnished / "chats.sqlite-wal").read_bytes()
    (furnished / "chats.sqlite").unlink()
    for suffix in ("-wal", "-journal"):
        (furnished / f"chats.sqlite{suffix}").write_bytes(log)
    assert invoke("restore", str(tmp_path / "backup")).exit_code == 0
    assert [len(with_store(furnished, texts_of, chat_id)) for chat_id in ("rent", "stale")] == [3, 0]


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="no named pipes here")
def test_a_key_in_a_named_pipe_does_not_hold_up_a_backup(tmp_path, machine, invoke):
    machine("old", f"api-key-file = '{tmp_path / 'pipe'}'\n").mkdir(parents=True)
    os.mkfifo(tmp_path / "pipe")
    assert "is not in the backup" in invoke("backup", str(tmp_path / "backup")).stderr


def test_what_people_delete_leaves_the_backup(furnished, tmp_path, invoke):
    with_store(furnished, delete, "rent")
    with_store(furnished, lambda store: store.write("owner", lambda account: account.pass_on("one", "heir")))
    delete_created(download_dirs()[0], PRESET.name)
    (chats_dir() / "saved.json").unlink()
    for key in ("api-key-file", "keep-alive", "name"):
        assert invoke("settings", "unset", key).exit_code == 0
    saved = invoke("backup", str(tmp_path / "backup"), "--state", str(furnished))
    assert "6 chats, 0 presets and 0 settings" in saved.stdout, saved.stderr
    assert b"euros" not in (tmp_path / "backup").read_bytes()


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=40)
@given(place=st.integers(-40, 100) | st.integers(0), bit=st.integers(0, 7))
def test_any_flipped_bit_is_noticed(furnished, tmp_path, place, bit):
    content = bytearray((tmp_path / "backup").read_bytes())
    content[place % len(content)] ^= 1 << bit
    (tmp_path / "flipped").write_bytes(content)
    with pytest.raises(ConfigError, match="damaged"), opened_backup(tmp_path / "flipped"):
        pass


def test_a_damaged_backup_restores_nothing_and_is_set_aside(furnished, tmp_path, machine, invoke):
    file = tmp_path / "backup"
    damaged = file.read_bytes().replace(b"1500", b"1400")
    file.write_bytes(damaged)
    assert "its checksum is wrong" in invoke("restore", str(file), "--state", str(tmp_path / "other")).stderr
    assert not (tmp_path / "other").exists()
    assert "the earlier backup is damaged" in invoke("backup", str(file)).stderr
    assert ((tmp_path / "backup.damaged-1").read_bytes(), b"1500" in file.read_bytes()) == (damaged, True)


def test_a_second_backup_waits_for_the_first(furnished, tmp_path, invoke):
    (tmp_path / ".backup.killed.backup-part").mkdir()
    with commands.workspace_for(tmp_path / "backup"):
        second = subprocess.Popen(
            [sys.executable, "-m", "meshmoe", "backup", tmp_path / "backup"], stderr=subprocess.PIPE
        )
        assert second.stderr.readline().startswith(b"waiting for another backup")
    assert (second.communicate()[1], second.returncode) == (b"", 0)
    assert not list(tmp_path.glob("*-part"))


@pytest.mark.parametrize("has_log", [False, True])
def test_chats_are_saved_from_a_read_only_disk(furnished, tmp_path, has_log):
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("no mount namespaces here")
    frozen = tmp_path / "frozen"
    with closing(sqlite3.connect(furnished / "chats.sqlite")) as reader:
        if has_log:  # A reader keeps the change in the log, as a crash would.
            reader.executescript("BEGIN; SELECT * FROM chats")
        with_store(furnished, put, "last", "the last words")
        shutil.copytree(furnished, frozen, ignore=shutil.ignore_patterns("*-shm"))
    script = 'mount --bind "$1" "$1" && mount -o remount,bind,ro "$1" && "$2" -m meshmoe backup --state "$1" "$3"'
    subprocess.run(
        ["unshare", "-rm", "sh", "-c", script, "sh", frozen, sys.executable, tmp_path / "rescued"], check=True
    )
    with opened_backup(tmp_path / "rescued") as rescued:
        assert {("owner", "rent"), ("owner", "last")} <= rescued.chats.keys()


def test_the_files_that_settings_name_move_with_them(tmp_path, machine, invoke):
    old = machine("old")
    old.mkdir(parents=True)
    certificate, key = tmp_path / "old/cert.pem", tmp_path / "old/key.pem"
    command = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=desk", "-keyout", key]
    subprocess.run([*command, "-out", certificate], check=True, capture_output=True)
    (tmp_path / "old/key.txt").write_text("a-long-secret-of-the-office")
    files = {"tls-cert": certificate, "tls-key": key, "api-key-file": tmp_path / "old/key.txt"}
    machine("old", "http = '127.0.0.1:0'\n" + "".join(f"{name} = '{path}'\n" for name, path in files.items()))
    contents = {name: path.read_bytes() for name, path in files.items()}
    invoke("backup", str(tmp_path / "backup"))
    shutil.rmtree(tmp_path / "old")
    machine("new")
    assert "and 4 settings" in invoke("restore", str(tmp_path / "backup")).stdout
    assert {name: path_setting(name).read_bytes() for name in files} == contents
    assert {stat.S_IMODE(path_setting(name).stat().st_mode) for name in files} == {0o600}
    assert not (tmp_path / "old").exists()


def test_a_key_is_restored_without_the_old_machines_address(tmp_path, machine, invoke):
    machine("old", f"http = '192.0.2.7:11434'\napi-key-file = '{tmp_path / 'old/key.txt'}'\n").mkdir(parents=True)
    (tmp_path / "old/key.txt").write_text("a-long-secret-of-the-office")
    invoke("backup", str(tmp_path / "backup"))
    shutil.rmtree(tmp_path / "old")
    machine("new")
    assert "left out the setting http: " in invoke("restore", str(tmp_path / "backup")).stdout
    assert path_setting("api-key-file").read_text() == "a-long-secret-of-the-office"


def test_the_key_of_a_flags_file_is_saved_itself(tmp_path, machine, invoke):
    machine("old", "http = '127.0.0.1:0'\n").mkdir(parents=True)
    (tmp_path / "old/key.txt").write_text("a-long-secret-of-the-office")
    keep_api_key(tmp_path / "old/key.txt")
    invoke("backup", str(tmp_path / "backup"))
    (tmp_path / "old/key.txt").unlink()
    assert "has lost the API key" in invoke("backup", str(tmp_path / "backup")).stderr
    assert "is not in the backup" in invoke("backup", str(tmp_path / "keyless")).stderr
    machine("new")
    assert "left out the setting http: " in invoke("restore", str(tmp_path / "keyless")).stdout
    assert "and 1 setting" in invoke("restore", str(tmp_path / "backup")).stdout
    assert kept_api_key() == "a-long-secret-of-the-office"


@pytest.mark.parametrize(
    "line",
    [
        "http = '192.0.2.7:11434'",
        "model = '/nowhere/model.gguf'",
        "model = 'acme/not-here'",
        "profile = '/nowhere/desk.toml'",
        "ollama-models = '/nowhere'",
        "kv-cache = '1GiB'",
        "no-such-setting = 1",
        pytest.param("device = 'cuda:7'", marks=pytest.mark.slow),
    ],
)
def test_a_setting_with_which_the_machine_would_not_start_is_left_out_by_name(tmp_path, machine, invoke, line):
    unpack_earlier_state(machine("old", f"{line}\nkeep-alive = '1h'\n"))
    invoke("backup", str(tmp_path / "backup"))
    machine("new", "context = 4096\n")
    assert f"left out the setting {line.split()[0]}: " in invoke("restore", str(tmp_path / "backup")).stdout
    assert [setting.key for setting in read_settings()] == ["name", "context", "keep-alive"]


def test_a_backup_of_an_earlier_release_is_restored_and_replaced(tmp_path, machine, invoke):
    """``earlier_backup.xz`` was written by commit c2c23452 from ``earlier_state.tar.xz``, and must never change."""
    file = tmp_path / "backup"
    file.write_bytes(lzma.decompress(Path(__file__).with_name("earlier_backup.xz").read_bytes()))
    state = machine("new")
    said = invoke("restore", str(file)).stdout
    assert said.startswith("restored 2 keys, 6 chats, 0 presets and 1 setting")
    assert "left out the settings http and api-key-file" in said, "the port must not open without its key"
    assert with_store(state, texts_of, "one") == ["owner?", "Why?"]
    with_store(state, delete, "one")
    assert "5 chats" in invoke("backup", str(file)).stdout
