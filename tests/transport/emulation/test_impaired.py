"""The impaired transport: times on a mock clock, exact; partitions; changes while running."""

import time
from contextlib import asynccontextmanager

import pytest
import trio

from meshmoe.core.config import LinkShape
from meshmoe.core.messages import Lane
from meshmoe.planning.topology import LINK_PRESETS
from meshmoe.transport.base import QueueFullError, UnreachableError
from meshmoe.transport.emulation.links import BREAK_AFTER_S, open_impaired_transport
from tests.lab.mock_clock import mock_clock_test
from tests.transport.memory import MemoryHub
from tests.transport.support import A, B, C, contents, fill, receive_all, trio_test

SHAPE = LinkShape(rtt_s=0.010, rate_bytes_per_s=1e6)


@asynccontextmanager
async def impaired_pair(shape=SHAPE, seed=1):
    hub = MemoryHub()
    async with (
        hub.attach(A, 1) as inner_a,
        hub.attach(B, 1) as inner_b,
        open_impaired_transport(inner_a, {B: shape}, seed) as a,
        open_impaired_transport(inner_b, {A: shape}, seed + 1) as b,
    ):
        a.connect(B, b.endpoints)
        b.connect(A, a.endpoints)
        yield a, b


@pytest.mark.parametrize("name", list(LINK_PRESETS))
@mock_clock_test
async def test_a_parcel_takes_half_a_round_trip_and_its_time_on_the_wire(name):
    shape = LINK_PRESETS[name]
    async with impaired_pair(shape) as (a, b):
        for size in (0, 100, 100_000):
            start_s = trio.current_time()
            a.post(B, Lane.DATA, [bytes(size)])
            await b.receive(Lane.DATA)
            expected_s = shape.rtt_s / 2 + size / shape.rate_bytes_per_s
            assert -1e-9 <= trio.current_time() - start_s - expected_s <= shape.jitter_s + 1e-6


@mock_clock_test
async def test_goodput_is_the_rate():
    async with impaired_pair() as (a, b), trio.open_nursery() as nursery:
        start_s = trio.current_time()

        async def send_all():
            for _ in range(50):
                await a.send(B, Lane.BULK, [bytes(1 << 20)])

        nursery.start_soon(send_all)
        await receive_all(b, Lane.BULK, 50)
        assert trio.current_time() - start_s == pytest.approx(50 * (1 << 20) / 1e6 + 0.005, abs=1e-3)


@mock_clock_test
async def test_probes_pass_a_transfer():
    async with impaired_pair() as (a, b), trio.open_nursery() as nursery:

        async def send_all():
            for _ in range(5):
                await a.send(B, Lane.BULK, [bytes(1 << 20)])

        nursery.start_soon(send_all)
        await trio.sleep(0.5)
        start_s = trio.current_time()
        a.post(B, Lane.CONTROL, [bytes(500)])
        await b.receive(Lane.CONTROL)
        assert trio.current_time() - start_s == pytest.approx(0.001 + 0.005, abs=1e-4)
        await receive_all(b, Lane.BULK, 5)


@mock_clock_test
async def test_a_short_partition_delays_and_a_long_one_breaks_the_connection():
    async with impaired_pair() as (a, b):
        a.block(B)
        a.post(B, Lane.CONTROL, [b"1"])
        b.post(A, Lane.CONTROL, [b"the other way"])
        assert contents(await a.receive(Lane.CONTROL)) == [b"the other way"]
        await trio.sleep(BREAK_AFTER_S - 0.5)
        a.unblock(B)
        assert contents(await b.receive(Lane.CONTROL)) == [b"1"]
        assert a.stats(B).dropped_parcels == 0

        a.block(B)
        a.post(B, Lane.CONTROL, [b"2"])
        await trio.sleep(BREAK_AFTER_S + 0.1)
        assert a.stats(B).dropped_parcels == 1
        assert not a.reachable(B, Lane.CONTROL)
        with pytest.raises(UnreachableError, match="cut off"):
            a.post(B, Lane.CONTROL, [b"3"])
        with pytest.raises(UnreachableError, match="cut off"):
            await a.send(B, Lane.CONTROL, [b"3"])
        a.unblock(B)
        assert a.reachable(B, Lane.CONTROL)
        a.post(B, Lane.CONTROL, [b"4"])
        assert contents(await b.receive(Lane.CONTROL)) == [b"4"]


@mock_clock_test
async def test_a_partition_that_breaks_the_connection_is_reported_like_a_real_one():
    async with impaired_pair() as (a, _):
        lost = []
        a.on_lost(lambda *peer_and_lane: lost.append(peer_and_lane))
        a.block(B)
        await trio.sleep(BREAK_AFTER_S - 0.1)
        assert not lost and a.connected(B, Lane.DATA)
        await trio.sleep(10)
        assert lost == [(B, lane) for lane in Lane] and not a.connected(B, Lane.DATA)
        a.unblock(B)
        assert a.connected(B, Lane.DATA)


@mock_clock_test
async def test_senders_that_wait_in_a_partition_fail_when_the_connection_breaks():
    async with impaired_pair() as (a, _):
        a.block(B)
        with pytest.raises(QueueFullError):
            while True:
                a.post(B, Lane.BULK, [bytes(1 << 20)])
        start_s = trio.current_time()
        with pytest.raises(UnreachableError):
            await a.send(B, Lane.BULK, [bytes(1 << 20)])
        assert trio.current_time() - start_s == pytest.approx(BREAK_AFTER_S, abs=1e-6)


@mock_clock_test
async def test_reshaping_while_running():
    async with impaired_pair() as (a, b):
        a.reshape(B, LinkShape(rtt_s=1.0, rate_bytes_per_s=1e9))
        start_s = trio.current_time()
        a.post(B, Lane.DATA, [b"x"])
        await b.receive(Lane.DATA)
        assert trio.current_time() - start_s == pytest.approx(0.5, abs=1e-6)
        a.post(B, Lane.DATA, [b"slow"])
        await trio.sleep(0.001)
        a.reshape(B, SHAPE)
        a.post(B, Lane.DATA, [b"fast, but behind"])
        assert await receive_all(b, Lane.DATA, 2) == [[b"slow"], [b"fast, but behind"]]
        assert trio.current_time() - start_s == pytest.approx(1.0, abs=1e-4)


@mock_clock_test
async def test_a_slow_reader_stops_the_emulated_lane_and_loses_nothing():
    async with impaired_pair(LinkShape(rtt_s=0.001, rate_bytes_per_s=1e9)) as (a, b):
        count = await fill(a, B, Lane.BULK, [bytes(1 << 20)], quiet_s=10)
        assert 30 <= count <= 50  # two queues of fifteen, and what was on its way
        a.post(B, Lane.CONTROL, [b"passes"])
        assert contents(await b.receive(Lane.CONTROL)) == [b"passes"]
        got = await receive_all(b, Lane.BULK, count)
        assert [int(frames[0]) for frames in got] == list(range(count))
        a.post(B, Lane.BULK, [b"and on"])
        assert contents(await b.receive(Lane.BULK)) == [b"and on"]
        assert a.stats(B).dropped_parcels == 0


@mock_clock_test
async def test_disconnecting_drops_what_is_on_the_link():
    async with impaired_pair() as (a, b):
        for lane in Lane:
            a.post(B, lane, [bytes(1000)])
        await trio.sleep(0.002)
        a.disconnect(B)
        assert a.stats(B).dropped_parcels == 3
        a.connect(B, b.endpoints)
        a.post(B, Lane.DATA, [b"new"])
        assert contents(await b.receive(Lane.DATA)) == [b"new"]
        with trio.move_on_after(10) as scope:
            await b.receive(Lane.CONTROL)
        assert scope.cancelled_caught


@mock_clock_test
async def test_peers_without_a_shape_pass_through():
    hub = MemoryHub()
    async with (
        hub.attach(A, 1) as inner,
        hub.attach(C, 1) as c,
        open_impaired_transport(inner, {B: SHAPE}, 1) as a,
    ):
        a.connect(C, c.endpoints)
        start_s = trio.current_time()
        a.post(C, Lane.DATA, [b"x"])
        await a.send(C, Lane.DATA, [b"y"])
        await receive_all(c, Lane.DATA, 2)
        assert trio.current_time() == start_s
        a.reshape(C, SHAPE)
        a.post(C, Lane.DATA, [b"x"])
        await c.receive(Lane.DATA)
        assert trio.current_time() - start_s == pytest.approx(0.005, abs=1e-5)


@mock_clock_test
async def test_loss_delays_and_keeps_order():
    shape = LinkShape(rtt_s=0.010, rate_bytes_per_s=1e7, loss=0.02)
    async with impaired_pair(shape) as (a, b), trio.open_nursery() as nursery:

        async def send_all():
            for number in range(2000):
                await a.send(B, Lane.DATA, [b"%d" % number])
                await trio.sleep(0.05)

        start_s = trio.current_time()
        nursery.start_soon(send_all)
        late = 0
        for number in range(2000):
            sent_s = start_s + number * 0.05
            assert contents(await b.receive(Lane.DATA)) == [b"%d" % number]
            late += trio.current_time() - sent_s > 0.15
        assert 20 < late < 120


@trio_test
async def test_on_the_real_clock_no_message_arrives_sooner_than_the_link_allows():
    async with impaired_pair(LinkShape(rtt_s=0.004, rate_bytes_per_s=1e9)) as (a, b):
        took_s = []
        for _ in range(100):
            start_s = time.perf_counter()
            a.post(B, Lane.DATA, [b"x"])
            await b.receive(Lane.DATA)
            took_s.append(time.perf_counter() - start_s)
        assert min(took_s) >= 0.002


@mock_clock_test
async def test_closing_with_parcels_under_way_does_not_wait_for_the_link():
    async with impaired_pair(LinkShape(rtt_s=100, rate_bytes_per_s=1)) as (a, b):
        for lane in Lane:
            a.post(B, lane, [bytes(1000)])
        await trio.sleep(10)
        assert b.stats(A).received_parcels == 0
        closing_s = trio.current_time()
    assert trio.current_time() == closing_s
