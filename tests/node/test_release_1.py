"""What the first release stored opens whole: the mesh, who keeps which experts, and the weights that were fetched."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from meshmoe.core.ids import ExpertId
from meshmoe.model.store.partial import PartialStore
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import UnitRequest
from tests.node.stored_formats import unpack
from tests.node.support import GREEDY, open_test_mesh, written, written_alone


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    unpack("release_1/state", tmp_path)
    return tmp_path


@pytest.mark.slow
def test_both_nodes_go_on_and_fetch_nothing_again(stored: Path) -> None:
    (directory,) = (stored / "st-b" / "models").iterdir()
    before = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    kept, fetched = PartialStore.open(directory).stored_experts(), set[ExpertId]()

    async def main() -> None:
        async with open_test_mesh(stored) as mesh:
            a = await mesh.add("a", stored / "t-qwen3", 0.6, state_dir=stored / "st-a")
            serve = a.network.messenger._handlers[UnitRequest]

            def asked(parcel: Parcel, decoded: Decoded) -> None:
                unit = decoded.message.unit
                assert unit.kind == "expert", "all else is there"
                fetched.update(ExpertId(unit.layer, index) for index in (unit.index, *decoded.message.more))
                serve(parcel, decoded)

            a.network.messenger._handlers[UnitRequest] = asked
            b = await mesh.add("b", None, 0.6, state_dir=stored / "st-b")
            await mesh.settle()
            prompt = tuple(b.worker.model.tokenizer("The mesh is").input_ids)
            assert kept and not fetched & kept, "more may come, but nothing twice"
            assert [await written(b, prompt, GREEDY)] == await written_alone(stored / "t-qwen3", [prompt], [GREEDY])

    trio.run(main)
    assert before
    assert all(path.read_bytes() == content for path, content in before.items())


@pytest.mark.slow
def test_a_node_of_the_last_release_goes_on_by_itself_first(tmp_path: Path) -> None:
    """As after a power cut: ``b`` had got the model from ``a``, which is up later."""
    unpack("release_1/state-2", tmp_path)
    (directory,) = (tmp_path / "st-b" / "models").iterdir()
    before = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            b = await mesh.add("b", None, 0.2, state_dir=tmp_path / "st-b")
            assert b.status().model.digest == directory.name
            assert b.security.members == ["a", "b"]
            a = await mesh.add("a", tmp_path / "t-qwen3", 0.9, state_dir=tmp_path / "st-a")
            await mesh.settle()
            prompt = tuple(b.worker.model.tokenizer("The mesh is").input_ids)
            expected = await written_alone(tmp_path / "t-qwen3", [prompt], [GREEDY])
            assert [await written(b, prompt, GREEDY)] == [await written(a, prompt, GREEDY)] == expected

    trio.run(main)
    assert before
    assert all(path.read_bytes() == content for path, content in before.items())
