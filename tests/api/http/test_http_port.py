from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx2
import pytest

from meshmoe.api.http import app
from meshmoe.api.http.listeners import parse_http_address, parse_origin, read_api_key
from meshmoe.core.errors import ConfigError
from tests.api.scripted import ScriptedService
from tests.api.serving import Served


@pytest.fixture
def port(service: ScriptedService, tmp_path: Path) -> Iterator[int]:
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0)) as served:
        assert served.addresses is not None
        assert served.addresses.http is not None
        yield served.addresses.http[1]


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:8080", ("127.0.0.1", 8080)),
        ("localhost:8080", ("127.0.0.1", 8080)),
        ("8080", ("127.0.0.1", 8080)),
        (":0", ("127.0.0.1", 0)),
        ("[::1]:8080", ("::1", 8080)),
        ("127.9.9.9:1", ("127.9.9.9", 1)),
    ],
)
def test_addresses(text: str, address: tuple[str, int]) -> None:
    assert parse_http_address(text) == address


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("0.0.0.0:8080", "this machine only"),
        ("192.168.1.5:80", "this machine only"),
        ("example.org:80", "this machine only"),
        ("[::]:80", "this machine only"),
        ("localhost", "write it like"),
        ("localhost:", "write it like"),
        ("localhost:99999", "write it like"),
        ("localhost:-1", "write it like"),
        ("", "write it like"),
    ],
)
def test_unusable_addresses(text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        parse_http_address(text)


def test_serves(port: int) -> None:
    for name in ("127.0.0.1", "localhost"):
        headers = {"host": f"{name}:{port}"}
        response = httpx2.post(f"http://127.0.0.1:{port}/v1/completions", json={"prompt": "x"}, headers=headers)
        assert response.status_code == 200


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"host": "evil.example"}, 403),
        ({"host": "127.0.0.1.evil.example"}, 403),
        ({"host": "localhost@evil.example"}, 403),
        ({"host": ""}, 403),
        ({"host": "[::1"}, 403),
        ({"origin": "http://evil.example"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": "http://localhost:3000"}, 403),
        ({"sec-fetch-site": "cross-site"}, 403),
        ({"origin": "http://127.0.0.1:{port}", "sec-fetch-site": "same-origin"}, 200),
        ({"origin": "https://127.0.0.1:{port}", "sec-fetch-site": "same-origin"}, 200),
        ({"host": "[::1]:{port}"}, 200),
        ({"host": "app.localhost"}, 200),
    ],
)
def test_web_pages_are_kept_out(port: int, headers: dict[str, str], status: int) -> None:
    filled = {name: value.replace("{port}", str(port)) for name, value in headers.items()}
    response = httpx2.post(f"http://127.0.0.1:{port}/v1/completions", json={"prompt": "x"}, headers=filled)
    assert response.status_code == status
    assert "access-control-allow-origin" not in response.headers


BODY = b'{"prompt": "x"}'


@pytest.mark.parametrize(
    ("head", "told"),
    [
        ("POST /v1/completions HTTP/1.0\r\n", "HTTP/1.1 200"),
        ("POST /v1/completions HTTP/1.0\r\nHost: evil.example\r\n", "--cors-origin http://evil.example`"),
        ("POST /v1/completions HTTP/1.0\r\nHost: host.docker.internal:11434\r\n", "HTTP/1.1 200"),
        ("POST /v1/completions HTTP/1.0\r\nHost: host.docker.internal.evil.example\r\n", "does not name this machine"),
        ("POST /v1/completions HTTP/1.0\r\nOrigin: http://evil.example\r\n", "requests from web pages"),
        ("POST //v1//completions/ HTTP/1.1\r\nHost: localhost\r\n", "HTTP/1.1 200"),
        ("POST http://localhost/v1/completions?a=b HTTP/1.1\r\nHost: localhost\r\n", "HTTP/1.1 200"),
        (
            "POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Encoding: gzip\r\n",
            "compressed (gzip): send it",
        ),
        (
            "POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nX: " + "x" * 70_000 + "\r\n",
            "request headers are too",
        ),
        ("\x16\x03\x01\x02", "this is not a valid HTTP/1.1 request"),
    ],
)
def test_unusual_clients(port: int, head: str, told: str) -> None:
    """Old ones, those that check whether a port serves, and base URLs that end with a slash."""
    with socket.create_connection(("127.0.0.1", port), timeout=30) as raw:
        raw.sendall(f"{head}Connection: close\r\nContent-Length: {len(BODY)}\r\n\r\n".encode() + BODY)
        answer = b""
        with suppress(ConnectionResetError):  # where not all was read
            while data := raw.recv(65536):
                answer += data
    assert told in answer.decode()


def test_the_unix_socket_asks_for_no_host(served: Served) -> None:
    with served.client() as client:
        assert client.get("/health", headers={"host": "anything", "origin": "http://x"}).status_code == 200


def test_a_busy_port(service: ScriptedService, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = other.getsockname()[1]
        with pytest.raises(ConfigError, match=f"port {taken} of 127.0.0.1 is in use: give another with --http"):
            Served(service, tmp_path / "m.sock", ("127.0.0.1", taken)).__enter__()
    assert not (tmp_path / "m.sock").exists()


KEY = "k" * 24


@pytest.fixture
def keyed(service: ScriptedService, tmp_path: Path) -> Iterator[str]:
    with Served(service, tmp_path / "m.sock", ("0.0.0.0", 0), api_key=KEY) as served:
        assert served.addresses is not None
        assert served.addresses.http is not None
        yield f"http://127.0.0.1:{served.addresses.http[1]}"


@pytest.mark.parametrize("header", [None, "", "Bearer", "Bearer wrong", f"Basic {KEY}", f"Bearer {KEY}x", KEY])
def test_without_the_key_nothing_is_served(keyed: str, header: str | None) -> None:
    headers = {} if header is None else {"authorization": header}
    for method, path in (("GET", "/v1/models"), ("GET", "/mesh/status"), ("POST", "/mesh/leave"), ("GET", "/none")):
        response = httpx2.request(method, keyed + path, headers=headers)
        assert response.status_code == 401
        assert response.json()["error"]["code"] == "invalid_api_key"
        assert KEY not in response.text
    assert httpx2.get(keyed + "/health").status_code == 200


def test_with_the_key_other_machines_are_served(keyed: str) -> None:
    headers = {"authorization": f"bearer {KEY}", "host": "box.lan:8080"}
    assert httpx2.post(keyed + "/v1/completions", json={"prompt": "x"}, headers=headers).status_code == 200


@pytest.mark.parametrize(
    "headers",
    [
        {"host": "mesh.lan", "origin": "https://mesh.lan", "sec-fetch-site": "same-origin"},  # through a TLS proxy
        {"origin": "chrome-extension://abcdefghijklmnop", "sec-fetch-site": "none"},
        {"origin": "null", "sec-fetch-site": "cross-site"},
    ],
)
def test_with_the_key_it_does_not_matter_who_asks(keyed: str, headers: dict[str, str]) -> None:
    for authorization, status in ((f"Bearer {KEY}", 200), ("Bearer wrong", 401)):
        headers = {**headers, "authorization": authorization}
        answer = httpx2.post(keyed + "/v1/completions", json={"prompt": "x"}, headers=headers)
        assert answer.status_code == status


def test_the_page_outlives_its_files(service: ScriptedService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An upgrade replaces them while the node runs."""
    app._files.cache_clear()
    with Served(service, tmp_path / "m.sock") as served, served.client() as client:
        monkeypatch.setattr(app.resources, "files", lambda _: tmp_path / "gone")
        assert "<html" in client.get("/").text


def test_others_may_link_to_the_page_alone(port: int) -> None:
    followed = {"sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate"}
    for path, headers, status in (
        ("/", followed, 200),
        ("/", {**followed, "sec-fetch-mode": "no-cors"}, 403),
        ("/", {**followed, "host": "evil.example"}, 403),
        ("/mesh/status", followed, 403),
    ):
        assert httpx2.get(f"http://127.0.0.1:{port}{path}", headers=headers).status_code == status


CHAT = "https://chat.lan"
PREFLIGHT = {
    "access-control-request-method": "POST",
    "access-control-request-headers": "authorization,content-type,x-stainless-os",
    "access-control-request-private-network": "true",
}


@pytest.mark.parametrize("key", [None, KEY])
def test_pages_of_allowed_origins(service: ScriptedService, tmp_path: Path, key: str | None) -> None:
    """What a browser asks for a page of another origin: may I, then the request itself."""
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0), api_key=key, origins=(CHAT,)) as served:
        assert served.addresses is not None
        assert served.addresses.http is not None
        url = f"http://127.0.0.1:{served.addresses.http[1]}/v1/completions"
        may = httpx2.options(url, headers={"origin": CHAT, **PREFLIGHT})
        assert (may.status_code, may.headers["access-control-allow-origin"]) == (200, CHAT)
        assert "POST" in may.headers["access-control-allow-methods"]
        assert may.headers["access-control-allow-headers"] == PREFLIGHT["access-control-request-headers"]
        assert may.headers["access-control-allow-private-network"] == "true"
        asked = {"origin": CHAT, "sec-fetch-site": "cross-site"}
        refused = httpx2.post(url, json={"prompt": "x"}, headers=asked)
        assert refused.status_code == (200 if key is None else 401)
        assert refused.headers["access-control-allow-origin"] == CHAT, "the page may read why"
        answer = httpx2.post(url, json={"prompt": "x"}, headers={**asked, "authorization": f"Bearer {KEY}"})
        assert (answer.status_code, answer.headers["access-control-allow-origin"]) == (200, CHAT)
        # The page itself, where a proxy passes its name on.
        assert httpx2.get(url.replace("completions", "models"), headers={"host": "chat.lan"}).status_code == (
            200 if key is None else 401
        )
        for other in ("https://evil.example", "http://chat.lan", "https://chat.lan.evil.example"):
            assert (
                "access-control-allow-origin" not in httpx2.options(url, headers={"origin": other, **PREFLIGHT}).headers
            )
            stranger = httpx2.post(url, json={"prompt": "x"}, headers={"origin": other})
            assert stranger.status_code == (403 if key is None else 401)
            assert "access-control-allow-origin" not in stranger.headers


def test_a_preflight_with_a_body_holds_nothing_up(service: ScriptedService, tmp_path: Path) -> None:
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0), origins=(CHAT,)) as served:
        assert served.addresses is not None
        assert served.addresses.http is not None
        with socket.create_connection(served.addresses.http, timeout=30) as raw:
            head = f"OPTIONS / HTTP/1.1\r\nHost: localhost\r\nOrigin: {CHAT}\r\nAccess-Control-Request-Method: POST\r\n"
            raw.sendall(f"{head}Content-Length: {1 << 20}\r\n\r\n".encode())
            with suppress(OSError):  # the answer does not wait for the body, and the connection ends with it
                for _ in range(16):
                    raw.sendall(b"x" * 65536)
            assert raw.recv(65536).startswith(b"HTTP/1.1 200")
        assert served.stops_at_once()


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        ("https://chat.lan", "https://chat.lan"),
        (" HTTP://Box:3000/ ", "http://box:3000"),
        ("chrome-extension://abcdef", "chrome-extension://abcdef"),
    ],
)
def test_origins(text: str, origin: str) -> None:
    assert parse_origin(text) == origin
    assert parse_origin("*", keyed=True) == "*"


@pytest.mark.parametrize(
    ("text", "words"),
    [("*", "every web page"), ("chat.lan", "write it like"), ("https://chat.lan/app", "write it like"), ("", "like")],
)
def test_unusable_origins(text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        parse_origin(text)


def test_the_unix_socket_needs_no_key(service: ScriptedService, tmp_path: Path) -> None:
    with Served(service, tmp_path / "m.sock", api_key=KEY) as served, served.client() as client:
        assert client.get("/v1/models").status_code == 200


def test_where_the_key_comes_from(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESHMOE_API_KEY", raising=False)
    assert read_api_key(None) is None
    monkeypatch.setenv("MESHMOE_API_KEY", KEY)
    assert read_api_key(None) == KEY
    file = tmp_path / "key"
    file.write_text(f"  {KEY[1:]} \nrest\n")
    assert read_api_key(file) == KEY[1:]
    file.write_text(f"\r\n{KEY}\r\n", encoding="utf-16", newline="")  # as Windows' PowerShell redirects output
    assert read_api_key(file) == KEY
    file.write_text("short\n")
    with pytest.raises(ConfigError, match="16 to 512"):
        read_api_key(file)
    with pytest.raises(ConfigError, match="cannot read it"):
        read_api_key(tmp_path / "none")


def test_what_lets_others_into_the_mesh_is_for_the_socket_only(port: int) -> None:
    """Whoever can open a loopback port need not be this user: no token, and no say in who belongs to the mesh."""
    base = f"http://127.0.0.1:{port}"
    assert httpx2.get(f"{base}/mesh/own-token").status_code == 403
    with httpx2.stream("GET", f"{base}/mesh/events") as response:
        assert "mm1-" not in next(line for line in response.iter_lines() if line.startswith("data: "))
    for method, path in (
        ("GET", "/mesh/tokens"),
        ("POST", "/mesh/tokens"),
        ("DELETE", "/mesh/tokens/12"),
        ("POST", "/mesh/rotate"),
        ("POST", "/mesh/expel"),
        ("POST", "/mesh/forget"),
    ):
        answer = httpx2.request(method, base + path, json={"node": "b"} if path.endswith("expel") else None)
        assert (answer.status_code, answer.json()["error"]["code"]) == (403, "socket_only"), path
