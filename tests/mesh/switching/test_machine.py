"""The ledger's merge, and single decisions of the switching machine."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.messages import pack, unpack
from meshmoe.mesh.switching.machine import (
    DEFAULT,
    Admit,
    ChangeModel,
    Coverage,
    Drained,
    Fetch,
    LedgerReceived,
    ModelChosen,
    PeersChanged,
    Prepared,
    Propose,
    SwitchMachine,
    Wake,
)
from meshmoe.mesh.switching.records import (
    EXPERTS_MAX,
    NAME_CHARS_MAX,
    TEXT_CHARS_MAX,
    Ledger,
    ModelRef,
    Preparation,
    Switch,
    SwitchReport,
)
from meshmoe.mesh.switching.shares import share_of

A, B = NodeId("a"), NodeId("b")
OLD, NEW = (ModelRef(digit * 40, name, "", 1, None, 1, 8, 80, 10) for digit, name in (("0", "old"), ("1", "new")))


def switches(*stages: str):
    models = st.sampled_from([OLD, NEW])
    return st.none() | st.builds(
        Switch, st.integers(1, 3), st.sampled_from("ab"), models, models, stage=st.sampled_from(stages)
    )


LEDGERS = st.builds(Ledger, switches("loading", "reverted", "held"), switches("preparing", "refused")).map(
    Ledger().merged
)


@given(LEDGERS, LEDGERS, LEDGERS)
def test_ledgers_merge_in_any_order(one: Ledger, other: Ledger, third: Ledger) -> None:
    assert one.merged(other) == other.merged(one) == one.merged(other).merged(one)
    assert one.merged(other).merged(third) == one.merged(other.merged(third))


def test_a_refused_proposal_does_not_undo_a_switch_made_elsewhere() -> None:
    done = Ledger(Switch(1, A, NEW, OLD, stage="held"))
    assert done.merged(Ledger(proposed=Switch(2, B, OLD, OLD, stage="refused"))).model == NEW
    assert done.merged(Ledger(Switch(1, A, NEW, OLD, stage="reverted"))).model == NEW


def test_the_largest_records_fit_gossip_and_invalid_ones_are_ignored() -> None:
    name, text, size = "\U0001f600" * NAME_CHARS_MAX, "\U0001f600" * TEXT_CHARS_MAX, (1 << 50) - 1
    model = ModelRef("f" * 40, name, name, size, "f" * 40, size, EXPERTS_MAX, size, size)
    model = msgspec.structs.replace(model, revision="f" * 64, expert_file_bytes=size, other_file_bytes=size)
    decided, proposed = (Switch(1 << 61, "n" * 63, model, model, True, stage, text) for stage in ("held", "refused"))
    preparation = Preparation(decided.id, size, True, b"\xff" * (EXPERTS_MAX // 8), size, size, True, text)
    for key, value in (("ledger", Ledger(decided, proposed)), ("switch", SwitchReport("f" * 40, True, preparation))):
        assert unpack(key, pack(value)) == value
    assert unpack("ledger", msgspec.msgpack.encode([proposed, decided])) is None


def proposing(own: Preparation, peer: Preparation | None) -> tuple[SwitchMachine, list]:
    machine = SwitchMachine(DEFAULT, A, Ledger())
    machine.handle(ModelChosen(OLD.digest), 0.0)
    machine.handle(PeersChanged({B: SwitchReport(OLD.digest, False, peer)}), 0.0)
    machine.handle(Propose(NEW, OLD, 7), 0.0)
    return machine, machine.handle(Prepared(own), 0.0)


def ready(capacity_bytes: int = 40, stored: bytes = b"\xff", **changes) -> Preparation:
    return msgspec.structs.replace(Preparation((7, A), capacity_bytes, True, stored, ready=True), **changes)


@pytest.mark.parametrize(
    ("own", "peer", "reason"),
    [
        (ready(45), ready(39), "it needs 80 B of capacity, and the mesh has 70 B"),
        (ready(stored=b"\x0f"), ready(stored=b"\x3c"), "no running node has 2 of its 8 experts"),
        (ready(has_trunk=False, ready=False), ready(has_trunk=False, ready=False), "no running node has its files"),
        (ready(arithmetic="float32"), ready(arithmetic="bfloat16"), "a and b would compute it differently"),
        (ready(), None, "no progress for 300 s on b"),
    ],
)
def test_reasons_to_refuse(own: Preparation, peer: Preparation | None, reason: str) -> None:
    machine, effects = proposing(own, peer)
    assert not any(isinstance(effect, Fetch | Admit) for effect in effects)
    machine.handle(Wake(), machine.next_deadline())
    assert machine.ledger.model is None
    assert machine.ledger.proposed.failure.startswith(reason)


def test_a_node_computes_for_its_peers_until_they_have_drained() -> None:
    machine, effects = proposing(ready(stored=b"\x0f"), ready(stored=b"\xf0"))
    assert (machine.ledger.model, effects[-1]) == (NEW, Admit(requests=False))
    assert ChangeModel() not in machine.handle(Drained(), 1.0)
    assert machine.busy_nodes() == [B]
    assert ChangeModel() in machine.handle(PeersChanged({B: SwitchReport(OLD.digest, drained=True)}), 2.0)


def test_a_revert_during_the_drain_keeps_the_run() -> None:
    machine, _ = proposing(ready(), ready())
    reverted = Ledger(msgspec.structs.replace(machine.ledger.decided, stage="reverted"))
    assert machine.handle(LedgerReceived(reverted), 1.0)[1:] == [Admit(requests=True)]
    assert machine.next_deadline() == float("inf")


def test_coverage_of_the_old_model_does_not_count_as_held() -> None:
    machine, _ = proposing(ready(), ready())
    machine.handle(Coverage(0, complete=True), 1.0)
    assert machine.ledger.needed() == {OLD.digest, NEW.digest}


def test_a_proposer_that_restarts_withdraws_its_proposal() -> None:
    ledger = Ledger(proposed=Switch(7, A, NEW, OLD))
    assert SwitchMachine(DEFAULT, A, ledger).ledger.preparing is None
    assert SwitchMachine(DEFAULT, B, ledger).ledger.preparing is not None


def test_a_slow_clock_still_proposes_a_later_switch() -> None:
    machine = SwitchMachine(DEFAULT, A, Ledger(Switch(1000, B, OLD, NEW, stage="held")))
    machine.handle(Propose(NEW, OLD, wall_ms=5), 0.0)
    assert machine.ledger.preparing.number == 1001


@given(st.lists(st.integers(1, 10), min_size=1, max_size=5))
def test_the_shares_cover_a_model_that_fits(places: list[int]) -> None:
    capacities = {NodeId(f"n{number}"): 10 * count for number, count in enumerate(places)}
    shares = {node: share_of(node, capacities, NEW) for node in capacities}
    assert all(10 * len(share) <= capacities[node] for node, share in shares.items())
    assert set().union(*shares.values()) == set(range(min(8, sum(places))))
