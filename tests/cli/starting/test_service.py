"""A node that a service starts is the node that its user has tried, and gives away nothing more."""

import json
import os
import plistlib
import re
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from meshmoe.cli.settings.command import stored_value
from meshmoe.cli.starting import api_key
from meshmoe.cli.starting.variables import login_variables
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import forget_settings
from meshmoe.core.system import system
from meshmoe.state.paths import state_dir

KEY = "a-key-of-sixteen-characters"

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs file modes and sh")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for variable in ("HOME", "USERPROFILE", "APPDATA"):
        monkeypatch.setenv(variable, str(tmp_path))
    for kind in ("STATE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind))
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    monkeypatch.delenv("MESHMOE_NO_SETTINGS", raising=False)
    yield tmp_path
    forget_settings()


@pytest.fixture
def key_of_start(invoke, home, monkeypatch):
    """Return a function that runs `meshmoe join` with a port from the settings, and returns the key that it needs."""
    assert invoke("settings", "set", "http", "127.0.0.1:0").exit_code == 0
    started = []

    def stop(settings):
        started.append(settings)
        raise ConfigError("stopped by the test")

    monkeypatch.setattr(sys.modules["meshmoe.cli.join"], "check_places", stop)

    def start(*flags):
        invoke("join", "--no-model", "--socket", str(home / "m.sock"), *flags)
        return started.pop().api_key if started else "no node"

    return start


def test_the_port_of_the_settings_keeps_the_key_of_the_shell(key_of_start, monkeypatch):
    assert key_of_start() is None
    for key in (KEY, KEY.upper()):
        monkeypatch.setenv("MESHMOE_API_KEY", key)
        assert key_of_start() == key
        monkeypatch.delenv("MESHMOE_API_KEY")
        assert key_of_start() == key
    assert system.is_private(api_key.kept_key_path())
    assert key_of_start("--no-settings", "--http", "127.0.0.1:0") is None
    api_key.kept_key_path().unlink()
    assert key_of_start() is None


def test_it_keeps_the_file_of_a_flag_and_stays_closed_without_that(key_of_start, home):
    (home / "key").write_text(KEY)
    assert key_of_start("--api-key-file", str(home / "key")) == KEY
    assert key_of_start() == KEY
    assert KEY not in api_key.kept_key_path().read_text()
    (home / "key").unlink()
    assert key_of_start() == "no node"


def test_setup_keeps_the_key_and_the_variables_of_the_shell(invoke, monkeypatch, home):
    shell = {"OLLAMA_MODELS": str(home), "HF_HUB_OFFLINE": "1", "https_proxy": "http://ann:secret@proxy.invalid"}
    for name, value in {**shell, "MESHMOE_API_KEY": KEY, "CUDA_VISIBLE_DEVICES": "1", "UNRELATED": "x"}.items():
        monkeypatch.setenv(name, value)
    item = Path(invoke("setup").stdout.splitlines()[0])
    text = item.read_text().lower()
    assert all(word.lower() in text for word in (*shell, *shell.values(), "CUDA_VISIBLE_DEVICES"))
    assert KEY not in text
    assert "unrelated" not in text
    assert api_key.kept_api_key() == KEY
    assert sys.platform == "win32" or stat.S_IMODE(item.stat().st_mode) == 0o600
    assert not re.search(r"(?m)^(nonewprivileges|restrict\w+|lockpersonality|systemcall\w+|protect\w+)=", text)


@pytest.mark.parametrize("has_key", [False, True])
def test_setup_keeps_the_flags_of_the_last_start_but_opens_no_port_without_a_key(invoke, monkeypatch, has_key):
    if has_key:
        monkeypatch.setenv("MESHMOE_API_KEY", KEY)
    assert invoke("settings", "set", "threads", "2").exit_code == 0
    state_dir("a").mkdir(parents=True)
    flags = {"device": ["cpu"], "threads": ["1"], "http": ["127.0.0.1:8080"], "gone": ["1"]}
    (state_dir("a") / "flags.json").write_text(json.dumps(flags))
    assert "meshmoe settings set http 127.0.0.1:8080" in invoke("setup").stderr
    stored = [stored_value(key) and str(stored_value(key)) for key in flags]
    assert stored == ["cpu", "2", "127.0.0.1:8080" if has_key else None, None]


@posix_only
def test_an_empty_list_of_gpus_is_kept(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert login_variables()["CUDA_VISIBLE_DEVICES"] == ""


@posix_only
def test_the_launchd_agent_exports_its_env_file(home):
    from meshmoe.core.system.macos import MacOS

    (home / ".config").mkdir()
    (home / ".config/meshmoe.env").write_text("https_proxy=http://proxy.invalid\n")
    agent = plistlib.loads(MacOS.login_item(system, ["env"], {"HF_HOME": "/models"}).content)
    environment = {"HOME": str(home), "PATH": os.defpath} | agent["EnvironmentVariables"]
    shown = subprocess.run(agent["ProgramArguments"], env=environment, capture_output=True, text=True, check=True)
    assert {"https_proxy=http://proxy.invalid", "HF_HOME=/models"} <= set(shown.stdout.splitlines())
