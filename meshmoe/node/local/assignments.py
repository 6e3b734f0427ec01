"""Describes the copies of a local model and their requests to the mesh's `Balancer`, as routes. It does no I/O.

The node that receives a request has no tokens of it yet, so blocks of the body's bytes stand for KV blocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from meshmoe.core.ids import NodeId
from meshmoe.routes.balance import Balancer, RouteLoad, RouteOffer, RouteSpeed

BLOCK_BYTES = 64
"""The size of all parts of a prompt but the last."""

_BYTES_PER_TOKEN = 4

_SLOWER_MAX = 4.0
"""A copy that is this much slower than the home node's is not offered. A long response there would outlast a burst."""


class Copy(NamedTuple):
    """One node's copy of a model.

    Attributes:
        node: The node.
        step_s: The time to read the weights, which the tokens of one forward pass share.
        token_s: The further time for each token of a pass.
        others: The number of its running requests that this node has not assigned to it.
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
        prefixes: For each part of the prompt, the hash and the size in bytes of all parts up to it.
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


class Assignments:
    """The running requests that a node has received for one model."""

    def __init__(self) -> None:
        self._balancer = Balancer[NodeId](BLOCK_BYTES // _BYTES_PER_TOKEN)
        self._running: set[Assignment] = set()

    def running(self, node: NodeId) -> int:
        """Return the number of requests that are assigned to a node."""
        return sum(one.node == node for one in self._running)

    def choose(self, prompt: Prompt, home: Copy, peers: Sequence[Copy], now_s: float) -> NodeId:
        """Return the node whose copy would finish a request first."""
        offers = _offers(prompt, [home, *_fast_enough(peers, home)])
        loads = {node: self._load(node, now_s) for node in offers}
        return self._balancer.choose(offers, loads, _digests(prompt), _tokens(prompt), prompt.response_tokens).route

    def assign(self, prompt: Prompt, copy: Copy, now_s: float) -> Assignment:
        """Count a request as running at a copy, until `finish` is called."""
        node = copy.node
        tokens = _tokens(prompt)
        digests = _digests(prompt)
        cached_tokens = self._balancer.cached_tokens(node, digests)
        self._balancer.remember(node, digests)
        speed, others = _offers(prompt, [copy])[node]
        queued_tokens = others.prompt_tokens + self._load(node, now_s).prompt_tokens
        prefill_s = (queued_tokens + tokens - cached_tokens) * speed.prefill_s
        assignment = Assignment(node, tokens - cached_tokens, now_s + prefill_s if prompt.response_tokens else math.inf)
        self._running.add(assignment)
        return assignment

    def finish(self, assignment: Assignment) -> None:
        """Record that a request has ended or failed."""
        self._running.discard(assignment)

    def forget(self, node: NodeId) -> None:
        """Record that a node has lost its cache."""
        self._balancer.forget(node)

    def _load(self, node: NodeId, now_s: float) -> RouteLoad:
        running = [one for one in self._running if one.node == node]
        return RouteLoad(len(running), sum(one.tokens for one in running if one.prefilled_s > now_s))


def _tokens(prompt: Prompt) -> int:
    return math.ceil(prompt.prefixes[-1][1] / _BYTES_PER_TOKEN)


def _digests(prompt: Prompt) -> list[bytes]:
    return [digest.to_bytes(8) for digest, _ in prompt.prefixes[:-1]]


def _offers(prompt: Prompt, copies: Sequence[Copy]) -> dict[NodeId, RouteOffer]:
    # Nothing is known about the requests of other nodes. Those for embeddings are taken to be like this one.
    others_tokens = 0 if prompt.response_tokens else _tokens(prompt)
    return {copy.node: _offer(copy, others_tokens) for copy in copies}


def _fast_enough(peers: Sequence[Copy], home: Copy) -> list[Copy]:
    return [one for one in peers if one.step_s < _SLOWER_MAX * home.step_s and one.token_s < _SLOWER_MAX * home.token_s]


def _offer(copy: Copy, others_tokens: int) -> RouteOffer:
    """Describe a copy as a route. The time before its first token counts as a prompt that is ahead in its queue."""
    speed = RouteSpeed(prefill_s=copy.token_s, token_s=copy.step_s + copy.token_s, further_s=copy.token_s)
    delay_tokens = (copy.delay_s + copy.step_s) / copy.token_s if copy.token_s else 0.0
    return RouteOffer(speed, RouteLoad(copy.others, delay_tokens + copy.others * others_tokens))
