"""Finds the addresses at which other machines can currently reach this one.

Addresses change: a laptop wakes up on another network, a DHCP lease ends, a tunnel is opened, or a node starts before
its machine has a network. Callers therefore ask this module each time instead of caching them.
"""

from __future__ import annotations

import ipaddress
import socket
from typing import NamedTuple

import msgspec
import psutil

from meshmoe.core.messages import OTHERS_MAX, Endpoints, is_address
from meshmoe.core.system import InterfaceKind, system

WILDCARDS = ("0.0.0.0", "::")
LOOPBACK = "127.0.0.1"


class Address(NamedTuple):
    """One of this machine's addresses."""

    way: InterfaceKind
    host: str

    @property
    def is_v4(self) -> bool:
        """Whether it is an IPv4 address."""
        return ":" not in self.host


def local_addresses() -> list[Address]:
    """Return all addresses except loopback, ordered by `InterfaceKind` and then IPv4 before IPv6.

    Every interface has a link-local IPv6 address. These count only if there are no others, as with a cable between two
    machines. They are returned without their zone, because peers have their own names for the link.
    """
    stats = psutil.net_if_stats()
    found = list[Address]()
    of_links = list[Address]()
    for name, addresses in psutil.net_if_addrs().items():
        known = stats.get(name)
        if known is None or not known.isup:
            continue
        hardware_address = next((entry.address for entry in addresses if entry.family == psutil.AF_LINK), "")
        way = system.interface_kind(name, known.flags.split(","), hardware_address)
        if way is None:
            continue
        for entry in addresses:
            if entry.family not in (socket.AF_INET, socket.AF_INET6):
                continue
            address = ipaddress.ip_address(entry.address.partition("%")[0])
            if address.is_loopback:
                continue
            kept = of_links if address.version == 6 and address.is_link_local else found
            kept.append(Address(max(way, InterfaceKind.CABLE) if address.is_link_local else way, str(address)))
    if all(one.way is InterfaceKind.INSIDE for one in found):
        found += of_links
    return sorted(found, key=lambda one: (one.way, not one.is_v4))


def has_network() -> bool:
    """Return whether this machine has an address other than a link-local IPv6 one."""
    return any(not is_of_link(one.host) for one in local_addresses())


def is_of_link(host: str) -> bool:
    """Return whether ``host`` is a link-local IPv6 address."""
    return is_address(host) and ":" in host and ipaddress.ip_address(host).is_link_local


def is_here_only(host: str) -> bool:
    """Return whether an address or a name resolves only to loopback addresses."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):  # reported later, when the node tries to listen there
        return False
    return all(ipaddress.ip_address(entry[4][0]).is_loopback for entry in found)


def loopback_warning(host: str) -> str:
    """Warn if the name in ``--listen`` resolves to loopback, as a machine's own does on Debian. Else return nothing."""
    if is_address(host) or host.lower().rstrip(".").endswith("localhost") or not is_here_only(host):
        return ""
    return (
        f"--listen: {host} resolves to a loopback address, so no other machine can join: give this machine's address "
        "in the network, or 0.0.0.0"
    )


def everywhere() -> str:
    """Return the default wildcard to listen on. It includes IPv6 if this machine's best address is an IPv6 one."""
    found = local_addresses()
    return "::" if found and not found[0].is_v4 else "0.0.0.0"


def endpoints_now(listening: Endpoints, advertise: str | None) -> Endpoints:
    """Return the endpoints at which peers can currently reach this node.

    Args:
        listening: The bound endpoints. ``0.0.0.0`` stands for all IPv4 addresses, and ``::`` for both versions.
        advertise: The host given with ``--advertise``, which takes precedence.
    """
    if advertise is not None:
        return msgspec.structs.replace(listening, host=advertise.partition("%")[0])
    if listening.host not in WILDCARDS:
        return msgspec.structs.replace(listening, host=listening.host.partition("%")[0])
    found = [one for one in local_addresses() if one.is_v4 or listening.host == "::"]
    # Every machine uses the same few addresses for its container bridges, so a peer would connect to itself.
    outside = (
        [one.host for one in found if one.way is not InterfaceKind.INSIDE] or [one.host for one in found] or [LOOPBACK]
    )
    return msgspec.structs.replace(listening, host=outside[0], others=tuple(outside[1 : 1 + OTHERS_MAX]))
