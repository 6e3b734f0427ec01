"""The basis that two nodes must share so that one may compute for the other: the model, and the arithmetic.

Who joins shows both. But a member may come back after a restart with other weights or other flags, past everybody who
could refuse it, for it is known. So each life of a node tells what it computes in, each call says what its caller
computes in, and nodes that differ go on apart.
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
    """Of one node.

    Attributes:
        model_digest: Names every weight.
        arithmetic: What they are rounded to and computed in, in words; empty where that is not known.
    """

    model_digest: str
    arithmetic: str

    @property
    def digest(self) -> bytes:
        """The digest that calls carry."""
        return hashlib.blake2b(f"{self.model_digest} {self.arithmetic}".encode(), digest_size=8).digest()

    def difference(self, told: NodeInfo) -> str | None:
        """How another node differs that tells this of itself, in words; None if it does not, or has no model yet."""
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
