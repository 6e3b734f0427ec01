"""``meshmoe setup``: install the systemd unit, shell completions and man page for the current user."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import click
from click.shell_completion import get_completion_class

from meshmoe import __version__
from meshmoe.core.errors import ConfigError
from meshmoe.node.paths import data_dir, shipped_folder

_COMPLETIONS = {
    "bash": "bash-completion/completions/meshmoe",
    "fish": "fish/vendor_completions.d/meshmoe.fish",
    "zsh": "zsh/site-functions/_meshmoe",
}


@click.command()
@click.pass_context
def setup(context: click.Context) -> None:
    """Install a systemd unit, shell completions and the man page for this user.

    Completions are written for bash, fish and zsh. Existing files are replaced, and each path is printed.

    \b
      meshmoe setup
      systemctl --user daemon-reload
      systemctl --user enable --now meshmoe   start a node now and at every login
      loginctl enable-linger                  start it at boot, before any login
    """
    program = context.find_root().command
    files = {"systemd/user/meshmoe.service": unit_for(Path(sys.argv[0]))}
    for shell, place in _COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None
        files[place] = completion(program, {}, "meshmoe", "_MESHMOE_COMPLETE").source()
    files["man/man1/meshmoe.1"] = manual_page(program)
    for place, text in files.items():
        path = data_dir().parent / place
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        except OSError as error:
            raise ConfigError(
                f"{path} cannot be written: {error.strerror}: set $XDG_DATA_HOME to use another directory"
            ) from None
        click.echo(path)
    click.echo(
        "next: start a node with `meshmoe join`, or run it as a service with "
        "`systemctl --user daemon-reload && systemctl --user enable --now meshmoe`",
        err=True,
    )


def unit_for(command: Path) -> str:
    """Return the bundled systemd unit, with the directory of ``command`` first in its ``PATH``."""
    text = (shipped_folder("docs/deploy") / "meshmoe.service").read_text(encoding="utf-8")
    here = command.absolute().parent if command.name == "meshmoe" else Path(sys.executable).parent
    return text.replace('"PATH=', f'"PATH={here}:'.replace("%", "%%"), 1)


def manual_page(program: click.Command) -> str:
    """Render all help texts as one man page."""
    lines = [
        f'.TH MESHMOE 1 "" "meshmoe {__version__}"',
        ".SH NAME",
        "meshmoe \\- serve one LLM from a mesh of machines",
    ]
    for name, words in _helps(program, "meshmoe"):
        lines += [f".SH {name.upper()}" if name.count(" ") < 2 else f".SS {name}", ".nf"]
        lines += ["\\&" + line.replace("\\", "\\e").replace("-", "\\-") for line in words.splitlines()]
        lines.append(".fi")
    return "\n".join(lines) + "\n"


def _helps(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[tuple[str, str]]:
    """Yield the name and help text of a command and of all its subcommands."""
    context = click.Context(command, info_name=name.rsplit(" ", 1)[-1], parent=parent, max_content_width=78)
    yield name, command.get_help(context)
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            found = command.get_command(context, inner)
            assert found is not None
            yield from _helps(found, f"{name} {inner}", context)
