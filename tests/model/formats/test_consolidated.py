"""Mistral Large 4 as it is published: an index that config.json names, and FP8 scales called ``qscale_weight``."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForImageTextToText

from meshmoe.core.errors import CheckpointError
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import is_unfinished
from tests.engine.backends.multimodal_models import SIGHT, WHOLES, saved
from tests.engine.backends.variant_support import generated
from tests.library.hub.hub_support import fetch, open_hub
from tests.model.formats import packers

INDEX = "consolidated.safetensors.index.json"
SHARD = "consolidated-00001-of-00001.safetensors"
FP8 = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [32, 32]}}


def configure(directory, entries):
    path = directory / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | entries))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """The same FP8 weights under the usual names and under Mistral's."""
    usual = tmp_path_factory.mktemp("mistral") / "usual"
    config = AutoConfig.for_model("mistral_large4", vision_config=SIGHT, **WHOLES["mistral_large4"])
    saved(usual, config, AutoModelForImageTextToText)
    configure(usual, FP8)
    published = shutil.copytree(usual, usual.with_name("published"))
    (published / "model.safetensors").unlink()
    plain = load_file(usual / "model.safetensors")
    for path, ending in ((usual / "model.safetensors", "weight_scale_inv"), (published / SHARD, "qscale_weight")):
        tensors = dict(plain)
        for key, weight in plain.items():
            stem = key.removesuffix("weight")
            if key.startswith("layers.") and stem.endswith((".wq.", ".wo.", ".w1.", ".w2.", ".w3.")):
                parts, _ = packers.fp8(lambda _: (32, 32), ending)(weight)
                tensors |= {stem + name: part for name, part in parts.items()} | {f"{stem}qscale_act": torch.ones(())}
        save_file(tensors, path, {"format": "pt"})
    (published / INDEX).write_text(json.dumps({"weight_map": dict.fromkeys(tensors, SHARD)}))
    configure(published, {"transformers_weights": INDEX})
    return usual, published


def test_it_generates_what_the_usual_names_give(models):
    usual, published = (generated(Checkpoint.open(directory), "lean") for directory in models)
    assert (published.ids, published.logprobs) == (usual.ids, usual.logprobs)


def test_the_configured_file_comes_first_if_it_exists(models, tmp_path):
    usual, published = models
    both = shutil.copytree(published, tmp_path / "both")
    shutil.copy(usual / "model.safetensors", both)
    assert [path.name for path in Checkpoint.open(both).files.paths] == [SHARD, INDEX]
    for name in ("gone.safetensors", f"../both/{SHARD}", 5):
        configure(both, {"transformers_weights": name})
        assert [path.name for path in Checkpoint.open(both).files.paths] == ["model.safetensors"]
    (both / "model.safetensors").unlink()
    configure(both, {"transformers_weights": SHARD})
    assert [path.name for path in Checkpoint.open(both).files.paths] == [SHARD]
    configure(both, {"transformers_weights": INDEX})
    (both / SHARD).unlink()
    assert is_unfinished(both)
    with pytest.raises(CheckpointError, match=f"lacks {SHARD}, named in {INDEX}"):
        Checkpoint.open(both)


@pytest.mark.slow
def test_it_is_fetched_whole(models, tmp_path):
    _, published = models
    with open_hub(published) as hub:
        done = fetch(hub, tmp_path / "whole")
    assert done.returncode == 0, done.stderr
    digest = Checkpoint.open(published).manifest().model_digest
    assert Checkpoint.open(tmp_path / "whole").manifest().model_digest == digest
