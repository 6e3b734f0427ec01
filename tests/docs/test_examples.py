"""Runs the manual's examples that need a download, a file, a second machine or another program.

A comment ``<!-- run by: TEST -->`` gives a block to a test of this file. Tiny models on a local hub stand in for the
published ones, and scripts for an agent and for launchd. The lines that install meshmoe itself are left out.
"""

import json
import os
import plistlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshmoe.cli.join_options import join_parameters
from meshmoe.cli.settings.schema import options_by_key
from meshmoe.core.system import system
from meshmoe.core.system.macos import MacOS
from meshmoe.library.recommended import recommended_model
from tests import forked
from tests.api.chatting import ChattingService
from tests.api.serving import Served
from tests.cli.terminal import Terminal
from tests.docs.machine import PAGES_PORT, WAIT_S_MAX, Machine
from tests.docs.pages import ROOT, blocks, inline_code, is_placeholder, manual
from tests.docs.quick_start import TOKEN
from tests.documents.writing import pdf_of, text_at, word_of
from tests.encoders.embedding_files.embedding_models import make_model
from tests.library.hub.hub_support import open_hub

pytestmark = [pytest.mark.slow, pytest.mark.mesh]

INSTALLS = re.compile(r"(uv|pip|python3|\.) ")
TEMPLATE = "{% for one in messages %}{{ one.content }}\n{% endfor %}"


@pytest.fixture
def lines(request):
    """The commands of this test's blocks, in the order of the pages."""
    own = [block for block in blocks() if block.test == request.node.name]
    assert own
    return [command for block in own for command in block.commands if not INSTALLS.match(command)]


@pytest.fixture
def hub(tiny, tmp_path):
    """A hub with a tiny chat model, whose name a test sets."""
    repository = shutil.copytree(tiny(), tmp_path / "repository")
    (repository / "chat_template.jinja").write_text(TEMPLATE)
    with open_hub(repository) as made:
        yield made


@pytest.fixture
def machines(hub):
    """Return a function that makes a machine, whose API's port is open as after the first ``meshmoe run``."""

    def make(name):
        home = root / name
        own = {"HOME": str(home), "XDG_CONFIG_HOME": str(home / "config"), "HF_HOME": str(home / "hf")}
        machine = Machine(name, home, {**os.environ, **own, "HF_ENDPOINT": hub.url})
        stack.callback(machine.cut_power)
        machine.type(f"meshmoe settings set http 127.0.0.1:{PAGES_PORT}")
        return machine

    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short, because it gets sockets
        yield make


@pytest.fixture
def laptop(machines):
    return machines("laptop")


def shell(machine, line):
    """Run a line in a real shell in the machine's home directory, and return its standard output."""
    script = f'meshmoe() {{ "{sys.executable}" -m meshmoe.cli.main "$@"; }}\n{line}'
    done = subprocess.run(
        ["sh", "-c", script],
        cwd=machine.home,
        env=machine.environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=WAIT_S_MAX,
    )
    assert done.returncode == 0, f"{line}\n{done.stderr}"
    return done.stdout


def converse(machine, line, *replies):
    """Run a command in a terminal. Each reply is a text to wait for, and what is typed then."""
    terminal = Terminal(*shlex.split(line)[1:], **machine.environment)
    for awaited, typed in replies:
        terminal.until(awaited)
        terminal.type(typed)
    assert terminal.end() == 0, terminal.shown
    return terminal.shown.decode(errors="replace")


def test_readme(lines, hub, machines):
    first_run, token_new, leave, join, second_run, status, curl = lines
    laptop = machines("laptop")
    desktop = machines("desktop")
    chat = [(b"Chatting with", b""), (b"> ", b"Hi\r"), (b"tokens/s", b""), (b"> ", b"\x04")]
    hub.name = recommended_model(first_run.split()[-1]).hub_name
    converse(laptop, first_run, (b"Download it (3.4 GB)?", b"y\n"), (b"at every login", b"n\n"), *chat)
    desktop.type("meshmoe join --no-model")
    token = laptop.type(token_new).strip()
    desktop.type(leave)
    desktop.type(join.replace(TOKEN, token))
    # It is downloaded first, or else the memory of this computer would decide whether it is offered.
    hub.name = recommended_model(second_run.split()[-1]).hub_name
    laptop.type(second_run.replace(" run ", " pull "))
    converse(laptop, second_run, *chat)
    assert "desktop" in laptop.type(status)
    assert '"choices"' in laptop.type(curl)


def test_loading(lines, hub, laptop):
    hub.name = lines[0].split()[-1]
    laptop.type("meshmoe join --no-model")
    *_, loaded = map(laptop.type, lines)
    assert hub.name in loaded


def test_attachments(lines, laptop):
    (laptop.home / "contract.docx").write_bytes(word_of("<w:p><w:r><w:t>Clause 3: nobody pays.</w:t></w:r></w:p>"))
    (laptop.home / "report.pdf").write_bytes(pdf_of(text_at(50, 700, "Sales have risen by a tenth.")))
    with Served(ChattingService("Yes."), laptop.home / "m.sock") as served:
        laptop.environment["MESHMOE_SOCKET"] = str(served.path)
        for line, content in zip(lines, ("nobody pays", "Sales have risen"), strict=True):
            assert shell(laptop, line).strip() == "Yes."
            assert content in served.service.prompt()


def test_embeddings(lines, hub, laptop, tmp_path):
    laptop.type("meshmoe join --no-model")
    answers = []
    for pull, curl, pooling in zip(lines[::2], lines[1::2], ("mean", "rerank"), strict=True):
        hub.name = pull.split()[-1]
        hub.directory = make_model(tmp_path / pooling, pooling=pooling)
        laptop.type(pull)
        answers.append(json.loads(shell(laptop, curl.replace(PAGES_PORT, laptop.port))))
    assert (len(answers[0]["data"]), len(answers[1]["results"])) == (2, 2)


def test_planning(lines, hub, laptop):
    (line,) = lines
    hub.name = recommended_model(line.split()[-1]).hub_name
    (machines_file,) = re.findall(r"(?s)```toml\n(.*?)```", (ROOT / "docs" / "planning.md").read_text("utf-8"))
    (laptop.home / "home.toml").write_text(machines_file)
    assert "Requests at desktop" in shell(laptop, line)


def test_checking(lines, hub, laptop):
    (line,) = lines
    hub.name = recommended_model(line.split()[-1]).hub_name
    laptop.type(line.replace(" check ", " pull "))
    done = forked.run([*line.split()[1:], "--only", "facts"], laptop.environment, WAIT_S_MAX)
    assert (done.returncode, "verdict: fail" in done.stdout) == (1, True), done  # its weights are random


def test_agents(lines, laptop):
    agent = laptop.home / "claude"
    question = '{"max_tokens": 9, "messages": [{"role": "user", "content": "Hi"}]}'
    agent.write_text(f"#!/bin/sh\ncurl -sSf $ANTHROPIC_BASE_URL/v1/messages -d '{question}'\n")
    agent.chmod(0o700)
    service = ChattingService("Yes.")
    service.context_tokens = 131_072
    with Served(service, laptop.home / "m.sock", ("127.0.0.1", int(laptop.port))) as served:
        laptop.environment |= {"MESHMOE_SOCKET": str(served.path), "PATH": f"{laptop.home}:{os.environ['PATH']}"}
        started, printed = (shell(laptop, line) for line in lines)
    assert '"Yes."' in started
    assert f"http://127.0.0.1:{laptop.port}" in printed


def test_installing(lines, laptop):
    setup, *removal, erase = lines
    laptop.type("meshmoe join")
    written = [Path(line) for line in shell(laptop, setup).splitlines()]
    assert written and all(path.exists() for path in written)
    for line in removal:
        laptop.type(line)
    converse(laptop, erase, (b"Delete all of this?", b"y\n"))
    assert not [path for path in (*written, *(laptop.home / "state").rglob("*")) if path.is_file()]


def test_launchd(lines, laptop, monkeypatch):
    """This does what launchd would do with the arguments of ``launchctl``."""
    monkeypatch.setenv("HOME", str(laptop.home))
    item = MacOS.login_item(system, [sys.executable, "-m", "meshmoe", "join", "--no-model"], {})
    item.path.parent.mkdir(parents=True)
    item.path.write_bytes(item.content)
    bootstrap, bootout = (shell(laptop, line.replace("launchctl", "echo")).split() for line in lines)
    assert bootstrap[:2] == ["bootstrap", f"gui/{os.getuid()}"]
    agent = plistlib.loads(Path(bootstrap[2]).read_bytes())
    assert bootout == ["bootout", f"{bootstrap[1]}/{agent['Label']}"]
    with subprocess.Popen(agent["ProgramArguments"], env=laptop.environment | agent["EnvironmentVariables"]) as node:
        try:
            laptop.wait_for_status("laptop")
        finally:
            node.terminate()
    assert node.returncode == 0


# -- what the text shows between backticks -----------------------------------------------------------------------------

NAME = "Org/Tiny"
PLACEHOLDERS = {"NAME": NAME, "MODEL": NAME, "NODE": "desktop"}


def type_inline(machine, *commands):
    """Type commands as the manual's text has them, and return the last one's output."""
    for command in commands:
        printed = machine.type(" ".join(PLACEHOLDERS.get(word, word) for word in command.split()))
    return printed


def test_a_model_is_pulled_shared_and_deleted_on_a_node_in_the_background(hub, laptop):
    hub.name = NAME
    type_inline(laptop, "meshmoe start", "meshmoe pull NAME", "meshmoe show NAME", "meshmoe plan MODEL")
    type_inline(laptop, "meshmoe run NAME Hi --max-tokens 2", "meshmoe stop NAME", "meshmoe model use NAME")
    assert "has restarted" in type_inline(laptop, "meshmoe restart")
    assert '"token_ids"' in type_inline(laptop, "meshmoe run --json Hi --max-tokens 2")
    type_inline(laptop, "meshmoe doctor --no-ports", "meshmoe open --print", "meshmoe open --revoke")
    type_inline(laptop, "meshmoe model unshare NAME", "meshmoe rm NAME", "meshmoe settings unset http")
    assert NAME not in type_inline(laptop, "meshmoe leave", "meshmoe list")


def test_a_member_is_forgotten_expelled_and_starts_a_new_mesh(machines):
    laptop = machines("laptop")
    desktop = machines("desktop")
    laptop.type("meshmoe join")
    desktop.type(f"meshmoe join --peer {laptop.type('meshmoe token new').strip()}")
    both = f"--node 127.0.0.1:{desktop.port} --node 127.0.0.1:{laptop.port}"
    desktop.type("meshmoe leave")
    assert shell(laptop, f"meshmoe run {both} Hi --max-tokens 2")
    type_inline(laptop, "meshmoe forget NODE")
    desktop.type("meshmoe join")
    laptop.wait_for_status("2 of 2 nodes up")
    type_inline(laptop, "meshmoe expel NODE")
    desktop.cut_power()
    desktop.type("meshmoe join --new-mesh")
    assert "laptop" not in desktop.wait_for_status("desktop")


def test_a_node_serves_with_all_flags_of_the_text_and_answers_every_get(laptop):
    options = options_by_key(join_parameters())
    needs_more = {"device", "model", "listen", "admin", "no-model"}
    flags = {}
    for code in sorted(set(inline_code(manual()))):
        key, *values = code.removeprefix("--").split()
        is_option = code.startswith("--") and key in options.keys() - needs_more
        if is_option and (values or options[key].is_flag) and not any(map(is_placeholder, values)):
            flags[key] = code
    assert len(flags) > 10
    laptop.type(f"meshmoe join {' '.join(flags.values())}")
    assert laptop.type("meshmoe run Hi --max-tokens 2").strip()
    paths = {code.split()[1] for code in inline_code(manual()) if code.startswith("GET /")} - {"/mesh/events"}
    assert len(paths) > 4
    for path in paths:
        assert shell(laptop, f"curl -sSf http://127.0.0.1:{laptop.port}{path}")
