"""Towers of GGUF models, as llama.cpp's converter writes them."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForImageTextToText

from meshmoe.core.errors import CheckpointError
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.model.vision.encoder import VisionEncoder
from meshmoe.model.vision.encoder_unit import ENCODER_KEY
from meshmoe.model.vision.mmproj import Mmproj, encoder_directory, find_mmproj
from tests.model.gguf_fixtures.known import known_weight
from tests.vision_models import FAMILIES

FIXTURES = Path(__file__).with_name("tower_fixtures")
KNOWN = ("qwen3_vl_moe", "qwen3_5_moe", "gemma4", "mistral3")


def config_of(family: str) -> tuple[Any, Any]:
    """A tiny model's, and its processor."""
    config, processor = FAMILIES[family]()
    config.vision_config.position_embedding_size = 64
    if family == "mistral3":  # the converter takes the projector's second part for a layer's
        config.vision_config.num_hidden_layers = 3
    return config, processor


class OfText:
    """What a GGUF model's text part says."""

    def __init__(self, directory: Path, family: str) -> None:
        self.directory = directory
        config, processor = config_of(family)
        processor.save_pretrained(directory)
        (directory / "config.json").write_text(json.dumps(config.get_text_config().to_dict()))


@pytest.mark.parametrize("family", KNOWN)
def test_all_tensors_have_their_names_and_their_order(family: str, tmp_path: Path) -> None:
    directory = encoder_directory(Mmproj(FIXTURES / f"mmproj-{family}-F16.gguf"), OfText(tmp_path, family))  # type: ignore[arg-type]
    found, auto = load_file(directory / "model.safetensors"), AutoModelForImageTextToText
    with torch.device("meta"):
        model: Any = auto.from_config(config_of(family)[0])
    shapes = {name: tuple(one.shape) for name, one in model.named_parameters() if ENCODER_KEY.search(name)}
    assert {name: tuple(tensor.shape) for name, tensor in found.items()} == shapes
    for name, tensor in found.items():
        wanted = torch.from_numpy(known_weight(name, shapes[name]))
        assert tensor.equal(wanted.to(tensor.dtype)), name
    assert VisionEncoder(directory, TensorFiles(directory), "cpu").mark


def test_a_encoder_is_that_of_the_model_beside_it(tmp_path: Path) -> None:
    model = shutil.copyfile(FIXTURES / "smolvlm" / "smolvlm-F16.gguf", tmp_path / "smolvlm-F16.gguf")
    assert find_mmproj(Checkpoint.open(model)) is None
    shutil.copyfile(FIXTURES / "mmproj-gemma4-F16.gguf", tmp_path / "mmproj-gemma4.gguf")
    with pytest.raises(CheckpointError, match="eyes are not supported: mmproj-gemma4"):
        find_mmproj(Checkpoint.open(model))
    shutil.copyfile(FIXTURES / "smolvlm" / "mmproj-F16.gguf", tmp_path / "a-mmproj.gguf")
    found = find_mmproj(Checkpoint.open(tmp_path))
    assert found is not None and found.path.name == "a-mmproj.gguf"
