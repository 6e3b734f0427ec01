"""The question about starting at login and opening the API's port. All files go into a temporary home directory."""

import io
import socket
import sys
from pathlib import Path

import pytest

from meshmoe.cli import setup
from meshmoe.cli.serve import _usable_http
from meshmoe.cli.starting import first_run
from meshmoe.cli.starting.background import settings_of
from meshmoe.cli.starting.records import required_http
from meshmoe.core.files import forget_settings
from meshmoe.core.system import system
from meshmoe.state.paths import state_dir


@pytest.fixture
def ollamas_port(monkeypatch):
    """The first port that is tried, which another program has."""
    with socket.create_server(("127.0.0.1", 0)) as taken, socket.create_server(("127.0.0.1", 0)) as free:
        monkeypatch.setattr(first_run, "_PORTS", [taken.getsockname()[1], free.getsockname()[1]])
        free.close()
        yield taken.getsockname()[1]


@pytest.fixture
def answer(tmp_path, monkeypatch, capsys, ollamas_port):
    """Return a function that types at a first start, and returns what was shown and the next start's settings."""
    for variable in ("HOME", "USERPROFILE", "APPDATA"):
        monkeypatch.setenv(variable, str(tmp_path))
    for kind in ("STATE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind))
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    monkeypatch.setattr(first_run, "can_ask", lambda: True)
    monkeypatch.setattr(system, "wait_readable", lambda *_: True)
    monkeypatch.setattr(setup, "_BOOTED_WITH_SYSTEMD", tmp_path)

    def typed(text):
        monkeypatch.setattr("sys.stdin", io.StringIO(text))
        first_run.offer_autostart(settings_of(tmp_path / "m.sock")[0], {"OLLAMA_MODELS": '/mnt/100% "big"'})
        return capsys.readouterr().err, settings_of(tmp_path / "m.sock")[0]

    yield typed
    forget_settings()


def test_yes_does_both_until_that_is_undone(answer, invoke, ollamas_port):
    shown, settings = answer("what?\n\nyes\n")
    assert settings.http == ("127.0.0.1", first_run._PORTS[1])
    assert f"http://127.0.0.1:{settings.http[1]}/v1" in shown
    assert setup.starts_at_login()
    assert invoke("setup", "--remove").exit_code == invoke("settings", "unset", "http").exit_code == 0
    shown, settings = answer("y\n")
    assert (shown, settings.http, setup.starts_at_login()) == ("", None, False)


def test_enter_starts_at_login_but_opens_no_port(answer):
    shown, settings = answer("\n\n")
    assert ("without a key. [y/N]" in shown, setup.starts_at_login(), settings.http) == (True, True, None)
    assert answer("y\ny\n")[0] == ""


def test_no_is_remembered_but_silence_is_not(answer):
    for typed, is_asked in (("", True), ("No\n", True), ("No\nn\n", True), ("y\n", False)):
        shown, settings = answer(typed)
        assert ("[Y/n]" in shown, settings.http, setup.starts_at_login()) == (is_asked, None, False)


def test_only_what_is_missing_is_offered(answer, invoke):
    invoke("settings", "set", "http", "127.0.0.1:8080")
    shown, settings = answer("y\n")
    assert shown.startswith("Start meshmoe at every login? [Y/n]")
    assert required_http(settings) == ("127.0.0.1", 8080)


def test_a_node_starts_without_the_offered_port_if_that_is_taken(answer, caplog):
    _, settings = answer("y\ny\n")
    assert required_http(settings) is None
    assert _usable_http(settings) == settings.http
    with socket.create_server(settings.http):
        assert _usable_http(settings) is None
    assert "the API's port is closed" in caplog.text


def test_a_login_item_that_cannot_be_written_is_a_warning(answer, monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    item = setup._login_item({})._replace(path=tmp_path / "file/item")
    monkeypatch.setattr(setup, "_login_item", lambda *_: item)
    shown, settings = answer("y\ny\n")
    assert "warning: no node starts at login" in shown
    assert settings.http is not None


@pytest.mark.skipif(sys.platform != "linux", reason="needs systemd")
def test_the_enabled_unit_has_the_users_places_and_a_missing_systemd_is_reported(answer, monkeypatch, tmp_path):
    monkeypatch.setattr(setup, "_BOOTED_WITH_SYSTEMD", tmp_path / "missing")
    assert "systemd does not run here" in answer("y\n")[0]
    unit = Path(tmp_path, "CONFIG/systemd/user/default.target.wants/meshmoe.service").read_text()
    assert '\nEnvironment="OLLAMA_MODELS=/mnt/100%% \\"big\\""\n' in unit
    assert " meshmoe join --no-model $MESHMOE_FLAGS\n" in unit


@pytest.mark.parametrize(("flags", "has_no_model"), [('{"no-model": ["true"]}', True), ("{}", False)])
def test_setup_starts_the_kind_of_node_that_ran_last(answer, invoke, monkeypatch, flags, has_no_model):
    monkeypatch.setenv("HF_ENDPOINT", "http://mirror.invalid")
    state_dir("a").mkdir(parents=True)
    (state_dir("a") / "flags.json").write_text(flags)
    item = Path(invoke("setup").stdout.splitlines()[0]).read_text()
    assert ("--no-model" in item) == has_no_model
    assert "http://mirror.invalid" in item
