"""Experts in files: read and packed once, and the same numbers ever after."""

from __future__ import annotations

from functools import partial

import pytest
import torch

import meshmoe.engine.loaded_model as model_module
from meshmoe.core.ids import ExpertId
from meshmoe.engine.loaded_model import load_model
from meshmoe.native.packed_files import PackedFiles
from tests.engine.support import edge


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("weights", ["published", "4bit"])
def test_an_expert_is_packed_once(weights, tmp_path, monkeypatch):
    checkpoint, expert = edge()[0], ExpertId(3, 5)
    files, x = partial(PackedFiles, tmp_path, "edge", "0" * 40), torch.randn(3, 256)
    assert load_model(checkpoint, torch.float32, weights=weights, files=files).files is None, "too small for files"
    assert not list(tmp_path.iterdir())
    monkeypatch.setattr("meshmoe.native.packed_files.SIZE_BYTES_MIN", 0)
    in_memory = load_model(checkpoint, torch.float32, weights=weights).load_expert(checkpoint, expert)
    model = load_model(checkpoint, torch.float32, weights=weights, files=files)
    first = model.load_expert(checkpoint, expert)
    monkeypatch.setattr(model_module, "pack_experts", pytest.fail)
    again = model.load_expert(checkpoint, expert)
    module = model.layers[3].module
    expected = in_memory.compute(module, x)
    assert all(torch.equal(one.compute(module, x), expected) for one in (first, again))
    assert again.size_bytes == in_memory.size_bytes == model.expert_bytes[3]
