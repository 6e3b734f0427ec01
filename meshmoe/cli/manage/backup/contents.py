"""What a backup holds besides the page's chats: collects it, and merges it into the files of another machine."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.api.callers import OWNER
from meshmoe.api.chats.database import Lineage
from meshmoe.cli.chat.files import chats_dir
from meshmoe.cli.manage.backup.settings import content_of, named_files
from meshmoe.cli.starting.api_key import portable_api_key
from meshmoe.core.files import settings_path, settings_text
from meshmoe.core.system import system
from meshmoe.library.created import CreatedModel, read_created, record_path
from meshmoe.library.places import own_models_dir
from meshmoe.mesh.admission.api_keys import KeyRecord
from meshmoe.state.paths import PAGE_KEYS_FILE
from meshmoe.state.security import api_keys_of
from meshmoe.state.usage_file import USAGE_FILE, Book, read_books

type Files = dict[Path, bytes]
"""The new content of some files."""


class Saved(msgspec.Struct):
    """All of a backup but the web page's chats. A new field needs a default.

    Attributes:
        created_s: The Unix time of the backup.
        keys: The mesh's API keys, which have only hashes.
        guests: The lines of `PAGE_KEYS_FILE` for browsers that have chats of their own.
        usage: The books of usage, by id.
        presets: The created models.
        settings: The text of the settings file.
        api_key: See `portable_api_key`.
        terminal_chats: The files of `chats_dir`, by name.
        files: The content of the files that settings name, by the setting's key.
        lineage: That of the chats' file.
    """

    created_s: int
    keys: list[KeyRecord] = []
    guests: list[str] = []
    usage: dict[str, Book] = {}
    presets: list[CreatedModel] = []
    settings: str = ""
    api_key: bytes = b""
    terminal_chats: dict[str, bytes] = {}
    files: dict[str, bytes] = {}
    lineage: Lineage = Lineage()


def collect(state: Path, lineage: Lineage) -> Saved:
    """Read all that a backup holds besides the page's chats. Raises `MeshmoeError` and `OSError`."""
    settings = settings_text(settings_path())
    contents = {key: content_of(path) for key, path in named_files(settings).items()}
    files = {key: content for key, content in contents.items() if content is not None}  # the command reports the rest
    return Saved(
        created_s=int(time.time()),
        keys=api_keys_of(state),
        guests=[line for line in _browsers(state) if " " in line and not line.endswith(f" {OWNER.id}")],
        usage=read_books(state).by_id,
        presets=read_created(own_models_dir()),
        settings=settings,
        api_key=portable_api_key(),
        terminal_chats={file.name: file.read_bytes() for file in chats_dir().glob("*.json")},
        files=files,
        lineage=lineage,
    )


def _browsers(state: Path) -> list[str]:
    with suppress(FileNotFoundError):
        return (state / PAGE_KEYS_FILE).read_text("ascii", "replace").splitlines()
    return []


def with_guests(state: Path, guests: list[str]) -> Files:
    """Add the keys of browsers that have chats of their own."""
    lines = dict.fromkeys([*_browsers(state), *guests])
    return {state / PAGE_KEYS_FILE: "".join(f"{line}\n" for line in lines).encode()} if guests else {}


def with_usage(state: Path, saved: dict[str, Book]) -> Files:
    """Add books as those of other nodes. The node that has written one may have counted on."""
    books = read_books(state)
    for book in saved.values():
        for usage in book.callers.values():
            usage.chats = 0  # the running nodes report where they are now
    books.by_id = saved | books.by_id
    return {state / USAGE_FILE: msgspec.msgpack.encode(books)}


def missing_terminal_chats(files: dict[str, bytes]) -> Files:
    """Return the saved chats of ``meshmoe run`` that this machine lacks, or has only as an empty file."""
    by_path = {chats_dir() / system.file_name(Path(name).name): content for name, content in files.items()}
    return {path: content for path, content in by_path.items() if not os.path.lexists(path) or _is_empty(path)}


def _is_empty(path: Path) -> bool:
    return path.is_file() and not path.stat().st_size


def missing_presets(presets: list[CreatedModel]) -> Files:
    """Return the records that are missing. Each finds its weights by their digests, once those are on this machine."""
    if (models_dir := own_models_dir()) is None:
        return {}
    names = {model.name.lower() for model in read_created(models_dir)}
    new = [preset for preset in presets if preset.name.lower() not in names]
    return {record_path(models_dir, preset.name): msgspec.json.encode(preset) for preset in new}
