"""Lost pipeline calls fail after a fixed silence, and slow ones do not. Mock clock, no sockets."""

from contextlib import asynccontextmanager

import msgspec
import pytest
import trio

from meshmoe.network.transfers.calls import CallTable, LateError, Question
from meshmoe.sharing.remote.progress import REMEMBER_S, SILENCE_S, ProgressReporter, ProgressWatch
from meshmoe.transport.messages import LayerRange, PipelineCall, PipelineProgress, SequenceRows
from meshmoe.transport.messenger import Messenger
from tests.lab.mock_clock import mock_clock_test
from tests.transport.memory import MemoryHub

NODES = ["b", "c"]


class Home:
    """A call table and its watch; ``failed_s`` maps each call that timed out to its age at that moment."""

    def __init__(self):
        self.calls = CallTable()
        self.watch = ProgressWatch(self.calls)
        self.failed_s = {}

    def call(self, transit_s=0.0):
        sent_s = trio.current_time()

        def settle(peer, outcome):
            assert peer == "b" and isinstance(outcome, LateError)
            self.failed_s[number] = trio.current_time() - sent_s

        number = self.calls.begin(Question(NODES, sent_s + 600, settle))
        self.watch.watch(number, NODES, transit_s)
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
        lost, large, slow, abandoned = home.call(), home.call(transit_s=20), home.call(), home.call()
        home.calls.end(abandoned)
        for second in range(200):
            await trio.sleep(1)
            home.watch.reported(NODES[second // 100], [slow])
            home.watch.reported("stranger", [lost])
        assert home.failed_s == {lost: about(SILENCE_S), large: about(SILENCE_S + 20)}
        await trio.sleep(2 * REMEMBER_S)
        assert home.failed_s[slow] == about(200 + SILENCE_S)
        assert not home.watch._watched


@mock_clock_test
async def test_a_late_reply_buys_a_node_that_sends_no_reports_more_time_for_a_while():
    async with open_home() as home:
        first = home.call()
        await trio.sleep(40)
        home.watch.replied("c", first)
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
        home.watch.replied("c", first)
        for _ in range(int(2 * REMEMBER_S / 30)):
            number = home.call()
            await trio.sleep(30)
            home.watch.replied("c", number)
            home.calls.end(number)
        assert list(home.failed_s) == [first]


@mock_clock_test
async def test_reports_go_only_to_a_home_node_that_asked_for_them():
    """A node of the first release would count them as bad messages, and finally ban the sender."""
    hub, reports = MemoryHub(), []
    async with hub.attach("a", 1) as a, hub.attach("b", 1) as b, trio.open_nursery() as nursery:
        b.connect("a", a.endpoints)
        home, reporter = Messenger(a), ProgressReporter(Messenger(b))
        home.on(PipelineProgress, lambda _, decoded: reports.append(decoded.message.calls))
        nursery.start_soon(home.run)
        nursery.start_soon(reporter.run)
        old = PipelineCall(1, "a", [LayerRange("b", 0, 1)], [SequenceRows(9, 0, 1)], 1000)
        new = msgspec.structs.replace(old, id=2, progress=True)
        reporter.hold(old)
        reporter.hold(new)
        await trio.sleep(3.5)
        reporter.release(new)
        await trio.sleep(3)
        assert reports == [[2]] * 3
        nursery.cancel_scope.cancel()
