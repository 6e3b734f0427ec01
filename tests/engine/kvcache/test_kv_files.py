"""Keys and values on disk: a restart goes on from them with the same tokens, and nothing about them can go wrong."""

import errno
import os
import random
import shutil
import stat
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import trio

from meshmoe.core.chat_tags import prefix_for, salt_for, tag_for
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.kvcache import disk as disk_module
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, SNAPSHOT_TOKENS
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.support import complete, edge, edge_pool, pool_of, until

IDS = tuple(random.Random(1).choices(range(3, 288), k=400))
BLOCKS = len(IDS) // BLOCK_TOKENS


@pytest.fixture(autouse=True)
def shorter(monkeypatch):
    monkeypatch.setattr(disk_module, "LONG_BLOCKS", 8)
    monkeypatch.setattr(disk_module, "_IDLE_S", 0.01)


@pytest.fixture(autouse=True)
def disk_usage(monkeypatch):
    """What the cache sees of its disk, however full the real one is."""
    usage = SimpleNamespace(total=100 << 30, free=50 << 30)
    monkeypatch.setattr(disk_module, "shutil", SimpleNamespace(disk_usage=lambda _: usage))
    return usage


def live(directory, *prompts, model=None, bytes_max=1 << 30, weights="m", files=0, salt="", done=lambda: True):
    """Run an engine until it has saved ``files`` files and is ``done``; returns each answer and its cached tokens."""
    loaded, pool = model or (edge()[1], edge_pool())
    saved = set()
    touch = disk_module.KvFiles._touch

    def noting(kv_files, used_ns):
        """Setting the files' times is the last step of saving a sequence."""
        touch(kv_files, used_ns)
        saved.update(used_ns)

    async def main():
        disk = KvDisk(directory, weights, bytes_max) if directory is not None else None
        with trio.fail_after(120):
            async with open_engine(loaded, pool, limits=EngineLimits(kv_disk=disk)) as engine:
                found = [await complete(engine, ids, salt, max_tokens=12) for ids in prompts]
                await until(lambda: len(saved) >= files and done())
                return [(one.ids, one.finish.stats.shared_tokens) for one in found]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk_module.KvFiles, "_touch", noting)
        return trio.run(main)


def written(directory):
    return sorted(path for path in directory.rglob("*") if path.suffix in (".block", ".state"))


@pytest.mark.parametrize("stays_busy", [False, True])
def test_saving_waits_until_the_node_is_idle_but_not_forever(tmp_path, monkeypatch, stays_busy):
    monkeypatch.setattr(disk_module, "_IDLE_S", 0.001)
    monkeypatch.setattr(disk_module, "_BUSY_WAIT_S", 0.05 if stays_busy else 600.0)
    looks = []

    def is_computing(_engine, **_):
        looks.append(len(written(tmp_path)))
        return stays_busy or len(looks) < 50

    monkeypatch.setattr(Engine, "is_computing", is_computing)
    live(tmp_path, IDS, files=BLOCKS)
    assert len(written(tmp_path)) == BLOCKS
    assert stays_busy or looks[:50] == [0] * 50


@pytest.mark.parametrize("family", [None, "qwen3_5_moe_text"])
def test_a_restart_goes_on_with_the_same_tokens(tmp_path, family):
    model, shared = None, len(IDS) // BLOCK_TOKENS * BLOCK_TOKENS
    if family is not None:
        checkpoint = Checkpoint.open(make_tiny_checkpoint(family, tmp_path / family, seed=5))
        loaded = load_model(checkpoint, torch.float32, decode="lean")
        model, shared = (loaded, pool_of(checkpoint, loaded, loaded.experts)), SNAPSHOT_TOKENS
    directory = tmp_path / "kv"
    ((expected, none),) = live(None, IDS, model=model)
    assert none == 0
    live(directory, IDS, model=model, files=12 + (family is not None))
    assert live(directory, IDS, model=model) == [(expected, shared)]
    for path in directory.rglob("*"):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600)


def test_other_weights_begin_anew(tmp_path):
    live(tmp_path, IDS, files=12)
    assert live(tmp_path, IDS, weights="others")[0][1] == 0


def test_saved_blocks_are_found_only_with_their_cache_salt(tmp_path):
    live(tmp_path, IDS, files=12, salt="alice")
    assert [live(tmp_path, IDS, salt=salt)[0][1] for salt in ("bob", "", "alice")] == [0, 0, 384]


def test_short_texts_are_not_kept(tmp_path):
    short = IDS[::-1][:240]  # with its answer it has seven full blocks
    live(tmp_path, short, IDS, files=12)
    assert len(written(tmp_path)) == 12


def test_a_damaged_file_costs_time_and_one_line(tmp_path, caplog):
    live(tmp_path, IDS, files=12)
    ((expected, _),) = live(None, IDS)
    for path in written(tmp_path):
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
    assert live(tmp_path, IDS) == [(expected, 0)]
    (line,) = caplog.messages
    assert "it is damaged" in line
    os.truncate(written(tmp_path)[0], 10)  # as by a disk that was full
    assert live(tmp_path, IDS)[0][0] == expected


def with_engine(directory, case):
    """Run ``case(ask)``, where ``ask(ids)`` completes a prompt on one engine that saves its cache in the directory."""

    async def main():
        limits = EngineLimits(kv_disk=KvDisk(directory, "m", 1 << 30))
        with trio.fail_after(120):
            async with open_engine(edge()[1], edge_pool(), limits=limits) as engine:
                await case(partial(complete, engine, max_tokens=12))

    trio.run(main)


@pytest.mark.parametrize("reason", ["No space left on device", "5% of its disk must stay free"])
def test_a_full_disk_pauses_the_saving_with_one_line(tmp_path, disk_usage, caplog, reason):
    def full(*_):
        raise OSError(errno.ENOSPC, reason)

    async def case(ask):
        with pytest.MonkeyPatch.context() as patch:
            if "5%" in reason:
                patch.setattr(disk_usage, "free", 4 << 30)
            else:
                patch.setattr(disk_module.RecordFormat, "encode", full)
            await ask(IDS)
            await ask(IDS[::-1])
            await until(lambda: caplog.messages)
            assert not written(tmp_path)
        await ask(IDS)
        await until(lambda: len(written(tmp_path)) >= BLOCKS)

    with_engine(tmp_path, case)
    assert not list(tmp_path.rglob("*.part"))
    assert caplog.messages == [f"cannot save the KV cache in {tmp_path} for now: {reason}"]


def test_on_a_nearly_full_disk_new_files_replace_old_ones(tmp_path, monkeypatch):
    def usage(_):
        used_bytes = sum(path.stat().st_size for path in written(tmp_path))
        return SimpleNamespace(total=100 << 30, free=(5 << 30) + space_bytes - used_bytes)

    live(tmp_path, IDS, files=BLOCKS)
    space_bytes = 1.5 * sum(path.stat().st_size for path in written(tmp_path))
    monkeypatch.setattr(disk_module.shutil, "disk_usage", usage)
    live(tmp_path, IDS[::-1], files=BLOCKS)
    assert usage(tmp_path).free >= 5 << 30
    assert live(tmp_path, IDS[::-1])[0][1] == BLOCKS * BLOCK_TOKENS


def test_a_conversation_is_saved_again_after_its_directory_was_deleted(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(disk_module, "_BUSY_WAIT_S", 0.05)  # The requests below leave the node no idle moment.
    directory = tmp_path / "state" / "kv"

    async def case(ask):
        await ask(IDS)
        await until(lambda: len(written(directory)) == BLOCKS)
        shutil.rmtree(directory.parent)
        while len(written(directory)) < BLOCKS:
            await ask(IDS)

    with_engine(directory, case)
    assert not caplog.messages


def test_the_newest_text_stays_within_the_bound(tmp_path):
    others = tuple(reversed(IDS))
    live(tmp_path, IDS, files=12)
    size_bytes = sum(path.stat().st_size for path in written(tmp_path))
    live(tmp_path, others, bytes_max=size_bytes * 3 // 2, files=12)
    assert sum(path.stat().st_size for path in written(tmp_path)) <= size_bytes * 3 // 2
    assert live(tmp_path, others)[0][1] == 384


def test_an_older_text_loses_its_end_and_keeps_its_beginning(tmp_path):
    live(tmp_path, IDS, files=12)
    file_bytes = written(tmp_path)[0].stat().st_size
    # The 24th file finds no room, so the disk is cleared to nine tenths of the bound: four files go.
    live(tmp_path, IDS[::-1], bytes_max=23 * file_bytes, files=12)
    assert live(tmp_path, IDS)[0][1] >= 8 * BLOCK_TOKENS


def test_blocks_that_wait_to_be_saved_when_their_chat_is_deleted_are_not_kept(tmp_path):
    async def main():
        disk = KvDisk(tmp_path / "read", "digest published", 1 << 30, tmp_path)
        (tmp_path / tag_for(1).hex()).touch()
        async with open_engine(edge()[1], edge_pool(), limits=EngineLimits(kv_disk=disk)) as engine:
            for number in (1, 2):
                salt = salt_for(tag_for(number))
                request = GenerationRequest(prompt_ids=IDS, sampling=SamplingParams(max_tokens=1), cache_salt=salt)
                async with engine.generate(request) as events:
                    assert [event async for event in events]
                await until(lambda: disk.directory.exists())
            await until(lambda: len(written(disk.directory)) >= BLOCKS)

    trio.run(main)
    assert {file.name[:12] for file in written(tmp_path / "read")} == {prefix_for(tag_for(2)).hex()}


def test_a_transient_request_is_cached_in_memory_only(tmp_path):
    async def main():
        limits = EngineLimits(kv_disk=KvDisk(tmp_path, "digest published", 1 << 30))
        async with open_engine(edge()[1], edge_pool(), limits=limits) as engine:
            shared = []
            for ids, is_transient in ((IDS, True), (IDS, True), (IDS[::-1], False)):
                sampling = SamplingParams(max_tokens=1)
                request = GenerationRequest(prompt_ids=ids, sampling=sampling, is_transient=is_transient)
                async with engine.generate(request) as events:
                    shared.append([event async for event in events][-1].stats.shared_tokens)
                assert bool(engine.backend.blocks.files._queue or written(tmp_path)) <= (not is_transient)
            await until(lambda: len(written(tmp_path)) >= BLOCKS)
            return shared

    assert trio.run(main) == [0, BLOCKS * BLOCK_TOKENS, 0]
    assert len(written(tmp_path)) == BLOCKS
    assert [file.suffix for file in tmp_path.iterdir() if file.is_file()] == [".digest"]
