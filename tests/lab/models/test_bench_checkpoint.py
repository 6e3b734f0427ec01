"""The files of a random model depend only on its shape and its seed."""

import dataclasses

import pytest

from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.trunk import load_trunk
from tests.lab.models import random_checkpoint
from tests.lab.models.random_checkpoint import BenchShape, make_bench_checkpoint

TINY = BenchShape(
    hidden=64, layers=3, heads=4, kv_heads=2, head_dim=16, experts=4, top_k=2, expert_width=32, vocab=288, tied=False
)


def _content(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_the_same_files_however_many_shards_are_drawn_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(random_checkpoint, "_shards_at_once", lambda _: 1)
    one = _content(make_bench_checkpoint(tmp_path / "one", TINY))
    monkeypatch.setattr(random_checkpoint, "_shards_at_once", lambda _: 4)
    assert _content(make_bench_checkpoint(tmp_path / "four", TINY)) == one
    weights = [content for name, content in one.items() if name.startswith("model-")]
    assert len(weights) == len(set(weights)) == 4  # every layer has weights of its own
    assert _content(make_bench_checkpoint(tmp_path / "other", TINY, seed=1)) != one


@pytest.mark.parametrize("tied", [False, True])
def test_a_head_of_its_own_or_the_embedding(tmp_path, tied):
    checkpoint = Checkpoint.open(make_bench_checkpoint(tmp_path, dataclasses.replace(TINY, tied=tied)))
    model = load_trunk(checkpoint).module
    assert (model.lm_head.weight is model.model.embed_tokens.weight) == tied
    assert model.lm_head.weight.std().item() == pytest.approx(0.6 / 8, rel=0.1)
