"""Custody's state reaches the disk before the peers hear of it, and no expert waits for that."""

import threading

import pytest
import trio

from meshmoe.mesh.custody.events import Damaged
from meshmoe.sharing.drivers.custody.file import CustodyFile
from tests.model.store.stores import small_gguf
from tests.node.support import open_test_mesh


@pytest.mark.slow
def test_experts_load_while_the_state_is_written_and_are_claimed_only_afterwards(tmp_path, monkeypatch):
    model = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=4)
    may_write = threading.Event()
    is_blocked = threading.Event()
    write = CustodyFile.write

    def write_slowly(file, state):
        is_blocked.set()
        may_write.wait()
        write(file, state)

    async def until(condition):
        with trio.fail_after(60):
            while not condition():
                await trio.sleep(0.02)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 1.0)
            custody = node.worker.custody
            view = node.worker.placement.peers.view
            await until(lambda: view.nodes["a"].claimed == custody.on_disk)
            monkeypatch.setattr(CustodyFile, "write", write_slowly)
            try:
                for layer in (0, 1):
                    experts = custody.on_disk.in_layer(layer)
                    before = node.worker.pool.get(expert := experts.lowest())
                    custody.feed(Damaged(experts, is_usable=False))
                    await until(lambda: node.worker.pool.get(expert) not in (None, before))  # noqa: B023
                    await until(is_blocked.is_set)
                assert not view.nodes["a"].claimed.in_layer(0)
            finally:
                may_write.set()
            await until(lambda: view.nodes["a"].claimed == custody.on_disk)

    trio.run(main)
