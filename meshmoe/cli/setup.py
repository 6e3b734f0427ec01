"""``meshmoe setup``: install autostart, shell completions and the man page for the current user."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import click
from click.shell_completion import get_completion_class

from meshmoe import __version__
from meshmoe.api.http.listeners import read_api_key
from meshmoe.cli.advice import addressed
from meshmoe.cli.settings.command import store_words, stored_value
from meshmoe.cli.starting.api_key import keep_api_key
from meshmoe.cli.starting.records import Flags, last_start_s, recorded_flags
from meshmoe.cli.starting.terminal import node_runs
from meshmoe.cli.starting.variables import login_variables
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import default_socket_path, user_dir
from meshmoe.core.system import system
from meshmoe.core.system.base import LoginItem
from meshmoe.state.paths import data_dir, shipped_folder, state_dirs

_COMPLETIONS = {
    "bash": "bash-completion/completions/meshmoe",
    "fish": "fish/vendor_completions.d/meshmoe.fish",
    "zsh": "zsh/site-functions/_meshmoe",
}

_PORT_FLAGS = ("http", "trust-network", "tls-cert", "tls-key", "cors-origin")

_BOOTED_WITH_SYSTEMD = Path("/run/systemd/system")
"""See sd_booted(3)."""


@click.command()
@click.option("--remove", is_flag=True, help="Delete these files again. Run it before you uninstall meshmoe.")
@click.pass_context
def setup(context: click.Context, remove: bool) -> None:
    """Install autostart, shell completions and the man page for this user.

    Autostart is a systemd unit on Linux, a launchd agent on macOS, and a script in the Startup folder on Windows.
    Completions are written for bash, fish and zsh. Existing files are replaced, and each path is printed.
    The node takes its options from `meshmoe settings`, to which the flags of the last start are added. It keeps this
    shell's API key, and its variables for directories, proxies and GPUs. On Linux:

    \b
      meshmoe setup
      systemctl --user daemon-reload
      systemctl --user enable --now meshmoe   start a node now and at every login
      loginctl enable-linger                  start it at boot, before any login
    """
    share = data_dir().parent
    flags = _last_flags()
    item = _login_item(login_variables(), *(["--no-model"] if "no-model" in flags else []))
    files = {item.path: item.content}
    advice = item.advice
    if system.name != "Linux":
        advice = f"a node will start at every login until you run `meshmoe setup --remove`; {advice}"
    if node_runs(default_socket_path()):
        advice = f"first stop the running node with `meshmoe leave`; {advice}"
    elif system.name == "Linux":
        advice = addressed(f"next: start a node with `meshmoe start`, or {advice}")
    if system.name != "Windows":  # which has neither these shells nor man
        files |= {share / place: text.encode() for place, text in _shell_files(context.find_root().command)}
    if remove:
        _remove(files, has_systemd=system.name == "Linux")
        return
    _keep_as_settings(flags)
    keep_api_key(None)
    for path, content in files.items():
        _write(path, content, is_private=path == item.path)
        click.echo(path)
    click.echo(advice, err=True)


def _last_flags() -> Flags:
    """Return the flags of the node that was started last, which a login then starts too."""
    latest = max(state_dirs(), key=last_start_s, default=None)
    return {} if latest is None else recorded_flags(latest)


def _keep_as_settings(flags: Flags) -> None:
    """Store the flags that are not settings yet. Raises `MeshmoeError` if the settings cannot be written."""
    if "socket" in flags:  # They are those of a second node.
        return
    # That start's key may have come from another shell, and its port must not open without one.
    lacks_key = "api-key-file" not in flags and read_api_key(None) is None and stored_value("http") is None
    for key, words in sorted(flags.items()):
        if key == "no-model" or stored_value(key) is not None:
            continue
        line = " ".join(["meshmoe settings set", key, *map(system.shell_word, words)])
        if lacks_key and key in _PORT_FLAGS:
            click.echo(f"the service lacks --{key} of the last start: to keep it, run `{line}`", err=True)
        else:
            with suppress(ConfigError):  # a flag of an earlier release
                store_words(key, words)
                click.echo(f"kept a flag of the last start: {line}", err=True)


def starts_at_login() -> bool:
    """Return whether a node of this user starts at login."""
    with suppress(OSError, RuntimeError, ConfigError):  # a user without a home directory
        return any(_unit_links()) if system.name == "Linux" else _login_item({}).path.exists()
    return False


def enable_at_login(variables: Mapping[str, str]) -> None:
    """Have a node start at every later login, with some environment variables. This only writes files.

    Raises:
        ConfigError: They cannot be written, or this system does not read them.
    """
    try:
        item = _login_item(variables, "--no-model")
        _write(item.path, item.content, is_private=True)
        if system.name != "Linux":
            return
        # This is all that `systemctl --user enable` does, and that needs a session which SSH and su may lack.
        link = _units_dir() / "default.target.wants" / item.path.name
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        system.link_file(link, item.path)
    except (OSError, RuntimeError) as error:
        raise ConfigError(f"the service cannot be enabled: {error}") from None
    if not _BOOTED_WITH_SYSTEMD.is_dir():
        raise ConfigError("systemd does not run here: add `meshmoe start` to what your session starts")


def _login_item(variables: Mapping[str, str], *flags: str) -> LoginItem:
    """Return this system's file that starts a node. Only its user may read it, because variables can be secret."""
    if (item := system.login_item([sys.executable, "-m", "meshmoe", "join", *flags], variables)) is not None:
        return item
    assignments = [f"{name}={value}" for name, value in variables.items()]
    lines = "".join(f"Environment={json.dumps(one, ensure_ascii=False)}\n".replace("%", "%%") for one in assignments)
    unit = unit_for(Path(sys.argv[0])).replace("EnvironmentFile=", f"{lines}EnvironmentFile=", 1)
    unit = unit.replace(" join $", " ".join([" join", *flags, "$"]), 1)
    advice = "run a node as a service with `systemctl --user daemon-reload && systemctl --user enable --now meshmoe`"
    return LoginItem(data_dir().parent / "systemd/user/meshmoe.service", os.fsencode(unit), advice)


def _write(path: Path, content: bytes, *, is_private: bool) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        system.remove(path)  # an existing file would keep its mode
        with os.fdopen(system.open_to_write(path, 0o600 if is_private else 0o666), "wb") as file:
            file.write(content)
    except OSError as error:
        is_shared = path.is_relative_to(data_dir().parent)
        fix = "set $XDG_DATA_HOME to use another directory" if is_shared else "fix its permissions"
        raise ConfigError(f"{path} cannot be written: {error.strerror}: {fix}") from None


def _units_dir() -> Path:
    return user_dir("config").parent / "systemd/user"


def _unit_links() -> list[Path]:
    """List the links with which ``systemctl --user enable`` refers to the unit."""
    return list(_units_dir().glob("*.wants/meshmoe.service"))


def _remove(files: Iterable[Path], *, has_systemd: bool) -> None:
    """Delete the files that exist, and the links with which ``systemctl --user enable`` refers to them."""
    paths = list(files)
    if has_systemd:
        ours = {path.resolve() for path in paths}
        paths = [link for link in _unit_links() if link.resolve() in ours] + paths
    for path in filter(os.path.lexists, paths):
        try:
            path.unlink()
        except OSError as error:
            raise ConfigError(f"{path} cannot be deleted: {error.strerror}: fix its permissions") from None
        click.echo(path)
    stop = "; stop the running one with `meshmoe leave`" if node_runs(default_socket_path()) else ""
    reload = "; run `systemctl --user daemon-reload`" if has_systemd else ""
    click.echo(f"no node starts at login now{stop}{reload}", err=True)


def _shell_files(program: click.Command) -> Iterator[tuple[str, str]]:
    """Yield the completions and the man page, each with its place in the user's data directory."""
    for shell, place in _COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None
        yield place, completion(program, {}, "meshmoe", "_MESHMOE_COMPLETE").source()
    yield "man/man1/meshmoe.1", manual_page(program)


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
