"""GGUF files as people have them: by other names, with other files beside them, and with metadata that some lack."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import choose_gguf
from meshmoe.model.gguf.files import find_gguf, gguf_name
from meshmoe.model.tokenizer import load_tokenizer
from tests.model.gguf.gguf_variants import FIXTURES, changed

QWEN = FIXTURES / "qwen3moe-Q4_K_M.gguf"


@pytest.mark.parametrize("name", ["sha256-0a1b2c3d", "TINY.GGUF", "tiny.gguf.bin", "tiny"])
def test_a_file_is_known_by_its_first_bytes(tmp_path: Path, name: str) -> None:
    shutil.copy(QWEN, tmp_path / name)
    assert find_gguf(tmp_path / name) == find_gguf(tmp_path) == (tmp_path / name,)
    assert gguf_name(tmp_path / "TINY.GGUF") == "TINY"


def test_a_blob_is_called_as_the_file_calls_itself(tmp_path: Path) -> None:
    assert gguf_name(changed(QWEN, tmp_path / "sha256-0a1b", general__name="Tiny Model 2B")) == "Tiny-Model-2B"


def test_what_lies_beside_a_model_is_not_taken_for_it(tmp_path: Path) -> None:
    shutil.copy(QWEN, tmp_path / "m-Q4_K_M.gguf")
    for name in ("imatrix.gguf", "mtp-m-Q4_0.gguf", "m.mmproj-f16.gguf", "m-draft-Q8_0.gguf", "._m-Q4_K_M.gguf"):
        shutil.copy(QWEN, tmp_path / name)
    changed(QWEN, tmp_path / "style.gguf", general__type="adapter")
    (tmp_path / "config.json").write_text("{}")
    assert find_gguf(tmp_path) == (tmp_path / "m-Q4_K_M.gguf",)
    shutil.copy(QWEN, tmp_path / "other.gguf")
    with pytest.raises(CheckpointError, match="has 2 GGUF models"):
        find_gguf(tmp_path)


def test_a_draft_of_the_hub_is_not_taken_for_the_model() -> None:
    files = ["m-UD-Q4_K_XL.gguf", "mtp-m-Q4_0.gguf", "MTP/mtp-m-Q8_0.gguf"]
    assert choose_gguf("a/b", files, "") == ["m-UD-Q4_K_XL.gguf"]


def test_layers_that_are_said_to_predict_ahead_and_do_not(tmp_path: Path) -> None:
    file = FIXTURES / "deepseek4-Q8_0.gguf"
    layers = Checkpoint.open(file).config.num_hidden_layers
    said = changed(file, tmp_path / "a.gguf", deepseek4__nextn_predict_layers=1)
    assert Checkpoint.open(said).config.num_hidden_layers == layers


def test_what_the_authors_recommend(tmp_path: Path) -> None:
    entries = {"general.sampling.temp": 0.7, "general.sampling.penalty_repeat": 1.05}
    entries["tokenizer.ggml.suppress_tokens"] = [5, 7]
    file = changed(QWEN, tmp_path / "a.gguf", **entries)
    found = json.loads(
        (Checkpoint.open(file, cache_dir=tmp_path / "cache").directory / "generation_config.json").read_text()
    )
    assert (found["temperature"], found["repetition_penalty"], found["suppress_tokens"]) == (0.7, 1.05, [5, 7])


SPACE = "\u2581"
BYTES = [f"<0x{byte:02X}>" for byte in range(256)]
PIECES = ["<unk>", "<s>", "</s>", *BYTES, SPACE, "h", "i", f"{SPACE}h", f"{SPACE}hi"]


@pytest.mark.parametrize(
    ("first", "pieces"),
    [(True, [f"{SPACE}hi", "</s>", f"{SPACE}hi", "</s>", SPACE, f"{SPACE}hi"]), (False, ["h", "i", "</s>", "h", "i"])],
)
def test_spaces_behind_special_tokens(tmp_path: Path, first: bool, pieces: list[str]) -> None:
    """As llama.cpp and the published tokenizer.json of Mixtral have them."""
    entries: dict[str, Any] = {
        "tokenizer.ggml.model": "llama",
        "tokenizer.ggml.tokens": PIECES,
        "tokenizer.ggml.scores": [0.0] * 259 + [-3.0, -4.0, -5.0, -1.0, -2.0],
        "tokenizer.ggml.token_type": [2, 3, 3, *[6] * 256, *[1] * 5],
        "tokenizer.ggml.merges": None,
        "tokenizer.ggml.pre": None,
        "tokenizer.ggml.bos_token_id": 1,
        "tokenizer.ggml.eos_token_id": 2,
        "tokenizer.ggml.padding_token_id": None,
        "tokenizer.ggml.add_space_prefix": first,
        "tokenizer.chat_template": "{{ messages[0].content }}",
    }
    file = changed(FIXTURES / "mixtral-Q4_0.gguf", tmp_path / "a.gguf", **entries)
    tokenizer = load_tokenizer(Checkpoint.open(file, cache_dir=tmp_path / "cache").directory)
    assert tokenizer.tokenize("hi</s>hi</s> hi")[: len(pieces)] == pieces
    text = tokenizer.apply_chat_template([{"role": "user", "content": "hi"}], tokenize=False)
    assert text == "<s>hi", "the file wants a begin token, which its template leaves to the program"
