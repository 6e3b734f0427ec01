"""Membership over the real transport."""

from dataclasses import replace
from random import Random

import trio

from meshmoe.core.messages import Lane
from meshmoe.mesh.membership.config import LAN
from meshmoe.mesh.membership.events import Learned, MemberAlive, MemberDead, MemberSuspect
from meshmoe.network.membership_driver import MembershipDriver
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.transport.support import LENIENT_KNOBS, A, B, trio_test, until

HASTY = replace(LAN, probe_interval_s=0.02, probe_window_s=0.05, probe_timeout_s=0.02, probe_retry_s=0.02)


@trio_test
async def test_a_peer_that_reads_nothing_is_suspected_only_when_its_process_has_gone():
    changes = []
    async with open_zmq_transport(A, 1, knobs=LENIENT_KNOBS) as a, trio.open_nursery() as nursery:
        messenger = Messenger(a)
        hooks = {"is_idle": bool, "on_change": lambda change: changes.append(type(change)), "on_conflict": print}
        driver = MembershipDriver(messenger, HASTY, A, 1, a.endpoints, Random(0), **hooks)
        nursery.start_soon(messenger.run)
        nursery.start_soon(driver.run)
        async with open_zmq_transport(B, 1) as b:
            driver.feed(Learned(B, 1, b.endpoints))
            await until(lambda: a.connected(B, Lane.CONTROL))
            await until(lambda: a.stats(B).sent_parcels > 40)  # the probes of many windows
            assert changes == [MemberAlive]
        await until(lambda: MemberDead in changes, within_s=30)
        assert changes == [MemberAlive, MemberSuspect, MemberDead]
        nursery.cancel_scope.cancel()
