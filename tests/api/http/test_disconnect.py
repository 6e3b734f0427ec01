"""Clients that go away, do not read, or are still there when the node stops."""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import httpx2
import pytest
from trio.testing import MockClock

from meshmoe.api.http import middleware, server
from tests.api.serving import Served, events, raw_request, send_request

ENDLESS = {"prompt": "x", "max_tokens": 100_000, "stream": True}


@pytest.fixture(autouse=True)
def long_context(served: Served) -> None:
    served.service.context_tokens = 1 << 20


def test_leaving_a_stream_cancels_it(served: Served) -> None:
    served.service.stays_at = 20
    with served.client() as client, client.stream("POST", "/v1/completions", json=ENDLESS) as response:
        for count, _ in enumerate(response.iter_lines()):
            if count == 6:
                assert served.service.active == 1
                break
    served.wait_until(lambda: served.service.active == 0)


@pytest.fixture(params=["unix", "tcp"])
def either(request: pytest.FixtureRequest, served: Served) -> Iterator[Callable[[dict[str, Any]], socket.socket]]:
    """Asks, through a connection of either kind."""
    if request.param == "unix":
        yield partial(raw_request, served)
        return
    served.stop()
    with Served(served.service, served.path, ("127.0.0.1", 0)) as over_tcp:
        assert over_tcp.addresses is not None
        assert over_tcp.addresses.http is not None
        address = over_tcp.addresses.http
        yield lambda body: send_request(socket.create_connection(address, 30), body)


@pytest.mark.parametrize("stream", [True, False])
def test_a_client_that_only_sends_nothing_more_is_answered(
    served: Served, either: Callable[[dict[str, Any]], socket.socket], stream: bool
) -> None:
    served.service.delay_s = 0.03
    with either({"prompt": "x", "max_tokens": 6, "stream": stream}) as raw:
        raw.shutdown(socket.SHUT_WR)
        answer = b"".join(iter(lambda: raw.recv(65536), b""))
    assert b"HTTP/1.1 200" in answer
    assert answer.count(b'"finish_reason":"length"') == 1, "and the connection is closed behind it"


@pytest.mark.parametrize("stream", [True, False])
def test_a_client_that_closes_is_not(
    served: Served, either: Callable[[dict[str, Any]], socket.socket], stream: bool
) -> None:
    served.service.stays_at = 20
    raw = either({**ENDLESS, "stream": stream})
    served.wait_until(lambda: served.service.active == 1)
    raw.close()
    served.wait_until(lambda: served.service.active == 0)


def test_leaving_before_the_first_token_cancels_it(served: Served) -> None:
    served.service.delay_s = 60
    raw = raw_request(served, ENDLESS)
    served.wait_until(lambda: served.service.active == 1)
    raw.close()
    served.wait_until(lambda: served.service.active == 0)


def test_leaving_while_waiting_for_a_whole_answer_cancels_it(served: Served) -> None:
    served.service.stays_at = 20
    with served.client() as client, pytest.raises(httpx2.ReadTimeout):
        client.post("/v1/completions", json={**ENDLESS, "stream": False}, timeout=0.3)
    served.wait_until(lambda: served.service.active == 0)


def test_leaving_cancels_all_choices(served: Served) -> None:
    served.service.stays_at = 20
    raw = raw_request(served, {**ENDLESS, "n": 20})
    served.wait_until(lambda: served.service.active == 8)
    raw.close()
    served.wait_until(lambda: served.service.active == 0)
    assert served.service.started == 8


def test_leaving_in_the_middle_of_the_body(served: Served) -> None:
    raw = socket.socket(socket.AF_UNIX)
    raw.connect(str(served.path))
    raw.sendall(b'POST /v1/completions HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{"prompt":')
    time.sleep(0.05)
    raw.close()
    with served.client() as client:
        assert client.get("/health").status_code == 200


def test_a_slow_body_is_given_up(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "BODY_READ_S_MAX", 0.2)
    with socket.socket(socket.AF_UNIX) as raw:
        raw.settimeout(30)
        raw.connect(str(served.path))
        raw.sendall(b"POST /v1/completions HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
        assert b" 408" in raw.recv(65536).splitlines()[0]


def test_a_slow_head_is_given_up(served: Served) -> None:
    served.stop()
    clock = MockClock()
    with Served(served.service, served.path, clock=clock) as again, socket.socket(socket.AF_UNIX) as raw:
        raw.settimeout(30)
        raw.connect(str(again.path))
        raw.sendall(b"POST /v1/compl")
        with again.client() as client:  # Once this is answered, the server has read the earlier connection too.
            client.get("/health")
        again.call(partial(setattr, clock, "rate", 1000))
        assert raw.recv(65536) == b""


def test_a_client_that_does_not_read_blocks_only_itself(served: Served) -> None:
    raw = raw_request(served, ENDLESS)
    served.wait_until(lambda: served.service.active == 1)
    time.sleep(0.3)
    body = {"prompt": "x", "max_tokens": 50, "stream": True}
    with served.client() as client:
        begun_s = time.monotonic()
        with client.stream("POST", "/v1/completions", json=body) as response:
            assert events(response)[-1] == "[DONE]"
        assert time.monotonic() - begun_s < 20
    assert served.service.active == 1
    raw.close()
    served.wait_until(lambda: served.service.active == 0)


def test_a_client_that_does_not_read_is_cut_off(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "WRITE_S_MAX", 0.3)
    with raw_request(served, ENDLESS):
        served.wait_until(lambda: served.service.started == 1)
        served.wait_until(lambda: served.service.active == 0, timeout_s=20)  # of 30 s otherwise


def test_stop_ends_open_streams_with_an_error(served: Served) -> None:
    served.service.stays_at = 20
    with served.client() as client, client.stream("POST", "/v1/completions", json=ENDLESS) as response:
        assert served.stops_at_once()
        lines = events(response)
    assert json.loads(lines[-1])["error"]["message"] == "this node is stopping"
    assert served.service.active == 0
    assert not served.path.exists()


def test_stop_refuses_those_who_wait_for_a_whole_answer(served: Served) -> None:
    served.service.delay_s = 60
    answers: list[httpx2.Response] = []

    def ask() -> None:
        with served.client() as client:
            answers.append(client.post("/v1/completions", json={"prompt": "x"}))

    asker = threading.Thread(target=ask)
    asker.start()
    served.wait_until(lambda: served.service.active == 1)
    assert served.stops_at_once()
    asker.join(30)
    assert answers[0].status_code == 503
    assert answers[0].json()["error"]["type"] == "not_serving_error"


def test_stop_does_not_wait_for_a_client_that_does_not_read(served: Served) -> None:
    with raw_request(served, ENDLESS):
        served.wait_until(lambda: served.service.active == 1)
        time.sleep(0.3)
        assert served.stop() < 20, "a grace of a second"
    assert served.service.active == 0


def test_stop_does_not_wait_for_idle_connections(served: Served) -> None:
    with served.client() as client, socket.socket(socket.AF_UNIX) as raw:
        client.get("/health")
        raw.connect(str(served.path))
        time.sleep(0.05)
        assert served.stops_at_once()


@pytest.mark.slow
def test_two_requests_at_once_on_a_connection_that_breaks(served: Served) -> None:
    served.service.stays_at = 20
    raw = raw_request(served, ENDLESS)
    raw.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
    served.wait_until(lambda: served.service.active == 1)
    raw.close()
    served.wait_until(lambda: served.service.active == 0)
    assert served.stops_at_once()


def test_more_connections_than_allowed(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    served.service.stays_at = 20
    with served.client() as client:
        held = [raw_request(served, ENDLESS) for _ in range(2)]
        served.wait_until(lambda: served.service.active == 2)
        assert client.get("/health").status_code == 503
        for raw in held:
            raw.close()
        served.wait_until(lambda: client.get("/health").status_code == 200)


def test_silent_connections_are_closed_for_new_ones(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 3)
    served.service.stays_at = 20
    asking = raw_request(served, ENDLESS)
    served.wait_until(lambda: served.service.active == 1)
    silent = [socket.socket(socket.AF_UNIX) for _ in range(20)]
    for raw in silent:
        raw.connect(str(served.path))
        raw.sendall(b"GET /health HT")
    with served.client() as client:
        assert client.get("/health").status_code == 200
    assert served.service.active == 1
    for raw in (asking, *silent):
        raw.close()


def test_an_endless_body_is_cut_off(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "DISCARD_S_MAX", 0.3)
    monkeypatch.setattr(middleware, "BODY_BYTES_MAX", 1 << 20)  # Parsing 64 MiB takes most of a second of CPU time.
    monkeypatch.setattr(middleware, "BODY_READ_S_MAX", 3600.0)  # Only the size can end this request.
    with socket.socket(socket.AF_UNIX) as raw:
        raw.settimeout(30)
        raw.connect(str(served.path))
        raw.sendall(b"POST /v1/completions HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        piece = b"10000\r\n" + b"x" * 65536 + b"\r\n"
        begun_s = time.monotonic()
        with pytest.raises(ConnectionError):  # broken pipe or reset, as it comes
            while time.monotonic() < begun_s + 60:
                raw.sendall(piece)
    assert served.stops_at_once()
