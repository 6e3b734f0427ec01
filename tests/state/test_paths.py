"""Whose a state directory is."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.state import paths
from meshmoe.state.paths import own_state, state_before_renaming, state_dir

OWN = """
import sys
from pathlib import Path
from meshmoe.state.paths import own_state, state_before_renaming, state_dir
with own_state(Path(sys.argv[1]), Path("/run/a.sock")):
    print("mine", flush=True)
    sys.stdin.read()
"""


def test_a_state_directory_belongs_to_one_living_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = tmp_path / "state" / "a"
    with subprocess.Popen([sys.executable, "-c", OWN, state], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        assert owner.stdout.readline() == b"mine\n"
        monkeypatch.setattr(paths, "ENDING_S", 0.2)
        with pytest.raises(ConfigError) as caught, own_state(state, tmp_path / "b.sock"):
            pass
        assert str(caught.value).startswith(
            f"{state} belongs to a node that is already running (process {owner.pid} on "
        )
        assert "--socket /run/a.sock" in str(caught.value)
        monkeypatch.setattr(paths, "ENDING_S", 60.0)
        owner.kill()
        with own_state(state, tmp_path / "b.sock"):
            assert f"process {os.getpid()} " in (state / "owner").read_text()
    with own_state(state, tmp_path / "b.sock"):
        pass


def test_who_cannot_write_there_goes_on(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with own_state(tmp_path / "file" / "state", tmp_path / "a.sock"):
        pass


def test_a_machine_with_a_new_name_has_its_old_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unless the state is another box's with the same home, or was never a member's, or has a name of its own."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for machine, host, name, member in (
        ("1", "old.lan", "old", True),
        ("1", "old.lan", "own-name", True),
        ("1", "new.lan", "alone", False),
        ("2", "other", "other", True),
    ):
        monkeypatch.setattr(paths, "_machine", lambda machine=machine: machine)
        monkeypatch.setattr(paths.socket, "gethostname", lambda host=host: host)
        with own_state(state_dir(name), tmp_path / "m.sock"):
            pass
        if member:
            (state_dir(name) / paths.MESH_FILE).touch()
    for machine, state in (("1", state_dir("old")), ("2", state_dir("other")), ("3", None), ("", None)):
        monkeypatch.setattr(paths, "_machine", lambda machine=machine: machine)
        assert state_before_renaming("new") == state
        assert state_before_renaming("other") is None, "there is one of that name"
