"""Who is let into a secured mesh, who is not, and who has to go: whole nodes on real sockets."""

from __future__ import annotations

import shutil
import stat
import time
from collections import defaultdict
from contextlib import suppress

import pytest
import trio
import zmq

from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.core.token import parse_peer
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.mesh.admission.member_list import MemberListDigest, new_secret, ticket_of
from meshmoe.network import membership_driver
from meshmoe.node import handshake
from meshmoe.node.node import Node
from meshmoe.state.security import Security
from meshmoe.transport.keyring import Keyring, new_key_pair
from meshmoe.transport.messages import CallCancel
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.network.admission_support import impostor, present, reason_of_end, refused, unanswered, until
from tests.node.support import READY_TIMEOUT_S, make_node, open_test_mesh, settings


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_tiny_checkpoint("qwen3_moe", tmp_path_factory.mktemp("admission") / "model")


@pytest.mark.slow
def test_a_copy_of_a_running_node_is_refused_and_does_no_harm(tmp_path, model, monkeypatch):
    monkeypatch.setattr(membership_driver, "ANSWER_S", READY_TIMEOUT_S)  # a late owner would lose its key

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            second = await mesh.add("second", model, 1.0)
            by_first, by_second = parse_peer(first.join_token()), parse_peer(second.join_token())
            copy = tmp_path / "copy"
            shutil.copytree(tmp_path / "second", copy)
            for name in ("second", "third"):
                for contact in (by_first, by_second, by_first._replace(ticket=None)):
                    told = await refused(mesh, name, model, contact, state_dir=copy)
                    assert "refused: second is already running with this node's key" in told
            assert "refused: first is already running" in await refused(
                mesh, "third", model, by_second, state_dir=tmp_path / "first"
            )
            assert (present(first), present(second)) == ({"second"}, {"first"})
            assert not second.is_stopping

            await mesh.remove(second)
            again = await mesh.add("second", model, 1.0, state_dir=copy, peers=(by_first._replace(ticket=None),))
            await until(lambda: present(first) == {"second"} and present(again) == {"first"})

    trio.run(main)


@pytest.mark.parametrize("company", [True, False])
@pytest.mark.slow
def test_a_copy_that_was_started_alone_yields_when_it_meets_the_original(tmp_path, model, monkeypatch, company):
    monkeypatch.setattr(handshake, "GREET_AGAIN_S", 1.0)
    heard = {"original": [], "copy": []}

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            if company:
                await mesh.add("first", model, 1.0)
            original = make_node(settings(tmp_path, "second", model, 1.0, peers=()), heard=lambda: heard["original"])
            if company:
                original = await mesh.add("second", model, 1.0)
                await until(lambda: "first" in original.security.member_list.contacts)
                await trio.sleep(0.5)  # until that is on the disk
            else:
                mesh.nodes.append(original)
                mesh.nursery.start_soon(original.run)
                await original.ready.wait()
            shutil.copytree(tmp_path / "second", tmp_path / "copy")
            copy = make_node(
                settings(tmp_path, "second", model, 1.0, state_dir=tmp_path / "copy"), heard=lambda: heard["copy"]
            )
            async with trio.open_nursery() as discovery:
                if not company:  # discovery is all that they have
                    for node, other in ((original, "copy"), (copy, "original")):
                        discovery.start_soon(tell, node, heard[other])
                with trio.fail_after(READY_TIMEOUT_S):
                    told = await reason_of_end(copy)
                discovery.cancel_scope.cancel()  # The copy may be refused before it is ready.
            assert "second is already running with this node's key" in told
            assert "join with a token and another --name" in told
            await trio.sleep(3)
            assert not original.is_stopping

    async def tell(node, where):
        await node.ready.wait()
        where.append(parse_peer(node.join_token())._replace(key=None, ticket=None, node=node.settings.node))

    trio.run(main)


def test_strangers_are_refused_and_nobody_hears_of_them(tmp_path, model):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            contact = parse_peer(first.join_token())
            assert "an address alone" in await refused(mesh, "a", model, contact._replace(key=None, ticket=None))
            assert "it has no token" in await refused(mesh, "b", model, contact._replace(ticket=None))
            forged = ticket_of(new_secret(), contact.ticket.token, contact.ticket.expires_s)
            assert "its proof is not one of this mesh" in await refused(
                mesh, "c", model, contact._replace(ticket=forged)
            )
            # Somebody in the middle, who has a key of its own: the newcomer talks to nobody but the token's key.
            other_key = new_key_pair().public
            assert "no node answered" in await unanswered(mesh, "d", model, contact._replace(key=other_key))
            assert "no node answered" in await unanswered(mesh, "e", model, contact, insecure=True)
            assert present(first) == set()
            assert set(first.security.member_list.records) == {"first"}

    trio.run(main)


def test_expired_and_revoked_tokens_admit_nobody(tmp_path, model, monkeypatch):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            keeper = first.keeper()
            made = await keeper.new_token(60, "for Ann")
            listed = {token.id: token for token in keeper.tokens()}
            assert listed[made.id].label == "for Ann" and listed[made.id].word is None
            await keeper.revoke_token(made.id[:6])
            assert "its token was revoked" in await refused(mesh, "a", model, parse_peer(made.word))
            with pytest.raises(RequestError, match="there is no token 'ffff'"):
                await keeper.revoke_token("ffff")

            short = parse_peer((await keeper.new_token(60, "")).word)
            real = time.time
            monkeypatch.setattr(time, "time", lambda: real() + 120)
            assert "its token has expired" in await refused(mesh, "b", model, short)
            monkeypatch.undo()
            stretched = short._replace(ticket=type(short.ticket)(short.ticket.token, 0, short.ticket.secret))
            assert "its proof is not one of this mesh" in await refused(mesh, "c", model, stretched)

    trio.run(main)


@pytest.mark.slow
def test_a_member_comes_back_without_a_token_and_a_name_is_not_given_twice(tmp_path, model):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            second = await mesh.add("second", model, 1.0)
            contact = parse_peer(first.join_token())
            thief = {"state_dir": tmp_path / "thief"}
            words = await refused(mesh, "second", model, contact, **thief)
            assert "a node named second is in the mesh already" in words
            key = first.security.member_list.records["second"].key
            await until(lambda: "first" in second.security.member_list.contacts)
            await trio.sleep(0.5)
            for name in ("node.key", "mesh.msgpack"):
                assert stat.S_IMODE((tmp_path / "second" / name).stat().st_mode) == 0o600
            await mesh.remove(second)
            await until(lambda: "second" not in present(first))
            await mesh.add("second", model, 1.0, peers=(contact._replace(key=None, ticket=None),))
            assert first.security.member_list.records["second"].key == key
            await until(lambda: "second" in present(first))

    trio.run(main)


@pytest.mark.slow
def test_no_member_speaks_as_another(tmp_path, model):
    """A member connects under the name of another one and with a later generation: nothing of it is believed."""

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            second = await mesh.add("second", model, 1.0)
            third = await mesh.add("third", model, 1.0)
            heard = defaultdict(set)
            handlers = first.network.messenger._handlers
            known = handlers[CallCancel]

            def note(parcel, decoded):
                heard[decoded.message.id].add(parcel.sender)
                known(parcel, decoded)

            handlers[CallCancel] = note
            for number, keys, name in (
                (1, second.security.keyring.own, "second"),
                (2, second.security.keyring.own, "third"),
                (3, new_key_pair(), "third"),
            ):
                async with impostor(first, keys, name) as post:
                    for _ in range(10):
                        post(Lane.DATA, CallCancel(id=number))
                        post(Lane.CONTROL, CallCancel(id=number))
                        await trio.sleep(0.05)
                    await until(lambda: heard[1])
            await trio.sleep(1.0)
            assert (heard[1], heard[2], heard[3]) == ({"second"}, set(), set())
            assert present(first) == {"second", "third"}, "the real ones are still heard"
            assert third.status().peers

    trio.run(main)


@pytest.mark.slow
def test_an_expelled_member_is_out_at_once_and_everywhere(tmp_path, model):
    async def main():
        async with trio.open_nursery() as nursery, open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            second = await mesh.add("second", model, 1.0)
            old_word = first.join_token()
            out = make_node(settings(tmp_path, "out", model, 1.0, peers=(parse_peer(old_word),)))
            ended = []

            async def live():
                ended.append(await reason_of_end(out))

            nursery.start_soon(live)
            with trio.fail_after(READY_TIMEOUT_S):
                await out.ready.wait()  # who still joins is refused in other words
            await until(lambda: "out" in present(first) and "out" in present(second))
            with pytest.raises(RequestError, match="nobody is no other member"):
                await first.keeper().expel("nobody")
            rounds = []
            handlers = second.network.messenger._handlers
            compare = handlers[MemberListDigest]
            handlers[MemberListDigest] = lambda parcel, decoded: (
                rounds.append(parcel.sender),
                compare(parcel, decoded),
            )
            await first.keeper().expel("out")
            await until(lambda: not second.security.keyring.node_of(out.security.key.hex()))
            assert len(rounds) <= 3, "told at once, and if that were lost in one of the next rounds"
            await until(lambda: ended)
            assert "was expelled from the mesh by first" in ended[0]
            await until(lambda: "out" not in present(first) | present(second))
            # What it knows is of no use any more: neither its key, nor the tokens of before.
            assert "expelled" in await refused(mesh, "out", model, parse_peer(old_word))
            assert "its proof is not one of this mesh" in await refused(
                mesh, "friend", model, parse_peer(old_word), state_dir=tmp_path / "friend"
            )
            await mesh.add("new", model, 0.5, peers=(parse_peer(second.join_token()),))
            await mesh.settle()

    trio.run(main)


@pytest.mark.slow
def test_the_secret_is_rotated_while_the_mesh_works(tmp_path, model):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            second = await mesh.add("second", model, 1.0)
            before = first.join_token()
            await second.keeper().rotate_secret()
            await until(lambda: first.security.member_list.digest() == second.security.member_list.digest())
            assert first.security.member_list.secret.epoch == 2
            assert "its proof is not one of this mesh" in await refused(mesh, "late", model, parse_peer(before))
            await mesh.add("third", None, 0.5)
            assert first.network.messenger.transport.stats(NodeId("second")).lost_connections == 0

    trio.run(main)


def test_no_status_has_a_join_token(tmp_path):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", None, 1.0, no_model=True)
            assert first.join_token().startswith("mm1-")
            assert "mm1-" not in repr(first.status())

    trio.run(main)


def test_an_insecure_mesh_says_so(tmp_path, model, caplog):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0, insecure=True)
            assert first.status().secured is False
            assert "--insecure" in first.status().join_command
            with pytest.raises(RequestError, match="this mesh is insecure"):
                first.keeper()
            await mesh.add("second", model, 1.0, insecure=True)

    trio.run(main)
    assert any("INSECURE" in record.message for record in caplog.records)


def test_a_key_that_others_could_read_is_closed_and_a_damaged_one_refused(tmp_path, caplog):
    Security(NodeId("a"), tmp_path)
    path = tmp_path / "node.key"
    path.chmod(0o644)
    Security(NodeId("a"), tmp_path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert "could be read by others" in caplog.text
    path.write_text("rust")
    with pytest.raises(ConfigError, match=r"is no key of a node: put it back from a backup, or delete it"):
        Security(NodeId("a"), tmp_path)


def test_nothing_travels_in_the_clear(tmp_path, model):
    """What a node sends to a member is not on the wire; a listener in the middle sees the greeting and noise."""

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", model, 1.0)
            async with trio.open_nursery() as nursery:
                seen = bytearray()
                listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
                port = listeners[0].socket.getsockname()[1]

                async def pass_on(stream):
                    upstream = await trio.open_tcp_stream("127.0.0.1", first.network.endpoints.control_port)

                    async def copy(source, sink):
                        with suppress(trio.BrokenResourceError):  # one end may close while the other still sends
                            async for data in source:
                                seen.extend(data)
                                await sink.send_all(data)

                    async with trio.open_nursery() as both:
                        both.start_soon(copy, stream, upstream)
                        both.start_soon(copy, upstream, stream)

                nursery.start_soon(trio.serve_listeners, pass_on, listeners)
                keyring = Keyring(new_key_pair())
                keyring.assign({NodeId("first"): first.security.key})
                async with open_zmq_transport(NodeId("spoken-of"), 1, keyring=keyring) as transport:
                    transport.connect(NodeId("first"), Endpoints("127.0.0.1", port))
                    transport.post(NodeId("first"), Lane.CONTROL, [b"needle in a haystack"])
                    await until(lambda: first.network.messenger.faults["bad_message"])  # the needle has arrived
                assert b"CURVE" in seen
                assert b"needle" not in seen and b"spoken-of" not in seen
                await _replay(bytes(seen), first)
                nursery.cancel_scope.cancel()

    trio.run(main)


async def _replay(captured: bytes, node: Node) -> None:
    """Everything that was overheard, sent again: the handshake does not complete, and nothing is delivered."""
    before = node.network.messenger.faults.total()
    stream = await trio.open_tcp_stream("127.0.0.1", node.network.endpoints.control_port)
    with trio.move_on_after(3), pytest.raises((trio.BrokenResourceError, trio.ClosedResourceError)):
        await stream.send_all(captured)
        while await stream.receive_some(4096):
            pass
        raise trio.ClosedResourceError
    await stream.aclose()
    await trio.sleep(0.2)
    assert node.network.messenger.faults.total() == before


def test_libzmq_has_curve():
    assert zmq.has("curve")
