"""Converts between claims on sets of experts and their `Claims` entries, in gossip and in answers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import zip_longest

from meshmoe.core.expert_sets import ExpertNumbers, ExpertSet, union
from meshmoe.mesh.gossip.values import Claims

type Stamps = Sequence[tuple[int, ExpertSet]]
"""One node's claims: each number of `meshmoe.mesh.custody.rule.stamp_of`, with the experts that have it."""


def entries_of(stamps: Stamps) -> dict[int, Claims]:
    """Return the entry of each layer that has a claim."""
    by_layer = zip_longest(*(digit.bitmaps() for digit in ExpertNumbers.of(stamps).digits), fillvalue=b"")
    return {layer: Claims.of(layer, digits) for layer, digits in enumerate(by_layer) if any(digits)}


def stamps_in(entries: Collection[Claims], experts: ExpertSet) -> Stamps:
    """Undo `entries_of`, leaving out all but some experts."""
    length = max((len(entry.digits) for entry in entries), default=0)
    digits = [
        experts.among((entry.layer, entry.digits[place]) for entry in entries if place < len(entry.digits))
        for place in range(length)
    ]
    return list(ExpertNumbers(digits).ascending(union(digits)))
