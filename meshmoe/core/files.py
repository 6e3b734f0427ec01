"""File helpers: the user's directories and settings, the socket's path, text encodings, atomic writes and locks."""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import re
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from meshmoe.core.errors import CapacityError, CheckpointError, ConfigError, MeshmoeError
from meshmoe.core.system import UserDir, system
from meshmoe.core.units import format_size

if TYPE_CHECKING:
    from meshmoe.core.config import Setting

PACKED = "packed"
"""The cache subdirectory for weights that are repacked for the kernels (`meshmoe.native.packed_files`)."""

SETTINGS_VARIABLE = "MESHMOE_SETTINGS"
NO_SETTINGS_VARIABLE = "MESHMOE_NO_SETTINGS"
"""Does what ``meshmoe join --no-settings`` does."""

SOCKET_VARIABLE = "MESHMOE_SOCKET"
SOCKET_NAME = "meshmoe.sock"
RUNTIME_DIRS = Path("/run/user")
"""The directory in which systemd creates each user's runtime directory."""

_PATH_BYTES_MAX = system.socket_path_bytes_max
"""Maximum length of a Unix socket's path, or None on a system without Unix sockets."""

_DIR_VARIABLES: dict[UserDir, str] = {
    "state": "XDG_STATE_HOME",
    "cache": "XDG_CACHE_HOME",
    "data": "XDG_DATA_HOME",
    "config": "XDG_CONFIG_HOME",
}


def user_dir(kind: UserDir) -> Path:
    """Return meshmoe's directory of a kind: under its XDG variable if that is absolute, or else the system's default.

    Raises:
        ConfigError: The variable is not set, and this user has no home directory.
    """
    named = os.environ.get(_DIR_VARIABLES[kind])
    if named and Path(named).is_absolute():
        return Path(named) / "meshmoe"
    try:
        return system.user_dir(kind)
    except RuntimeError:
        raise ConfigError(f"this user has no home directory: set $HOME or ${_DIR_VARIABLES[kind]}") from None


def settings_path() -> Path:
    """Return the path of the settings file, which need not exist. Raises what `user_dir` does."""
    named = os.environ.get(SETTINGS_VARIABLE)
    return at_home(named) if named else user_dir("config") / "settings.toml"


def settings_text(path: Path) -> str:
    """Return the text of a settings file, which is empty if there is none. Raises `ConfigError` if it is unreadable."""
    try:
        return decode_text(path.read_bytes())
    except OSError as error:
        if not os.path.lexists(path):  # as under a home directory that this user may not enter
            return ""
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"cannot read {path}: {error}") from None


def read_settings() -> list[Setting]:
    """Return the statements of the settings file. A process reads it once, so a running node ignores later changes.

    Raises:
        ConfigError: The file cannot be read.
    """
    try:
        path = settings_path()
    except ConfigError:  # a user without a home directory has no settings
        return []
    return _settings_in(path)


@cache
def _settings_in(path: Path) -> list[Setting]:
    if not (text := settings_text(path)):
        return []
    from meshmoe.core.config import parse_settings  # most users have no file, and need not wait for this import

    return parse_settings(text)


def forget_settings() -> None:
    """Have this process read the settings file again, after it has changed it."""
    _settings_in.cache_clear()


def setting_error(setting: Setting, problem: str) -> ConfigError:
    """Return an error that names a statement's file, line and key, followed by ``problem``."""
    return ConfigError(f"{settings_path()}, line {setting.lines.start + 1}: {setting.key[:60]} {problem}")


def path_setting(key: str) -> Path | None:
    """Return the path that the settings file gives for a key, or None. Raises `ConfigError` for an invalid one."""
    path = None
    for setting in read_settings():
        if setting.key != key:
            continue
        if setting.problem:
            raise setting_error(setting, setting.problem)
        if not isinstance(setting.value, str) or not (path := at_home(setting.value)).is_absolute():
            raise setting_error(setting, "must be one absolute path, or start with ~")
    return path


def storage_dir() -> Path | None:
    """Return the directory for all weights and caches if the setting ``storage`` chooses one, and otherwise None.

    It is the subdirectory ``meshmoe`` of that setting, so that the user's own files are never taken for meshmoe's.

    Raises:
        ConfigError: The setting is invalid.
        CheckpointError: It cannot be written, or has vanished since it was last used. No other place is used instead,
            and neither is the empty mount point of a drive, because that could fill a small disk.
    """
    if (storage := path_setting("storage")) is None:
        return None
    is_known = _is_noted(storage)
    if is_known and not os.path.isdir(storage / "meshmoe"):  # noqa: PTH112 - `Path` raises where access is denied
        raise CheckpointError(
            f"storage {storage} no longer has meshmoe's files: mount its drive, or start empty there with "
            f"`meshmoe settings set storage {system.shell_word(str(storage))}`"
        )
    with suppress(OSError):
        storage.mkdir(exist_ok=True)  # a missing parent may be a drive that is not mounted
    if not storage.is_dir() or not os.access(storage, os.W_OK | os.X_OK):
        raise CheckpointError(
            f"storage {storage} is missing or cannot be written: mount its drive, or change it in {settings_path()}"
        )
    if not is_known:
        start_storage(storage)
    return storage / "meshmoe"


def start_storage(storage: Path) -> None:
    """Create meshmoe's directory in a ``storage``, and note that it must be there from now on. Never fails."""
    with suppress(OSError, MeshmoeError):
        if is_usable(storage / "meshmoe"):
            write_whole(storage_note(), os.fsencode(storage))


def storage_note() -> Path:
    """Return the file that names the ``storage`` which was last used. Raises what `user_dir` does."""
    return user_dir("config") / "last-storage"


def _is_noted(storage: Path) -> bool:
    with suppress(OSError, ConfigError):
        return storage_note().read_bytes() == os.fsencode(storage)
    return False


def cache_dir() -> Path:
    """Return the cache directory, which all nodes of this user share for compiled code and digests of model files.

    If the user's cache is not writable, this falls back to a private temporary directory.
    """
    if (storage := storage_dir()) is not None:
        is_usable(storage / "cache")  # creates it
        return storage / "cache"
    try:
        usual = user_dir("cache")
    except ConfigError:
        usual = None
    if usual is not None and is_usable(usual):
        return usual
    private = private_dir()
    if is_usable(private) and is_private(private):
        return private / "cache"
    return Path(tempfile.mkdtemp(prefix="meshmoe-"))


def is_usable(directory: Path) -> bool:
    """Create a directory if necessary, and return whether files can be created in it."""
    try:
        system.make_private_directory(directory)
    except OSError:
        return False
    return os.access(directory, os.W_OK | os.X_OK)


def private_dir() -> Path:
    """Return the path of this user's temporary directory. Check it with `is_private` before use."""
    try:
        root = tempfile.gettempdir()
    except FileNotFoundError:  # no temporary directory is writable; the caller will report that
        root = "/tmp"  # noqa: S108 - callers check `is_private` before they store anything there
    return Path(root) / f"meshmoe-{system.user_tag()}"


def is_private(directory: Path) -> bool:
    """Return whether only this user can access a directory. Another user could have created it, or a link, first."""
    return system.is_private(directory) and directory.is_dir()


def default_socket_path() -> Path:
    """Return the socket path to use when none is given.

    This is ``$MESHMOE_SOCKET`` or the setting ``socket``, if either is set.

    Otherwise it is ``meshmoe/meshmoe.sock`` in the user's runtime directory, or ``meshmoe-UID/meshmoe.sock`` in the
    temporary directory if there is none. Shells started by cron, su and ssh differ in ``$XDG_RUNTIME_DIR``, so a place
    that already has a socket is preferred. On Windows it is ``meshmoe.sock`` beside the default state directory.
    """
    named = os.environ.get(SOCKET_VARIABLE)
    if named:
        return at_home(named)
    if (chosen := path_setting("socket")) is not None:
        return chosen
    if _PATH_BYTES_MAX is None:
        return system.user_dir("state").with_name(SOCKET_NAME)
    places = [RUNTIME_DIRS / system.user_tag() / "meshmoe", private_dir()]
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    if runtime and Path(runtime).is_absolute() and Path(runtime).is_dir():
        places.insert(0, Path(runtime) / "meshmoe")
    else:
        places.reverse()
    return next((place for place in places if _has_socket(place)), places[0]) / SOCKET_NAME


def _has_socket(directory: Path) -> bool:
    try:
        return is_private(directory) and (directory / SOCKET_NAME).is_socket()
    except OSError:
        return False


def check_length(path: Path) -> None:
    """Reject a socket path that is too long, with a clearer message than the kernel's.

    Raises:
        ConfigError: It is too long.
    """
    length_bytes = len(os.fsencode(path))
    if _PATH_BYTES_MAX is not None and length_bytes > _PATH_BYTES_MAX:
        raise ConfigError(
            f"socket path {path} has {length_bytes} bytes, a Unix socket allows {_PATH_BYTES_MAX}: "
            "give a shorter one with --socket"
        )


def prepare_directory(path: Path) -> None:
    """Create a private directory for the socket ``path``, unless it exists.

    Raises:
        ConfigError: It cannot be created, or the default directory is not private to this user.
    """
    directory = path.parent
    try:
        system.make_private_directory(directory)
        private = is_private(directory)
    except OSError as error:
        raise ConfigError(
            f"cannot make the directory {directory} of the socket: {error.strerror}: give another path with --socket"
        ) from error
    if path == private_dir() / SOCKET_NAME and not private:
        raise ConfigError(f"{directory} is not a private directory of this user: give another path with --socket")


def decode_text(data: bytes) -> str:
    """Decode a file of settings, keys or a model in any Unicode encoding, and apply `with_newlines`.

    No legacy encoding is guessed, because a wrong letter would go unnoticed in a key or a path.

    Raises:
        ValueError: The bytes are not valid text. The message names the line and says what to do.
    """
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise _refusal(data.count(b"\n", 0, error.start) + 1, encoding) from None
    return with_newlines(text)


def with_newlines(text: str) -> str:
    """Normalize the line endings of a text to ``\\n``."""
    return text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")


def text_lines(stream: io.BufferedReader) -> Iterator[str]:
    """Decode a stream like `decode_text`, and yield each line without its ending as soon as it arrives.

    Raises:
        ValueError: A line is not valid text. The lines before it are yielded first.
    """
    encoding = json.detect_encoding(stream.peek(4))
    lines = io.TextIOWrapper(stream, encoding, "surrogateescape")
    number = 0
    try:
        while line := lines.readline():
            number += 1
            line.encode()  # invalid bytes were decoded as lone surrogates, which fail here
            yield line.rstrip("\n")
    except UnicodeDecodeError:
        raise _refusal(number + 1, encoding) from None
    except UnicodeEncodeError:
        raise _refusal(number, encoding) from None
    finally:
        lines.detach()


def _refusal(line: int, encoding: str) -> ValueError:
    name = encoding.upper()[:6].rstrip("-")
    return ValueError(f"line {line} is not {name} text: save the file as UTF-8")


def at_home(path: str | Path) -> Path:
    """Expand a leading ``~`` or ``$HOME``, which no shell does in a service's options or after ``=``."""
    text = re.sub(r"\A\$(?:HOME|\{HOME\})(?=/|\Z)", "~", os.fspath(path))
    try:
        return Path(text).expanduser()
    except RuntimeError:  # an unknown user, so this may be the file's real name
        return Path(path)


def is_gguf(path: Path) -> bool:
    """Return whether a file starts with GGUF's magic bytes. Its name is no guide, since Ollama uses digests."""
    try:
        with path.open("rb") as file:
            return file.read(4) == b"GGUF"
    except OSError:
        return False


def gguf_files(directory: Path) -> list[Path]:
    """Return a directory's ``*.gguf`` files in order of name, or if it has none, the files with GGUF's magic bytes."""
    files = [path for path in sorted(directory.iterdir()) if not path.name.startswith(".") and path.is_file()]
    return [path for path in files if path.suffix.lower() == ".gguf"] or [path for path in files if is_gguf(path)]


def write_whole(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Write a small file atomically and durably.

    Its directory is created if necessary. ``mode``, before the umask, applies from the moment that the file is created.

    Raises:
        CapacityError: The disk is full.
        CheckpointError: The file cannot be written.
    """
    partial = path.with_name(path.name + ".part")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        system.remove(partial)  # a leftover file would keep its old mode
        with os.fdopen(system.open_to_write(partial, mode), "wb") as file:
            file.write(content)
            file.flush()
            system.sync(file.fileno())
        system.replace(partial, path)
        system.sync_directory(path.parent)
    except OSError as error:
        raise_write_error(path, error, len(content))


def raise_write_error(path: Path, error: OSError, needed_bytes: int) -> NoReturn:
    """Raise `CapacityError` if a write failed because the disk is full, and `CheckpointError` otherwise."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        lack = f"needs {format_size(needed_bytes)} more" if needed_bytes else "cannot be written"
        raise CapacityError(f"the disk is full: {path} {lack}; make room or give another directory") from error
    raise CheckpointError(f"{path} cannot be written: {error.strerror}") from error


def require_intact_blob(path: Path, progress: Callable[[int], None] | None = None) -> None:
    """Check a file that is named after its SHA-256 digest, as Ollama's are, by reading all of it. Others pass unread.

    ``progress`` receives 0 before the file is read, so that the user sees what takes the time.

    Raises:
        CheckpointError: It is damaged or cannot be read.
    """
    if (named := re.fullmatch(r"sha256-([0-9a-f]{64})", path.name)) is None:
        return
    if progress is not None:
        progress(0)
    try:
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
    if digest != named[1]:
        raise CheckpointError(f"{path} is damaged: delete its model with `ollama rm`, and `ollama pull` it again")


def model_path(path: Path) -> Path:
    """Return a model's absolute path with links resolved, except that a link to a file is kept.

    A GGUF file's other parts and its vision encoder are found by its name, and the hub's cache links names to blobs.
    A link in place of Ollama's ``blobs`` is kept too, because the manifests lie beside it.
    """
    if path.parent.name == "blobs" and path.name.startswith("sha256-"):
        return path.parent.parent.resolve() / "blobs" / path.name
    return path.resolve() if path.is_dir() else path.parent.resolve() / path.name


def close_with(owner: object, descriptors: Iterable[int]) -> Callable[[], object]:
    """Close file descriptors when their owner is garbage-collected, or when the result is called. It ignores errors."""

    def close(descriptors: list[int]) -> None:
        for descriptor in descriptors:
            with suppress(OSError):
                os.close(descriptor)

    return weakref.finalize(owner, close, list(descriptors))


def lock_directory(directory: Path, owner: object, waits: Callable[[], object] | None = None) -> Callable[[], object]:
    """Lock a directory against other processes until the result is called, or at most while ``owner`` exists.

    Args:
        directory: An existing directory.
        owner: The object whose lifetime the lock shares.
        waits: Called before waiting for another process's lock. Without it, such a lock is an error.

    Raises:
        CheckpointError: Another process holds the lock, or the directory cannot be opened.
    """
    try:
        descriptor = system.open_to_lock(directory)
    except OSError as error:
        raise CheckpointError(f"{directory} cannot be opened: {error.strerror}") from error
    try:
        system.lock(descriptor, wait=False)
    except BlockingIOError:
        if waits is None:
            os.close(descriptor)
            raise CheckpointError(
                f"{directory} is in use by another node or `meshmoe pull`: stop that one, or give another directory"
            ) from None
        waits()
        system.lock(descriptor)
    except OSError:  # the file system has no locks, so the user must avoid conflicts
        os.close(descriptor)
        return lambda: None
    return close_with(owner, [descriptor])
