"""``meshmoe settings``: show and change the settings file."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.join", "meshmoe.cli.starting.own_mesh"]

import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from meshmoe.api.http.page_address import stay_on_own_port
from meshmoe.cli.advice import addressed
from meshmoe.cli.join import join
from meshmoe.cli.join_options import dry_run, join_parameters
from meshmoe.cli.options import PATH
from meshmoe.cli.settings.schema import (
    MAY_BE_PATHS,
    PLACES,
    checked_settings,
    checked_value,
    option_for,
    options_by_key,
)
from meshmoe.cli.starting.own_mesh import leaving_warnings
from meshmoe.core import durable
from meshmoe.core.config import parse_settings, setting_key
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import (
    at_home,
    default_socket_path,
    forget_settings,
    is_usable,
    path_setting,
    read_settings,
    settings_path,
    settings_text,
    start_storage,
)
from meshmoe.core.token import PREFIX
from meshmoe.state.paths import state_dir, state_dirs, state_on_disk_of

_HEADER = "# Each key is a flag of `meshmoe join`, which overrides it. See `meshmoe settings --help`."


@click.group(invoke_without_command=True)
@click.pass_context
def settings(context: click.Context) -> None:
    """Show or change the options that every start of a node uses.

    They are kept in a TOML file, which you can also edit, and which $MESHMOE_SETTINGS moves. It applies to `meshmoe
    join` and to the service of `meshmoe setup`. Its keys are the flags of `meshmoe join`, which override it, and two
    directories: `storage` takes all new models and caches, and `ollama-models` is where Ollama keeps its downloads.

    \b
      meshmoe settings                            show the file and check it
      meshmoe settings set http 127.0.0.1:11434   always open the API's port
      meshmoe settings set storage /mnt/big/llm   keep models on another drive
      meshmoe settings set system "Be brief."     set a default system prompt
      meshmoe settings unset http
    """
    if context.invoked_subcommand is not None:
        return
    click.echo(f"# {settings_path()}")
    checked_settings(join_parameters())
    for setting in read_settings():
        click.echo(re.sub(rf"{PREFIX}[\w-]+", f"{PREFIX}...", f"{setting.key} = {_toml(setting.value)}"))
    if not read_settings():
        click.echo("# nothing is set: see `meshmoe settings --help`")


@settings.command("set", context_settings={"ignore_unknown_options": True})
@click.argument("key")
@click.argument("values", nargs=-1, metavar="VALUE...")
def set_value(key: str, values: tuple[str, ...]) -> None:
    """Set KEY. A switch takes true or false, and a flag that can be repeated takes several values."""
    if not values and "=" in key:
        key, _, given = key.partition("=")
        values = (given,)
    key = setting_key(key)
    try:
        value = _parsed(key, values)
    except ConfigError as error:
        raise ConfigError(f"{key} {error}") from None
    if key == "storage" and not is_usable(at_home(value)):
        raise ConfigError(f"storage {value} cannot be created or written: mount its drive, or fix its permissions")
    _require_start(key, value)
    earlier = _storage()
    earlier_http = stored_value("http")
    store(key, value)
    click.echo(f"set {key} in {settings_path()}; a running node uses it after a restart")
    _warn_of_left_chats(earlier_http)
    if key in ("name", "state"):
        _warn_of_left_mesh()
    if key == "storage":
        start_storage(at_home(value))
        click.echo("new models and caches go there; `meshmoe disk` shows what is still in the default places")
    _warn_of_left_weights(earlier)


@settings.command()
@click.argument("key")
def unset(key: str) -> None:
    """Remove KEY, so that its default applies."""
    key = setting_key(key)
    if all(setting.key != key for setting in read_settings()):
        raise ConfigError(f"{key} is not set in {settings_path()}: `meshmoe settings` shows what is")
    _require_start(key, None)
    earlier = _storage()
    earlier_http = stored_value("http")
    _replace(key, None)
    click.echo(f"removed {key} from {settings_path()}; a running node keeps it until a restart")
    _warn_of_left_weights(earlier)
    _warn_of_left_chats(earlier_http)


def stored_value(key: str) -> object:
    """Return a key's value in the settings file, or None."""
    return next((setting.value for setting in read_settings() if setting.key == key), None)


def store_words(key: str, words: Sequence[str]) -> None:
    """Do what `store` does, with a value as the command line has it. Raises `ConfigError` if that is invalid."""
    store(key, _parsed(key, tuple(words)))


def store(key: str, value: object) -> None:
    """Write a valid value into the settings file. Raises `MeshmoeError` if that cannot be written."""
    if key == "http" and stored_value(key) is None:
        for state in state_dirs():
            stay_on_own_port(state)
    _replace(key, f"{key} = {_toml(value)}")


def _warn_of_left_chats(earlier_http: object) -> None:
    """Warn if the API's port has changed, because a browser may have used the page there."""
    port = str(earlier_http or "").rpartition(":")[2]
    if port and port != str(stored_value("http")).rpartition(":")[2]:
        warning = f"a browser that has used port {port} directly keeps those chats there: export them before a restart"
        click.echo(addressed(f"{warning}. The chats of `meshmoe open` stay"), err=True)


def _warn_of_left_mesh() -> None:
    """Warn now, because nobody reads the warning of a node that starts at login."""
    with suppress(MeshmoeError):  # other settings are invalid, which has been reported
        state = path_setting("state") or state_dir(str(stored_value("name")))
        for warning in leaving_warnings(state, default_socket_path()):
            click.echo(f"warning: {_as_settings(warning)}", err=True)


def _require_start(key: str, value: Any) -> None:
    """Raise `ConfigError` if a new value, or None for no value, would keep the next node from starting.

    A problem that the file already has does not count, so that it can be repaired one key at a time.
    """
    if key in PLACES:
        return
    before = {setting.key: setting.value for setting in read_settings() if not setting.problem}
    others = {name: one for name, one in before.items() if name != key}
    problem = _start_problem(others if value is None else others | {key: value})
    if problem is None:
        return
    if problem != _start_problem(others if value is not None else before):
        raise ConfigError(f"{key} is unchanged, because no node would start: {_as_settings(problem)}")
    click.echo(f"warning: no node starts with the other settings: {_as_settings(problem)}", err=True)


def _start_problem(given: dict[str, Any]) -> str | None:
    """Return the error with which ``meshmoe join`` would refuse these settings. Invalid keys are left out."""
    options = options_by_key(join.params)
    values = {}
    for key in given.keys() - set(PLACES):
        with suppress(ConfigError):
            option = option_for(key, options)
            values[str(option.name)] = checked_value(key, given[key], option)
    try:
        dry_run(join, values)
    except (MeshmoeError, click.ClickException) as error:
        return str(error)
    return None


def _as_settings(problem: str) -> str:
    """Reword an error about flags for the settings file."""
    # Without a key or a trusted network, a first port can only be on loopback.
    problem = problem.replace("add --http 0.0.0.0:11434", "first set http to 127.0.0.1:11434, and widen it afterwards")
    return re.sub(r"(?<![\w-])--(?=[a-z])", "", problem)


def _storage() -> Path | None:
    with suppress(ConfigError):  # an invalid value must remain replaceable
        return path_setting("storage")
    return None


def _warn_of_left_weights(earlier: Path | None) -> None:
    """Warn if ``storage`` has moved away from weights from peers, of which a mesh may have no other copy."""
    if earlier is None or earlier == _storage():
        return
    nodes = earlier / "meshmoe" / "nodes"
    with suppress(OSError):
        if any(nodes.glob("*/models/*")):
            click.echo(
                f"warning: the weights from peers in {nodes} are no longer used or listed: if no other node has them, "
                f"set storage to {earlier} again; otherwise you can delete them",
                err=True,
            )


def _parsed(key: str, values: tuple[str, ...]) -> Any:
    """Check the values of a command line, and return what the file should hold. Raises as `checked_value`."""
    option = option_for(key, options_by_key(join_parameters()))
    texts = [text.strip() for text in values or (("true",) if option.is_flag else ())]
    if not texts or not all(texts):
        raise ConfigError(f"needs a value; `meshmoe settings unset {key}` removes it")
    if len(texts) > 1 and not option.multiple:
        raise ConfigError("takes one value: put a text with spaces in quotes")
    for at, text in enumerate(texts):
        if option.type is PATH or (key in MAY_BE_PATHS and os.path.lexists(at_home(text))):
            texts[at] = str(at_home(text).absolute())
    given = texts if option.multiple else texts[0]
    converted = checked_value(key, given, option)
    return converted if isinstance(converted, bool | int | float) else given


def _toml(value: object) -> str:
    # TOML's strings, numbers and lists are written like JSON's, except that DEL must be escaped.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def _replace(key: str, statement: str | None) -> None:
    """Replace or remove a key's statements, and keep all other lines. The file is private, as it may hold a token."""
    path = Path(os.path.realpath(settings_path()))
    if path.exists() and not path.is_file():
        raise ConfigError(f"{path} is not a file: name another with $MESHMOE_SETTINGS")
    text = settings_text(path).rstrip("\n") or _HEADER
    lines = text.split("\n")
    old = [setting.lines for setting in parse_settings(text) if setting.key == key]
    for taken in reversed(old):
        del lines[taken.start : taken.stop]
    if statement is not None:
        lines.insert(old[0].start if old else len(lines), statement)
    reserve_in = state_on_disk_of(path) if statement is None else None
    content = "\n".join(lines) + "\n"  # never empty, which a backup would take for a loss
    durable.store(path, content.encode(), reserve_in=reserve_in)
    forget_settings()
