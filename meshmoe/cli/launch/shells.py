"""Writes an agent's settings as commands for the user's shell, and passes arguments to Windows's batch files."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Sequence
from pathlib import Path

from meshmoe.cli.launch.agents import Settings
from meshmoe.core.errors import ConfigError

_CHANGED_BY_CMD = re.compile(r'["%!^&|<>()\r\n]')
"""The characters that cmd.exe may interpret in the arguments of a batch file. No quoting protects all of them."""

_SHIM_TARGET = re.compile(r'(?P<options>(?: +--[^\s"]+)*) *"%(?:~dp0|dp0%)\\?(?P<path>[^"%]+)" +%\*')
"""The command with which a shim of npm, pnpm or Yarn starts its program, whose path is relative to the shim."""


def posix_commands(settings: Settings, command: Sequence[str]) -> list[str]:
    """Return the lines with which sh, bash or zsh applies the settings and runs a command."""
    lines = [f"printf %s {shlex.quote(text)} > {file}" for file, text in settings.files.items()]
    lines += [f"export {name}={shlex.quote(value)}" for name, value in settings.environment.items() if value]
    if removed := [name for name, value in settings.environment.items() if not value]:
        lines.append(f"unset {' '.join(removed)}")
    return [*lines, shlex.join(command)]


def powershell_commands(settings: Settings, command: Sequence[str]) -> list[str]:
    """Return the lines with which PowerShell applies the settings and runs a command."""
    # Windows PowerShell's redirection writes UTF-16, and its UTF-8 has a byte order mark. The files are ASCII.
    lines = [f"Set-Content {file} {_literal(text)} -Encoding ascii" for file, text in settings.files.items()]
    lines += [f"$env:{name} = {_literal(value) if value else '$null'}" for name, value in settings.environment.items()]
    words = [word if re.fullmatch(r"-{0,2}[A-Za-z][\w-]*", word) else _literal(word) for word in command]
    return [*lines, " ".join(words)]


def _literal(text: str) -> str:
    """Quote a string for PowerShell, which also takes typographic single quotes for quotes."""
    return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", text) + "'"


def command_line(program: Path, arguments: Sequence[str]) -> list[str]:
    """Return the command that starts a program with exactly these arguments.

    On Windows, npm installs a program as a batch file, whose arguments cmd.exe expands, cuts at a line break, and even
    runs as commands. If an argument is at risk, the command starts what the batch file would.

    Raises:
        ConfigError: An argument is at risk, and the batch file is of an unknown kind.
    """
    at_risk = _CHANGED_BY_CMD.search("".join(arguments))
    if at_risk is None or program.suffix.lower() not in (".cmd", ".bat"):
        return [str(program), *arguments]
    if (direct := _shim_target(program)) is None:
        raise ConfigError(
            f"{program} is a batch file, so cmd.exe would interpret the {at_risk[0]!r} in an argument: leave that "
            "character out, or install the agent with npm"
        )
    return [*direct, *arguments]


def _shim_target(shim: Path) -> list[str] | None:
    """Return the command that a package manager's batch file runs, or None if it is of another kind."""
    try:
        text = shim.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    found = _SHIM_TARGET.search(text)
    if found is None:
        return None
    target = shim.parent.joinpath(*found["path"].split("\\"))
    if not target.is_file():
        return None
    if target.suffix.lower() == ".exe":
        return [str(target)]
    beside = shim.with_name("node.exe")
    node = str(beside) if beside.is_file() else shutil.which("node")
    if node is None or "node.exe" not in text:
        return None
    return [node, *found["options"].split(), str(target)]
