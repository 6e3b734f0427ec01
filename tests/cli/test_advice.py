"""Every command that a message advises works when it is typed."""

import ast
import re
import shlex
from pathlib import Path

import click
import pytest
from msgspec.structs import replace

import meshmoe
from meshmoe.cli.advice import NODE_COMMANDS
from meshmoe.cli.doctor import Finding
from meshmoe.cli.main import cli

PACKAGE = Path(meshmoe.__file__).parent

ONLY_NAMED = {
    ("cli/doctor.py", "meshmoe join --state"),
    ("cli/join_options.py", "meshmoe model fetch"),
    ("cli/main.py", "meshmoe settings set"),
    ("cli/manage/models.py", "meshmoe model use"),
    ("cli/manage/models.py", "meshmoe stop"),
    ("core/files.py", "meshmoe model fetch"),
    ("lab/commands.py", "meshmoe trace"),
    ("node/models/source.py", "meshmoe model fetch"),
}
"""Messages that speak of a command, as in "in use by ...", and do not ask the user to type it."""


def messages_in(path):
    """Yield a file's strings, except docstrings, with ``NAME`` for each value that is filled in."""
    nodes = list(ast.walk(ast.parse(path.read_bytes())))
    skipped = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    skipped |= {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else "NAME" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in skipped:
            yield node.value


def leaf_of(words):
    """Return the command that some words name, and its arguments."""
    command = cli
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        command = command.get_command(click.Context(command), words[0])
        assert command is not None, f"no such command: {words[0]}"
        words = words[1:]
    return command, words


def is_complete(line):
    """Return whether a line has only options that exist, their values, and all required arguments."""
    command, words = leaf_of(shlex.split(line)[1:])
    try:
        values, _, _ = command.make_parser(click.Context(command)).parse_args(words)
    except click.UsageError:
        return False
    return all(isinstance(values.get(one.name), str | tuple) for one in command.params if one.required)


def test_every_advised_command_is_complete():
    files = [path for path in PACKAGE.rglob("*.py") if b"`meshmoe " in path.read_bytes() and "compat" not in path.parts]
    advised = {
        (path.relative_to(PACKAGE).as_posix(), line)
        for path in files
        for message in messages_in(path)
        if "\n\n" not in message  # a command's help
        for line in re.findall(r"`(meshmoe [^`]+)`", message)
    }
    assert len(advised) > 100
    assert {(file, line) for file, line in advised if not is_complete(line)} == ONLY_NAMED


def test_only_commands_that_take_a_socket_are_given_one():
    root = click.Context(cli)
    lines = cli.list_commands(root)
    lines += [f"{group} {name}" for group in ("model", "token") for name in cli.get_command(root, group).commands]
    commands = {line: leaf_of(line.split())[0] for line in lines}
    found = {line for line, one in commands.items() if any("--socket" in option.opts for option in one.params)}
    assert set(NODE_COMMANDS) <= found


def test_advice_reaches_the_node_that_was_asked(served, invoke, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "other.sock"))
    error = invoke("run", "no-such:model", "--socket", str(served.path)).stderr
    (line,) = re.findall(r"`meshmoe (list[^`]*)`", error)
    assert "served by the mesh" in invoke(*shlex.split(line)).stdout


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
