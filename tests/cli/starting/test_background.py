"""From an empty home directory to an answer with one command, on a terminal."""

import hashlib
import hmac
import json
import os
import re
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx2
import psutil
import pytest
import trio

from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.recommended import RECOMMENDED
from meshmoe.state.paths import state_dir
from meshmoe.state.settings import default_node_name
from tests.cli.conftest import start
from tests.cli.terminal import Terminal
from tests.library.hub.hub_support import open_hub
from tests.library.hub.registry_support import LLAMA, TEMPLATE, open_registry

pytestmark = [pytest.mark.slow, pytest.mark.mesh]

SMALLEST = RECOMMENDED[0]


@pytest.fixture
def home(monkeypatch):
    """A new user, whose settings keep the node off the network, and who has declined a start at login."""
    with tempfile.TemporaryDirectory() as made:  # short, because it gets a socket
        for variable in ("HF_HOME", "MESHMOE_SOCKET", *(name for name in os.environ if name.startswith("XDG_"))):
            monkeypatch.delenv(variable, raising=False)
        monkeypatch.setenv("HOME", made)
        monkeypatch.setenv("XDG_RUNTIME_DIR", made)
        monkeypatch.setenv("MESHMOE_SOCKET", f"{made}/m.sock")
        monkeypatch.setenv("MESHMOE_SETTINGS", f"{made}/settings.toml")
        Path(made, "settings.toml").write_text('listen = "127.0.0.1:0"\n')
        for name in (default_node_name(), "from-settings"):
            state_dir(name).mkdir(parents=True)
            (state_dir(name) / "first-run").touch()
        try:
            yield Path(made)
        finally:
            left = processes_of(made)
            for process in left:
                process.kill()
            psutil.wait_procs(left, 5)


def processes_of(home):
    """List the processes that this test has started for a user, including those that have left their parents."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get("HOME") == str(home) and not outlasts_the_test(process):
                found.append(process)
    return found


def outlasts_the_test(process):
    """The fork server has the environment of the test that needed it first, and later tests use it too."""
    is_fork_server = process.ppid() == os.getpid() and "tests.forked" in " ".join(process.cmdline())
    return is_fork_server or process.pid == os.getpid()


def nodes_of(home):
    return [process for process in processes_of(home) if "join" in process.cmdline()]


def agree(terminal):
    terminal.until(b"Download it (")
    terminal.until(b"]: ")
    terminal.type(b"y\n")
    return terminal


def agree_and_chat(terminal):
    terminal.type(b"y\n")
    terminal.until(b"Chatting with")
    terminal.until(b"> ")
    terminal.type(b"hello\n")
    terminal.until(b"tokens/s")
    terminal.until(b"> ")
    terminal.type(b"\x04")
    return terminal.end()


def output_of(*arguments):
    with start(*arguments) as process:
        return b"".join(process.communicate()).decode()


def leave(home):
    nodes = nodes_of(home)
    terminal = Terminal("leave")
    assert terminal.end() == 0, terminal.shown
    psutil.wait_procs(nodes, 60)
    assert not nodes_of(home)


def test_two_commands_at_once_download_a_recommended_model_and_chat_with_one_node(home, tmp_path, monkeypatch):
    with open_hub(make_tiny_checkpoint("qwen3_moe", tmp_path / "repository"), SMALLEST.hub_name) as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        assert "meshmoe join --model" in output_of("run", SMALLEST.name, "Hi")
        assert not hub.asked  # a script neither downloads nor starts anything
        chats = [Terminal("run", SMALLEST.name, "--max-tokens", "2") for _ in range(2)]
        for chat in chats:
            chat.until(b"Download it (1.9 GB)? [")
        with ThreadPoolExecutor() as pool:  # a terminal that nobody reads would block its command
            assert list(pool.map(agree_and_chat, chats)) == [0, 0]
    (starter,) = [chat.shown for chat in chats if b"in the background" in chat.shown]
    assert b"stop it: meshmoe leave" in starter
    assert b"meshmoe join --name node2" in starter
    assert len(nodes_of(home)) == 1
    assert output_of("list").splitlines()[1].split()[0] == SMALLEST.name
    leave(home)


def test_a_name_from_the_registry_survives_ctrl_c_a_wrong_digest_and_a_cut_connection(home, monkeypatch):
    with open_registry() as registry:
        monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", registry.url)
        parameters = json.dumps({"temperature": 0.25}).encode()
        registry.publish("cogito", model=LLAMA, template=TEMPLATE, system=b"Be brief.", params=parameters)
        command = "run", "cogito", "Why?", "--max-tokens", "2"

        registry.stalls = True
        interrupted = agree(Terminal(*command))
        assert registry.stalled.wait(120)
        interrupted.type(b"\x03")
        assert interrupted.end() == 130
        assert not processes_of(home)

        registry.stalls = False
        registry.is_damaging = True
        registry.ranges.clear()
        damaged = agree(Terminal(*command))
        assert damaged.end() == 3
        assert b"arrived damaged" in damaged.shown
        assert registry.ranges[0][0] == len(LLAMA) // 2
        assert not processes_of(home)

        registry.is_damaging = False
        registry.cuts = 2
        answered = agree(Terminal(*command))
        assert answered.end() == 0, answered.shown
        assert b"tokens/s" in answered.shown
        assert not registry.cuts

    with httpx2.Client(transport=httpx2.HTTPTransport(uds=str(home / "m.sock")), base_url="http://node") as node:
        assert [model["name"] for model in node.get("/api/tags").json()["models"]] == ["cogito:latest"]
        assert "temperature 0.25" in node.post("/api/show", json={"model": "cogito"}).json()["parameters"]

        def prompt_tokens(*system):
            messages = [*({"role": "system", "content": text} for text in system), {"role": "user", "content": "Why?"}]
            body = {"model": "cogito:latest", "messages": messages, "max_tokens": 1}
            return node.post("/v1/chat/completions", json=body).json()["usage"]["prompt_tokens"]

        assert prompt_tokens() == prompt_tokens("Be brief.") > prompt_tokens("e")
    leave(home)


def test_a_first_run_sets_everything_up_and_a_crash_is_reported_and_loses_nothing(home):
    state = state_dir(default_node_name())
    (state / "first-run").unlink()
    command = "run", "edge-12m", "Hello", "--max-tokens", "2"
    first = Terminal(*command)
    first.until(b"at every login?")
    first.type(b"y\n")
    first.until(b"Open the API")
    first.type(b"y\n")
    assert first.end() == 0, first.shown
    assert (home / ".config/systemd/user/default.target.wants/meshmoe.service").is_file()
    assert httpx2.get(re.search(rb"base URL (http://\S+);", first.shown)[1].decode() + "/models").status_code == 200
    url, _, secret = output_of("open", "--print").strip().partition("/#secret=")
    key = httpx2.post(f"{url}/mesh/session", json={"secret": secret}).json()["key"]

    log = (state / "node.log").read_text()
    (node,) = nodes_of(home)
    node.kill()
    psutil.wait_procs([node], 5)
    assert "has crashed or was killed" in output_of("status")
    second = Terminal(*command, stdin=b"piped text")
    assert second.end() == 0, second.shown
    assert b"has crashed or was killed" in second.shown
    assert (state / "crash.log").read_text().startswith(log)
    challenge = httpx2.get(f"{url}/mesh/session").json()["challenge"]
    signature = hmac.digest(hashlib.sha256(key.encode()).digest(), challenge.encode(), "sha256").hex()
    assert httpx2.get(f"{url}/v1/models", headers={"authorization": f"Bearer {signature}"}).is_success  # a bookmark
    leave(home)
    assert "no node answers" in output_of("status")


def test_launch_starts_a_node_and_gives_the_agent_a_key_for_its_private_port(home, tmp_path, monkeypatch):
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "coder")
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 32768}))
    agent = tmp_path / "aider"
    agent.write_text(
        f"#!{sys.executable}\n"
        "import os, httpx2\n"
        "url = os.environ['OPENAI_API_BASE'] + '/models'\n"
        "key = {'authorization': 'Bearer ' + os.environ['OPENAI_API_KEY']}\n"
        "print('statuses', httpx2.get(url, headers=key).status_code, httpx2.get(url).status_code)\n"
    )
    agent.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    (home / "settings.toml").write_text('listen = "127.0.0.1:0"\nname = "from-settings"\n')
    monkeypatch.chdir(home)
    monkeypatch.setenv("MESHMOE_SETTINGS", "settings.toml")  # the node runs in another directory
    terminal = Terminal("launch", "aider", "--model", str(model))
    assert terminal.end() == 0, terminal.shown
    assert b"statuses 200 401" in terminal.shown
    assert "from-settings" in output_of("status")
    leave(home)


def test_a_second_node_gets_a_pulled_model_with_its_template_and_defaults(home, tmp_path, monkeypatch):
    with open_registry() as registry:
        monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", registry.url)
        parameters = json.dumps({"temperature": 0.25, "stop": ["Q:"]}).encode()
        registry.publish("cogito:3b", model=LLAMA, template=TEMPLATE, system=b"Be brief.", params=parameters)
        assert "complete" in output_of("pull", "cogito:3b")
    monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", "off")
    elsewhere = {"HOME": str(tmp_path), "XDG_DATA_HOME": str(tmp_path / "empty")}
    request = {"model": "cogito:3b", "messages": [{"role": "user", "content": "Why?"}], "max_tokens": 8, "seed": 1}
    answers = []

    async def ask_both():
        async with open_local_mesh(home / "mesh") as mesh:
            mesh.add("first", "--model", "cogito:3b").start()
            mesh.add("second", environment=elsewhere).start("--peer", await mesh.join_token("first"))
            await mesh.wait_serving("first", "second")
            for node in mesh.nodes.values():
                async with node.client() as client:
                    reply = (await client.post("/v1/chat/completions", json=request)).json()
                    shown = (await client.post("/api/show", json={"model": "cogito:3b"})).json()
                    listed = [model["name"] for model in (await client.get("/api/tags")).json()["models"]]
                assert "temperature 0.25" in shown["parameters"]
                answers.append((listed, reply["choices"], reply["usage"]["prompt_tokens"], shown["parameters"]))

    trio.run(ask_both)
    assert answers[0] == answers[1]
    assert answers[0][0] == ["cogito:3b"]
