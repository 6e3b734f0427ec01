"""The model and the arithmetic, which two nodes must share before one may compute for the other.

A new node presents both when it joins. But a known member can restart with other weights or flags without being checked
again. So every node gossips its model and arithmetic, every call carries their digest, and nodes that differ separate.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass

import torch

from meshmoe.core.errors import JoinError
from meshmoe.engine.loaded_model import ARITHMETIC, LoadedModel
from meshmoe.mesh.gossip.values import NodeInfo
from meshmoe.state.settings import NodeSettings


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
    """Describe a node's arithmetic in words. Only the transformers backend's results depend on torch's version."""
    if model.native is None:
        variant = f", transformers backend with torch {torch.__version__.partition('+')[0]}"
    elif model.native.pooled_tokens > 1:  # Nodes that lack this would misplace the index keys that follow an image.
        variant = ", with image positions"
    else:
        variant = ""
    return f"{settings.weights} weights in {model.numbers} (arithmetic {ARITHMETIC}{variant})"


def require_same_release(node: str, arithmetic: str) -> None:
    """Raise `JoinError` if a node announces another arithmetic id. Unlike the rest, that is known before a download."""
    found = re.search(r"\(arithmetic ([0-9]{1,6})", arithmetic)
    if found is not None and (theirs := int(found[1])) != ARITHMETIC:
        older = "the mesh's nodes" if theirs < ARITHMETIC else "this node"
        raise JoinError(
            f"{node} computes with arithmetic {theirs}, this node with arithmetic {ARITHMETIC}: "
            f"upgrade meshmoe on {older}"
        )
