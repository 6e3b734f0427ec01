"""Connections move to the fastest of a peer's addresses, and return to it after an outage."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshmoe.core.messages import Endpoints, Lane
from meshmoe.network import link_probes
from meshmoe.network.activity import Activity
from meshmoe.network.link_probes import LinkProber, answer_probes
from meshmoe.network.peers import Changes, Peers
from meshmoe.tasks import next_beat
from meshmoe.transport.base import Parcel, UnreachableError
from meshmoe.transport.codec import CODEC
from meshmoe.transport.link_rates import SAMPLES_KEPT, LinkRates
from meshmoe.transport.messages import LinkProbed
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.transport.support import A, B, contents, trio_test, until

IN_USE = SimpleNamespace(next_beat=next_beat)
"""The activity of a node that is never idle. Only requests make a node doubt a link."""

WIFI = (4e-3, 6e6)
CABLE = (0.3e-3, 117e6)


def peers_with_b():
    view = SimpleNamespace(generation=1, info=SimpleNamespace())
    return Peers(A, SimpleNamespace(nodes={B: view}), Changes(), None)


class Paths:
    """A transport and a messenger in virtual time. Each host has a round trip and a rate, or None while it is down."""

    def __init__(self, **links):
        self.links = links
        self.host = next(iter(links))
        self.moves = []
        self.sent_bytes = 0

    def on(self, _message_type, handler):
        self.confirm = handler

    def hosts_of(self, _peer):
        return list(self.links)

    def hosts_in_use(self, _peer):
        return {self.host}

    @asynccontextmanager
    async def open_path(self, peer, host):
        if self.links[host] is None:
            raise UnreachableError("no answer")
        rtt_s, rate = self.links[host]

        async def send(frames):
            probe = CODEC.decode([memoryview(frame) for frame in frames]).message
            self.sent_bytes += len(frames[1])
            await trio.sleep(len(frames[1]) / rate + rtt_s * probe.is_last)
            if probe.is_last:
                self.confirm(Parcel(peer, 1, []), SimpleNamespace(message=LinkProbed(probe.id)))

        yield send

    async def move(self, peer, host):
        async with self.open_path(peer, host):
            self.host = host
            self.moves.append(host)


def run(case, paths, peers):
    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(LinkProber(paths, paths, peers, IN_USE).run)
            await case()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_the_cable_is_used_beside_wi_fi_and_again_after_an_outage():
    paths = Paths(wifi=WIFI, cable=CABLE, elsewhere=None)
    peers = peers_with_b()

    async def case():
        await trio.sleep(3)
        assert paths.host == "cable"
        assert peers.rate_bytes_per_s(B) == pytest.approx(CABLE[1])
        await trio.sleep(60)
        sent_bytes = paths.sent_bytes
        await trio.sleep(600)
        assert paths.sent_bytes == sent_bytes, "links that work are not probed forever"
        paths.links["cable"] = None
        paths.host = "wifi"
        await trio.sleep(600)
        assert peers.rate_bytes_per_s(B) == pytest.approx(WIFI[1])
        paths.links["cable"] = CABLE
        await trio.sleep(link_probes.RETRY_S_MAX + 2)
        assert paths.moves == ["cable", "cable"]
        assert peers.rate_bytes_per_s(B) == pytest.approx(CABLE[1])

    run(case, paths, peers)


def test_a_link_is_left_only_when_it_has_become_clearly_slower():
    paths = Paths(one=(0.4e-3, 105e6), other=CABLE)
    peers = peers_with_b()

    async def case():
        await trio.sleep(60)
        assert not paths.moves
        for rate, moves in ((105e6, []), (1e6, ["other"])):  # a busy peer at first, and then a slow link
            paths.links["one"] = (0.4e-3, rate)
            for _ in range(SAMPLES_KEPT):
                peers.observe_transfer(B, 1_000_000, 1.0)
            assert peers.rate_bytes_per_s(B) > 100e6, "weights that yield to inference do not change the plan"
            await trio.sleep(60)
            assert paths.moves == moves
            assert peers.rate_bytes_per_s(B) > 100e6

    run(case, paths, peers)


@pytest.mark.parametrize("age_s", [2, 60])
@pytest.mark.parametrize("slow_bytes_per_s", [0.5e6, 20e6])
def test_a_doubted_link_shows_its_new_rate_within_seconds_and_later_its_recovery(age_s, slow_bytes_per_s):
    paths = Paths(only=CABLE)
    peers = peers_with_b()

    async def case():
        await trio.sleep(age_s)
        peers.rates.doubt(B)
        await trio.sleep(20)
        assert peers.rate_bytes_per_s(B) == pytest.approx(CABLE[1]), "doubt alone changes nothing"
        paths.links["only"] = (CABLE[0], slow_bytes_per_s)
        peers.rates.doubt(B)
        await trio.sleep(3)
        assert peers.rate_bytes_per_s(B) == pytest.approx(slow_bytes_per_s)
        await trio.sleep(300)
        paths.links["only"] = CABLE
        await trio.sleep(link_probes.RECHECK_S + 2)
        assert peers.rate_bytes_per_s(B) == pytest.approx(CABLE[1])
        sent_bytes = paths.sent_bytes
        await trio.sleep(600)
        assert paths.sent_bytes == sent_bytes

    run(case, paths, peers)


@trio_test
async def test_a_probe_on_real_sockets_gives_a_bandwidth(monkeypatch):
    monkeypatch.setattr(link_probes, "LOOK_S", 0.01)
    monkeypatch.setattr(link_probes, "REPEAT_S", (0.0,))
    peers = peers_with_b()
    async with open_zmq_transport(A, 1) as a, open_zmq_transport(B, 1) as b, trio.open_nursery() as nursery:
        a.connect(B, b.endpoints)
        b.connect(A, a.endpoints)
        asking = Messenger(a)
        answering = Messenger(b)
        answer_probes(answering, LinkRates())
        for part in (asking, answering, LinkProber(asking, a, peers, Activity())):
            nursery.start_soon(part.run)
        await until(lambda: peers.rate_bytes_per_s(B) is not None)
        assert not asking.faults and not answering.faults
        nursery.cancel_scope.cancel()


@trio_test
async def test_lanes_move_without_a_loss_and_can_still_fall_back():
    lost = []
    async with open_zmq_transport(A, 1) as a:
        a.on_lost(lambda *which: lost.append(which))
        async with open_zmq_transport(B, 1, "0.0.0.0") as b:
            a.connect(B, Endpoints("127.0.0.2", *map(b.endpoints.port, Lane), others=("127.0.0.3",)))
            await until(lambda: a.hosts_in_use(B))
            assert a.hosts_of(B) == ["127.0.0.2", "127.0.0.3"]
            for number in range(20):  # more than the connection takes while nobody reads
                await a.send(B, Lane.BULK, [bytes([number]) * (1 << 20)])
            await a.move(B, "127.0.0.3")
            assert a.hosts_in_use(B) == {"127.0.0.3"}
            await a.send(B, Lane.BULK, [bytes([20])])
            assert sorted([contents(await b.receive(Lane.BULK))[0][0] for _ in range(21)]) == list(range(21))
            assert not lost
        await until(lambda: set(lost) == {(B, lane) for lane in Lane})
        async with open_zmq_transport(B, 2, "127.0.0.2", b.endpoints):
            await until(lambda: a.hosts_in_use(B) == {"127.0.0.2"})
