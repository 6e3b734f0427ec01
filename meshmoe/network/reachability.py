"""Checks whether anything listens at a peer's address. Plain TCP fails at once, where ZeroMQ would retry forever."""

from __future__ import annotations

import errno
import ipaddress
import logging
import socket
from collections.abc import Sequence
from functools import cache

import trio

from meshmoe.core.errors import JoinError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import is_address
from meshmoe.core.resources import with_zone
from meshmoe.core.system import system
from meshmoe.core.system.firewalls import how_to_open
from meshmoe.core.tcp import connect_failure
from meshmoe.core.token import Contact

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0

_REASONS: dict[int | None, str] = {errno.EHOSTUNREACH: "No route to host", errno.ENETUNREACH: "Network is unreachable"}


async def check_peers(node: NodeId, peers: Sequence[Contact], own: set[tuple[str, int]], *, member: bool) -> None:
    """Check for obvious obstacles to joining, before the slow imports. The mesh makes the final decision later.

    Nothing listens on this node's ``own`` addresses yet. A ``member`` has been in a mesh, and so may reclaim its name.

    Raises:
        JoinError: Nothing listens at any peer's address, or the first reachable peer has this node's name.
    """
    problems: list[str] = []
    for peer in peers:
        if not own.isdisjoint(peer.addresses):
            return
        there, closed = await first_open(peer.addresses)
        if there is None:
            problems += [*closed, *firewall_advice(peer)]
            continue
        if peer.node == node and not member:
            raise JoinError(f"{there[0]}:{there[1]} refused: {name_taken(node)}")
        return
    raise JoinError("cannot join: " + "; ".join(problems))


def firewall_advice(contact: Contact) -> list[str]:
    """Return which ports to open on a contact's machine, and how. Empty unless it has an address of another machine."""
    ports = [
        port for host, port in contact.addresses if is_address(host) and not ipaddress.ip_address(host).is_loopback
    ]
    if not ports:
        return []
    needed = range(ports[0] - 1, ports[0] + 3)
    command = how_to_open(contact.firewall, needed)
    where = f"TCP ports {needed[0]} to {needed[-1]} on {contact.node or 'that machine'}"
    return [f"if the node is running, open {where}" + (f": {command}" if command else "")]


def name_taken(node: str) -> str:
    """Return the error text for a new node whose name is already in use."""
    return f"a node named {node} is in the mesh already: choose another with --name"


async def first_open(addresses: Sequence[tuple[str, int]]) -> tuple[tuple[str, int] | None, list[str]]:
    """Try addresses concurrently. Returns the first that accepts a connection, or None, and the failures so far."""
    addresses = [(one, port) for host, port in addresses for one in with_zone(host)]
    found: list[tuple[str, int]] = []
    problems: dict[tuple[str, int], str] = {}

    async def knock(address: tuple[str, int]) -> None:
        problem = await _knock(*address)
        if problem is None:
            found.append(address)
            nursery.cancel_scope.cancel()
        else:
            problems[address] = problem

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(knock, address)
    return found[0] if found else None, [problems[address] for address in addresses if address in problems]


async def _knock(host: str, port: int) -> str | None:
    """Try to connect to an address. Returns a description of the failure, or None on success."""
    try:
        with trio.fail_after(CONNECT_TIMEOUT_S):
            stream = await trio.open_tcp_stream(host, port)
            await stream.aclose()
    except trio.TooSlowError:
        return f"no answer from {host}:{port} within {CONNECT_TIMEOUT_S:.0f} s: check the address and the firewall"
    except socket.gaierror as error:
        if error.errno == socket.EAI_AGAIN:
            return f"{host}:{port}: the name {host} cannot be looked up now: check the network, or give an IP address"
        return f"{host}:{port}: there is no host named {host}: check the name, or give an IP address"
    except UnicodeError:
        return f"{host}:{port}: {host!r} cannot be a host name: check it, or give an IP address"
    except OSError as error:
        cause = connect_failure(error)
        if cause.errno == errno.ECONNREFUSED:
            return f"nothing listens on {host}:{port}: is `meshmoe join` running there?"
        reason = _REASONS.get(cause.errno) or cause.strerror or str(cause)
        problem = f"no way to {host}:{port} ({reason}): check the address and this machine's network"
        if cause.errno == errno.EHOSTUNREACH and system.no_route_advice is not None:
            _warn_once(f"there is no route to another node; {system.no_route_advice}")
        return problem
    return None


@cache
def _warn_once(text: str) -> None:
    """Log a warning. A returning node reports no other problem with its peers, because they may be switched off."""
    logger.warning("%s", text)
