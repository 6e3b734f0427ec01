"""Nodes that share a model leave its trunk on their disks."""

from __future__ import annotations

import os

import pytest
import trio

from meshmoe.core.errors import CheckpointError
from meshmoe.sharing.weights import rechecks
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.support import GREEDY, open_test_mesh, written, written_alone
from tests.sharing.weights.one_copy_support import PROMPT

pytestmark = pytest.mark.slow


def test_only_a_node_that_cannot_hold_the_model_maps_its_trunk(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    model = small_gguf(tmp_path / "m.gguf", "Q4_K_M", layers=4)

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 0.55, cache_dir=tmp_path / "cache-a")
            b = await mesh.add("b", None, 0.55, cache_dir=tmp_path / "cache-b")
            await mesh.settle()
            texts = [await written(node, PROMPT, GREEDY) for node in (a, b)]
            await mesh.remove(b)
            texts.append(await written(a, PROMPT, GREEDY))
            whole = await mesh.add("whole", model, 1.0, cache_dir=tmp_path / "cache-whole")
            assert [node.worker.model.maps_trunk for node in (a, whole)] == [True, False]
            return texts

    assert trio.run(live) == 3 * trio.run(written_alone, model, [PROMPT], [GREEDY])
    assert any(tmp_path.glob("cache-b/packed/*/trunk-*"))


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_damaged_trunk_stops_the_node_and_is_packed_again(tmp_path, monkeypatch, is_silent):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(rechecks, "_LOOK_S", 0.1)
    monkeypatch.setattr(rechecks, "_REST_S_MIN", 0.1 if is_silent else 1e6)
    monkeypatch.setattr(rechecks, "_REST_S_PER_FILE", 0.0)
    model = small_gguf(tmp_path / "m.gguf", "Q4_K_M")

    def harm(path):
        before = path.stat()
        with path.open("r+b") as file:
            file.write(bytes(1000))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns + (0 if is_silent else 10**9)))

    async def live(*, is_harmed):
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 0.55)
            if is_harmed:
                harm(node.worker.model.native.mapped_files[0].path)
                with trio.fail_after(120):
                    await trio.sleep_forever()
            return [await written(node, PROMPT, GREEDY)]

    with pytest.RaisesGroup(pytest.RaisesExc(CheckpointError, match="start this node again"), flatten_subgroups=True):
        trio.run(lambda: live(is_harmed=True))
    assert trio.run(lambda: live(is_harmed=False)) == trio.run(written_alone, model, [PROMPT], [GREEDY])
