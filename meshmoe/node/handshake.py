"""The join handshake: a newcomer sends `Hello` on the control lane, and a member answers `Welcome` or `Refusal`.

A newcomer has only an address, not a name. It therefore connects under a placeholder name (`@HOST:PORT`, which no node
can have) until the answer names the member. The member answers through its own connection to the endpoints in the
`Hello`. If it cannot dial them, it has the newcomer call back (`meshmoe.transport.tunnels`).

In a secured mesh the newcomer needs the member's key, from its token or from an earlier run, and sends a proof made
with its token. Until it is admitted it is a *guest*, which may send only these messages and only on the control lane.
The newcomer likewise treats the answering member as a guest.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Literal

import msgspec
import trio

from meshmoe.core.errors import JoinError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import OTHERS_MAX, Endpoints, Lane
from meshmoe.core.token import Contact
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.admission.member_list import admission_proof
from meshmoe.mesh.membership.config import MESH_NODES_MAX
from meshmoe.mesh.membership.events import Learned
from meshmoe.mesh.membership.messages import Member
from meshmoe.mesh.switching.records import NO_MODEL, Ledger
from meshmoe.network.admission_driver import AdmissionDriver
from meshmoe.network.membership_driver import MembershipDriver
from meshmoe.network.network import Network
from meshmoe.network.reachability import firewall_advice, first_open, name_taken
from meshmoe.tasks import next_beat
from meshmoe.transport.base import Parcel
from meshmoe.transport.callers import placeholder_for
from meshmoe.transport.codec import Decoded, VersionError
from meshmoe.transport.messages import PROTOCOL_VERSION, Hello, Introduction, JoinProof, Refusal, Welcome
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.zmq.transport import ZmqTransport

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 10.0
REPEAT_S = 0.5

_BACK_TIMEOUT_S = 5.0
"""How long a returning member that has its model waits for a former peer to answer, before it continues alone."""

type _Reason = Literal["other_model", "name_taken", "not_admitted", "full"]


class RefusedError(JoinError):
    """A member has refused to admit this node. ``reason`` comes from its `Refusal`."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class NoAnswerError(JoinError):
    """None of the peers could be reached, or none answered."""


_REFUSING_MAX = 8
"""Maximum number of refusals in flight."""

_REFUSAL_CONNECT_S = 4.0
_REFUSAL_S = 2.0
"""How long a refusal waits for its connection, which may need a call-back, and how long it then holds that."""


class JoinClient:
    """The newcomer's side of the handshake."""

    def __init__(
        self,
        messenger: Messenger,
        admission: AdmissionDriver | None = None,
        on_ledger: Callable[[Ledger | None], None] = lambda _: None,
    ) -> None:
        """Create a client and register its message handlers. ``admission`` is None in an insecure mesh.

        ``on_ledger`` receives the ledger of model switches from each answer of a node in the same mesh.
        """
        self._messenger = messenger
        self._admission = admission
        self._on_ledger = on_ledger
        self._asked_key: bytes | None = None
        self._answer: Welcome | Refusal | JoinError | None = None
        self._answered = trio.Event()
        messenger.on(Welcome, self._keep, from_guests=True)
        messenger.on(Refusal, self._keep, from_guests=True)
        messenger.on_version_error.append(self._keep_mismatch)

    def _is_asked(self, parcel: Parcel) -> bool:
        """Return whether a parcel comes from a member, or from the node that this one has asked for admission."""
        return not parcel.guest or (self._asked_key is not None and parcel.guest == self._asked_key.hex())

    def _keep_mismatch(self, parcel: Parcel, mismatch: VersionError) -> None:
        if self._is_asked(parcel):
            self._set(JoinError(mismatch.advice(parcel.sender)))

    def _keep(self, parcel: Parcel, decoded: Decoded[Welcome | Refusal]) -> None:
        answer = decoded.message
        if not self._is_asked(parcel) or answer.node != parcel.sender:
            raise PeerError(f"{type(answer).__name__} of {answer.node} from somebody else")
        if self._admission is not None:
            if isinstance(answer, Refusal) and answer.reason == "expelled" and not parcel.guest:
                self._admission.handle_refusal(answer)
            if isinstance(answer, Welcome):
                if answer.admission is None or answer.admission[1].node != answer.node:
                    raise PeerError(f"welcome of {answer.node} without its admission")
                # This must precede the connection's next message, which is accepted only if the sender is admitted.
                self._admission.adopt(answer)
        if isinstance(answer, Welcome) or not parcel.guest:
            self._on_ledger(answer.ledger)
        self._set(answer)

    def _set(self, answer: Welcome | Refusal | JoinError) -> None:
        if self._answer is None:
            self._answer = answer
            self._answered.set()

    def yields(self, node: NodeId, generation: int) -> bool:
        """Return whether this node must give up its name or key to another. If both are alone, the older keeps it."""
        match self._answer:
            case Refusal(node=other, generation=since, reason="name_taken"):
                return other != node or since < generation
        return False

    async def greet(self, peers: Sequence[Contact], hello: Hello, answer_timeout_s: float | None = None) -> Welcome:
        """Introduce this node to the first peer that answers, trying them in order.

        Each peer that accepts connections has ``answer_timeout_s`` to answer, by default `ANSWER_TIMEOUT_S`.

        Raises:
            RefusedError: A member refused.
            NoAnswerError: Nobody answered; the message has each address and its problem.
        """
        problems: list[str] = []
        timeout_s = ANSWER_TIMEOUT_S if answer_timeout_s is None else answer_timeout_s
        self._answer = None
        self._answered = trio.Event()
        own = {(host, hello.endpoints.control_port) for host in hello.endpoints.hosts}
        for contact in peers:
            others = [address for address in contact.addresses if address not in own]
            if not others:
                host, port = contact.addresses[0]
                problems.append(f"{host}:{port} is this node itself: give the address of another one")
                continue
            there, closed = await first_open(others)
            if there is None and not self.can_call_back(contact):
                problems += [*closed, *firewall_advice(contact)]
                continue
            outcome = await self._introduce(there, others, contact, hello, timeout_s)
            if isinstance(outcome, Welcome):
                return outcome
            problems += closed if there is None else [outcome]
        raise NoAnswerError("cannot join: " + "; ".join(problems))

    def can_call_back(self, contact: Contact) -> bool:
        """Return whether a contact is a member that has dialed this node, and so can be greeted without dialing it."""
        transport = self._messenger.transport
        if contact.node is None or not isinstance(transport, ZmqTransport):
            return False
        return transport.tunnels.can_call_back(contact.node)

    async def _introduce(
        self,
        there: tuple[str, int] | None,
        addresses: Sequence[tuple[str, int]],
        contact: Contact,
        hello: Hello,
        timeout_s: float,
    ) -> Welcome | str:
        """Repeat the hello until it is answered. Returns the welcome, or a description of the failure.

        ``there`` is the address that accepts connections, or None if the contact has to call back.
        """
        host, port = there or addresses[0]
        placeholder = placeholder_for(f"{host}:{port}", contact.node if there is None else None)
        if self._admission is not None:
            security = self._admission.security
            by_name = security.keyring.key_of(contact.node) if contact.node is not None else None
            self._asked_key = contact.key or by_name or security.key_at(host, port)
            if self._asked_key is None:
                return (
                    f"{host}:{port}: an address alone does not let this node in: run `meshmoe token new` on a member "
                    "and give the word that it prints with --peer"
                )
            security.keyring.expect(placeholder, self._asked_key)
            ticket = contact.ticket or self._admission.own_ticket()
            if ticket is not None:
                proof = admission_proof(ticket, security.key, hello.node)
                hello = msgspec.structs.replace(hello, proof=JoinProof(ticket.token, ticket.expires_s, proof))
        try:
            others = tuple(other for other, its_port in addresses if its_port == port and other != host)
            self._messenger.transport.connect(placeholder, Endpoints(host, port, others=others[:OTHERS_MAX]))
        except PeerError as error:
            return f"{host}:{port}: {error}"
        try:
            with trio.move_on_after(timeout_s):
                while not self._answered.is_set() and (there is not None or self.can_call_back(contact)):
                    self._messenger.try_post(placeholder, Lane.CONTROL, hello)
                    with trio.move_on_after(REPEAT_S):
                        await self._answered.wait()
        finally:
            self._messenger.transport.disconnect(placeholder)
            if self._admission is not None:
                self._admission.security.keyring.forget(placeholder)
        match self._answer:
            case None if contact.protocol is not None and contact.protocol != PROTOCOL_VERSION:
                mismatch = VersionError(PROTOCOL_VERSION, contact.protocol).advice(contact.node or host)
                return f"{host}:{port} did not answer, and by its token {mismatch}"
            case None:
                how = "with --insecure" if self._admission is None else "with the key that the token names"
                advice = "".join(f"; {line}" for line in firewall_advice(contact))
                return (
                    f"{host}:{port} takes connections, but no node answered within {timeout_s:.0f} s: is it the "
                    f"control port of a node that runs this version of meshmoe {how}? If it cannot dial this node "
                    f"({hello.endpoints.address()}), it needs the port {port - 1} too{advice}"
                )
            case Refusal(text=text, reason=reason):
                raise RefusedError(f"{host}:{port} refused: {text}", reason)
            case JoinError() as other_version:
                raise JoinError(f"{host}:{port}: {other_version}")
            case welcome:
                return welcome


async def rejoin(
    greeter: JoinClient,
    former: Sequence[Contact],
    hello: Callable[[ModelSource | None], Hello],
    own: ModelSource | None,
) -> Welcome | None:
    """Try once to rejoin this node's former mesh at its members' last known addresses. Returns None if none answers.

    ``own`` is the model that this node brings, or None to take the mesh's.

    Raises:
        RefusedError: A member refused this node.
    """
    open_now: list[Contact] = []

    async def knock(contact: Contact) -> None:
        there, _ = await first_open(contact.addresses)
        if there is not None or greeter.can_call_back(contact):
            open_now.append(contact)

    async with trio.open_nursery() as nursery:
        for contact in former:
            nursery.start_soon(knock, contact)
    for contact in open_now:
        try:
            return await greeter.greet([contact], hello(own), _BACK_TIMEOUT_S)
        except RefusedError:
            raise
        except JoinError as error:
            logger.info("%s", error)
    return None


class JoinServer:
    """The member's side of the handshake, which answers every `Hello`."""

    def __init__(
        self,
        messenger: Messenger,
        membership: MembershipDriver,
        welcome: Callable[[Hello, bool], Welcome | None],
        spawn: Callable[[Callable[[], Awaitable[None]]], None],
        admission: AdmissionDriver | None = None,
    ) -> None:
        """Create a server and register its message handler. ``admission`` is None in an insecure mesh.

        ``welcome`` builds the reply from the hello and from whether its sender is a member. None means no reply.
        """
        self._admission = admission
        self._refusing: set[NodeId] = set()
        self._messenger = messenger
        self._membership = membership
        self._welcome = welcome
        self._spawn = spawn
        messenger.on(Hello, self._hear, from_guests=True)
        messenger.on_version_error.append(self._hear_other_version)

    def _hear_other_version(self, parcel: Parcel, mismatch: VersionError) -> None:
        """Refuse a hello of another version. Its sender cannot read the refusal, but sees this node's version in it."""
        sender = mismatch.sender
        if sender is None or (sender.node, sender.generation) != (parcel.sender, parcel.generation):
            return
        own = self._membership
        refusal = Refusal(own.node, own.generation, "other_version", mismatch.advice(sender.node))

        async def refuse() -> None:
            with suppress(PeerError):  # an invalid address
                await self._refuse(sender, refusal, parcel.guest)

        self._spawn(refuse)

    def _hear(self, parcel: Parcel, decoded: Decoded[Hello]) -> None:
        hello = decoded.message
        if (hello.node, hello.generation) != (parcel.sender, parcel.generation):
            raise PeerError(f"hello of {hello.node} came from {parcel.sender}")
        if (hello.node, hello.generation) == (self._membership.node, self._membership.generation):
            return  # this node's own hello: one of its --peer addresses leads back here
        welcome = self._welcome(hello, not parcel.guest)
        if welcome is not None:  # otherwise the newcomer asks again in a moment
            self._spawn(lambda: self._answer(hello, welcome, parcel.guest))

    async def _answer(self, hello: Hello, welcome: Welcome, guest: str) -> None:
        try:
            if (objection := await self._objection(hello, welcome, guest)) is None:
                self._accept(hello, welcome)
            else:
                ledger = None if guest else welcome.ledger
                await self._refuse(hello, Refusal(welcome.node, welcome.generation, *objection, ledger), guest)
        except PeerError as error:  # an invalid address, for example, to which no answer can be sent
            self._messenger.faults["bad_message"] += 1
            logger.info("hello of %s cannot be answered: %s", hello.node, error)

    def _accept(self, hello: Hello, welcome: Welcome) -> None:
        newcomer = NodeId(hello.node)
        if self._admission is not None:
            welcome = msgspec.structs.replace(
                welcome, admission=(self._admission.member_list.secret, self._admission.own_record())
            )
        # The welcome goes first, because until it arrives the newcomer accepts nothing else from this node.
        self._messenger.transport.connect(newcomer, hello.endpoints)
        self._messenger.try_post(newcomer, Lane.CONTROL, welcome)
        if self._admission is not None:
            self._admission.welcome(newcomer)
            self._admission.met(newcomer, hello.endpoints)
        self._membership.feed(Learned(newcomer, hello.generation, hello.endpoints))

    async def _refuse(self, hello: Hello | Introduction, refusal: Refusal, guest: str) -> None:
        """Send a refusal to the newcomer's address. Their number is bounded, because anybody can give any address."""
        logger.warning("refused %s at %s: %s", hello.node, hello.endpoints.address(), refusal.text)
        placeholder = placeholder_for(hello.endpoints.address(), hello.node, hello.generation)
        if placeholder in self._refusing:
            self._messenger.try_post(placeholder, Lane.CONTROL, refusal)
        if placeholder in self._refusing or len(self._refusing) >= _REFUSING_MAX:
            return
        self._refusing.add(placeholder)
        if self._admission is not None:
            key = bytes.fromhex(guest) if guest else self._admission.security.keyring.key_of(NodeId(hello.node))
            if key is not None:
                self._admission.security.keyring.expect(placeholder, key)
        try:
            self._messenger.transport.connect(placeholder, hello.endpoints)
            self._messenger.try_post(placeholder, Lane.CONTROL, refusal)
            with trio.move_on_after(_REFUSAL_CONNECT_S):
                while not self._messenger.transport.connected(placeholder, Lane.CONTROL):  # noqa: ASYNC110
                    await trio.sleep(0.05)
            await trio.sleep(_REFUSAL_S)
        finally:
            self._refusing.remove(placeholder)
            self._messenger.transport.disconnect(placeholder)
            if self._admission is not None:
                self._admission.security.keyring.forget(placeholder)

    async def _objection(self, hello: Hello, welcome: Welcome, guest: str) -> tuple[_Reason, str] | None:
        """Return the kind and the text of the reason to refuse a newcomer, or None if there is none."""
        if welcome.model_digest == NO_MODEL.digest and hello.model_digest is not None:
            return "other_model", (
                "this mesh shares no model yet: join without --model, or first share one with "
                f"`meshmoe model use NAME` on {welcome.node}"
            )
        if hello.model_digest is not None and hello.model_digest != welcome.model_digest:
            return "other_model", (
                f"this mesh serves {welcome.model_name[:80]} ({welcome.model_digest[:12]}), you brought "
                f"{hello.model_digest[:12]}: join without --model to take the mesh's, which `meshmoe model use NAME` "
                "changes; or start a new mesh with `meshmoe join --new-mesh`"
            )
        if hello.weights != welcome.weights:
            return "other_model", (
                f"this mesh computes with {welcome.weights} weights, you with {hello.weights}: join with "
                f"--weights {welcome.weights}"
            )
        if len({self._membership.node, hello.node, *self._membership.present()}) > MESH_NODES_MAX:
            return "full", f"a mesh supports at most {MESH_NODES_MAX} nodes: run `meshmoe leave` on another one first"
        rival = await self._rival(hello, guest)
        if rival is not None:
            return "name_taken", rival
        problem = self._admission.admit(hello, bytes.fromhex(guest)) if guest and self._admission is not None else None
        return None if problem is None else ("not_admitted", f"{hello.node} is not let in: {problem}")

    async def _rival(self, hello: Hello, guest: str) -> str | None:
        """Describe the running node that has the newcomer's key or name. A node that has restarted has no rival."""
        name = NodeId(hello.node)
        owner = None
        if self._admission is not None:
            owner = self._admission.security.keyring.node_of(guest) if guest else name
        if owner is not None and await self._lives(owner, hello):
            return (
                f"{owner} is already running with this node's key: the state directory or the whole machine was "
                "copied; to run a separate node, join with a token and another --name (and --state, if you give one)"
            )
        if name != owner and await self._lives(name, hello):
            return name_taken(name)
        return None

    async def _lives(self, node: NodeId, hello: Hello) -> bool:
        """Return whether ``node`` is running as a different process than the newcomer."""
        if node == self._membership.node:
            return True
        known = self._membership.machine.members.get(node)
        if known is None or not known.state.present:
            return False
        # Two processes cannot listen at one address, unless it is a private one behind two different NATs.
        is_same_address = known.endpoints == hello.endpoints and self._messenger.transport.address_of(node) is not None
        if node == hello.node and (known.generation == hello.generation or is_same_address):
            return False
        return await self._membership.answers(known)


# -- finding each other again ----------------------------------------------------------------------------------------
#
# A node that changes its address notifies the others, so it is back in a moment (`Moved` in `membership.events`). That
# needs at least one node whose address has not changed. If all have moved, as behind a new router, discovery finds
# their new addresses. And if every node that remembered a mesh has gone or been wiped, new nodes would stay a separate
# mesh forever. So a node also periodically greets its ``--peer`` addresses, and the last known addresses of members
# that membership has forgotten.

LOOK_S = 1.0
"""Interval between checks whether discovery has found a member that this node cannot reach."""

GREET_AGAIN_S = 20.0
"""Interval between hellos to the same address, for as long as they bring no member back."""


async def keep_reconnecting(
    network: Network,
    greeter: JoinClient,
    peers: Sequence[Contact],
    hello: Callable[[], Hello],
    heard: Callable[[], Iterable[Contact]],
    *,
    at_once: bool = False,
) -> None:
    """Greet every address at which a disconnected member of this mesh may be, until cancelled.

    ``peers`` are this node's ``--peer`` values, and ``heard`` returns the nodes that discovery has found. ``at_once``
    begins without a delay, because nodes that start together may have met only in pairs.
    """
    told_s: dict[Contact, float] = {}
    start_s = trio.current_time() - (GREET_AGAIN_S if at_once else 0.0)
    while True:
        await next_beat(min(LOOK_S, GREET_AGAIN_S))
        now_s = trio.current_time()
        lasting = [*_apart(network, peers), *former_members(network)]
        urgent = [*_moved(network, heard()), *_parted(network)]
        due = [one for one in urgent if now_s - told_s.get(one, -GREET_AGAIN_S) >= GREET_AGAIN_S]
        # One at a time, because a dead address takes seconds, and discovery may find a member meanwhile.
        due = due or [one for one in lasting if now_s - told_s.get(one, start_s) >= GREET_AGAIN_S][:1]
        told_s = {one: at_s for one, at_s in told_s.items() if now_s - at_s < GREET_AGAIN_S}
        for contact in due:
            network.follow_addresses()  # discovery may notice a move first, and the hello must have the new address
            try:
                welcome = await greeter.greet([contact], hello())
            except JoinError as error:
                logger.debug("greeting again: %s", error)
                me = network.membership
                if not me.present() and greeter.yields(me.node, me.generation):
                    network.stop(error)  # this node is a copy, started while it could not reach the original
            else:
                network.membership.feed(Learned(NodeId(welcome.node), welcome.generation, welcome.endpoints))
            told_s[contact] = trio.current_time()


def _apart(network: Network, peers: Sequence[Contact]) -> list[Contact]:
    """Return the ``--peer`` contacts that match no present member."""
    members = [member for member in network.membership.machine.members.values() if member.state.present]
    known = {(host, member.endpoints.control_port) for member in members for host in member.endpoints.hosts}
    keys = {_key_of(network, member.node) for member in members} - {None}
    return [peer for peer in peers if peer.key not in keys and known.isdisjoint(peer.addresses)]


def former_members(network: Network) -> list[Contact]:
    """Return the last known addresses of the mesh's members that have been gone for too long to be probed."""
    member_list = network.admission.security.member_list if network.admission is not None else None
    if member_list is None:
        return []
    known = {network.membership.node, *network.membership.machine.members}
    return [
        Contact(tuple((host, places.control_port) for host in places.hosts), record.key, node=node)
        for node, record in member_list.records.items()
        if node not in known and (places := member_list.contacts.get(node)) is not None
    ]


def _parted(network: Network) -> list[Contact]:
    """Return the members that have another model. One of the two sides may have missed a switch."""
    members = network.membership.machine.members
    return [
        contact_of(network, members[node])
        for node, generation in network.messenger.parted.items()
        if node in members and members[node].generation == generation
    ]


def contact_of(network: Network, member: Member) -> Contact:
    """Return the addresses and the key with which to greet a member."""
    addresses = tuple((host, member.endpoints.control_port) for host in member.endpoints.hosts)
    return Contact(addresses, _key_of(network, member.node), node=member.node)


def _moved(network: Network, heard: Iterable[Contact]) -> list[Contact]:
    """Return the disconnected members that discovery has found at new addresses."""
    found = []
    for contact in heard:
        node = contact.node
        if node is None or (node == network.membership.node and network.membership.present()):
            continue
        member = network.membership.machine.members.get(node)
        if member is None and _key_of(network, node) is None:
            continue  # a stranger, or of another mesh
        known = {(host, member.endpoints.control_port) for host in member.endpoints.hosts} if member else set()
        if not network.messenger.transport.connected(node, Lane.CONTROL) and not known.issuperset(contact.addresses):
            found.append(contact)
    return found


def _key_of(network: Network, node: NodeId) -> bytes | None:
    return network.admission.security.keyring.key_of(node) if network.admission is not None else None
