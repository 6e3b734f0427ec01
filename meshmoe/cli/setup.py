"""``meshmoe setup``: what goes with the command, where this user's other programs look for it."""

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
    """Add systemd's unit, completions for bash, fish and zsh, and the manual page, for this user.

    They are written anew for the present installation, and named.

    \b
      meshmoe setup
      systemctl --user daemon-reload
      systemctl --user enable --now meshmoe    a node that starts with the box
      loginctl enable-linger                   also before anybody logs in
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
                f"{path} cannot be written: {error.strerror}: $XDG_DATA_HOME names another place"
            ) from None
        click.echo(path)
    click.echo(
        "next: `meshmoe join` starts a node, `systemctl --user daemon-reload && systemctl --user enable --now meshmoe` "
        "one that starts with the box",
        err=True,
    )


def unit_for(command: Path) -> str:
    """The unit that ships with meshmoe, with the directory of this command first in its path."""
    text = (shipped_folder("docs/deploy") / "meshmoe.service").read_text(encoding="utf-8")
    here = command.absolute().parent if command.name == "meshmoe" else Path(sys.executable).parent
    return text.replace('"PATH=', f'"PATH={here}:'.replace("%", "%%"), 1)


def manual_page(program: click.Command) -> str:
    """All help texts as one page for ``man``."""
    lines = [
        f'.TH MESHMOE 1 "" "meshmoe {__version__}"',
        ".SH NAME",
        "meshmoe \\- serve one model from a mesh of boxes",
    ]
    for name, words in _helps(program, "meshmoe"):
        lines += [f".SH {name.upper()}" if name.count(" ") < 2 else f".SS {name}", ".nf"]
        lines += ["\\&" + line.replace("\\", "\\e").replace("-", "\\-") for line in words.splitlines()]
        lines.append(".fi")
    return "\n".join(lines) + "\n"


def _helps(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[tuple[str, str]]:
    """The help of a command and of all that are below it."""
    context = click.Context(command, info_name=name.rsplit(" ", 1)[-1], parent=parent, max_content_width=78)
    yield name, command.get_help(context)
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            found = command.get_command(context, inner)
            assert found is not None
            yield from _helps(found, f"{name} {inner}", context)
