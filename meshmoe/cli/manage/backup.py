"""``meshmoe backup`` and ``restore``: all that people have made on this machine, in one file without weights.

A backup is an SQLite database with the tables of the chats' file, and with the rest as one record of `_Saved`. It has
neither the node's key pair nor the mesh's secret, so a restored machine is a new node.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import click
import msgspec

from meshmoe.api.callers import OWNER
from meshmoe.api.chats.copying import Outcome, restore_chats, save_chats
from meshmoe.api.chats.database import connect
from meshmoe.cli.advice import addressed
from meshmoe.cli.chat.files import chats_dir
from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import PATH, socket_option
from meshmoe.cli.starting.api_key import kept_key_path
from meshmoe.cli.starting.own_mesh import usual_state
from meshmoe.core import durable
from meshmoe.core.config import parse_settings
from meshmoe.core.errors import ConfigError, MeshmoeError, NoNodeError
from meshmoe.core.files import forget_settings, settings_path, settings_text
from meshmoe.core.ids import in_words
from meshmoe.core.system import system
from meshmoe.core.units import plural
from meshmoe.library.created import CreatedModel, read_created, record_path
from meshmoe.library.places import own_models_dir
from meshmoe.mesh.admission.api_keys import KeyRecord, KeyTable
from meshmoe.state.paths import PAGE_KEYS_FILE, is_running, own_state
from meshmoe.state.security import add_api_keys, api_keys_of
from meshmoe.state.usage_file import USAGE_FILE, Book, read_books

_APPLICATION_ID = 0x6D6D6231
"""Marks an SQLite file as a backup in this format: ``mmb1``."""

_OF_MACHINE = ("name", "state", "socket", "storage", "listen", "advertise", "peer")
"""The settings that say which node a machine is, and where. They are not restored."""

_state_option = click.option("--state", type=PATH, metavar="DIR", help="The node's state directory.")


class _Saved(msgspec.Struct):
    """All of a backup but the web page's chats. A new field needs a default.

    Attributes:
        created_s: The Unix time of the backup.
        keys: The mesh's API keys, which have only hashes.
        guests: The lines of `PAGE_KEYS_FILE` for browsers that have chats of their own.
        usage: The books of usage, by id.
        presets: The created models.
        settings: The text of the settings file.
        api_key: The content of `kept_key_path`, if it exists.
        terminal_chats: The files of `chats_dir`, by name.
    """

    created_s: int
    keys: list[KeyRecord] = []
    guests: list[str] = []
    usage: dict[str, Book] = {}
    presets: list[CreatedModel] = []
    settings: str = ""
    api_key: bytes = b""
    terminal_chats: dict[str, bytes] = {}


@click.command()
@click.argument("file", type=PATH)
@_state_option
@socket_option
def backup(file: Path, state: Path | None, socket_path: Path) -> None:
    """Save this machine's keys, chats, usage, presets and settings in FILE, unencrypted and without weights."""
    state = state or _running_state(socket_path) or usual_state(socket_path)
    if not state.is_dir():
        raise ConfigError(f"there is no state directory {state}: give the node's with --state")
    if os.path.lexists(file) and not _is_backup(file):
        raise ConfigError(f"{file} exists, and is not a backup: give another file")
    with _new_backup(Path(os.path.realpath(file))) as database:
        chats = save_chats(state, database)
        if chats["damaged"] and file.exists():
            what = f"{state} has {plural(chats['damaged'], 'damaged chat')}, which {file} may still have whole"
            raise MeshmoeError(f"{what}, so that backup is unchanged: give another file")
        saved = _collect(state)  # after the chats, so that it has the key of each
        if file.exists() and not (chats["copied"] or saved.keys or saved.presets or saved.terminal_chats):
            what = f"{state} has no keys, chats or presets, so the backup in {file} is unchanged"
            raise MeshmoeError(f"{what}: run `meshmoe restore {file}` to bring them back, or give another file")
        database.execute("CREATE TABLE saved (record BLOB)")
        database.execute("INSERT INTO saved VALUES (?)", (msgspec.json.encode(saved),))
    settings_count = len(parse_settings(saved.settings))
    keys_count = sum(not key.is_revoked for key in saved.keys)
    chats_count = chats["copied"] + len(saved.terminal_chats)
    click.echo(f"saved {_summary(keys_count, chats_count, len(saved.presets), settings_count)} in {file}")
    _report_damage(chats, state)


@click.command()
@click.argument("file", type=PATH)
@_state_option
@socket_option
def restore(file: Path, state: Path | None, socket_path: Path) -> None:
    """Add what a backup has and this stopped node lacks, including chats that were deleted since."""
    running = None if state is not None else _running_state(socket_path)
    state = state or running or usual_state(socket_path)
    if running is not None or is_running(state):
        raise MeshmoeError(f"the node in {state} is running: stop it with `meshmoe leave` first")
    with _opened_backup(file) as (database, saved), own_state(state, socket_path):
        keys_count = add_api_keys(state, saved.keys)
        chats = restore_chats(database, state, partial(_heir_of, KeyTable(api_keys_of(state))))
        _restore_guests(state, saved.guests)
        _restore_usage(state, saved.usage)
    chats_count = chats["copied"] + _restore_terminal_chats(saved.terminal_chats)
    presets_count = _restore_presets(saved.presets)
    if saved.api_key and not os.path.lexists(kept_key_path()):  # before the setting that opens its port
        durable.store(kept_key_path(), saved.api_key)
    added, left_out = _restore_settings(saved.settings)
    click.echo(f"restored {_summary(keys_count, chats_count, presets_count, added)}, for the node in {state}")
    if chats["present"]:
        click.echo(f"kept this machine's version of {plural(chats['present'], 'chat')}")
    if left_out:
        click.echo(f"kept this machine's settings for {', '.join(left_out)}")
    if keys_count:
        day = time.strftime("%Y-%m-%d %H:%M", time.localtime(saved.created_s))
        what = f"a key that was revoked after {day} works here until this node joins its old mesh with a token"
        click.echo(addressed(f"{what}: run `meshmoe key list` to check"))
    _report_damage(chats, file)


def _running_state(socket_path: Path) -> Path | None:
    with suppress(NoNodeError):
        return Path(os.fsdecode(NodeClient(socket_path).get("/mesh/state")))
    return None


def _summary(keys: int, chats: int, presets: int, settings: int) -> str:
    *first, last = map(plural, (keys, chats, presets, settings), ("key", "chat", "preset", "setting"))
    return in_words([", ".join(first), last])


def _report_damage(chats: Counter[Outcome], place: Path) -> None:
    if chats["damaged"]:
        what = f"left out {plural(chats['damaged'], 'chat')} because of damage in {place}"
        raise MeshmoeError(f"{what}: an older backup may have what is missing")


# -- the file ----------------------------------------------------------------------------------------------------------


def _is_backup(file: Path) -> bool:
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as opened:
                header = opened.read(72)
            return header.startswith(b"SQLite format 3\0") and header[68:] == _APPLICATION_ID.to_bytes(4)
    return False


@contextmanager
def _new_backup(file: Path) -> Iterator[sqlite3.Connection]:
    """Yield an empty database, which durably replaces a file if the block succeeds."""
    partial_file = file.with_name(f"{file.name}.part")
    try:
        system.remove(partial_file)
        os.close(system.open_to_write(partial_file, 0o600))
        with closing(connect(partial_file)) as database:
            # One flush at the end is enough. The journal is only for undoing a damaged chat.
            database.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
            database.execute(f"PRAGMA application_id = {_APPLICATION_ID}")
            yield database
        system.sync_files([partial_file])
        system.replace(partial_file, file)
        system.sync_directory(file.parent)
    except (OSError, sqlite3.Error) as error:
        reason = f"{error.filename or file}: {error.strerror}" if isinstance(error, OSError) else f"{file}: {error}"
        raise MeshmoeError(f"no backup was written ({reason}): check the path, and its disk's free space") from None
    finally:
        with suppress(OSError):
            system.remove(partial_file)


@contextmanager
def _opened_backup(file: Path) -> Iterator[tuple[sqlite3.Connection, _Saved]]:
    if not _is_backup(file):
        problem = "is not a backup" if os.access(file, os.R_OK) else "cannot be read"
        raise ConfigError(f"{file} {problem}: give a file that `meshmoe backup FILE` has written")
    try:
        with closing(connect(file)) as database:
            (record,) = database.execute("SELECT CAST(record AS BLOB) FROM saved").fetchone() or (b"",)
            yield database, msgspec.json.decode(record or b"", type=_Saved)
    except (sqlite3.Error, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ConfigError(f"{file} is damaged or incomplete ({error}): copy it again, or use an older one") from None


# -- its parts ---------------------------------------------------------------------------------------------------------


def _collect(state: Path) -> _Saved:
    return _Saved(
        created_s=int(time.time()),
        keys=api_keys_of(state),
        guests=[line for line in _browsers(state) if " " in line and not line.endswith(f" {OWNER.id}")],
        usage=read_books(state).by_id,
        presets=read_created(own_models_dir()),
        settings=settings_text(settings_path()),
        api_key=kept_key_path().read_bytes() if kept_key_path().exists() else b"",
        terminal_chats={file.name: file.read_bytes() for file in chats_dir().glob("*.json")},
    )


def _browsers(state: Path) -> list[str]:
    with suppress(FileNotFoundError):
        return (state / PAGE_KEYS_FILE).read_text("ascii", "replace").splitlines()
    return []


def _heir_of(keys: KeyTable, account: str) -> str | None:
    """Return the account that a backup's has become since, or None if it has been erased."""
    if (record := keys.get(account)) is None:
        return account
    return None if record.is_erased else keys.person_of(record)


def _restore_guests(state: Path, guests: list[str]) -> None:
    if guests:
        lines = dict.fromkeys([*_browsers(state), *guests])
        durable.store(state / PAGE_KEYS_FILE, "".join(f"{line}\n" for line in lines).encode())


def _restore_usage(state: Path, saved: dict[str, Book]) -> None:
    """Add books as those of other nodes. The node that has written one may have counted on."""
    books = read_books(state)
    for book in saved.values():
        for usage in book.callers.values():
            usage.chats = 0  # the running nodes report where they are now
    books.by_id = saved | books.by_id
    durable.store(state / USAGE_FILE, msgspec.msgpack.encode(books))


def _restore_terminal_chats(files: dict[str, bytes]) -> int:
    by_path = {chats_dir() / system.file_name(Path(name).name): content for name, content in files.items()}
    new = {path: content for path, content in by_path.items() if not os.path.lexists(path)}
    for path, content in new.items():
        durable.store(path, content)
    return len(new)


def _restore_presets(presets: list[CreatedModel]) -> int:
    """Add the records that are missing. Each finds its weights by their digests, once those are on this machine."""
    if (models_dir := own_models_dir()) is None:
        return 0
    names = {model.name.lower() for model in read_created(models_dir)}
    new = [preset for preset in presets if preset.name.lower() not in names]
    for preset in new:
        durable.store(record_path(models_dir, preset.name), msgspec.json.encode(preset))
    return len(new)


def _restore_settings(saved: str) -> tuple[int, list[str]]:
    """Add the settings that this machine lacks. Returns their number, and the keys of those that it has otherwise."""
    path = Path(os.path.realpath(settings_path()))
    text = settings_text(path)
    own = {setting.key: setting.value for setting in parse_settings(text)}
    settings = parse_settings(saved)
    skipped = [setting for setting in settings if setting.key in own or setting.key in _OF_MACHINE]
    if len(skipped) < len(settings):
        if path.exists() and not path.is_file():
            raise ConfigError(f"{path} is not a file, so no setting was restored: name another with $MESHMOE_SETTINGS")
        skipped_lines = {index for setting in skipped for index in setting.lines}
        lines = [line for index, line in enumerate(saved.split("\n")) if index not in skipped_lines]
        durable.store(path, "\n".join([*filter(None, [text.rstrip("\n")]), *lines]).encode())
        forget_settings()
    return len(settings) - len(skipped), [setting.key for setting in skipped if own.get(setting.key) != setting.value]
