"""The ledger's merge, and single decisions of the switching machine."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.ids import NodeId
from meshmoe.library.history import HISTORY_FILE, read_history
from meshmoe.mesh.gossip.values import pack, unpack
from meshmoe.mesh.switching.machine import (
    DEFAULT,
    Coverage,
    Failed,
    Fetch,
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
    Outcome,
    Preparation,
    Switch,
    SwitchReport,
)
from meshmoe.mesh.switching.shares import share_of

A, B = NodeId("a"), NodeId("b")
OLD, NEW = (ModelRef(digit * 40, name, "", 1, None, 1, 8, 80, 10) for digit, name in (("0", "old"), ("1", "new")))


def switches(*outcomes: Outcome | None):
    models = st.sampled_from([OLD, NEW])
    return st.none() | st.builds(
        Switch, st.integers(1, 3), st.sampled_from("ab"), models, models, outcome=st.sampled_from(outcomes)
    )


LEDGERS = st.builds(Ledger, switches(None, *Outcome), switches(None, Outcome.FAILED)).map(Ledger().merged)


@given(LEDGERS, LEDGERS, LEDGERS)
def test_ledgers_merge_in_any_order(one: Ledger, other: Ledger, third: Ledger) -> None:
    assert one.merged(other) == other.merged(one) == one.merged(other).merged(one)
    assert one.merged(other).merged(third) == one.merged(other.merged(third))


def test_a_refused_proposal_does_not_undo_a_switch_made_elsewhere() -> None:
    done = Ledger(Switch(1, A, NEW, OLD, outcome=Outcome.HELD))
    assert done.merged(Ledger(proposed=Switch(2, B, OLD, OLD, outcome=Outcome.FAILED))).model == NEW
    assert done.merged(Ledger(Switch(1, A, NEW, OLD, outcome=Outcome.FAILED))).model == NEW


def test_the_largest_records_fit_gossip_and_invalid_ones_are_ignored() -> None:
    name, text, size = "\U0001f600" * NAME_CHARS_MAX, "\U0001f600" * TEXT_CHARS_MAX, (1 << 50) - 1
    model = ModelRef("f" * 40, name, name, size, "f" * 40, size, EXPERTS_MAX, size, size)
    model = msgspec.structs.replace(model, revision="f" * 64, expert_file_bytes=size, other_file_bytes=size)
    decided, proposed = (
        Switch(1 << 61, "n" * 63, model, model, True, one, text) for one in (Outcome.HELD, Outcome.FAILED)
    )
    preparation = Preparation(decided.id, size, True, b"\xff" * (EXPERTS_MAX // 8), size, size, True, text)
    for key, value in (("ledger", Ledger(decided, proposed)), ("switch", SwitchReport("f" * 40, preparation))):
        assert unpack(key, pack(value)) == value
    assert unpack("ledger", msgspec.msgpack.encode([proposed, decided])) is None


def proposing(own: Preparation, peer: Preparation | None) -> tuple[SwitchMachine, list]:
    machine = SwitchMachine(DEFAULT, A, Ledger())
    machine.handle(ModelChosen(OLD.digest), 0.0)
    machine.handle(PeersChanged({B: SwitchReport(OLD.digest, peer)}), 0.0)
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
    assert not any(isinstance(effect, Fetch) for effect in effects)
    machine.handle(Wake(), machine.next_deadline())
    assert machine.ledger.model is None
    assert machine.ledger.proposed.failure.startswith(reason)
    kind = "capacity" if reason.startswith("it needs") else "files" if reason.startswith("no running") else "failed"
    assert machine.ledger.proposed.outcome == kind


def test_a_decision_outdates_the_nodes_model_until_it_is_reverted() -> None:
    machine, _ = proposing(ready(stored=b"\x0f"), ready(stored=b"\xf0"))
    assert (machine.ledger.model, machine.is_outdated) == (NEW, True)
    machine.handle(Failed(machine.ledger.decided.id, "it does not load"), 1.0)
    assert (machine.ledger.stage_of(machine.ledger.decided), machine.is_outdated) == ("reverted", False)
    assert machine.next_deadline() == float("inf")


@pytest.mark.parametrize("stage", ["preparing", "refused", "loading", "reverted", "held"])
def test_a_stored_stage_of_an_earlier_release_is_read(tmp_path, stage: str) -> None:
    switch = [7, A, NEW, OLD, False, stage, "why" if stage in ("refused", "reverted") else ""]
    stored = [None, switch] if stage in ("preparing", "refused") else [switch, None]
    content = {"ledger": stored, "choice": {"model": OLD, "ledger": stored}}
    (tmp_path / HISTORY_FILE).write_bytes(msgspec.msgpack.encode(content))
    history = read_history(tmp_path)
    for ledger in (history.ledger, history.choice.ledger):
        assert ledger.stage_of(ledger.latest) == stage


def test_coverage_of_the_old_model_does_not_count_as_held() -> None:
    machine, _ = proposing(ready(), ready())
    machine.handle(Coverage(0, complete=True), 1.0)
    assert machine.ledger.needed() == {OLD.digest, NEW.digest}


def test_a_proposer_that_restarts_withdraws_its_proposal() -> None:
    ledger = Ledger(proposed=Switch(7, A, NEW, OLD))
    assert SwitchMachine(DEFAULT, A, ledger).ledger.preparing is None
    assert SwitchMachine(DEFAULT, B, ledger).ledger.preparing is not None


def test_a_slow_clock_still_proposes_a_later_switch() -> None:
    machine = SwitchMachine(DEFAULT, A, Ledger(Switch(1000, B, OLD, NEW, outcome=Outcome.HELD)))
    machine.handle(Propose(NEW, OLD, wall_ms=5), 0.0)
    assert machine.ledger.preparing.number == 1001


@given(st.lists(st.integers(1, 10), min_size=1, max_size=5))
def test_the_shares_cover_a_model_that_fits(places: list[int]) -> None:
    capacities = {NodeId(f"n{number}"): 10 * count for number, count in enumerate(places)}
    shares = {node: share_of(node, capacities, NEW) for node in capacities}
    assert all(10 * len(share) <= capacities[node] for node, share in shares.items())
    assert set().union(*shares.values()) == set(range(min(8, sum(places))))
