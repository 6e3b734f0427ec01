"""Counts what each API key uses on this node, and adds up the counts of the whole mesh.

A request counts on the node that has it at the moment, so one that is forwarded to a peer counts once.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from time import perf_counter

from msgspec.structs import asdict, replace

from meshmoe.mesh.gossip.usage import KEYS_SHOWN_MAX, KeyUsage, Usage
from meshmoe.network.network import Network
from meshmoe.status.usage import KeyUsageStatus

logger = logging.getLogger("meshmoe.api")


class RequestMeter:
    """One request's part in its key's usage. It waits at first.

    Attributes:
        has_run: Whether this node has begun to compute for it.
        prompt_tokens, completion_tokens: Its tokens so far.
    """

    def __init__(self, usage: KeyUsage) -> None:
        self._usage = usage
        self.has_run = False
        self.prompt_tokens = 0
        self.completion_tokens = 0

    def begin(self) -> None:
        """Record that it no longer waits."""
        if not self.has_run:
            self.has_run = True
            self._usage.waiting -= 1
            self._usage.running += 1
            self._usage.requests += 1

    def add(self, prompt_tokens: int = 0, completion_tokens: int = 0) -> None:
        """Count tokens as they come, so that those of a cancelled request count too."""
        self.prompt_tokens += prompt_tokens
        self.completion_tokens += completion_tokens
        self._usage.prompt_tokens += prompt_tokens
        self._usage.completion_tokens += completion_tokens

    @contextmanager
    def forwarded(self) -> Iterator[None]:
        """Leave it to a peer to count the request for the duration of the block."""
        self.count(-1)
        try:
            yield
        finally:
            self.count(1)

    def count(self, change: int) -> None:
        """Add the request to its key's running or waiting ones, or with -1 remove it."""
        if self.has_run:
            self._usage.running += change
        else:
            self._usage.waiting += change


class UsageBook:
    """The usage of this node since its start, by the keys' names."""

    def __init__(self) -> None:
        self._by_name: dict[str, KeyUsage] = {}

    @property
    def keys(self) -> list[KeyUsage]:
        """A copy of each key's counts: first those with open requests, and then by their tokens."""
        return sorted(map(replace, self._by_name.values()), key=_importance, reverse=True)

    def news(self) -> Usage:
        """Return the entry to gossip."""
        return Usage(tuple(self.keys[:KEYS_SHOWN_MAX]))

    def of_mesh(self, network: Network | None) -> list[KeyUsageStatus]:
        """Add the counts that the other running nodes have reported to this node's own."""
        counts = self.keys
        if network is not None:
            for node, view in network.gossip.view.nodes.items():
                if node != network.peers.node and view.usage is not None:
                    counts += view.usage.keys
        return _total(counts)

    @contextmanager
    def request(self, name: str, route: str, log_level: int) -> Iterator[RequestMeter]:
        """Count a request of a key for the duration of the block, and log it if this node has computed for it."""
        meter = RequestMeter(self._by_name.setdefault(name, KeyUsage(name)))
        began_s = perf_counter()
        meter.count(1)
        try:
            yield meter
        finally:
            meter.count(-1)
            if meter.has_run:
                message = "%s for %s: %d prompt and %d generated tokens in %.1f s"
                figures = meter.prompt_tokens, meter.completion_tokens, perf_counter() - began_s
                logger.log(log_level, message, route, name, *figures, extra={"key": name})


def _total(of_nodes: Iterable[KeyUsage]) -> list[KeyUsageStatus]:
    """Add up the counts of several nodes, in the order of `UsageBook.keys`."""
    totals: dict[str, KeyUsage] = {}
    for usage in of_nodes:
        total = totals.setdefault(usage.name, KeyUsage(usage.name))
        total.running += usage.running
        total.waiting += usage.waiting
        total.requests += usage.requests
        total.prompt_tokens += usage.prompt_tokens
        total.completion_tokens += usage.completion_tokens
    return [KeyUsageStatus(**asdict(total)) for total in sorted(totals.values(), key=_importance, reverse=True)]


def _importance(usage: KeyUsage) -> tuple[int, int]:
    return usage.running + usage.waiting, usage.prompt_tokens + usage.completion_tokens
