"""Maintains the member list: admits new nodes, spreads changes, manages tokens and API keys, and expels members."""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable
from random import Random

import msgspec
import trio

from meshmoe.core.errors import JoinError, MeshmoeError, RequestError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.core.system.firewalls import own_firewall
from meshmoe.core.token import JoinToken, Ticket
from meshmoe.mesh.admission.api_keys import KeyRecord
from meshmoe.mesh.admission.member_list import (
    STANDING_LABEL,
    AdmissionRecord,
    MemberList,
    MemberListDigest,
    MemberListNews,
    SecretStaleError,
    TokenNote,
    ticket_of,
)
from meshmoe.mesh.admission.status import KeyStatus, TokenStatus
from meshmoe.mesh.membership.events import Doubted
from meshmoe.mesh.membership.messages import Member
from meshmoe.network.membership_driver import MembershipDriver
from meshmoe.state.security import Security
from meshmoe.tasks import next_beat
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import PROTOCOL_VERSION, Hello, Refusal, Welcome
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

_DIGEST_INTERVAL_S = 3.0
"""Interval at which the member list is compared with that of one random member. A lost update reaches everyone within
this time multiplied by the logarithm of the number of members."""

_CONFIRM_INTERVAL_S = 0.5
_CONFIRMATIONS = 3
"""After a change of the API keys, the list is compared with that of every member so many times, at this interval. A
revocation that a full queue or a reconnection has lost therefore still arrives within two seconds."""

_NEWS_INTERVAL_S = 0.3
"""Minimum interval between two sends of the whole member list to one member, however often it asks."""

_EXPELLED_FAREWELL_S = 0.2
"""Time for the reason to reach an expelled member before its connections are closed."""

_OWN_LIFETIME_S = 24 * 3600
"""Lifetime of the ticket that a member issues to itself. It is long, because the clocks of booting machines differ."""

_STANDING_LIFETIME_S = 24 * 3600
"""Lifetime of the token in the join command that a node prints. It is replaced when an hour is left."""


class AdmissionDriver:
    """Runs the member list's protocol over the network, and keeps the list on disk.

    Attributes:
        host_of_newcomers: Returns the member that tokens should name, or None for this node.
    """

    def __init__(
        self,
        security: Security,
        messenger: Messenger,
        membership: MembershipDriver,
        generation: int,
        rng: Random,
        addresses: Callable[[], list[tuple[str, int]]],
        stop: Callable[[MeshmoeError], None],
    ) -> None:
        """Create the driver. ``addresses`` returns this node's addresses; ``stop`` is called if it is expelled."""
        self.security = security
        self.host_of_newcomers: Callable[[], Member | None] = lambda: None
        self._messenger = messenger
        self._membership = membership
        self._generation = generation
        self._rng = rng
        self._seen_changes = -1
        self._to_confirm = trio.Event()
        self._told_at_s: dict[NodeId, float] = {}
        self._addresses = addresses
        self._stop = stop
        messenger.on_ban = self._ban
        messenger.on(MemberListDigest, self._compare)
        messenger.on(MemberListNews, self._merge)

    @property
    def member_list(self) -> MemberList:
        """The member list of this node's mesh."""
        member_list = self.security.member_list
        assert member_list is not None, "this node belongs to no mesh yet"
        return member_list

    async def run(self) -> None:
        """Compare member lists with others and keep this one on disk, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.security.file.run)
            nursery.start_soon(self._confirm_keys)
            while True:
                await next_beat(_DIGEST_INTERVAL_S)
                if self.security.member_list is None:
                    continue
                self._note_contacts()
                others = self._others()
                if others:
                    digest = MemberListDigest(digest=self.member_list.digest())
                    self._messenger.try_post(self._rng.choice(others), Lane.CONTROL, digest)

    async def save(self) -> None:
        """Make a user's change durable. Raises `MeshmoeError` if it is not yet, although it is in effect."""
        await self.security.file.save()

    # -- newcomers ----------------------------------------------------------------------------------------------------

    def admit(self, hello: Hello, key: bytes) -> str | None:
        """Admit a new node that has authenticated with ``key``.

        Returns:
            The reason for a refusal, or None if the node is now a member.
        """
        if self.member_list.is_expelled(key):
            return "it was expelled from the mesh"
        if hello.proof is None:
            return "it has no token: make one with `meshmoe token new` on a member, and give it with --peer"
        now_s = time.time()
        known = self.member_list.records.get(NodeId(hello.node))
        ticket = ticket_of(self.member_list.secret, hello.proof.token, hello.proof.expires_s)
        record = AdmissionRecord(
            node=hello.node,
            key=key,
            token=hello.proof.token,
            expires_s=hello.proof.expires_s,
            epoch=self.member_list.secret.epoch,
            # Later than any known record for this name, even if this node's clock is behind.
            admitted_ms=max(int(now_s * 1000), known.admitted_ms + 1 if known is not None else 0),
            proof=hello.proof.proof,
        )
        problem = self.member_list.objection(ticket, now_s) or self.member_list.admit(record)
        if problem is None:
            logger.info("%s is admitted", hello.node)
            self._changed()
        return problem

    def welcome(self, peer: NodeId) -> None:
        """Send the whole member list to a member."""
        for news in self.member_list.news():
            self._messenger.try_post(peer, Lane.CONTROL, news)

    def adopt(self, welcome: Welcome) -> None:
        """Join the mesh of the member that sent this welcome."""
        assert welcome.admission is not None
        secret, record = welcome.admission
        self.security.adopt(secret, record)
        self.met(NodeId(welcome.node), welcome.endpoints)
        self._changed(tell=False)

    def met(self, node: NodeId, endpoints: Endpoints) -> None:
        """Store a member's address at once. Either node may be cut off any moment, and must find the other again."""
        self.member_list.contacts[node] = endpoints
        self.security.file.note_change()

    def own_record(self) -> AdmissionRecord:
        """Return this node's admission record."""
        return self.member_list.records[self._membership.node]

    def own_ticket(self) -> Ticket | None:
        """Issue this node a ticket from the mesh's secret, which readmits it if it was renamed or forgotten."""
        known = self.security.member_list
        expires_s = int(time.time()) + _OWN_LIFETIME_S
        return None if known is None else ticket_of(known.secret, secrets.token_bytes(8), expires_s)

    # -- tokens -------------------------------------------------------------------------------------------------------

    def new_ticket(self, lifetime_s: int, label: str) -> Ticket:
        """Issue a ticket. A lifetime of 0 means that it never expires."""
        now_s = int(time.time())
        self.member_list.forget_expired_tokens(now_s)
        note = TokenNote(
            token=secrets.token_bytes(8),
            epoch=self.member_list.secret.epoch,
            issued_s=now_s,
            expires_s=now_s + lifetime_s if lifetime_s else 0,
            by=self._membership.node,
            label=label,
        )
        self.member_list.note_token(note)
        self._changed()
        return ticket_of(self.member_list.secret, note.token, note.expires_s)

    def standing_ticket(self) -> Ticket:
        """Return the ticket for the join command that this node prints."""
        soon_s = time.time() + 3600
        for note in self.member_list.tokens:
            own = note.by == self._membership.node and note.label == STANDING_LABEL
            if own and not note.revoked and note.expires_s > soon_s:
                return ticket_of(self.member_list.secret, note.token, note.expires_s)
        return self.new_ticket(_STANDING_LIFETIME_S, STANDING_LABEL)

    def word(self, ticket: Ticket) -> str:
        """Encode a ticket as the token that users copy. It names another member if this node cannot be dialed."""
        member = self.host_of_newcomers()
        if member is not None and (key := self.security.keyring.key_of(member.node)) is not None:
            addresses = [(host, member.endpoints.control_port) for host in member.endpoints.hosts]
            return JoinToken(addresses[:4], key, ticket, member.node, protocol=PROTOCOL_VERSION).encode()
        return JoinToken(
            self._addresses()[:4], self.security.key, ticket, self._membership.node, own_firewall(), PROTOCOL_VERSION
        ).encode()

    def tokens(self) -> list[TokenStatus]:
        """Return the tokens known to this node, oldest first."""
        return [
            TokenStatus(
                id=note.token.hex(),
                label=note.label,
                by=note.by,
                issued_s=note.issued_s,
                expires_s=note.expires_s,
                revoked=note.revoked,
            )
            for note in self.member_list.tokens
        ]

    async def new_token(self, lifetime_s: int, label: str) -> TokenStatus:
        """Issue a token that is valid for ``lifetime_s`` seconds, or forever if that is 0. Raises like `save`."""
        ticket = self.new_ticket(lifetime_s, label)
        made = next(token for token in self.tokens() if token.id == ticket.token.hex())
        word = self.word(ticket)
        await self.save()
        return msgspec.structs.replace(made, word=word)

    async def revoke_token(self, token: str) -> None:
        """Revoke the token whose id starts with ``token``. Nodes that have joined with it stay members.

        Raises:
            RequestError: No token matches, or several do.
            MeshmoeError: See `save`.
        """
        found = [note for note in self.member_list.tokens if note.token.hex().startswith(token.lower())]
        if len(found) != 1:
            problem = "several tokens begin with" if found else "there is no token"
            raise RequestError(f"{problem} {token!r}: `meshmoe token list` shows them", http_status=404)
        self.member_list.note_token(msgspec.structs.replace(found[0], revoked=True))
        self._changed()
        await self.save()

    # -- API keys -----------------------------------------------------------------------------------------------------

    async def new_key(self, name: str, *, is_admin: bool) -> KeyStatus:
        """Create the API key of a new person. Raises like `KeyTable.create` and `save`."""
        created = self.member_list.keys.create(name, self._membership.node, time.time(), is_admin=is_admin)
        logger.info("the API key %s is created", name)
        return await self._issue(*created)

    async def replace_key(self, name: str) -> KeyStatus:
        """Give a person a new API key, and revoke the old one. Raises like `KeyTable.renew` and `save`."""
        created = self.member_list.keys.renew(name, self._membership.node, time.time())
        logger.info("the API key %s is replaced", name)
        return await self._issue(*created)

    async def _issue(self, key: str, record: KeyRecord) -> KeyStatus:
        try:
            await self._keys_changed()
        except MeshmoeError as error:  # nobody gets the key, so it must not keep its name taken
            unused = msgspec.structs.replace(record, is_revoked=True, is_erased=not record.follows)
            self.member_list.changes += self.member_list.keys.merge([unused])
            self._changed()
            revoked = "the old key is revoked, but " if record.follows else ""
            raise type(error)(f"{revoked}no key was created, because {error.__cause__}") from error
        return key_status(record, key)

    async def revoke_key(self, name: str) -> None:
        """Revoke an API key. Raises like `KeyTable.revoke` and `save`."""
        self.member_list.keys.revoke(name)
        logger.info("the API key %s is revoked", name)
        await self._keys_changed()

    async def inherit(self, name: str) -> None:
        """Pass the chats and the usage of a name's revoked key on. Raises like `KeyTable.inherit` and `save`."""
        self.member_list.keys.inherit(name)
        logger.info("the API key %s inherits from the one before it", name)
        await self._keys_changed()

    async def erase(self, name: str) -> None:
        """Have all nodes delete the chats and usage of a name's revoked keys; see `KeyTable.erase` and `save`."""
        self.member_list.keys.erase(name)
        logger.info("the chats and the usage of the revoked key %s are erased", name)
        await self._keys_changed()

    async def _keys_changed(self) -> None:
        self.member_list.changes += 1
        self._changed()
        self._to_confirm.set()
        self.security.on_keys()
        await self.save()

    async def _confirm_keys(self) -> None:
        while True:
            await self._to_confirm.wait()
            self._to_confirm = trio.Event()
            for _ in range(_CONFIRMATIONS):
                await trio.sleep(_CONFIRM_INTERVAL_S)
                if self.security.member_list is None:  # This node has been expelled.
                    break
                digest = MemberListDigest(digest=self.member_list.digest())
                for peer in self._others():
                    self._messenger.try_post(peer, Lane.CONTROL, digest)

    # -- expelling ----------------------------------------------------------------------------------------------------

    async def rotate_secret(self) -> None:
        """Replace the mesh's secret. Members stay, but earlier tokens become invalid. Raises like `save`."""
        self.member_list.rotate()
        logger.warning("the mesh has a new secret: earlier tokens are no longer valid")
        self._changed()
        await self.save()

    async def expel(self, node: NodeId) -> None:
        """Remove a member from the list, and notify it and the other members.

        Raises:
            RequestError: There is no such member, or it is this node.
            MeshmoeError: See `save`.
        """
        record = self.member_list.records.get(node)
        if record is None or node == self._membership.node:
            known = ", ".join(sorted(self.member_list.records.keys() - {self._membership.node})) or "nobody"
            raise RequestError(f"{node} is no other member of this mesh: it has {known}", http_status=404)
        text = f"this node was expelled from the mesh by {self._membership.node}"
        refusal = Refusal(node=self._membership.node, generation=self._generation, reason="expelled", text=text)
        self._messenger.try_post(node, Lane.CONTROL, refusal)
        if self.member_list.expel(node) is None:
            raise RequestError("too many members were expelled from this mesh: found a new one", http_status=409)
        for peer in self._others():
            if peer != node:
                self.welcome(peer)
        await trio.sleep(_EXPELLED_FAREWELL_S)
        logger.warning("%s is expelled", node)
        self._changed()
        self._membership.feed(Doubted(node))
        await self.save()

    def handle_refusal(self, refusal: Refusal) -> None:
        """Handle the notice that this node was expelled: forget the mesh and stop."""
        self.security.forget_mesh()
        self._stop(JoinError(f"{refusal.text}: if that was a mistake, join again with a new key (another --state)"))

    # -- inside -------------------------------------------------------------------------------------------------------

    def _others(self) -> list[NodeId]:
        return [peer for peer in self._membership.present() if peer in self.member_list.records]

    def _ban(self, peer: NodeId, for_s: float) -> None:
        key = self.security.keyring.key_of(peer)
        if key is not None:
            self.security.keyring.ban(key.hex(), trio.current_time() + for_s)

    def _note_contacts(self) -> None:
        met = self._membership.machine.members
        contacts = {node: met[node].endpoints for node in self._others()}
        if contacts and any(self.member_list.contacts.get(node) != endpoints for node, endpoints in contacts.items()):
            self.member_list.contacts = {
                n: e for n, e in self.member_list.contacts.items() if n in self.member_list.records
            } | contacts
            self.security.file.note_change()

    def _changed(self, *, tell: bool = True) -> None:
        if self.member_list.changes == self._seen_changes:
            return
        self._seen_changes = self.member_list.changes
        self.security.update_keyring()
        self.security.file.note_change()
        if tell:
            for peer in self._others():
                self.welcome(peer)

    def _compare(self, parcel: Parcel, decoded: Decoded[MemberListDigest]) -> None:
        if self.security.member_list is None:
            return
        if decoded.message.digest == self.member_list.digest():
            self.security.on_keys()
        else:
            self._tell(parcel.sender)

    def _merge(self, parcel: Parcel, decoded: Decoded[MemberListNews]) -> None:
        news = decoded.message
        if self.security.member_list is None:
            return
        keys_before = self.member_list.keys.records
        try:
            self.member_list.merge(news)
        except SecretStaleError:
            self._tell(parcel.sender)
        before = set(self.security.keyring.members)
        keys = self.member_list.keys.records
        # A revocation must not wait for the next comparison, whichever of the two nodes has missed it.
        self._changed(tell=keys != keys_before)
        if keys == keys_before and keys != news.keys:
            self._tell(parcel.sender)
        self.security.on_keys()
        for gone in before - set(self.security.keyring.members):
            self._membership.feed(Doubted(gone))

    def _tell(self, peer: NodeId) -> None:
        now_s = trio.current_time()
        if now_s - self._told_at_s.get(peer, float("-inf")) >= _NEWS_INTERVAL_S:
            self._told_at_s[peer] = now_s
            self.welcome(peer)


def key_status(record: KeyRecord, key: str | None = None) -> KeyStatus:
    """Describe a key, without its person's chats."""
    return KeyStatus(
        name=record.name,
        admin=record.is_admin,
        by=record.by,
        created_s=record.created_s,
        revoked=record.is_revoked,
        erased=record.is_erased,
        key=key,
    )
