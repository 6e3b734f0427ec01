"""Finds a mesh on the local network through multicast DNS, using the zeroconf library.

Every node announces one service: first as a *candidate* that is looking for a mesh, later as a member of one. A new
node listens for `LOOK_S`. If it finds a member, it joins that member's mesh. If it finds only candidates, several
machines were switched on together: the earliest candidate starts the mesh (ties go by name), and the others wait for
it. If it finds nobody, it starts a mesh. A node that has decided to start one announces that, and then takes precedence
regardless of the other nodes' clocks.

An announcement has the node's name and addresses, and an opaque id of its mesh, but neither a model nor a version.

Anybody on the network can send announcements, so they are never trusted: they only supply addresses to try, and
admission decides the rest. A node keeps listening and announcing its current addresses while it serves, so members find
each other again even if all of them have moved. Where multicast does not work (across subnets, in many container
networks), use ``--peer``.

zeroconf has its own event loop and threads. This module calls it only from worker threads, with deadlines.

A library is used because multicast DNS involves probing, known-answer suppression, caches, goodbye packets and rate
limits. A node that finds several meshes lists them and joins none.

The search overlaps with the import of torch, and delays startup by at most 2.5 s. It needs that long because a
responder may withhold an answer for one second after multicasting it for another client (RFC 6762, section 6), and our
second query is sent one second after the first.
"""

from __future__ import annotations

import ipaddress
import logging
import re
import secrets
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio
from zeroconf import Error as ZeroconfError
from zeroconf import IPVersion, ServiceBrowser, ServiceInfo, ServiceListener, Zeroconf

from meshmoe.core.errors import ConfigError, JoinError
from meshmoe.core.ids import NodeId, node_id
from meshmoe.core.messages import OTHERS_MAX, Endpoints, is_address
from meshmoe.core.system import InterfaceKind
from meshmoe.core.token import Contact
from meshmoe.network.addresses import LOOPBACK, WILDCARDS, endpoints_now, local_addresses

logger = logging.getLogger(__name__)

SERVICE = "_meshmoe._tcp.local."
LOOK_S = 2.5
"""A responder may delay an answer by a second if it has just multicast it (RFC 6762, section 6). The first query leaves
within 0.12 s, and the second a second later."""

_CANDIDATE_WAIT_S = 90.0
"""How long to wait for the earliest candidate to serve; enough for a slow machine to import torch and load a model."""

_FOLLOW_S = 1.0
"""Interval between checks of this machine's addresses."""

_INTERFACES_MAX = 16
CALL_S_MAX = 5.0
_SIGHTINGS_MAX = 64
_TEXT_CHARS_MAX = 120


@dataclass(frozen=True)
class DiscoveredNode:
    """A node found through multicast DNS.

    Attributes:
        node: The name that it announces.
        hosts, port: The address of its control lane. The port is 0 for a candidate.
        mesh: Identifies its mesh; empty for a candidate.
        needs_token: Whether joining requires a token.
        began_ms: Wall-clock time at which it started looking for a mesh.
        begins: Whether it is about to start a mesh.
    """

    node: NodeId
    hosts: tuple[str, ...]
    port: int
    mesh: str
    needs_token: bool
    began_ms: int
    begins: bool = False

    @property
    def host(self) -> str:
        """The first of its hosts."""
        return self.hosts[0]

    @property
    def address(self) -> str:
        """Its address as ``host:port``, with brackets around IPv6."""
        return f"{self.host}:{self.port}" if ":" not in self.host else f"[{self.host}]:{self.port}"

    @property
    def contact(self) -> Contact:
        """The contact for joining through it or reconnecting to it."""
        return Contact(tuple((host, self.port) for host in self.hosts), node=self.node)


class Announcement(NamedTuple):
    """Where a node is announced.

    Attributes:
        interfaces: This machine's IPv4 addresses on the networks to announce on.
        told: The addresses to announce.
    """

    interfaces: list[str]
    told: list[str]


class Beacon(ServiceListener):
    """Announces this node and collects the announcements of others. Created by `open_beacon`."""

    def __init__(self, node: NodeId, places_now: Callable[[], Announcement], *, is_silent: bool = False) -> None:
        self._node = node
        self._is_silent = is_silent
        self._began_ms = began_ms = time.time_ns() // 1_000_000
        self._listens_since_s = 0.0
        self._places_now = places_now
        self._places = places_now()
        self._moving = trio.Lock()
        self._port = 0
        self._said: dict[str, str] = {}
        self._mesh: Callable[[], str] = str
        # One label of a domain name: at most 63 bytes, and no dots. The node's own name is among the properties.
        label = re.sub(r"[^a-z0-9-]", "-", node)[:40]
        self._instance = f"{label}-{began_ms:x}-{secrets.token_hex(3)}.{SERVICE}"
        self._heard: dict[str, DiscoveredNode] = {}
        """By instance; written by zeroconf's thread, one assignment at a time."""
        self._zeroconf: Zeroconf | None = None

    def _start(self) -> None:
        self._zeroconf = Zeroconf(interfaces=[*self._places.interfaces], ip_version=IPVersion.V4Only)
        ServiceBrowser(self._zeroconf, SERVICE, self)
        # The name is unique, so there is no need to probe for conflicts.
        self._zeroconf.register_service(self._info(), cooperating_responders=True)

    async def follow(self) -> None:
        """Keep announcing and listening on this machine's current networks, until cancelled."""
        while True:
            await trio.sleep(_FOLLOW_S)
            await self._move()
            if self._port and (mesh := self._mesh()) != self._said.get("mesh"):
                self._said["mesh"] = mesh
                await self._update()

    async def _move(self) -> None:
        """Restart discovery if this machine's addresses have changed."""
        async with self._moving:
            places = self._places_now()
            if places == self._places:
                return
            self._places = places
            await self.close()
            self._heard.clear()
            await self.open()

    async def open(self) -> None:
        """Start listening and announce this node as a candidate. If multicast is unavailable, log a warning."""
        if self._is_silent:
            return
        self._listens_since_s = time.monotonic()
        try:
            await _bounded(self._start)
        except (OSError, ZeroconfError, trio.TooSlowError) as error:
            logger.warning("no discovery on this network (%s): use --peer", error or type(error).__name__)

    async def end_silence(self) -> None:
        """Start listening and announcing, if the beacon has been silent."""
        async with self._moving:
            if self._is_silent:
                self._is_silent = False
                await self.open()

    async def announce(self, port: int, mesh: Callable[[], str], *, needs_token: bool) -> None:
        """Announce this node as a member through which others can join. ``mesh`` returns its mesh's current id."""
        self._port = port
        self._mesh = mesh
        self._said = {"mesh": mesh(), "token": str(int(needs_token))}
        await self._update()

    async def _update(self) -> None:
        if self._zeroconf is None:
            return
        try:
            await _bounded(partial(self._zeroconf.update_service, self._info()))
        except (OSError, ZeroconfError, trio.TooSlowError) as error:
            logger.warning("cannot announce this node on the network: %s", error)

    async def close(self) -> None:
        """Withdraw the announcement and stop listening."""
        zeroconf = self._zeroconf
        self._zeroconf = None
        if zeroconf is not None:
            with trio.CancelScope(shield=True):
                await _bounded(zeroconf.close)

    async def find_mesh(self) -> DiscoveredNode | None:
        """Look for a mesh; None if this node is the one to start it.

        Raises:
            JoinError: There are several meshes, or the node that should have started one did not.
        """
        await self._move()
        self._said = {}
        # Counted from the start of listening, which includes the time spent on imports.
        await trio.sleep(max(0.0, LOOK_S - (time.monotonic() - self._listens_since_s)))
        deadline = trio.current_time() + _CANDIDATE_WAIT_S
        told = False
        while True:
            members = [one for one in self._heard.values() if one.port]
            if members:
                return _only_mesh(members)
            first = min(self._heard.values(), key=_seniority, default=None)
            if first is None or (True, self._began_ms, self._node) < _seniority(first):
                self._said = {"begins": "1"}
                await self._update()
                return None
            if not told:
                told = True
                logger.info("%s at %s looks for a mesh, too, and was first: waiting for it", first.node, first.host)
            if trio.current_time() > deadline:
                raise JoinError(
                    f"{first.node} at {first.host} was to start a mesh but does not: look there, or start one here "
                    "with --no-discovery"
                )
            await trio.sleep(0.1)

    def members(self) -> list[Contact]:
        """Return the discovered members of any mesh."""
        return [one.contact for one in list(self._heard.values()) if one.port]

    def namesake(self) -> DiscoveredNode | None:
        """A member that has this node's name."""
        return next((one for one in list(self._heard.values()) if one.port and one.node == self._node), None)

    # zeroconf's listener interface, called on its thread.

    def add_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Record a new announcement."""
        if name == self._instance or (len(self._heard) >= _SIGHTINGS_MAX and name not in self._heard):
            return
        info = ServiceInfo(type_, name)
        if info.load_from_cache(zc) or info.request(zc, 1000):
            sighting = read_sighting(info)
            if sighting is not None:
                self._heard[name] = sighting

    def update_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Record a changed announcement."""
        self.add_service(zc, type_, name)

    def remove_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Forget a withdrawn announcement."""
        self._heard.pop(name, None)

    def _info(self) -> ServiceInfo:
        properties = {"node": self._node, "began": str(self._began_ms), **self._said}
        addresses = [ipaddress.ip_address(host).packed for host in self._places.told]
        server = f"{self._instance.removesuffix('.' + SERVICE)}.local."
        return ServiceInfo(
            SERVICE, self._instance, addresses=addresses, port=self._port, properties=properties, server=server
        )


def read_sighting(info: ServiceInfo) -> DiscoveredNode | None:
    """Parse an untrusted announcement. Returns None if it is invalid."""
    try:
        said = {key.decode(): (value or b"").decode()[:_TEXT_CHARS_MAX] for key, value in info.properties.items()}
        # Keep the announced order, but put loopback addresses last: they help only nodes on the same machine.
        hosts = sorted(info.parsed_addresses(), key=lambda host: ipaddress.ip_address(host).is_loopback)
        if not hosts or not all(map(str.isprintable, said.values())):
            return None
        return DiscoveredNode(
            node=node_id(said["node"]),
            hosts=tuple(hosts[: 1 + OTHERS_MAX]),
            port=info.port or 0,
            mesh=said.get("mesh", ""),
            needs_token=said.get("token") == "1",
            began_ms=int(said["began"]),
            begins=said.get("begins") == "1",
        )
    except (KeyError, IndexError, ValueError, UnicodeDecodeError, ConfigError):
        return None


def _seniority(sighting: DiscoveredNode) -> tuple[bool, int, str]:
    return not sighting.begins, sighting.began_ms, sighting.node


def _only_mesh(members: list[DiscoveredNode]) -> DiscoveredNode:
    """Return the earliest member. Raises `JoinError` if the members belong to different meshes."""
    by_mesh = {one.mesh: one for one in sorted(members, key=_seniority, reverse=True)}
    if len(by_mesh) > 1:
        found = "; ".join(f"that of {one.node} (--peer {one.address})" for one in by_mesh.values())
        raise JoinError(f"there are {len(by_mesh)} meshes on this network: {found}: choose one with --peer")
    return next(iter(by_mesh.values()))


async def _bounded[Result](call: Callable[[], Result]) -> Result:
    """Run a blocking call of the library in a thread, for a limited time."""
    with trio.fail_after(CALL_S_MAX):
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True)


def places_now(listen_host: str, advertise: str | None) -> Announcement:
    """Return where to announce a node that listens on ``listen_host``.

    Tunnels and container bridges are left out, because multicast reaches no other machine through them.
    """
    found = [one for one in local_addresses() if one.is_v4 and one.way is not InterfaceKind.TUNNEL]
    outside = (
        [one.host for one in found if one.way is not InterfaceKind.INSIDE] or [one.host for one in found] or [LOOPBACK]
    )
    if listen_host not in WILDCARDS:
        outside = [listen_host] if is_address(listen_host) and ":" not in listen_host else outside
    told = endpoints_now(Endpoints(listen_host, 0), advertise).hosts
    return Announcement(outside[:_INTERFACES_MAX], [host for host in told if is_address(host)] or outside)


@asynccontextmanager
async def open_beacon(
    node: NodeId, places_now: Callable[[], Announcement], *, is_silent: bool = False
) -> AsyncIterator[Beacon]:
    """Announce this node for as long as the block lasts, wherever that can be done.

    A beacon that ``is_silent`` opens no socket before `Beacon.end_silence`.
    """
    beacon = Beacon(node, places_now, is_silent=is_silent)
    await beacon.open()
    try:
        yield beacon
    finally:
        await beacon.close()
