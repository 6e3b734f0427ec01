"""How a newcomer and a mesh meet: `Hello`, and `Welcome` or `Refusal`, on the control lane.

A newcomer knows an address, not a name, so it speaks through a connection under a placeholder name (`@HOST:PORT`, which
no node can have) until the answer says who is there. A member answers through a connection of its own to the
endpoints in the `Hello`: every pair of nodes must be able to reach each other in both directions.

In a secured mesh the newcomer must know the key of whom it speaks to (its token has it, or an earlier life has met that
node), and shows a proof made with its token. Until it is admitted it is a guest, who is heard on the control lane and
with these messages only; so is, for the newcomer, the member that answers.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Literal

import msgspec
import trio

from meshmoe.admission.member_list import admission_proof
from meshmoe.core.errors import JoinError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import OTHERS_MAX, Endpoints, Lane
from meshmoe.core.token import Contact
from meshmoe.membership.events import Learned
from meshmoe.node.cluster.admission_driver import AdmissionDriver
from meshmoe.node.cluster.membership_driver import MembershipDriver
from meshmoe.node.cluster.network import Network
from meshmoe.node.cluster.reachability import first_open, name_taken
from meshmoe.node.model_source import ModelSource
from meshmoe.transport.base import Parcel, next_beat
from meshmoe.transport.codec import Decoded, VersionError
from meshmoe.transport.messages import Hello, JoinProof, Refusal, Welcome
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 10.0
REPEAT_S = 0.5

BACK_TIMEOUT_S = 5.0
"""How long a member that has its model waits for an answer of those who were with it, before it goes on alone."""

Reason = Literal["other_model", "name_taken", "not_admitted"]


class RefusedError(JoinError):
    """A member has answered, and does not let this node in; ``reason`` is that of its `Refusal`."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class NoAnswerError(JoinError):
    """None of the peers could be reached, or none answered."""


REFUSING_MAX = 8
"""Refusals that are on their way at once; each holds a connection for two seconds."""


class JoinClient:
    """The newcomer's side."""

    def __init__(self, messenger: Messenger, admission: AdmissionDriver | None = None) -> None:
        """Make one.

        Args:
            messenger: To speak and hear.
            admission: Of a secured mesh.
        """
        self._messenger = messenger
        self._admission = admission
        self._asked_key: bytes | None = None
        self._answer: Welcome | Refusal | VersionError | None = None
        self._answered = trio.Event()
        messenger.on(Welcome, self._keep, from_guests=True)
        messenger.on(Refusal, self._keep, from_guests=True)
        messenger.on_version_error = lambda parcel, error: self._set(error) if self._is_asked(parcel) else None

    def _is_asked(self, parcel: Parcel) -> bool:
        """Whether a parcel comes from a member, or from whom this node has asked to let it in."""
        return not parcel.guest or (self._asked_key is not None and parcel.guest == self._asked_key.hex())

    def _keep(self, parcel: Parcel, decoded: Decoded) -> None:
        answer = decoded.message
        assert isinstance(answer, Welcome | Refusal)
        if not self._is_asked(parcel) or answer.node != parcel.sender:
            raise PeerError(f"{type(answer).__name__} of {answer.node} from somebody else")
        if self._admission is not None:
            if isinstance(answer, Refusal) and answer.reason == "expelled" and not parcel.guest:
                self._admission.handle_refusal(answer)
            if isinstance(answer, Welcome):
                if answer.admission is None or answer.admission[1].node != answer.node:
                    raise PeerError(f"welcome of {answer.node} without its admission")
                # Before anything else of the same connection is read: who is admitted here decides what of it counts.
                self._admission.adopt(answer)
        self._set(answer)

    def _set(self, answer: Welcome | Refusal | VersionError) -> None:
        if self._answer is None:
            self._answer = answer
            self._answered.set()

    def yields(self, node: NodeId, generation: int) -> bool:
        """Whether another living node has this one's name or key, and keeps it; of two that stand alone the earlier."""
        match self._answer:
            case Refusal(node=other, generation=since, reason="name_taken"):
                return other != node or since < generation
        return False

    def _forget_answer(self) -> None:
        self._answer, self._answered = None, trio.Event()

    async def greet(self, peers: Sequence[Contact], hello: Hello, answer_timeout_s: float | None = None) -> Welcome:
        """Introduce this node to the first peer that answers.

        Args:
            peers: Whom to try.
            hello: Who we are.
            answer_timeout_s: For each that takes connections; None for `ANSWER_TIMEOUT_S`.

        Raises:
            RefusedError: A member refused.
            NoAnswerError: Nobody answered; the message has each address and its problem.
        """
        problems: list[str] = []
        timeout_s = ANSWER_TIMEOUT_S if answer_timeout_s is None else answer_timeout_s
        self._forget_answer()
        own = {(host, hello.endpoints.control_port) for host in hello.endpoints.hosts}
        for contact in peers:
            others = [address for address in contact.addresses if address not in own]
            if not others:
                host, port = contact.addresses[0]
                problems.append(f"{host}:{port} is this node itself: give the address of another one")
                continue
            there, closed = await first_open(others)
            if there is None:
                problems += closed
                continue
            problem = await self._introduce(there, others, contact, hello, timeout_s)
            if problem is None:
                assert isinstance(self._answer, Welcome)
                return self._answer
            problems.append(problem)
        raise NoAnswerError("cannot join: " + "; ".join(problems))

    async def _introduce(
        self,
        there: tuple[str, int],
        addresses: Sequence[tuple[str, int]],
        contact: Contact,
        hello: Hello,
        timeout_s: float,
    ) -> str | None:
        """Say hello until answered, wherever the contact is; returns what went wrong ``there``, or None."""
        host, port = there
        placeholder = NodeId(f"@{host}:{port}")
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
                while not self._answered.is_set():
                    self._messenger.try_post(placeholder, Lane.CONTROL, hello)
                    with trio.move_on_after(REPEAT_S):
                        await self._answered.wait()
        finally:
            self._messenger.transport.disconnect(placeholder)
            if self._admission is not None:
                self._admission.security.keyring.forget(placeholder)
        match self._answer:
            case None:
                how = "with --insecure" if self._admission is None else "with the key that the token names"
                return (
                    f"{host}:{port} takes connections, but no node answered within {timeout_s:.0f} s: is it the "
                    f"control port of a node that runs {how}, and can it reach {hello.endpoints.address()} (this node) "
                    "and the two ports above it?"
                )
            case Refusal(text=text, reason=reason):
                raise RefusedError(f"{host}:{port} refused: {text}", reason)
            case VersionError() as mismatch:
                raise JoinError(f"{host}:{port}: {mismatch}")
            case _:
                return None


async def rejoin(
    greeter: JoinClient,
    former: Sequence[Contact],
    hello: Callable[[ModelSource | None], Hello],
    own: ModelSource | None,
) -> Welcome | None:
    """Find those again with whom this node was in a mesh.

    Args:
        greeter: Says hello.
        former: Where they were met last.
        hello: What it says, with the model that it brings.
        own: That model; None to take theirs.

    Returns:
        The answer; None if nobody is there yet.

    Raises:
        RefusedError: They do not let it in.
    """
    open_now: list[Contact] = []

    async def knock(contact: Contact) -> None:
        there, _ = await first_open(contact.addresses)
        if there is not None:
            open_now.append(contact)

    async with trio.open_nursery() as nursery:
        for contact in former:
            nursery.start_soon(knock, contact)
    for contact in open_now:
        try:
            return await greeter.greet([contact], hello(own), BACK_TIMEOUT_S)
        except RefusedError:
            raise
        except JoinError as error:
            logger.info("%s", error)
    return None


class JoinServer:
    """The member's side: answers every `Hello`."""

    def __init__(
        self,
        messenger: Messenger,
        membership: MembershipDriver,
        welcome: Callable[[Hello, bool], Welcome | None],
        spawn: Callable[[Callable[[], Awaitable[None]]], None],
        admission: AdmissionDriver | None = None,
    ) -> None:
        """Make one.

        Args:
            messenger: To hear and answer.
            membership: Learns who was welcomed.
            welcome: This node's own introduction, told who asks and whether that is a member; None for no answer.
            spawn: Starts an async function as a task of the node.
            admission: Of a secured mesh.
        """
        self._admission = admission
        self._refusing = 0
        self._messenger = messenger
        self._membership = membership
        self._welcome = welcome
        self._spawn = spawn
        messenger.on(Hello, self._hear, from_guests=True)

    def _hear(self, parcel: Parcel, decoded: Decoded) -> None:
        hello = decoded.message
        assert isinstance(hello, Hello)
        if (hello.node, hello.generation) != (parcel.sender, parcel.generation):
            raise PeerError(f"hello of {hello.node} came from {parcel.sender}")
        if (hello.node, hello.generation) == (self._membership.node, self._membership.generation):
            return  # its own: one of its --peer addresses leads back here
        welcome = self._welcome(hello, not parcel.guest)
        if welcome is not None:  # else it asks again in a moment
            self._spawn(lambda: self._answer(hello, welcome, parcel.guest))

    async def _answer(self, hello: Hello, welcome: Welcome, guest: str) -> None:
        try:
            await self._welcome_or_refuse(hello, welcome, guest)
        except PeerError as error:  # an address that is none, for one: whoever sent it gets no answer
            self._messenger.faults["bad_message"] += 1
            logger.info("hello of %s cannot be answered: %s", hello.node, error)

    async def _welcome_or_refuse(self, hello: Hello, welcome: Welcome, guest: str) -> None:
        objection = await self._objection(hello, welcome, guest)
        if objection is not None:
            await self._refuse(hello, Refusal(welcome.node, welcome.generation, *objection), guest)
            return
        newcomer = NodeId(hello.node)
        if self._admission is not None:
            welcome = msgspec.structs.replace(
                welcome, admission=(self._admission.member_list.secret, self._admission.own_record())
            )
        # The welcome goes first: until it has come, the newcomer takes nothing else from this node.
        self._messenger.transport.connect(newcomer, hello.endpoints)
        self._messenger.try_post(newcomer, Lane.CONTROL, welcome)
        if self._admission is not None:
            self._admission.welcome(newcomer)
            self._admission.met(newcomer, hello.endpoints)
        self._membership.feed(Learned(newcomer, hello.generation, hello.endpoints))

    async def _refuse(self, hello: Hello, refusal: Refusal, guest: str) -> None:
        """Tell the reason at the address that the newcomer has given; bounded, since anybody can give any address."""
        logger.warning("refused %s at %s: %s", hello.node, hello.endpoints.address(), refusal.text)
        if self._refusing >= REFUSING_MAX:
            return
        self._refusing += 1
        placeholder = NodeId(f"@{hello.endpoints.address()}")
        if self._admission is not None:
            key = bytes.fromhex(guest) if guest else self._admission.security.keyring.key_of(NodeId(hello.node))
            if key is not None:
                self._admission.security.keyring.expect(placeholder, key)
        try:
            self._messenger.transport.connect(placeholder, hello.endpoints)
            self._messenger.try_post(placeholder, Lane.CONTROL, refusal)
            await trio.sleep(2.0)
        finally:
            self._refusing -= 1
            self._messenger.transport.disconnect(placeholder)
            if self._admission is not None:
                self._admission.security.keyring.forget(placeholder)

    async def _objection(self, hello: Hello, welcome: Welcome, guest: str) -> tuple[Reason, str] | None:
        """What keeps a newcomer out, of which kind and in words."""
        if hello.model_digest is not None and hello.model_digest != welcome.model_digest:
            return "other_model", (
                f"this mesh serves {welcome.model_name[:80]} ({welcome.model_digest[:12]}), you brought "
                f"{hello.model_digest[:12]}: join without --model to take the mesh's; or stop its other nodes first, "
                "to give it another one; or begin a mesh of your own with another --state"
            )
        if hello.weights != welcome.weights:
            return "other_model", (
                f"this mesh computes with {welcome.weights} weights, you with {hello.weights}: join with "
                f"--weights {welcome.weights}"
            )
        rival = await self._rival(hello, guest)
        if rival is not None:
            return "name_taken", rival
        problem = self._admission.admit(hello, bytes.fromhex(guest)) if guest and self._admission is not None else None
        return None if problem is None else ("not_admitted", f"{hello.node} is not let in: {problem}")

    async def _rival(self, hello: Hello, guest: str) -> str | None:
        """Who lives under the newcomer's key or name, in words; a restarted node takes its place, and has no rival."""
        name, owner = NodeId(hello.node), None
        if self._admission is not None:
            owner = self._admission.security.keyring.node_of(guest) if guest else name
        if owner is not None and await self._lives(owner, hello):
            return (
                f"{owner} lives already, and has this node's key: the state directory was copied, or the whole box; to "
                "be a node of its own, join with a token and another --name (and another --state, if you give one)"
            )
        if name != owner and await self._lives(name, hello):
            return name_taken(name)
        return None

    async def _lives(self, node: NodeId, hello: Hello) -> bool:
        """Whether another life of a node than that of the newcomer goes on."""
        if node == self._membership.node:
            return True
        known = self._membership.machine.members.get(node)
        if known is None or not known.state.present:
            return False
        if node == hello.node and (known.generation == hello.generation or known.endpoints == hello.endpoints):
            return False
        return await self._membership.answers(known)


# -- finding each other again ----------------------------------------------------------------------------------------
#
# Who moves tells the others, so one box that gets another address is back in a moment (`Moved` in `membership.events`).
# That needs somebody who is still where he was. Where all have moved, as behind a new router, discovery hears where
# members are now. And where everybody who remembered a mesh has gone or been wiped, newcomers would be a mesh apart
# for ever: so a node looks now and then who lives at its ``--peer`` addresses, and where members that it has
# forgotten were last.

LOOK_S = 1.0
"""How often a node looks whether discovery has heard a member that it cannot reach."""

GREET_AGAIN_S = 20.0
"""How often it says hello at the same address, as long as that does not bring anybody back."""


async def keep_reconnecting(
    network: Network,
    greeter: JoinClient,
    peers: Sequence[Contact],
    hello: Callable[[], Hello],
    heard: Callable[[], Iterable[Contact]],
) -> None:
    """Say hello wherever a member of this mesh may be that this node has no connection to; until cancelled.

    Args:
        network: Of this node.
        greeter: Says hello.
        peers: Its ``--peer``.
        hello: What it says of itself now.
        heard: Whom discovery hears, with their names.
    """
    told_s: dict[Contact, float] = {}
    start_s = trio.current_time()
    while True:
        await next_beat(min(LOOK_S, GREET_AGAIN_S))
        now_s = trio.current_time()
        lasting = [*_apart(network, peers), *_forgotten(network)]
        due = [one for one in _moved(network, heard()) if now_s - told_s.get(one, -GREET_AGAIN_S) >= GREET_AGAIN_S]
        # One at a time: an address where nobody is takes seconds, in which somebody else may be heard.
        due = due or [one for one in lasting if now_s - told_s.get(one, start_s) >= GREET_AGAIN_S][:1]
        told_s = {one: at_s for one, at_s in told_s.items() if now_s - at_s < GREET_AGAIN_S}
        for contact in due:
            network.follow_addresses()  # discovery may have seen a move first, and the answer goes where the hello says
            try:
                welcome = await greeter.greet([contact], hello())
            except JoinError as error:
                logger.debug("greeting again: %s", error)
                me = network.membership
                if not me.present() and greeter.yields(me.node, me.generation):
                    network.stop(error)  # a copy that was started where nobody could tell it so
            else:
                network.membership.feed(Learned(NodeId(welcome.node), welcome.generation, welcome.endpoints))
            told_s[contact] = trio.current_time()


def former_members(network: Network) -> list[Contact]:
    """Where those were met last with whom this node was in a mesh, as far as they are not here."""
    return _forgotten(network)


def _apart(network: Network, peers: Sequence[Contact]) -> list[Contact]:
    """Those of ``--peer`` where no present member lives."""
    members = [member for member in network.membership.machine.members.values() if member.state.present]
    known = {(host, member.endpoints.control_port) for member in members for host in member.endpoints.hosts}
    keys = {_key_of(network, member.node) for member in members} - {None}
    return [peer for peer in peers if peer.key not in keys and known.isdisjoint(peer.addresses)]


def _forgotten(network: Network) -> list[Contact]:
    """Members of this mesh that have been gone for so long that nobody probes them any more."""
    member_list = network.admission.security.member_list if network.admission is not None else None
    if member_list is None:
        return []
    known = {network.membership.node, *network.membership.machine.members}
    return [
        Contact(tuple((host, places.control_port) for host in places.hosts), record.key, node=node)
        for node, record in member_list.records.items()
        if node not in known and (places := member_list.contacts.get(node)) is not None
    ]


def _moved(network: Network, heard: Iterable[Contact]) -> list[Contact]:
    """Members that discovery hears where this node does not look for them."""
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
