"""``meshmoe pull`` of GGUF models, of which a repository has many."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import choose_gguf
from meshmoe.model.mtp_files import find_mtp, open_mtp_files
from tests.library.hub.hub_support import REPO, fetch, open_hub
from tests.model.gguf.gguf_support import plain_tensors, write_gguf
from tests.model.mtp_layers import make_assistant, split_off_mtp

FILES = [
    "README.md",
    "Q8_0/Qwen3-30B-A3B-Q8_0-00001-of-00002.gguf",
    "Q8_0/Qwen3-30B-A3B-Q8_0-00002-of-00002.gguf",
    "Qwen3-30B-A3B-UD-Q4_K_XL.gguf",
    "Qwen3-30B-A3B-Q4_K_M.gguf",
    "mmproj-F16.gguf",
]


def test_which_of_several() -> None:
    assert choose_gguf("a/b", FILES, "") == ["Qwen3-30B-A3B-Q4_K_M.gguf"]
    assert choose_gguf("a/b", FILES, "q8_0") == FILES[1:3]
    assert choose_gguf("a/b", FILES, "UD-Q4_K_XL") == choose_gguf("a/b", FILES, "Q4_K_XL") == [FILES[3]]
    assert choose_gguf("a/b", ["only-IQ4_XS.gguf"], "") == ["only-IQ4_XS.gguf"]
    with pytest.raises(
        CheckpointError, match="no GGUF model Q2_K: write a/b:TAG with a TAG of Q4_K_M, Q8_0, UD-Q4_K_XL"
    ):
        choose_gguf("a/b", FILES, "Q2_K")
    with pytest.raises(CheckpointError, match="has no weights in safetensors or GGUF"):
        choose_gguf("a/b", ["pytorch_model.bin", "mmproj-F16.gguf"], "")


@pytest.mark.parametrize("model", ["Tiny-Q4_0.gguf", "Tiny-imatrix-Q4_0.gguf", "Tiny-DSpark-Q4_0.gguf"])
def test_drafters_are_no_models(model: str) -> None:
    drafters = [f"{prefix}Tiny-Q8_0.gguf" for prefix in ("mtp-", "dflash-", "eagle3-", "DSpark/", "Q8_0/dspark-")]
    assert choose_gguf("a/b", [model, *drafters], "") == [model]
    with pytest.raises(CheckpointError, match="no GGUF model Q8_0"):
        choose_gguf("a/b", [model, *drafters], "Q8_0")


@pytest.mark.slow
def test_one_of_several_is_fetched_and_opened(tiny, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    repository.mkdir()
    tensors = plain_tensors(tiny())
    write_gguf(repository / "Tiny-Q8_0.gguf", tensors, split_max_tensors=20)
    write_gguf(repository / "Tiny-Q4_0.gguf", tensors, "Q4_0")
    with open_hub(repository) as hub:
        done = fetch(hub, tmp_path / "model", f"{REPO}:Q8_0")
        assert done.returncode == 0, done.stderr
        assert sorted(path.name for path in (tmp_path / "model").glob("[!.]*")) == sorted(
            path.name for path in repository.glob("Tiny-Q8_0*")
        )
        assert len(list(Checkpoint.open(tmp_path / "model").experts())) == 24
        assert (tmp_path / "data/meshmoe/models" / f"{REPO}:Q8_0").resolve() == tmp_path / "model"


@pytest.mark.slow
def test_the_mtp_file_comes_with_a_model_that_needs_it(tmp_path: Path) -> None:
    whole = Path(__file__).parents[2] / "model" / "gguf_fixtures" / "qwen35moe-Q4_0.gguf"
    model, layer = split_off_mtp(whole, tmp_path / "repository", Checkpoint.open(whole).config.num_hidden_layers)
    with open_hub(model.parent) as hub:
        hub.spoiled = (layer.name, 100)
        done = fetch(hub, tmp_path / "model", REPO)
        assert (done.returncode, f"{layer.name} is left out" in done.stderr) == (0, True), done.stderr
        hub.spoiled = ("", -1)
        assert fetch(hub, tmp_path / "model", REPO).returncode == 0
        assert find_mtp(Checkpoint.open(tmp_path / "model")).origin == str(tmp_path / "model" / layer.name)

        shutil.copyfile(whole, model)
        hub.asked.clear()
        assert fetch(hub, tmp_path / "other", REPO).returncode == 0
        assert not hub.gets(layer.name)


@pytest.mark.slow
def test_an_assistant_is_fetched_but_not_served(tmp_path: Path) -> None:
    gemma = Checkpoint.open(make_tiny_checkpoint("gemma4_text", tmp_path / "gemma"))
    make_assistant(gemma.config, tmp_path / "repository")
    with open_hub(tmp_path / "repository") as hub:
        done = fetch(hub, tmp_path / "model", REPO)
    assert done.returncode == 0, done.stderr
    assert open_mtp_files(tmp_path / "model", gemma).sliding == [True, True, False]
    with pytest.raises(CheckpointError, match="name it with --draft-model"):
        Checkpoint.open(tmp_path / "model")


def test_a_model_that_cannot_be_served_is_refused_by_its_head(
    tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = tmp_path / "repository"
    repository.mkdir()
    file = repository / "Tiny-Q8_1.gguf"
    write_gguf(file, {**plain_tensors(tiny()), "blk.0.attn_q.weight": np.zeros((64, 80), np.uint8)}, "Q8_1")
    with file.open("ab") as end:
        end.truncate(end.tell() + (40 << 20))
    with open_hub(repository) as hub:
        done = fetch(hub, tmp_path / "model")
        assert done.returncode == 3
        assert "Tiny-Q8_1.gguf: tensor blk.0.attn_q.weight is stored as Q8_1, which cannot be computed" in done.stderr
        assert hub.sent_bytes < 33 << 20


def test_a_model_without_its_experts_is_refused_by_its_head(tiny, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    repository.mkdir()
    dense = {name: values for name, values in plain_tensors(tiny()).items() if "_exps" not in name}
    write_gguf(repository / "Tiny-Q8_0.gguf", dense)
    with open_hub(repository) as hub:
        done = fetch(hub, tmp_path / "model")
    assert (done.returncode, done.stderr.count("\n")) == (3, 2)
    assert "Tiny-Q8_0.gguf has no weights for model.layers.0.mlp.experts, though" in done.stderr
