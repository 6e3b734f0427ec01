"""Single decisions about a download, and the records of removals."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import pack, unpack
from meshmoe.mesh.switching.download import Downloaded, DownloadMachine, Finished, ReportsChanged
from meshmoe.mesh.switching.machine import DEFAULT, Fetch, Prepare, Prepared, Propose, SwitchMachine, Wake
from meshmoe.mesh.switching.records import (
    EXPERTS_MAX,
    NAME_CHARS_MAX,
    NO_MODEL,
    TEXT_CHARS_MAX,
    DownloadReport,
    FileDigests,
    Ledger,
    ModelRef,
    Outcome,
    Preparation,
    Switch,
)
from meshmoe.mesh.switching.removals import NAMES_BYTES_MAX, DiskReport, Removal, merged

A = NodeId("a")
B = NodeId("b")
MODEL = ModelRef("1" * 40, "acme/chat", "acme/chat", 0, None, 1, 8, 80, 10, expert_file_bytes=80)


def downloading(**changes):
    """Return the proposer's machine once both nodes have reported, and its last effects."""
    machine = DownloadMachine(DEFAULT, A)
    machine.handle(ReportsChanged({B: None}), 0.0)
    machine.handle(Propose(MODEL, NO_MODEL, 7), 0.0)
    preparation = Preparation((7, A), 50, True, **changes)
    machine.handle(Prepared(preparation), 0.0)
    return machine, machine.handle(ReportsChanged({B: DownloadReport(machine.latest, preparation)}), 0.0)


def test_nothing_is_downloaded_unless_it_fits():
    assert downloading()[1] == [Fetch(())]
    machine, effects = downloading(disk_bytes=30)
    assert effects == []
    machine.handle(Wake(), machine.next_deadline())
    assert "the nodes' disks lack 20 B" in machine.latest.failure


def test_only_the_hubs_client_limits_the_wait_for_the_hub():
    assert downloading()[0].next_deadline() == DEFAULT.stall_s
    assert downloading(awaits_hub=True)[0].next_deadline() == float("inf")


def test_the_proposer_switches_once_whichever_node_has_verified_the_parts():
    machine, _ = downloading()
    peer = DownloadMachine(DEFAULT, B)
    peer.handle(ReportsChanged({A: machine.report}), 0.0)
    assert peer.handle(Downloaded((7, A), msgspec.structs.replace(MODEL, digest="2" * 40)), 1.0) == [Prepare(None)]
    assert machine.handle(ReportsChanged({B: peer.report}), 1.0) == [Prepare(None), Finished(peer.latest)]
    assert machine.handle(Wake(), 2.0) == []


def test_a_proposer_that_restarts_withdraws_its_download():
    restarted = DownloadMachine(DEFAULT, A)
    assert restarted.handle(ReportsChanged({B: downloading()[0].report}), 0.0) == []
    assert restarted.latest.has_failed


def test_a_download_in_the_ledger_of_an_earlier_release_is_never_decided():
    ledger = Ledger(proposed=Switch(7, A, MODEL, NO_MODEL, is_download=True))
    assert SwitchMachine(DEFAULT, B, ledger).ledger.preparing is None


NODES = st.frozensets(st.sampled_from("abc"))
REMOVALS = st.lists(st.builds(Removal, st.integers(1, 3), st.just("a"), st.just("acme/chat"), NODES)).map(merged)


@given(REMOVALS, REMOVALS, REMOVALS)
def test_removals_merge_in_any_order_and_never_ask_a_node_again(one, other, third):
    assert merged([*one, *other]) == merged([*other, *one, *one])
    assert merged([*merged([*one, *other]), *third]) == merged([*one, *merged([*other, *third])])
    left = {removal.id: removal.left for removal in merged([*one, *other])}
    assert all(left[removal.id] <= removal.left for removal in one)


def test_a_stored_removal_is_read():
    stored = bytes.fromhex("919707a161a3612f6291a16291a162c0a0")
    assert msgspec.msgpack.decode(stored, type=tuple[Removal, ...]) == (Removal(7, A, "a/b", {B}, {B}),)


def test_the_largest_reports_fit_gossip_and_keep_the_removals_that_are_left():
    size = (1 << 50) - 1
    name = "n" * NAME_CHARS_MAX
    text = "é" * TEXT_CHARS_MAX
    model = ModelRef("f" * 40, name, name, size, "f" * 40, size, EXPERTS_MAX, size, size, revision="f" * 64)
    model = msgspec.structs.replace(model, files=FileDigests(bytes(32), bytes(16)))
    download = Switch(1 << 61, "n" * 63, model, model, True, Outcome.FAILED, text, damaged_file=text)
    preparation = Preparation(download.id, size, True, b"\xff" * (EXPERTS_MAX // 8), size, size)
    pending = Removal(1, A, name, frozenset([B]))
    removals = merged([pending, *(Removal(number, A, name, frozenset()) for number in range(2, 100))])
    assert pending in removals
    disk = DiskReport(("n" * 62,) * (NAMES_BYTES_MAX // 64), True, removals, text)
    for key, value in (("download", DownloadReport(download, preparation)), ("disk", disk)):
        assert unpack(key, pack(value)) == value
