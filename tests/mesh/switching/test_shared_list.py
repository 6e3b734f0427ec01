"""The ledger's list of shared models follows switches, turns and stops."""

from functools import reduce
from itertools import permutations

import msgspec
import pytest

from meshmoe.lab.sim.protocols.table.switching import EXPERTS, FIRST, SMALL
from meshmoe.mesh.gossip.values import pack_bitmap
from meshmoe.mesh.switching import machine as protocol
from meshmoe.mesh.switching.records import NO_MODEL, Ledger, Preparation, SharedList, SharedRef

NEWER = msgspec.structs.replace(SMALL, digest="c" * 40)
THIRD = msgspec.structs.replace(SMALL, digest="d" * 40, name="third")
FOURTH = msgspec.structs.replace(SMALL, digest="e" * 40, name="fourth")


def switch(machine, model, *, is_turn=False, loads=True):
    """Take a lone node through a switch, and return the shared models."""
    previous = machine.ledger.model or (NO_MODEL if machine.ledger.decided else FIRST)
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
    machine.handle(protocol.Unshare(NEWER, 0), 0.0)
    assert machine.ledger.model is None
    assert [one.ref for one in before.merged(machine.ledger).shared_models] == [FIRST]


def test_a_stored_ledger_without_a_list_shares_both_models_of_its_switch():
    machine = protocol.SwitchMachine(protocol.DEFAULT, "a", Ledger())
    switch(machine, SMALL)
    number, by, model, previous, *rest = msgspec.msgpack.decode(msgspec.msgpack.encode(machine.ledger.decided))[:9]
    stored = msgspec.msgpack.encode([[number, by, model[:16], previous[:16], *rest], None])  # without `ModelRef.files`
    assert [one.ref for one in msgspec.msgpack.decode(stored, type=Ledger).shared_models] == [SMALL, FIRST]


def apart(*names):
    """Return nodes that share THIRD, SMALL and FIRST, and hear nothing from each other."""
    machine = protocol.SwitchMachine(protocol.DEFAULT, "a", Ledger())
    switch(machine, SMALL)
    switch(machine, THIRD)
    return [protocol.SwitchMachine(protocol.DEFAULT, name, machine.ledger) for name in names]


def test_changes_during_a_partition_all_count_in_any_order():
    a, b, c, d = apart("a", "b", "c", "d")
    a.handle(protocol.Unshare(FIRST, 0), 0.0)
    b.handle(protocol.Unshare(SMALL, 0), 0.0)
    switch(c, FOURTH)
    switch(d, fifth := msgspec.structs.replace(SMALL, digest="f" * 40, name="fifth"))
    (merged,) = {reduce(Ledger.merged, order) for order in permutations([one.ledger for one in (a, b, c, d)])}
    assert [one.ref for one in merged.shared_models] == [fifth, FOURTH, THIRD]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(merged), type=Ledger) == merged


def test_a_model_that_gets_its_turn_while_another_node_unshares_it_is_not_served():
    a, b = apart("a", "b")
    switch(a, SMALL, is_turn=True)
    b.handle(protocol.Unshare(SMALL, 0), 0.0)
    for one, other in ((a, b.ledger), (b, a.ledger)):
        one.handle(protocol.LedgerReceived(other), 0.0)
    assert (a.ledger, a.ledger.model) == (b.ledger, None)
    assert [one.ref for one in a.ledger.shared_models] == [THIRD, FIRST]
    assert switch(a, SMALL) == [SMALL, THIRD, FIRST]


def test_a_stored_list_keeps_its_order_and_what_it_has_dropped():
    (machine,) = apart("a")
    decided = machine.ledger.decided
    listed = SharedList((decided.number + 1, "a"), (SharedRef(FIRST), SharedRef(THIRD)))
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode([decided, None, listed]), type=Ledger)
    machine = protocol.SwitchMachine(protocol.DEFAULT, "a", stored)
    assert [one.ref for one in stored.shared_models] == [FIRST, THIRD]
    machine.handle(protocol.Unshare(FIRST, 0), 0.0)
    assert switch(machine, FOURTH) == [FOURTH, THIRD]


@pytest.mark.parametrize(
    ("name", "hub_name", "revision", "is_replaced"),
    [
        ("acme/chat", "acme/chat", "1" * 40, True),
        ("acme/chat@beta", "acme/chat", "1" * 40, False),
        ("acme/chat", "", "", False),
        ("chat", "acme/chat", "1" * 40, False),
    ],
)
def test_only_a_download_that_an_update_has_replaced_may_be_deleted(name, hub_name, revision, is_replaced):
    old = msgspec.structs.replace(SMALL, name=name, hub_name=hub_name, revision=revision)
    new = msgspec.structs.replace(NEWER, name=name.removesuffix("@beta"), hub_name="acme/chat", revision="2" * 40)
    machine = protocol.SwitchMachine(protocol.DEFAULT, "a", Ledger())
    switch(machine, old)
    switch(machine, new, loads=False)
    assert not machine.ledger.replaced_digests()
    switch(machine, new)
    assert machine.ledger.replaced_digests() == ({old.digest} if is_replaced else set())
    machine.handle(protocol.Unshare(new, 0), 0.0)
    assert not machine.ledger.replaced_digests(), "the files of a model that is no longer shared stay"
