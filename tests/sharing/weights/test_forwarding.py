"""Nodes that fetch one trunk at the same time pass its pieces on."""

import math
from contextlib import AsyncExitStack
from functools import partial
from itertools import permutations

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from meshmoe.core.errors import PeerError
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.partial import PartialStore
from meshmoe.network.transfers import forwarding, transfer
from meshmoe.network.transfers.calls import CallTable
from meshmoe.network.transfers.forwarding import TRUNK, ArrivingTrunks, Following, Referrals
from meshmoe.network.transfers.transfer import UnitClient
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.transport.messenger import Messenger
from tests.transport.memory import MemoryHub
from tests.transport.support import trio_test

PIECE = 2048
OUTAGE_S = 20.0


@pytest.fixture
def checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "CHUNK_BYTES", PIECE)
    # The choices must not depend on this machine's speed.
    monkeypatch.setattr(forwarding, "_SLOWER_MAX", 1e12)
    monkeypatch.setattr(forwarding, "WAIT_S", 50.0)
    monkeypatch.setattr(transfer, "WAIT_S", 50.0)
    return Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path / "model"))


@pytest.fixture
def clock(monkeypatch):
    """A virtual clock, on which a piece takes 10 ms. It would not wait for threads, so their work is done inline."""

    async def run_sync(function, *arguments, **_):
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    async def send_slowly(messenger, peer, lane, message, *payload):
        if payload:
            await trio.sleep(0.01)
        return await send(messenger, peer, lane, message, *payload)

    send = Messenger.send
    monkeypatch.setattr(Messenger, "send", send_slowly)
    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
    return MockClock(autojump_threshold=0)


async def fetch_together(checkpoint, directory, stores, *, are_readers_linked=True, absent_s=0.0):
    """Fill each named kind of store from one source, and return how many copies of the trunk that has sent.

    The source is unreachable for the first ``absent_s``. With such an outage, the readers also try each other.
    """
    manifest = checkpoint.manifest()
    hub = MemoryHub()
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        transports = {name: await stack.enter_async_context(hub.attach(name, 1)) for name in ("source", *stores)}
        for one, other in permutations(transports, 2):
            if are_readers_linked or "source" in (one, other):
                transports[one].connect(other, transports[other].endpoints)
        messengers = {name: Messenger(transport) for name, transport in transports.items()}
        source = UnitServer(messengers["source"], None)
        source.share(manifest.model_digest, checkpoint)
        nursery.start_soon(source.run)
        for messenger in messengers.values():
            nursery.start_soon(messenger.run)

        async def reconnect(name):
            await trio.sleep(absent_s)
            transports[name].connect("source", transports["source"].endpoints)

        async def fetch(name, kind):
            if absent_s:
                transports[name].disconnect("source")
                nursery.start_soon(reconnect, name)
            arriving = ArrivingTrunks()
            store = kind(directory / name, manifest)
            server = UnitServer(messengers[name], None, arriving=arriving)
            server.offer(manifest.model_digest, store)
            nursery.start_soon(server.run)
            client = UnitClient(messengers[name], CallTable(), lambda *_: None, manifest.model_digest, None, arriving)
            others = [other for other in stores if absent_s and other != name]
            await client.fetch(store, TRUNK, lambda: ["source", *others], outage_s=OUTAGE_S)

        async with trio.open_nursery() as readers:
            for name, kind in stores.items():
                readers.start_soon(fetch, name, kind)
        nursery.cancel_scope.cancel()
    trunk = checkpoint.read_unit(TRUNK, 0, checkpoint.trunk_bytes)
    assert all((directory / name / TRUNK.path).read_bytes() == trunk for name in stores)
    return source.sent_bytes / checkpoint.trunk_bytes


@trio_test
async def test_the_source_sends_a_trunk_about_once_to_four_readers(checkpoint, tmp_path):
    assert await fetch_together(checkpoint, tmp_path, dict.fromkeys("abcd", PartialStore)) < 1.5


@trio_test
async def test_readers_that_cannot_reach_each_other_use_the_source(checkpoint, tmp_path):
    assert await fetch_together(checkpoint, tmp_path, dict.fromkeys("ab", PartialStore), are_readers_linked=False) > 1.5


def test_pieces_that_are_sent_concurrently_are_all_counted(checkpoint, tmp_path, clock):
    assert trio.run(fetch_together, checkpoint, tmp_path, {"a": PartialStore}, clock=clock) >= 1


def test_readers_whose_source_is_gone_give_up_in_time(checkpoint, tmp_path, clock):
    fetch = partial(fetch_together, checkpoint, tmp_path, dict.fromkeys("abc", PartialStore), absent_s=math.inf)
    with pytest.raises(ExceptionGroup) as raised:
        trio.run(fetch, clock=clock)
    assert raised.group_contains(PeerError, match="could not be fetched")
    assert OUTAGE_S < clock.current_time() < 2 * OUTAGE_S


def test_readers_form_a_chain_after_an_outage_of_their_source(checkpoint, tmp_path, clock):
    fetch = partial(fetch_together, checkpoint, tmp_path, dict.fromkeys("abcd", PartialStore), absent_s=10.2)
    assert trio.run(fetch, clock=clock) < 1.5


class BadDisk(PartialStore):
    def read_received(self, unit, offset_bytes, length_bytes):
        return memoryview(bytes(len(super().read_received(unit, offset_bytes, length_bytes))))


@trio_test
async def test_wrong_pieces_from_a_reader_are_replaced_from_the_source(checkpoint, tmp_path):
    assert await fetch_together(checkpoint, tmp_path, dict.fromkeys("abc", BadDisk)) > 1.5


@given(st.lists(st.sampled_from("abcd"), max_size=60))
def test_each_piece_passes_through_a_chain_that_begins_at_the_source(turns):
    referrals = Referrals()
    supplies = {}
    for at, reader in enumerate(turns):
        offset = turns[:at].count(reader)
        earlier = [name for name, other in supplies if other == offset]
        supplies[reader, offset] = referrals.reader_ahead(reader, "model", offset, at / 1000)
        assert supplies[reader, offset] in (earlier or [None])


def test_only_an_active_reader_of_the_same_model_is_named():
    referrals = Referrals()
    assert referrals.reader_ahead("a", "one", 5, 0.0) is None
    assert referrals.reader_ahead("b", "other", 0, 0.1) is None
    assert referrals.reader_ahead("c", "one", 0, 0.2) == "a"
    assert referrals.reader_ahead("c", "one", 1, 60.0) is None


@pytest.mark.parametrize(("forwarded_s", "follows"), [(0.12, True), (0.5, False), (math.inf, False)])
def test_a_slow_reader_does_not_hold_up_the_one_behind_it(forwarded_s, follows):
    following = Following(1)
    assert not following.may_follow()
    following.came_directly(0.1)
    assert following.may_follow()
    following.was_forwarded(forwarded_s)
    assert following.may_follow() == follows
    assert any(following.may_follow() for _ in range(100))
