"""A packed copy takes the place of the published bytes in the page cache."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from meshmoe.core.system import system
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles
from tests.model.store.stores import map_small_experts, small_gguf


def test_only_writing_a_packed_file_evicts_its_experts_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    map_small_experts(monkeypatch)
    source = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1))
    model = load_model(source, files=partial(PackedFiles, tmp_path / "packed", "m", "0" * 40))
    evicted = bytearray()
    evict = system.evict

    def record(descriptor: int, offset_bytes: int, size_bytes: int) -> None:
        evict(descriptor, offset_bytes, size_bytes)
        evicted.extend(system.read_at(descriptor, size_bytes, offset_bytes))

    monkeypatch.setattr(system, "evict", record)
    model.load_expert(source, model.experts[2], in_ram=True)
    for _ in range(2):
        model.load_expert(source, model.experts[3])
    assert evicted == source.read_expert_unit(model.experts[3])
