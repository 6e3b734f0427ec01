"""What the pages name in their text exists, and some test uses it: commands, flags, settings, routes and variables.

`tests.docs.test_commands` runs the fenced blocks, and the commands in the text that only look at a node.
`tests.docs.test_examples` runs the other commands, and starts a node with the flags.
"""

import re
import shlex
import tomllib
from functools import cache

import click
import pytest

from meshmoe.api.http.app import ROUTES, description
from meshmoe.cli.join_options import join_parameters
from meshmoe.cli.main import _SECTIONS, cli
from meshmoe.cli.settings.schema import checked_value, option_for, options_by_key
from tests.docs.command_checks import ROOT, leaf_of
from tests.docs.pages import PAGES, inline_code, is_placeholder, manual

OTHER_PROGRAMS_FLAGS = {"--network", "--user", "--torch-backend", "--with", "--tensor-split"}
"""Those of Podman, uv and llama.cpp."""


def commands_under(command, words=()):
    yield words, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands_under(command.get_command(context, name), (*words, name))


def options_of(command):
    options = command.get_params(click.Context(command))
    return {flag: one for one in options for flag in (*one.opts, *one.secondary_opts) if flag.startswith("-")}


@cache
def sources(*directories):
    files = [
        file for name in directories for file in (ROOT / name).rglob("*") if file.suffix in (".py", ".c", ".h", "")
    ]
    return "\n".join(file.read_text("utf-8", errors="replace") for file in files if file.is_file())


def test_every_command_has_the_options_and_choices_that_it_is_shown_with():
    lines = {code for code in inline_code(PAGES) if re.match("meshmoe [a-z-]", code)}
    for page in PAGES:
        for block in re.findall(r"(?s)```text\n(.*?)```", page.read_text(encoding="utf-8")):
            lines.update(re.findall(r"(?m)^(?:\w+=\w+ )?(meshmoe bench .*)", block.replace("\\\n", " ")))
    assert len(lines) > 50
    wrong = []
    for line in lines:
        command, words = leaf_of(shlex.split(line)[1:])
        options = options_of(command)
        while words and (word := words.pop(0)) != "--":
            if not word.startswith("-") or word == "-":
                continue
            if (option := options.get(word)) is None:
                wrong.append((line, word))
            elif not option.is_flag and not option.count and words:
                value = words[0]
                del words[: option.nargs]
                if isinstance(option.type, click.Choice) and not (
                    is_placeholder(value) or value in option.type.choices
                ):
                    wrong.append((line, value))
    assert not wrong


def test_every_flag_of_the_manual_exists():
    known = {flag for _, command in commands_under(cli) for flag in options_of(command)}
    named = {code.split()[0] for code in inline_code(manual()) if re.match(r"--\w", code)}
    assert len(named) > 30
    assert named - known <= OTHER_PROGRAMS_FLAGS


def test_every_setting_of_the_manual_takes_its_value():
    options = options_by_key(join_parameters())
    shown = {tuple(code.split()[3:]) for code in inline_code(manual()) if code.startswith("meshmoe settings set ")}
    flags = {tuple(code[2:].split()) for code in inline_code(manual()) if re.fullmatch(r"--\S+ \S+", code)}
    shown |= {(key, value) for key, value in flags if key in options and key not in ("model", "device")}
    (example,) = re.findall(r"(?s)```toml\n(.*?)```", (ROOT / "docs" / "configuration.md").read_text(encoding="utf-8"))
    shown |= {(key, str(value)) for key, value in tomllib.loads(example).items()}
    concrete = [pair for pair in shown if len(pair) == 2 and not any(map(is_placeholder, pair))]
    assert len(concrete) > 10
    for key, value in concrete:
        checked_value(key, value.strip('"'), option_for(key, options))


def test_every_route_is_served_with_its_method():
    """`tests.api.http.test_openapi` sends requests to all that the description has."""

    def shape(path):
        return re.sub(r"\{.*?\}", "{}", path)

    described = {shape(path): methods for path, methods in description()["paths"].items()}
    served = {*(shape(route.path) for route in ROUTES), *described}
    pattern = r"(?:(GET|POST|PUT|DELETE) (/\S*)|(/(?:v\d|api|mesh)/\S+))"
    named = [found.groups() for code in inline_code(PAGES) if (found := re.fullmatch(pattern, code))]
    assert len(named) > 20
    for method, with_method, alone in named:
        path = shape((with_method or alone).partition("?")[0])
        assert path in served
        assert not method or path not in described or method.lower() in described[path], f"{method} {path}"


def test_every_variable_of_the_manual_is_read():
    text = "".join(page.read_text(encoding="utf-8") for page in manual())
    readers = sources("meshmoe", ".ci", "docs/deploy") + (ROOT / "docs/deploy/meshmoe.service").read_text()
    assert not [name for name in set(re.findall(r"MESHMOE_[A-Z_]+", text)) if name not in readers]


@pytest.mark.parametrize("section", [name for name in _SECTIONS if name != "For developers"])
def test_some_test_uses_every_command_and_flag_of_the_reference(section):
    tests = sources("tests")
    unused = []
    for name in _SECTIONS[section]:
        for words, command in commands_under(cli.get_command(click.Context(cli), name), (name,)):
            if not re.search(r"[\"' ]" + r"[\"', ]+".join(words) + r"[\"' ]", tests):
                unused.append(" ".join(words))
            for option in dict.fromkeys(options_of(command).values()):
                if not any(re.search(rf"{flag}(?![\w-])", tests) for flag in (*option.opts, *option.secondary_opts)):
                    unused.append(f"{' '.join(words)} {option.opts[0]}")
    assert not unused
