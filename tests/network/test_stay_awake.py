"""A node prevents idle sleep while its peers rely on it."""

import logging
from contextlib import contextmanager, nullcontext
from functools import partial

import pytest
import trio
import trio.testing

from meshmoe.core.system import system
from meshmoe.network.stay_awake import CHECK_S, GRACE_S, stay_awake
from meshmoe.status.schema import PeerStatus


def peer(state="alive", *, is_self=False, experts=8):
    sizes = {"capacity_bytes": 1, "held_bytes": 1, "experts_held": experts}
    return PeerStatus(node="a", state=state, is_self=is_self, address="", **sizes)


SELF = peer(is_self=True)


def awake_after(monkeypatch, *phases):
    """Each phase has the peers, whether the machine is on battery, and a duration."""
    held, found, now = [], [], {}

    @contextmanager
    def prevent():
        held.append(1)
        try:
            yield
        finally:
            held.pop()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stay_awake, lambda: now["peers"])
            for now["peers"], now["battery"], seconds in phases:
                await trio.sleep(seconds + 1)
                found.append(bool(held))
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(system, "prevent_idle_sleep", prevent)
    monkeypatch.setattr(system, "is_on_battery", lambda: now["battery"])
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert not held
    return found


@pytest.mark.parametrize(
    ("peers", "battery", "awake"),
    [
        ([SELF, peer()], False, True),
        ([SELF, peer("suspect")], False, True),
        ([peer("joining", is_self=True, experts=0), peer()], False, True),
        ([SELF, peer()], True, False),
        ([SELF], False, False),
        ([SELF, peer("dead"), peer("left")], False, False),
        ([peer(is_self=True, experts=0), peer()], False, False),
        ([], False, False),
    ],
)
def test_when_a_machine_stays_awake(peers, battery, awake, monkeypatch):
    assert awake_after(monkeypatch, (peers, battery, CHECK_S)) == [awake]


def test_it_outlasts_the_restart_of_a_peer_but_not_unplugging(monkeypatch):
    both, alone = [SELF, peer()], [SELF, peer("dead")]
    phases = (both, False, 0), (alone, False, GRACE_S / 2), (alone, False, GRACE_S), (both, False, CHECK_S)
    assert awake_after(monkeypatch, *phases, (both, True, CHECK_S)) == [True, True, False, True, False]


@pytest.mark.parametrize("later", [False, True])
def test_a_system_that_refuses_costs_one_warning(monkeypatch, later):
    def refuse():
        raise PermissionError("denied")

    async def main():
        with trio.move_on_after(3 * GRACE_S):
            await stay_awake(lambda: [SELF, peer()])

    monkeypatch.setattr(system, "prevent_idle_sleep", partial(nullcontext, refuse) if later else refuse)
    monkeypatch.setattr(system, "is_on_battery", lambda: False)
    warnings = []
    monkeypatch.setattr(
        logging.getLogger("meshmoe.network.stay_awake"), "warning", lambda *words: warnings.append(words)
    )
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(warnings) == 1 and "--allow-sleep" in warnings[0][0]
