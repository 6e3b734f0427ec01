"""Commands whose work depends on the system."""

import ctypes
import json
import os
import pkgutil
import plistlib
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from click.testing import CliRunner

import meshmoe
from meshmoe.cli import failures
from meshmoe.cli.main import cli
from meshmoe.core.system import system
from meshmoe.library import places
from meshmoe.native import library
from tests.system.linux_only import LINUX_ONLY


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    home = tmp_path / "Zoë 100%"
    home.mkdir()
    for variable in ("HOME", "USERPROFILE", "APPDATA", "LOCALAPPDATA"):
        monkeypatch.setenv(variable, str(home))
    for variable in ("XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"):
        monkeypatch.delenv(variable, raising=False)
    return home


@pytest.mark.skipif(system.name == "Linux", reason="the other tests import everything")
def test_every_module_can_be_imported():
    names = [module.name for module in pkgutil.walk_packages(meshmoe.__path__, "meshmoe.")]
    skipped = ("__main__", "core/system/", *LINUX_ONLY)
    wanted = [name for name in names if not name.replace(".", "/").removeprefix("meshmoe/").startswith(skipped)]
    assert len([import_module(name) for name in wanted]) > 200


def test_doctor_describes_the_machine(home):
    result = CliRunner().invoke(cli, ["doctor", "--json", "--no-ports", "--socket", "none.sock"])
    found = {finding["what"]: finding for finding in json.loads(result.stdout)}
    assert "compute threads" in found["cpu"]["text"]
    assert found["state"]["text"].startswith(str(home))
    if system.name != "Linux":
        assert {"Windows": "localport=7336-7339", "macOS": "Local Network"}[system.name] in found["firewall"]["advice"]


def test_a_downloaded_model_is_found_by_a_name_with_a_tag(home):
    name = "owner/model-GGUF:Q4_K_M"
    (home / "elsewhere").mkdir()
    places.remember(name, home / "elsewhere")
    assert places.place_for(name) == (home / "elsewhere").resolve()


@pytest.mark.skipif(system.name == "Linux", reason="tests/docs/test_deploy.py runs the systemd unit")
def test_setup_installs_a_login_item_that_runs_a_node(home):
    result = CliRunner().invoke(cli, ["setup"])
    assert result.exit_code == 0, result.output
    item = Path(result.stdout.splitlines()[0])
    assert item.is_relative_to(home)
    if system.name == "macOS":
        (home / ".config").mkdir()
        (home / ".config/meshmoe.env").write_text('MESHMOE_FLAGS="--threads 1 --help"\n')
        command = plistlib.loads(item.read_bytes())["ProgramArguments"]
    else:
        # `start` would open a window and return at once.
        item.write_bytes(item.read_bytes().replace(b'start "meshmoe" /min ', b""))
        command = ["cmd", "/c", item.name]
    environment = os.environ | {"MESHMOE_FLAGS": "--threads 1 --help"}
    done = subprocess.run(command, cwd=item.parent, env=environment, stdin=subprocess.DEVNULL, capture_output=True)
    assert b"meshmoe join [OPTIONS]" in done.stdout, done.stderr


def test_a_daemon_starts_and_writes_to_its_log(home):
    with (home / "log").open("wb") as log:
        assert system.start_daemon([sys.executable, "-c", "print('up')"], log, os.environ).wait() == 0
    assert (home / "log").read_text().strip() == "up"


def guarded(statement, **options):
    code = f"import sys; from meshmoe.cli import failures; sys.exit(failures.guarded(lambda: {statement}))"
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUTF8"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen([sys.executable, "-c", code], env=environment, **pipes, **options)


def test_redirected_output_is_utf8():
    with guarded(r"[print('\u6a21\xeb', end='', file=file) for file in (sys.stdout, sys.stderr)]") as process:
        assert process.communicate() == ("模ë".encode(),) * 2


def test_a_closed_pipe_ends_a_command_quietly():
    with guarded("[sys.stdin.read(), print('x' * 100_000, flush=True)]") as process:
        process.stdout.close()
        process.stdin.close()
        assert (process.stderr.read(), process.wait()) == (b"", 141)


def test_a_log_that_nobody_reads_does_not_block():
    statement = "[failures.make_nonblocking(), [print('x' * 999, file=sys.stderr) for _ in range(300)]]"
    with guarded(statement) as process:
        assert process.wait(60) == 0


@pytest.mark.skipif(system.name != "Windows", reason="it is about Windows")
@pytest.mark.parametrize("loader", ["ours", "torch", "import"])
def test_a_blocked_library_gets_advice_about_smart_app_control(loader, monkeypatch, capsys):
    def load(*_):
        if loader == "import":
            raise ImportError(f"DLL load failed while importing _C: {ctypes.FormatError(4551)}")
        raise ctypes.WinError(4551)

    monkeypatch.setattr(library, "_path", Path)
    monkeypatch.setattr(ctypes, "CDLL", load)
    assert failures.guarded(library.library.__wrapped__ if loader == "ours" else load) == 1
    line = capsys.readouterr().err
    assert "Smart App Control" in line and "noexec" not in line and "internal error" not in line
