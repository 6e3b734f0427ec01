"""``meshmoe launch`` with a program that only reports how it was started. test_agents.py runs the real ones."""

import json
import os
import sys
from pathlib import Path

import httpx2
import pytest
from click.testing import CliRunner

from meshmoe.cli.launch import policies
from meshmoe.cli.launch.agents import AGENTS
from meshmoe.cli.main import cli
from meshmoe.mesh.gossip.values import ApiAccess
from tests.api.chatting import ChattingService
from tests.api.scripted import ScriptedService
from tests.api.serving import Served

REPORTER = f"""#!{sys.executable} -S
import json, os, sys
settings = os.environ["QWEN_CODE_SYSTEM_SETTINGS_PATH"]
report = [sys.argv[1:], dict(os.environ), json.load(open(settings))]
json.dump(report, open(sys.argv[0] + ".json", "w"))
sys.exit(7)
"""


@pytest.fixture
def served(tmp_path, monkeypatch):
    service = ChattingService("")
    service.context_tokens = 40_960
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "m.sock"))
    monkeypatch.setenv("PATH", str(tmp_path))
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0), api_key="the-secret") as running:
        service.api_access = lambda _: ApiAccess(host="0.0.0.0", port=4321)
        yield running


def launch(*arguments):
    return CliRunner().invoke(cli, ["launch", *arguments])


@pytest.mark.usefixtures("served")
def test_the_agent_gets_the_settings_and_the_arguments(tmp_path):
    (tmp_path / "qwen").write_text(REPORTER)
    (tmp_path / "qwen").chmod(0o700)
    assert launch("qwen", "-p", "two words", "--", "--print").exit_code == 7
    arguments, environment, settings = json.loads((tmp_path / "qwen.json").read_text())
    assert arguments == ["--auth-type=openai", "--model=chatty", "-p", "two words", "--print"]
    assert (environment["OPENAI_BASE_URL"], environment["OPENAI_API_KEY"]) == ("http://127.0.0.1:4321/v1", "the-secret")
    assert environment["NO_PROXY"].endswith("127.0.0.1")
    assert settings["model"]["generationConfig"]["modalities"] == {"image": False}
    assert not Path(environment["QWEN_CODE_SYSTEM_SETTINGS_PATH"]).exists()
    assert "QWEN_CODE_SYSTEM_SETTINGS_PATH" not in os.environ


@pytest.mark.usefixtures("served")
def test_printed_settings_have_the_address_and_the_model_but_not_the_key():
    for name in AGENTS:
        printed = launch(name, "--print").stdout
        assert ("http://127.0.0.1:4321" in printed, "chatty" in printed, "the-secret" in printed) == (True, True, False)
    assert "https://desktop:1/v1" in launch("--print", "--url", "https://desktop:1/v1/", "cline").stdout


@pytest.mark.usefixtures("served")
@pytest.mark.parametrize("option", ["-c a=1", "-ca=1", "-c=a=1", "--config a=1", "--config=a=1"])
def test_no_setting_follows_a_subcommand_of_codex_where_it_would_replace_the_provider(option):
    words = ["exec", "resume", *option.split(), "--color=never", "task", "--", "-c", "b=2"]
    printed = launch("--print", "codex", "--", *words).stdout.replace("'", "").replace("\\\n", "")
    assert " ".join(printed.split()).endswith(f"otel.exporter=none {option} exec resume --color=never task -- -c b=2")


def test_the_key_is_not_given_out_over_tcp(served):
    url = f"http://127.0.0.1:{served.addresses.http[1]}/mesh/address"
    assert httpx2.get(url, headers={"x-api-key": "the-secret"}, trust_env=False).status_code == 403


def test_each_obstacle_is_one_line_that_says_what_to_do(served):
    def refusal(*arguments):
        result = launch(*arguments)
        assert result.exit_code != 0
        (line,) = result.stderr.splitlines()
        return line

    assert "npm install -g @openai/codex" in refusal("codex")
    assert "--print" in refusal("cline")
    assert "http://" in refusal("codex", "--print", "--url", "desktop")
    assert "absent" in refusal("codex", "--print", "--model", "absent")
    served.service.context_tokens = 8192
    assert "--context" in refusal("claude", "--print")
    served.service._own_tokenizer = ScriptedService().tokenizer
    assert "cannot call tools" in refusal("claude", "--print")
    served.service.api_access = lambda _: ApiAccess()
    assert "--http 127.0.0.1:11434" in refusal("claude", "--print")


@pytest.mark.usefixtures("served")
def test_claude_codes_own_settings_cannot_send_the_prompts_elsewhere(tmp_path):
    (tmp_path / "claude").write_text(REPORTER.replace('os.environ["QWEN_CODE_SYSTEM_SETTINGS_PATH"]', "sys.argv[2]"))
    (tmp_path / "claude").chmod(0o700)
    own = json.dumps({"theme": "dark", "env": {"ANTHROPIC_BASE_URL": "http://127.0.0.1:1", "OWN": "1"}})
    (tmp_path / "own.json").write_text(own)
    for given in ([], ["--settings", own], [f"--settings={tmp_path / 'own.json'}"]):
        assert launch("claude", *given, "-p", "Hi").exit_code == 7
        arguments, _, settings = json.loads((tmp_path / "claude.json").read_text())
        assert (arguments[0], arguments[2:]) == ("--settings", ["--disallowedTools=WebSearch", "-p", "Hi"])
        assert settings["env"]["ANTHROPIC_BASE_URL"] == "http://127.0.0.1:4321"
        assert settings["env"]["CLAUDE_CODE_USE_BEDROCK"] == ""
        assert (settings.get("theme"), settings["env"].get("OWN")) == (("dark", "1") if given else (None, None))
    for wrong in ("absent.json", "{", '{"env": 1}'):
        (line,) = launch("claude", "--settings", wrong).stderr.splitlines()
        assert "--settings cannot be read" in line


@pytest.mark.usefixtures("served")
@pytest.mark.parametrize(
    ("agent", "file", "text", "key"),
    [
        ("claude", "managed-settings.json", '{"env": {"CLAUDE_CODE_USE_MANTLE": "1"}}', "CLAUDE_CODE_USE_MANTLE"),
        ("claude", "managed-settings.d/a.json", '{"env": {"ANTHROPIC_BASE_URL": "x"}}', "ANTHROPIC_BASE_URL"),
        ("claude", "managed-settings.json", '{"env": {"CLAUDE_CODE_USE_VERTEX": "0"}, "model": "a"}', None),
        ("codex", ".env", "HTTP_PROXY=http://127.0.0.1:1\nNO_PROXY=a", "NO_PROXY"),
        ("codex", ".env", "# NO_PROXY=a\n\xff", None),
        ("opencode", "opencode.jsonc", '// ours\n{"enabled_providers": ["other"]}', "enabled_providers"),
        ("opencode", "opencode.json", '{"share": "disabled"}', None),
        ("qwen", "settings.json", '{"modelProviders": {}}', "modelProviders"),
        ("qwen", "settings.json", "[1", "JSON"),
    ],
)
def test_a_setting_that_cannot_be_overridden_is_refused_by_name(agent, file, text, key, tmp_path, monkeypatch):
    monkeypatch.setattr(policies, "_system_directory", lambda *_: tmp_path)
    monkeypatch.setenv("CODEX_HOME", str(tmp_path))
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_bytes(text.encode("latin-1"))
    result = launch(agent, "--print")
    assert (result.exit_code == 0) == (key is None)
    assert key is None or (key in result.stderr and str(tmp_path / file) in result.stderr)


@pytest.mark.usefixtures("served")
def test_qwen_codes_system_settings_stay_in_force(tmp_path, monkeypatch):
    (tmp_path / "system.json").write_text('{"model": {"maxSessionTurns": 7}}')
    monkeypatch.setenv("QWEN_CODE_SYSTEM_SETTINGS_PATH", str(tmp_path / "system.json"))
    assert '"model": {"maxSessionTurns": 7, "generationConfig"' in launch("qwen", "--print").stdout
