"""A pull leaves nothing for the first load to do: the digest, the tokenizer's files and the packed copy."""

import gc
from functools import partial

import pytest

from meshmoe.core.files import PACKED, cache_dir
from meshmoe.core.system import Memory
from meshmoe.engine.loaded_model import load_model
from meshmoe.library.hub import digests, remote
from meshmoe.library.places import find_model
from meshmoe.library.removal import remove_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.gguf import files
from meshmoe.native import packed_files
from tests.library.hub.hub_commands import hub as hub
from tests.library.hub.hub_commands import run
from tests.library.hub.hub_support import REPO
from tests.model.store.stores import map_small_experts, small_gguf


@pytest.fixture(autouse=True)
def treat_as_large(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "caches"))
    monkeypatch.setattr(digests, "_MODEL_BYTES_MIN", 0)
    monkeypatch.setattr(remote, "HEAD_BYTES", 100_000)
    monkeypatch.setattr(packed_files, "_COPY_BYTES_MIN", 0)
    map_small_experts(monkeypatch)


def cached_files():
    return {path: path.stat().st_mtime_ns for path in cache_dir().rglob("*") if path.is_file()}


def test_the_first_load_writes_nothing_and_rm_deletes_the_packed_copy(hub, monkeypatch):
    small_gguf(hub.directory / "m-Q4_0.gguf", "Q4_0")
    conversions = []
    convert = files.tokenizer_and_merges
    monkeypatch.setattr(files, "tokenizer_and_merges", lambda *given: conversions.append(1) or convert(*given))
    run(REPO)
    before = cached_files()

    def load():
        source = Checkpoint.open(find_model(REPO), cache_dir=cache_dir())
        assert source.recall_manifest(cache_dir())
        digest = source.manifest().model_digest
        model = load_model(source, files=partial(packed_files.PackedFiles, cache_dir() / PACKED, "m", digest))
        assert model.maps_trunk
        assert all(model.load_expert(source, expert).up.mapped_range for expert in model.experts)

    load()
    assert (cached_files(), conversions) == (before, [1])
    gc.collect()
    assert "packed" in [removed.kind for removed in remove_model(REPO)]


def test_a_model_that_this_machine_cannot_hold_is_not_packed(hub, monkeypatch):
    small_gguf(hub.directory / "m-Q4_0.gguf", "Q4_0")
    monkeypatch.setattr("meshmoe.library.packing.memory", lambda: Memory(1 << 30, 1 << 20))
    run(REPO)
    assert find_model(REPO).exists()
    assert not (cache_dir() / PACKED).exists()
