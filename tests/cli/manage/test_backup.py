"""A backup of a running node gives each person the same chats on a new machine, with the same keys."""

import stat
from contextlib import asynccontextmanager, closing
from itertools import count

import pytest
import trio

from meshmoe.api.chats import edits
from meshmoe.api.chats.store import ChatStore
from meshmoe.chat.defaults import Modelfile
from meshmoe.core.files import forget_settings, settings_path
from meshmoe.library.created import CreatedModel, read_created
from meshmoe.library.creating import save_created
from meshmoe.state.paths import download_dirs, own_state, state_dir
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
