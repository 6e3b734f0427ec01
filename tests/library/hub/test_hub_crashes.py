"""Wherever a kill or a power cut ends a download, the name stands for the right weights and digests, or for none."""

from __future__ import annotations

import errno
import io
import os
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import cache_dir
from meshmoe.core.system import system
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.hub import digests, lookup, remote, resuming
from meshmoe.library.places import find_model, needs_download, place_for
from meshmoe.model import checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.unit_names import UnitName
from tests.library.hub.hub_commands import hub as hub
from tests.library.hub.hub_commands import run
from tests.library.hub.hub_support import REPO, Hub
from tests.model.store.stores import small_gguf
from tests.variants import slow_except

KINDS = ["gguf", "shards", "dense"]


@pytest.fixture(autouse=True)
def follow_small_models(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "caches"))
    monkeypatch.setattr(digests, "_MODEL_BYTES_MIN", 0)
    monkeypatch.setattr(digests, "_POLL_S", 0.005)
    monkeypatch.setattr(remote, "HEAD_BYTES", 100_000)


def publish(hub: Hub, kind: str) -> None:
    if kind == "gguf":
        small_gguf(hub.directory / "m-Q4_0.gguf", "Q4_0")
    else:
        make_tiny_checkpoint("llama" if kind == "dense" else "qwen3_moe", hub.directory, max_shard_bytes=600_000)


def require_right_model(hub: Hub) -> None:
    path = find_model(REPO)
    for file in path.glob("[!.]*"):
        assert file.read_bytes() == (hub.directory / file.name).read_bytes(), "a finished download has wrong bytes"
    cached = Checkpoint.open(path, cache_dir=cache_dir()).manifest(cache_dir=cache_dir())
    assert cached == Checkpoint.open(hub.directory).manifest()


class Crashes:
    """Records what a kill and what a power cut could leave of a directory, before and after each rename in it."""

    def __init__(self, directory: Path, rng: Random, monkeypatch) -> None:
        self.kills: list[dict[Path, bytes]] = []
        self.power_cuts: list[dict[Path, bytes]] = []
        self._directory = directory
        self._rng = rng
        self._synced: set[bytes] = set()
        replace = system.replace

        def recorded_replace(source: Path, target: Path) -> None:
            if not target.is_relative_to(directory):
                replace(source, target)
                return
            self._record()
            replace(source, target)
            self._record()

        monkeypatch.setattr(system, "replace", recorded_replace)
        monkeypatch.setattr(system, "sync", self._sync)

    def _files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in sorted(self._directory.rglob("*")) if path.is_file()}

    def _sync(self, descriptor: int) -> None:
        status = os.fstat(descriptor)
        self._synced |= {content for path, content in self._files().items() if os.path.samestat(path.stat(), status)}

    def _record(self) -> None:
        files = self._files()
        self.kills.append({path: self._begun(one) if path.suffix == ".part" else one for path, one in files.items()})
        self.power_cuts.append({path: self._after_power_cut(content) for path, content in files.items()})

    def _begun(self, content: bytes) -> bytes:
        return content[: self._rng.randint(0, len(content))]

    def _after_power_cut(self, content: bytes) -> bytes:
        if content in self._synced:
            return content
        return self._rng.choice([self._begun(content), self._begun(content).ljust(len(content), b"\0")])

    def restore(self, files: dict[Path, bytes]) -> None:
        shutil.rmtree(self._directory)
        for path, content in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


@pytest.mark.parametrize("kind", slow_except(KINDS, "gguf"))
def test_the_first_start_finds_the_digests_of_a_download(hub: Hub, kind: str, monkeypatch) -> None:
    publish(hub, kind)
    run(REPO)
    with monkeypatch.context() as patch:
        patch.delattr(checkpoint, "compute_manifest")
        Checkpoint.open(find_model(REPO), cache_dir=cache_dir()).manifest(cache_dir=cache_dir())
    require_right_model(hub)


@pytest.mark.slow
def test_bytes_that_were_hashed_and_then_replaced_leave_no_digest(hub: Hub, monkeypatch) -> None:
    publish(hub, "gguf")
    (published,) = hub.directory.iterdir()
    directory = place_for(REPO)
    directory.mkdir(parents=True)
    model = lookup.look_up(REPO, None, directory)
    content = published.read_bytes()
    resuming.part_path(model.files[0], directory, model.commit).write_bytes(content[:200_000].ljust(len(content) - 1))
    monkeypatch.setattr(resuming, "_SEAM_BYTES", len(content))
    hub.silent_s = [0.0, 0.0, 2.0]  # the wrong bytes are hashed meanwhile
    run(REPO)
    require_right_model(hub)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_crash_never_leaves_a_wrong_model_and_the_download_resumes(hub: Hub, kind: str, monkeypatch) -> None:
    publish(hub, kind)
    rng = Random(0)
    with monkeypatch.context() as patch:
        crashes = Crashes(place_for(REPO), rng, patch)
        run(REPO)
    for files in (*rng.sample(crashes.kills, 4), *crashes.power_cuts):
        crashes.restore(files)
        if not needs_download(REPO):
            require_right_model(hub)
    for files in (*rng.sample(crashes.kills, 4), *rng.sample(crashes.power_cuts, 4)):
        crashes.restore(files)
        hub.asked.clear()
        with suppress(CheckpointError):  # a partial file that a power cut has damaged is deleted
            run(REPO)
        if needs_download(REPO):
            assert files in crashes.power_cuts
            run(REPO)
        require_right_model(hub)
        assert not any(hub.gets(path.name) for path in files if path.suffix in (".gguf", ".safetensors"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_power_cut_just_after_a_download_never_leaves_wrong_digests(hub: Hub, kind: str) -> None:
    """The cache is not synced, so any block of it may be lost while the weights, and their times, stay."""
    publish(hub, kind)
    run(REPO)
    published = Checkpoint.open(hub.directory)
    cached = {path: path.read_bytes() for path in sorted(cache_dir().rglob("*")) if path.is_file()}
    (manifest_file,) = cache_dir().glob("*.msgpack")
    cuts = st.tuples(st.sampled_from([manifest_file, *cached]), st.floats(0, 1), st.sampled_from([0, 8, 512, 4096]))

    @settings(max_examples=12, deadline=None, derandomize=True, database=None)
    @given(cuts)
    @example((manifest_file, 0.0, 0))
    @example((manifest_file, 0.99, 8))
    def check(cut: tuple[Path, float, int]) -> None:
        damaged, share, zero_bytes = cut
        for path, content in cached.items():
            if not path.exists() or path.read_bytes() != content:
                path.write_bytes(content)
        content = cached[damaged]
        at = int(share * len(content))
        rest = bytes(zero_bytes) + content[at + zero_bytes :] if zero_bytes else b""
        damaged.write_bytes((content[:at] + rest)[: len(content)])
        model = Checkpoint.open(find_model(REPO), cache_dir=cache_dir())
        assert model.manifest(cache_dir=cache_dir()) == published.manifest()
        model.read_verified(UnitName("trunk"), 0, model.trunk_bytes)
        for expert in model.experts():
            assert model.read_expert_unit(expert) == published.read_expert_unit(expert)

    check()


class TightDisk(io.FileIO):
    """Accepts only a part of each write, and nothing beyond ``free_bytes``."""

    free_bytes = 0

    def write(self, data) -> int:
        if self.tell() >= self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().write(data[:10_000])


@pytest.mark.slow
def test_a_download_that_fills_the_disk_says_what_to_do_and_resumes(hub: Hub, monkeypatch) -> None:
    publish(hub, "gguf")
    monkeypatch.setattr(resuming, "_Growing", type("Growing", (resuming._Growing, TightDisk), {}))
    monkeypatch.setattr(TightDisk, "free_bytes", 300_000)
    with pytest.raises(CheckpointError, match="No space left on device: free some space"):
        run(REPO)
    monkeypatch.setattr(TightDisk, "free_bytes", 1 << 30)
    run(REPO)
    require_right_model(hub)


@pytest.mark.slow
def test_a_download_without_a_sync_would_be_noticed(hub: Hub, monkeypatch) -> None:
    sync = Crashes._sync

    def sync_all_but_weights(crashes: Crashes, descriptor: int) -> None:
        sync(crashes, descriptor)
        crashes._synced = {content for content in crashes._synced if not content.startswith(b"GGUF")}

    monkeypatch.setattr(Crashes, "_sync", sync_all_but_weights)
    with pytest.raises(AssertionError, match="a finished download has wrong bytes"):
        test_a_crash_never_leaves_a_wrong_model_and_the_download_resumes(hub, "gguf", monkeypatch)
