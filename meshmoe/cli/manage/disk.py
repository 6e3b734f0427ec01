"""``meshmoe disk``: list everything that meshmoe keeps on this machine, and delete it."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click

from meshmoe.api.chats.copying import count_chats
from meshmoe.cli.advice import addressed
from meshmoe.cli.chat.files import chats_dir
from meshmoe.cli.client import NodeClient
from meshmoe.cli.manage.backup.settings import restored_dir
from meshmoe.cli.manage.models import delete_model, remove_packed
from meshmoe.cli.options import socket_option
from meshmoe.cli.starting.api_key import kept_key_path
from meshmoe.cli.starting.own_mesh import chosen_state_note
from meshmoe.core.errors import ConfigError, MeshmoeError, NoNodeError
from meshmoe.core.files import PACKED, settings_path, storage_dir, storage_note, user_dir
from meshmoe.core.units import format_size
from meshmoe.library.created import created_dir
from meshmoe.library.dependents import what_depends_on
from meshmoe.library.inventory import FolderKind, directory_bytes, list_models
from meshmoe.library.places import list_copies
from meshmoe.state.paths import (
    CHATS_FILE,
    KV_FILES,
    MODELS,
    cache_dirs,
    download_dirs,
    is_running,
    state_dirs,
    weight_dirs,
)
from meshmoe.state.security import KEY_FILE

_WEIGHTS = {
    "fetched": "download of {}",
    "peers": "{}, copied from the mesh",
    "packed": "cache: packed copy of {}",
    "pinned": "weights of {}, kept for created models",
}

_HEX = "[0-9a-f]"
_DIGEST = _HEX * 40
_KV_FOLDER = _HEX * 24
_BY_DIGEST = ("gguf", "headers", "encoders", "trunks")

_CACHES = (
    f"{_DIGEST}.msgpack",
    f"{_DIGEST}.*.part",
    *(f"{folder}/*{_DIGEST}*" for folder in _BY_DIGEST),
    ".info-*",
    "emulated",
    "gpu-self-test",
    "http",
    "imports",
    "kernels",
    "library",
    "lifecycle",
    "rivals",
    "wires",
)
"""Patterns for what meshmoe writes into a cache directory, besides `PACKED`. Nothing else is deleted there.

The XDG variables, ``storage`` or a link can make that directory the one with the downloads, keys or the user's files.
"""


class _Kept(NamedTuple):
    """Files other than weights, with a description and the place to show for them."""

    what: str
    place: Path
    paths: list[Path]
    is_cache: bool = False

    @property
    def size_bytes(self) -> int:
        """The size of all its files."""
        return sum(directory_bytes(path) if path.is_dir() else path.lstat().st_size for path in self.paths)


@click.command()
@click.option("--clean", is_flag=True, help="Delete the caches that no running node uses. They are rebuilt on demand.")
@click.option("--erase", is_flag=True, help="Delete everything, even chats, keys and settings, as before uninstalling.")
@click.option("--yes", is_flag=True, help="Erase without asking.")
@socket_option
def disk(clean: bool, erase: bool, yes: bool, socket_path: Path) -> None:
    """List everything that meshmoe keeps on this machine, or delete it.

    `meshmoe rm MODEL` deletes one model. Your own model files and Ollama's are neither listed nor deleted. A directory
    that was given with `meshmoe join --state` is found only if it is in the settings.
    """
    if erase:
        if running := _running_node(socket_path):
            raise MeshmoeError(f"the node {running} is running: stop it with `meshmoe leave` first")
        if yes:
            _warn_of_losses()
        else:
            _confirm()
        _erase()
    elif clean:
        _clean(has_node=bool(_running_node(socket_path)))
    else:
        _show()
        click.echo(addressed("`meshmoe rm MODEL` deletes a model, --clean the caches, and --erase everything"))


def _running_node(socket_path: Path) -> str:
    """Say where a node is running, or return an empty string. One that has its own ``--state`` shows at its socket."""
    if running := [state for state in state_dirs() if is_running(state)]:
        return f"in {running[0]}"
    try:
        NodeClient(socket_path).get("/health")
    except (NoNodeError, ConfigError):
        return ""
    except MeshmoeError:  # it does not serve yet
        pass
    return f"at {socket_path}"


def _weights() -> list[tuple[str, FolderKind, Path]]:
    """List the folders of all models, each after the model's name and its own kind."""
    rows = list_models(None, list_copies())
    return [(row.name, kind, Path(path)) for row in rows for path, kind in row.folders.items()]


def _show() -> None:
    weights = _weights()
    others = [(one.size_bytes, one.what, str(one.place)) for one in _other_files()]
    rows = others + [(directory_bytes(path), _WEIGHTS[kind].format(name), str(path)) for name, kind, path in weights]
    total_bytes = directory_bytes(*(path for *_, path in weights)) + sum(row[0] for row in others)
    width = max((len(what) for _, what, _ in rows), default=0)
    for size_bytes, what, place in sorted(rows, reverse=True):
        click.echo(f"{format_size(size_bytes):>9}  {what:{width}}  {place}")
    click.echo(f"{format_size(total_bytes):>9}  in all")


def _other_files() -> Iterator[_Kept]:
    found = []
    for cache in cache_dirs():
        paths = [path for pattern in _CACHES for path in cache.glob(pattern) if not _is_state(path)]
        found.append(_Kept("cache: compiled code and digests", cache, paths, is_cache=True))
    for state in filter(_is_state, state_dirs()):
        for prompts in (place / KV_FILES for place in weight_dirs(state)):
            paths = list(prompts.glob(f"{_KV_FOLDER}*"))
            found.append(_Kept(f"cache: long prompts of node {state.name}", prompts, paths, is_cache=True))
        chats = list(state.glob(f"{CHATS_FILE}*"))
        found.append(_Kept(f"chats of the web page of node {state.name}", state / CHATS_FILE, chats))
        others = _children(state, MODELS, KV_FILES, *(file.name for file in chats))
        found.append(_Kept(f"keys and membership of node {state.name}", state, others))
    created = created_dir(download_dirs()[-1])
    found.append(_Kept("Modelfiles of created models", created, list(created.glob("*.json*"))))
    found.append(_Kept("saved chats and input history", chats_dir(), [chats_dir()]))
    if settings_path().is_file():
        found.append(_Kept("settings", settings_path(), [settings_path()]))
    found.append(_Kept("API key", kept_key_path(), [kept_key_path()]))
    found.append(_Kept("files of restored settings", restored_dir(), [restored_dir()]))
    return (one for one in found if any(path.exists() for path in one.paths))


def _is_state(directory: Path) -> bool:
    """Return whether a node has run in a directory. Where the XDG variables are equal, others lie beside those."""
    with suppress(OSError):  # it may belong to another user
        return any((directory / name).is_file() for name in ("owner", KEY_FILE))
    return False


def _is_chosen(state: Path) -> bool:
    """Return whether the user has chosen a state directory's place, with the setting or with a link."""
    return state.resolve().parent != user_dir("state").resolve()


def _children(directory: Path, *left_out: str) -> list[Path]:
    return [path for path in directory.glob("*") if path.name not in left_out]


def _clean(*, has_node: bool) -> None:
    for _, kind, folder in _weights():
        if kind == "packed":
            remove_packed(folder)
    if has_node:
        click.echo("a node is running, so the other caches were kept")
        return
    for kept in _other_files():
        if kept.is_cache:
            _delete(kept)


def _warn_of_losses() -> None:
    ours = [copy for copy in list_copies() if copy.place in ("fetched", "peers")]
    for loss in dict.fromkeys(filter(None, map(what_depends_on, ours))):
        click.echo(f"warning: {loss}", err=True)
    for state in filter(_is_state, state_dirs()):
        with suppress(MeshmoeError):  # unreadable chats are lost already
            if count := count_chats(state):
                what = f"the web page's chats ({count:,}) of node {state.name} are only on this machine"
                click.echo(addressed(f"warning: {what}, unless `meshmoe backup FILE` has saved them"), err=True)


def _confirm() -> None:
    if not sys.stdin.isatty():
        raise ConfigError("--erase deletes all downloads, chats, keys and settings: confirm that with --yes")
    _show()
    _warn_of_losses()
    click.confirm("Delete all of this? This machine then needs a new token to join its mesh", abort=True)


def _erase() -> None:
    """Delete the weights by their own rules, which spare the user's files, and then all that is meshmoe's alone."""
    for kept in list(_other_files()):  # first, so that no weights are kept for them
        if kept.place == created_dir(download_dirs()[-1]):
            _delete(kept)
    for _, kind, folder in _weights():
        if kind == "pinned":
            _delete(_Kept("weights of created models", folder, [folder]))
        elif kind != "packed" and folder.exists():
            try:
                delete_model(str(folder), None, force=True)
            except MeshmoeError as error:
                click.echo(f"kept {folder}: {error}")
    _clean(has_node=False)
    for kept in list(_other_files()):
        if kept.place in state_dirs() and _is_state(kept.place) and _is_chosen(kept.place):
            click.echo(f"kept {kept.place}, which you have chosen and which may hold other files: remove it yourself")
        else:
            _delete(kept)
    directories = sorted(_own_directories(), reverse=True)
    with suppress(OSError):  # after the listing, which would write it again
        storage_note().unlink()
    with suppress(OSError):
        chosen_state_note().unlink()
    for directory in directories:
        with suppress(OSError):  # only empty directories go
            directory.rmdir()


def _own_directories() -> Iterator[Path]:
    """Yield the directories that meshmoe creates for its files."""
    yield from (user_dir("state"), user_dir("data"), user_dir("config"))
    if (storage := storage_dir()) is not None:
        yield from (storage, storage / "nodes")
    for downloads in download_dirs():
        yield from (downloads, *downloads.glob("*"), created_dir(downloads), created_dir(downloads) / "weights")
    for cache in cache_dirs():
        yield from (cache, *(cache / name for name in (PACKED, *_BY_DIGEST)), *(cache / PACKED).glob("*"))
    for place in (place for state in state_dirs() if not _is_chosen(state) for place in weight_dirs(state)):
        yield from (place, place / MODELS, place / KV_FILES)


def _delete(kept: _Kept) -> None:
    size_bytes = kept.size_bytes
    try:
        for path in kept.paths:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
    except OSError as error:
        raise MeshmoeError(f"cannot delete {error.filename}: {error.strerror}") from None
    click.echo(f"deleted {format_size(size_bytes)} ({kept.what}) in {kept.place}")
