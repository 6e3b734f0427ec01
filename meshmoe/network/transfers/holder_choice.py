"""Chooses the peers that compute a layer's remote experts. They are chosen together, since the slowest call counts.

Two goals conflict: sending few messages (each costs both ends about 100 us), and avoiding slow links. A holder's time
is its round trip plus the transfer time of its rows. No choice can beat the slowest of the experts' best holders. Every
holder within that bound, plus some slack, is equally good, and those that serve the most experts are taken first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from meshmoe.core.ids import NodeId

SLACK = 1.15
"""A holder may exceed the lower bound by this factor if using it saves a message."""


def choose_holders(
    rows: Mapping[int, int],
    holders: Mapping[int, Sequence[NodeId]],
    time_s: Callable[[NodeId, int], float],
) -> dict[NodeId, list[int]]:
    """Assign each expert to one of its holders, and return each chosen peer's experts in ascending order.

    Every expert in ``rows`` needs a holder. ``time_s`` estimates a peer's seconds for a call with so many rows.
    """
    given: dict[NodeId, list[int]] = {}
    if max(map(len, holders.values())) == 1:  # a fast path, because a token waits for this at every layer
        for expert in sorted(rows):
            given.setdefault(holders[expert][0], []).append(expert)
        return given
    if len(rows) == 1:  # a single expert goes to its fastest holder
        ((expert, count),) = rows.items()
        return {min(holders[expert], key=lambda peer: (time_s(peer, count), peer)): [expert]}
    bound_s = SLACK * max(min(time_s(peer, count) for peer in holders[expert]) for expert, count in rows.items())
    waiting = dict(sorted(rows.items()))
    load = dict.fromkeys({peer for expert in rows for peer in holders[expert]}, 0)

    def give(expert: int, peer: NodeId) -> None:
        given.setdefault(peer, []).append(expert)
        load[peer] += waiting.pop(expert)

    while waiting:
        within: dict[NodeId, list[int]] = {}
        for expert, count in waiting.items():
            for peer in holders[expert]:
                if time_s(peer, load[peer] + count) <= bound_s:
                    within.setdefault(peer, []).append(expert)
        if within:
            peer = min(within, key=lambda p: (-len(within[p]), time_s(p, load[p]), p))
            for expert in within[peer]:
                if time_s(peer, load[peer] + waiting[expert]) <= bound_s:
                    give(expert, peer)
        else:  # every fast holder is full, so the next expert goes where it finishes first
            expert, count = next(iter(waiting.items()))
            give(expert, _soonest(holders[expert], count, load, time_s))
    return {peer: sorted(experts) for peer, experts in given.items()}


def _soonest(
    peers: Sequence[NodeId], rows: int, load: Mapping[NodeId, int], time_s: Callable[[NodeId, int], float]
) -> NodeId:
    return min(peers, key=lambda peer: (time_s(peer, load[peer] + rows), peer))
