"""The commands ``meshmoe backup`` and ``meshmoe restore``."""

from __future__ import annotations

import os
import shutil
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import click

from meshmoe.api.chats.copying import Digests, chats_file, stage_chats
from meshmoe.api.chats.database import UnavailableError, side_files
from meshmoe.cli.advice import addressed
from meshmoe.cli.client import NodeClient
from meshmoe.cli.manage.backup import contents
from meshmoe.cli.manage.backup.contents import Saved
from meshmoe.cli.manage.backup.file import (
    Backup,
    DamagedBackupError,
    is_backup,
    opened_backup,
    workspace_for,
    write_backup,
)
from meshmoe.cli.manage.backup.losses import damaged_chats, diverged_chats, losses
from meshmoe.cli.manage.backup.settings import Machine, has_content, named_files, restored_settings
from meshmoe.cli.options import PATH, socket_option
from meshmoe.cli.starting.api_key import holds_api_key, kept_key_path
from meshmoe.cli.starting.own_mesh import usual_state
from meshmoe.core.config import parse_settings
from meshmoe.core.errors import ConfigError, MeshmoeError, NoNodeError
from meshmoe.core.ids import in_words
from meshmoe.core.system import system
from meshmoe.core.units import plural
from meshmoe.mesh.admission.api_keys import KeyTable
from meshmoe.state.paths import is_running, own_state
from meshmoe.state.replacing import replace_together
from meshmoe.state.security import with_api_keys

_WORKSPACE = ".meshmoe-restoring"

_state_option = click.option("--state", type=PATH, metavar="DIR", help="The node's state directory.")


@click.command()
@click.argument("file", type=PATH)
@_state_option
@socket_option
def backup(file: Path, state: Path | None, socket_path: Path) -> None:
    """Save this machine's keys, chats, usage, presets and settings in FILE, unencrypted and without weights.

    An earlier backup in FILE stays if it has anything that this machine has lost.
    """
    state = state or _running_state(socket_path) or usual_state(socket_path)
    if not state.is_dir():
        raise ConfigError(f"there is no state directory {state}: give the node's with --state")
    target = Path(os.path.realpath(file))
    if has_content(file) and not is_backup(file):
        problem = "is not a backup" if os.access(file, os.R_OK) else "cannot be read"
        raise ConfigError(f"{file} exists, and {problem}: give another file")
    with _explained("no backup was written", file), workspace_for(target) as workspace:
        saved, chats = write_backup(workspace / "backup", state)
        if has_content(target):
            _make_way(target, state, saved, chats)
        system.replace(workspace / "backup", target)
        system.sync_directory(target.parent)
    keys_count = sum(not key.is_revoked for key in saved.keys)
    summary = _summary(keys_count, _count(saved, chats), len(saved.presets), len(parse_settings(saved.settings)))
    click.echo(f"saved {summary} in {file}")
    unreadable = [path for key, path in named_files(saved.settings).items() if key not in saved.files]
    if saved.api_key and not holds_api_key(saved.api_key):
        unreadable.append(kept_key_path())
    for path in unreadable:
        click.echo(f"warning: {path} cannot be read, so it is not in the backup", err=True)
    if damaged := damaged_chats({}, chats):
        what = f"left out {plural(len(damaged), 'chat')} because of damage in {state}"
        raise MeshmoeError(f"{what}: an older backup may have what is missing")


def _make_way(file: Path, state: Path, saved: Saved, chats: Digests) -> None:
    """Raise `MeshmoeError` if an earlier backup must stay. A damaged one cannot be compared, so it is set aside."""
    try:
        with opened_backup(file) as earlier:
            _require_no_loss(earlier, file, state, saved, chats)
    except DamagedBackupError:
        names = (file.with_name(f"{file.name}.damaged-{number}") for number in count(1))
        aside = next(name for name in names if not os.path.lexists(name))
        system.replace(file, aside)
        click.echo(f"warning: the earlier backup is damaged, and is now {aside}", err=True)


def _require_no_loss(earlier: Backup, file: Path, state: Path, saved: Saved, chats: Digests) -> None:
    restore_it = f"`meshmoe restore {system.shell_word(str(file))}`"
    if damaged := damaged_chats(earlier.chats, chats):
        what = f"{state} has {plural(len(damaged), 'damaged chat')}, which {file} may still have whole"
        remedy = f"delete #chat/{damaged[0]} on the page and run {restore_it}, or give another file"
        raise MeshmoeError(f"{what}, so that backup is unchanged: {remedy}")
    if diverged := diverged_chats(earlier.chats, chats):
        what = f"{state} has {plural(len(diverged), 'chat')} with changes of its own, but without some that {file} has"
        remedy = f"give another file, or export and delete #chat/{diverged[0]} on the page and run {restore_it}"
        raise MeshmoeError(f"{what}, so that backup is unchanged: {remedy}")
    if lost := losses(earlier, saved, chats):
        what = f"{state} has lost {in_words(lost)}"
    elif _is_empty(saved, chats) and not _is_empty(earlier.saved, earlier.chats):
        what = f"{state} has no keys, chats or presets"
    else:
        return
    remedy = f"run {restore_it} to bring back what is missing, or give another file"
    raise MeshmoeError(f"{what}, so the backup in {file} is unchanged: {remedy}")


def _count(saved: Saved, chats: Digests) -> int:
    """Count the whole chats. The record without an id has the defaults for new ones."""
    return len(saved.terminal_chats) + sum(bool(key[1]) and digests is not None for key, digests in chats.items())


def _is_empty(saved: Saved, chats: Digests) -> bool:
    return not (_count(saved, chats) or saved.keys or saved.presets)


@click.command()
@click.argument("file", type=PATH)
@_state_option
@socket_option
def restore(file: Path, state: Path | None, socket_path: Path) -> None:
    """Add what a backup has and this stopped node lacks, including chats that were deleted since.

    Settings with which this machine would not start are left out, and named.
    """
    running = None if state is not None else _running_state(socket_path)
    state = state or running or usual_state(socket_path)
    if running is not None or is_running(state):
        raise MeshmoeError(f"the node in {state} is running: stop it with `meshmoe leave` first")
    with opened_backup(file) as opened, own_state(state, socket_path), _explained("nothing was restored", state):
        workspace = chats_file(state).with_name(_WORKSPACE)
        shutil.rmtree(workspace, ignore_errors=True)
        workspace.parent.stat()  # a link may lead to a disk that is not mounted
        system.make_private_directory(workspace)
        try:
            report = _restore(opened, state, workspace)
        finally:
            shutil.rmtree(workspace, ignore_errors=True)
    click.echo("\n".join(report))


def _restore(opened: Backup, state: Path, workspace: Path) -> list[str]:
    """Prepare all files, and then replace them together. Returns the lines for the user."""
    saved = opened.saved
    keys = with_api_keys(state, saved.keys)
    heir_of = partial(_heir_of, KeyTable(keys.records))
    chats = stage_chats(opened.database, opened.chats, saved.lineage, state, workspace, heir_of)
    terminal_chats = contents.missing_terminal_chats(saved.terminal_chats)
    presets = contents.missing_presets(saved.presets)
    machine = Machine(state, workspace, has_keys=bool(keys.records))
    settings = restored_settings(saved.settings, saved.files, saved.api_key, machine)
    files = keys.files | terminal_chats | presets | settings.files
    files |= contents.with_guests(state, saved.guests) | contents.with_usage(state, saved.usage)
    place = chats_file(state)
    replace_together({**files, place: chats.file}, deleted=side_files(place))
    summary = _summary(keys.added, chats.added + len(terminal_chats), len(presets), settings.count)
    report = [f"restored {summary}, for the node in {state}"]
    if chats.present:
        report.append(f"kept this machine's version of {plural(chats.present, 'chat')}")
    if settings.kept:
        report.append(f"kept this machine's settings for {', '.join(settings.kept)}")
    for group, reason in settings.refused.items():
        report.append(f"left out the setting{'s' * (len(group) > 1)} {in_words(list(group))}: {reason}")
    if keys.added:
        day = time.strftime("%Y-%m-%d %H:%M", time.localtime(saved.created_s))
        what = f"a key that was revoked after {day} works here until this node joins its old mesh with a token"
        report.append(addressed(f"{what}: run `meshmoe key list` to check"))
    return report


def _heir_of(keys: KeyTable, account: str) -> str | None:
    """Return the account that a backup's has become since, or None if it has been erased."""
    if (record := keys.get(account)) is None:
        return account
    return None if record.is_erased else keys.person_of(record)


@contextmanager
def _explained(outcome: str, place: Path) -> Iterator[None]:
    """Turn the failure of a disk into one line that begins with the outcome."""
    try:
        yield
    except (OSError, sqlite3.Error, UnavailableError) as error:
        reason = f"{error.filename or place}: {error.strerror}" if isinstance(error, OSError) else f"{place}: {error}"
        raise MeshmoeError(f"{outcome} ({reason}): check the path, and its disk's free space") from None


def _running_state(socket_path: Path) -> Path | None:
    with suppress(NoNodeError):
        return Path(os.fsdecode(NodeClient(socket_path).get("/mesh/state")))
    return None


def _summary(keys: int, chats: int, presets: int, settings: int) -> str:
    *first, last = map(plural, (keys, chats, presets, settings), ("key", "chat", "preset", "setting"))
    return in_words([", ".join(first), last])
