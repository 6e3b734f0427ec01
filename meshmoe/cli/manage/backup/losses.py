"""Finds what a machine has lost since its last backup, as opposed to what people have deleted."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from meshmoe.api.chats.copying import ChatDigests, Digests, Key
from meshmoe.api.chats.database import Lineage
from meshmoe.cli.chat.files import SavedChat, chats_dir
from meshmoe.cli.manage.backup.contents import Saved
from meshmoe.cli.manage.backup.file import Backup
from meshmoe.cli.manage.backup.settings import named_files
from meshmoe.cli.starting.api_key import holds_api_key, kept_key_path
from meshmoe.core.config import parse_settings
from meshmoe.core.files import decode_text
from meshmoe.core.units import plural
from meshmoe.library.created import created_dir, record_path
from meshmoe.library.places import own_models_dir


def losses(earlier: Backup, saved: Saved, chats: Digests) -> list[str]:
    """Describe what an earlier backup has whole, and a new one would lack although nobody has deleted it."""
    before = earlier.saved
    key_ids = {key.id for key in saved.keys}
    counts = {
        "chat": _lost_chats(earlier.chats, before.lineage, chats, saved.lineage),
        "key": sum(key.id not in key_ids for key in before.keys),
        "browser key": len({line.split()[0] for line in before.guests} - {line.split()[0] for line in saved.guests}),
        "preset": _lost_presets(before, saved),
        "terminal chat": _lost_terminal_chats(before, saved),
        "setting": _lost_settings(before, saved),
    }
    return [*(plural(count, what) for what, count in counts.items() if count), *_lost_files(before, saved)]


def damaged_chats(earlier: Digests, chats: Digests) -> list[str]:
    """List the ids of the chats that cannot be read, or whose content has changed without a new revision."""
    damaged = []
    for key, now in chats.items():
        if key[1] and (now is None or (key in earlier and _has_decayed(earlier[key], now))):
            damaged.append(key[1])
    return damaged


def _has_decayed(before: ChatDigests | None, now: ChatDigests) -> bool:
    return before is not None and any(now.parts.get(part, digest) != digest for part, digest in before.parts.items())


def diverged_chats(earlier: Digests, chats: Digests) -> list[str]:
    """List the ids of the chats that lack something of a backup's copy, and that a restore would not replace."""
    pairs = _in_common(earlier, chats).items()
    return [key[1] for key, (then, now) in pairs if now.is_behind(then) and not now.is_superseded_by(then)]


def _in_common(earlier: Digests, chats: Digests) -> dict[Key, tuple[ChatDigests, ChatDigests]]:
    """Pair the copies of each chat. After a deletion, the page gives the same id to a chat with other turns."""
    pairs = {}
    for key, then in earlier.items():
        if not key[1] or then is None or (now := chats.get(key)) is None:
            continue
        if not then.turns or then.turns.keys() & now.turns.keys():
            pairs[key] = then, now
    return pairs


def _lost_chats(earlier: Digests, then: Lineage, chats: Digests, now: Lineage) -> int:
    """Count the chats that have gone back to an older state, and those that are gone beyond the file's deletions."""
    pairs = _in_common(earlier, chats)
    gone = sum(bool(key[1]) and digests is not None for key, digests in earlier.items()) - len(pairs)
    older = sum(found.is_superseded_by(one) for one, found in pairs.values())
    if not then.id:  # Earlier releases did not count deletions, so only a chat in common shows the same file.
        return older if pairs else gone
    deletions = max(0, now.deletions - then.deletions) if now.id == then.id else 0
    return older + max(0, gone - deletions)


def _lost_presets(before: Saved, saved: Saved) -> int:
    """Count those whose record is damaged, or whose directory is gone. Deleting one removes only its record."""
    if (models_dir := own_models_dir()) is None or not created_dir(models_dir).is_dir():
        return len(before.presets)
    gone = {one.name.lower() for one in before.presets} - {one.name.lower() for one in saved.presets}
    return sum(record_path(models_dir, name).exists() for name in gone)


def _lost_terminal_chats(before: Saved, saved: Saved) -> int:
    if not chats_dir().is_dir():
        return len(before.terminal_chats)
    damaged = [name for name, content in saved.terminal_chats.items() if not _is_saved_chat(content)]
    return sum(_is_saved_chat(before.terminal_chats.get(name, b"")) for name in damaged)


def _is_saved_chat(content: bytes) -> bool:
    try:
        msgspec.json.decode(decode_text(content), type=SavedChat)
    except (ValueError, msgspec.MsgspecError):
        return False
    return True


def _lost_settings(before: Saved, saved: Saved) -> int:
    """Count those that are gone from an empty or damaged file. Removing the last one leaves an empty line."""
    settings = parse_settings(saved.settings)
    if saved.settings and not any(setting.problem for setting in settings):
        return 0
    earlier = {setting.key for setting in parse_settings(before.settings) if not setting.problem}
    return len(earlier - {setting.key for setting in settings if not setting.problem})


def _lost_files(before: Saved, saved: Saved) -> Iterator[str]:
    for key, path in named_files(saved.settings).items():
        if before.files.get(key) and not saved.files.get(key):
            yield str(path)
    if holds_api_key(before.api_key) and saved.api_key and not holds_api_key(saved.api_key):
        yield f"the API key of {kept_key_path()}"
    if before.usage and not saved.usage:
        yield "the usage"
