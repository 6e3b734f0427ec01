"""Skipping a header's vocabulary changes nothing else, and a model is opened again without parsing it."""

from __future__ import annotations

import io
import os
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.gguf import header, header_cache
from meshmoe.model.gguf.files import GgufFiles, read_metadata
from meshmoe.model.gguf.header import Header
from tests.model.gguf.gguf_variants import FIXTURES
from tests.model.store.stores import small_gguf


def text(value: str) -> bytes:
    return struct.pack("<Q", len(value.encode())) + value.encode()


def header_with(tokens: list[str]) -> bytes:
    entries = [
        text("tokenizer.ggml.tokens") + struct.pack("<IIQ", 9, 8, len(tokens)) + b"".join(map(text, tokens)),
        text("tokenizer.ggml.scores") + struct.pack("<IIQ", 9, 6, len(tokens)) + bytes(4 * len(tokens)),
        text("after") + struct.pack("<II", 4, 7),
    ]
    return b"GGUF" + struct.pack("<IQQ", 3, 0, len(entries)) + b"".join(entries)


@settings(max_examples=40, derandomize=True, deadline=None)
@given(st.lists(st.text(max_size=20), max_size=20), st.integers(8, 60), st.integers(1, 400))
def test_the_entries_after_a_vocabulary_are_found_unless_the_file_ends(tokens, chunk_bytes, cut_bytes):
    content = header_with(tokens)
    whole = Header(io.BytesIO(content), len(content)).metadata()
    assert whole == {"tokenizer.ggml.tokens": tokens, "tokenizer.ggml.scores": [0] * len(tokens), "after": 7}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(header, "_CHUNK_BYTES", chunk_bytes)
        assert Header(io.BytesIO(content), len(content)).metadata(vocabulary=False) == {"after": 7}
        cut = content[:-cut_bytes]
        with pytest.raises((ValueError, struct.error)):
            Header(io.BytesIO(cut), len(cut)).metadata(vocabulary=False)


def test_only_the_first_opening_of_a_model_parses_its_vocabulary(tmp_path, monkeypatch):
    counts = []
    texts = Header._texts
    monkeypatch.setattr(Header, "_texts", lambda self, count: counts.append(count) or texts(self, count))
    size = Checkpoint.open(FIXTURES / "qwen3moe-Q4_K_M.gguf", cache_dir=tmp_path).shape.vocabulary_size
    assert counts.count(size) == 1
    counts.clear()
    Checkpoint.open(FIXTURES / "qwen3moe-Q4_K_M.gguf", cache_dir=tmp_path)
    assert set(counts) == {1}


@pytest.fixture
def passes(tmp_path, monkeypatch):
    """Cache even small headers. Returns a list that grows whenever a header's metadata is parsed."""
    monkeypatch.setattr(header_cache, "_METADATA_BYTES_MIN", 0)
    monkeypatch.setattr(header_cache, "cache_dir", lambda: tmp_path / "cache")
    calls = []
    parse = Header.metadata
    monkeypatch.setattr(Header, "metadata", lambda *given, **named: calls.append(1) or parse(*given, **named))
    return calls


def test_metadata_is_parsed_once_and_again_if_its_cached_copy_is_damaged(tmp_path, passes):
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1)
    first = GgufFiles((path,), vocabulary=False)
    second = GgufFiles((path,), vocabulary=False)
    assert (repr(second.metadata), second.places) == (repr(first.metadata), first.places)
    assert read_metadata(path, vocabulary=False) == first.metadata
    assert len(passes) == 1
    (cached,) = tmp_path.glob("cache/headers/*")
    content = cached.read_bytes()
    for damaged in (b"", content[:-1], content.replace(b"qwen", b"qven")):
        cached.write_bytes(damaged)
        assert read_metadata(path, vocabulary=False) == first.metadata
    assert len(passes) == 4


def test_cached_metadata_follows_a_replaced_file_and_an_upgrade(tmp_path, passes, monkeypatch):
    path = tmp_path / "m.gguf"
    path.write_bytes(header_with(["a"]))
    assert read_metadata(path, vocabulary=False) == {"after": 7}
    other = tmp_path / "other"
    other.write_bytes(header_with(["a"]).replace(b"after", b"later"))
    os.utime(other, ns=(0, path.stat().st_mtime_ns))
    other.replace(path)
    assert read_metadata(path, vocabulary=False) == {"later": 7}
    monkeypatch.setattr(header_cache, "__version__", "next")
    assert read_metadata(path, vocabulary=False) == {"later": 7}
    assert len(passes) == 3


def test_an_unwritable_cache_only_costs_time(tmp_path, passes):
    (tmp_path / "cache").touch()
    path = tmp_path / "m.gguf"
    path.write_bytes(header_with(["a"]))
    assert read_metadata(path, vocabulary=False) == {"after": 7}
