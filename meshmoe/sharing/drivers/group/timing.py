"""Times the links to the nearest peers, and withdraws those that have failed or were too slow for a group."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.mesh.gossip.values import ExchangeLink
from meshmoe.mesh.placement.cost.groups import EXCHANGES, MEMBERS_MAX
from meshmoe.mesh.placement.cost.inputs import READ_BYTES_PER_S
from meshmoe.mesh.placement.group_machine import WAIT_S_MAX, Withdrawal
from meshmoe.native.exchange import Exchange
from meshmoe.network.network import Network
from meshmoe.sharing.drivers.placement import PlacementDriver
from meshmoe.sharing.remote.group_links import (
    PROBE_BYTES,
    BlockedError,
    BusyError,
    ExchangeTimes,
    GroupLinks,
    time_exchanges,
)
from meshmoe.state.settings import NodeSettings
from meshmoe.transport.base import EmulatedTransport

_LAYER_S_MIN = 400e-6
"""A layer that is faster than this cannot repay its exchanges on any link, so no link is timed."""

PROBE_S = 10.0
"""The first wait before a link is timed again. Each repetition waits twice as long."""

_FIRST_PROBES = 4
PAUSE_S = 0.1
"""A link is first timed this many times, this far apart. While weights load, one probe can be 100 times off."""

_FOLLOWS_S = 1.0
"""How long a link is held back for the next of its first probes."""

_OVERHEAD_S = 2.5e-3
_OVERHEAD_LOADING_S = 12e-3
"""How much of a round trip may go to Python and to waking threads, which a group's exchanges avoid: usually, and while
weights move."""

_COLD_S = 20e-6
"""What an exchange takes more in a forward pass than in a probe, because the weights have emptied the CPU's caches."""


@dataclass(slots=True)
class Link(Withdrawal):
    """The state of the link to a peer: its measured times, when to measure again, and why it is not used until when."""

    times: ExchangeTimes | None = None
    probes: int = 0
    timed_s: float = -math.inf
    probe_at_s: float = 0.0
    probe_wait_s: float = PROBE_S
    problem: str = ""
    is_blocked: bool = False
    problem_until_s: float = -math.inf
    problem_wait_s: float = 0.0
    address: str | None = None
    has_moved: bool = False
    """Whether this node reached the peer at another address before. The peer does not notice that."""
    is_slowed: bool = False

    @property
    def is_withdrawn(self) -> bool:
        """Whether the link must not be used now, because of its problem."""
        return trio.current_time() < self.problem_until_s

    @property
    def is_being_timed(self) -> bool:
        """Whether more of the first probes are about to follow. A probe can be lost."""
        return self.probes < _FIRST_PROBES and trio.current_time() < self.timed_s + _FOLLOWS_S

    def note(self, problem: str | MeshmoeError) -> None:
        """Record why the link cannot be used."""
        self.problem = str(problem)
        self.is_blocked = isinstance(problem, BlockedError)


class LinkTimer:
    """Keeps the state of the link to each peer. Use it only on the trio thread.

    Attributes:
        always: Whether this node runs with ``--groups always``.
    """

    def __init__(self, settings: NodeSettings, network: Network, placement: PlacementDriver) -> None:
        self.always = settings.groups == "always"
        self._placement = placement
        self._peers = network.peers
        self._node = network.peers.node
        self._transport = network.messenger.transport
        self._emulates = settings.emulate is not None
        self._links: dict[tuple[NodeId, int], Link] = {}
        """By the peer's name and generation."""

    def candidates(self) -> list[NodeId]:
        """Return the peers that are able to be in a group now, nearest first."""
        able = [name for name, view in self._peers.serving().items() if view.group and not view.suspect]
        if not self._placement.serves:
            return []
        return self._peers.nearest_first(name for name in able if self._transport.connected(name, Lane.CONTROL))

    def unavailable(self, members: Sequence[str]) -> list[str]:
        """Return the members of a group that are no longer able to be in one."""
        able = {self._node, *self.candidates()}
        return [member for member in members if member not in able]

    def link(self, peer: NodeId) -> Link:
        """Return the state of the link to a peer's current run, at the address that is in use.

        Another address is another link, which is not offered until it has been timed. So a group is formed again when
        a cable takes over from Wi-Fi, and a verdict on the one does not hold for the other.
        """
        view = self._peers.view.nodes.get(peer)
        key = peer, -1 if view is None else view.generation
        link = self._links.setdefault(key, Link())
        address = self._transport.address_of(peer)
        if link.address is None:
            link.address = address
        elif address not in (None, link.address):
            self._links[key] = Link(address=address, has_moved=True)
        return self._links[key]

    def hopeless(self, peer: NodeId) -> str:
        """Return why a group with a peer cannot be faster, whatever a probe would measure."""
        own = self._peers.view.nodes[self._node].info
        estimate = self._peers.membership.rtt(peer)
        if self.always:
            return ""
        if own is None or estimate is None:
            return "not measured yet"
        # A node measures its speed only once it has weights, but the links decide which weights it should fetch.
        layer_s = self._placement.model.layer_bytes / (own.read_bytes_per_s or READ_BYTES_PER_S)
        if layer_s < _LAYER_S_MIN:
            return f"a layer takes only {1e3 * layer_s:.2f} ms" if own.read_bytes_per_s else "not measured yet"
        is_loading = not self._placement.planner.version or self._placement.is_moving
        wire_s = estimate.min_ms / 1000 - (_OVERHEAD_LOADING_S if is_loading else _OVERHEAD_S)
        if EXCHANGES * wire_s / 2 > layer_s / 2:
            return f"a round trip of {estimate.min_ms:.1f} ms is too slow for layers of {1e3 * layer_s:.1f} ms"
        return ""

    def is_timing(self) -> bool:
        """Return whether a link that may carry a group is still to be timed, or to be offered by its other end."""
        return self._placement.observer.is_timing(self._promising)

    def _promising(self, peers: list[NodeId]) -> list[NodeId]:
        nearest = self._peers.nearest_first(peers)[: MEMBERS_MAX - 1]
        return [peer for peer in nearest if not self.link(peer).problem and not self.hopeless(peer)]

    async def probe(self, connector: GroupLinks, members: Sequence[str]) -> bool:
        """Time one link that is due. Of two nodes, the first by name does that, and both learn the result.

        The links to the ``members`` of this node's group are not timed. Returns whether any link was due.
        """
        now_s = trio.current_time()
        for peer in self.candidates()[: MEMBERS_MAX - 1]:
            link = self.link(peer)
            is_ours = self._node < peer or (link.has_moved and link.times is None)
            if not is_ours or now_s < link.probe_at_s or peer in members or self.hopeless(peer):
                continue
            try:
                for number in range(max(1, _FIRST_PROBES - link.probes)):
                    await trio.sleep(PAUSE_S if number else 0)
                    await self.time(peer, await connector.invite([self._node, peer], probe=True))
            except BusyError:
                return True
            except MeshmoeError as error:
                if isinstance(error, BlockedError):
                    link.times = None
                link.note(error)
            link.probe_at_s = now_s + link.probe_wait_s
            link.probe_wait_s = min(WAIT_S_MAX, 2 * link.probe_wait_s)
            return True
        return False

    async def time(self, peer: NodeId, exchange: Exchange) -> None:
        """Time exchanges on the connection of a probe, and close it."""
        try:
            self.shape(exchange, [self._node, peer] if not exchange.table.rank else [peer, self._node])
            times = await trio.to_thread.run_sync(time_exchanges, exchange)
        finally:
            exchange.close()
        link = self.link(peer)
        if times is None:
            link.note(f"the connection to {peer} failed while it was timed")
        else:
            self._peers.observe_transfer(peer, PROBE_BYTES, times.large_s)
            link.probes += 1
            link.timed_s = trio.current_time()
            link.times = _combined(link.times or times, times)

    def shape(self, exchange: Exchange, members: Sequence[str]) -> None:
        """Apply the emulated links, if there are any, to a group's connections."""
        transport: EmulatedTransport = self._transport  # type: ignore[assignment]
        if not self._emulates or not hasattr(transport, "shape"):
            return
        for rank, member in enumerate(members):
            if (shape := transport.shape(NodeId(member))) is not None:
                exchange.emulate(rank, shape.rtt_s / 2 + shape.jitter_s / 2, shape.rate_bytes_per_s)

    def withdraw(self, peer: NodeId, problem: str | MeshmoeError, least_s: float) -> None:
        """Stop using the link to a peer, for four times as long as the last time unless that was long ago."""
        link = self.link(peer)
        link.withdraw(least_s, trio.current_time())
        link.note(problem)

    def is_withdrawn(self, peer: NodeId) -> bool:
        """Return whether the link to a peer must not carry a group now."""
        return self.link(peer).is_withdrawn

    def next_return_s(self) -> float:
        """Return the time until a link that is withdrawn or held back may be used; infinite if there is none."""
        ends_s = (max(link.problem_until_s, link.timed_s + _FOLLOWS_S) for link in self._links.values())
        waits_s = (end_s - trio.current_time() for end_s in ends_s)
        return min((wait_s for wait_s in waits_s if wait_s > 0), default=math.inf)

    def offers(self) -> tuple[ExchangeLink, ...]:
        """Return the usable links for gossip, fastest first, and forget those to peers that have gone."""
        present = {(name, view.generation) for name, view in self._peers.view.nodes.items()}
        self._links = {key: link for key, link in self._links.items() if key in present}
        offers = []
        for peer, _ in list(self._links):
            link = self.link(peer)
            ends = (self._peers.view.nodes[end].info for end in (self._node, peer))
            if not link.may_offer(ends, trio.current_time()) or link.times is None or link.is_being_timed:
                continue
            latency_ns = round(1e9 * (link.times.latency_s + _COLD_S))
            offers.append(ExchangeLink(peer, latency_ns, round(1e12 * link.times.byte_s)))
        offers.sort(key=lambda offer: offer.latency_ns)
        return tuple(offers[: 4 * MEMBERS_MAX])


def _combined(before: ExchangeTimes, now: ExchangeTimes) -> ExchangeTimes:
    """Return a link's times after another probe. They are the shortest so far, since other work only adds time.

    The small and the large exchange are limited separately, because ``byte_s`` is only the difference between them.
    """
    small_s = min(now.latency_s, before.latency_s)
    large_s = min(now.large_s, before.large_s)
    return ExchangeTimes(small_s, max(large_s - small_s, 1e-6) / PROBE_BYTES)
