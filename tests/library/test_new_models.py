"""A popular new model is either downloaded, or refused in one line before its weights are."""

import json
import shutil
from pathlib import Path

import pytest

from meshmoe.lab.models.random_gguf import RandomTensor, byte_vocabulary, write_random_gguf
from tests.library.hub.hub_support import fetch, open_hub
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf

pytestmark = pytest.mark.slow

MODELS = Path(__file__).parents[1] / "model"
WEIGHTS_BYTES = 128 << 20


def write_hole(path):
    with path.open("wb") as file:
        file.truncate(WEIGHTS_BYTES)


def refusal(repository, target):
    """Try to download a repository's model, and return the error."""
    with open_hub(repository) as hub:
        done = fetch(hub, target)
        assert hub.sent_bytes < WEIGHTS_BYTES // 2
    assert done.returncode == 3, done.stderr
    *progress, error = done.stderr.splitlines()
    assert len(progress) <= 1
    return error


@pytest.fixture
def repository(tmp_path):
    (tmp_path / "repository").mkdir()
    return tmp_path / "repository"


@pytest.mark.parametrize("model_type", ["deepseek_v41", "glm_loop"])
def test_an_unknown_model_type(model_type, repository, tmp_path):
    (repository / "config.json").write_text(json.dumps({"model_type": model_type}))
    write_hole(repository / "model.safetensors")
    assert f"does not know the architecture {model_type!r}" in refusal(repository, tmp_path / "model")


def test_mistrals_own_layout(repository, tmp_path):
    """NemoChonk is published in this form."""
    for name in ("params.json", "tekken.json"):
        (repository / name).write_text("{}")
    write_hole(repository / "consolidated-00001-of-00001.safetensors")
    assert "other formats are not supported" in refusal(repository, tmp_path / "model")


@pytest.mark.parametrize("architecture", ["deepseek41", "nemochonk"])
def test_an_unknown_gguf_architecture(architecture, repository, tmp_path):
    metadata = {"general.architecture": architecture, f"{architecture}.expert_count": 256, **byte_vocabulary(300)}
    tensors = {"token_embd.weight": RandomTensor("F32", (WEIGHTS_BYTES // 4096, 1024), 1.0)}
    write_random_gguf(repository / "model-Q4_K_M.gguf", metadata, tensors, sparse=True)
    assert f"architecture {architecture!r} are not supported" in refusal(repository, tmp_path / "model")


def test_muse_glimmer_is_downloaded_despite_its_new_vision_encoder(repository, tmp_path):
    """Version 1.5 has the text architecture of version 1."""
    shutil.copy(MODELS / "gguf_fixtures" / "muse-glimmer-Q8_0.gguf", repository)
    metadata, tensors = read_gguf(MODELS / "tower_fixtures" / "mmproj-qwen3_5_moe-F16.gguf")
    width = read_gguf(repository / "muse-glimmer-Q8_0.gguf")[0]["muse-glimmer.embedding_length"]
    metadata |= {"clip.projector_type": "muse-glimmer-1.5", "clip.vision.projection_dim": width}
    rewrite_gguf(repository / "mmproj-F16.gguf", metadata, tensors)
    with open_hub(repository) as hub:
        done = fetch(hub, tmp_path / "model")
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "model" / "muse-glimmer-Q8_0.gguf").is_file()
