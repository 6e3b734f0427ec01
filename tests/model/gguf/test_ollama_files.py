"""GGUF files from Ollama's converter give the same model as llama.cpp's."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.replacements import replacement_of
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.model.tokenizer import load_tokenizer
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.variants import slow_except

FIXTURES = Path(__file__).parents[1] / "gguf_fixtures"
BUNDLED = {
    name: np.zeros((32, 32), np.float16)
    for name in ("v.blk.0.attn_q.weight", "mm.mm_input_projection.weight", "a.conv.weight", "mtp.fc.weight")
}


SPELLINGS = {
    "qwen35moe-Q4_0": ("qwen35moe", {}, {"ssm_dt.bias": "ssm_dt"}),
    "qwen3next-Q4_0": ("qwen3next", {}, {"ssm_dt.bias": "ssm_dt"}),
    "gemma3-Q8_0": ("gemma3", {}, {}),
    "gemma4-26b-Q8_0": ("gemma4", {}, {"ffn_down_exps.scale": "ffn_gate_inp.per_expert_scale"}),
    "gpt-oss-MXFP4": (
        "gptoss",
        {},
        {"attn_output": "attn_out", "attn_sinks.weight": "attn_sinks", "post_attention_norm": "ffn_norm"},
    ),
    "laguna-Q8_0": (
        "laguna",
        {"rope.dimension_count_swa": "rope.swa.dimension_count", "rope.freq_base_swa": "rope.swa.freq_base"},
        {"attn_gate": "attn_g"},
    ),
    "lfm2-Q8_0": ("lfm2", {}, {"token_embd_norm": "output_norm"}),
    "llama4-scout-Q8_0": ("llama4", {}, {}),
    "nemotron-3-super-Q8_0": (
        "nemotron_h_omni",
        {"moe_latent_size": "unknown"},
        {"ffn_latent_down": "ffn_latent_in", "ffn_latent_up": "ffn_latent_out"},
    ),
    "olmo3-Q8_0": ("olmo3", {}, {}),
    "qwen2-Q8_0": ("qwen25vl", {}, {}),
    "qwen3-vl-moe-Q8_0": ("qwen3vlmoe", {"rope.dimension_sections": "unknown"}, {}),
}
"""By fixture: Ollama's name for the architecture, and its spellings of keys and of tensors."""


def respelled(entries: dict[str, Any], spellings: dict[str, str]) -> dict[str, Any]:
    for usual, ollamas in spellings.items():
        assert any(usual in name for name in entries)
        entries = {name.replace(usual, ollamas): value for name, value in entries.items()}
    return entries


def as_ollamas(fixture: str) -> tuple[dict[str, Any], dict[str, Any]]:
    architecture, keys, names = SPELLINGS[fixture]
    metadata, tensors = read_gguf(FIXTURES / f"{fixture}.gguf")
    metadata |= {key: value[:3] for key, value in metadata.items() if key.endswith("dimension_sections")}
    metadata = respelled(metadata, {f"{metadata['general.architecture']}.": f"{architecture}.", **keys})
    return metadata | {"general.architecture": architecture}, BUNDLED | respelled(tensors, names)


@pytest.mark.parametrize("fixture", slow_except(list(SPELLINGS), "qwen35moe-Q4_0", "lfm2-Q8_0"))
def test_the_text_model_has_the_same_weights_and_configuration(tmp_path: Path, fixture: str) -> None:
    ollamas = Checkpoint.open(rewrite_gguf(tmp_path / "sha256-0a", *as_ollamas(fixture)))
    usual = Checkpoint.open(FIXTURES / f"{fixture}.gguf")
    assert (ollamas.directory / "config.json").read_text() == (usual.directory / "config.json").read_text()
    assert ollamas.files.tensors == usual.files.tensors
    assert all(ollamas.files.read(name).equal(usual.files.read(name)) for name in usual.files.tensors)


def test_gemma_3_has_no_token_without_an_embedding(tmp_path: Path) -> None:
    metadata, tensors = as_ollamas("gemma3-Q8_0")
    for key, value in (("tokens", "<image_soft_token>"), ("token_type", 3), ("scores", 0.0)):
        metadata.get(f"tokenizer.ggml.{key}", []).append(value)
    source = Checkpoint.open(rewrite_gguf(tmp_path / "sha256-0a", metadata, tensors))
    assert max(load_tokenizer(source.directory).encode("<image_soft_token>")) < source.config.vocab_size


def test_gemma_4_is_recognized_by_the_label_of_its_vocabulary(tmp_path: Path) -> None:
    metadata, tensors = read_gguf(FIXTURES / "gemma4-26b-Q8_0.gguf")
    files = GgufFiles((rewrite_gguf(tmp_path / "a.gguf", metadata | {"tokenizer.ggml.model": "llama"}, tensors),))
    assert files.metadata["tokenizer.ggml.model"] == "gemma4"


@pytest.mark.parametrize(
    ("name", "repository"),
    [
        ("gpt-oss:latest", "ggml-org/gpt-oss-20b-GGUF"),
        ("gpt-oss:120b", "ggml-org/gpt-oss-120b-GGUF"),
        ("gpt-oss-120b", "ggml-org/gpt-oss-120b-GGUF"),
        ("glm-4.7-flash:q8_0", "unsloth/GLM-4.7-Flash-GGUF"),
        ("qwen3.5:35b-a3b-q4_K_M", "unsloth/Qwen3.5-35B-A3B-GGUF"),
        ("gemma4:e2b-it-q8_0", "unsloth/gemma-4-E2B-it-GGUF"),
        ("gpt-oss-safeguard:20b", ""),
        ("qwen3.5:397b", ""),
        ("ann/gpt-oss:20b", ""),
    ],
)
def test_a_replacement_is_the_same_model_in_the_same_size(name: str, repository: str) -> None:
    assert replacement_of(name) == repository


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


@pytest.mark.parametrize(("architecture", "other"), [("gemma3n", "gemma4:e4b"), ("glmocr", "qwen3.5:4b")])
def test_a_family_that_no_file_can_serve_names_another_model(tmp_path: Path, architecture: str, other: str) -> None:
    metadata, tensors = read_gguf(FIXTURES / "gemma3-Q8_0.gguf")
    metadata = respelled(metadata, {"gemma3.": f"{architecture}."}) | {"general.architecture": architecture}
    with pytest.raises(CheckpointError, match=f"in any file format; .* `meshmoe pull {other}`"):
        Checkpoint.open(rewrite_gguf(tmp_path / "sha256-0a", metadata, tensors | BUNDLED))
