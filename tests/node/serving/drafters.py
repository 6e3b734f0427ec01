"""Tiny models with each kind of drafter."""

from meshmoe.lab.models.tiny_drafters import make_assistant, make_with_mtp
from meshmoe.model.checkpoint import Checkpoint


def with_drafter(kind, tiny, directory):
    """Return a model, and the options with which a node has a drafter of this kind for it."""
    if kind == "mtp":
        return make_with_mtp("qwen3_next", directory), {}
    if kind == "model":
        return tiny(), {"draft_model": tiny(seed=1)}
    make_assistant(Checkpoint.open(tiny("gemma4_text")).config, directory)
    return tiny("gemma4_text"), {"draft_model": directory}
