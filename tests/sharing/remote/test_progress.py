"""Lost pipeline calls fail after a fixed silence, and slow ones do not. Mock clock, no sockets."""

from contextlib import asynccontextmanager

import pytest
import trio

from meshmoe.core.messages import LayerRange, SequenceRows
from meshmoe.network.transfers.calls import CallTable, LateError, Question
from meshmoe.sharing.remote.progress import REMEMBER_S, SILENCE_S, TRANSIT_FACTOR, ProgressReporter, ProgressWatch
from meshmoe.transport.messages import PipelineCall, PipelineProgress
from meshmoe.transport.messenger import Messenger
from tests.lab.mock_clock import mock_clock_test
from tests.transport.memory import MemoryHub

NODES = ["b", "c"]


class Home:
    """A call table and its watch; ``failed_s`` maps each call that timed out to its age at that moment."""

    def __init__(self):
        self.calls = CallTable()
        self.bytes_per_s = 1e6
        self.doubted = set()
        self.watch = ProgressWatch(self.calls, lambda _, size_bytes: size_bytes / self.bytes_per_s, self.doubted.add)
        self.failed_s = {}

    def call(self, size_bytes=0):
        sent_s = trio.current_time()

        def settle(peer, outcome):
            assert peer == "b" and isinstance(outcome, LateError)
            self.failed_s[number] = trio.current_time() - sent_s

        number = self.calls.begin(Question(NODES, sent_s + 600, settle))
        self.watch.watch(number, NODES, size_bytes)
        return number


@asynccontextmanager
async def open_home():
    async with trio.open_nursery() as nursery:
        home = Home()
        nursery.start_soon(home.watch.run)
        yield home
        nursery.cancel_scope.cancel()


def about(seconds):
    return pytest.approx(seconds + 0.5, abs=0.6)


@mock_clock_test
async def test_only_calls_that_no_node_of_the_pipeline_reports_on_fail():
    async with open_home() as home:
        lost, slow, abandoned, large = home.call(), home.call(), home.call(), home.call(2_000_000)
        home.calls.end(abandoned)
        for second in range(200):
            await trio.sleep(1)
            home.watch.reported(NODES[second // 100], [slow])
            home.watch.reported("stranger", [lost])
        assert home.failed_s == {lost: about(SILENCE_S), large: about(SILENCE_S + 3 * 2 * TRANSIT_FACTOR)}
        await trio.sleep(2 * REMEMBER_S)
        assert home.failed_s[slow] == about(200 + SILENCE_S)
        assert not home.watch._watched


@mock_clock_test
async def test_calls_on_a_link_that_has_become_slow_have_it_measured_and_then_get_the_time_that_it_needs():
    async with open_home() as home:
        home.bytes_per_s = 250e6
        home.call(8_000_000)
        home.call(8_000)  # a decode step, which waits behind the chunk
        await trio.sleep(3.5)
        assert home.doubted == set(NODES)
        home.bytes_per_s = 0.5e6
        await trio.sleep(60)
        assert not home.failed_s


@pytest.mark.parametrize("held_s, doubted", [(0.85, set()), (0.1, set(NODES))])
@mock_clock_test
async def test_a_reply_tells_a_slow_link_from_a_slow_node(held_s, doubted):
    async with open_home() as home:
        number = home.call(10_000)
        await trio.sleep(0.9)
        home.watch.replied("c", number, held_s)
        assert home.doubted == doubted


@mock_clock_test
async def test_a_late_reply_buys_more_time_for_a_while():
    async with open_home() as home:
        first = home.call()
        await trio.sleep(40)
        home.watch.replied("c", first, 0)
        second = home.call()
        await trio.sleep(REMEMBER_S + 1)
        third = home.call()
        await trio.sleep(100)
        assert home.failed_s == {first: about(SILENCE_S), second: about(80), third: about(SILENCE_S)}


@mock_clock_test
async def test_a_node_that_stays_slow_keeps_its_extra_time():
    async with open_home() as home:
        first = home.call()
        await trio.sleep(40)
        home.watch.replied("c", first, 0)
        for _ in range(int(2 * REMEMBER_S / 30)):
            number = home.call()
            await trio.sleep(30)
            home.watch.replied("c", number, 0)
            home.calls.end(number)
        assert list(home.failed_s) == [first]


@mock_clock_test
async def test_a_node_reports_on_a_call_while_it_holds_it():
    hub, reports = MemoryHub(), []
    async with hub.attach("a", 1) as a, hub.attach("b", 1) as b, trio.open_nursery() as nursery:
        b.connect("a", a.endpoints)
        home, reporter = Messenger(a), ProgressReporter(Messenger(b))
        home.on(PipelineProgress, lambda _, decoded: reports.append(decoded.message.calls))
        nursery.start_soon(home.run)
        nursery.start_soon(reporter.run)
        call = PipelineCall(2, "a", [LayerRange("b", 0, 1)], [SequenceRows(9, 0, 1)], 1000)
        reporter.hold(call)
        await trio.sleep(3.5)
        reporter.release(call)
        await trio.sleep(3)
        assert reports == [[2]] * 3
        nursery.cancel_scope.cancel()
