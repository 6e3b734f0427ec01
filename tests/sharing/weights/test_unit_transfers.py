"""A unit comes in pieces: from one peer after the other, and from the hub where that is faster."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from meshmoe.core.errors import CheckpointError, PeerError
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers import transfer
from meshmoe.network.transfers.calls import CallTable
from meshmoe.network.transfers.hub_units import TransferTimes
from meshmoe.network.transfers.transfer import UnitClient
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.transport.messenger import Messenger
from tests.transport.memory import MemoryHub
from tests.transport.support import A, B, C, trio_test

PIECE = 4096
TRUNK = UnitName("trunk")


@pytest.fixture
def checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "CHUNK_BYTES", PIECE)
    return Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path / "model"))


@pytest.fixture
def store(tmp_path, checkpoint):
    return PartialStore(tmp_path / "store", checkpoint.manifest())


class Disk:
    """A peer's files: notes what is read, and does something before the read of that number."""

    def __init__(self, checkpoint, at=-1, then=None):
        self.checkpoint, self.at, self.then, self.offsets = checkpoint, at, then, []

    def has_unit(self, unit):
        return True

    def unit_bytes(self, unit):
        return self.checkpoint.unit_bytes(unit)

    def read_verified(self, unit, offset, length):
        self.offsets.append(offset)
        if len(self.offsets) > self.at >= 0:
            return self.then(unit, offset, length)
        return self.checkpoint.read_unit(unit, offset, length)


@asynccontextmanager
async def client_of(**disks):
    """A client that is connected with a server for each disk."""
    hub = MemoryHub()
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        asker = await stack.enter_async_context(hub.attach(A, 1))
        for name, disk in disks.items():
            transport = await stack.enter_async_context(hub.attach(name, 1))
            transport.connect(A, asker.endpoints)
            asker.connect(name, transport.endpoints)
            messenger = Messenger(transport)
            nursery.start_soon(messenger.run)
            nursery.start_soon(UnitServer(messenger, disk).run)
        messenger, calls, rates = Messenger(asker), CallTable(), []
        nursery.start_soon(messenger.run)
        client = UnitClient(messenger, calls, lambda *told: rates.append(told))
        client.rates, client.calls = rates, calls
        yield client
        nursery.cancel_scope.cancel()


def content(store):
    return (store.directory / TRUNK.path).read_bytes()


@trio_test
async def test_a_peer_that_dies_in_the_middle_is_replaced_and_nothing_is_fetched_twice(checkpoint, store):
    def die(*_):
        trio.from_thread.run_sync(client.calls.fail_peer, B, "died")
        raise CheckpointError("gone")

    first, second = Disk(checkpoint, 10, die), Disk(checkpoint)
    async with client_of(b=first, c=second) as client:
        await client.fetch(store, TRUNK, lambda: (B, C))
        assert not client.transfers
        assert not len(client.calls)
    total = checkpoint.unit_bytes(TRUNK)
    assert content(store) == checkpoint.read_unit(TRUNK, 0, total)
    assert min(second.offsets) >= (10 - transfer.CREDIT) * PIECE, "it goes on where the first one ended"
    assert sorted(second.offsets) == list(range(min(second.offsets), total, PIECE))


@trio_test
async def test_pieces_that_custody_requests_report_their_rate(checkpoint):
    total = checkpoint.unit_bytes(TRUNK)
    async with client_of(b=Disk(checkpoint)) as client:
        async with trio.open_nursery() as nursery:
            for _ in range(transfer.BURST_PIECES_MAX + 3):
                nursery.start_soon(client.fetch_piece, B, TRUNK, 0, total)
        await client.fetch_piece(B, TRUNK, total - 10, total)
    assert sorted(told[:2] for told in client.rates) == [(B, 3 * PIECE), (B, transfer.BURST_PIECES_MAX * PIECE)]


@trio_test
async def test_wrong_bytes_are_thrown_away_and_fetched_from_somebody_else(checkpoint, store):
    liar = Disk(checkpoint, 3, lambda unit, offset, length: bytes(len(checkpoint.read_unit(unit, offset, length))))
    async with client_of(b=liar, c=Disk(checkpoint)) as client:
        await client.fetch(store, TRUNK, lambda: (B, C))
    assert content(store) == checkpoint.read_unit(TRUNK, 0, checkpoint.unit_bytes(TRUNK))


@trio_test
async def test_pieces_of_a_wrong_length_are_refused(checkpoint, store, monkeypatch):
    monkeypatch.setattr(transfer, "ROUNDS_MAX", 1)
    async with client_of(b=Disk(checkpoint, 0, lambda *_: b"short")) as client:
        with pytest.raises(PeerError, match="b sent 5 bytes of the trunk at "):
            await client.fetch(store, TRUNK, lambda: (B,))


@pytest.mark.parametrize("is_hub_faster", [True, False])
@trio_test
async def test_the_trunk_comes_from_the_hub_where_that_is_faster(checkpoint, store, is_hub_faster):
    offsets = []

    class Hub:
        pace = TransferTimes()

        async def read(self, unit, offset, length):
            offsets.append(offset)
            return checkpoint.read_unit(unit, offset, length)

    peer = Disk(checkpoint)
    async with client_of(b=peer) as client:
        client._hub = Hub()
        client._hub.pace.expected_s = lambda: 0.001 if is_hub_faster else 1.0
        client._pace.expected_s = lambda: 0.05
        await client.fetch(store, TRUNK, lambda: (B,))
    assert content(store) == checkpoint.read_unit(TRUNK, 0, checkpoint.unit_bytes(TRUNK))
    assert (bool(offsets), bool(peer.offsets)) == (is_hub_faster, not is_hub_faster)


def test_a_source_is_tried_with_one_piece_and_then_judged_by_its_time_and_its_queue():
    async def main():
        times = TransferTimes()
        assert times.expected_s() == 0
        with times.measured():
            assert times.expected_s() == float("inf")
            await trio.sleep(3.0)
        assert times.expected_s() == 3.0
        with times.measured():
            assert times.expected_s() == 6.0

    trio.run(main, clock=MockClock(autojump_threshold=0))
