"""A tokenizer's files are part of a model's digest, so they are byte for byte what transformers would write."""

from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tokenizers import Tokenizer
from tokenizers.models import BPE
from transformers.integrations.gguf.gguf_tokenizer_mapping import convert_gguf_tokenizer

from meshmoe.model.gguf.merges import add_merges_to_file, checked_merges
from meshmoe.model.gguf.metadata import Metadata
from meshmoe.model.gguf.tokenizer import tokenizer_of

TEXTS = st.text('ab \u2581"\\\n\x01\x7f\u00e9', min_size=1, max_size=3)


def model_of(backend):
    return backend.to_str().partition('"model":')[2]


@settings(derandomize=True, deadline=None, max_examples=25)
@given(st.sampled_from(["llama", "gemma3"]), st.lists(st.tuples(TEXTS, st.integers(-2, 0)), max_size=40))
@example("gemma3", [(text, 0) for text in ("\u2581", "  ", "   ", "a", "aa", "aaa", "\u2581\u2581", "aa")])
@example("llama", [("a", 0), ("b", 0), ("ba", -1), ("ab", -1), ("aba", -1), ("bab", -1)])
def test_merges_are_derived_as_transformers_does(architecture, scored):
    tokens, scores = map(list, zip(("<unk>", 0), ("<s>", 0), ("</s>", 0), *scored, strict=True))
    entries = {"model": "llama", "tokens": tokens, "scores": scores}
    data = Metadata({"general.architecture": architecture} | {f"tokenizer.ggml.{k}": v for k, v in entries.items()}, {})
    theirs, _ = convert_gguf_tokenizer(architecture, {"tokenizer_type": "llama", "tokens": tokens, "scores": scores})
    assert model_of(tokenizer_of(data, Path("x.gguf")).backend_tokenizer) == model_of(theirs)


@settings(derandomize=True, deadline=None, max_examples=25)
@given(st.lists(st.tuples(TEXTS, TEXTS), max_size=8))
@example([("a", "b"), ("b", "a"), ("a", "b"), ('"merges": []', "a")])
def test_a_file_gets_its_merges_as_the_library_would_save_them(tmp_path_factory, pairs):
    tokens = dict.fromkeys(token for pair in pairs for token in (*pair, "".join(pair)))
    vocabulary = {token: number for number, token in enumerate(tokens)}
    path = tmp_path_factory.mktemp("merges") / "tokenizer.json"
    Tokenizer(BPE(vocabulary, pairs)).save(str(path))
    expected = path.read_bytes()
    Tokenizer(BPE(vocabulary, [])).save(str(path))
    add_merges_to_file(path, checked_merges(set(tokens), pairs))
    assert path.read_bytes() == expected


@pytest.mark.parametrize("merge", [("a",), ("a", "c"), ("b", "a")])
def test_a_merge_that_the_library_would_refuse_is_refused_at_once(merge):
    with pytest.raises(ValueError, match="a merge"):
        checked_merges({"a", "b", "ab", "ac"}, [merge])
