"""Decides which settings of a backup a machine gets. Each must pass the checks of a start, or is left out by name."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.starting.checks"]

import errno
import json
import os
import secrets
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import click
from msgspec.structs import replace

from meshmoe.cli.starting.api_key import holds_api_key, kept_key_path, portable_api_key
from meshmoe.cli.starting.checks import check_settings
from meshmoe.core.config import Setting, parse_settings
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import at_home, settings_path, settings_text

_OF_MACHINE = ("name", "state", "socket", "storage", "listen", "advertise", "peer")
"""The settings that say which node a machine is, and where. They are not restored."""

_NAMING_FILES = ("api-key-file", "tls-cert", "tls-key", "profile", "links")
"""The settings that may name a small file. The last two also take the name of a bundled one."""

_OF_PORT = ("http", "api-key-file", "tls-cert", "tls-key", "trust-network")
"""These are restored together, so that a port never opens with less protection than it had."""


def restored_dir() -> Path:
    """Return the directory with the files of restored settings."""
    return settings_path().absolute().with_name("restored-files")


def named_files(settings: str) -> dict[str, Path]:
    """Return the small files that the text of a settings file names, by key."""
    values = {setting.key: setting.value for setting in parse_settings(settings) if setting.key in _NAMING_FILES}
    paths = {key: at_home(value) for key, value in values.items() if isinstance(value, str)}
    return {key: path for key, path in paths.items() if path.is_absolute()}


def has_content(path: Path) -> bool:
    """Return whether something would be lost if a path were replaced. `mktemp` and a power cut leave empty files."""
    with suppress(OSError):
        return path.stat().st_size > 0 or not path.is_file()
    return False


def content_of(path: Path) -> bytes | None:
    """Read a file that a setting names. Returns None if that fails, or if it is a pipe, which may never end."""
    with suppress(OSError):
        if path.is_file():
            return path.read_bytes()
    return None


@dataclass
class RestoredSettings:
    """The outcome of `restored_settings`.

    Attributes:
        files: The new content of the settings file, and of the files that it needs.
        count: The number of settings that are added.
        kept: The keys for which this machine keeps its own value, or its lack of one.
        refused: For each group of keys that would keep this machine from starting, the reason.
    """

    files: dict[Path, bytes] = field(default_factory=dict)
    count: int = 0
    kept: list[str] = field(default_factory=list)
    refused: dict[tuple[str, ...], str] = field(default_factory=dict)


@dataclass
class Machine:
    """The machine that is restored.

    Attributes:
        state: Its node's state directory.
        workspace: A private directory for files that are only checked.
        has_keys: Whether its mesh will have API keys.
    """

    state: Path
    workspace: Path
    has_keys: bool


def restored_settings(text: str, files: Mapping[str, bytes], api_key: bytes, machine: Machine) -> RestoredSettings:
    """Add a backup's settings to this machine's. Nothing is written yet. See `Saved` for the first three arguments."""
    path = Path(os.path.realpath(settings_path()))
    own_text = settings_text(path)
    own = {setting.key: setting for setting in parse_settings(own_text)}
    saved = parse_settings(text)
    wanted = [setting for setting in saved if setting.key not in own and setting.key not in _OF_MACHINE]
    result = RestoredSettings()
    for setting in saved:
        if setting not in wanted and (setting.key not in own or own[setting.key].value != setting.value):
            result.kept.append(setting.key)
    has_own_key = holds_api_key(portable_api_key())
    if holds_api_key(api_key) and not has_own_key:
        result.files[kept_key_path()] = api_key
    places = _places_for(files, own_text, text, own)
    contents = {key: files[key] for key in places}
    check = _Check(machine, list(own.values()), contents, has_key=kept_key_path() in result.files)
    has_lost_key = bool(api_key) and not holds_api_key(api_key) and not has_own_key
    added = []
    for group in _groups(wanted):
        keys = tuple(setting.key for setting in group)
        if has_lost_key and "http" in keys and "api-key-file" not in keys:
            result.refused[keys] = "the backup lacks the port's API key"
        elif problem := check.add(group):
            key_only = [setting for setting in group if setting.key == "api-key-file" and len(group) > 1]
            if key_only and not check.add(key_only):  # it protects the port that the user opens instead
                added += key_only
                keys = tuple(key for key in keys if key != "api-key-file")
            result.refused[keys] = problem
        else:
            added += group
    restored_keys = {*own, *(setting.key for setting in added)}
    result.files |= {place: files[key] for key, place in places.items() if key in restored_keys}
    if added:
        if path.exists() and not path.is_file():
            raise ConfigError(f"{path} is not a file, so nothing was restored: name another with $MESHMOE_SETTINGS")
        result.files[path] = _merged(own_text, text, added, places).encode()
        result.count = len(added)
    elif saved and not own_text and (path.is_file() or not path.exists()):
        result.files[path] = b"\n"  # the next backup would take an empty file for a lost one
    return result


def _places_for(files: Mapping[str, bytes], own_text: str, text: str, own: Mapping[str, Setting]) -> dict[str, Path]:
    """Choose where to write the files that are missing here, by key.

    A backup's own paths are never written to. A file goes beside the settings, unless these name a place for it.
    """
    own_paths = named_files(own_text)
    places = {}
    for key, path in named_files(text).items():
        if not files.get(key) or content_of(path):
            continue
        if key not in own:
            places[key] = restored_dir() / f"{key}{path.suffix}"
        elif own_paths.get(key) == path and not has_content(path):
            places[key] = path
    return places


def _groups(settings: list[Setting]) -> Iterator[list[Setting]]:
    """Yield the settings that stand or fall together, those of the port first."""
    if of_port := [setting for setting in settings if setting.key in _OF_PORT]:
        yield of_port
    yield from ([setting] for setting in settings if setting.key not in _OF_PORT)


class _Check:
    """Collects settings with which a node would start. Files that are yet to be written stand in a workspace."""

    def __init__(self, machine: Machine, own: list[Setting], files: Mapping[str, bytes], *, has_key: bool) -> None:
        self._state = machine.state
        self._workspace = machine.workspace
        self._files = files
        self._needs_stand_in = has_key or machine.has_keys
        self._own = own
        self._accepted: list[Setting] | None = None
        """They begin with the machine's own, if those work."""

    def add(self, group: list[Setting]) -> str:
        """Accept some settings, or return why a node would not start with them."""
        if self._accepted is None:
            self._accepted = [] if self._problem(self._own, []) else self._own
        problem = self._problem(self._accepted, group)
        if not problem:
            self._accepted = [*self._accepted, *group]
        return problem

    def _problem(self, accepted: list[Setting], new: list[Setting]) -> str:
        settings = [self._with_stand_in(setting) for setting in (*accepted, *new)]
        keys = {setting.key for setting in settings}
        if self._needs_stand_in and "http" in keys and "api-key-file" not in keys:
            settings.append(Setting("api-key-file", range(0), self._written("key", secrets.token_hex(24).encode())))
        try:
            check_settings(settings, {setting.key for setting in new}, self._state)
        except MeshmoeError as error:
            return str(error)
        except click.ClickException as error:
            return error.format_message()
        return ""

    def _with_stand_in(self, setting: Setting) -> Setting:
        if setting.key not in self._files:
            return setting
        name = f"{setting.key}{Path(str(setting.value)).suffix}"
        return replace(setting, value=self._written(name, self._files[setting.key]))

    def _written(self, name: str, content: bytes) -> str:
        path = self._workspace.absolute() / name
        path.write_bytes(content)
        if path.read_bytes() != content:
            raise OSError(errno.EIO, "it differs from what was written", str(path))
        return str(path)


def _merged(own_text: str, text: str, added: list[Setting], places: Mapping[str, Path]) -> str:
    """Append some of a backup's settings, with its comments, to this machine's."""
    lines = text.split("\n")
    for setting in reversed(parse_settings(text)):
        taken = slice(setting.lines.start, setting.lines.stop)
        if setting not in added:
            lines[taken] = []
        elif setting.key in places:
            lines[taken] = [f"{setting.key} = {json.dumps(str(places[setting.key]), ensure_ascii=False)}"]
    return "\n".join([*filter(None, [own_text.rstrip("\n")]), *lines])
