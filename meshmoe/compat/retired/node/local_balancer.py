"""The released balancer of local models. Nodes use `meshmoe.placement.balance`, through `Assignments`."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Sequence

from meshmoe.core.ids import NodeId
from meshmoe.node.local.assignments import Assignment, Copy, Prompt

_BYTES_PER_TOKEN = 4

_SLOWER_MAX = 4.0
"""A copy that is this much slower than the home node's is not used. A long response there would outlast the burst."""

_CONVERSATION_SLOWER_MAX = 2.0
"""A conversation leaves its cache only if it would take this many times as long there."""

_PREFIXES_MAX = 4096
"""The number of prompt prefixes that are remembered for each copy."""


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
