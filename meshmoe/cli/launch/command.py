"""Asks the node for its address and its model, and then starts the agent or prints its settings."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import quote

import click
import msgspec

from meshmoe.cli.chat.models import has_default, require_model
from meshmoe.cli.client import NodeClient
from meshmoe.cli.launch.agents import AGENTS, Agent, Settings, Target
from meshmoe.cli.launch.policies import require_no_policy
from meshmoe.cli.launch.shells import command_line, posix_commands, powershell_commands
from meshmoe.cli.options import socket_option
from meshmoe.cli.starting.page import new_link
from meshmoe.cli.starting.terminal import can_ask, lacks_node
from meshmoe.cli.starting.upgrades import RESTART_ADVICE, check_running_node
from meshmoe.core.errors import ConfigError, NotReadyError
from meshmoe.core.files import decode_text
from meshmoe.core.nesting import parse_json
from meshmoe.core.system import system
from meshmoe.library.matching import is_default

_HELP = """Start a coding agent with this node's model.

The agent gets the node's address, the model's name and abilities, and limits that fit its context. These override any
other provider that it is set up for, and none of your files are changed. Further arguments go to the agent; put them
after -- if this command has an option of the same name. In a terminal, this machine's node is started in the
background if it does not run.

\b
  meshmoe launch claude                     start Claude Code
  meshmoe launch codex exec "Fix the test"  pass arguments on
  meshmoe launch cline --print              show an editor's settings
"""

_WORK_TOKENS_MIN = 2048
"""The least room that an agent needs for the task and a file, besides its own prompt."""
_ANY_KEY = "any"
_HIDDEN_KEY = "YOUR_API_KEY"
_OVERRIDES_FILE = "meshmoe.json"


@click.command(help=_HELP, context_settings={"ignore_unknown_options": True})
@click.argument("name", metavar="|".join(AGENTS), type=click.Choice(list(AGENTS)))
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.option("--print", "only_print", is_flag=True, help="Show the settings instead of starting the agent.")
@click.option("--model", metavar="NAME", help="The model to use.  [default: the shared or the last one]")
@click.option("--url", metavar="URL", help="Address of the node for the agent, such as the name in its certificate.")
@socket_option
def launch(
    name: str, arguments: tuple[str, ...], only_print: bool, model: str | None, url: str | None, socket_path: Path
) -> int:
    """Run ``meshmoe launch``. Returns the agent's exit code."""
    agent = AGENTS[name]
    if not only_print and not agent.install:
        raise ConfigError(f"{agent.title} runs in your editor: `meshmoe launch {name} --print` shows its settings")
    program = shutil.which(name)
    if not only_print and program is None:
        raise ConfigError(f"{agent.title} is not installed, or {name} is not in $PATH: run `{agent.install}`")
    require_no_policy(name)
    if lacks_node(socket_path):
        from meshmoe.cli.starting.background import start_node

        start_node(socket_path, None if is_default(model) else model)
    else:
        check_running_node(socket_path)
    if model is None and can_ask() and not has_default(NodeClient(socket_path)):
        from meshmoe.cli.starting.model_offers import choose_model

        model = choose_model(socket_path)
    if model is not None and can_ask():
        model = require_model(NodeClient(socket_path), model, socket_path, "Omit --model to use the default one")
    target = _find_target(NodeClient(socket_path), model, url, may_open_port=can_ask() and not only_print)
    _require_fit(agent, target)
    if only_print or program is None:
        shown = target if target.api_key == _ANY_KEY else replace(target, api_key=_HIDDEN_KEY)
        click.echo(format_settings(name, shown, arguments))
        return 0
    return _run(Path(program), *_with_overrides(agent.configure(target), arguments))


def _find_target(client: NodeClient, model: str | None, url: str | None, *, may_open_port: bool = False) -> Target:
    """Ask the node about its HTTP port and a model. Raises `MeshmoeError`.

    With ``may_open_port``, a node without ``--http`` gives the page's port, and a key that lasts until it stops.
    """
    if url is not None and not url.startswith(("http://", "https://")):
        raise ConfigError(f"--url {url!r} is not a URL: write it like http://127.0.0.1:11434")
    address = msgspec.json.decode(client.get("/mesh/address"))
    if not address["url"] and may_open_port:
        link = new_link(client)
        session = msgspec.json.decode(client.post("/mesh/session", {"secret": link.secret}))
        address = {"url": link.url, "api_key": session["key"]}
    if not address["url"]:
        raise ConfigError(
            "the node has no HTTP port, which agents need: restart it with --http 127.0.0.1:11434, or run `meshmoe "
            f"settings set http 127.0.0.1:11434` and {RESTART_ADVICE}"
        )
    listed = msgspec.json.decode(client.get(f"/v1/models/{quote(model or 'default')}"))
    card = msgspec.json.decode(client.post("/api/show", {"model": listed["id"]}))
    context_tokens = listed.get("max_model_len") or _load_for_context(client, listed["id"])
    if not context_tokens:
        raise NotReadyError(f"the node has not loaded {listed['id']} yet: `meshmoe status` shows its progress")
    return Target(
        url=(url or address["url"]).rstrip("/").removesuffix("/v1"),
        api_key=address["api_key"] or _ANY_KEY,
        model=listed["id"],
        context_tokens=context_tokens,
        has_images="vision" in card["capabilities"],
        has_reasoning="thinking" in card["capabilities"],
        has_tools="tools" in card["capabilities"],
        direct_hosts=os.environ.get("NO_PROXY") or os.environ.get("no_proxy") or "",
    )


def _load_for_context(client: NodeClient, model: str) -> int:
    """Load a local model, whose context depends on the memory that is free then. Returns 0 if it is still unknown."""
    loaded = msgspec.json.decode(client.post("/api/generate", {"model": model, "stream": False}))
    return int(loaded.get("context_length", 0))


def _require_fit(agent: Agent, target: Target) -> None:
    """Raise `ConfigError` if the agent cannot work with the model."""
    if agent.needs_tools and not target.has_tools:
        raise ConfigError(
            f"{target.model} cannot call tools, which {agent.title} needs: choose another with --model NAME"
        )
    if target.history_tokens < agent.own_tokens + _WORK_TOKENS_MIN:
        own = f", whose own prompt takes up to {agent.own_tokens:,}" if agent.own_tokens else ""
        raise ConfigError(
            f"a context of {target.context_tokens:,} tokens is too small for {agent.title}{own}: add a machine, "
            "restart the node with a larger --context, or choose a model with a longer context"
        )


def format_settings(name: str, target: Target, arguments: tuple[str, ...] = ()) -> str:
    """Return an agent's files, and the shell commands that start it."""
    agent = AGENTS[name]
    settings = agent.configure(target)
    if not agent.install:
        return "\n".join(f"# {file}\n{text}" for file, text in settings.files.items())
    settings, arguments = _with_overrides(settings, arguments)
    write = powershell_commands if system.name == "Windows" else posix_commands
    return "\n".join(write(settings, [name, *settings.arguments, *arguments]))


def _settings_first(options: tuple[str, ...], arguments: tuple[str, ...]) -> tuple[str, ...]:
    """Move the user's ``KEY=VALUE`` options to the front, in their order. See `Settings.setting_options`."""
    joined = tuple(f"{option}=" if option.startswith("--") else option for option in options)
    moved: list[str] = []
    others: list[str] = []
    rest = list(arguments)
    while rest and rest[0] != "--":
        word = rest.pop(0)
        if word in options and rest and "=" in rest[0]:
            moved += [word, rest.pop(0)]
        elif word.startswith(joined) and "=" in word:
            moved.append(word)
        else:
            others.append(word)
    return (*moved, *others, *rest)


def _with_overrides(settings: Settings, arguments: tuple[str, ...]) -> tuple[Settings, tuple[str, ...]]:
    """Repeat the variables in a file for the agent's override option. Raises `ConfigError`.

    The agent reads only the last such option, so the user's own is moved from the arguments into that file.
    """
    option = settings.override_option
    if not option:
        return settings, _settings_first(settings.setting_options, arguments)
    given = "{}"
    others: list[str] = []
    words = iter(arguments)
    for word in words:
        if word == "--":
            others += [word, *words]
        elif word == option:
            given = next(words, "")
        elif word.startswith(f"{option}="):
            given = word.partition("=")[2]
        else:
            others.append(word)
    try:
        text = given if given.lstrip().startswith("{") else decode_text(Path(given).read_bytes())
        overrides = parse_json(text, dict[str, Any])
        overrides["env"] = msgspec.convert(overrides.get("env", {}), dict[str, Any]) | settings.environment
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise ConfigError(f"{option} cannot be read ({error}): give a JSON object, or a file that has one") from None
    files = settings.files | {_OVERRIDES_FILE: json.dumps(overrides)}
    return replace(settings, arguments=[option, _OVERRIDES_FILE, *settings.arguments], files=files), tuple(others)


def _run(program: Path, settings: Settings, arguments: tuple[str, ...]) -> int:
    """Run an agent until it exits, with its files in a temporary directory. Returns its exit code."""
    with TemporaryDirectory(prefix="meshmoe-launch-", ignore_cleanup_errors=True) as directory:
        paths = {file: str(Path(directory, file)) for file in settings.files}
        for file, text in settings.files.items():
            Path(paths[file]).write_text(text, encoding="utf-8")
        environment = {name: value for name, value in os.environ.items() if name not in settings.environment}
        environment |= {name: paths.get(value, value) for name, value in settings.environment.items() if value}
        command = command_line(program, [*(paths.get(word, word) for word in settings.arguments), *arguments])
        try:
            agent = subprocess.Popen(command, env=environment)
        except OSError as error:
            raise ConfigError(f"{program} cannot be started ({error.strerror}): install it again") from None
        return _wait(agent)


def _wait(agent: subprocess.Popen[bytes]) -> int:
    """Wait for an agent, and return its exit code as a shell would."""
    before = {number: signal.signal(number, lambda *_: agent.terminate()) for number in system.stop_signals()}
    # The terminal sends Ctrl-C to the agent too, which may only cancel a response.
    before.setdefault(signal.SIGINT, signal.getsignal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        code = agent.wait()
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    return 128 - code if code < 0 else code
