"""The ``meshmoe`` command: dispatches to a subcommand and turns every error into one line and an exit code.

Subcommands are imported when they are called, because some of them need torch, which takes seconds to import.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.core.resources", "meshmoe.core.units"]

import atexit
import importlib
import os
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import click
from click.exceptions import NoArgsIsHelpError

from meshmoe import __version__
from meshmoe.cli.failures import guarded
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import read_settings
from meshmoe.core.resources import limit_memory
from meshmoe.core.units import parse_size
from meshmoe.state.replacing import finish_replacing

os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")  # its warnings are meant for model authors
# If OMP_PROC_BIND, OMP_PLACES or GOMP_CPU_AFFINITY asks for it, importing torch pins the thread to one core. All later
# threads would inherit that core, including the C library's.
os.environ["OMP_PROC_BIND"] = "false"


class _Lazy(NamedTuple):
    """The location of a subcommand, and its line in the overview."""

    module: str
    attribute: str
    summary: str


_SECTIONS = {
    "Everyday commands": {
        "run": _Lazy("meshmoe.cli.run", "run", "Chat with a model, or complete a prompt."),
        "open": _Lazy("meshmoe.cli.starting.page", "open_page", "Open the web page in your browser."),
        "join": _Lazy("meshmoe.cli.join", "join", "Start a node, which creates a mesh or joins one."),
        "start": _Lazy("meshmoe.cli.starting.background", "start", "Start this machine's node in the background."),
        "launch": _Lazy("meshmoe.cli.launch.command", "launch", "Start a coding agent with this node's model."),
        "status": _Lazy("meshmoe.cli.status", "status", "Show the mesh's health, model, nodes and speed."),
        "restart": _Lazy(
            "meshmoe.cli.starting.restart", "restart", "Restart the node, to apply settings or an upgrade."
        ),
        "leave": _Lazy("meshmoe.cli.node", "leave", "Hand this node's weights over to other nodes, then stop it."),
        "settings": _Lazy(
            "meshmoe.cli.settings.command", "settings", "Show or change the options that every start uses."
        ),
    },
    "Models": {
        "pull": _Lazy("meshmoe.cli.manage.pull", "pull", "Download a model from Hugging Face or Ollama."),
        "list": _Lazy(
            "meshmoe.cli.manage.models", "list_models", "List the models, including Ollama's and LM Studio's."
        ),
        "ps": _Lazy("meshmoe.cli.manage.models", "ps", "List the models that are loaded."),
        "show": _Lazy("meshmoe.cli.manage.show", "show", "Describe a model, and say whether it fits."),
        "check": _Lazy("meshmoe.cli.check.command", "check", "Test whether a model answers rightly on your machines."),
        "stop": _Lazy("meshmoe.cli.manage.models", "stop", "Unload a model."),
        "rm": _Lazy("meshmoe.cli.manage.models", "rm", "Delete a downloaded model."),
        "model": _Lazy("meshmoe.cli.model", "model", "Switch or unshare the mesh's model, or write a manifest."),
    },
    "Managing machines": {
        "token": _Lazy("meshmoe.cli.node", "token", "Create, list and revoke the tokens that let machines join."),
        "key": _Lazy("meshmoe.cli.manage.keys", "key", "Create, list and revoke API keys for people and programs."),
        "forget": _Lazy("meshmoe.cli.node", "forget", "Stop listing a machine that is off and will not return."),
        "expel": _Lazy("meshmoe.cli.node", "expel", "Remove a node from the mesh permanently."),
        "doctor": _Lazy("meshmoe.cli.doctor", "doctor", "Diagnose problems with this machine or its mesh."),
        "disk": _Lazy("meshmoe.cli.manage.disk", "disk", "List or delete everything that meshmoe keeps on disk."),
        "backup": _Lazy(
            "meshmoe.cli.manage.backup.commands", "backup", "Save the keys, chats, presets and settings in a file."
        ),
        "restore": _Lazy(
            "meshmoe.cli.manage.backup.commands", "restore", "Restore a backup, on this machine or a new one."
        ),
        "setup": _Lazy("meshmoe.cli.setup", "setup", "Install the systemd unit, shell completions and man page."),
        "plan": _Lazy(
            "meshmoe.cli.plan.commands", "plan", "Predict whether a model fits your machines, and its speed."
        ),
    },
    "For developers": {
        "demo": _Lazy("meshmoe.cli.lab.commands", "demo", "Run a whole mesh on this machine and verify its output."),
        "bench": _Lazy("meshmoe.cli.lab.bench.command", "bench", "Benchmark servers, kernels, links or placement."),
        "sim": _Lazy("meshmoe.cli.lab.commands", "sim", "Simulate meshes with faults and check their invariants."),
        "chaos": _Lazy(
            "meshmoe.cli.lab.commands", "chaos", "Inject faults into a mesh of real processes and check it."
        ),
        "trace": _Lazy("meshmoe.cli.plan.commands", "trace", "Record which experts this node's requests use."),
    },
}

_COMMANDS = {name: lazy for section in _SECTIONS.values() for name, lazy in section.items()}

_HIDDEN_COMMANDS = {"check-restart": _Lazy("meshmoe.cli.starting.checks", "check_restart", "")}

_ALIASES = {"ls": "list"}

_OLLAMA_COMMANDS = {
    "serve": "`meshmoe join --http 127.0.0.1:11434` starts a node, and --model OWNER/NAME chooses its model",
    "create": "Modelfiles are not read: `meshmoe settings set` keeps a system prompt, sampling or a local-model",
    "cp": "`meshmoe settings set served-model-name NAME` and a restart give the mesh's model another name",
}
"""Ollama's commands that have no counterpart, with what to do instead."""

_HELP = """Run an LLM that is too large for one machine on several of them.

Each machine runs one node, and the nodes form a mesh without a head node. Mixture-of-Experts and dense models work.

\b
  meshmoe run qwen3.5:4b                 download a model, and chat
  meshmoe open                           chat in your browser
  meshmoe join                           run a node in the foreground
  meshmoe join --peer mm1-kZKt...        add a machine, with a join token
  meshmoe run                            chat with the mesh's model
  meshmoe run --chat "What is a mesh?"   ask one question
  meshmoe run "telescope: an"            complete a prompt
  meshmoe status                         show health, nodes and speed
  meshmoe leave                          hand the weights over and stop

Every node serves OpenAI-, Anthropic- and Ollama-compatible APIs on a Unix socket, and on a TCP port with
`meshmoe join --http`. GET /openapi.json describes them.
"""


class LazyGroup(click.Group):
    """A command group that imports its subcommands on demand and reports failures through `guarded`."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """List the subcommands in the order in which a new user needs them."""
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a subcommand."""
        lazy = _COMMANDS.get(_ALIASES.get(cmd_name, cmd_name)) or _HIDDEN_COMMANDS.get(cmd_name)
        if lazy is None:
            return None
        command = getattr(importlib.import_module(lazy.module), lazy.attribute)
        assert isinstance(command, click.Command)
        if isinstance(command, click.Group):
            for inner in command.commands.values():
                inner.short_help = inner.get_short_help_str(limit=sys.maxsize)  # click would cut it off
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the subcommand. For one of Ollama's, the error names the equivalent."""
        if args[0] == "help" and not ctx.resilient_parsing:  # `meshmoe help model use` is `meshmoe model use --help`
            words = [word for word in args[1:] if word != "help" and not word.startswith("-")]
            if not words:
                click.echo(ctx.get_help())
                ctx.exit()
            args = [*words, "--help"]
        if args[0] in _OLLAMA_COMMANDS and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. {_OLLAMA_COMMANDS[args[0]]}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the subcommands under their headings, without importing any of them."""
        width = max(map(len, _COMMANDS))
        for heading, section in _SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), lazy.summary) for name, lazy in section.items()])

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        **extra: Any,
    ) -> Any:
        """Run the command. In standalone mode, every failure becomes one line on standard error and an exit code."""

        def call() -> Any:
            try:
                return super(LazyGroup, self).main(args, "meshmoe", complete_var, standalone_mode=False, **extra)
            except NoArgsIsHelpError as bare:  # a group without a subcommand
                click.echo(bare.format_message())
                return 0

        return sys.exit(guarded(call)) if standalone_mode else call()


@click.group(cls=LazyGroup, help=_HELP, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="meshmoe", message="%(prog)s %(version)s")
@click.pass_context
def cli(context: click.Context) -> None:
    """Finish an interrupted restore, and have a command judge this machine by the setting ``memory``."""
    finish_replacing()
    if context.invoked_subcommand in _SECTIONS["For developers"]:
        return
    with suppress(ConfigError):  # The commands that need valid settings report them.
        for setting in read_settings():
            if setting.key == "memory":
                limit_memory(parse_size(str(setting.value)))
                context.call_on_close(lambda: limit_memory(None))


def main() -> None:
    """Run the ``meshmoe`` command."""
    try:
        Path.cwd()
    except OSError:  # the working directory was deleted, and torch's libraries fail to load from there
        os.chdir("/")
    try:
        cli()
    except SystemExit as end:
        if isinstance(end.code, int) and _has_abandoned_thread():
            _exit_without_finalizing(end.code)
        raise


def _has_abandoned_thread() -> bool:
    """Return whether a thread still works for nobody, and Python would wait for it or abort.

    That is one of trio's whose task was cancelled, such as on an image, or one inside NVIDIA's driver or compiler.
    """
    frames = (frame for top in sys._current_frames().values() for frame, _ in traceback.walk_stack(top))
    return any(frame.f_globals.get("__name__") in ("trio._threads", "meshmoe.native.cuda") for frame in frames)


def _exit_without_finalizing(code: int) -> None:
    """End the process now. Finalizing would unwind a thread that returns from C++ code, which aborts the process."""
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    main()
