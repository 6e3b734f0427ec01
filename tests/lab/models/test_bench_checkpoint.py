"""Random models for benches: what is written does not depend on how, and what has no room is not begun."""

import dataclasses
import shutil

import pytest
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.core.errors import CapacityError
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models import random_checkpoint
from meshmoe.lab.models.random_checkpoint import BENCH_SHAPES, BenchShape, FamilyShape, make_bench_checkpoint
from meshmoe.lab.models.tiny import tiny_config
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.trunk import load_trunk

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


@pytest.mark.parametrize("shape", [TINY, dataclasses.replace(TINY, tied=True)])
def test_a_shape_knows_its_size(tmp_path, shape):
    checkpoint = Checkpoint.open(make_bench_checkpoint(tmp_path, shape))
    written = checkpoint.trunk_bytes + sum(checkpoint.expert_bytes(expert) for expert in checkpoint.experts())
    assert shape.model_bytes == written


class TinyFamily(FamilyShape):
    def config(self):
        return tiny_config(self.family)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_5_moe_text", "glm4_moe_lite"])
def test_other_families(tmp_path, family):
    checkpoint = Checkpoint.open(make_bench_checkpoint(tmp_path, TinyFamily(family, 8)))
    assert checkpoint.config.model_type == family
    assert load_model(checkpoint).native is not None


@pytest.mark.slow
def test_as_many_experts_as_are_asked_for():
    for name in ("qwen3.6-35b", "glm-4.7-flash"):
        shape = BENCH_SHAPES[name]
        fewer = dataclasses.replace(shape, experts=shape.experts // 4)
        assert 0.25 < fewer.model_bytes / shape.model_bytes < 0.35


def test_sizes_are_those_that_the_pages_say():
    sizes = {name: round(shape.model_bytes / 2**30, 1) for name, shape in BENCH_SHAPES.items()}
    assert sizes == {"bench-1.7b": 3.1, "qwen3-30b": 56.9, "qwen3.6-35b": 64.6, "glm-4.7-flash": 55.8}


def test_nothing_is_written_to_a_disk_that_lacks_space(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(CapacityError, match=r"has 0.98 KiB free.*make .* free, or give another directory"):
        make_bench_checkpoint(tmp_path / "model", TINY)
    assert not list((tmp_path / "model").iterdir())


def test_the_command_writes_the_requested_shape(tmp_path, monkeypatch):
    monkeypatch.setitem(random_checkpoint.BENCH_SHAPES, "qwen3-30b", TINY)
    done = CliRunner().invoke(bench, ["make-model", str(tmp_path / "model"), "--shape", "qwen3-30b"])
    assert done.exit_code == 0, done.output
    assert Checkpoint.open(tmp_path / "model").config.num_hidden_layers == TINY.layers
    assert set(random_checkpoint.BENCH_SHAPES) == set(_choices())


def _choices():
    (option,) = [option for option in bench.commands["make-model"].params if option.name == "name"]
    return option.type.choices
