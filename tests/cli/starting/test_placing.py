"""``meshmoe run`` switches a mesh only if nothing else can hold the model, and only after a question."""

import shutil
from pathlib import Path

import msgspec
import pytest
import trio

from meshmoe.cli.chat import models, placing
from meshmoe.cli.chat.models import is_model_name
from meshmoe.cli.client import NodeClient
from meshmoe.cli.model import use
from meshmoe.cli.starting import background
from meshmoe.core.errors import ConfigError, NotReadyError
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh


@pytest.mark.parametrize("place", ["shared", "here", "peer", "mesh", "nowhere"])
@pytest.mark.parametrize("answer", [True, False, None])
def test_a_switch_needs_both_a_reason_and_consent(monkeypatch, capsys, place, answer):
    switches = []
    questions = []
    monkeypatch.setattr(placing, "ask_place", lambda *_: placing.Place("org/big", place, "it lacks 3 GiB"))
    monkeypatch.setattr(placing, "can_ask", lambda: answer is not None)
    monkeypatch.setattr("click.confirm", lambda question, **_: questions.append(question) or answer)
    monkeypatch.setattr("meshmoe.cli.chat.placing.switch_on_demand", lambda _, name: switches.append(name) or "big")
    if place == "mesh" and not answer:
        with pytest.raises(ConfigError, match="it lacks 3 GiB: `meshmoe model use big`"):
            placing.place_model(Path("m.sock"), "big")
    else:
        assert placing.place_model(Path("m.sock"), "big") == ("big" if place == "mesh" else "org/big")
    assert switches == (["org/big"] if place == "mesh" and answer else [])
    assert len(questions) == (place == "mesh" and answer is not None)
    assert ("paged from disk" in capsys.readouterr().err) == (place == "nowhere")


def test_every_way_to_name_a_model_at_a_terminal_chooses_its_place(served, invoke, monkeypatch):
    name = served.service.model_name
    asked = []
    monkeypatch.setattr(models, "can_ask", lambda: True)
    monkeypatch.setattr(models, "place_model", lambda _, model, **__: asked.append(model))
    for words in ([name, "Hi"], ["--model", name, "Hi"], ["--model", "default", "Hi"]):
        assert invoke("run", *words, "--max-tokens", "1").exit_code == 0
    assert models.chosen_model(NodeClient(served.path), name) == name  # as for /load
    assert asked == [name] * 3


@pytest.mark.slow
@in_trio
async def test_a_model_that_fits_only_the_mesh_is_shared_by_run_but_not_by_a_request(tmp_path, monkeypatch):
    questions = []
    monkeypatch.setattr(placing, "can_ask", lambda: True)
    monkeypatch.setattr("click.confirm", lambda question, **_: questions.append(question) or True)
    install(make_tiny_checkpoint("qwen3_moe", tmp_path / "source"), tmp_path / "models", "Org/Big")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", None, 0.7, no_model=True, models_dir=tmp_path / "models", local_memory_bytes=1 << 20)
        b = await mesh.add("b", None, 0.7)
        client = await client_of(a, mesh)
        await until(lambda: [bool(peer.memory_offer) for peer in a.status().peers] == [True, True])
        assert (await complete(client, "big")).status_code >= 400
        assert (a.phase, b.phase) == ("idle", "idle")

        name = await trio.to_thread.run_sync(placing.place_model, a.settings.socket_path, "big")
        (question,) = questions
        assert "of memory on this machine; shared, it fits" in question
        assert tokens_of(await complete(client, name)) == tokens_of(await complete(client, "big"))
        await until(lambda: b.shared.model_name == name)
        assert (await client.post("/mesh/place", json={"model": "big"})).json()["place"] == "shared"
        await until(lambda: a.models.shared_expires_s is not None)  # It may sleep.


def test_a_listed_name_may_have_spaces(served, invoke):
    served.service.model_name = "my model (1)"
    assert invoke("run", "my model (1)", "Hi", "--max-tokens", "1").exit_code == 0
    assert "in quotes" in invoke("run", "my model (2)", "Hi").stderr


@pytest.mark.slow
@in_trio
async def test_a_node_that_waits_for_its_mesh_offers_downloads_but_no_switch(tmp_path, monkeypatch):
    async with open_test_mesh(tmp_path) as mesh:
        desk = await mesh.add("desk", make_tiny_checkpoint("qwen3_moe", tmp_path / "source"), 1.0)
        laptop = await mesh.add("laptop", None, 0.4)
        for node in (laptop, desk):
            await mesh.remove(node)
        shutil.rmtree(tmp_path / "laptop" / "models")
        laptop = mesh.start("laptop", None, 0.4, no_model=True)
        await until(lambda: laptop.shared.waits_for_mesh)
        await client_of(laptop, mesh)
        offered = []
        monkeypatch.setattr(models, "can_ask", lambda: True)
        monkeypatch.setattr("meshmoe.cli.starting.model_offers.offer_download", lambda name, *_: offered.append(name))
        socket_path = laptop.settings.socket_path
        await trio.to_thread.run_sync(models.require_model, NodeClient(socket_path), "org/new", socket_path)
        assert offered == ["org/new"]

        monkeypatch.setattr("meshmoe.cli.model.fetched", lambda *_, **__: pytest.fail("it was downloaded"))
        with pytest.raises(NotReadyError, match="away from its mesh"):
            await trio.to_thread.run_sync(use.callback, "org/new", socket_path, False)

        just_started = msgspec.structs.replace(laptop.status(), uptime_s=0.0)
        assert await trio.to_thread.run_sync(background.is_up, socket_path, just_started)


def test_only_the_path_of_weights_is_taken_for_a_model(tmp_path):
    folder = tmp_path / "my models"
    folder.mkdir()
    (folder / "config.json").touch()
    assert not any(map(is_model_name, [str(folder), f"{folder}/a b.gguf", "a\0b/", "why/" * 2000, "~nobody-here/x"]))
    (folder / "a b.gguf").touch()
    assert all(map(is_model_name, [str(folder), f"{folder}/a b.gguf"]))
