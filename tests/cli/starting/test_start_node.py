"""What a command does before it starts a node, and how long it waits for that. No node is started here."""

import io

import pytest
from msgspec.structs import replace

from meshmoe.cli.starting import background
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import forget_settings
from meshmoe.node.local.usage import Usage, write_usage
from meshmoe.state.paths import state_dir
from tests.api.scripted import ScriptedService


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a node for a name, and returns the questions and downloads that this has caused."""
    events = []
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    monkeypatch.setattr(background, "confirm_download", lambda name, *_: events.append(f"ask {name}"))
    monkeypatch.setattr(background, "fetched", lambda name, *_, **__: events.append(f"get {name}"))
    monkeypatch.setattr(background, "offer_autostart", lambda *_: None)
    monkeypatch.setattr(background, "_start", lambda *_: None)

    def start_for(name, settings="", *, is_terminal=True):
        (tmp_path / "settings.toml").write_text(f'name = "a"\nlisten = "127.0.0.1:0"\n{settings}')
        forget_settings()
        monkeypatch.setattr(background, "can_ask", lambda: is_terminal)
        monkeypatch.setattr("sys.stdin", io.StringIO())
        events.clear()
        background.start_node(tmp_path / "m.sock", name)
        return events

    yield start_for
    forget_settings()


def test_piped_input_is_never_read_as_an_answer(start):
    assert start("org/new") == ["ask org/new", "get org/new"]
    assert start("org/new", is_terminal=False) == []
    assert start(None, 'model = "org/set"', is_terminal=False) == ["get org/set"]


def test_a_name_that_only_the_node_knows_is_not_downloaded(start, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", "never asked, because nothing is downloaded")
    (tmp_path / "tutor").mkdir()
    state_dir("a").mkdir(parents=True)
    write_usage(state_dir("a"), Usage(paths=(str(tmp_path / "tutor"), str(tmp_path / "deleted"))))
    assert start("tutor") == start("gpt-4", 'served-model-name = ["gpt-4"]') == []
    assert start("deleted")[0] == "ask deleted"


def test_a_deleted_model_in_the_settings_is_reported_as_that(start, tmp_path):
    with pytest.raises(MeshmoeError, match=r"gone is not a directory.*`meshmoe settings unset model`"):
        start(None, f"model = '{tmp_path / 'gone'}'")


@pytest.mark.parametrize("phase", ["joining", "serving"])
def test_only_a_member_gives_up_waiting_for_other_machines(tmp_path, phase):
    status = replace(ScriptedService().status(), phase=phase, uptime_s=1.0)
    status.coverage.missing_bytes = int(phase == "serving")
    later = replace(status, uptime_s=60.0)
    assert not background._can_ask_for(tmp_path, None, True, status)
    assert background._can_ask_for(tmp_path, None, True, later)
    assert not background._can_ask_for(tmp_path, None, False, later)
