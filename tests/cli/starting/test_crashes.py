"""The end of a node that a login has started. The processes here do what ``join`` does, without serving."""

import logging
import os
import plistlib
import subprocess
import sys

import pytest

from meshmoe.cli import setup
from meshmoe.cli.starting.crashes import recording_crashes
from meshmoe.core.errors import CapacityError
from meshmoe.core.process.starting import no_node_error
from meshmoe.core.system import system
from meshmoe.core.system.base import BACKGROUND_VARIABLE

NODE = """
import logging, os, sys
from pathlib import Path
from meshmoe.cli.starting.crashes import recording_crashes
from meshmoe.core.errors import CapacityError

with recording_crashes(Path(sys.argv[1]), Path(sys.argv[2])):
    logging.getLogger("meshmoe").warning("last words")
    exec(sys.argv[3])
"""


def run_at_login(socket_path, state, ending):
    command = [sys.executable, "-c", NODE, str(socket_path), str(state), ending]
    subprocess.run(command, env=os.environ | {BACKGROUND_VARIABLE: "1"}, capture_output=True, check=False)


def test_the_login_item_marks_its_node(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    content = setup._login_item({}).content
    if system.name == "macOS":
        assert plistlib.loads(content)["EnvironmentVariables"] == {BACKGROUND_VARIABLE: "1"}
    else:
        assert f"{BACKGROUND_VARIABLE}=1".encode() in content


@pytest.mark.parametrize(
    ("ending", "report"),
    [("os._exit(9)", "has crashed or was killed"), ("raise CapacityError('no memory')", "has failed (no memory)")],
)
def test_a_crash_is_reported_until_a_restart_and_once_after_it(served, invoke, tmp_path, monkeypatch, ending, report):
    state = tmp_path / "state"
    run_at_login(served.path, state, ending)
    assert report in str(no_node_error(served.path))

    monkeypatch.setenv(BACKGROUND_VARIABLE, "1")
    with recording_crashes(served.path, state):  # as a service manager restarts it
        logging.getLogger("meshmoe").warning("first words")
        warning = invoke("ps").stderr
        assert report in warning
        assert str(state / "crash.log") in warning
        assert invoke("ps").stderr == ""
    assert "last words" in (state / "crash.log").read_text()
    assert "first words" in (state / "node.log").read_text()
    assert "no node answers" in str(no_node_error(served.path))


def test_a_node_in_the_foreground_reports_a_crash_and_records_none(tmp_path, caplog):
    socket_path = tmp_path / "m.sock"
    run_at_login(socket_path, tmp_path, "os._exit(9)")
    with pytest.raises(CapacityError), recording_crashes(socket_path, tmp_path):
        raise CapacityError("the user sees this")
    assert "has crashed or was killed" in caplog.text
    assert sorted(path.name for path in tmp_path.iterdir()) == ["crash.log"]
