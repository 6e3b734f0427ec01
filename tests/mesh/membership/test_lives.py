"""Later and earlier lives of a name, farewells, and two nodes that live under one name."""

import math

from meshmoe.mesh.membership.config import LAN
from meshmoe.mesh.membership.events import (
    Connect,
    Disconnect,
    Farewell,
    FarewellFinished,
    MemberAlive,
    MemberDead,
    MemberLeft,
    NameConflict,
)
from meshmoe.mesh.membership.messages import MemberNews, MemberState, Probe
from tests.mesh.membership.support import (
    ALIVE,
    DEAD,
    GENERATION,
    LEFT,
    ME,
    A,
    B,
    C,
    DrivenMachine,
    acks_of,
    address,
    kinds,
    sent,
    update_of,
)


def test_a_later_run_replaces_the_earlier_at_once():
    bench = DrivenMachine(A, B)
    effects = bench.news(update_of(B, generation=2, port=4))
    assert kinds(effects) == [MemberDead, Connect, MemberAlive]
    assert [m.updates[0].generation for m in sent(effects, MemberNews, B)] == [2]  # the earlier life hears why
    assert bench.machine._table.present_count == 3


def test_an_update_about_an_earlier_run_changes_nothing():
    bench = DrivenMachine(A)
    bench.learn(B, generation=2)
    for state in MemberState:
        assert not kinds(bench.news(update_of(B, state, generation=1, incarnation=9)))
    assert bench.state(B) is ALIVE


def test_a_farewell_is_not_a_death():
    bench = DrivenMachine(A, B)
    effects = bench.news(update_of(B, LEFT))
    assert kinds(effects) == [MemberLeft, Disconnect]
    assert bench.machine._table.present_count == 2
    assert not kinds(bench.news(update_of(B, ALIVE, incarnation=5)))
    assert kinds(bench.news(update_of(B, ALIVE, generation=2))) == [Connect, MemberAlive]


def test_leaving_notifies_all_members_and_ends():
    bench = DrivenMachine(A, B)
    effects = [*bench.do(Farewell()), *bench.run(3)]
    for peer in (A, B):
        farewells = sent(effects, MemberNews, peer)
        assert len(farewells) == LAN.leave_repeats
        assert {(m.updates[0].node, m.updates[0].state) for m in farewells} == {(ME, LEFT)}
    assert effects[-1] == FarewellFinished()
    assert bench.machine.next_deadline() == math.inf
    assert bench.learn(C) == []


def test_a_leaving_node_does_not_refute():
    bench = DrivenMachine(A)
    bench.do(Farewell())
    bench.news(update_of(ME, DEAD, generation=GENERATION))
    assert bench.machine._local.incarnation == 0


def test_a_later_run_with_the_same_name_silences_this_node():
    bench = DrivenMachine(A)
    (conflict,) = bench.news(update_of(ME, generation=GENERATION + 1, port=77))
    assert conflict.yields
    assert (conflict.generation, conflict.other.generation) == (GENERATION, GENERATION + 1)
    assert conflict.other.endpoints == address(77)
    assert bench.run(10) == []
    assert bench.machine.next_deadline() == math.inf


def test_an_earlier_run_that_still_sends_is_reported_once():
    bench = DrivenMachine(A)
    origin = update_of(ME, generation=GENERATION - 1, port=88)
    effects = bench.hear(ME, Probe(7, 1, origin), generation=GENERATION - 1)
    assert [(e.generation, e.yields) for e in effects if isinstance(e, NameConflict)] == [(GENERATION - 1, False)]
    assert bench.hear(ME, Probe(7, 1, origin), generation=GENERATION - 1) == []


def test_third_parties_report_two_living_nodes_but_not_messages_in_flight():
    bench = DrivenMachine(A)
    bench.learn(B, generation=2)
    old = Probe(7, GENERATION, update_of(B, generation=1))
    assert bench.hear(B, old, generation=1) == []
    bench.run(LAN.conflict_grace_s + 1, answer=acks_of(A, B))
    assert kinds(bench.hear(B, old, generation=1)) == [NameConflict]
    assert bench.hear(B, old, generation=1) == []
