"""Tokenizers of GGUF files: text is split as llama.cpp splits it, and ends where it ends there."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tokenizers import pre_tokenizers

from meshmoe.core.errors import CheckpointError
from meshmoe.model.gguf.families import Metadata
from meshmoe.model.gguf.tokenizer import end_tokens, tokenizer_of

DEEPSEEK_END, DEEPSEEK_USER = "<\uff5cend\u2581of\u2581sentence\uff5c>", "<\uff5cUser\uff5c>"


def metadata(splits: str, *control: str, **more: Any) -> Metadata:
    """Every byte, ``the``, a token that no merge leads to, and some that are no text."""
    texts = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "th", "the", "lamp"]
    tokens = ["<s>", *control, *texts, "<think>"]
    return Metadata(
        {
            "general.architecture": "deepseek2",
            "tokenizer.ggml.model": "gpt2",
            "tokenizer.ggml.pre": splits,
            "tokenizer.ggml.tokens": tokens,
            "tokenizer.ggml.token_type": [3, *[3] * len(control), *[1] * len(texts), 4],
            "tokenizer.ggml.merges": ["t h", "th e"],
            "tokenizer.ggml.bos_token_id": 0,
            **{f"tokenizer.ggml.{name}": value for name, value in more.items()},
        },
        {},
    )


def tokenizer(splits: str, *control: str, **more: Any) -> Any:
    return tokenizer_of(metadata(splits, *control, **more), Path("x.gguf"))


@pytest.mark.parametrize(
    ("name", "pieces"),
    {
        "deepseek-llm": ["I", "'", "m", " ", "1", "2", "3", "4", " a", "\u4f60", "b", ",", " done", "!!", "\n", "\n"],
        "deepseek-v3": ["I", "'m", " ", "123", "4", " a", "\u4f60", "b", ",", " done", "!!\n\n"],
        "kimi-k2": ["I'm", " ", "123", "4", " a", "\u4f60", "b", ",", " done", "!!\n\n"],
        "glm4": ["I", "'m", " ", "123", "4", " a\u4f60b", ",", " done", "!!\n\n"],
        "refact": ["I", "'m", " ", "1", "2", "3", "4", " a\u4f60b", ",", " done", "!!", "\n\n"],
    }.items(),
)
def test_text_is_split_as_the_name_says(name, pieces):
    text = "I'm 1234 a\u4f60b, done!!\n\n"
    backend = tokenizer(name).backend_tokenizer
    assert [text[begin:end] for _, (begin, end) in backend.pre_tokenizer.pre_tokenize_str(text)] == pieces


def test_tokens_that_are_no_text_stay_whole():
    found = tokenizer("deepseek-v3", DEEPSEEK_END, DEEPSEEK_USER)
    text = f"{DEEPSEEK_USER}the gr\u00fc<think>a{DEEPSEEK_END}"
    ids = found(text).input_ids
    assert (ids[0], ids[1], ids[-1]) == (2, found.convert_tokens_to_ids("the"), 1)
    assert len(ids) == 9 + 1  # two bytes for the umlaut
    assert found.decode(ids) == text
    assert found.decode(ids, skip_special_tokens=True) == "the gr\u00fc<think>a"


def test_a_begin_token_where_the_file_is_silent():
    for name in ("llama-bpe", "pixtral", "tekken"):
        assert tokenizer(name)("the").input_ids[0] == 0
        assert tokenizer(name, add_bos_token=False)("the").input_ids[0] != 0
        assert len(tokenizer(name)("lamp").input_ids) == 2, "a word that is a token"
    assert tokenizer("qwen2")("the").input_ids[0] != 0
    assert len(tokenizer("qwen2")("lamp").input_ids) == 4


@pytest.mark.parametrize(
    ("named", "others", "ordinary"),
    [
        ("<|return|>", ["<|call|>"], ["<|end|>", "<|start|>"]),  # gpt-oss
        ("<eos>", ["<turn|>", "<|tool_response>"], ["</s>"]),  # Gemma 4
        ("[EOS]", ["<|im_end|>"], ["<|im_user|>"]),  # Kimi-K2
        ("<|im_end|>", ["<|endoftext|>"], ["<|im_start|>"]),  # Qwen
    ],
)
def test_what_ends_a_text(named, others, ordinary):
    data = metadata("gpt-2", *ordinary, named, *others, eos_token_id=1 + len(ordinary))
    tokens = data.entries["tokenizer.ggml.tokens"]
    assert [tokens[end] for end in end_tokens(data)] == [named, *others]


def test_an_unknown_way_to_split():
    with pytest.raises(CheckpointError, match=r"splits text in a way that is not known \(viking\)"):
        tokenizer("viking")
