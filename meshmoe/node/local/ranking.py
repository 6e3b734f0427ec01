"""Ranks the nodes that have a local model, for one request. Forwarding, spreading and failover all follow `rank`.

One copy is the *reference*, which defines what the model's name means at the asked node. It is that node's own copy,
or else the peer's that has answered before. Any other copy only stands in for it:

- While the reference could answer, even after a wait, a stand-in must give the same bits and hold as long a context.
  It is asked only to be faster, so its refusals never reach the client.
- Once the reference has failed, a stand-in must have the same weights.
- A prompt that is too long for the reference's memory goes to a copy with the same weights and a longer context.

Peers are ranked by how long they have been members. A further machine therefore never changes an answer.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import ModelOffer
from meshmoe.transport.messages import CONTEXT_UNKNOWN, ExpectedModel, Patience


class Failure(StrEnum):
    """Why a node has not answered."""

    BUSY = "busy"
    """It would have had to load the model, or to wait for memory."""
    OTHER_COPY = "other-copy"
    """Its copy has other weights or other arithmetic."""
    SHORT_CONTEXT = "short-context"
    """Its context is shorter than the reference's, and may not hold the request."""
    TOO_LONG = "too-long"
    """It has refused the prompt as the reference would, but a copy with more memory may hold it."""
    REFUSED = "refused"
    """It has rejected the request, which the reference may accept."""
    NO_MEMORY = "no-memory"
    """The model does not fit, however long the request waits."""
    DAMAGED = "damaged"
    """Its copy cannot be loaded."""
    UNAVAILABLE = "unavailable"
    """It is unreachable, overloaded or stopping."""


LASTING = frozenset({Failure.NO_MEMORY, Failure.DAMAGED})
"""The failures that a client's retry would meet again."""

FOR_LENGTH = frozenset({Failure.SHORT_CONTEXT, Failure.TOO_LONG})
"""The failures that a copy with a longer context may not have."""


class Holder(NamedTuple):
    """A node that has a model of the requested name.

    Attributes:
        node: The node.
        is_own: Whether it is the asked node.
        is_present: Whether it takes requests now.
        is_trusted: Whether it is neither suspected of having failed, nor has failed a request recently.
        size_bytes: The size of its weight files.
        context_tokens: Its context, if the model is loaded.
        offer: Its copy's identity, speed and load, if they are known.
        delay_s: The time before it could begin: for the network, or for loading the model.
        running: The number of requests that the asked node has sent it, and that have not ended.
    """

    node: NodeId
    is_own: bool = False
    is_present: bool = True
    is_trusted: bool = True
    size_bytes: int = 0
    context_tokens: int = 0
    offer: ModelOffer | None = None
    delay_s: float = 0.0
    running: int = 0


class Reference(NamedTuple):
    """The node whose copy defines a name, and that copy if it is known."""

    node: NodeId
    copy: ExpectedModel | None = None


class Attempt(NamedTuple):
    """A node to ask, and the terms on which it may answer.

    Attributes:
        node: The node.
        patience: Whether it may load the model, and wait for memory.
        expected: The copy that it stands in for. None if its own copy is the reference.
        context_tokens_min: The context that it must have, unless it has the model's whole context.
    """

    node: NodeId
    patience: Patience = Patience.WAIT
    expected: ExpectedModel | None = None
    context_tokens_min: int = 0


type Failures = Mapping[Attempt, Failure]

type Chooser = Callable[[Holder, Sequence[Holder]], NodeId]
"""Given the reference and its equal copies, all with offers, returns the node that would finish first."""


def rank(
    holders: Sequence[Holder],
    reference: Reference | None,
    failures: Failures,
    *,
    tokens_max: float | None,
    choose: Chooser,
    begun_on: ExpectedModel | None = None,
) -> list[Attempt]:
    """Return the attempts that remain for a request, best first. Call it again after each failure.

    Args:
        holders: The asked node if it has the model, and then its peers, the oldest member first.
        reference: What the name means at the asked node. None if nobody has answered for it yet.
        failures: The attempts so far.
        tokens_max: An upper limit of the tokens of its prompt and response, which may be infinite. None if it is bound
            to the reference's node, for example because only that node loads its images.
        choose: Weighs the load.
        begun_on: The copy that has generated the first part of its stream.
    """
    given_up = {attempt.node for attempt, why in failures.items() if why in LASTING or why is Failure.UNAVAILABLE}
    usable = [holder for holder in holders if holder.is_present and holder.node not in given_up]
    home = next((holder for holder in holders if reference is not None and holder.node == reference.node), None)
    copy = None if reference is None else reference.copy
    if begun_on is not None:
        usable.sort(key=lambda holder: (not holder.is_trusted, holder is not home))
        attempts = [Attempt(holder.node, Patience.WAIT, begun_on) for holder in usable]
    elif Failure.TOO_LONG in failures.values():
        attempts = [] if copy is None or tokens_max is None else _with_longer_context(usable, home, copy, failures)
    elif home is None:
        attempts = _without_reference(usable, holders, copy, failures)
    else:
        others = [holder for holder in usable if holder is not home]
        own_failures = {why for attempt, why in failures.items() if attempt.node == home.node}
        attempts = []
        if home in usable:
            if tokens_max is not None:
                untried = [holder for holder in others if all(holder.node != one.node for one in failures)]
                attempts += _faster(home, untried, copy, tokens_max, choose)
                attempts += _instead_of_waiting(home, others, copy, tokens_max, own_failures)
            attempts.append(Attempt(home.node))
        if tokens_max is not None or not home.is_own or own_failures & LASTING:
            attempts += _last_resort(home, others, copy, own_failures)
    tried = set(map(_without_details, failures))
    return [attempt for attempt in attempts if _without_details(attempt) not in tried]


def _without_details(attempt: Attempt) -> tuple[NodeId, Patience, bool, bool]:
    return attempt.node, attempt.patience, attempt.expected is None, _is_uncut(attempt)


def _is_uncut(attempt: Attempt) -> bool:
    """Return whether a stand-in may use its whole context."""
    return attempt.expected is not None and attempt.expected.context_tokens == CONTEXT_UNKNOWN


def _with_longer_context(
    usable: Sequence[Holder], home: Holder | None, copy: ExpectedModel, failures: Failures
) -> list[Attempt]:
    """Return the copies that may hold a prompt that the reference does not: the longest first, then unloaded ones."""
    full = {attempt.node for attempt, why in failures.items() if why is Failure.TOO_LONG and _is_uncut(attempt)}
    refused_tokens = max([_known_tokens(copy), *(_known_tokens(holder) for holder in usable if holder.node in full)])
    others = [holder for holder in usable if holder is not home and not 0 < _known_tokens(holder) <= refused_tokens]
    others.sort(key=lambda holder: (not holder.is_trusted, -_known_tokens(holder)))
    return _with_same_weights(others, replace(copy, context_tokens=CONTEXT_UNKNOWN))


def _known_tokens(copy: Holder | ExpectedModel) -> int:
    """Return a copy's context, or 0 if that is not known."""
    return 0 if copy.context_tokens == CONTEXT_UNKNOWN else copy.context_tokens


def _faster(
    home: Holder, others: Sequence[Holder], copy: ExpectedModel | None, tokens_max: float, choose: Chooser
) -> list[Attempt]:
    """Return the loaded copy with the reference's bits that would finish before it, if there is one."""
    if home.offer is None:
        return []
    revision = "" if copy is None or copy.identity != home.offer.identity else copy.revision
    expected = ExpectedModel(home.offer.identity, home.context_tokens, revision)
    needed_tokens = int(min(tokens_max, home.context_tokens))
    equal = [
        holder
        for holder in others
        if holder.is_trusted and holder.offer is not None and not holder.is_own
        if holder.offer.identity == expected.identity and holder.context_tokens >= needed_tokens
    ]
    best = choose(home, equal) if equal else home.node
    return [] if best == home.node else [Attempt(best, Patience.LOADED, expected, needed_tokens)]


def _instead_of_waiting(
    home: Holder, others: Sequence[Holder], copy: ExpectedModel | None, tokens_max: float, own_failures: set[Failure]
) -> list[Attempt]:
    """Return the attempts that spare a wait for the reference's memory, or for a reference that may have died."""
    alike = [holder for holder in others if holder.is_trusted and holder.size_bytes == home.size_bytes]
    if alike and home.is_own and not own_failures:
        return [Attempt(home.node, Patience.LOAD)]
    if copy is None or not copy.identity or (home.is_trusted and Failure.BUSY not in own_failures):
        return []
    needed_tokens = int(min(tokens_max, copy.context_tokens))
    alike = [holder for holder in alike if holder.offer is None or holder.offer.identity == copy.identity]
    alike.sort(key=lambda holder: holder.offer is None)
    return [Attempt(holder.node, Patience.LOAD, copy, needed_tokens) for holder in alike if not holder.is_own]


def _last_resort(
    home: Holder, others: Sequence[Holder], copy: ExpectedModel | None, own_failures: set[Failure]
) -> list[Attempt]:
    """Return the attempts for when the reference has failed."""
    if copy is not None:
        return _with_same_weights(others, copy)
    # The reference has never answered, so another copy may take its place, unless it is about to answer.
    is_replaceable = bool(own_failures & LASTING) or (not home.is_own and not home.running)
    return [Attempt(holder.node) for holder in others] if is_replaceable else []


def _without_reference(
    usable: Sequence[Holder], holders: Sequence[Holder], copy: ExpectedModel | None, failures: Failures
) -> list[Attempt]:
    """Return the attempts for a name that is new, or whose reference was deleted. The same weights come first."""
    different = {attempt.node for attempt, why in failures.items() if why is Failure.OTHER_COPY}
    if copy is not None and any(holder.is_present and holder.node not in different for holder in holders):
        return _with_same_weights(usable, copy)
    return [Attempt(holder.node) for holder in usable]


def _with_same_weights(holders: Sequence[Holder], copy: ExpectedModel) -> list[Attempt]:
    return [Attempt(holder.node, Patience.WAIT, replace(copy, identity="")) for holder in holders]
