"""A node's key pair and its record of the mesh: two files in the state directory that only its user can read.

``node.key`` is created at the first start and is the node's permanent identity. ``mesh.msgpack`` holds the mesh's
secret and the member list, with which a node rejoins its mesh without a token.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import decode_text, write_whole
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.mesh.admission.api_keys import KeyRecord
from meshmoe.mesh.admission.member_list import (
    STANDING_LABEL,
    AdmissionRecord,
    MemberList,
    MemberListState,
    MeshSecret,
    new_secret,
)
from meshmoe.state.paths import MESH_FILE
from meshmoe.state.stored_file import StoredFile
from meshmoe.transport.keyring import KEY_BYTES, KeyPair, Keyring, new_key_pair

logger = logging.getLogger(__name__)

KEY_FILE = "node.key"

_PRIVATE = 0o600


class Security:
    """This node's identity and the member list of its mesh, which is None while it belongs to no mesh."""

    def __init__(self, node: NodeId, directory: Path, heard_now: Callable[[NodeId], bool] = lambda _: False) -> None:
        """Read the state directory, and make the key pair if there is none. For ``heard_now``, see `MemberList`.

        Raises:
            ConfigError: The key pair cannot be read or kept.
        """
        self._node = node
        self._path = directory / MESH_FILE
        self.file = StoredFile(self._path, self._encode)
        """Keeps the member list on disk."""
        self.keyring = Keyring(own_key_pair(directory))
        self.member_list: MemberList | None = None
        self.on_keys: Callable[[], None] = lambda: None
        """Called when the API keys have changed, or have been compared with a member's, or no member answers."""
        self._heard_now = heard_now
        state = self._read()
        if state is not None:
            self.member_list = self._make_member_list(state)
            self.update_keyring()

    @property
    def key(self) -> bytes:
        """This node's public key."""
        return self.keyring.own.public

    @property
    def members(self) -> list[NodeId]:
        """The names of the mesh's members, including this node."""
        return list(self.member_list.records) if self.member_list is not None else []

    def begin(self) -> MemberList:
        """Return the stored member list, or found a new mesh if there is none. This node is added if it is missing."""
        if self.member_list is None:
            self.member_list = self._make_member_list(MemberListState(new_secret()))
        record = self.member_list.records.get(self._node)
        if record is None or record.key != self.key:
            self.member_list.admit_without_token(self._node, self.key, time.time_ns() // 1_000_000)
        self.update_keyring()
        return self.member_list

    def _make_member_list(self, state: MemberListState) -> MemberList:
        return MemberList(state, lambda node: node == self._node or self._heard_now(node))

    def forget_mesh(self) -> None:
        """Delete the member list, so that the node belongs to no mesh at its next start. Blocks."""
        self.member_list = None
        self.write()

    def adopt(self, secret: MeshSecret, member: AdmissionRecord) -> None:
        """Apply a member's welcome: switch to its mesh, or catch up with a rotated secret."""
        known = self.member_list.records.get(NodeId(member.node)) if self.member_list is not None else None
        if self.member_list is None or (
            (known is None or known.key != member.key) and secret != self.member_list.secret
        ):
            self.member_list = self._make_member_list(MemberListState(secret))
        elif secret.rank > self.member_list.secret.rank:
            self.member_list.adopt(secret)
        self.member_list.admit(member)
        self.update_keyring()

    def update_keyring(self) -> None:
        """Copy the member list's keys into the keyring."""
        assert self.member_list is not None
        self.keyring.assign({node: record.key for node, record in self.member_list.records.items()})

    def key_at(self, host: str, port: int) -> bytes | None:
        """The key of the member that was last known to listen there."""
        if self.member_list is not None:
            for node, endpoints in self.member_list.contacts.items():
                if endpoints.control_port == port and host in endpoints.hosts:
                    return self.keyring.key_of(node)
        return None

    def write(self) -> None:
        """Write the member list to disk. Blocks. A failure is logged, and `file` tries again."""
        with suppress(MeshmoeError):
            self.file.save_now()

    def _encode(self) -> bytes | None:
        return None if self.member_list is None else msgspec.msgpack.encode(self.member_list.state)

    def _read(self) -> MemberListState | None:
        try:
            return msgspec.msgpack.decode(self._path.read_bytes(), type=MemberListState)
        except FileNotFoundError:
            return None
        except OSError as error:
            logger.warning("%s cannot be read (%s): joining anew needs a token", self._path, error.strerror)
        except (msgspec.MsgspecError, ValueError):
            logger.warning("%s is damaged and set aside: joining anew needs a token", self._path)
        return None


def name_in_mesh(directory: Path) -> NodeId | None:
    """Return the name under which a state directory's node belongs to its mesh, or None if there is none."""
    try:
        state = msgspec.msgpack.decode((directory / MESH_FILE).read_bytes(), type=MemberListState)
        own = bytes.fromhex(decode_text((directory / KEY_FILE).read_bytes()))[:KEY_BYTES]
    except (OSError, msgspec.MsgspecError, ValueError):
        return None
    return next((NodeId(record.node) for record in state.records if record.key == own), None)


def member_keys(directory: Path) -> set[bytes]:
    """Return the public keys in a state directory's member list; empty if there is no readable list."""
    state = _stored_state(directory)
    return set() if state is None else {record.key for record in state.records}


def has_api_keys(directory: Path) -> bool:
    """Return whether a state directory's mesh has ever had an API key."""
    state = _stored_state(directory)
    return state is not None and bool(state.keys)


def api_keys_of(directory: Path) -> list[KeyRecord]:
    """Return the API keys of a state directory's mesh. Raises `ConfigError` if its member list is unreadable."""
    state = _state_or_error(directory)
    return [] if state is None else state.keys


class MergedKeys(NamedTuple):
    """All API keys of a mesh, the number of valid ones that are new to it, and the new content of its file, if any."""

    records: list[KeyRecord]
    added: int
    files: dict[Path, bytes]


def with_api_keys(directory: Path, keys: Sequence[KeyRecord]) -> MergedKeys:
    """Merge keys into the mesh of a stopped node, or into a new one, without writing it. Raises `MeshmoeError`."""
    member_list = MemberList(_state_or_error(directory) or MemberListState(new_secret()))
    new = [key for key in keys if not key.is_revoked and member_list.keys.get(key.id) is None]
    has_changed = member_list.keys.merge(keys)
    files = {directory / MESH_FILE: msgspec.msgpack.encode(member_list.state)} if has_changed else {}
    return MergedKeys(member_list.state.keys, len(new), files)


def _state_or_error(directory: Path) -> MemberListState | None:
    state = _stored_state(directory)
    if state is None and os.path.lexists(directory / MESH_FILE):
        raise ConfigError(f"{directory / MESH_FILE} is damaged or cannot be read: move it away, and try again")
    return state


def has_invited(directory: Path) -> bool:
    """Return whether a state directory's mesh has other members, or a valid token that its owner has asked for."""
    state = _stored_state(directory)
    if state is None:
        return False
    tokens = [note for note in state.tokens if note.label != STANDING_LABEL and not note.revoked]
    return len(state.records) > 1 or any(not note.expires_s or note.expires_s > time.time() for note in tokens)


def _stored_state(directory: Path) -> MemberListState | None:
    try:
        return msgspec.msgpack.decode((directory / MESH_FILE).read_bytes(), type=MemberListState)
    except (OSError, msgspec.MsgspecError, ValueError):
        return None


def own_key_pair(directory: Path) -> KeyPair:
    """Read the key pair in a state directory, and make one if there is none.

    Raises:
        ConfigError: It cannot be read or kept.
    """
    path = directory / KEY_FILE
    try:
        if (former := system.restrict_to_owner(path)) is not None:
            logger.warning("%s could be read by others (%s): closed now", path, former)
        content = bytes.fromhex(decode_text(path.read_bytes()))
        if len(content) != 2 * KEY_BYTES:
            raise ValueError("wrong length")
        return KeyPair(content[:KEY_BYTES], content[KEY_BYTES:])
    except FileNotFoundError:
        pass
    except OSError as error:
        raise ConfigError(f"the key of this node cannot be read: {path}: {error.strerror}") from error
    except ValueError:
        raise ConfigError(
            f"{path} is no key of a node: put it back from a backup, or delete it and join anew with a token"
        ) from None
    pair = new_key_pair()
    try:
        system.make_private_directory(path.parent)
        write_whole(path, (pair.public + pair.secret).hex().encode(), _PRIVATE)
    except (MeshmoeError, OSError) as error:
        reason = f"{path.parent}: {error.strerror}" if isinstance(error, OSError) else error
        raise ConfigError(f"the key of this node cannot be kept: {reason}; --state names its directory") from error
    return pair
