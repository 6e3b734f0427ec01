"""Lanes to a node that cannot be dialed: call-backs, tunnels through members, and who may speak on them."""

from __future__ import annotations

import os
import socket
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshmoe.core.ids import node_id
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.transport import splice, tunnels
from meshmoe.transport.base import CALL_BACK, THROUGH_MEMBERS
from meshmoe.transport.callers import placeholder_for
from meshmoe.transport.codec import CODEC
from meshmoe.transport.keyring import Keyring, new_key_pair
from meshmoe.transport.tunnel_messages import CallBack, TunnelRequest
from meshmoe.transport.tunnels import Paths
from meshmoe.transport.zmq import outbound as zmq_outbound
from meshmoe.transport.zmq import transport as zmq_transport
from meshmoe.transport.zmq.dialling import Dialler
from meshmoe.transport.zmq.options import ZmqKnobs
from meshmoe.transport.zmq.socket import ZmqSocket
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.transport.support import HOLE, LENIENT_KNOBS, A, B, C, black_hole, contents, free_port, trio_test, until

D = node_id("d")
KEYS = {name: new_key_pair() for name in (A, B, C, D)}


@pytest.fixture(autouse=True)
def _look_often(monkeypatch):
    monkeypatch.setattr(zmq_transport, "_ANSWERS_LOOK_S", 0.02)


def transport(name, generation=1, port=0, *, keys=None, host="127.0.0.1", secured=True):
    ring = Keyring(keys or KEYS[name])
    ring.assign({member: pair.public for member, pair in KEYS.items()})
    return open_zmq_transport(name, generation, host, port, knobs=LENIENT_KNOBS, keyring=ring if secured else None)


def closed(node):
    """The endpoints of a node as if a firewall rejected connections to them."""
    return msgspec.structs.replace(node.endpoints, host=HOLE)


async def dial(caller, callee, name):
    """Connect, and let the callee hear the caller, as a hello or a probe does."""
    caller.connect(name, callee.endpoints)
    caller.post(name, Lane.CONTROL, [b"hello"])
    return await callee.receive(Lane.CONTROL)


async def assert_carries(sender, name, receiver, its_name):
    for lane in Lane:
        sent = [[b"%d" % number, os.urandom(size)] for number, size in enumerate((0, 300_000, 1))]
        await until(lambda lane=lane: sender.connected(its_name, lane))
        for frames in sent:
            await sender.send(its_name, lane, frames)
        got = [await receiver.receive(lane) for _ in sent]
        assert [(one.sender, one.guest, contents(one)) for one in got] == [(name, "", frames) for frames in sent]


async def answer_as_a_web_server(listener):
    connection, _ = await listener.accept()
    with connection:
        await connection.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        with suppress(OSError):
            while await connection.recv(4096):
                pass


@trio_test
async def test_a_lane_comes_back_after_another_program_has_answered_at_the_peers_port(monkeypatch):
    monkeypatch.setattr(zmq_outbound, "_REDIAL_S", 0.1)
    port = free_port()
    async with transport(B) as b:
        async with transport(A, 1, port) as a:
            await dial(b, a, A)
            await until(lambda: b.connected(A, Lane.CONTROL))
        with trio.socket.from_stdlib_socket(socket.create_server(("127.0.0.1", port))) as listener:
            for _ in range(2):  # libzmq itself would connect only once.
                await answer_as_a_web_server(listener)
        assert not b.reachable(A, Lane.CONTROL)
        async with transport(A, 2, port) as a:
            await assert_carries(b, B, a, A)


@trio_test
async def test_another_program_at_the_first_address_does_not_end_the_connection_to_the_second(monkeypatch):
    disconnected = []
    monkeypatch.setattr(ZmqSocket, "disconnect_from", lambda _, address: disconnected.append(address))
    monkeypatch.setattr(zmq_outbound, "_REDIAL_S", 60.0)
    port = free_port()
    async with transport(B) as b:
        with trio.socket.from_stdlib_socket(socket.create_server(("127.0.0.1", port))) as listener:
            b.connect(A, Endpoints("127.0.0.1", port, others=("127.0.0.2",)))
            await answer_as_a_web_server(listener)
        async with transport(A, 1, port, host="127.0.0.2") as a:
            await until(lambda: b.connected(A, Lane.CONTROL))
            assert not disconnected, "libzmq would end whichever connection has reused that one's memory"
            b.post(A, Lane.CONTROL, [b"x"])
            assert contents(await a.receive(Lane.CONTROL)) == [b"x"]
        monkeypatch.setattr(zmq_outbound, "_REDIAL_S", 0.1)
        async with transport(A, 2, port):
            await until(lambda: b.address_of(A) == f"127.0.0.1:{port}")


@trio_test
async def test_an_address_whose_retry_is_reported_after_another_has_answered_is_dropped():
    disconnected = []
    dealer = SimpleNamespace(closed=False, connect_to=lambda _: None, disconnect_from=disconnected.append)
    dialler = Dialler(dealer, ["127.0.0.1", "127.0.0.2"], 7)
    await dialler.search()
    dialler.note_end("tcp://127.0.0.1:7")
    assert dialler.answers("tcp://127.0.0.2:7")
    for _ in range(2):
        dialler.note_retry("tcp://127.0.0.1:7")
    assert disconnected == ["tcp://127.0.0.1:7"]


@trio_test
async def test_a_lane_that_libzmq_retries_keeps_its_socket_and_its_queue(monkeypatch):
    monkeypatch.setattr(zmq_outbound, "_REDIAL_S", 0.1)
    port = free_port()
    async with transport(A, 1, port) as a:
        endpoints = a.endpoints
    async with transport(B) as b:
        with trio.socket.from_stdlib_socket(socket.create_server(("127.0.0.1", port))) as listener:
            b.connect(A, endpoints)
            b.post(A, Lane.CONTROL, [b"early"])
            for _ in range(3):
                connection, _ = await listener.accept()
                connection.close()
        async with transport(A, 2, port) as a:
            assert contents(await a.receive(Lane.CONTROL)) == [b"early"]


@trio_test
async def test_call_backs_return_to_the_usual_port_once_it_is_free():
    async with transport(A, port=free_port(4) + 1) as a, transport(B) as b, trio.open_nursery() as nursery:
        ports = {}
        b.tunnels.serve = lambda _, message: ports.update({message.lane: message.port})
        await dial(b, a, A)
        usual_port = a.endpoints.control_port - 1
        with socket.create_server(("127.0.0.1", usual_port)):
            for lane in (Lane.CONTROL, Lane.DATA):
                nursery.start_soon(a.tunnels.call_back, B, lane)
            await until(lambda: len(ports) == 2)
        nursery.start_soon(a.tunnels.call_back, B, Lane.BULK)
        await until(lambda: len(ports) == 3)
        assert ports[Lane.CONTROL] == ports[Lane.DATA] != usual_port == ports[Lane.BULK]
        socket.create_connection(("127.0.0.1", ports[Lane.DATA])).close()  # The earlier ones may still be answered.
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("secured", [True, False])
@trio_test
async def test_the_node_that_can_dial_opens_the_lanes_of_both_directions(secured):
    async with transport(A, secured=secured) as a, transport(B, secured=secured) as b:
        await dial(b, a, A)
        a.connect(B, closed(b))
        await assert_carries(a, A, b, B)
        await assert_carries(b, B, a, A)
        assert (a.way_to(B), b.way_to(A)) == (CALL_BACK, "127.0.0.1")
        assert a.address_of(B) is None, "clients and groups must not be sent to the tunnel's local end"
        assert not a.tunnels.is_listening
    await until(lambda: not any(one.name == "meshmoe-tunnel" for one in threading.enumerate()))


@pytest.mark.slow
@trio_test
async def test_a_firewall_that_drops_packets_only_delays_the_call_back():
    async with transport(A) as a, transport(B) as b:
        with black_hole(*(b.endpoints.port(lane) for lane in Lane)):
            await dial(b, a, A)
            a.connect(B, closed(b))
            await assert_carries(a, A, b, B)


@trio_test
async def test_a_pair_that_can_dial_both_ways_uses_no_tunnel(monkeypatch):
    asked = []
    monkeypatch.setattr(tunnels.Tunnels, "serve", lambda *arguments: asked.append(arguments))
    async with transport(A) as a, transport(B) as b:
        await dial(b, a, A)
        await dial(a, b, B)
        await assert_carries(a, A, b, B)
        assert a.hosts_of(B) == ["127.0.0.1"] and not asked


@pytest.mark.parametrize("restarts", [A, B])
@trio_test
async def test_the_lanes_come_back_after_either_side_has_restarted(restarts):
    stays = B if restarts == A else A
    port = free_port()
    async with transport(stays) as staying:
        for generation in (1, 2):
            async with transport(restarts, generation, port) as restarting:
                a, b = (restarting, staying) if restarts == A else (staying, restarting)
                b.connect(A, a.endpoints)
                await until(lambda b=b: b.connected(A, Lane.CONTROL))
                await dial(b, a, A)
                a.connect(B, closed(b))
                await assert_carries(a, A, b, B)
            await until(lambda: not any(staying.connected(restarts, lane) for lane in Lane))


@trio_test
async def test_a_peer_with_this_nodes_own_private_address_is_not_dialed_there():
    async with transport(A, secured=False) as a, transport(B, secured=False) as b:
        await dial(b, a, A)
        a.connect(B, a.endpoints)
        await assert_carries(a, A, b, B)


@trio_test
async def test_lanes_move_from_a_tunnel_to_an_address_that_answers():
    async with transport(A) as a, transport(B) as b:
        await dial(b, a, A)
        a.connect(B, closed(b))
        await assert_carries(a, A, b, B)
        a.connect(B, b.endpoints)
        assert a.hosts_of(B) == ["127.0.0.1", CALL_BACK]
        await a.move(B, "127.0.0.1")
        await assert_carries(a, A, b, B)
        assert a.hosts_in_use(B) == {"127.0.0.1"}


@pytest.mark.parametrize("lane", [Lane.DATA, Lane.BULK])
@trio_test
async def test_a_lane_does_not_break_because_its_pings_wait_in_a_tunnel(monkeypatch, lane):
    flows = threading.Event()
    flows.set()
    copy = splice._Copier._copy
    apply_sending = ZmqKnobs.apply_sending
    hasty = replace(LENIENT_KNOBS, heartbeat_interval_ms=10, heartbeat_timeout_ms=30)

    def copy_when_flowing(copier, source, sink):
        copy(copier, source, SimpleNamespace(sendall=lambda data: flows.wait() and sink.sendall(data)))

    def apply_hasty(knobs, raw, its_lane, *rest):
        apply_sending(hasty if its_lane is lane else knobs, raw, its_lane, *rest)

    monkeypatch.setattr(splice._Copier, "_copy", copy_when_flowing)
    monkeypatch.setattr(ZmqKnobs, "apply_sending", apply_hasty)
    async with transport(A) as a, transport(B) as b:
        await dial(b, a, A)
        a.connect(B, closed(b))
        await until(lambda: bool(a.hosts_in_use(B)))
        flows.clear()
        await trio.sleep(0.3)
        flows.set()
        await assert_carries(a, A, b, B)
        assert a.stats(B).lost_connections == 0


@trio_test
async def test_the_tunnels_of_all_lanes_are_opened_anew_when_that_of_the_control_lane_breaks():
    lost = []
    async with transport(A) as a, transport(B) as b:
        await dial(b, a, A)
        a.connect(B, closed(b))
        await assert_carries(a, A, b, B)
        a.on_lost(lambda _, lane: lost.append(lane))
        a._outbound[B][Lane.CONTROL].detour.cut()
        await until(lambda: set(lost) == set(Lane))
        await assert_carries(a, A, b, B)
        assert len(lost) == len(Lane)


# -- who may speak -----------------------------------------------------------------------------------------------------


@trio_test
async def test_a_stranger_with_a_members_name_is_not_asked_to_call_back_for_it():
    stranger = new_key_pair()
    async with transport(A) as a, transport(B, 7, keys=stranger) as b:
        assert (await dial(b, a, A)).guest == stranger.public.hex()
        assert not a.has_caller(B)
        guest = placeholder_for(closed(b).address(), B, 7)
        a.keyring.expect(guest, stranger.public)
        a.connect(guest, closed(b))
        a.post(guest, Lane.CONTROL, [b"refusal"])
        assert contents(await b.receive(Lane.CONTROL)) == [b"refusal"]


@trio_test
async def test_a_stranger_that_is_being_refused_gets_no_tunnel(monkeypatch):
    stranger = new_key_pair()
    async with transport(A) as a, transport(B, keys=stranger) as b:
        guest = placeholder_for(b.endpoints.address(), B, 1)
        a.keyring.expect(guest, stranger.public)
        await dial(a, b, guest)
        asked = []
        serve = a.tunnels.serve
        monkeypatch.setattr(
            a.tunnels, "serve", lambda *request: asked.append(serve(*request) or a.tunnels._served.total())
        )
        assert b.ask_caller(A, CallBack(bytes(32), b.endpoints.control_port, Lane.DATA))
        await until(lambda: bool(asked))
        assert asked == [0]


@trio_test
async def test_a_key_that_is_removed_is_no_longer_heard_through_its_tunnel():
    async with transport(A) as a, transport(B) as b:
        await dial(b, a, A)
        a.connect(B, closed(b))
        await assert_carries(a, A, b, B)
        b.keyring.assign({B: KEYS[B].public})
        a.post(B, Lane.DATA, [b"still here"])
        async with trio.open_nursery() as nursery:
            heard = []

            async def read():
                heard.append(await b.receive(Lane.DATA))

            nursery.start_soon(read)
            await until(lambda: b.bad_messages > 0)
            nursery.cancel_scope.cancel()
        assert not heard


@trio_test
async def test_a_connection_without_the_secret_gets_no_tunnel(monkeypatch):
    asked = []
    async with transport(A, port=free_port(4) + 1) as a, transport(B) as b:
        monkeypatch.setattr(b.tunnels, "serve", lambda _, message: asked.append(message))
        await dial(b, a, A)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.tunnels.call_back, B, Lane.DATA)
            await until(lambda: bool(asked))
            assert asked[0].port == a.endpoints.control_port - 1
            async with await trio.open_tcp_stream("127.0.0.1", asked[0].port) as stream:
                await stream.send_all(bytes(32))
                assert await stream.receive_some() == b""
            assert a.tunnels.is_listening
            nursery.cancel_scope.cancel()
        assert not a.tunnels.is_listening


@trio_test
async def test_a_peer_gets_only_so_many_tunnels(monkeypatch):
    monkeypatch.setattr(tunnels, "_SERVED_PER_PEER_MAX", 2)
    async with transport(A) as a, transport(B) as b:
        await dial(b, a, A)
        with await a.tunnels.call_back(B, Lane.DATA) as first, await a.tunnels.call_back(B, Lane.DATA):
            with trio.move_on_after(0.2) as refused:
                await a.tunnels.call_back(B, Lane.DATA)
            assert refused.cancelled_caught
            first.close()
            (await a.tunnels.call_back(B, Lane.DATA)).close()


# -- through members ---------------------------------------------------------------------------------------------------


@asynccontextmanager
async def chain(dials):
    """Open nodes of which the first of each pair can dial the second. The members serve requests for tunnels."""
    async with AsyncExitStack() as stack:
        names = sorted({name for pair in dials for name in pair})
        nodes = {name: await stack.enter_async_context(transport(name)) for name in names}
        for caller, callee in dials:
            await dial(nodes[caller], nodes[callee], callee)

        async def serve(member):
            while True:
                parcel = await member.receive(Lane.CONTROL)
                request = CODEC.decode(parcel.frames).message
                assert isinstance(request, TunnelRequest), "a member receives nothing of what passes through it"
                member.tunnels.serve(parcel.sender, request)

        first, *members, last = names
        for name in members:
            nodes[name].tunnels.paths = Paths(extends=lambda _: True)
        nodes[first].tunnels.paths = Paths(lambda peer: members if peer == last else (), lambda _: True)
        nodes[last].tunnels.paths = Paths(lambda peer: members[::-1] if peer == first else (), lambda _: True)
        nodes[first].connect(last, closed(nodes[last]))
        nodes[last].connect(first, closed(nodes[first]))
        async with trio.open_nursery() as nursery:
            for name in members:
                nursery.start_soon(serve, nodes[name])
            yield nodes
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "dials",
    [[(A, B), (C, B)], [(B, A), (B, C)], [(A, B), (B, C)], [(A, B), (C, B), (C, D)]],
    ids=["both dial the member", "the member dials both", "one after the other", "two members"],
)
@trio_test
async def test_nodes_without_a_link_talk_through_members_as_themselves(dials):
    async with chain(dials) as nodes:
        last = max(nodes)
        await assert_carries(nodes[A], A, nodes[last], last)
        await assert_carries(nodes[last], last, nodes[A], A)
        assert nodes[A].way_to(last) == THROUGH_MEMBERS
        assert not nodes[A].has_caller(last), "it cannot dial, so it must not be asked to"


@trio_test
async def test_a_member_that_leads_a_tunnel_to_another_node_gets_no_connection(monkeypatch):
    ended = []

    async def count(*ends):
        await splice.splice(*ends)
        ended.append(ends)

    monkeypatch.setattr(tunnels, "splice", count)
    async with chain([(A, B), (C, B)]) as nodes:
        honest = nodes[B].tunnels._extend
        monkeypatch.setattr(nodes[B].tunnels, "_extend", lambda peer, lane, _: honest(peer, lane, []))
        await until(lambda: len(ended) >= 6 or nodes[A].hosts_in_use(C))
        assert not any(nodes[A].connected(C, lane) for lane in Lane)
