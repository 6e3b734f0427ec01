"""The model and the arithmetic, which two nodes must share before one may compute for the other.

A new node presents both when it joins. But a known member can restart with other weights or flags without being checked
again. So every node gossips its model and arithmetic, every call carries their digest, and nodes that differ separate.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from meshmoe.engine.backends.native.families import arithmetic_revision
from meshmoe.engine.loaded_model import ARITHMETIC, LoadedModel
from meshmoe.gossip.messages import NodeInfo
from meshmoe.node.settings import NodeSettings


@dataclass(frozen=True, slots=True)
class ModelFingerprint:
    """A node's model and arithmetic.

    Attributes:
        model_digest: The digest of all weights.
        arithmetic: A description of the weight rounding and the compute dtype; empty if it is not known.
    """

    model_digest: str
    arithmetic: str

    @property
    def digest(self) -> bytes:
        """The digest that calls carry."""
        return hashlib.blake2b(f"{self.model_digest} {self.arithmetic}".encode(), digest_size=8).digest()

    def difference(self, told: NodeInfo) -> str | None:
        """Describe how another node differs from this one. Returns None if it does not, or has no model yet."""
        if told.model_digest is not None and told.model_digest != self.model_digest:
            return f"serves another model ({told.model_digest[:12]}, this one {self.model_digest[:12]})"
        if told.arithmetic and told.arithmetic != self.arithmetic:
            return f"computes with {told.arithmetic}, this one with {self.arithmetic}"
        return None


def arithmetic_of(settings: NodeSettings, model: LoadedModel) -> str:
    """The arithmetic of a node, in words."""
    revision = arithmetic_revision(model.config, native=model.native is not None)
    version = f"{ARITHMETIC}.{revision}" if revision else ARITHMETIC
    return f"{settings.weights} weights in {model.numbers} (arithmetic {version})"
