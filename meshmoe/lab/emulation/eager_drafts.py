"""Runs a node whose draft model is wrong now and then, for ``meshmoe chaos``.

A model that drafts for itself is almost always right, so faults would never meet drafts that are rolled back.
Whether to draft remains the node's own decision.
"""

from __future__ import annotations

import random
import runpy
import sys
from collections.abc import Sequence
from typing import Any, cast

from torch import Tensor

from meshmoe.engine.backends.native.drafters.draft_model import ModelSequence

_WRONG_SHARE = 0.03
"""The share of draft tokens that are spoiled."""

_logits = ModelSequence.logits


def _spoiled_logits(sequence: ModelSequence, ids: Sequence[int], ahead: Sequence[int]) -> Tensor | None:
    logits = _logits(sequence, ids, ahead)
    return logits.roll(1) if logits is not None and random.random() < _WRONG_SHARE else logits


def spoil_drafts() -> None:
    """Make the draft models of this process wrong for `_WRONG_SHARE` of their tokens."""
    cast(Any, ModelSequence).logits = _spoiled_logits


if __name__ == "__main__":
    spoil_drafts()
    del sys.argv[1:4]  # This module is a prefix to the node's own command, "python -m meshmoe.cli.main".
    runpy.run_module("meshmoe", run_name="__main__")
