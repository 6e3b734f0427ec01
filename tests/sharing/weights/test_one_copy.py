"""Whole nodes store each expert once, limit their spare experts, and keep IQ formats compact when memory is short."""

from __future__ import annotations

import shutil

import pytest
import trio

from meshmoe.core.ids import ExpertId
from meshmoe.loading import reloader
from meshmoe.model.files.local import RECORD_FILE, is_download
from meshmoe.model.store import expert_store
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import ORIGIN_FILE
from meshmoe.sharing.drivers.custody import spare_experts
from meshmoe.sharing.drivers.custody.spare_experts import surplus
from tests.model.store.stores import map_small_experts, small_gguf, watch_received
from tests.node.stored_formats import unpack
from tests.node.support import GREEDY, open_test_mesh, written, written_alone
from tests.sharing.weights.one_copy_support import PROMPT, until


def test_spares_with_the_most_copies_go_first_and_the_last_copy_never():
    copies = {ExpertId(0, index): count for index, count in enumerate([1, 3, 0, 2, 0])}
    sizes = dict.fromkeys(copies, 10)
    assert surplus(sizes, copies.get, 50) == []
    assert [expert.index for expert in surplus(sizes, copies.get, 35)] == [1, 3]
    assert [expert.index for expert in surplus(sizes, copies.get, -100)] == [1, 3, 0]


@pytest.mark.slow
def test_a_released_store_is_packed_and_only_its_damaged_expert_is_fetched(tmp_path, monkeypatch, caplog):
    map_small_experts(monkeypatch)
    unpack("release_1/state", tmp_path)
    model = tmp_path / "t-qwen3"
    (directory,) = (tmp_path / "st-b" / "models").iterdir()
    kept = PartialStore.open(directory).stored_experts()
    fetched = watch_received(monkeypatch)

    async def run():
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("a", model, 0.6, state_dir=tmp_path / "st-a", cache_dir=tmp_path / "cache-a")
            b = await mesh.add("b", None, 1.0, state_dir=tmp_path / "st-b")
            await until(lambda: len(b.worker.pool.weights()) == len(b.worker.model.experts))
            await until(lambda: not any(directory.glob("experts/*.bin")))  # the next sync deletes them
            return await written(b, PROMPT, GREEDY)

    (expected,) = trio.run(written_alone, model, [PROMPT], [GREEDY])
    assert trio.run(run) == expected
    assert kept.isdisjoint(unit.expert_id for unit in fetched)
    assert {path.suffix for path in directory.glob("experts/*")} == {".packed"}
    assert not list(tmp_path.glob("cache/packed/*/*"))
    damaged = directory / "experts/002-001.packed"
    damaged.write_bytes(bytes(64) + damaged.read_bytes()[64:])
    fetched.clear()
    assert trio.run(run) == expected
    assert [unit.expert_id for unit in fetched] == [ExpertId(2, 1)]
    assert "expert 2/1 in" in caplog.text


@pytest.mark.slow
def test_memory_comes_and_the_node_expands_its_experts_and_deletes_its_spares(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(expert_store, "SPARE_BYTES", 1 << 60)  # no disk has the space to page received experts
    monkeypatch.setattr(reloader, "_SETTLE_S", 0.2)
    monkeypatch.setattr(spare_experts, "LOOK_S", 0.1)
    monkeypatch.setattr(spare_experts, "QUIET_S", 0.3)
    model = small_gguf(tmp_path / "m.gguf", "IQ2_XXS", layers=4)

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 0.05, cache_dir=tmp_path / "cache-a")
            b = await mesh.add("b", None, 0.6, spare_share=0.1)
            pool = b.worker.pool
            await until(lambda: len(pool.weights()) >= 28 and pool.used_bytes <= b.worker.custody.budget.memory_bytes)
            await mesh.settle()
            assert b.status().custody.compact_layers > 0
            texts = [await written(b, PROMPT, GREEDY)]

            c = await mesh.add("c", None, 0.6, cache_dir=tmp_path / "cache-c")
            full_bytes = b.worker.model.expert_bytes[0]
            await until(lambda: set(pool.experts().values()) == {full_bytes})
            await mesh.settle()
            store = b.worker.model.source
            await until(
                lambda: (
                    0
                    < sum(map(store.disk_bytes, store.stored_experts() - pool.weights().keys()))
                    <= 0.1 * pool.used_bytes
                )
            )
            await until(lambda: len(list(store.directory.glob("experts/*"))) == len(store.stored_experts()))
            assert not list(tmp_path.glob("cache/packed/*/???-???"))
            texts += [await written(node, PROMPT, GREEDY) for node in (a, b, c)]

            usage = shutil.disk_usage(tmp_path)._replace(free=-(1 << 30))
            monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
            await until(lambda: store.stored_experts() == pool.weights().keys())
            return texts

    texts = trio.run(live)
    assert texts == 4 * trio.run(written_alone, model, [PROMPT], [GREEDY])


@pytest.mark.slow
def test_a_node_that_can_page_pages_expanded_experts(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(reloader, "_SETTLE_S", 0.2)
    model = small_gguf(tmp_path / "m.gguf", "IQ2_XXS", layers=4)

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 0.7, cache_dir=tmp_path / "cache-a")
            worker = node.worker
            await until(lambda: worker.compact_percent == 100)
            await until(lambda: worker.pool.used_bytes == worker.placement.model.total_bytes)
            assert node.status().custody.compact_layers == 0
            return [await written(node, PROMPT, GREEDY)]

    assert trio.run(live) == trio.run(written_alone, model, [PROMPT], [GREEDY])


def test_only_what_meshmoe_has_downloaded_is_a_download(tmp_path):
    ours = tmp_path / "ours.gguf"
    theirs = tmp_path / "theirs.gguf"
    ours.touch()
    theirs.touch()
    assert not is_download(ours)
    (tmp_path / ORIGIN_FILE).write_text("org/m@0123abc")
    assert is_download(ours), "the first release kept no record"
    (tmp_path / RECORD_FILE).write_text('{"org/m": ["ours.gguf"]}')
    assert [is_download(path) for path in (tmp_path, ours, theirs)] == [True, True, False]


@pytest.mark.slow
def test_a_download_has_a_packed_copy_only_while_its_experts_do_not_fit_in_ram(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(reloader, "_SETTLE_S", 0.3)
    (tmp_path / "download").mkdir()
    (tmp_path / "download" / ORIGIN_FILE).write_text("org/m@0123abc")
    model = small_gguf(tmp_path / "download" / "m.gguf", "Q4_0", layers=4)
    published = model.read_bytes()

    def packed_count():
        return len(list(tmp_path.glob("cache-a/packed/*/???-???")))

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 0.6, cache_dir=tmp_path / "cache-a")
            await until(lambda: packed_count() == 32)
            await mesh.settle()
            texts = [await written(a, PROMPT, GREEDY)]
            b = await mesh.add("b", None, 0.6)
            await until(lambda: packed_count() == 0)
            await mesh.settle()
            texts.append(await written(a, PROMPT, GREEDY))
            await mesh.remove(b)
            texts.append(await written(a, PROMPT, GREEDY))
            await until(lambda: packed_count() == 32)
            return texts

    assert trio.run(live) == 3 * trio.run(written_alone, model, [PROMPT], [GREEDY])
    assert model.read_bytes() == published


@pytest.mark.slow
def test_a_packed_copy_stays_for_as_long_as_another_node_uses_it(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(reloader, "_SETTLE_S", 0.1)
    (tmp_path / ORIGIN_FILE).write_text("org/m@0123abc")
    model = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=4)

    def packed_count():
        return len(list(tmp_path.glob("cache/packed/*/???-???")))

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            keeper = await mesh.add("a", model, 1.0, packed_copy="on")
            await until(lambda: packed_count() == 32)
            await mesh.add("b", model, 1.0)
            await mesh.settle()
            await trio.sleep(10 * reloader._SETTLE_S)
            assert packed_count() == 32
            keeper.worker.model.files._lock = None  # as when its process ends
            await until(lambda: packed_count() == 0)

    trio.run(live)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("origin", "option", "has_copy"),
    [("", "auto", True), ("", "off", False), ("org/m", "auto", False), ("org/m", "on", True)],
)
def test_a_packed_copy_is_announced_once_or_not_made(tmp_path, monkeypatch, caplog, origin, option, has_copy):
    map_small_experts(monkeypatch)
    caplog.set_level("INFO", "meshmoe")
    model = small_gguf(tmp_path / "m.gguf", "Q4_0")
    (tmp_path / ORIGIN_FILE).write_text(origin)

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 1.0, packed_copy=option)
            await mesh.settle()
            return [await written(node, PROMPT, GREEDY)]

    assert trio.run(live) == trio.run(live) == trio.run(written_alone, model, [PROMPT], [GREEDY])
    assert any(tmp_path.glob("cache/packed/*/*")) == has_copy
    assert caplog.text.count("--packed-copy off") == has_copy
