"""A member whose connection stands is busy, and not silent. One whose port is closed has exited."""

from meshmoe.mesh.membership.config import LAN
from meshmoe.mesh.membership.events import MemberDead, MemberSuspect, Refused
from meshmoe.mesh.membership.messages import Probe, ProbeAck, ProbeRequest
from tests.mesh.membership.support import ALIVE, DEAD, SUSPECT, A, B, C, DrivenMachine, acks_of, kinds, sent, update_of


def connected(*members):
    bench = DrivenMachine(*members)
    bench.connected.update(members)
    return bench


def test_a_member_that_answers_late_again_and_again_is_never_suspected():
    bench = connected(A, B, C)
    for _ in range(5):
        assert kinds(bench.run(LAN.busy_s_max - 1, answer=acks_of(B, C))) == []
        assert kinds(bench.run(1, answer=acks_of(A, B, C))) == []
    assert bench.state(A) is ALIVE


def test_a_member_with_a_long_backlog_is_not_suspected_while_it_sends():
    bench = connected(A)
    for _ in range(2):
        assert kinds(bench.run(LAN.busy_s_max - 1)) == []
        bench.news(sender=A)


def test_a_busy_member_is_suspected_as_soon_as_its_connection_breaks():
    bench = connected(A, B)
    bench.run(5, answer=acks_of(B))
    bench.connected.remove(A)
    assert kinds(bench.run(LAN.probe_timeout_s, answer=acks_of(B))) == [MemberSuspect]


def test_a_member_whose_event_loop_hangs_is_declared_dead_in_the_end():
    bench = connected(A)
    bench.run(LAN.busy_s_max + 1)
    assert bench.state(A) is SUSPECT
    bench.run(LAN.busy_s_max + 1)
    assert bench.state(A) is DEAD


def test_the_accusations_of_others_do_not_convict_a_busy_member():
    bench = connected(A, B, C)
    bench.news(update_of(A, SUSPECT, accusers=[B, C]), sender=B)
    bench.run(LAN.busy_s_max - 1, answer=acks_of(B, C))
    assert bench.state(A) is SUSPECT


def test_a_member_whose_port_is_closed_is_dead_after_one_short_probe():
    bench = DrivenMachine(A, B)
    bench.do(Refused(A, 1))
    assert kinds(bench.run(LAN.probe_timeout_s, answer=acks_of(B))) == [MemberDead]


def test_a_member_that_refuses_only_this_node_stays_alive():
    bench = DrivenMachine(A, B)
    (request,) = sent(bench.do(Refused(A, 1)), ProbeRequest, B)
    bench.hear(B, ProbeAck(request.id, 0))
    assert kinds(bench.run(LAN.probe_timeout_s, answer=acks_of(B))) == []


def test_a_closed_port_says_nothing_about_a_later_run():
    bench = DrivenMachine(A, B)
    bench.do(Refused(A, 1))
    bench.learn(A, generation=2)
    bench.do(Refused(A, 1))
    bench.run(LAN.probe_timeout_s, answer=acks_of(B))
    assert bench.state(A) is ALIVE


def test_a_busy_member_gets_one_probe_per_window():
    bench = connected(A, B, C)
    windows = 10
    effects = bench.run(windows * LAN.probe_window_s, answer=acks_of(B, C))
    assert windows / 2 <= len(sent(effects, Probe, A)) <= windows


def test_a_helper_probes_a_busy_member_only_once():
    bench = connected(A, B)
    effects = bench.hear(B, ProbeRequest(1, A, 1, round(1000 * LAN.probe_window_s)))
    (probe,) = sent(effects, Probe, A)
    later = sent(bench.run(LAN.probe_window_s, answer=acks_of(B)), Probe, A)
    assert probe.id not in [one.id for one in later]


def test_helpers_are_asked_about_a_member_whose_answers_cannot_reach_this_node():
    bench = connected(A, B)
    assert sent(bench.run(3 * LAN.probe_window_s, answer=acks_of(B)), ProbeRequest, B)
