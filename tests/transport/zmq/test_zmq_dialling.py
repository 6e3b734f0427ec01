"""A peer that may be under several addresses, on real sockets."""

from __future__ import annotations

import socket
import time
from dataclasses import replace

import pytest
import trio
import zmq

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.transport.keyring import Keyring, new_key_pair
from meshmoe.transport.zmq import dialling as zmq_dialling
from meshmoe.transport.zmq.dialling import address_of
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.transport.support import (
    HOLE,
    LENIENT_KNOBS,
    A,
    B,
    C,
    black_hole,
    contents,
    free_port,
    resolve_no_names,
    trio_test,
    until,
)


def under(endpoints: Endpoints, *hosts: str) -> Endpoints:
    ports = (endpoints.port(lane) for lane in Lane)
    return Endpoints(hosts[0], *ports, others=hosts[1:])


@pytest.mark.parametrize("hosts", [(HOLE, "127.0.0.1"), ("127.0.0.2", HOLE), ("no-such-host.invalid", "127.0.0.1")])
@trio_test
async def test_whatever_address_works_is_found_and_kept(hosts, monkeypatch):
    resolve_no_names(monkeypatch)
    works = next(host for host in hosts if host.startswith("127.") and host != HOLE)
    async with open_zmq_transport(A, 1, works) as a, open_zmq_transport(B, 1) as b:
        with black_hole(*(a.endpoints.port(lane) for lane in Lane)):
            b.connect(A, under(a.endpoints, *hosts))
            for lane in Lane:
                b.post(A, lane, [b"waits until there is a connection"])
                with trio.fail_after(60):
                    assert contents(await a.receive(lane)) == [b"waits until there is a connection"]
            await until(lambda: b.connected(A, Lane.CONTROL))  # told a moment after the parcels have gone
            assert b.address_of(A) == f"{works}:{a.endpoints.control_port}"
            b.connect(A, under(a.endpoints, *reversed(hosts)))
            assert b.connected(A, Lane.CONTROL), "the same addresses in another order change nothing"
            b.connect(A, under(a.endpoints, works, "127.0.0.8"))
            assert b.connected(A, Lane.CONTROL), "nor does one more, such as that of a tunnel"
            b.connect(A, under(a.endpoints, "127.0.0.8"))
            assert not b.connected(A, Lane.CONTROL), "it has moved"


@trio_test
async def test_a_name_with_both_families_leads_to_whichever_is_listened_on(monkeypatch):
    async def lookup(host, port, **_):
        assert host == "desk.lan"
        return [(0, 0, 0, "", (address, port)) for address in ("::1", "127.0.0.1")]

    monkeypatch.setattr(zmq_dialling.trio.socket, "getaddrinfo", lookup)
    async with open_zmq_transport(A, 1, "127.0.0.1") as a, open_zmq_transport(B, 1) as b:
        b.connect(A, under(a.endpoints, "desk.lan"))
        b.post(A, Lane.CONTROL, [b"x"])
        with trio.fail_after(60):
            assert contents(await a.receive(Lane.CONTROL)) == [b"x"]


@trio_test
async def test_who_has_another_key_is_not_taken_for_the_peer():
    """Two networks use the same private addresses: the first one leads to a stranger here."""
    keys = {node: new_key_pair() for node in (A, B, NodeId("stranger"))}
    rings = {node: Keyring(pair) for node, pair in keys.items()}
    for ring in rings.values():
        ring.assign({node: pair.public for node, pair in keys.items()})
    async with (
        open_zmq_transport(A, 1, "127.0.0.1", keyring=rings[A]) as a,
        open_zmq_transport(
            NodeId("stranger"), 1, "127.0.0.2", a.endpoints.control_port, keyring=rings[NodeId("stranger")]
        ),
        open_zmq_transport(B, 1, keyring=rings[B]) as b,
    ):
        b.connect(A, Endpoints("127.0.0.2", a.endpoints.control_port, others=("127.0.0.1",)))
        b.post(A, Lane.CONTROL, [b"for a alone"])
        with trio.fail_after(60):
            assert contents(await a.receive(Lane.CONTROL)) == [b"for a alone"]


@trio_test
async def test_a_peer_that_goes_on_elsewhere_is_found_at_its_other_address():
    async with open_zmq_transport(B, 1) as b:
        async with open_zmq_transport(A, 1, "127.0.0.2") as a:
            places = under(a.endpoints, "127.0.0.2", "127.0.0.3")
            b.connect(A, places)
            await until(lambda: b.connected(A, Lane.CONTROL))
        await until(lambda: not b.connected(A, Lane.CONTROL))
        async with open_zmq_transport(A, 2, "127.0.0.3", places.control_port):
            await until(lambda: b.connected(A, Lane.CONTROL))
            assert b.address_of(A) == f"127.0.0.3:{places.control_port}"


@trio_test
async def test_retries_that_pile_up_while_the_event_loop_is_blocked_do_not_stop_other_lanes(monkeypatch):
    monkeypatch.setattr(zmq_dialling, "_STAGGER_S", 0.001)
    knobs = replace(LENIENT_KNOBS, reconnect_ms=1, reconnect_ms_max=1)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        port = router.bind_to_random_port("tcp://127.0.0.1")
        async with open_zmq_transport(B, 1, knobs=knobs) as b:
            b.connect(A, Endpoints("127.0.0.2", free_port(), others=("127.0.0.3", "127.0.0.4", "127.0.0.5")))
            b.connect(C, Endpoints("127.0.0.1", port))
            await until(lambda: b.connected(C, Lane.CONTROL))
            await trio.sleep(0.1)
            time.sleep(1.5)  # noqa: ASYNC251 - Enough for the 2,000 events that a monitor holds by default.
            b.post(C, Lane.CONTROL, [b"x"])
            has_arrived = router.poll(5000)
            await trio.sleep(0.1)  # Closing a lane whose monitor is full would hang.
    assert has_arrived


def test_an_address_is_written_in_one_way():
    assert address_of("::ffff:10.0.0.1", 7) == address_of("10.0.0.1", 7) == "tcp://10.0.0.1:7"
    assert address_of("FD00:0:0::2", 7) == "tcp://[fd00::2]:7"


@trio_test
async def test_a_host_name_to_listen_on_is_announced_as_its_address():
    async with open_zmq_transport(A, 1, "localhost") as a:
        assert a.endpoints.host in {found[4][0] for found in socket.getaddrinfo("localhost", 0)}


@trio_test
async def test_only_a_peer_that_has_closed_its_port_is_refusing():
    async with open_zmq_transport(A, 1) as a:
        async with open_zmq_transport(B, 1) as b:
            a.connect(B, b.endpoints)
            await until(lambda: a.connected(B, Lane.CONTROL))
            assert not await a.is_refusing(B)
        assert await a.is_refusing(B)
