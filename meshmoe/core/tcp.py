"""TCP behavior that differs between systems and libraries: port conflicts, and the cause of a failed connection."""

from __future__ import annotations

__lazy_modules__ = ["psutil"]

import errno
import socket
from collections.abc import Collection
from contextlib import suppress

import psutil

PROBE_S = 0.05
"""A listener on this machine accepts at once, but Windows retries a closed port for two seconds."""

_WILDCARDS = {"0.0.0.0": (socket.AF_INET,), "::": (socket.AF_INET, socket.AF_INET6)}


def has_listener(host: str, port: int, ignored_hosts: Collection[str] = ()) -> bool:
    """Return whether a program accepts connections at one of this machine's addresses; a wildcard means any of them.

    Binding does not show that. macOS and Windows let a wildcard and a specific address share a port, and give the
    connections to the specific one. Nothing is sent to an address of another machine.
    """
    hosts = [host] if port else []
    if port and host in _WILDCARDS:
        own = (address for addresses in psutil.net_if_addrs().values() for address in addresses)
        hosts = [address.address for address in own if address.family in _WILDCARDS[host]]
    for one in set(hosts).difference(ignored_hosts):
        with suppress(OSError, UnicodeError), socket.socket(socket.AF_INET6 if ":" in one else socket.AF_INET) as probe:
            probe.settimeout(PROBE_S)
            probe.bind((one, 0))  # fails for an address of another machine
            address, own_port, *scope = probe.getsockname()
            if own_port != port:  # it would connect to itself
                probe.connect((address, port, *scope))
                return True
    return False


def connect_failure(error: OSError) -> OSError:
    """Return the system's error behind a failure of ``trio.open_tcp_stream``, which raises one without an errno.

    Of several addresses' errors, a refusal says the most, because it shows that the machine was reached.
    """
    group = error.__cause__
    causes = [one for one in group.exceptions if isinstance(one, OSError)] if isinstance(group, ExceptionGroup) else []
    return min(causes, key=lambda cause: cause.errno != errno.ECONNREFUSED, default=error)
