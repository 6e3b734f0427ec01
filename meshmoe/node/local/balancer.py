"""Chooses which copy of a local model answers a request, by the load at that moment. It does no I/O.

A request goes where it is predicted to end first, behind the work that is already there. The prediction counts the
prefix that each copy has cached, which is known from the requests that this node has sent there.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from meshmoe.core.ids import NodeId

_BYTES_PER_TOKEN = 4

_SLOWER_MAX = 4.0
"""A copy that is this much slower than the home node's is not used. A long response there would outlast the burst."""

_CONVERSATION_SLOWER_MAX = 2.0
"""A conversation leaves its cache only if it would take this many times as long there."""

_PREFIXES_MAX = 4096
"""The number of prompt prefixes that are remembered for each copy."""


class Copy(NamedTuple):
    """One node's copy of a model.

    Attributes:
        node: The node.
        step_s: The time to read the weights, which the tokens of one forward pass share.
        token_s: The further time for each token of a pass.
        others: The number of its running requests that the balancer has not sent there.
        delay_s: The time before it can begin: for the network, or for loading the model.
    """

    node: NodeId
    step_s: float
    token_s: float
    others: int = 0
    delay_s: float = 0.0


class Prompt(NamedTuple):
    """A request's work.

    Attributes:
        prefixes: For each part of the prompt, such as a message, the hash and the size in bytes of all parts up to it.
        response_tokens: The number of tokens that it is expected to generate; 0 for embeddings, which cache nothing.
    """

    prefixes: tuple[tuple[int, int], ...]
    response_tokens: int

    @classmethod
    def of(cls, parts: Sequence[bytes | memoryview], response_tokens: int) -> Prompt:
        """Describe a prompt that has at least one part."""
        prefixes = []
        digest = 0
        size_bytes = 0
        for part in parts:
            digest = xxh3_64_intdigest(part, digest)
            size_bytes += len(part)
            prefixes.append((digest, size_bytes))
        return cls(tuple(prefixes), response_tokens)


@dataclass(frozen=True, eq=False)
class Assignment:
    """A running request: its node, its uncached prompt tokens, and when their prefill is predicted to end."""

    node: NodeId
    tokens: float
    prefilled_s: float


class Balancer:
    """Assigns the requests that ``home`` receives for one model."""

    def __init__(self, home: NodeId) -> None:
        self._home = home
        self._running = defaultdict[NodeId, set[Assignment]](set)
        self._cached = defaultdict[NodeId, OrderedDict[int, bool]](OrderedDict)
        """The hashes of the prefixes that each node has computed, each with whether it was a whole prompt."""

    def running(self, node: NodeId) -> int:
        """Return the number of requests that are assigned to a node."""
        return len(self._running[node])

    def assign(self, prompt: Prompt, home: Copy, peers: Sequence[Copy], now_s: float) -> Assignment:
        """Choose the copy for a request, which counts as running there until `finish` is called."""
        copy = self._choose(prompt, home, peers, now_s)
        tokens = self._uncached_tokens(prompt, copy.node)
        prefilled_s = now_s + self._prefill_s(prompt, copy, now_s) if prompt.response_tokens else float("inf")
        assignment = Assignment(copy.node, tokens, prefilled_s)
        self._running[copy.node].add(assignment)
        if prompt.response_tokens:
            self._remember(prompt, copy.node)
        return assignment

    def finish(self, assignment: Assignment) -> None:
        """Record that a request has ended or failed."""
        self._running[assignment.node].discard(assignment)

    def forget(self, node: NodeId) -> None:
        """Record that a node has lost its cache."""
        self._cached.pop(node, None)

    def _choose(self, prompt: Prompt, home: Copy, peers: Sequence[Copy], now_s: float) -> Copy:
        usable = [
            peer
            for peer in peers
            if peer.step_s < _SLOWER_MAX * home.step_s and peer.token_s < _SLOWER_MAX * home.token_s
        ]
        times_s = {copy: self._time_s(prompt, copy, now_s) for copy in (home, *usable)}
        fastest = min(times_s, key=times_s.__getitem__)
        turns = {copy: self._earlier_turn_bytes(prompt, copy.node) for copy in times_s}
        previous = max(turns, key=turns.__getitem__)
        if turns[previous] and times_s[previous] <= _CONVERSATION_SLOWER_MAX * times_s[fastest]:
            return previous
        is_idle = not self._running[self._home] and not home.others
        has_most_cached = self._uncached_tokens(prompt, self._home) <= self._uncached_tokens(prompt, fastest.node)
        return home if is_idle and has_most_cached else fastest

    def _time_s(self, prompt: Prompt, copy: Copy, now_s: float) -> float:
        """Predict how long a request takes. Concurrent requests decode in one batch."""
        batch = len(self._running[copy.node]) + copy.others + 1
        decode_s = prompt.response_tokens * (copy.step_s + batch * copy.token_s)
        return self._prefill_s(prompt, copy, now_s) + decode_s

    def _prefill_s(self, prompt: Prompt, copy: Copy, now_s: float) -> float:
        """Predict the time to the first token. The requests of others are taken to be like this one."""
        ahead = sum(one.tokens for one in self._running[copy.node] if one.prefilled_s > now_s)
        tokens = self._uncached_tokens(prompt, copy.node)
        if not prompt.response_tokens:
            ahead += copy.others * tokens
        return copy.delay_s + copy.step_s + (ahead + tokens) * copy.token_s

    def _uncached_tokens(self, prompt: Prompt, node: NodeId) -> float:
        cached = self._cached[node]
        cached_bytes = max((size_bytes for digest, size_bytes in prompt.prefixes if digest in cached), default=0)
        return (prompt.prefixes[-1][1] - cached_bytes) / _BYTES_PER_TOKEN

    def _earlier_turn_bytes(self, prompt: Prompt, node: NodeId) -> int:
        """Return the size of the longest prompt that a node has answered and that this one continues, or 0."""
        cached = self._cached[node]
        return max((size_bytes for digest, size_bytes in prompt.prefixes[:-1] if cached.get(digest)), default=0)

    def _remember(self, prompt: Prompt, node: NodeId) -> None:
        cached = self._cached[node]
        for digest, _ in prompt.prefixes:
            cached[digest] = cached.pop(digest, False)
        cached[prompt.prefixes[-1][0]] = True
        while len(cached) > _PREFIXES_MAX:
            cached.popitem(last=False)
