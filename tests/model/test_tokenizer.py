"""Tokenizers from every kind of file that checkpoints have, with the ids that the file's own library gives."""

from __future__ import annotations

import base64
import io
import json
import logging
import random
from pathlib import Path

import pytest
import sentencepiece
import tiktoken
from tokenizers import AddedToken, Tokenizer, normalizers
from tokenizers.models import BPE
from transformers import AutoTokenizer

from meshmoe.core.errors import CheckpointError
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.model.tokenizer_file import from_pretrained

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


@pytest.mark.parametrize("name", ["TokenizersBackend", "Qwen2Tokenizer", "GPT2Tokenizer"])
@pytest.mark.parametrize("family", ["qwen3_moe", "qwen2"])
@pytest.mark.parametrize("seed", range(3))
def test_the_quick_reader_builds_the_tokenizer_that_transformers_would(tmp_path, seed, family, name, monkeypatch):
    rng = random.Random(seed)
    vocabulary = {token: number for number, token in enumerate(["<unk>", "<end>", *"ab \n", "ab", "a ", "\nab"])}
    merges = [("a", "b"), ("a", " "), ("\n", "ab")]
    options = {option: rng.random() < 0.5 for option in ("fuse_unk", "byte_fallback", "ignore_merges")}
    backend = Tokenizer(BPE(vocabulary, merges, unk_token="<unk>", **options))
    backend.normalizer = normalizers.Lowercase()
    for content in ("<end>", "<Think>", "ab", '"\\'):
        flags = {flag: rng.random() < 0.5 for flag in ("single_word", "lstrip", "rstrip", "normalized", "special")}
        backend.add_tokens([AddedToken(content, **flags)])
    backend.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "config.json").write_text(json.dumps({"model_type": family}))
    roles = {"eos_token": "<end>", "pad_token": "<new>", "extra_special_tokens": ['"\\']}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": name, **roles}))
    expected = AutoTokenizer.from_pretrained(tmp_path)
    monkeypatch.setattr("transformers.tokenization_utils_tokenizers.TokenizerFast.from_file", pytest.fail)
    found = from_pretrained(tmp_path)
    assert type(found) is type(expected)
    assert found.backend_tokenizer.to_str() == expected.backend_tokenizer.to_str()
    assert repr(found) == repr(expected)
    text = 'AB <Think> a \nab<end> "\\?'
    assert found.encode(text) == expected.encode(text)


def test_invalid_text_in_the_tokenizers_file_is_refused_with_its_line(copied):
    path = copied() / "tokenizer.json"
    path.write_bytes(path.read_bytes().replace(b'"vocab": {', b'"vocab": {"\xe4": 1,', 1))
    with pytest.raises(CheckpointError, match=r"tokenizer\.json cannot be read: .*line"):
        load_tokenizer(path.parent)
