"""Port conflicts and failed connections are reported alike on every system."""

import errno
import socket

import pytest
import trio
import zmq

from meshmoe.api.http.listeners import listen_http
from meshmoe.core.errors import ConfigError
from meshmoe.core.system import system
from meshmoe.core.tcp import connect_failure, has_listener
from meshmoe.network import reachability
from meshmoe.transport.zmq.options import DEFAULT_KNOBS, bind_lanes


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0", "::"])
def test_a_listener_is_found_under_a_wildcard(host):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        assert has_listener(host, port)
        assert not has_listener(host, 0)
    assert not has_listener(host, port)


def test_a_listener_at_another_address_is_no_conflict():
    with socket.create_server(("127.0.0.1", 0)) as other:
        assert not has_listener("::1", other.getsockname()[1])


@pytest.mark.skipif(not hasattr(socket, "SO_REUSEPORT"), reason="it imitates a system that shares ports")
def test_http_does_not_share_a_port_even_if_the_system_would(monkeypatch):
    monkeypatch.setattr(
        system, "prepare_listener", lambda one: one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    )
    with socket.create_server(("127.0.0.1", 0), reuse_port=True) as other, pytest.raises(ConfigError, match="in use"):
        listen_http("0.0.0.0", other.getsockname()[1], keyed=True)


def test_an_ipv4_address_gets_an_ipv4_socket():
    with zmq.Context(2) as context:
        _, bound = bind_lanes(context, "127.0.0.1", 0, DEFAULT_KNOBS, None)
        endpoints = [raw.get(zmq.LAST_ENDPOINT) for raw in bound.values()]
        for raw in bound.values():
            raw.close()
    assert all(endpoint.startswith(b"tcp://127.0.0.1:") for endpoint in endpoints)


def test_a_refusal_outweighs_other_addresses_without_a_route():
    error = OSError("all attempts failed")
    assert connect_failure(error) is error
    error.__cause__ = ExceptionGroup("", [OSError(errno.ENETUNREACH, ""), OSError(errno.ECONNREFUSED, "")])
    assert connect_failure(error).errno == errno.ECONNREFUSED


def test_a_withheld_route_is_named_and_its_advice_is_logged_once(monkeypatch):
    async def refuse(*_):
        raise OSError(errno.EHOSTUNREACH, "")

    warnings = []
    monkeypatch.setattr(trio._socket._SocketType, "connect", refuse)  # below open_tcp_stream, which hides the errno
    monkeypatch.setattr(system, "no_route_advice", "allow Local Network")
    monkeypatch.setattr(reachability.logger, "warning", lambda _, text: warnings.append(text))
    _, problems = trio.run(reachability.first_open, [("127.0.0.1", 1), ("127.0.0.1", 2)])
    assert problems[0].startswith("no way to 127.0.0.1:1 (No route to host)")
    assert warnings == ["there is no route to another node; allow Local Network"]
