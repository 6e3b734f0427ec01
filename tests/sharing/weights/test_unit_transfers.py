"""A unit or a batch of experts comes in pieces, from one peer after the other."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from meshmoe.core.errors import CheckpointError, PeerError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.checks import UnitHash
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers import transfer
from meshmoe.network.transfers.calls import CallTable
from meshmoe.network.transfers.transfer import UnitClient
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.transport.messages import CHUNK_BYTES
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
async def test_a_change_of_peer_does_not_hash_the_received_bytes_again(checkpoint, store, monkeypatch):
    def lacking(*_):
        raise CheckpointError("deleted")

    def counting_update(state, chunk):
        sizes.append(len(chunk))
        update(state, chunk)

    sizes = []
    update = UnitHash.update
    monkeypatch.setattr(UnitHash, "update", counting_update)
    async with client_of(b=Disk(checkpoint, 10, lacking), c=Disk(checkpoint)) as client:
        await client.fetch(store, TRUNK, lambda: (B, C))
    assert sum(sizes) == checkpoint.unit_bytes(TRUNK)


@trio_test
async def test_overlapping_requests_report_their_rate(checkpoint):
    total = checkpoint.unit_bytes(TRUNK)
    async with client_of(b=Disk(checkpoint)) as client:
        async with trio.open_nursery() as nursery:
            for _ in range(transfer.BURST_PIECES_MAX + 3):
                nursery.start_soon(client._request, B, transfer._Range(TRUNK, 0, total))
        await client._request(B, transfer._Range(TRUNK, total - 10, total))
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


def layer_of(checkpoint):
    return ExpertSet.of(checkpoint.experts()).in_layer(1)


async def fetch_layer(client, checkpoint, peer):
    """Fetch the experts of a layer, and check them."""
    experts = layer_of(checkpoint)
    received = await client.fetch_experts(peer, experts, checkpoint.expert_bytes(experts.lowest()))
    expected = {expert: bytes(checkpoint.read_expert_unit(expert)) for expert in experts}
    assert {expert: b"".join(pieces) for expert, pieces in received.items()} == expected


@pytest.mark.parametrize("experts_per_piece", [0.3, 1, 3.5, 100])
@trio_test
async def test_a_batch_takes_as_many_requests_as_its_bytes_need(checkpoint, monkeypatch, experts_per_piece):
    experts = layer_of(checkpoint)
    piece_bytes = int(experts_per_piece * checkpoint.expert_bytes(experts.lowest()))
    monkeypatch.setattr(transfer, "CHUNK_BYTES", min(piece_bytes, CHUNK_BYTES))
    async with client_of(b=Disk(checkpoint)) as client:
        requests = []
        request = client._request
        monkeypatch.setattr(client, "_request", lambda *asked, **how: requests.append(asked) or request(*asked, **how))
        await fetch_layer(client, checkpoint, B)
        assert not client.transfers
    assert len(experts) / experts_per_piece <= len(requests) <= 1.5 * len(experts) / experts_per_piece + 1


@trio_test
async def test_a_batch_that_has_failed_halfway_is_continued_by_another_peer(checkpoint):
    def lacking(*_):
        raise CheckpointError("deleted")

    first = Disk(checkpoint, 10, lacking)
    second = Disk(checkpoint)
    whole = Disk(checkpoint)
    async with client_of(b=first, c=second, d=whole) as client:
        with pytest.raises(PeerError, match="b does not have expert 1/"):
            await fetch_layer(client, checkpoint, B)
        await fetch_layer(client, checkpoint, C)
        await fetch_layer(client, checkpoint, "d")
        assert not len(client.calls)
        assert not any(credit.in_flight for credit in client._credits.values())
    assert len(second.offsets) <= len(whole.offsets) - (10 - transfer.CREDIT)


@trio_test
async def test_a_request_for_more_than_a_piece_is_refused(checkpoint):
    experts = layer_of(checkpoint)
    first, *others = experts
    wanted = transfer._Range(UnitName.of_expert(first), 0, None, tuple(expert.index for expert in others))
    disk = Disk(checkpoint)
    async with client_of(b=disk) as client:
        with pytest.raises(PeerError, match="does not have"):
            await client._request(B, wanted)
    assert not disk.offsets
