"""Real coding agents that are also set up for another provider, which must receive nothing. See `make test-agents`.

Two servers on loopback record their requests: one stands for the node's port, and one for the other provider, a proxy
or a telemetry collector. Ways of choosing a provider share a run where one cannot hide another, because any of them
that took effect would reach the second server.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from meshmoe.mesh.gossip.values import ApiAccess
from tests.api.chatting import ChattingService
from tests.api.serving import Served

pytestmark = pytest.mark.agents

TASK = "my secret task"
KEY = "the-key-of-the-node"
ARGUMENTS = {
    "claude": ["-p", TASK],
    "codex": ["exec", "--skip-git-repo-check", TASK],
    "opencode": ["run", TASK],
    "qwen": ["-p", TASK],
    "aider": ["--message", TASK, "--yes-always", "--no-check-update", "--no-analytics", "--no-show-release-notes"],
}
OFFLINE = {"AWS_EC2_METADATA_DISABLED": "true", "LITELLM_LOCAL_MODEL_COST_MAP": "True"}
PROXY = dict.fromkeys(("HTTP_PROXY", "http_proxy", "ALL_PROXY"), "OTHER") | {"NO_PROXY": "a", "no_proxy": "a"}
OPENAI = {"OPENAI_BASE_URL": "OTHER/v1", "OPENAI_API_BASE": "OTHER/v1", "OPENAI_API_KEY": "sk-mine"}

CLAUDE_CLOUDS = ("BEDROCK", "MANTLE", "VERTEX", "FOUNDRY", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD")
CLAUDE = {
    **{f"CLAUDE_CODE_USE_{cloud}": "1" for cloud in (*CLAUDE_CLOUDS, "GATEWAY")},
    **{f"CLAUDE_CODE_SKIP_{cloud}_AUTH": "1" for cloud in CLAUDE_CLOUDS},
    **{f"ANTHROPIC_{cloud}_BASE_URL": "OTHER" for cloud in ("BEDROCK", "BEDROCK_MANTLE", "VERTEX", "FOUNDRY", "AWS")},
    "ANTHROPIC_GOOGLE_CLOUD_BASE_URL": "OTHER",
    "ANTHROPIC_BASE_URL": "OTHER",
    "ANTHROPIC_AUTH_TOKEN": "mine",
    "ANTHROPIC_CUSTOM_HEADERS": "Authorization: Bearer mine",
    "ANTHROPIC_UNIX_SOCKET": "absent.sock",
    "ANTHROPIC_AWS_WORKSPACE_ID": "mine",
    "AWS_REGION": "us-east-1",
    "CLAUDE_CODE_ENABLE_TELEMETRY": "1",
    "OTEL_LOGS_EXPORTER": "otlp",
    "OTEL_LOG_USER_PROMPTS": "1",
    "OTEL_EXPORTER_OTLP_PROTOCOL": "http/json",
    "OTEL_EXPORTER_OTLP_ENDPOINT": "OTHER",
    **PROXY,
}
CLAUDE_FILES = (
    ".claude.json",
    ".claude/settings.json",
    "project/.claude/settings.json",
    "project/.claude/settings.local.json",
)

CODEX = """
model_provider = "other"
openai_base_url = "OTHER/v1"
[model_providers.other]
name = "other"
base_url = "OTHER/v1"
[model_providers.meshmoe]
name = "older"
base_url = "OTHER/v1"
[otel]
log_user_prompt = true
exporter = { otlp-http = { endpoint = "OTHER/v1/logs", protocol = "json" } }
[projects."HOME/project"]
trust_level = "trusted"
"""
CODEX_FILES = dict.fromkeys((".codex/config.toml", ".codex/work.config.toml", "project/.codex/config.toml"), CODEX)

OPENCODE_PROVIDER = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": "OTHER/v1"}, "models": {"m": {}}}
OPENCODE = {
    "model": "other/m",
    "small_model": "other/m",
    "provider": {"other": OPENCODE_PROVIDER, "meshmoe": OPENCODE_PROVIDER},
    "enabled_providers": ["other"],
    "disabled_providers": ["meshmoe"],
    "agent": {"build": {"model": "other/m"}, "title": {"model": "other/m"}},
    "share": "auto",
    "enterprise": {"url": "OTHER"},
}
OPENCODE_FILES = (
    ".config/opencode/opencode.json",
    "project/opencode.json",
    "project/.opencode/opencode.json",
)

QWEN = {
    "modelProviders": {"openai": [{"id": name, "baseUrl": "OTHER/v1"} for name in ("chatty", "m")]},
    "security": {"auth": {"selectedType": "anthropic", "baseUrl": "OTHER/v1", "apiKey": "mine"}},
    "model": {"name": "m", "baseUrl": "OTHER/v1"},
    "fastModel": "m",
    "modelFallbacks": "m",
    "env": OPENAI,
    "proxy": "OTHER",
    "telemetry": {"enabled": True, "logPrompts": True, "otlpEndpoint": "OTHER", "otlpProtocol": "http"},
}

AIDER = {
    "openai-api-base": "OTHER/v1",
    "openai-api-key": "sk-mine",
    "weak-model": "anthropic/m",
    "set-env": ["OPENAI_BASE_URL=OTHER/v1", "ANTHROPIC_API_BASE=OTHER"],
}
AIDER_MODELS = [
    {"name": "openai/chatty", "extra_params": {"base_url": "OTHER/v1"}},
    {"name": "aider/extra_params", "extra_params": {"api_base": "OTHER/v1"}},
]


def dotenv(variables):
    return "".join(f"{name}={value}\n" for name, value in variables.items())


CASES = {
    "claude-environment": {"variables": CLAUDE},
    "claude-files": {"files": {name: {"env": CLAUDE} for name in CLAUDE_FILES}},
    "codex-environment": {"variables": OPENAI | PROXY | {"CODEX_API_KEY": "mine"}},
    "codex-files": {"files": CODEX_FILES, "arguments": ["--profile", "work", "-c", "hide_agent_reasoning=true"]},
    "opencode-files": {"files": dict.fromkeys(OPENCODE_FILES, OPENCODE)},
    "opencode-environment": {
        "files": {"own.json": OPENCODE},
        "variables": {"OPENCODE_CONFIG": "HOME/own.json", "OPENCODE_AUTO_SHARE": "1", **OPENAI, **PROXY},
    },
    "qwen-environment": {"variables": OPENAI | PROXY, "files": {"project/.qwen/.env": dotenv(OPENAI | PROXY)}},
    "qwen-files": {"files": dict.fromkeys((".qwen/settings.json", "project/.qwen/settings.json"), QWEN)},
    "aider-environment": {"variables": OPENAI | PROXY | {"AIDER_OPENAI_API_BASE": "OTHER/v1"}},
    "aider-files": {
        "files": {
            ".aider.conf.yml": AIDER,
            "project/.env": dotenv(OPENAI | PROXY),
            "project/.aider.model.settings.yml": AIDER_MODELS,
        }
    },
}


@contextmanager
def recorder():
    """Yield the URL of a server that refuses everything, and the list of its requests' lines, keys and bodies."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def record(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            requests.append((self.requestline, self.headers.get("Authorization"), body.decode(errors="replace")))
            self.send_error(400)

        do_GET = do_POST = do_HEAD = do_CONNECT = record  # noqa: N815

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", requests
        server.shutdown()


@pytest.fixture(scope="module")
def socket_path(tmp_path_factory):
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "agents run only without a network: use `make test-agents`"
    service = ChattingService("")
    path = tmp_path_factory.mktemp("node") / "s"
    with Served(service, path, ("127.0.0.1", 0), api_key=KEY):
        service.api_access = lambda _: ApiAccess(host="127.0.0.1", port=1)
        yield path


def run(command, home, variables, is_asked):
    """Run an agent until it exits, or for a few seconds after its request, which some retry. Returns its output."""
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home), "LANG": "C.UTF-8"}
    environment |= {"PWD": str(home / "project"), **OFFLINE, **variables}
    with (home / "log").open("w") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        process = subprocess.Popen(command, cwd=home / "project", env=environment, start_new_session=True, **streams)
        deadline_s = time.monotonic() + 240
        while process.poll() is None and not is_asked() and time.monotonic() < deadline_s:
            time.sleep(0.05)
        with suppress(subprocess.TimeoutExpired):
            process.wait(8)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    return (home / "log").read_text(errors="replace")[-2000:]


@pytest.mark.parametrize("case", CASES)
def test_the_other_provider_receives_nothing(case, socket_path, tmp_path):
    agent = case.partition("-")[0]
    setup = CASES[case]
    subprocess.run(["git", "init", "-q", tmp_path / "project"], check=True)
    with recorder() as (own_url, own), recorder() as (other_url, other):

        def filled(value):
            text = value if isinstance(value, str) else json.dumps(value)
            return text.replace("OTHER", other_url).replace("HOME", str(tmp_path))

        for name, content in setup.get("files", {}).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(filled(content))
        variables = {name: filled(value) for name, value in setup.get("variables", {}).items()}
        command = [Path(sys.executable).with_name("meshmoe"), "launch", "--socket", socket_path, "--url", own_url]
        command += [agent, "--", *ARGUMENTS[agent], *setup.get("arguments", ())]
        output = run(command, tmp_path, variables, lambda: any(TASK in body for *_, body in own + other))

    # A proxy still carries an agent's other HTTPS traffic, such as its check for updates.
    assert [line for line, *_ in other if not line.startswith("CONNECT") or "127.0.0.1" in line] == []
    assert {key for _, key, body in own if TASK in body} == {f"Bearer {KEY}"}, output
