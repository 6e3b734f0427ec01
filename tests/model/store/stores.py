"""Filling a partial store as a node does, from any source."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from meshmoe.core.checksums import checked, with_checksum
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, _attention, _experts, _norms, make_random_gguf
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native import packed_cache, packed_files
from meshmoe.node import engine_plan


def receive(source: WeightSource, store: PartialStore, unit: UnitName, chunk_bytes: int = 10_000) -> None:
    """Carry one unit over, from wherever the store stands."""
    offset_bytes, size_bytes = store.begin(unit), source.unit_bytes(unit)
    while offset_bytes < size_bytes:
        chunk = source.read_unit(unit, offset_bytes, chunk_bytes)
        store.append(unit, offset_bytes, chunk)
        offset_bytes += len(chunk)
    store.finish(unit)


def fill(source: WeightSource, store: PartialStore, experts: Iterable[UnitName] | None = None) -> None:
    """Carry over small files, trunk, and the given experts; all experts if none are given."""
    for unit in store.missing():
        receive(source, store, unit)
    chosen = [unit for unit in store.manifest.units() if unit.kind == "expert"] if experts is None else experts
    for unit in chosen:
        receive(source, store, unit)


def part_of(model: Path, directory: Path, half: int | None) -> Path:
    """Make a directory with a model's trunk, and with half 0 or 1 of its experts unless that is None."""
    checkpoint = Checkpoint.open(model)
    store = PartialStore(directory, checkpoint.manifest())
    chosen = [expert for expert in checkpoint.experts() if (expert.layer + expert.index) % 2 == half]
    fill(checkpoint, store, map(UnitName.of_expert, chosen))
    store.close()
    return directory


def small_gguf(path: Path, weights: str, layers: int = 2, experts: int = 8) -> Path:
    """Write a random model whose matrices are just wide enough for super-blocks."""
    shape = GGUF_SHAPES["qwen3-30b"]
    settings = {
        "attention.head_count": 2,
        "attention.head_count_kv": 1,
        "expert_count": experts,
        "expert_used_count": 2,
    }
    shape = replace(
        shape,
        vocabulary=512,
        hidden=256,
        settings={**shape.settings, **settings, "expert_feed_forward_length": 256, "context_length": 256},
        attention=_attention(256, 256, 128, 256) | _norms(attn_q_norm=128, attn_k_norm=128),
        experts=_experts(experts, 256, 256) | _norms(attn_norm=256, ffn_norm=256),
    )
    return make_random_gguf(path, shape, weights, layers)


def rewrite_index(path: Path, change: Callable[[list], list]) -> None:
    """Give a packed file another index, and the checksums that go with it."""
    content = path.read_bytes()
    length = int.from_bytes(content[-24:-16], "little")
    index = msgspec.msgpack.decode(checked(content[-24 - length : -24]))
    encoded = with_checksum(msgspec.msgpack.encode(change(index)))
    path.unlink()
    path.write_bytes(with_checksum(content[: -24 - length] + encoded + len(encoded).to_bytes(8, "little")))


def as_format_2(path: Path) -> None:
    """Turn a packed file into one of store format 2, which did not record its origin."""
    rewrite_index(path, lambda index: index[:5])


def map_small_experts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have the experts of test models stored in files, as those of real models are."""
    monkeypatch.setattr(packed_files, "SIZE_BYTES_MIN", 0)
    monkeypatch.setattr(engine_plan, "DISK_FREE_BYTES", 0)
    monkeypatch.setattr(packed_cache, "_FREE_BYTES_MIN", 0)


def watch_received(monkeypatch: pytest.MonkeyPatch) -> list[UnitName]:
    """Return a list that gets each unit that a store receives from now on."""
    units = []
    begin = PartialStore.begin
    receiving = PartialStore.receiving

    def note_expert(store, expert, content):
        units.append(UnitName.of_expert(expert))
        return receiving(store, expert, content)

    monkeypatch.setattr(PartialStore, "begin", lambda store, unit: units.append(unit) or begin(store, unit))
    monkeypatch.setattr(PartialStore, "receiving", note_expert)
    return units
