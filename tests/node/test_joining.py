"""How nodes come and go: without files, one after the other, too small together, leaving."""

import shutil
import socket

import msgspec
import pytest
import trio
from trio.testing import MockClock

from meshmoe.core.errors import CapacityError, JoinError, PeerError, cause
from meshmoe.core.token import Contact, parse_peer
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.inventory import directory_bytes
from meshmoe.model.store.checks import UnitChecks
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.returning import is_returning
from meshmoe.network.transfers.calls import PeerGoneError
from meshmoe.network.transfers.transfer import UnitClient, from_any_peer
from meshmoe.transport.base import UnreachableError
from meshmoe.transport.codec import CODEC, Codec
from meshmoe.transport.messages import PROTOCOL_VERSION, Hello
from tests.node.bad_input.support import three_free_ports
from tests.node.support import GREEDY, make_node, open_test_mesh, settings, written, written_alone
from tests.transport.support import free_port

PROMPT = (5, 17, 40, 8)


@pytest.fixture
def model(tmp_path):
    return make_tiny_checkpoint("qwen3_moe", tmp_path / "model")


@pytest.mark.parametrize(
    ("version", "older"), [(PROTOCOL_VERSION - 1, "this machine"), (PROTOCOL_VERSION + 1, "first")]
)
def test_a_node_of_another_version_is_told_which_machine_to_upgrade(tmp_path, model, monkeypatch, version, older):
    theirs = Codec(CODEC.message_types, version=version)

    class TwoVersions:
        """The newcomer, which sends hellos and receives refusals, has the other version."""

        def encode(self, message, *payload, **more):
            return (theirs if isinstance(message, Hello) else CODEC).encode(message, *payload, **more)

        def decode(self, frames):
            is_refusal = msgspec.msgpack.decode(frames[0])["t"] == "refusal"
            return (theirs if is_refusal else CODEC).decode(frames)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("first", model, 1.0)
            monkeypatch.setattr("meshmoe.transport.messenger.CODEC", TwoVersions())
            await mesh.add("second", None, 1.0)

    with pytest.raises((JoinError, ExceptionGroup)) as caught:
        trio.run(main)
    message = (
        f"first speaks protocol version {PROTOCOL_VERSION}, this node speaks {version}: upgrade meshmoe on {older}"
    )
    assert str(cause(caught.value)).endswith(message)


def test_nodes_without_files_fetch_what_they_need(tmp_path, model):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("with-files", model, 0.7)
            bare = await mesh.add("bare", None, 0.5)
            await mesh.settle()
            assert bare.shared.model_name == "model"
            store = bare.model_source.source
            assert isinstance(store, PartialStore)
            assert set(bare.worker.pool.experts()) <= store.stored_experts()
            assert store.stored_experts() < set(bare.worker.model.experts), "only what it needs is fetched"
            return await written(bare, PROMPT, GREEDY)

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])[0]


@pytest.mark.parametrize("kind", ["manifest", "trunk"])
def test_a_joining_node_outlasts_an_outage_of_its_only_peer(tmp_path, model, monkeypatch, kind):
    request = UnitClient._request
    failures = [PeerGoneError("first died"), *[UnreachableError("first is not connected")] * 20]

    async def interrupted(client, peer, wanted, **how):
        if wanted.unit.kind == kind and failures:
            raise failures.pop(0)
        return await request(client, peer, wanted, **how)

    monkeypatch.setattr(UnitClient, "_request", interrupted)
    monkeypatch.setattr("meshmoe.network.transfers.transfer._ROUND_PAUSE_S", 0.001)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("first", model, 1.0)
            return (await mesh.add("bare", None, 0.5)).shared.model_name

    assert trio.run(main) == "model"
    assert failures == []


@pytest.mark.parametrize(
    ("error", "outage_s", "took_s"), [(UnreachableError, 60, 61.5), (UnreachableError, 0, 1.5), (PeerError, 60, 1.5)]
)
def test_only_an_absent_peer_is_waited_for_and_not_for_ever(error, outage_s, took_s):
    async def fetch(peer):
        raise error(f"{peer} failed")

    async def main():
        with pytest.raises(PeerError, match="trunk could not be fetched from any peer: first failed"):
            await from_any_peer(UnitName("trunk"), lambda: ["first"], fetch, outage_s)
        return trio.current_time()

    assert trio.run(main, clock=MockClock(autojump_threshold=0)) == took_s


@pytest.mark.slow
def test_what_was_fetched_is_not_fetched_again_and_damage_is_mended(tmp_path, model):
    async def lives():
        async with open_test_mesh(tmp_path) as mesh:
            server = await mesh.add("with-files", model, 0.4)
            for life in range(3):
                before = server.unit_server.sent_bytes
                node = await mesh.add("bare", None, 0.8)
                await mesh.settle()
                sent.append(server.unit_server.sent_bytes - before)
                store = node.model_source.source
                await mesh.remove(node)
                if life == 1:  # a bad disk: one expert's bytes change behind our back
                    expert = min(store.stored_experts())
                    path = store.directory / UnitName.of_expert(expert).path
                    content = bytearray(path.read_bytes())
                    content[100] ^= 1
                    path.write_bytes(content)
                    damaged.append(len(content))

    sent, damaged = [], []
    trio.run(lives)
    assert sent[0] > 0
    assert sent[1] == 0
    assert 0 < sent[2] <= damaged[0] + 1024


@pytest.mark.slow
def test_a_received_trunk_is_hashed_once_however_often_its_node_starts(tmp_path, model, monkeypatch):
    hashed = []
    new_hash = UnitChecks.new_hash
    monkeypatch.setattr(UnitChecks, "new_hash", lambda *given: hashed.append(given[1:]) or new_hash(*given))

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("with-files", model, 0.4)
            hashed.clear()
            for _ in range(2):
                node = await mesh.add("bare", None, 0.8)
                await mesh.settle()
                trunk_bytes = node.model_source.source.trunk_bytes
                await mesh.remove(node)
            assert hashed.count((UnitName("trunk"), trunk_bytes)) == 1

    trio.run(main)


@pytest.mark.slow
def test_the_status_has_the_disk_use_of_each_machine(tmp_path, model, monkeypatch):
    monkeypatch.setattr("meshmoe.sharing.weights.disk_use._LOOK_S", 0.2)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("with-files", model, 0.4)
            bare = await mesh.add("bare", None, 0.8)
            await mesh.settle()
            files = {"with-files": model.glob("*.safetensors"), "bare": [bare.model_source.source.directory]}
            expected = {name: directory_bytes(*paths) for name, paths in files.items()}
            with trio.fail_after(60):
                while {peer.node: peer.disk_bytes for peer in first.status().peers} != expected:
                    await trio.sleep(0.1)

    trio.run(main)


def test_too_little_capacity_says_how_much_is_missing_until_a_node_joins(tmp_path, model):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 0.4)
            with trio.fail_after(20):
                custody, pool = first.worker.custody, first.worker.pool
                while not custody.wanted or custody.machine.intakes or not pool.experts():
                    await trio.sleep(0.02)
            with pytest.raises(CapacityError) as caught:
                await written(first, PROMPT, GREEDY)
            missing = first.status().coverage.missing_bytes
            total = first.status().model.expert_bytes_total
            assert total * 0.55 < missing < total * 0.65
            assert f"{missing} bytes" in str(caught.value)
            await mesh.add("second", model, 0.8)
            await mesh.settle()
            return await written(first, PROMPT, GREEDY)

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])[0]


def test_a_leaving_node_hands_over_what_only_it_holds(tmp_path, model):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            stays = await mesh.add("stays", model, 1.0)
            goes = await mesh.add("goes", model, 1.0)
            third = await mesh.add("third", None, 0.5)
            await mesh.settle()
            steps = []
            async with goes.leave() as progress:
                async for step in progress:
                    steps.append(step)
            mesh.nodes.remove(goes)
            assert steps[-1].text == "left"
            with trio.fail_after(60):
                while third.status().peers[1].state != "left":
                    await trio.sleep(0.05)
            await mesh.settle(stays, third)
            return await written(third, PROMPT, GREEDY)

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])[0]


@pytest.mark.slow
def test_two_nodes_that_leave_together_do_not_wait_for_each_other(tmp_path, model):
    """Each gives up because it sees that the other is leaving, and not because its patience has run out."""

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            nodes = [await mesh.add("left", model, 0.7), await mesh.add("right", model, 0.7)]
            await mesh.settle()
            mesh.nodes.clear()
            texts = {}

            async def leave(node):
                async with node.leave() as progress:
                    texts[node] = [step.text async for step in progress]

            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    for node in nodes:
                        nursery.start_soon(leave, node)
            for node in nodes:
                assert texts[node][-1] == "left"
                assert "experts could not be handed over" in texts[node][-2]
                assert "every other node has gone or is leaving too" in texts[node][-2]

    trio.run(main)


def test_a_mesh_of_other_files_is_not_joined(tmp_path, model):
    other = make_tiny_checkpoint("qwen3_moe", tmp_path / "other", seed=1)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("first", model, 1.0)
            await mesh.add("second", other, 1.0)

    with pytest.raises(BaseExceptionGroup) as caught:
        trio.run(main)
    assert "this mesh serves model" in repr(caught.value)
    shutil.rmtree(other)


@pytest.mark.slow
def test_a_node_that_starts_at_a_peer_address_later_is_joined(tmp_path, model, monkeypatch):
    """The only node that knew both has gone, and another one has taken its place, knowing nobody."""
    monkeypatch.setattr("meshmoe.node.handshake.GREET_AGAIN_S", 0.5)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            port = free_port()
            # Insecure, since a node that knows nobody does not know the secret of the mesh either.
            old = await mesh.add("old", model, 1.0, listen=("127.0.0.1", port), insecure=True)
            stays = await mesh.add("stays", model, 1.0, insecure=True)
            await mesh.settle()
            mesh.nodes.remove(old)
            old.stop()
            with trio.fail_after(30):
                while stays.status().peers[1].state != "dead":
                    await trio.sleep(0.05)
            new = await mesh.add("new", model, 1.0, listen=("127.0.0.1", port), peers=(), insecure=True)
            with trio.fail_after(30):
                while "stays" not in {peer.node for peer in new.status().peers if peer.state == "alive"}:
                    await trio.sleep(0.05)
            await mesh.settle()

    trio.run(main)


@pytest.mark.parametrize(
    "given",
    ["address", "no files"]
    + [pytest.param(given, marks=pytest.mark.slow) for given in ("token", "name that does not resolve", "insecure")],
)
@pytest.mark.slow
def test_a_member_that_starts_before_its_peer_keeps_trying(tmp_path, model, monkeypatch, given):
    monkeypatch.setattr("meshmoe.node.handshake.GREET_AGAIN_S", 0.2)
    monkeypatch.setattr("meshmoe.node.arrival.COME_BACK_EVERY_S", 0.1)
    options, real = {"insecure": given == "insecure"}, socket.getaddrinfo

    def lookup(host, *arguments, **more):
        if host in ("first.example", b"first.example"):
            raise socket.gaierror(socket.EAI_AGAIN, "no name server yet")
        return real(host, *arguments, **more)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            listen = ("127.0.0.1", three_free_ports())
            first = await mesh.add("first", model, 0.6, listen=listen, **options)
            peer = parse_peer(first.join_token())
            second = await mesh.add("second", None, 1.0, **options)
            await mesh.settle()
            for node in (second, first):
                await mesh.remove(node)
            if given == "address":
                peer = Contact(peer.addresses)
            elif given == "name that does not resolve":
                peer = Contact((("first.example", listen[1]),))
            elif given == "no files":
                shutil.rmtree(tmp_path / "second" / "models")

            second = make_node(settings(tmp_path, "second", None, 1.0, peers=(peer,), **options))
            mesh.nursery.start_soon(second.run)
            with trio.fail_after(60):
                while not second.ready.is_set() and "waits for" not in second.status().serving.reason:
                    await trio.sleep(0.02)
                assert second.ready.is_set() == (given != "no files")
                await mesh.add("first", model, 0.6, listen=listen, **options)
                mesh.nodes.append(second)
                await second.ready.wait()
                while "first" not in second.network.membership.present():
                    await trio.sleep(0.02)
            assert second.shared.model_name == "model"

            stranger = Contact(peer.addresses, key=bytes(32)) if given != "insecure" else Contact((("127.0.0.1", 1),))
            assert not is_returning(settings(tmp_path, "second", None, 1.0, peers=(stranger,), **options))
            assert not is_returning(settings(tmp_path, "third", None, 1.0, peers=(peer,), **options))

    trio.run(main)
