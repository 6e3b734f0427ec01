"""Keeps the API key with the settings, so that a start at login does not open their port without it.

A key from the shell's ``$MESHMOE_API_KEY`` or from a flag would otherwise last for one start, while the port stays.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.api.http.listeners import read_api_key
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import read_settings, settings_path, write_whole
from meshmoe.core.system import system


class _Kept(msgspec.Struct, omit_defaults=True):
    """Either the key of the variable, or the path of the flag's file."""

    key: str = ""
    file: str = ""


def kept_key_path() -> Path:
    """Return the private file that holds the key. It need not exist."""
    return settings_path().with_name("api-key.json")


def keep_api_key(file: Path | None) -> None:
    """Keep the key of a flag's ``file``, or else of the environment, if there is one. A setting replaces it.

    Raises:
        ConfigError: The key is invalid, or it cannot be kept.
    """
    key = read_api_key(file)
    if key is None:
        return
    path = kept_key_path()
    content = msgspec.json.encode(_Kept(key=key) if file is None else _Kept(file=str(file.absolute())))
    try:
        if any(setting.key == "api-key-file" for setting in read_settings()):
            system.remove(path)
        else:
            write_whole(path, content, 0o600)
    except (MeshmoeError, OSError) as error:
        raise ConfigError(f"the API key cannot be kept for later starts: {error}") from None


def kept_api_key() -> str | None:
    """Return the key that `keep_api_key` has kept, or None. Raises `ConfigError` if it is unusable."""
    path = kept_key_path()
    if not os.path.lexists(path):
        return None
    try:
        kept = msgspec.json.decode(path.read_bytes(), type=_Kept)
        return kept.key or read_api_key(Path(kept.file))
    except (OSError, ValueError, ConfigError) as error:
        advice = f"give a key with --api-key-file, or delete {path} to do without one"
        raise ConfigError(f"the API key of an earlier start is unusable ({error}): {advice}") from None


def portable_api_key() -> bytes:
    """Return a content for `kept_key_path` that names no file, for a backup. It is empty if no key is kept.

    For an unusable key, it is one that `holds_api_key` rejects, so that the port is not restored without it.
    """
    try:
        key = kept_api_key()
    except ConfigError:
        return msgspec.json.encode(_Kept())
    return b"" if key is None else msgspec.json.encode(_Kept(key=key))


def holds_api_key(content: bytes) -> bool:
    """Return whether a content of `kept_key_path` gives a key on this machine. Earlier backups may only name a file."""
    with suppress(ValueError, ConfigError):
        kept = msgspec.json.decode(content, type=_Kept)
        return bool(kept.key or (kept.file and read_api_key(Path(kept.file))))
    return False
