"""``meshmoe run`` switches a mesh only if nothing else can hold the model, and only after a question."""

from pathlib import Path

import pytest

from meshmoe.cli.chat import placing
from meshmoe.cli.chat.models import is_model_name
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


def test_only_the_path_of_weights_is_taken_for_a_model(tmp_path):
    folder = tmp_path / "my models"
    folder.mkdir()
    (folder / "config.json").touch()
    assert not any(map(is_model_name, [str(folder), f"{folder}/a b.gguf", "a\0b/", "why/" * 2000, "~nobody-here/x"]))
    (folder / "a b.gguf").touch()
    assert all(map(is_model_name, [str(folder), f"{folder}/a b.gguf"]))
