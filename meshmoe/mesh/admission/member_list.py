"""One node's copy of the mesh's member list, the messages that synchronize it, and how admission is proved.

Every node has a key pair, and the transport reports which key a message came from. All members share the mesh secret.
A *token* carries a secret derived from it. A newcomer presents its key, its name and a *proof* made with the token's
secret. The member that admits it writes a *record* (name, key, proof), which spreads to all members; each verifies the
proof itself before it accepts the key. `MemberList` is one node's set of records, merged by these rules:

- A name has one key and a key one name. The later admission wins, but never over a key that is connected right now.
- An expelled key stays out for good.
- Secrets are numbered by *epoch*. After `MemberList.rotate`, every member proves all its records again under the new
  secret, deterministically, so the lists stay equal without messages. Proofs under an earlier secret are refused:
  tokens from before the rotation, and newcomers admitted by members that did not receive the new secret.

Members are trusted with the secret. A malicious one can admit and expel others, but cannot send under another member's
name. That is why expelling a member also changes the secret. See docs/security.md.

A proof is HMAC-SHA256, with a label in front of every use of a key::

    token secret = HMAC(mesh secret, "token", id, expiry) cut to 16 bytes
    proof        = HMAC(token secret, "join", public key, name)

So a token needs no list to be checked against: every member derives its secret again. The expiry is part of the
derivation, so it cannot be extended. The proof covers the public key, and CURVE shows that the newcomer has the private
one, so an overheard proof is useless for another key or another name.

Token secrets are derived so that any member can admit a new node, even while the token's creator is offline. A list of
tokens is kept only for display and revocation.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Message, NodeName
from meshmoe.core.token import PublicKey, Ticket, TokenId, WallClockS
from meshmoe.mesh.admission.api_keys import KEYS_MAX, KeyRecord, KeyTable

_EPOCHS_AHEAD_MAX = 64
"""How far ahead a received secret's epoch may be, so that a malicious member cannot use up all epochs at once."""

_RECORDS_MAX = 512
"""Members of one mesh, dead ones that nobody expelled included."""

_TOKENS_MAX = 256
_EXPELLED_MAX = 1024
_RECORDS_PER_MESSAGE = 256
"""256 records of some 250 bytes are 64 KiB, a quarter of what a message may have."""

STANDING_LABEL = "join command"
"""Labels the token that a node creates by itself, for the join command in its status."""

type WallClockMs = Annotated[int, Meta(ge=0, lt=1 << 50)]
type Epoch = Annotated[int, Meta(ge=1, lt=1 << 50)]
type Digest32 = Annotated[bytes, Meta(min_length=32, max_length=32)]


class MeshSecret(msgspec.Struct, frozen=True, array_like=True):
    """The secret that all members share: 32 random bytes. One with a higher ``epoch`` replaces it."""

    epoch: Epoch
    secret: Annotated[bytes, Meta(min_length=32, max_length=32)]

    @property
    def public_id(self) -> str:
        """Tells this mesh from others in announcements, and reveals nothing else."""
        return hashlib.sha256(b"meshmoe public id" + self.secret).hexdigest()[:32]

    @property
    def rank(self) -> tuple[int, bytes]:
        """A sort key that is the same on all nodes, even when two members rotate to the same epoch at once."""
        return self.epoch, hashlib.sha256(b"meshmoe rank" + self.secret).digest()


class AdmissionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Binds a key to a name in this mesh, with a proof of admission.

    Attributes:
        node: The member's name.
        key: The member's Curve25519 public key.
        token: The id of the join token. It is zeros for the founder, and for records proved again after a rotation.
        expires_s: The token's expiry time, which the proof covers.
        epoch: The epoch of the mesh secret that the proof is based on.
        admitted_ms: The admitting member's wall clock. A later admission of a name replaces an earlier one.
        proof: An HMAC of the key and the name, keyed with the token's secret.
    """

    node: NodeName
    key: PublicKey
    token: TokenId
    expires_s: WallClockS
    epoch: Epoch
    admitted_ms: WallClockMs
    proof: Digest32

    @property
    def rank(self) -> tuple[int, bytes, str]:
        """A sort key. When two records have the same name or the same key, the greater one wins."""
        return self.admitted_ms, self.key, self.node


class TokenNote(msgspec.Struct, frozen=True, array_like=True):
    """Records that a token was issued, for listing and revocation. It does not contain the token's secret.

    Attributes:
        token: The token's id.
        epoch: The epoch of the mesh secret that the token is derived from.
        issued_s: The wall-clock time when it was issued.
        expires_s: The wall-clock time when it expires, or 0 if it never does.
        by: The node that issued it.
        label: The description that its issuer gave it.
        revoked: Whether it has been revoked, which is permanent.
    """

    token: TokenId
    epoch: Epoch
    issued_s: WallClockS
    expires_s: WallClockS
    by: NodeName
    label: Annotated[str, Meta(max_length=64)] = ""
    revoked: bool = False


class MemberListDigest(Message, frozen=True, tag="roll?"):
    """A digest of the sender's member list, sent periodically to one random member. Control lane."""

    digest: Digest32


class MemberListNews(Message, frozen=True, tag="roll"):
    """The sender's member list, sent in reply to a differing digest and to all members after a change. Control lane.

    It always has both the secret and all expelled keys, so no node can learn a new secret without the expulsions.
    """

    secret: MeshSecret
    expelled: Annotated[list[PublicKey], Meta(max_length=_EXPELLED_MAX)]
    records: Annotated[list[AdmissionRecord], Meta(max_length=_RECORDS_PER_MESSAGE)]
    tokens: Annotated[list[TokenNote], Meta(max_length=_TOKENS_MAX)]
    keys: Annotated[list[KeyRecord], Meta(max_length=KEYS_MAX)]


ADMISSION_MESSAGES = (MemberListDigest, MemberListNews)


class SecretStaleError(Exception):
    """The sender has an outdated secret. Its list is ignored, and it should be sent the current one."""


class MemberListState(msgspec.Struct, frozen=True, array_like=True):
    """A node's stored state of its mesh: the member list, and the members' last addresses for rejoining."""

    secret: MeshSecret
    records: list[AdmissionRecord] = []
    expelled: list[bytes] = []
    tokens: list[TokenNote] = []
    contacts: list[tuple[NodeId, Endpoints]] = []
    keys: list[KeyRecord] = []


class MemberList:
    """The members of the mesh. This is plain state without I/O.

    Attributes:
        secret: The current mesh secret.
        records: The members by name. Only this class changes it.
        contacts: Where members were met last.
        keys: The mesh's API keys.
        changes: Grows whenever it changes.
    """

    def __init__(self, state: MemberListState, heard_now: Callable[[NodeId], bool] = lambda _: False) -> None:
        """Restore a stored list.

        Args:
            state: From disk, or with nothing but a secret.
            heard_now: Whether a member is connected under its present key; that key is then not replaced.
        """
        self.secret = state.secret
        self.records: dict[NodeId, AdmissionRecord] = {NodeId(record.node): record for record in state.records}
        self._expelled: dict[bytes, None] = dict.fromkeys(state.expelled)
        self._tokens: dict[bytes, TokenNote] = {note.token: note for note in state.tokens}
        self.contacts = dict(state.contacts)
        self.keys = KeyTable(state.keys)
        self.heard_now = heard_now
        self.changes = 0

    @property
    def tokens(self) -> list[TokenNote]:
        """Tokens that were issued, oldest first."""
        return sorted(self._tokens.values(), key=lambda note: (note.issued_s, note.token))

    @property
    def state(self) -> MemberListState:
        """Return the state to store on disk."""
        contacts = sorted(self.contacts.items())
        records = list(self.records.values())
        return MemberListState(self.secret, records, list(self._expelled), self.tokens, contacts, self.keys.records)

    def is_expelled(self, key: bytes) -> bool:
        """Whether this key is out for good."""
        return key in self._expelled

    def digest(self) -> bytes:
        """Return a digest that is equal on two nodes if their member lists are."""
        told = [[r.node, r.key, r.admitted_ms] for r in sorted(self.records.values(), key=lambda r: r.node)]
        # Only revoked tokens count, because the others are forgotten on expiry, by clocks that differ.
        revoked = sorted(note.token for note in self._tokens.values() if note.revoked)
        content = (self.secret.rank, told, sorted(self._expelled), revoked, self.keys.records)
        return hashlib.sha256(msgspec.msgpack.encode(content)).digest()

    def news(self) -> Iterator[MemberListNews]:
        """Yield the whole list, in as many messages as it takes."""
        left = iter(self.records.values())
        tokens = self.tokens
        keys = self.keys.records
        records = list(islice(left, _RECORDS_PER_MESSAGE))
        while True:
            yield MemberListNews(self.secret, list(self._expelled), records, tokens, keys)
            tokens = []
            records = list(islice(left, _RECORDS_PER_MESSAGE))
            if not records:
                return

    def objection(self, ticket: Ticket, now_s: float) -> str | None:
        """Return why a token is invalid, or None if it is valid. `admit` checks the proof."""
        note = self._tokens.get(ticket.token)
        if note is not None and note.revoked:
            return "its token was revoked: make a new one with `meshmoe token new`"
        if ticket.token == _REPROVED:
            return "its token is none that a mesh gives out"
        if ticket.expires_s and ticket.expires_s < now_s:
            return "its token has expired, or a clock is wrong: make a new one with `meshmoe token new`"
        return None

    def admit(self, record: AdmissionRecord) -> str | None:
        """Add the record of a newcomer or of another member. Returns the reason for a refusal, or else None."""
        node = NodeId(record.node)
        if record.key in self._expelled:
            return "it was expelled from the mesh"
        known = self.records.get(node)
        if known is not None and known.key == record.key and known.admitted_ms >= record.admitted_ms:
            return None
        if record.epoch != self.secret.epoch or not self._proves(record):
            return "its proof is not one of this mesh (was the secret rotated since its token was made?)"
        if known is not None and known.key != record.key:
            if known.rank >= record.rank:
                return f"the name {node} was given to another key later"
            if self.heard_now(node):
                return f"a node named {node} is in the mesh already: choose another with --name"
        elsewhere = next((r for r in self.records.values() if r.key == record.key and r.node != node), None)
        if elsewhere is not None:
            if elsewhere.rank >= record.rank:
                return f"its key belongs to {elsewhere.node}"
            del self.records[NodeId(elsewhere.node)]
        elif known is None and len(self.records) >= _RECORDS_MAX:
            return f"the mesh has {_RECORDS_MAX} members already"
        self.records[node] = record
        self.changes += 1
        return None

    def admit_without_token(self, node: NodeId, key: bytes, now_ms: int) -> None:
        """Add the mesh's founder, or a member that was forgotten. Knowing the mesh secret is its proof."""
        known = self.records.pop(node, None)
        self.records = {name: record for name, record in self.records.items() if record.key != key}
        admitted_ms = max(now_ms, known.admitted_ms + 1 if known is not None else 0)
        record = AdmissionRecord(node, key, _REPROVED, 0, self.secret.epoch, admitted_ms, bytes(32))
        self.records[node] = self._proved(record)
        self.changes += 1

    def merge(self, news: MemberListNews) -> None:
        """Merge another member's list.

        Raises:
            SecretStaleError: The sender's secret is outdated. Only its expulsions and revocations were applied.
        """
        for key in news.expelled:
            self._expel_key(key)
        if news.secret.rank > self.secret.rank and news.secret.epoch <= self.secret.epoch + _EPOCHS_AHEAD_MAX:
            self.adopt(news.secret)
        is_stale = news.secret != self.secret
        if is_stale:
            revoked = (record for record in news.keys if record.is_revoked)
            self.changes += self.keys.merge(replace(record, follows="", is_erased=False) for record in revoked)
            raise SecretStaleError
        self.changes += self.keys.merge(news.keys)
        for record in news.records:
            self.admit(record)
        for note in news.tokens:
            self.note_token(note)

    def adopt(self, secret: MeshSecret) -> None:
        """Switch to another secret, and prove every record again under it."""
        self.secret = secret
        self.records = {node: self._proved(record) for node, record in self.records.items()}
        self._tokens = {token: note for token, note in self._tokens.items() if note.epoch == secret.epoch}
        self.changes += 1

    def rotate(self) -> None:
        """Make a new secret, which invalidates all earlier tokens."""
        self.adopt(new_secret(self.secret.epoch + 1))

    def expel(self, node: NodeId) -> bytes | None:
        """Remove a member for good, and change the secret that it knows.

        Returns:
            Its key; None if there is no such member, or too many were expelled already.
        """
        record = self.records.get(node)
        if record is None or len(self._expelled) >= _EXPELLED_MAX:
            return None
        self._expel_key(record.key)
        self.rotate()
        return record.key

    def note_token(self, note: TokenNote) -> None:
        """Record that a token was issued or revoked."""
        known = self._tokens.get(note.token)
        if note.epoch != self.secret.epoch or (known is not None and (known.revoked or not note.revoked)):
            return
        if known is None and len(self._tokens) >= _TOKENS_MAX:
            # The oldest that is not revoked goes from the list (it still admits until it expires).
            spare = [n for n in self.tokens if not n.revoked] or self.tokens
            del self._tokens[spare[0].token]
        self._tokens[note.token] = note
        self.changes += 1

    def forget_expired_tokens(self, now_s: float) -> None:
        """Drop tokens an hour after they expired, which allows for clocks that differ."""
        for note in self.tokens:
            if not note.revoked and note.expires_s and note.expires_s + 3600 < now_s:
                del self._tokens[note.token]

    def _expel_key(self, key: bytes) -> None:
        if key in self._expelled or len(self._expelled) >= _EXPELLED_MAX:
            return
        self._expelled[key] = None
        for node in [node for node, record in self.records.items() if record.key == key]:
            del self.records[node]
        self.changes += 1

    def _proves(self, record: AdmissionRecord) -> bool:
        ticket = ticket_of(self.secret, record.token, record.expires_s)
        return is_proof_of(record.proof, ticket, record.key, record.node)

    def _proved(self, record: AdmissionRecord) -> AdmissionRecord:
        """The same record, proved under the present secret; the same bytes on every node."""
        proof = admission_proof(ticket_of(self.secret, _REPROVED, 0), record.key, record.node)
        return replace(record, token=_REPROVED, expires_s=0, epoch=self.secret.epoch, proof=proof)


_REPROVED = bytes(8)
"""The token id of records that no token was needed for: a founder's, and those proved anew after a rotation."""


def new_secret(epoch: int = 1) -> MeshSecret:
    """A fresh mesh secret."""
    return MeshSecret(epoch, secrets.token_bytes(32))


def ticket_of(secret: MeshSecret, token: bytes, expires_s: int) -> Ticket:
    """The ticket that a token id and an expiry have under a mesh secret."""
    return Ticket(token, expires_s, _hmac(secret.secret, b"token", token + expires_s.to_bytes(8, "big"))[:16])


def admission_proof(ticket: Ticket, key: bytes, node: str) -> bytes:
    """Return the proof that the owner of ``key`` was given the ticket and wants the name ``node``."""
    return _hmac(ticket.secret, b"join", key + node.encode("ascii"))


def is_proof_of(proof: bytes, ticket: Ticket, key: bytes, node: str) -> bool:
    """Verify a proof in constant time."""
    return hmac.compare_digest(proof, admission_proof(ticket, key, node))


def _hmac(key: bytes, label: bytes, content: bytes) -> bytes:
    return hmac.digest(key, b"meshmoe " + label + b"\0" + content, "sha256")
