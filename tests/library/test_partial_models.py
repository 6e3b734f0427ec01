"""Nodes whose --model directory has only part of a model, as `meshmoe pull --part` of earlier releases left it."""

import pytest
import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from tests.model.store.stores import part_of
from tests.node.support import GREEDY, SEEDED, open_test_mesh, written, written_alone

PROMPT = (5, 17, 40, 8)


@pytest.fixture
def model(tmp_path):
    return make_tiny_checkpoint("qwen3_moe", tmp_path / "whole")


def custody(node):
    return set(node.worker.custody.machine.custody)


@pytest.mark.slow
def test_two_parts_make_one_model(tmp_path, model):
    """Each node claims only what it has (and got); together they write what one whole node writes."""
    first_part, second_part = part_of(model, tmp_path / "a" / "m", 0), part_of(model, tmp_path / "b", 1)
    theirs = PartialStore.open(second_part).stored_experts()

    async def main():
        async with open_test_mesh(tmp_path / "nodes") as mesh:
            first = await mesh.add("first", first_part, 0.7)
            with trio.fail_after(20):
                while len(first.worker.pool.experts()) < len(first.worker.model.experts) // 2:
                    await trio.sleep(0.02)
            assert not custody(first) & theirs, "nobody promises what it lacks"
            assert not set(first.worker.pool.experts()) & theirs
            with pytest.raises(MeshmoeError):
                await written(first, PROMPT, GREEDY)
            second = await mesh.add("second", second_part, 0.7)
            await mesh.settle()
            return [await written(node, PROMPT, how) for node in (first, second) for how in (GREEDY, SEEDED)]

    alone = trio.run(written_alone, model, [PROMPT], [GREEDY, SEEDED])
    assert trio.run(main) == [*alone, *alone]


@pytest.mark.slow
def test_a_trunk_alone_begins_a_mesh_that_a_whole_copy_completes(tmp_path, model):
    trunk = part_of(model, tmp_path / "trunk", None)

    async def main():
        async with open_test_mesh(tmp_path / "nodes") as mesh:
            bare = await mesh.add("bare", trunk, 0.5)
            assert not bare.worker.pool.experts()
            assert not custody(bare)
            await mesh.add("whole", model, 1.0)
            await mesh.settle()
            return await written(bare, PROMPT, GREEDY)

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])[0]


@pytest.mark.slow
def test_experts_that_no_disk_has_are_counted(tmp_path, model):
    """One part alone: the status and a request both say what is missing, and nothing hangs."""
    part = part_of(model, tmp_path / "part", 0)
    missing = "no running node has 12 experts of the model"

    async def main():
        async with open_test_mesh(tmp_path / "nodes") as mesh:
            node = await mesh.add("only", part, 1.0)
            with trio.fail_after(90):
                while missing not in node.status().serving.reason or len(node.worker.pool.experts()) < 12:
                    await trio.sleep(0.1)
            with pytest.raises(MeshmoeError, match=missing), trio.fail_after(60):
                await written(node, PROMPT, GREEDY)
            assert len(node.worker.pool.experts()) == len(node.worker.model.experts) // 2

    trio.run(main)


@pytest.mark.slow
def test_a_directory_in_use_or_incomplete_is_one_line(tmp_path, model):
    part = part_of(model, tmp_path / "part", 0)

    async def twice():
        async with open_test_mesh(tmp_path / "nodes") as mesh:
            await mesh.add("one", part, 1.0)
            await mesh.add("two", part, 1.0)

    with pytest.raises(BaseExceptionGroup) as caught:
        trio.run(twice)
    assert caught.group_contains(CheckpointError, match="is in use by another node")

    torn = part_of(model, tmp_path / "torn", 0)
    (torn / "trunk.bin").unlink()

    async def without_trunk():
        async with open_test_mesh(tmp_path / "more") as mesh:
            await mesh.add("one", torn, 1.0)

    with pytest.raises(BaseExceptionGroup) as caught:
        trio.run(without_trunk)
    assert caught.group_contains(CheckpointError, match="lacks the trunk: start without --model")


@pytest.mark.slow
def test_a_damaged_expert_is_not_claimed_but_fetched(tmp_path, model):
    part = part_of(model, tmp_path / "part", 0)
    expert = min(PartialStore.open(part).stored_experts())
    path = part / UnitName.of_expert(expert).path
    content = bytearray(path.read_bytes())
    content[50] ^= 1
    path.write_bytes(content)

    async def main():
        async with open_test_mesh(tmp_path / "nodes") as mesh:
            node = await mesh.add("damaged", part, 1.0)
            with trio.fail_after(20):
                while path.exists():
                    await trio.sleep(0.02)
            await trio.sleep(0.5)
            assert expert not in custody(node)
            assert expert not in node.worker.pool.experts()
            await mesh.add("whole", model, 1.0)
            await mesh.settle()
            return await written(node, PROMPT, GREEDY)

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])[0]
