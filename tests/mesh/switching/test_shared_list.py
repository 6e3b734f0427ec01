"""The ledger's list of shared models follows switches, turns and stops."""

import msgspec

from meshmoe.lab.sim.switching import EXPERTS, FIRST, SMALL
from meshmoe.mesh.gossip.messages import pack_bitmap
from meshmoe.mesh.switching import machine as protocol
from meshmoe.mesh.switching.records import Ledger, Preparation

NEWER = msgspec.structs.replace(SMALL, digest="c" * 40)


def switch(machine, model, *, is_turn=False, loads=True):
    """Take a lone node through a switch, and return the shared models."""
    previous = machine.ledger.model or FIRST
    for event in (protocol.ModelDropped(), protocol.ModelChosen(previous.digest)):
        machine.handle(event, 0.0)
    machine.handle(protocol.Propose(model, previous, 0, is_turn=is_turn), 0.0)
    own = machine.ledger.last_id
    ready = Preparation(own, 1000, has_trunk=True, stored=pack_bitmap(range(EXPERTS)), ready=True)
    outcome = protocol.Coverage(1, complete=True) if loads else protocol.Failed(own, "it does not load")
    for event in (protocol.Prepared(ready), protocol.ModelDropped(), protocol.ModelChosen(model.digest), outcome):
        machine.handle(event, 0.0)
    return [one.ref for one in machine.ledger.shared_models]


def test_only_a_user_changes_the_list_and_its_default():
    machine = protocol.SwitchMachine(protocol.DEFAULT, "a", Ledger())
    assert switch(machine, SMALL, loads=False) == [FIRST]
    assert switch(machine, SMALL) == [SMALL, FIRST]
    assert switch(machine, FIRST, is_turn=True) == [SMALL, FIRST]
    assert machine.ledger.model == FIRST
    assert switch(machine, NEWER) == [NEWER, FIRST], "a new revision replaces the model of its name"
    before = machine.ledger
    machine.handle(protocol.Relist(before.shared_models[1:], 0, NEWER), 0.0)
    assert machine.ledger.model is None
    assert [one.ref for one in before.merged(machine.ledger).shared_models] == [FIRST]


def test_a_stored_ledger_without_a_list_shares_both_models_of_its_switch():
    machine = protocol.SwitchMachine(protocol.DEFAULT, "a", Ledger())
    switch(machine, SMALL)
    stored = msgspec.msgpack.encode([msgspec.to_builtins(machine.ledger.decided)[:9], None])
    assert [one.ref for one in msgspec.msgpack.decode(stored, type=Ledger).shared_models] == [SMALL, FIRST]
