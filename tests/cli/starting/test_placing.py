"""``meshmoe run`` switches a mesh only if nothing else can hold the model, and only after a question."""

from pathlib import Path

import pytest

from meshmoe.cli.chat import models, placing
from meshmoe.cli.chat.models import is_model_name
from meshmoe.cli.client import NodeClient
from meshmoe.core.errors import ConfigError


@pytest.mark.parametrize("place", ["shared", "here", "peer", "mesh", "nowhere"])
@pytest.mark.parametrize("answer", [True, False, None])
def test_a_switch_needs_both_a_reason_and_consent(monkeypatch, capsys, place, answer):
    switches = []
    questions = []
    monkeypatch.setattr(placing, "ask_place", lambda *_: placing.Place("org/big", place, "it lacks 3 GiB"))
    monkeypatch.setattr(placing, "can_ask", lambda: answer is not None)
    monkeypatch.setattr("click.confirm", lambda question, **_: questions.append(question) or answer)
    monkeypatch.setattr("meshmoe.cli.model_admin.switch_on_demand", lambda _, name: switches.append(name) or "big")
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


def test_only_the_path_of_weights_is_taken_for_a_model(tmp_path):
    folder = tmp_path / "my models"
    folder.mkdir()
    (folder / "config.json").touch()
    assert not any(map(is_model_name, [str(folder), f"{folder}/a b.gguf", "a\0b/", "why/" * 2000, "~nobody-here/x"]))
    (folder / "a b.gguf").touch()
    assert all(map(is_model_name, [str(folder), f"{folder}/a b.gguf"]))
