"""A loaded model has the weights as published."""

from __future__ import annotations

import json

import pytest
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models import tiny as tiny_models
from meshmoe.lab.models.tiny import make_tiny_checkpoint, tiny_config
from meshmoe.model.checkpoint import Checkpoint


def test_weights_wider_than_the_configuration_says(tmp_path):
    path = make_tiny_checkpoint("qwen3_moe", tmp_path, seed=2) / "config.json"
    sources = [Checkpoint.open(tmp_path)]
    path.write_text(json.dumps(json.loads(path.read_text()) | {"dtype": "bfloat16"}))
    sources.append(Checkpoint.open(tmp_path))
    assert [source.dtype for source in sources] == [torch.float32, torch.bfloat16]
    x = torch.randn(3, 64)

    def outputs(source, dtype):
        model = load_model(source, dtype)
        expert = model.load_expert(source, model.experts[-1])
        assert expert.size_bytes == model.expert_bytes[-1]
        return expert.compute(model.layers[-1].module, x.to(dtype))

    for dtype in (torch.float32, torch.bfloat16):
        right, found = (outputs(source, dtype) for source in sources)
        assert torch.equal(found, right)


@pytest.mark.parametrize(
    ("decode", "changes", "told"),
    [
        ("auto", {"num_experts_per_tok": 9}, "routes a token to 9 experts, but a layer has only 8"),
        ("generic", {"num_experts_per_tok": 9}, "cannot compute: .*; compare its config.json"),
        (
            "auto",
            {
                "rope_parameters": {
                    "rope_type": "longrope",
                    "rope_theta": 1e4,
                    "factor": 2.0,
                    "short_factor": [1.0] * 8,
                    "long_factor": [1.0] * 5,
                    "original_max_position_embeddings": 64,
                }
            },
            "cannot compute: .*; compare its config.json",
        ),
    ],
)
def test_configurations_that_only_computing_finds_impossible(decode, changes, told, tmp_path):
    path = make_tiny_checkpoint("qwen3_moe", tmp_path) / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    with pytest.raises(CheckpointError, match=told) as caught:
        load_model(Checkpoint.open(tmp_path), decode=decode)
    assert "\n" not in str(caught.value)


def test_the_sampling_that_its_authors_recommend(tmp_path):
    path = make_tiny_checkpoint("qwen3_moe", tmp_path) / "generation_config.json"
    assert load_model(Checkpoint.open(tmp_path)).sampling == {}
    recommended = {"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 0.0, "repetition_penalty": 1.05}
    path.write_text(json.dumps(json.loads(path.read_text()) | {"do_sample": True, **recommended}))
    assert load_model(Checkpoint.open(tmp_path)).sampling == recommended


def test_a_layer_that_sees_what_none_has_picked(tmp_path, monkeypatch):
    """transformers fails there with the first token."""
    config = tiny_config("glm5_next_text")  # a layer with linear attention stands before the last one
    config.indexer_types = ["full", "full", "full", "shared"]
    monkeypatch.setattr(tiny_models, "tiny_config", lambda _: config)
    checkpoint = Checkpoint.open(make_tiny_checkpoint("glm5_next_text", tmp_path))
    with pytest.raises(CheckpointError, match="indexer_types has a shared layer"):
        load_model(checkpoint)
