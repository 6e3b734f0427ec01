"""Tokenizers from every kind of file that checkpoints have, with the ids that the file's own library gives."""

from __future__ import annotations

import base64
import io
import json
import logging
from pathlib import Path

import pytest
import sentencepiece
import tiktoken

from meshmoe.core.errors import CheckpointError
from meshmoe.model.tokenizer import load_tokenizer

TEXT = "Two don't: 12345 mesh\n\n  MESHes über 中文abc中文 日本語"


@pytest.fixture
def bare(copied) -> Path:
    """A checkpoint without its tokenizer."""
    directory = copied()
    for name in ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json"):
        (directory / name).unlink(missing_ok=True)
    return directory


def write_tiktoken(path: Path, *merged: str) -> dict[bytes, int]:
    ranks = {bytes([value]): value for value in range(256)}
    for word in merged:
        ranks[word.encode()] = len(ranks)
    path.write_text("".join(f"{base64.b64encode(token).decode()} {rank}\n" for token, rank in ranks.items()))
    return ranks


def test_sentencepiece(bare: Path) -> None:
    made = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(["the mesh has two boxes", "two boxes make a mesh", "a box, a mesh"] * 20),
        model_writer=made,
        vocab_size=300,
        model_type="bpe",
        byte_fallback=True,
        hard_vocab_limit=False,
        minloglevel=2,
    )
    (bare / "tokenizer.model").write_bytes(made.getvalue())
    (bare / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "LlamaTokenizer", "eos_token": "</s>"}))
    expected = sentencepiece.SentencePieceProcessor(model_proto=made.getvalue())
    tokenizer = load_tokenizer(bare)
    for text in ("the mesh has two boxes", "a box ü"):
        assert tokenizer(text, add_special_tokens=False).input_ids == expected.encode(text)
    assert tokenizer.decode(expected.encode("two boxes")) == "two boxes"


def test_tiktoken_of_a_class_that_is_known(bare: Path) -> None:
    ranks = write_tiktoken(bare / "tiktoken.model", "me", "mes", "mesh", "中", "文", "中文", "文a", "es", "'t", "n't")
    own = {"auto_map": {"AutoTokenizer": ["tokenization_kimi.TikTokenTokenizer", None]}}
    (bare / "tokenization_kimi.py").write_text("raise SystemExit('ran code of the model')")
    (bare / "tokenizer_config.json").write_text(json.dumps({**own, "tokenizer_class": "TikTokenTokenizer"}))
    pieces = ["Two", " don't", ":", " ", "123", "45", " mesh", "\n\n", " ", " ", "MESHes", " über", " ", "中文", "abc"]
    pieces += ["中文", " ", "日本語"]
    assert "".join(pieces) == TEXT
    within = tiktoken.Encoding("within", pat_str=r"(?s).+", mergeable_ranks=ranks, special_tokens={})
    expected = [token for piece in pieces for token in within.encode(piece)]
    tokenizer = load_tokenizer(bare)
    assert tokenizer(TEXT, add_special_tokens=False).input_ids == expected
    assert tokenizer.decode(expected) == TEXT
    # What was read once is not taken for what is there now.
    write_tiktoken(bare / "tiktoken.model")
    assert load_tokenizer(bare)("mesh", add_special_tokens=False).input_ids == list(b"mesh")


def test_a_tokenizer_that_only_its_author_has(bare: Path) -> None:
    write_tiktoken(bare / "tiktoken.model")
    own = {"auto_map": {"AutoTokenizer": ["tokenization_x.XTokenizer", None]}, "tokenizer_class": "XTokenizer"}
    (bare / "tokenizer_config.json").write_text(json.dumps(own))
    with pytest.raises(CheckpointError, match=r"the tokenizer \(XTokenizer\) needs remote code, which is never run"):
        load_tokenizer(bare)


def test_no_tokenizer(bare: Path) -> None:
    with pytest.raises(CheckpointError, match=r"has no tokenizer: put the model's tokenizer\.json"):
        load_tokenizer(bare)


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("tokenizer.json", b'{"version": "1.0",', r"tokenizer\.json is not valid JSON \([^\n]+\); download it again$"),
        ("tokenizer.json", b'{"version": "1.0"}', r"the tokenizer cannot be loaded: [^\n]+$"),
        (
            "tokenizer_config.json",
            b"```\n{}",
            r"tokenizer_config\.json is not valid JSON \([^\n]+\); download it again$",
        ),
        (
            "chat_template.jinja",
            b"\nK\xfcche",
            r"chat_template\.jinja cannot be read: line 2 is not UTF-8 text: save [^\n]+$",
        ),
        ("generation_config.json", b"\xff\xfe\0", r"generation_config\.json cannot be read: line 1 is not UTF-16 text"),
    ],
)
def test_a_damaged_one_is_one_line(copied, name: str, content: bytes, said: str) -> None:
    directory = copied()
    (directory / name).write_bytes(content)
    with pytest.raises(CheckpointError, match=said):
        load_tokenizer(directory)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_that_an_editor_has_saved(copied, caplog: pytest.LogCaptureFixture, encoding: str) -> None:
    directory = copied()
    expected = load_tokenizer(directory)(TEXT).input_ids
    for name in ("tokenizer.json", "tokenizer_config.json", "config.json"):
        path = directory / name
        path.write_text(path.read_text(encoding="utf-8").replace("\n", "\r\n"), encoding=encoding, newline="")
    with caplog.at_level(logging.WARNING):
        assert load_tokenizer(directory)(TEXT).input_ids == expected
    assert not caplog.records
