"""Which model a node starts with, and what a refused or earlier model leaves behind."""

import os
import shutil

import pytest
import trio
from rich.console import Console

from meshmoe.chat.chat_body import ChatBody, ChatMessage
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.tokenizers import template_problem
from meshmoe.cli.manage.pull import fetched
from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, RequestError, cause
from meshmoe.library.finding import Flags, choose_model
from meshmoe.library.history import ModelHistory, read_history
from meshmoe.library.places import find_model, list_copies, place_for, remember, require_mounted
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.files.local import RECORD_FILE
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import ORIGIN_FILE
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.node.local.catalog import Catalog
from meshmoe.node.node import Node
from meshmoe.node.switch import preparing
from tests.model.gguf.gguf_support import plain_tensors, write_gguf
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.locks import is_unlocked
from tests.node.support import open_test_mesh, settings

BROKEN = "{% for m in messages %}{{ m.content }{% endfor %}"


@in_trio
async def test_a_restart_remembers_the_model(tiny, tmp_path, caplog):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0)
        await mesh.settle()
        await mesh.remove(a)
        a = await mesh.add("a", None, 1.0)
        assert a.model_source.path == tiny().resolve()
    assert "custody" not in caplog.text


async def restarted(mesh, model=None):
    """Start the mesh's only node again, and return it once it has recorded its claims."""
    for node in list(mesh.nodes):
        await mesh.remove(node)
    node = await mesh.add("a", model, 1.0)
    await mesh.settle()
    return node


def start_of(state, model):
    return choose_model(Flags(str(model), model, model.exists()), read_history(state), list_copies(state))


async def refused(tmp_path):
    """Start a lone node without a model, and return why it refuses."""
    with pytest.raises(Exception) as raised:
        await Node(settings(tmp_path, "a", None, 1.0)).run()
    assert isinstance(cause(raised.value), CheckpointError)
    return str(cause(raised.value))


@pytest.mark.slow
@in_trio
async def test_a_missing_model_is_reported_and_served_again_when_it_is_back(tiny, tmp_path):
    chosen = shutil.copytree(tiny(), tmp_path / "chosen")
    away = tmp_path / "away"
    async with open_test_mesh(tmp_path) as mesh:
        await mesh.remove(await restarted(mesh, chosen))
        chosen.rename(away)
        assert f"the files of chosen are missing from {chosen}" in await refused(tmp_path)
        away.rename(chosen)
        assert (await restarted(mesh)).shared.model_name == "chosen"


@pytest.mark.slow
@in_trio
async def test_a_member_that_waits_for_its_mesh_takes_files_that_appear(tiny, tmp_path, caplog):
    model = shutil.copytree(tiny(), tmp_path / "model")
    away = tmp_path / "away"

    async def mount():
        await until(lambda: "this node has no files of the model" in caplog.text)
        away.rename(model)

    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", model, 1.0)
        b = await mesh.add("b", tiny(), 1.0)
        await mesh.settle()
        await mesh.remove(b)
        await mesh.remove(a)
        model.rename(away)
        mesh.nursery.start_soon(mount)
        a = await mesh.add("a", model, 1.0)
        assert a.model_source.path == model
    assert "--model cannot be used, so this node gets the model from its mesh" in caplog.text


def test_a_model_on_a_missing_drive_is_not_downloaded_again(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    drive = tmp_path / "drive"
    drive.mkdir()
    remember("org/name", drive / "name")
    with pytest.raises(CheckpointError, match="which is missing: mount its drive"):
        fetched("org/name", Console())
    (drive / "other files").touch()
    require_mounted("org/name")  # the user has deleted the model


def test_a_download_through_a_link_to_a_missing_drive_is_refused(tmp_path, monkeypatch):
    (tmp_path / "data").symlink_to(tmp_path / "drive")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    with pytest.raises(CheckpointError, match=r"data is a link to .*drive, which is missing: mount its drive"):
        fetched("org/name", Console())


def test_models_keep_their_names_in_a_moved_data_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "old"))
    directory = place_for("org/name")
    directory.mkdir(parents=True)
    (directory / "m.gguf").write_bytes(b"GGUF")
    (directory / ORIGIN_FILE).write_text("org/name")
    (directory / RECORD_FILE).write_text('{"org/name": ["m.gguf"]}')
    remember("org/name", directory)
    (tmp_path / "old").rename(tmp_path / "new")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "new"))
    assert find_model("org/name").is_relative_to(tmp_path / "new/meshmoe/models/name")


@pytest.mark.slow
@in_trio
async def test_a_lone_node_serves_its_named_model_while_the_new_one_is_missing(tiny, tmp_path, caplog):
    first, second = (shutil.copytree(tiny(seed=seed), tmp_path / f"m{seed}") for seed in (1, 2))
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", first, 1.0)
        await a.shared.commands.use(second)
        await mesh.remove(a)
        assert start_of(tmp_path / "a", first).model is None
        away = second.rename(tmp_path / "away")
        assert start_of(tmp_path / "a", first).model == str(first)
        assert "the files of m2 are missing" in await refused(tmp_path)
        for _ in range(2):
            a = await restarted(mesh, first)
            assert (a.shared.model_name, read_history(tmp_path / "a").ledger.model) == ("m1", None)
            assert a.status().model_warning.startswith("the files of m2 were missing")
        away.rename(second)
        a = await restarted(mesh, first)
        assert (a.shared.model_name, a.status().model_warning) == ("m2", "")
    assert "serving m1, which --model names" in caplog.text


@pytest.mark.skipif(os.name == "nt", reason="links need a privilege")
def test_a_split_gguf_model_keeps_the_names_of_its_links(tiny, tmp_path):
    blobs, snapshot = tmp_path / "blobs", tmp_path / "snapshot"
    blobs.mkdir()
    snapshot.mkdir()
    write_gguf(snapshot / "Tiny-Q8_0.gguf", plain_tensors(tiny()), split_max_tensors=20)
    parts = sorted(snapshot.iterdir())
    for number, part in enumerate(parts):
        part.symlink_to(part.rename(blobs / str(number)))
    history = ModelHistory().with_model(ModelRef("ab" * 20, "m", "", 1, None, 1, 1, 1, 1), parts[0])
    assert history.at(parts[0])
    (entry,) = Catalog(None, [parts[0]]).scan().values()
    assert (entry.path, entry.weights.size_bytes) == (parts[0], sum(part.stat().st_size for part in parts))


@pytest.mark.parametrize("name", ["chat_template.jinja", "generation_config.json", "1_Pooling/config.json"])
def test_an_update_of_a_small_file_makes_another_local_model(tiny, tmp_path, name):
    file = shutil.copytree(tiny(), tmp_path / "m") / name
    catalog = Catalog(None, [tmp_path / "m"])
    before = catalog.scan()
    assert catalog.scan() == before
    file.parent.mkdir(exist_ok=True)
    file.write_text("{}")
    assert catalog.scan()["m"] != before["m"]


@pytest.mark.parametrize(
    ("template", "problem"),
    [
        (BROKEN, "not valid Jinja (line 1"),
        ({"default": "{{ messages }}", "tool_use": BROKEN}, "not valid Jinja"),
        ("{{ messages | no_such_filter }}", "not valid Jinja"),
        ("{{ message.content }}", "fails on the simplest chat"),
        ("{{ raise_exception('a system message is required') }}", ""),
        ("{{ messages[0].content[0].text.upper() }}{% for tool in tools %}{% endfor %}", ""),
        (None, ""),
    ],
)
def test_a_damaged_chat_template_is_distinguished_from_a_strict_one(tiny, template, problem):
    tokenizer = load_tokenizer(tiny())
    tokenizer.chat_template = template
    assert problem in template_problem(tokenizer) if problem else not template_problem(tokenizer)
    if problem and isinstance(template, str):
        with pytest.raises(CheckpointError, match="this model cannot chat"):
            render_chat(tokenizer, ChatBody(messages=[ChatMessage("user", "Hi")]))


@pytest.mark.slow
@in_trio
async def test_a_refused_model_is_deleted_or_can_be(tiny, tmp_path, monkeypatch):
    broken, new = (install(tiny(seed=1), tmp_path / "models", f"Org/{name}") for name in ("Broken", "New"))
    (broken / "chat_template.jinja").write_text(BROKEN)
    begin = PartialStore.begin

    def disk_is_full(store, unit):
        if unit.kind == "trunk":
            raise CapacityError("the disk is full")
        return begin(store, unit)

    async def cannot_fetch(*_):
        raise CheckpointError("no")

    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0)
        await mesh.add("b", tiny(), 1.0)
        await mesh.settle()
        with pytest.raises(CheckpointError, match="chat template is not valid Jinja"):
            await a.shared.commands.use(broken)
        assert is_unlocked(broken)

        with monkeypatch.context() as patch, pytest.raises(MeshmoeError, match="on b, the disk is full"):
            patch.setattr(PartialStore, "begin", disk_is_full)
            await a.shared.commands.use(new)
        await until(lambda: not list((tmp_path / "b" / "models").iterdir()) and is_unlocked(new))

        monkeypatch.setattr(preparing.Preparer, "_fetch_experts", cannot_fetch)
        with pytest.raises(MeshmoeError, match="on b, no"):
            await a.shared.commands.use(new)
        (kept,) = (tmp_path / "b" / "models").iterdir()
        await until(lambda: is_unlocked(kept))


@pytest.mark.slow
@in_trio
async def test_requests_wait_for_a_switch_and_old_names_are_explained(tiny, tmp_path, monkeypatch):
    first = install(tiny(seed=1), tmp_path / "models", "Org/First")
    second = shutil.copytree(tiny(seed=2), tmp_path / "second")
    monkeypatch.setattr("meshmoe.mesh.table.machine.WAITING_MAX", 2)
    answers = {}

    async def ask(name):
        answers[name] = await complete(client, name)

    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", first, 1.0, models_dir=tmp_path / "models")
        client = await client_of(a, mesh)
        await mesh.settle()
        of_first = tokens_of(await complete(client, "Org-First"))
        async with trio.open_nursery() as nursery, a.models.use(await a.models.select(None)):  # delays the switch
            nursery.start_soon(a.shared.commands.use, second)
            await until(lambda: a.shared.machine.is_changing)
            nursery.start_soon(ask, "default")
            nursery.start_soon(ask, "Org-First")
            await until(lambda: a.models.table.machine.waiting_count == 2)
            full = await complete(client, "default")
            assert (full.status_code, "2 requests are waiting" in full.text) == (503, True)
            assert (await client.get("/health")).status_code == 503
        assert (answers["default"].json()["model"], tokens_of(answers["Org-First"])) == ("second", of_first)

        await a.shared.commands.use(first)
        await client.request("DELETE", "/mesh/model", json={"name": "second"})
        with pytest.raises(RequestError, match="serves 'Org-First' now, not 'second'"):
            await a.models.select("second")
