"""Checks that a command on a page uses only commands and options that exist."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from unittest.mock import patch

import click

from meshmoe.cli.main import cli

ROOT = Path(__file__).parents[2]


def check(command: str) -> None:
    """Parse a line as its program would."""
    words = shlex.split(re.sub(r"\$\([^)]*\)", "WORD", command))
    while words and re.match(r"\w+=", words[0]):
        words = words[1:]
    if words[:1] == ["make"]:
        targets = re.findall(r"^([.\w/-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
        named = [word for word in words[1:] if "=" not in word]
        assert set(named) <= set(targets), f"no such target: {named}"
    if words[:1] == ["meshmoe"]:
        words = words[: next((i for i, word in enumerate(words) if word in ("|", ">", "&", "&&", "2>&1")), None)]
        with patch("meshmoe.cli.options._Model.convert", lambda _, value, *__: Path(value)):  # they are not here
            parse(cli, words)


def parse(command: click.Command, words: list[str]) -> None:
    context = command.make_context(words[0], words[1:])
    if isinstance(command, click.Group):
        rest = [*context._protected_args, *context.args]
        _, inner, _ = command.resolve_command(context, rest)
        assert inner is not None
        parse(inner, rest)


def leaf_of(words):
    """Return the command that some words name, and its arguments."""
    command = cli
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        command = command.get_command(click.Context(command), words[0])
        assert command is not None, f"no such command: {words[0]}"
        words = words[1:]
    return command, words
