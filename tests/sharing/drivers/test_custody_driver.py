"""Custody thinks in a thread of its own; the event loop must not look at what is half thought over."""

import threading

import trio

from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.model.bundled import bundled_model_dir
from tests.node.support import open_test_mesh


def test_status_lists_moves_without_reading_custody_while_it_computes(tmp_path, monkeypatch):
    read, asked_on = CustodyMachine.moves.fget, set()

    def moves(machine):
        asked_on.add(threading.current_thread())
        return read(machine)

    monkeypatch.setattr(CustodyMachine, "moves", property(moves))

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("ant", bundled_model_dir(), 1.0)
            await mesh.settle()
            return node.status()

    status = trio.run(live)
    assert status.custody.migrations == len(status.migrations) == 0
    assert asked_on
    assert threading.main_thread() not in asked_on
