"""State directories of format 2 open whole. Format 1, in ``release_1``, has no model history and no packed experts."""

from __future__ import annotations

from pathlib import Path

import trio

from meshmoe.library.history import read_history
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.store.partial import PartialStore
from meshmoe.native.packed_format import origin_of
from meshmoe.sharing.drivers.custody.driver import CustodyFile
from tests.model.store.stores import map_small_experts, watch_received
from tests.node.stored_formats import unpack
from tests.node.support import GREEDY, make_node, open_test_mesh, settings, written, written_alone


def test_a_switched_node_keeps_its_mesh_its_model_and_its_claims(tmp_path: Path) -> None:
    """The mesh of ``a`` and ``b`` has switched from the bundled model to ``t-qwen3``."""
    unpack("format_2/state", tmp_path)
    history, custody = read_history(tmp_path / "a"), CustodyFile(tmp_path / "a")
    switch = history.ledger.decided
    assert (switch.previous.name, switch.model.name, switch.by, switch.outcome) == ("edge-12m", "t-qwen3", "a", "held")
    assert bundled_model_dir().name in [known.ref.name for known in history.models]
    assert custody.state.model_digest == switch.model.digest
    custody.change_to(switch.previous.digest)
    assert custody.state_for(switch.previous.digest, "a").claims()

    async def main() -> None:
        node = make_node(settings(tmp_path, "a", tmp_path / "t-qwen3", 1.0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await node.ready.wait()
            assert (node.security.members, node.switcher.ledger) == (["a", "b"], history.ledger)
            node.stop()

    trio.run(main)


def test_packed_experts_are_kept_and_get_their_origin(tmp_path: Path, monkeypatch) -> None:
    """Release 5c96c0ed wrote these directories: ``b`` has a few experts from ``a``, which has the checkpoint."""
    map_small_experts(monkeypatch)
    unpack("format_2/packed", tmp_path)
    (directory,) = (tmp_path / "st-b" / "models").iterdir()
    files = list(directory.glob("experts/*"))
    kept = PartialStore.open(directory).stored_experts()
    assert len(files) == len(kept) > 0
    assert not any(map(origin_of, files))
    fetched = watch_received(monkeypatch)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("a", tmp_path / "t-qwen3", 0.5, state_dir=tmp_path / "st-a")
            b = await mesh.add("b", None, 1.0, state_dir=tmp_path / "st-b")
            with trio.fail_after(60):
                while len(b.worker.pool.weights()) < len(b.worker.model.experts) or not all(map(origin_of, files)):
                    await trio.sleep(0.05)
            prompt = (5, 6, 7)
            assert [await written(b, prompt, GREEDY)] == await written_alone(tmp_path / "t-qwen3", [prompt], [GREEDY])

    trio.run(main)
    assert all(unit.kind == "expert" and unit.expert_id not in kept for unit in fetched)


def test_packed_experts_with_digests_are_kept_and_give_the_recorded_tokens(tmp_path: Path, monkeypatch) -> None:
    """Release 3c902fb4 wrote these directories and generated these tokens. They also have a roster each."""
    map_small_experts(monkeypatch)
    unpack("format_2/digests", tmp_path)
    (directory,) = (tmp_path / "st-b" / "models").iterdir()
    kept = PartialStore.open(directory).stored_experts()
    assert kept and all(map(origin_of, directory.glob("experts/*")))
    fetched = watch_received(monkeypatch)

    async def main() -> list[int]:
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("a", tmp_path / "t-qwen3", 0.9, state_dir=tmp_path / "st-a")
            b = await mesh.add("b", None, 0.2, state_dir=tmp_path / "st-b")
            await mesh.settle()
            return [token for token, _ in await written(b, (5, 6, 7), GREEDY)]

    assert trio.run(main) == [183, 10, 10, 10, 10, 10, 131, 131, 109, 10, 131, 136]
    assert all(unit.kind == "expert" and unit.expert_id not in kept for unit in fetched)
