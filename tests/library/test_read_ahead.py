"""A starting node reads ahead the files that it is about to load, as far as they fit in memory."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from meshmoe.cli.starting import background
from meshmoe.core.system import system
from meshmoe.core.system.base import Memory
from meshmoe.library.history import ModelHistory
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.store.unit_names import MANIFEST_NAME, TRUNK_NAME
from meshmoe.node import read_ahead
from meshmoe.state import paths
from tests.library.histories import write_history
from tests.node.support import settings

DIGEST = "ab" * 20


@pytest.fixture
def read_bytes(tmp_path, monkeypatch):
    """Returns a function that reads ahead to the end for a model and some free memory, and counts the bytes."""
    counts = []
    prefetch = system.prefetch
    monkeypatch.setattr(read_ahead, "_BYTES_PER_THREAD_MIN", 1000)
    monkeypatch.setattr(read_ahead, "_CHUNK_BYTES", 100)
    monkeypatch.setattr(system, "prefetch", lambda *arguments: prefetch(*arguments) or counts.append(arguments[2]))

    def count(model, free_bytes=1 << 30, requested=None):
        counts.clear()
        monkeypatch.setattr(read_ahead, "memory", lambda: Memory(free_bytes, free_bytes))
        with read_ahead.reading_ahead(settings(tmp_path, "a", model, 1.0), requested):
            for thread in threading.enumerate():
                if thread.name == "meshmoe-read-ahead":
                    thread.join()
        return sum(counts)

    return count


def test_a_first_start_reads_all_shards_and_a_restart_the_packed_weights(tmp_path, read_bytes):
    shards = [tmp_path / f"m-0000{number}-of-00002.gguf" for number in (1, 2)]
    for shard in shards:
        shard.write_bytes(bytes(5000))
    assert read_bytes(shards[0]) == 10_000
    assert read_bytes(shards[0], free_bytes=10_000) == 4000
    known = ModelRef(DIGEST, "m", "", 1, None, 1, 1, 1, 1)
    write_history(tmp_path / "a", ModelHistory().with_model(known, shards[0]))
    packed = tmp_path / "cache" / "packed" / f"m-{DIGEST[:16]}-float32-1"
    packed.mkdir(parents=True)
    (packed / "mtp-0123").write_bytes(bytes(2000))
    assert read_bytes(shards[0]) == 10_000, "a download's experts are packed from its own files"
    (packed / "000-000").write_bytes(bytes(3000))
    assert read_bytes(shards[0]) == 3000
    (packed / "trunk-0123").write_bytes(bytes(1000))
    (packed / "trunk-4567.part").write_bytes(bytes(100))
    assert read_bytes(shards[0]) == 4000


def test_a_requested_model_is_read_from_its_packed_copy_once_it_has_one(tmp_path, read_bytes):
    path = tmp_path / "my model.gguf"
    path.write_bytes(bytes(5000))
    for name, expected_bytes in (("my-model-large", 5000), ("my-model", 3000)):
        packed = tmp_path / "cache" / "packed" / f"{name}-{DIGEST[:16]}-float32-1"
        packed.mkdir(parents=True)
        (packed / "000-000").write_bytes(bytes(3000))
        assert read_bytes(None, requested=path) == expected_bytes
    assert read_bytes(None, requested=tmp_path / "gone") == 0


def test_a_command_reads_its_model_while_it_starts_a_node(tmp_path, monkeypatch):
    path = tmp_path / "m.gguf"
    path.write_bytes(b"GGUF")
    steps = []

    @contextmanager
    def reading(_, requested):
        steps.append(requested)
        yield
        steps.append("end")

    monkeypatch.setattr(background, "settings_of", lambda _: (settings(tmp_path, "a", None, 1.0), None))
    monkeypatch.setattr(background, "_require_free", lambda _: None)
    monkeypatch.setattr(background, "_start", lambda *_: steps.append("start"))
    monkeypatch.setattr(background, "reading_ahead", reading)
    background.start_node(tmp_path / "s.sock", str(path))
    background.start_node(tmp_path / "s.sock", str(tmp_path / "gone.gguf"))
    assert steps == [path, "start", "end", "start"]


def test_weights_from_peers_are_found_in_storage(tmp_path, read_bytes, monkeypatch):
    monkeypatch.setattr(paths, "storage_dir", lambda: tmp_path / "storage")
    monkeypatch.setattr(paths, "user_dir", lambda _: tmp_path)
    monkeypatch.setattr(read_ahead, "decode_state", lambda _: SimpleNamespace(model_digest=DIGEST))
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / paths.CUSTODY_FILE).touch()
    store = tmp_path / "storage/nodes/a/models" / DIGEST
    store.mkdir(parents=True)
    (store / MANIFEST_NAME).touch()
    (store / TRUNK_NAME).write_bytes(bytes(5000))
    assert read_bytes(None) == 5000


def test_missing_files_are_left_for_the_node_to_report(tmp_path, read_bytes):
    assert read_bytes(None) == read_bytes(tmp_path / "gone") == read_bytes(tmp_path / "gone.gguf") == 0


def test_a_file_that_has_shrunk_ends_the_reading_without_an_error(tmp_path):
    (tmp_path / "m.gguf").write_bytes(bytes(100))
    chunks = deque([(tmp_path / "m.gguf", 0, 1 << 20)])
    read_ahead._read(chunks)
    assert not chunks
