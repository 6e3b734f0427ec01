"""The tokenizers of the encoder models in Ollama's library."""

import base64
import struct
from types import SimpleNamespace

import pytest

from meshmoe.encoders.embedding_files.gguf import _encoder_tokenizer
from meshmoe.model.gguf.metadata import Metadata

EMPTY_MAP = struct.pack("<I", 1024) + bytes(1025)


@pytest.mark.parametrize(
    ("space", "entries", "ids"),
    [
        ("Ġ", {"model": "gpt2", "merges": ["Ġ a"]}, [0, 5, 6, 2]),
        ("▁", {"model": "t5", "precompiled_charsmap": list(EMPTY_MAP)}, [0, 6, 6, 2]),
        ("▁", {"model": "t5", "precompiled_charsmap": list(base64.b64encode(EMPTY_MAP).decode())}, [0, 6, 6, 2]),
    ],
)
def test_roberta_and_both_spellings_of_the_character_map(space, entries, ids):
    tokens = ["<s>", "<pad>", "</s>", "<unk>", space, "a", f"{space}a"]
    entries = {"tokens": tokens, "token_type": [3] * 4 + [1] * 3, "scores": [-1.0] * 7, **entries}
    data = Metadata({"general.architecture": "bert"} | {f"tokenizer.ggml.{k}": v for k, v in entries.items()}, {})
    assert _encoder_tokenizer(data, SimpleNamespace(paths=["model.gguf"])).encode("a a").ids == ids
