"""The files of chats: ``--conversation``, those of ``/save``, and the history of what the user has typed."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import Any

import msgspec

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import decode_text, user_dir, write_whole
from meshmoe.core.nesting import parse_json
from meshmoe.core.system import system


class SavedChat(msgspec.Struct):
    """What ``/save`` stores. ``settings`` has those of ``/set``, and ``model`` is None for the mesh's model."""

    model: str | None
    settings: dict[str, Any]
    messages: list[dict[str, Any]]


def chats_dir() -> Path:
    """Return the directory of saved chats and of the input history. Raises `ConfigError` without a home directory."""
    return user_dir("data") / "chats"


def _chat_file(name: str) -> Path | None:
    return chats_dir() / system.file_name(f"{name}.json") if re.fullmatch(r"\w[\w.:-]{0,79}", name) else None


def save_chat(name: str, chat: SavedChat) -> Path:
    """Store a chat for this user alone, and return its file. Raises `MeshmoeError`."""
    if (file := _chat_file(name)) is None:
        raise ConfigError("write /save NAME, with a name of letters, digits, dots and dashes")
    write_whole(file, msgspec.json.format(msgspec.json.encode(chat)) + b"\n", 0o600)
    return file


def load_chat(name: str) -> SavedChat | None:
    """Return a saved chat, or None if none has this name. Raises `ConfigError` if its file is damaged."""
    if (file := _chat_file(name)) is None or not os.path.lexists(file):
        return None
    try:
        return msgspec.json.decode(decode_text(file.read_bytes()), type=SavedChat)
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise ConfigError(f"{file} is not a saved chat: {error}") from None


def read_messages(file: Path) -> list[dict[str, Any]]:
    """Read the file of ``--conversation``, which may not exist yet. Raises `ConfigError`."""
    try:
        return parse_json(decode_text(file.read_bytes()) or "[]", list[dict[str, Any]])
    except FileNotFoundError:
        return []
    except OSError as error:
        raise ConfigError(f"--conversation {file}: cannot read it: {error.strerror}") from None
    except (ValueError, msgspec.MsgspecError) as error:
        raise ConfigError(f"--conversation {file}: it is not a JSON list of messages: {error}") from None


def write_messages(file: Path, messages: list[dict[str, Any]]) -> None:
    """Replace the file atomically, preserving its permissions and any symbolic link to it."""
    file = Path(os.path.realpath(file))
    partial = file.with_name(f".{file.name}.part")
    try:
        partial.unlink(missing_ok=True)
        partial.touch(mode=stat.S_IMODE(file.stat().st_mode) if file.exists() else 0o666)
        partial.write_bytes(msgspec.json.format(msgspec.json.encode(messages)) + b"\n")
        system.replace(partial, file)
    except OSError as error:
        raise ConfigError(f"--conversation {file}: cannot write it: {error.strerror}") from None
