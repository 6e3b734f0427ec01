"""For tests that make network namespaces with TUN devices or virtual cables."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.servers.limits import Limits
from meshmoe.lab.emulation.wires.namespaces import exec_prefix, ip, require_namespaces
from meshmoe.lab.local_mesh import LocalNode


def skip_without_namespaces() -> None:
    """Skip the test where this user or this machine cannot make them."""
    try:
        require_namespaces("this test")
        ip("netns", "add", "mmtry")
    except ConfigError as error:
        pytest.skip(f"no network namespaces here: {error}")
    ip("netns", "del", "mmtry")
    if not Path("/dev/net/tun").exists():
        pytest.skip("there is no /dev/net/tun")


class TwoMachines:
    """Two network namespaces, and the links between them."""

    def __init__(self) -> None:
        self.names = (f"mmA{os.getpid()}", f"mmB{os.getpid()}")

    def add_link(self, device: str, network: str, rate: str = "") -> None:
        """Connect the machines at ``NETWORK.1`` and ``NETWORK.2``. ``rate`` limits both directions, as in ``1gbit``."""
        one, other = self.names
        ip("link", "add", device, "netns", one, "type", "veth", "peer", "name", device, "netns", other)
        for number, name in enumerate(self.names, 1):
            ip("-n", name, "addr", "add", f"{network}.{number}/24", "dev", device)
            ip("-n", name, "link", "set", device, "up")
        if rate:
            self.limit(device, rate)

    def limit(self, device: str, rate: str, burst: str = "128kb") -> None:
        """Set the bandwidth of a link in both directions."""
        for name in self.names:
            limit = ("tbf", "rate", rate, "burst", burst, "latency", "50ms")
            ip("netns", "exec", name, "tc", "qdisc", "replace", "dev", device, "root", *limit)

    def place(self, *nodes: LocalNode) -> None:
        """Have two nodes start on the two machines."""
        for node, name in zip(nodes, self.names, strict=True):
            node.prefix = exec_prefix(name)
            node.listen("0.0.0.0:7337")


@contextmanager
def two_machines() -> Iterator[TwoMachines]:
    """Make two network namespaces without a link, for the duration of the block."""
    machines = TwoMachines()
    try:
        for name in machines.names:
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
        yield machines
    finally:
        for name in machines.names:
            ip("netns", "del", name, check=False)


def skip_without_limits(directory):
    try:
        with closing(Limits(f"meshmoe-trial-{os.getpid()}", ["memory", "cpu", "blkio"])) as limits:
            limits.limit_memory(1 << 30)
            limits.limit_cpu(1.0)
            limits.limit_reads(directory, 1 << 30)
    except ConfigError:
        pytest.skip("this user may not make a control group for memory, CPU time and disk reads")
