"""Every command that a message advises works when it is typed."""

import ast
import re
import shlex
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import NamedTuple

import click
import pytest
from msgspec.structs import replace

import meshmoe
from meshmoe.cli.advice import NODE_COMMANDS, addressed, commands, note_socket
from meshmoe.cli.doctor import Finding
from meshmoe.cli.main import cli
from tests.api.scripted import ScriptedService
from tests.api.serving import Served
from tests.docs.command_checks import leaf_of

PACKAGE = Path(meshmoe.__file__).parent

ONLY_NAMED = {
    ("cli/doctor.py", "meshmoe join --state"),
    ("cli/join_options.py", "meshmoe pull"),
    ("cli/main.py", "meshmoe settings set"),
    ("cli/manage/models.py", "meshmoe model use"),
    ("cli/manage/models.py", "meshmoe stop"),
    ("cli/settings/command.py", "meshmoe join"),
    ("core/files.py", "meshmoe pull"),
    ("cli/plan/commands.py", "meshmoe trace"),
}
"""Messages that speak of a command, as in "in use by ...", and do not ask the user to type it."""


_MAY_ADVISE = rb'[^`]`meshmoe |cli\.advice|[ "\']meshmoe [a-z{]'

ONLY_WITHOUT_A_NODE = {"cli/chat/models.py", "cli/doctor.py", "client/answer.py", "core/process/starting.py"}
"""The files whose messages may have a plain ``meshmoe join``, because they report that no node runs."""

FOR_OTHER_MACHINES = {"cli/node.py", "cli/progress.py", "node/summary.py"}
"""The files that write the command with which another machine joins."""


class Message(NamedTuple):
    """A string of the source, with ``NAME`` for each value that is filled in, and the functions that it is given to."""

    file: str
    text: str
    calls: tuple[str, ...]


def strings_in(node, calls=()):
    """Yield the strings under a node of a syntax tree, except docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "NAME" for part in node.values), calls
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value, calls
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        if isinstance(node, ast.Call):
            calls = (*calls, getattr(node.func, "id", None) or "." + getattr(node.func, "attr", ""))
        for child in ast.iter_child_nodes(node):
            yield from strings_in(child, calls)


@cache
def messages():
    """List the product's strings that have a command, or are the argument of `command` or `commands`."""
    found = []
    for path in PACKAGE.rglob("*.py"):
        source = path.read_bytes()
        if path == PACKAGE / "cli/advice.py" or not re.search(_MAY_ADVISE, source):
            continue
        for text, calls in strings_in(ast.parse(source)):
            is_help = "\n\n" in text
            if not is_help and ("meshmoe " in text or calls[-1:] in (("command",), ("commands",))):
                found.append(Message(path.relative_to(PACKAGE).as_posix(), text, calls))
    return found


def is_complete(line):
    """Return whether a line has only options that exist, their values, and all required arguments."""
    command, words = leaf_of(shlex.split(line)[1:])
    try:
        values, _, _ = command.make_parser(click.Context(command)).parse_args(words)
    except click.UsageError:
        return False
    return all(isinstance(values.get(one.name), str | tuple) for one in command.params if one.required)


def test_every_advised_command_is_complete():
    advised = {(one.file, line) for one in messages() for line in re.findall(r"`(meshmoe [^`]+)`", one.text)}
    assert len(advised) > 100
    assert {(file, line) for file, line in advised if not is_complete(line)} <= ONLY_NAMED


def test_no_command_that_depends_on_a_node_is_printed_as_it_is_written():
    names = "|".join(NODE_COMMANDS)
    product = [one for one in messages() if not one.file.startswith(("lab/", "cli/lab/"))]
    unquoted = {one.file for one in product if re.search(rf"(?<!`)meshmoe ({names})\b", one.text)}
    assert unquoted - {"api/admin/choices.py"} <= FOR_OTHER_MACHINES  # only a running node answers the API
    printed = [one for one in product if {".echo", ".print"} & set(one.calls) and "addressed" not in one.calls]
    assert not [one for one in printed if re.search(rf"`meshmoe ({names})\b[^`]*`(?! on )", one.text)]


def advice_for_this_machine(has_node):
    """Return each different series of commands that a message advises now."""
    found = set()
    for one in messages():
        if one.file.startswith(("lab/", "cli/lab/")) or {"option", ".option"} & set(one.calls):
            continue
        text = one.text if "meshmoe " in one.text else f"`meshmoe {one.text}`"
        for advised in re.finditer(r"`(meshmoe ([^`]+))`((?: running)? there| on (?!this))?", text):
            if advised[3] or (one.file, advised[1]) in ONLY_NAMED or not advised[2].startswith(NODE_COMMANDS):
                continue
            if not (has_node and one.file in ONLY_WITHOUT_A_NODE and advised[2] == "join"):
                found.add(tuple(re.findall("`meshmoe ([^`]+)`", addressed(advised[0]))))
    return sorted(found)


@pytest.mark.slow
@pytest.mark.parametrize("situation", ["a node runs", "no node runs", "a member's node is stopped"])
def test_every_advised_command_can_be_typed(invoke, tmp_path, monkeypatch, situation):
    """The node is a scripted one, and ``join`` makes all its checks but then ends."""

    async def serve_nothing(*_):
        pass

    def start_node(*_, **__):
        node.enter_context(Served(ScriptedService(), tmp_path / "m.sock"))

    for kind in ("STATE", "CONFIG"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind))
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    (tmp_path / "settings.toml").write_text('listen = "127.0.0.1:0"\n')
    monkeypatch.setattr("meshmoe.cli.serve.live", serve_nothing)
    monkeypatch.setattr("meshmoe.cli.logs.make_nonblocking", lambda: None)
    monkeypatch.setattr("meshmoe.cli.starting.background.start_node", start_node)
    monkeypatch.setattr("meshmoe.cli.advice.is_in_mesh", lambda: "member" in situation)
    monkeypatch.setattr("meshmoe.cli.doctor.machine_findings", lambda *_, **__: [])
    monkeypatch.setattr("meshmoe.cli.doctor.check_start", lambda *_, **__: None)
    note_socket(None)
    has_node = situation == "a node runs"
    with ExitStack() as node:
        if has_node:
            start_node()
        advice = advice_for_this_machine(has_node)
    assert len(advice) > 20
    for lines in advice:
        with ExitStack() as node:
            if has_node:
                start_node()
            for line in lines:
                line = re.sub(r"\b(NAME|MODEL)\b", "edge-12m", line.replace("launch NAME", "launch cline"))
                line = line.replace(":11434", ":0")
                if line == "leave" and not has_node:  # it is advised only beside a running node
                    continue
                result = invoke(*shlex.split(line))
                if line == "leave":
                    node.close()
                assert not re.search("no node answers|running node|already running|--help`", result.stderr), lines
                assert result.exit_code == 0 or not line.startswith(("join", "start")), (lines, result.stderr)


@pytest.mark.parametrize(
    ("wanted", "with_node", "without", "as_member"),
    [
        ("join --model 'a b'", ["model use 'a b'"], ["join --model 'a b'"], ["start", "model use 'a b'"]),
        ("join --new-mesh", ["leave", "join --new-mesh"], ["join --new-mesh"], ["join --new-mesh"]),
        ("status", ["status"], ["start", "status"], ["start", "status"]),
        ("pull a", ["pull a"], ["pull a"], ["pull a"]),
    ],
)
def test_advice_fits_the_situation(invoke, monkeypatch, wanted, with_node, without, as_member):
    note_socket(None)
    for has_node, is_member, steps in ((True, True, with_node), (False, False, without), (False, True, as_member)):
        monkeypatch.setattr("meshmoe.cli.advice.node_runs", lambda _, has_node=has_node: has_node)
        monkeypatch.setattr("meshmoe.cli.advice.is_in_mesh", lambda is_member=is_member: is_member)
        assert commands(wanted) == [f"meshmoe {step}" for step in steps]
    assert addressed(f"run `meshmoe {wanted}` there") == f"run `meshmoe {wanted}` there"


def test_only_commands_that_take_a_socket_are_given_one():
    root = click.Context(cli)
    lines = cli.list_commands(root)
    lines += [
        f"{group} {name}" for group in ("model", "token", "key") for name in cli.get_command(root, group).commands
    ]
    commands = {line: leaf_of(line.split())[0] for line in lines}
    found = {line for line, one in commands.items() if any("--socket" in option.opts for option in one.params)}
    assert set(NODE_COMMANDS) <= found


def test_advice_reaches_the_node_that_was_asked(served, invoke, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "other.sock"))
    error = invoke("run", "no-such:model", "--socket", str(served.path)).stderr
    (line,) = re.findall(r"`meshmoe (list[^`]*)`", error)
    assert "served by the mesh" in invoke(*shlex.split(line)).stdout


@pytest.mark.parametrize("command", ["status", "list", "ps", "start", "open --print"])
def test_a_node_from_before_an_upgrade_is_reported(served, invoke, monkeypatch, command):
    assert "warning" not in invoke(*command.split()).stderr
    status = replace(served.service.status(), software="0.0.1")
    monkeypatch.setattr(served.service, "status", lambda: status)
    monkeypatch.setattr("meshmoe.api.admin.mesh.StatusFeed.status", lambda _: status)
    result = invoke(*command.split())
    assert result.exit_code == 0
    assert re.search("still runs version 0.0.1.*`meshmoe restart`", result.stderr)


@pytest.mark.parametrize("command", [("status",), ("run", "Hi")])
def test_without_a_node_the_advice_starts_one_at_that_socket(invoke, tmp_path, command):
    assert "`meshmoe join`" in invoke(*command).stderr
    assert f"`meshmoe join --socket {tmp_path}/x`" in invoke(*command, "--socket", f"{tmp_path}/x").stderr


def test_advice_in_the_status_reaches_its_node_unless_it_is_for_another(served, invoke, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "other.sock"))
    monkeypatch.setattr("meshmoe.cli.views.status_view.WIDTH_CHARS", 400)
    warning = "run `meshmoe list`, or `meshmoe leave` on it"
    status = replace(served.service.status(), model_warning=warning)
    monkeypatch.setattr(served.service, "status", lambda: status)
    shown = invoke("status", "--socket", str(served.path)).stdout
    advised, other = re.findall(r"`meshmoe ([^`]*)`", shown)
    assert "served by the mesh" in invoke(*shlex.split(advised)).stdout
    assert other == "leave"


def test_the_doctor_advises_a_node_at_the_socket_that_it_has_examined(invoke, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.cli.doctor.machine_findings", lambda *_, **__: [Finding("cpu", "fail", "too old")])
    assert f"`meshmoe join --socket {tmp_path}/x`" in invoke("doctor", "--socket", f"{tmp_path}/x").stdout
