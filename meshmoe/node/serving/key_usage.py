"""Counts what each person uses on this node, and adds up the counts of the whole mesh.

A request counts on the node that has it at the moment, so one that is forwarded to a peer counts once. Every node
stores its own totals, and the highest that it has heard of each other node. So no restart or departure lowers a sum.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import msgspec
from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.mesh.admission.api_keys import RESERVED_NAMES, KeyTable
from meshmoe.mesh.gossip.usage import CALLERS_SHOWN_MAX, KeyUsage, Usage
from meshmoe.network.network import Network
from meshmoe.node.serving.metering import ModelUsage, RequestMeter
from meshmoe.state.stored_file import StoredFile
from meshmoe.state.usage_file import USAGE_FILE, Book, Books, read_books
from meshmoe.status.usage import KeyUsageStatus

_COUNTS = ("running", "waiting", "requests", "prompt_tokens", "completion_tokens")

_WRITE_S = 0.5
"""The least time between two writes of the file. A crash loses at most the counts of about a second."""

logger = logging.getLogger("meshmoe.api")


class UsageBook:
    """What each person has used of this node and of the others.

    Args:
        node: This node's name.
        state_dir: Where the totals are kept. Without it, they end with the process.
        keys: Returns the mesh's keys, which say who is who.

    Attributes:
        count_chats: Returns the number of chats of each account on this node. The API sets it.
        shared_models: What this node's requests have used of the mesh's models.
        local_models: The same for each model that this node runs alone, by the name of its weights.
    """

    def __init__(self, node: str = "", state_dir: Path | None = None, keys: Callable[[], KeyTable] = KeyTable) -> None:
        self.count_chats: Callable[[], Mapping[str, int]] = dict
        self.shared_models = ModelUsage()
        self.local_models = defaultdict[str, ModelUsage](ModelUsage)
        self._keys = keys
        self._books = Books() if state_dir is None else read_books(state_dir)
        self._books.own = self._books.own or secrets.token_hex(8)
        self._own = self._books.by_id.setdefault(self._books.own, Book(node, int(time.time())))
        self._own.node = node
        self._file = None if state_dir is None else StoredFile(state_dir / USAGE_FILE, self._encode, revokes=False)
        self._names = dict(zip(RESERVED_NAMES, RESERVED_NAMES, strict=True))
        """The names of the callers of this process. The key of a forwarded request may not have arrived yet."""
        self._heard: dict[NodeId, Usage] = {}
        self._published: tuple[KeyUsage, ...] = tuple(map(replace, self._own.callers.values()))

    @property
    def since_s(self) -> int:
        """The Unix time at which the oldest counts began."""
        return min(book.since_s for book in self._books.by_id.values())

    async def run(self) -> None:
        """Keep the totals on disk, until cancelled."""
        if self._file is not None:
            await self._file.run(_WRITE_S)

    def exchange(self, network: Network) -> None:
        """Take in the counts of the other nodes, and publish this node's own."""
        self._hear(network)
        self._forget_erased()
        self._note_chats()
        latest = list(reversed(self._own.callers.values()))
        latest.sort(key=lambda one: not (one.running or one.waiting))
        callers = tuple(map(replace, latest[:CALLERS_SHOWN_MAX]))
        if callers != self._published:
            self._published = callers
            self._note_change()
        network.gossip.publish(Usage(self._books.own, self._own.since_s, callers))

    def of_node(self) -> list[KeyUsageStatus]:
        """Return this node's own counts."""
        return self._total(self._own.callers.values())

    def of_mesh(self, network: Network | None) -> list[KeyUsageStatus]:
        """Add the totals of all other nodes, and the open requests of the running ones, to this node's counts."""
        if network is not None:
            self._hear(network)
        counts = [one for book in self._books.by_id.values() for one in book.callers.values()]
        for usage in self._heard.values():
            counts += (KeyUsage(one.caller, one.running, one.waiting) for one in usage.callers)
        return self._total(counts)

    def chats_of(self, people: Iterable[str]) -> dict[str, int]:
        """Count the chats of some people on each node that has any, or had any when it was last running."""
        self._note_chats()
        wanted = set(people)
        keys = self._keys()
        counts = Counter[str]()
        for book in self._books.by_id.values():
            for one in book.callers.values():
                if (record := keys.get(one.caller)) is not None and keys.person_of(record) in wanted:
                    counts[book.node] += one.chats
        return dict(+counts)

    def _hear(self, network: Network) -> None:
        views = network.gossip.view.nodes
        heard = {node: view.usage for node, view in views.items() if node != network.peers.node and view.usage}
        for node, usage in heard.items():
            if usage is not self._heard.get(node) and usage.book != self._books.own:
                self._merge(node, usage)
        self._heard = heard

    def _merge(self, node: NodeId, usage: Usage) -> None:
        for book in self._books.by_id.values():
            if book.node == node and book is not self._own:  # also that of a state directory which it no longer has
                for one in book.callers.values():
                    one.chats = 0
        if not usage.callers and usage.book not in self._books.by_id:
            return
        book = self._books.by_id.setdefault(usage.book, Book(node, usage.since_s))
        book.node = node
        for one in usage.callers:
            known = book.callers.setdefault(one.caller, KeyUsage(one.caller))
            known.requests = max(known.requests, one.requests)
            known.prompt_tokens = max(known.prompt_tokens, one.prompt_tokens)
            known.completion_tokens = max(known.completion_tokens, one.completion_tokens)
            known.chats = one.chats
        self._note_change()

    def _note_chats(self) -> None:
        chats = self.count_chats()
        for account in chats.keys() - self._own.callers.keys():
            if self._keys().get(account) is not None:
                self._own.callers[account] = KeyUsage(account)
        for one in self._own.callers.values():
            one.chats = chats.get(one.caller, 0)

    def _forget_erased(self) -> None:
        keys = self._keys()
        for book in self._books.by_id.values():
            for caller in list(book.callers):
                if (record := keys.get(caller)) is not None and record.is_erased:
                    del book.callers[caller]
                    self._note_change()

    def _total(self, counts: Iterable[KeyUsage]) -> list[KeyUsageStatus]:
        """Add up counts by name: first the names with open requests, and then by their tokens."""
        totals: dict[str, KeyUsageStatus] = {}
        names: dict[str, str] = {}
        for usage in counts:
            if usage.caller not in names:
                names[usage.caller] = self._name_of(usage.caller)
            if (name := names[usage.caller]) and (usage.requests or usage.running or usage.waiting):
                total = totals.setdefault(name, KeyUsageStatus(name=name, **dict.fromkeys(_COUNTS, 0)))
                for field in _COUNTS:
                    setattr(total, field, getattr(total, field) + getattr(usage, field))
        return sorted(totals.values(), key=_importance, reverse=True)

    def _name_of(self, caller: str) -> str:
        """Return the name under which a caller is shown. It is empty for an erased one, or one of another mesh."""
        keys = self._keys()
        if (record := keys.get(caller)) is None:
            return self._names.get(caller, "")
        if record.is_erased:
            return ""
        is_last = not record.is_revoked or keys.person_of(record) == keys.people_named(record.name)[-1]
        return record.name if is_last else f"{record.name} (earlier)"

    def _note_change(self) -> None:
        if self._file is not None:
            self._file.note_change()

    def _encode(self) -> bytes:
        return msgspec.msgpack.encode(self._books)

    @contextmanager
    def request(
        self, caller: str, name: str, route: str, log_level: int, waited_s: float = 0.0
    ) -> Iterator[RequestMeter]:
        """Count a caller's request for the duration of the block, and log it if this node has computed for it."""
        self._names[caller] = name
        self._own.callers[caller] = self._own.callers.pop(caller, KeyUsage(caller))  # the latest is last
        meter = RequestMeter(self._own.callers[caller], waited_s)
        meter.count(1)
        try:
            yield meter
        finally:
            meter.count(-1)
            if meter.has_run:
                self._note_change()
                message = "%s for %s: %d prompt and %d generated tokens in %.1f s"
                figures = meter.prompt_tokens, meter.completion_tokens, meter.total_s
                logger.log(log_level, message, route, name, *figures, extra={"key": name})


def _importance(usage: KeyUsageStatus) -> tuple[int, int]:
    return usage.running + usage.waiting, usage.prompt_tokens + usage.completion_tokens
