"""What a new user sees: commands without arguments, and the quick start, on a terminal and in a pipe."""

import os
import re
import shlex
import signal
import tempfile
import time
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path

import click
import pytest

from meshmoe.cli.main import cli
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.cli.snapshotting import COLUMNS, WAIT_S_MAX, Command, assert_snapshot
from tests.docs.machine import PAGES_PORT, Machine
from tests.docs.quick_start import MODEL, TOKEN, steps
from tests.library.hub.hub_support import open_hub


def bare_commands(command=cli, words=(), *, only_groups=False):
    """Yield the words of every group, and of every command that needs an argument."""
    if isinstance(command, click.Group):
        yield words
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from bare_commands(command.get_command(context, name), (*words, name), only_groups=only_groups)
    elif only_groups or command.hidden:
        return
    elif words in (("run",), ("plan",)) or any(one.required for one in command.params):
        yield words


def transcript(words, shown, code):
    return f"$ {shlex.join(('meshmoe', *words))}\n{shown}" + (f"[exit code {code}]\n" if code else "") + "\n"


def test_commands_without_arguments_in_a_pipe(invoke, monkeypatch):
    for words in bare_commands(only_groups=True):  # click caches this option as an earlier test's context had it
        monkeypatch.setattr(cli.get_command(None, *words) if words else cli, "_help_option", None, raising=False)
    results = {words: invoke(*words, terminal_width=COLUMNS - 2) for words in bare_commands()}
    assert all(len(line) <= COLUMNS for result in results.values() for line in result.stdout.splitlines())
    assert all(len(result.stderr.splitlines()) == (result.exit_code != 0) for result in results.values())
    assert_snapshot(
        "bare-pipe", "".join(transcript(words, one.output, one.exit_code) for words, one in results.items())
    )


@pytest.mark.slow
def test_groups_without_arguments_on_a_terminal(tmp_path):
    text = ""
    for words in bare_commands(only_groups=True):
        command = Command(words, os.environ, tmp_path / "log", on_terminal=True)
        code = command.wait()
        text += transcript(words, command.shown(), code)
    assert_snapshot("bare-terminal", text)


_PASSING = re.compile(r" \.\.\.$|handed over|^\S+ \S+ (INFO|WARNING) |^(\d\d:\d\d:\d\d|\s{8}) (INFO|WARNING|\s{8}\S)")
"""Progress and log lines, of which a faster machine prints fewer."""


def steady(shown, root):
    """Remove what depends on the machine and its speed: paths, tokens, figures and passing lines."""
    shown = re.sub(r"mm1-[\w-]+", TOKEN, shown.replace(str(root), "DIR"))
    lines = [line for line in shown.splitlines() if not _PASSING.search(line)]
    masked = (re.sub(r"(?<![\w.-])\d[\da-f.,:]*( [KMG]?i?B\b)?", "N", line) for line in lines)
    return "".join(f"{line}\n" for line, _ in groupby(masked))


def outline(status):
    """Reduce a status to the first words of the lines that it always has. The machine's load decides the rest."""
    assert max(map(len, status.splitlines())) <= COLUMNS
    starts = re.findall(r"^(?:Mesh +\w+|Model|Speed|[* ] \w+)", status, re.MULTILINE)
    return "".join(f"{start} …\n" for start in starts)


def wait_until(read, words):
    deadline_s = time.monotonic() + WAIT_S_MAX
    while words not in (text := read()):
        assert time.monotonic() < deadline_s, text
        time.sleep(0.5)
    return text


@pytest.mark.slow
@pytest.mark.mesh
@pytest.mark.parametrize("where", ["terminal", "pipe"])
def test_the_quick_start(where):
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short, because it gets sockets
        hub = stack.enter_context(open_hub(make_tiny_checkpoint("qwen3_moe", root / "repository"), MODEL))
        environment = {**os.environ, "HF_HOME": str(root / "hf"), "HF_ENDPOINT": hub.url}
        machines = {name: Machine(name, root / name, environment) for name in ("laptop", "desktop")}
        typed = [(name, line) for name, lines, _ in steps() for line in lines if line.startswith("meshmoe")]
        nodes = {}
        token = TOKEN
        text = ""
        for number, (name, line) in enumerate(typed):
            machine = machines[name]
            words = shlex.split(line.replace(TOKEN, token).replace(PAGES_PORT, machine.port))[1:]
            if words[0] == "run":  # random weights never end a reply
                words += ["--max-tokens", "4", "--temperature", "0"]
            if words[0] == "status":
                machine.wait_for_status("2 of 2 nodes up", "no effect")
            command = Command(words, machine.environment, root / f"{number}.log", on_terminal=where == "terminal")
            if words[0] == "join":
                nodes[name] = command
                stack.callback(command.wait)
                stack.callback(command.process.send_signal, signal.SIGKILL)
                shown = re.match(r"(?s).*?check it:.*?\n", wait_until(command.shown, "check it: meshmoe status"))[0]
            else:
                assert command.wait() == 0, command.shown()
                shown = command.shown()
            if words[0] == "run":
                shown = re.sub(r"\A.+", "THE REPLY", shown)
            if words[0] == "leave":
                assert nodes[name].wait() == 0
            if words[:2] == ["token", "new"]:
                token = re.search(r"mm1-[\w-]+", shown)[0]
            text += f"{name}$ {line}\n{steady(outline(shown) if words[0] == 'status' else shown, root)}\n"
    assert_snapshot(f"quick-start-{where}", text)
