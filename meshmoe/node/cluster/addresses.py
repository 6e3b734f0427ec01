"""Under which addresses other boxes can reach this one, as it is now.

Addresses come and go: a laptop wakes up on another network, a lease ends, a tunnel is opened, or a node was started
before its box had any. So nobody keeps them; whoever needs them asks here.
"""

from __future__ import annotations

import ipaddress
import socket
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil

from meshmoe.core.messages import OTHERS_MAX, Endpoints, is_address

WILDCARDS = ("0.0.0.0", "::")
LOOPBACK = "127.0.0.1"

_INTERFACES = Path("/sys/class/net")


class InterfaceKind(IntEnum):
    """Where an interface leads, the likeliest way to other boxes first."""

    NETWORK = 0
    CABLE = 1  # an address that the box gave itself: a network without DHCP, or a cable between two boxes
    TUNNEL = 2  # WireGuard, Tailscale, a VPN: no multicast, and often a detour
    INSIDE = 3  # a bridge to containers or virtual machines of this box


class Address(NamedTuple):
    """One of this box's addresses."""

    way: InterfaceKind
    host: str

    @property
    def is_v4(self) -> bool:
        """Its IP version."""
        return ":" not in self.host


def local_addresses() -> list[Address]:
    """All but loopback's; the likeliest way first, IPv4 before IPv6.

    IPv6 addresses that mean something on one link only, which every interface has, count where there are no others: two
    boxes with a cable between them. They are given without the link, which peers call otherwise.
    """
    stats, found, of_links = psutil.net_if_stats(), list[Address](), list[Address]()
    for name, addresses in psutil.net_if_addrs().items():
        known = stats.get(name)
        if known is None or not known.isup:
            continue
        flags = known.flags.split(",")
        way = (
            InterfaceKind.INSIDE
            if _is_inside(name)
            else InterfaceKind.NETWORK
            if "broadcast" in flags
            else InterfaceKind.TUNNEL
        )
        for entry in addresses:
            if entry.family not in (socket.AF_INET, socket.AF_INET6) or "loopback" in flags:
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
    """Whether this box has an address that somebody gave it, or that it found to be free."""
    return any(not is_of_link(one.host) for one in local_addresses())


def is_of_link(host: str) -> bool:
    """Whether it is an IPv6 address that means something on one link only."""
    return is_address(host) and ":" in host and ipaddress.ip_address(host).is_link_local


def is_here_only(host: str) -> bool:
    """Whether an address or a name, which is looked up, means this box and no other one can reach it there."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):  # whoever listens there will say so
        return False
    return all(ipaddress.ip_address(entry[4][0]).is_loopback for entry in found)


def everywhere() -> str:
    """What to listen on where the user says nothing: IPv6, too, where that is the likeliest way to other boxes."""
    found = local_addresses()
    return "::" if found and not found[0].is_v4 else "0.0.0.0"


def endpoints_now(listening: Endpoints, advertise: str | None) -> Endpoints:
    """Where peers reach a node.

    Args:
        listening: What it listens on; a wildcard stands for all addresses of its IP version, and ``::`` for both.
        advertise: What its user says instead.
    """
    if advertise is not None:
        return msgspec.structs.replace(listening, host=advertise.partition("%")[0])
    if listening.host not in WILDCARDS:
        return msgspec.structs.replace(listening, host=listening.host.partition("%")[0])
    found = [one for one in local_addresses() if one.is_v4 or listening.host == "::"]
    # Every box with containers has the same few addresses for them: peers would meet themselves.
    outside = (
        [one.host for one in found if one.way is not InterfaceKind.INSIDE] or [one.host for one in found] or [LOOPBACK]
    )
    return msgspec.structs.replace(listening, host=outside[0], others=tuple(outside[1 : 1 + OTHERS_MAX]))


def _is_inside(name: str) -> bool:
    """Whether an interface is a bridge that no cable or radio belongs to; one that has some is the way out."""
    ports = _INTERFACES / name / "brif"
    if not ports.is_dir():
        return False
    return not any((port / "device").exists() or any(port.glob("lower_*")) for port in map(_port, ports.iterdir()))


def _port(entry: Path) -> Path:
    return _INTERFACES / entry.name
