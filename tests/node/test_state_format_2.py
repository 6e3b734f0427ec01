"""State directories with a model history open whole. Format 1, in ``release_1``, has no such file."""

from __future__ import annotations

import tarfile
from pathlib import Path

import trio

from meshmoe.model.bundled import bundled_model_dir
from meshmoe.node.instance.custody_driver import CustodyFile
from meshmoe.node.model_history import read_history
from meshmoe.node.node import Node
from tests.node.support import settings

HERE = Path(__file__).parent
"""``format_2`` has the state of node ``a``, whose mesh with ``b`` switched from the bundled model to ``t-qwen3``."""


def test_a_switched_node_keeps_its_mesh_its_model_and_its_claims(tmp_path: Path) -> None:
    for archive in (HERE / "release_1" / "model.tar.xz", HERE / "format_2" / "state.tar.xz"):
        with tarfile.open(archive) as files:
            files.extractall(tmp_path, filter="data")
    history, custody = read_history(tmp_path / "a"), CustodyFile(tmp_path / "a")
    switch = history.ledger.decided
    assert (switch.previous.name, switch.model.name, switch.by, switch.stage) == ("edge-12m", "t-qwen3", "a", "held")
    assert history.is_outdated("edge-12m") and history.called("edge-12m").ref.name == bundled_model_dir().name
    assert custody.state.model_digest == switch.model.digest
    custody.turn_to(switch.previous.digest)
    assert custody.state_for(switch.previous.digest, "a").claims()

    async def main() -> None:
        node = Node(settings(tmp_path, "a", tmp_path / "t-qwen3", 1.0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await node.ready.wait()
            assert (node.security.members, node.switcher.ledger) == (["a", "b"], history.ledger)
            node.stop()

    trio.run(main)
