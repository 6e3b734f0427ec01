"""The tiny models behind the C library's fuzz targets."""

import tempfile
from functools import cache
from pathlib import Path

import pytest
import torch

from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models import tiny
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.batches import Bench
from tests.engine.support import pool_of

FAMILIES = ("qwen3_moe", "qwen3_next")
"""The second has recurrent layers."""


@cache
def _loaded(family):
    config = tiny.tiny_config(family)
    config.update({"head_dim": 32})  # wide enough for attention's outputs to travel in 8 bits
    directory = tempfile.TemporaryDirectory()  # returned, so that it lasts as long as the model
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny, "tiny_config", lambda _: config)
        checkpoint = Checkpoint.open(tiny.make_tiny_checkpoint(family, Path(directory.name)))
    model = load_model(checkpoint, torch.bfloat16, decode="lean", weights="4bit")
    return model, pool_of(checkpoint, model, model.experts), directory


def new_bench(family):
    """Return a backend that holds all experts."""
    model, pool, _ = _loaded(family)
    bench = Bench(model, pool, kv_bytes=16 << 20)
    bench.engine.residents.refresh()
    return bench
