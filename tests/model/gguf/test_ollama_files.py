"""GGUF files from Ollama's converter give the same model as llama.cpp's."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.model.checkpoint import Checkpoint
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf

FIXTURES = Path(__file__).parents[1] / "gguf_fixtures"
BUNDLED = {
    name: np.zeros((32, 32), np.float16)
    for name in ("v.blk.0.attn_q.weight", "mm.mm_input_projection.weight", "a.conv.weight", "mtp.fc.weight")
}


@pytest.mark.parametrize("fixture", ["qwen35moe-*", "gemma3-*", "qwen3next-*"])
def test_the_text_model_has_the_same_digest(tmp_path: Path, fixture: str) -> None:
    file = min(FIXTURES.glob(f"{fixture}.gguf"))
    metadata, tensors = read_gguf(file)
    metadata |= {key: value[:3] for key, value in metadata.items() if key.endswith("dimension_sections")}
    renamed = {name.replace("ssm_dt.bias", "ssm_dt"): tensor for name, tensor in tensors.items()}
    blob = rewrite_gguf(tmp_path / "sha256-0a", metadata, BUNDLED | renamed)
    assert Checkpoint.open(blob).manifest() == Checkpoint.open(file).manifest()


def test_gemma_3_gets_the_rope_settings_that_ollama_spells_differently_or_omits(tmp_path: Path) -> None:
    metadata, tensors = read_gguf(FIXTURES / "gemma3-Q8_0.gguf")
    metadata = {key: value for key, value in metadata.items() if ".rope." not in key}
    metadata |= {"gemma3.context_length": 131072, "gemma3.rope.global.freq_base": 5e5}
    config = Checkpoint.open(rewrite_gguf(tmp_path / "sha256-0a", metadata, tensors | BUNDLED)).config
    assert config.rope_parameters["full_attention"] == {"rope_type": "linear", "factor": 8.0, "rope_theta": 5e5}


def test_value_heads_in_another_order_are_refused(tmp_path: Path) -> None:
    metadata, tensors = read_gguf(FIXTURES / "qwen35moe-Q4_0.gguf")
    blob = rewrite_gguf(tmp_path / "sha256-0a", metadata | {"qwen35moe.ssm.v_head_reordered": False}, tensors | BUNDLED)
    with pytest.raises(CheckpointError, match="value heads are not in llama"):
        Checkpoint.open(blob)
