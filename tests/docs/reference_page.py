"""Writes docs/reference.md from the commands' help texts: ``python -m tests.docs.reference_page``."""

from __future__ import annotations

import inspect
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import groupby
from pathlib import Path

import click

from meshmoe.api.openai.completions import CompletionBody
from meshmoe.api.openai.response_input import ResponsesBody
from meshmoe.api.prompt.unsupported_fields import _REFUSED
from meshmoe.chat.chat_body import ChatBody
from meshmoe.cli.join import join
from meshmoe.cli.join_options import join_parameters
from meshmoe.cli.main import _SECTIONS, cli
from meshmoe.cli.settings.schema import PLACES, options_by_key
from meshmoe.planning.gpu_models import _MODELS

REFERENCE = Path(__file__).parents[2] / "docs" / "reference.md"

HEAD = """# Commands and settings

`python -m tests.docs.reference_page` generates this page from the code. `meshmoe COMMAND --help` prints the same text,
and also describes the commands for developers.

Commands that talk to a node also take `--socket PATH`, as [`meshmoe join`](#meshmoe-join) does.
"""


class MarkdownFormatter(click.HelpFormatter):
    """Collects a command's help as paragraphs of Markdown.

    ``described`` has the options of ``meshmoe join`` with their texts. One that recurs unchanged is only named.
    """

    def __init__(self, described: set[tuple[str, str]]) -> None:
        super().__init__()
        self._described = described
        self.paragraphs: list[str] = []
        self.options: list[tuple[str, str]] = []

    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        arguments = args.removeprefix("[OPTIONS]").strip()
        if arguments not in ("", "COMMAND [ARGS]..."):  # the heading says the rest
            self.paragraphs.append(f"Arguments: `{arguments}`")

    def write_heading(self, heading: str) -> None:
        if heading not in ("Options", "Commands"):
            self.paragraphs.append(f"**{heading}**")

    def write_text(self, text: str) -> None:
        for paragraph in inspect.cleandoc(text).split("\n\n"):
            if paragraph.startswith("\b\n"):  # click's mark for lines that must not be wrapped
                self.paragraphs.append(fenced(textwrap.dedent(paragraph[2:])))
            else:
                self.paragraphs.append(escaped(paragraph))

    def write_dl(self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        options = [(name, text) for name, text in rows if name.startswith("-") and not name.endswith("--help")]
        again = [code(name) for name, text in options if (name, text) in self._described and name != "--socket PATH"]
        new = [(code(name), escaped(text)) for name, text in options if (name, text) not in self._described]
        if new:
            self.paragraphs.append(table("option", "effect", new))
        if again:
            self.paragraphs.append(f"As for `meshmoe join`: {', '.join(again)}.")
        self.options += options


def fenced(text: str) -> str:
    return f"```text\n{text}\n```"


def code(text: str) -> str:
    """Format alternatives such as ``[on|off]`` as code, without the bar that would end a table's cell."""
    *others, last = (f"`{one}`" for one in re.sub(r"[\[\]]", "", text).split("|"))
    return f"{', '.join(others)} or {last}" if others else last


def escaped(text: str) -> str:
    """Join the lines of a help text, and escape what Markdown would interpret outside of its code spans."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"([\[\]*|])", r"\\\1", part).replace("<", "&lt;") for part in parts[::2]]
    return "`".join(parts)


def table(left: str, right: str, rows: Iterable[tuple[str, str]]) -> str:
    return "\n".join([f"| {left} | {right} |", "|---|---|", *(f"| {one} | {other} |" for one, other in rows)])


@cache
def options_of_join() -> set[tuple[str, str]]:
    formatter = MarkdownFormatter(set())
    join.format_help(click.Context(join), formatter)
    return set(formatter.options)


def sections(name: str, parent: click.Context) -> Iterator[str]:
    """Yield the paragraphs of a command and of its subcommands."""
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    if command is None or command.hidden:
        return
    context = click.Context(command, info_name=name, parent=parent)
    formatter = MarkdownFormatter(set() if name == "join" else options_of_join())
    command.format_help(context, formatter)
    yield f"### {context.command_path}"
    yield from formatter.paragraphs
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            yield from sections(inner, context)


def settings() -> Iterator[str]:
    """Yield the paragraphs that say which keys the settings file has."""
    keys = options_by_key(join_parameters())
    flags = (option.opts[-1] for option in join_parameters() if isinstance(option, click.Option) and not option.hidden)
    excluded = " and ".join(f"`{flag}`" for flag in flags if flag.removeprefix("--") not in keys)
    places = " and ".join(f"`{place}`" for place in PLACES)
    yield "## Settings"
    yield (
        f"Each flag of [`meshmoe join`](#meshmoe-join) except {excluded} is a key, and takes the same values. "
        "A switch takes `true` or `false`, and a flag that can be repeated takes a list. "
        f"[`meshmoe settings`](#meshmoe-settings) describes {places}, which are not flags."
    )


def gpu_names() -> Iterator[str]:
    """Yield the paragraphs that list the GPUs which ``meshmoe plan`` knows, with each series' name only once."""
    yield "## GPU names"
    yield "[`meshmoe plan`](planning.md) knows the bandwidth of these GPUs, and their usual or smallest memory:"
    series = groupby(sorted(_MODELS), key=lambda name: name.split()[0])
    joined = ((first, ", ".join(names)) for first, names in series)
    listed = (names if first in _MODELS else names.replace(f", {first} ", ", ") for first, names in joined)
    yield "; ".join(listed) + "."


def unsupported_fields() -> Iterator[str]:
    """Yield the paragraphs that list the refused, the ignored and the alternative fields of requests."""
    supported = {name for body in (ChatBody, CompletionBody, ResponsesBody) for name in body.__struct_fields__}
    yield "## Unsupported request fields"
    yield "The [API](api.md#request-fields) refuses another endpoint's fields and these, unless they are switched off:"
    yield ", ".join(f"`{name}`" for name in sorted(_REFUSED.keys() - supported)) + "."
    yield "## Ignored request fields"
    yield (
        "These do not change the output: `user`, `metadata`, `verbosity`, `prediction`, `include` "
        "(except logprobs), `context_management`, `prompt_cache_key`, `prompt_cache_options`, "
        "`prompt_cache_retention`, `safety_identifier`, `access_programs`, `background_options`, `storage_routing`, "
        "`image` (the options of `/v1/responses`), `cache_prompt`, an image's `detail`, and a reasoning "
        "budget other than 0."
    )
    yield "## Reasoning switches"
    yield (
        "Besides `reasoning_effort`, every chat API takes `reasoning.effort`, `reasoning.enabled`, `think`, "
        "`thinking`, `enable_thinking` and `disable_thinking`, and a true or false `thinking` or `enable_thinking` "
        "inside `extra_body`."
    )


def reference() -> str:
    """Return the whole page."""
    root = click.Context(cli, info_name="meshmoe")
    paragraphs = []
    for heading, names in _SECTIONS.items():
        if heading != "For developers":
            paragraphs.append(f"## {heading}")
            paragraphs += [paragraph for name in names for paragraph in sections(name, root)]
    return "\n\n".join([HEAD.strip(), *paragraphs, *settings(), *gpu_names(), *unsupported_fields()]) + "\n"


if __name__ == "__main__":
    REFERENCE.write_text(reference(), encoding="utf-8")
    sys.stdout.write(f"{REFERENCE}\n")
