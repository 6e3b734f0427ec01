from __future__ import annotations

import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshmoe.core.messages import Endpoints
from meshmoe.core.system import InterfaceKind
from meshmoe.network import addresses
from meshmoe.network.addresses import endpoints_now, everywhere, has_network, is_here_only, local_addresses

EVERYWHERE = Endpoints("0.0.0.0", 7337, 7338, 7339)
LAN, TUNNEL = "up,broadcast,running,multicast", "up,pointopoint,running,noarp,multicast"


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, tuple[str, list[str]]]:
    """Interfaces by name: flags and addresses."""
    found: dict[str, tuple[str, list[str]]] = {"lo": ("up,loopback,running", ["127.0.0.1", "::1"])}

    def entry(address: str) -> SimpleNamespace:
        return SimpleNamespace(family=socket.AF_INET6 if ":" in address else socket.AF_INET, address=address)

    monkeypatch.setattr("meshmoe.core.system.linux._INTERFACES", tmp_path)
    monkeypatch.setattr(
        addresses.psutil,
        "net_if_stats",
        lambda: {name: SimpleNamespace(isup="running" in flags, flags=flags) for name, (flags, _) in found.items()},
    )
    monkeypatch.setattr(
        addresses.psutil, "net_if_addrs", lambda: {name: [*map(entry, held)] for name, (_, held) in found.items()}
    )
    return found


def bridge(root: Path, name: str, *ports: str) -> None:
    """As /sys shows it; a port that is a network card has a device."""
    for port in ports:
        (root / name / "brif" / port).mkdir(parents=True)
        (root / port / ("device" if port.startswith("eth") else "statistics")).mkdir(parents=True)


def test_all_addresses_of_a_machine_are_listed_with_the_likeliest_first(
    machine: dict[str, tuple[str, list[str]]], tmp_path: Path
) -> None:
    machine["wg0"] = TUNNEL.replace(",multicast", ""), ["10.8.0.2"]
    machine["tailscale0"] = TUNNEL, ["100.64.0.7", "fd7a::7"]
    machine["docker0"] = LAN, ["172.17.0.1"]
    machine["br0"] = LAN, ["192.168.1.20", "fe80::1%br0", "fd00::20"]
    machine["eth1"] = LAN, ["169.254.3.4"]
    machine["wlan0"] = "up,broadcast,multicast", ["192.168.1.99"]
    bridge(tmp_path, "docker0", "veth12ab")
    bridge(tmp_path, "br0", "eth0", "vnet0")
    assert endpoints_now(EVERYWHERE, None).hosts == ("192.168.1.20", "169.254.3.4", "10.8.0.2", "100.64.0.7")
    both = endpoints_now(Endpoints("::", 7337), None)
    assert both.hosts == ("192.168.1.20", "fd00::20", "169.254.3.4", "10.8.0.2", "100.64.0.7", "fd7a::7")
    assert [one.host for one in local_addresses() if one.way is InterfaceKind.INSIDE] == ["172.17.0.1"]


def test_a_machine_is_announced_once_it_has_a_network(machine: dict[str, tuple[str, list[str]]]) -> None:
    assert endpoints_now(EVERYWHERE, None).hosts == ("127.0.0.1",)
    machine["eth0"] = LAN, ["fd00::20"]
    assert endpoints_now(EVERYWHERE, None).hosts == ("127.0.0.1",), "IPv6 is not listened on"
    machine["eth0"] = LAN, ["fd00::20", "10.0.0.5"]
    assert endpoints_now(EVERYWHERE, None).hosts == ("10.0.0.5",)


def test_what_the_user_says_holds(machine: dict[str, tuple[str, list[str]]]) -> None:
    machine["eth0"] = LAN, ["10.0.0.5"]
    assert endpoints_now(EVERYWHERE, "box.example").hosts == ("box.example",)
    assert endpoints_now(Endpoints("10.0.0.6", 7337), None).hosts == ("10.0.0.6",)


def test_a_network_without_ipv4_is_listened_on(machine: dict[str, tuple[str, list[str]]]) -> None:
    assert everywhere() == "0.0.0.0"
    machine["eth0"] = LAN, ["fd00::20", "169.254.3.4"]
    assert everywhere() == "::"
    assert endpoints_now(Endpoints(everywhere(), 7337), None).hosts == ("fd00::20", "169.254.3.4")
    machine["eth0"] = LAN, ["fd00::20", "10.0.0.5"]
    assert everywhere() == "0.0.0.0"


def test_a_cable_and_nothing_else(machine: dict[str, tuple[str, list[str]]]) -> None:
    machine["eth0"] = LAN, ["fe80::1%eth0"]
    assert not has_network(), "a lease may be on its way"
    assert everywhere() == "::"
    assert endpoints_now(Endpoints("::", 7337), None).hosts == ("fe80::1",), "peers call the link otherwise"
    assert endpoints_now(Endpoints("fe80::1%eth0", 7337), None).hosts == ("fe80::1",)
    machine["eth0"] = LAN, ["fe80::1%eth0", "169.254.3.4"]
    assert endpoints_now(Endpoints("::", 7337), None).hosts == ("169.254.3.4",)


@pytest.mark.parametrize(
    ("host", "here_only"),
    [("127.0.1.1", True), ("localhost", True), ("::1", True), ("0.0.0.0", False), ("192.168.1.20", False)],
)
def test_who_listens_on_loopback_is_reached_from_here_only(host: str, here_only: bool) -> None:
    assert is_here_only(host) == here_only
