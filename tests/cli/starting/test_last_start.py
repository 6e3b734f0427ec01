"""A restart reports the flags that it drops, with a command that keeps them."""

import re
import shlex

import pytest

from meshmoe.cli.join import join
from meshmoe.cli.starting.last_start import dropped_flags
from meshmoe.core.files import forget_settings
from meshmoe.state.paths import state_dir


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that gives the warnings of a start with some flags."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    monkeypatch.chdir(tmp_path)

    def warnings(*flags):
        forget_settings()
        with join.make_context("join", list(flags)) as context:
            node = context.params["name"] or "host"
            state_dir(node).mkdir(parents=True, exist_ok=True)
            return dropped_flags(context, state_dir(node), node)

    yield warnings
    forget_settings()


@pytest.mark.parametrize(
    "flags",
    [
        "--capacity 60%",
        "--threads 3",
        "--http 127.0.0.1:8080",
        "--no-spans",
        "--no-discovery",
        "--allow-sleep",
        "--keep-alive -1",
        "--temperature 0.5",
        "--system 'Be brief. Say $HOME.'",
        "--served-model-name one --served-model-name two",
    ],
)
def test_the_suggested_command_keeps_a_dropped_flag(start, invoke, flags):
    given = shlex.split(flags)
    assert start(*given) == start(*given) == []
    (warning,) = start()
    assert f"the last start had {flags}, " in warning
    assert start() == []
    start(*given)
    assert invoke(*shlex.split(re.search("`meshmoe (.*)`", warning)[1])).exit_code == 0
    assert start() == []


def test_changed_remembered_and_default_values_are_not_dropped(start, tmp_path):
    start("--capacity", "60%", "--model", "edge-12m", "--peer", "mm1-secret", "-v", "--drafts", "auto")
    assert "secret" not in (state_dir("host") / "flags.json").read_text()
    assert start("--capacity", "70%") == []


def test_the_flag_of_a_start_in_the_background_is_not_missed(start):
    assert start("--no-model") == start("--model", "edge-12m") == []


def test_a_path_is_kept_for_any_directory(start, tmp_path):
    start("--api-key-file", "key")
    assert f"settings set api-key-file {tmp_path / 'key'}`" in start()[0]


def test_a_dropped_name_is_reported_although_the_state_directory_differs(start):
    start("--name", "attic", "--capacity", "60%")
    (warning,) = start()
    assert "`meshmoe settings set name attic`" in warning
    assert start() == start("--name", "second", "--socket", "second.sock") == start() == []
    start("--name", "attic")  # as after a clash of the usual name
    assert start() == [warning]


@pytest.mark.parametrize("content", [b"", b"[1]", b"\xff", b'{"gone": ["1"], "capacity": []}'])
def test_a_damaged_or_newer_record_is_ignored(start, content):
    start()
    (state_dir("host") / "flags.json").write_bytes(content)
    assert start("--threads", "2") == []
    assert "give it again" in start("--no-settings")[0]
