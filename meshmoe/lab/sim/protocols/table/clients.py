"""The models and the requests of the table's scenarios."""

from __future__ import annotations

from dataclasses import dataclass

from meshmoe.core.ids import NodeId
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.mesh.table.events import ModelKey, Request, SharedModel

SHARED_BYTES = 80
KV_BYTES = 30
LENDABLE_BYTES = 20
"""The RAM that a shared model takes on each node, its KV cache's part of that, and what that cache can give up."""


@dataclass(frozen=True, slots=True)
class LocalModel:
    """A model that every node has on its disk."""

    name: str
    size_bytes: int


LOCAL_MODELS = (LocalModel("tiny", 15), LocalModel("chat", 70), LocalModel("coder", 90), LocalModel("huge", 1000))

SEARCH_MODELS = (LocalModel("embedder", 22), LocalModel("reranker", 14))
"""The smallest node can hold them beside a shared model only if its KV cache gives way."""

STALLED = LocalModel("stalled", 4)
"""Its drive answers only when the world says so."""


@dataclass(eq=False)
class Client:
    """One request of a client, through all its attempts.

    Attributes:
        node: The node that answers it.
        model: Its model; None for the default one.
        asked_s: The time of its arrival.
        is_forwarded: Whether it has come through another node.
        keep_alive_s: Its ``keep_alive`` field.
        takes_s: How long it runs; None for a random time.
        context: The context that it has got.
    """

    node: NodeId
    model: ModelKey | None
    asked_s: float
    is_forwarded: bool = False
    keep_alive_s: float | None = None
    takes_s: float | None = None
    context: int = 0


class ForwardedRequest(Request):
    """A request from another node. The table must treat it like any other."""


def key_of(model: ModelRef) -> SharedModel:
    """Return a shared model's key in the table."""
    return SharedModel(model.digest, model.name)
