"""Vision encoders of GGUF models, as llama.cpp's converter writes them."""

from __future__ import annotations

import io
import json
import re
import shutil
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForImageTextToText

from meshmoe.core.errors import CheckpointError
from meshmoe.encoders.vision.encoder import VisionEncoder
from meshmoe.encoders.vision.mmproj import Mmproj, encoder_directory, find_mmproj
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.model.store.encoder_unit import ENCODER_KEY
from tests.encoders.vision.mmproj_support import FIXTURES, KNOWN, MMPROJ, SMOLVLM, config_of, write_glm_mmproj
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.model.gguf_fixtures.known import known_weight
from tests.vision_models import noise, seeing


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


@pytest.mark.slow
@pytest.mark.parametrize("spelling", [("glm5v", "swiglu_clamp"), ("glm5next", "swiglu_limit")])
def test_glms_encoder_computes_what_transformers_does(spelling: tuple[str, str], tmp_path: Path) -> None:
    model, processor = seeing(tmp_path / "original", "glm5_next")
    file = Mmproj(write_glm_mmproj(model, tmp_path / "mmproj-F32.gguf", *spelling))
    directory = encoder_directory(file, OfText(tmp_path, "glm5_next"))  # type: ignore[arg-type]
    encoder = VisionEncoder(directory, TensorFiles(directory), "cpu", tokens_max=64)
    image = io.BytesIO()
    noise(1, 300, 120).save(image, "PNG")
    look = encoder.look(image.getvalue())
    with torch.no_grad():
        (wanted,) = model.get_image_features(**processor.looks([noise(1, 300, 120)], return_tensors="pt")).pooler_output
    assert 50 < look.row_count <= 64
    torch.testing.assert_close(encoder.read(look), wanted)


def test_an_encoder_of_an_unsupported_type_is_refused(tmp_path: Path) -> None:
    model = shutil.copyfile(SMOLVLM, tmp_path / SMOLVLM.name)
    assert find_mmproj(Checkpoint.open(model)) is None
    shutil.copyfile(FIXTURES / "mmproj-gemma4-F16.gguf", tmp_path / "mmproj-F16.gguf")
    with pytest.raises(CheckpointError, match=r"not supported: mmproj-F16\.gguf is of the type gemma4v"):
        find_mmproj(Checkpoint.open(model))


@pytest.mark.parametrize(
    ("beside", "wanted"),
    [
        ("mmproj-F16.gguf Beta-Q8_0.gguf", "mmproj-F16.gguf"),
        ("Alpha-F16.gguf mmproj-Alpha-F16.gguf mmproj-Beta-F16.gguf", "mmproj-Beta-F16.gguf"),
        ("Alpha-F16.gguf Alpha.mmproj-f16.gguf Beta.mmproj-f16.gguf mmproj-F16.gguf", "Beta.mmproj-f16.gguf"),
        ("Alpha-F16.gguf mmproj-F16.gguf", None),
        ("mmproj-Alpha-F16.gguf", None),
    ],
)
def test_a_model_never_takes_its_neighbors_encoder(tmp_path: Path, beside: str, wanted: str | None) -> None:
    for name in ("Beta-F16.gguf", *beside.split()):
        shutil.copyfile(MMPROJ if "mmproj" in name else SMOLVLM, tmp_path / name)
    model = Checkpoint.open(tmp_path / "Beta-F16.gguf")
    if wanted is None:
        with pytest.raises(CheckpointError, match=rf"belongs to Beta-F16\.gguf, if any \({beside.split()[-1]}\)"):
            find_mmproj(model)
    else:
        assert find_mmproj(model).path == tmp_path / wanted


def test_a_model_in_a_directory_for_its_quantization_finds_the_encoder_above(tmp_path: Path) -> None:
    (tmp_path / "F16").mkdir()
    model = shutil.copyfile(SMOLVLM, tmp_path / "F16" / SMOLVLM.name)
    mmproj = shutil.copyfile(MMPROJ, tmp_path / MMPROJ.name)
    assert find_mmproj(Checkpoint.open(model)).path == mmproj


def converted(file: Path, source: Any) -> dict[str, torch.Tensor]:
    return load_file(encoder_directory(Mmproj(file), source) / "model.safetensors")


def assert_same(found: dict[str, torch.Tensor], wanted: dict[str, torch.Tensor]) -> None:
    assert found.keys() == wanted.keys()
    assert all(found[key].equal(wanted[key]) for key in wanted)


def test_mistrals_copy_of_a_token_embedding_is_ignored(tmp_path: Path) -> None:
    file, text = FIXTURES / "mmproj-mistral3-F16.gguf", OfText(tmp_path, "mistral3")
    metadata, tensors = read_gguf(file)
    published = rewrite_gguf(tmp_path / "a", metadata, tensors | {"v.token_embd.img_break": np.ones(64, np.float32)})
    assert_same(converted(published, text), converted(file, text))


def test_an_early_smolvlm_file_with_swapped_matrices_and_no_tile_size(tmp_path: Path) -> None:
    (metadata, tensors), model, rng = read_gguf(MMPROJ), Checkpoint.open(SMOLVLM), np.random.default_rng(0)
    for layer in range(metadata["clip.vision.block_count"]):
        for name, shape in (("up.weight", (128, 32)), ("up.bias", (128,)), ("down.weight", (32, 128))):
            tensors[f"v.blk.{layer}.ffn_{name}"] = rng.standard_normal(shape, np.float32)
    current = rewrite_gguf(tmp_path / "current", metadata, tensors)
    del metadata["clip.vision.preproc_image_size"]
    swap = {"ffn_up": "ffn_down", "ffn_down": "ffn_up"}
    swapped = {re.sub("ffn_up|ffn_down", lambda part: swap[part[0]], name): one for name, one in tensors.items()}
    early = rewrite_gguf(tmp_path / "early", metadata, swapped)
    assert_same(converted(early, model), converted(current, model))
    directory, image = encoder_directory(Mmproj(early), model), io.BytesIO()
    noise(1).save(image, "PNG")
    encoder = VisionEncoder(directory, TensorFiles(directory), "cpu")
    look = encoder.look(image.getvalue())
    assert "<row_" not in look.text, "one tile"
    assert len(encoder.read(look)) == look.row_count


def test_a_quantized_encoder_is_dequantized(tmp_path: Path) -> None:
    (metadata, tensors), kind = read_gguf(MMPROJ), gguf.GGMLQuantizationType.Q8_0
    blocks = gguf.quantize(tensors["v.blk.0.attn_q.weight"].astype(np.float32), kind)
    file = rewrite_gguf(tmp_path / "a", metadata, tensors | {"v.blk.0.attn_q.weight": (blocks, kind)})
    found = converted(file, Checkpoint.open(SMOLVLM))["model.vision_model.encoder.layers.0.self_attn.q_proj.weight"]
    assert np.array_equal(found.numpy(), gguf.dequantize(blocks, kind))
