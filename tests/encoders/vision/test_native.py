"""The vision encoders that the C library computes agree with transformers' in float32."""

import io

import pytest
import torch
from safetensors.torch import load_file, save_file

from meshmoe.core.errors import CheckpointError
from meshmoe.encoders.vision.encoder import VisionEncoder
from meshmoe.model.formats.tensors import TensorFiles
from tests import vision_models
from tests.vision_models import noise, seeing

QWEN_WIDTHS = {"hidden_size": 1152, "num_heads": 16, "intermediate_size": 4304, "depth": 2}
GEMMA_WIDTHS = {"hidden_size": 1152, "num_attention_heads": 16, "num_key_value_heads": 16, "head_dim": 72}
GEMMA_WIDTHS |= {"intermediate_size": 4304, "num_hidden_layers": 1, "position_embedding_size": 256}
GEMMA_OPTIONS = {"use_clipped_linears": True, "standardize": True, "num_key_value_heads": 1}


def _save(directory, family, settings, dtype, monkeypatch):
    """Save a model whose encoder has these settings and this dtype. Returns the same in float32."""
    config, processor = vision_models.FAMILIES[family]()
    config.vision_config.update(settings)
    monkeypatch.setitem(vision_models.FAMILIES, family, lambda: (config, processor))
    model, _ = seeing(directory, family)
    generator = torch.Generator().manual_seed(0)
    for name, buffer in model.named_buffers():
        if name.endswith(("_min", "_max")):
            buffer.copy_((0.5 + torch.rand((), generator=generator)) * (-1 if name.endswith("_min") else 1))
        elif ".std_" in name:
            buffer.copy_(torch.randn(buffer.shape, generator=generator))
    for tensor in model.state_dict().values():
        tensor.copy_(tensor.to(dtype))
    model.save_pretrained(directory)
    file = directory / "model.safetensors"
    save_file({key: tensor.to(dtype, copy=True) for key, tensor in load_file(file).items()}, file, {"format": "pt"})
    return model


def _look(encoder, width, height):
    file = io.BytesIO()
    noise(width, width, height).save(file, "PNG")
    return encoder.look(file.getvalue())


@pytest.mark.parametrize(
    ("family", "settings", "dtype"),
    [
        ("qwen3_vl", {}, torch.float32),
        pytest.param("gemma4", GEMMA_OPTIONS, torch.float32, marks=pytest.mark.slow),
        pytest.param("qwen3_5_moe", QWEN_WIDTHS, torch.bfloat16, marks=pytest.mark.slow),
        pytest.param("gemma4", GEMMA_WIDTHS, torch.bfloat16, marks=pytest.mark.soak),
    ],
)
def test_features_equal_those_of_transformers(family, settings, dtype, tmp_path, monkeypatch):
    model = _save(tmp_path, family, settings, dtype, monkeypatch)
    encoder = VisionEncoder(tmp_path, TensorFiles(tmp_path), "cpu", threads=2)
    for size in ((131, 77), (9, 200), (1, 1)):
        look = _look(encoder, *size)
        with torch.no_grad():
            found = model.get_image_features(**look.inputs, return_dict=True)
        parts = [found.pooler_output, *(getattr(found, "deepstack_features", None) or ())]
        wanted = torch.cat([torch.cat(list(part)) for part in parts], 1)
        error = (encoder.read(look) - wanted).norm(dim=1) / wanted.norm(dim=1)
        assert error.max() < (2e-5 if dtype == torch.float32 else 1e-2)
    assert encoder.backend == "native on the CPU"


def test_a_missing_tensor_is_named(tmp_path):
    seeing(tmp_path, "qwen3_vl")
    tensors = load_file(tmp_path / "model.safetensors")
    kept = {key: tensor.clone() for key, tensor in tensors.items() if not key.endswith("blocks.1.attn.proj.bias")}
    save_file(kept, tmp_path / "model.safetensors")
    with pytest.raises(CheckpointError, match=r"blocks\.1\.attn\.proj\.bias are missing"):
        VisionEncoder(tmp_path, TensorFiles(tmp_path), "cpu")
