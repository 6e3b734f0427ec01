"""A home network of namespaces, some of whose machines cannot be dialed. It needs root and nftables."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import pytest

from meshmoe.lab.emulation.wires.namespaces import exec_prefix, ip
from meshmoe.lab.local_mesh import LocalNode
from tests.namespaces import skip_without_namespaces

type Kind = Literal["open", "drop", "reject", "nat"]
"""An open machine accepts only the documented ports. The others have a firewall or a NAT, as WSL2 has."""

_NETWORK = "10.77.0"
_FIREWALL = (
    "table inet firewall {{ chain input {{ type filter hook input priority 0; policy drop; "
    "iif lo accept; ct state established,related accept; {}; }}; }}"
)
_RULES = {"open": "tcp dport 7336-7339 accept", "drop": "drop", "reject": "reject"}
_NAT = "table ip nat { chain out { type nat hook postrouting priority 100; oif eth0 masquerade random; }; }"


def skip_without_firewalls() -> None:
    skip_without_namespaces()
    if shutil.which("nft") is None:
        pytest.skip("no network namespaces here with firewalls: nftables is missing")


class Home:
    """Machines on one switch. ``rate`` limits what each of them sends, as in ``1gbit``."""

    def __init__(self, rate: str) -> None:
        self.spaces: list[str] = []
        self._rate = rate
        self._plugged: dict[str, str] = {}
        self._switch = ""

    def start(self) -> None:
        self._switch = self._space()
        ip("-n", self._switch, "link", "add", "lan", "up", "type", "bridge")

    def place(self, node: LocalNode, kind: Kind) -> None:
        """Have a node start on a new machine. All machines behind NAT have the same private address."""
        outer = self._space()
        self._plugged[node.name] = outer
        port = f"port{len(self._plugged)}"
        ip("link", "add", "eth0", "netns", outer, "type", "veth", "peer", "name", port, "netns", self._switch)
        ip("-n", self._switch, "link", "set", port, "master", "lan", "up")
        ip("-n", outer, "link", "set", "eth0", "up")
        self.set_address(node, len(self._plugged))
        if self._rate:
            limit = ("tbf", "rate", self._rate, "burst", "128kb", "latency", "50ms")
            _run(outer, "tc", "qdisc", "add", "dev", "eth0", "root", *limit)
        if kind != "nat":
            self.add_firewall(node, kind)
        node.prefix = exec_prefix(self._behind_nat(outer) if kind == "nat" else outer)
        node.listen("0.0.0.0:7337")

    def set_address(self, node: LocalNode, number: int) -> None:
        """Give a machine an address on the switch. A NAT thereby forgets its connections, even if it is the same."""
        space = self._plugged[node.name]
        ip("-n", space, "addr", "flush", "dev", "eth0")
        ip("-n", space, "addr", "add", f"{_NETWORK}.{number}/24", "dev", "eth0")

    def add_firewall(self, node: LocalNode, kind: Kind) -> None:
        _run(self._plugged[node.name], "nft", _FIREWALL.format(_RULES[kind]))

    def remove_firewall(self, node: LocalNode) -> None:
        _run(self._plugged[node.name], "nft", "flush ruleset")

    def _behind_nat(self, router: str) -> str:
        guest = self._space()
        ip("link", "add", "in", "netns", router, "type", "veth", "peer", "name", "eth0", "netns", guest)
        for space, device, address in ((router, "in", "10.78.0.1/24"), (guest, "eth0", "10.78.0.2/24")):
            ip("-n", space, "addr", "add", address, "dev", device)
            ip("-n", space, "link", "set", device, "up")
        ip("-n", guest, "route", "add", "default", "via", "10.78.0.1")
        _run(router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        _run(router, "nft", _NAT)
        return guest

    def _space(self) -> str:
        name = f"mmH{os.getpid()}-{len(self.spaces)}"
        ip("netns", "add", name)
        self.spaces.append(name)
        ip("-n", name, "link", "set", "lo", "up")
        return name


def _run(space: str, *command: str) -> None:
    ip("netns", "exec", space, *command)


@contextmanager
def home_network(rate: str = "") -> Iterator[Home]:
    """Make a switch without machines. All namespaces are removed after the block."""
    home = Home(rate)
    try:
        home.start()
        yield home
    finally:
        for name in home.spaces:
            ip("netns", "del", name, check=False)
