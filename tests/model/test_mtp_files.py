"""Finding an MTP layer in a file of its own, and in what a peer has sent."""

from __future__ import annotations

import shutil
from pathlib import Path

import gguf
import pytest
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.draft_loading import with_draft_model
from meshmoe.engine.loaded_model import load_model, load_mtp
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import choose_mtp
from meshmoe.model.mtp_files import find_mtp, open_mtp_files
from meshmoe.model.store.unit_names import MTP_NAME
from tests.model.mtp_layers import assistant_as_gguf, make_assistant, make_with_mtp, split_off_mtp, write_tensors
from tests.model.mtp_support import as_received, drafted

FIXTURES = Path(__file__).parent / "gguf_fixtures"
WHOLE = FIXTURES / "qwen35moe-Q4_0.gguf"


def test_the_layer_is_the_same_in_the_model_beside_it_and_from_a_peer(tmp_path):
    whole = Checkpoint.open(WHOLE)
    model = load_model(whole, mtp=True)
    wanted = drafted(model.mtp)
    path, sidecar = split_off_mtp(WHOLE, tmp_path / "split", whole.config.num_hidden_layers)
    checkpoint = Checkpoint.open(path.parent)
    assert drafted(load_model(checkpoint, mtp=True).mtp) == wanted

    store = as_received(find_mtp(checkpoint), checkpoint, tmp_path / "store")
    assert drafted(load_mtp(checkpoint, find_mtp(store), model.native, None)) == wanted
    assert find_mtp(store).unit().digest == find_mtp(whole).unit().digest, "so a store can pass it on"

    elsewhere = shutil.move(sidecar, tmp_path / "head.gguf")
    sidecar.write_bytes(elsewhere.read_bytes()[:-1000])  # a download that broke off only costs speed
    alone = load_model(Checkpoint.open(path), mtp=True)
    assert (alone.mtp, "is truncated" in alone.draft_warning) == (None, True)
    replaced = with_draft_model(alone, elsewhere)
    assert (drafted(replaced.mtp), replaced.draft_warning) == (wanted, "")
    with pytest.raises(CheckpointError, match="is an MTP layer for a GGUF model"):
        open_mtp_files(elsewhere, Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path / "qwen")))
    assert open_mtp_files(WHOLE, checkpoint) is None, "a whole model drafts as one"


def test_the_layer_is_found_wherever_a_repository_keeps_it(tmp_path):
    files = split_off_mtp(WHOLE, tmp_path / "split", Checkpoint.open(WHOLE).config.num_hidden_layers)
    for root, folders, is_found in (
        ("below", (".", "MTP"), True),
        ("above", ("Q4_0", "."), True),
        ("apart", ("tiny-Q4_0", "mtp"), True),
        ("models--org--tiny/snapshots/abc", ("small", "."), True),
        ("unrelated", ("mine", "."), False),
    ):
        model, layer = (tmp_path / root / folder / file.name for folder, file in zip(folders, files, strict=True))
        for file, copy in zip(files, (model, layer), strict=True):
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)
        found = find_mtp(Checkpoint.open(model))
        assert (found and found.origin) == (str(layer) if is_found else None)


def test_an_unsupported_drafter_is_passed_over_with_a_reason(tmp_path):
    model, layer = split_off_mtp(WHOLE, tmp_path, Checkpoint.open(WHOLE).config.num_hidden_layers)
    layer.unlink()
    for name in ("dflash-tiny-Q8_0.gguf", "renamed.gguf"):
        tensors = {"blk.0.attn_norm.weight": (torch.ones(4).numpy(), None)}
        write_tensors(gguf.GGUFWriter(tmp_path / name, "dflash"), tensors)
    checkpoint = Checkpoint.open(tmp_path)
    assert checkpoint.origin == str(model)
    with pytest.raises(CheckpointError, match=r"dflash-tiny-Q8_0\.gguf: DFlash, DSpark and EAGLE-3 drafters are not"):
        find_mtp(checkpoint)


@pytest.mark.parametrize("family", ["step3p5", pytest.param("glm5_next_text", marks=pytest.mark.slow)])
def test_a_layer_that_cannot_be_built_or_cannot_compute_is_off(family, tmp_path):
    model = load_model(Checkpoint.open(make_with_mtp(family, tmp_path)), mtp=True)
    assert model.mtp is None
    assert f"cannot run the MTP layer of this {family} model" in model.draft_warning


def test_an_assistant_travels_with_its_layer_types_and_a_damaged_copy_is_deleted(tmp_path):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("gemma4_text", tmp_path / "gemma"))
    path = assistant_as_gguf(make_assistant(checkpoint.config, tmp_path / "assistant"), tmp_path / "mtp-gemma.gguf")
    found = open_mtp_files(path, checkpoint)
    store = as_received(found, checkpoint, tmp_path / "store")
    assert (find_mtp(store).sliding, find_mtp(store).files.tensors) == ([True, True, False], found.files.tensors)
    file = store.directory / MTP_NAME
    file.write_bytes(file.read_bytes()[:-100] + bytes(100))
    with pytest.raises(CheckpointError, match="is damaged, and was deleted"):
        find_mtp(store)
    assert find_mtp(store) is None


@pytest.mark.parametrize(
    ("files", "chosen"),
    [
        (
            ["mtp-Qwen3.6-27B-Q8_0.gguf", "mtp-Qwen3.6-27B-BF16.gguf", "mtp-gemma-4-31B-it.gguf"],
            "mtp-Qwen3.6-27B-Q8_0.gguf",
        ),
        (["MTP/mtp-qwen3.6-27b-BF16.gguf"], "MTP/mtp-qwen3.6-27b-BF16.gguf"),
        (["mtp-gemma-4-31B-it.gguf", "mmproj-F16.gguf"], None),
        ([], None),
    ],
)
def test_the_file_is_chosen_by_its_name(files, chosen):
    assert choose_mtp("Qwen3.6-27B-Q4_K_M.gguf", ["gemma-4-31B-it-Q4_0.gguf"], files) == chosen
