"""The page's own port serves the machine's owner, and nobody else."""

import re
import socket
import stat
from pathlib import Path
from urllib.request import url2pathname

import httpx
import pytest
from click.testing import CliRunner

from meshmoe.api.http import owner
from meshmoe.api.http.app import _ROUTES
from meshmoe.cli.main import cli
from tests.api.scripted import ScriptedService
from tests.api.serving import Served

API_KEY = "0123456789abcdef"


def link_of(served):
    with httpx.Client(transport=httpx.HTTPTransport(uds=str(served.path))) as client:
        return client.post("http://node/mesh/page").json()


def redeem(link):
    return httpx.post(f"{link['url']}/mesh/session", json={"secret": link["secret"]})


def bearer(key):
    return {"authorization": f"Bearer {key}"}


@pytest.fixture
def served(tmp_path):
    with Served(ScriptedService(), tmp_path / "m.sock") as running:
        yield running


def test_without_a_key_only_the_pages_files_are_served(served):
    link = link_of(served)
    answered = set()
    with httpx.Client(base_url=link["url"]) as client:
        for route in _ROUTES:
            path = re.sub(r"\{.*?\}", "main.js", route.path)
            for method in ("GET", "POST", "DELETE"):
                for headers in ({}, bearer(link["secret"])):
                    if client.request(method, path, headers=headers).status_code != 401:
                        answered.add(path)
        assert client.post("/mesh/session", content=bytes(2000)).status_code == 413
    assert answered == {"/", "/page/main.js", "/mesh/session"}


def test_a_secret_works_once_and_not_for_long(served, monkeypatch):
    link = link_of(served)
    assert redeem(link | {"secret": "guess"}).status_code == 403
    key = redeem(link).json()["key"]
    assert httpx.get(f"{link['url']}/v1/models", headers=bearer(key)).status_code == 200
    assert redeem(link).status_code == 403
    monkeypatch.setattr(owner, "SECRET_S_MAX", -1)
    assert redeem(link_of(served)).status_code == 403


def test_the_key_serves_no_other_site_and_does_not_replace_the_socket(served):
    link = link_of(served)
    with httpx.Client(base_url=link["url"], headers=bearer(redeem(link).json()["key"])) as client:
        for foreign in ({"origin": "http://127.0.0.1:1"}, {"host": "site.example"}, {"sec-fetch-site": "same-site"}):
            assert client.get("/v1/models", headers=foreign).status_code == 403
        for path in ("/mesh/page", "/mesh/tokens"):
            assert client.post(path).json()["error"]["code"] == "socket_only"
        assert "mm1-" not in client.get("/mesh/status").text


def test_idle_connections_to_the_port_do_not_crowd_out_the_socket(served, monkeypatch):
    monkeypatch.setattr("meshmoe.api.http.server._PAGE_CONNECTIONS_MAX", 1)
    url = httpx.URL(link_of(served)["url"])
    with socket.socket(socket.AF_UNIX) as own, socket.create_connection((url.host, url.port), 60) as first:
        own.connect(str(served.path))
        first.sendall(b"HEAD / HTTP/1.1\r\nhost: localhost\r\n\r\n")
        assert b" 200 " in first.recv(10_000)
        while httpx.get(url).status_code != 200:  # until the first response has ended
            pass
        assert first.recv(1) == b""
        own.sendall(b"GET /health HTTP/1.0\r\n\r\n")
        assert b" 200 " in own.recv(100)


def test_with_a_port_of_http_the_owner_needs_no_api_key(tmp_path):
    with Served(ScriptedService(), tmp_path / "m.sock", ("127.0.0.1", 0), api_key=API_KEY) as served:
        link = link_of(served)
        assert link["url"] == f"http://127.0.0.1:{served.addresses.http[1]}"
        assert httpx.get(f"{link['url']}/v1/models").status_code == 401
        assert httpx.get(f"{link['url']}/v1/models", headers=bearer(redeem(link).json()["key"])).status_code == 200


def test_a_node_keeps_its_port_even_if_that_was_taken_once(tmp_path):
    with owner.listen_for_page(tmp_path) as first, owner.listen_for_page(tmp_path) as second:
        address = first.getsockname()
        assert second.getsockname() != address
    with owner.listen_for_page(tmp_path) as again:
        assert again.getsockname() == address


def test_the_secret_is_not_on_the_browsers_command_line(served, tmp_path, monkeypatch):
    opened = []
    monkeypatch.setenv("BROWSER", "any")
    monkeypatch.setattr("webbrowser.open", opened.append)
    monkeypatch.setattr("meshmoe.cli.starting.page.private_dir", lambda: tmp_path / "private")
    address = CliRunner().invoke(cli, ["open", "--socket", str(served.path)]).stdout.strip()
    file = Path(url2pathname(opened[0].removeprefix("file://")))
    assert address in file.read_text()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
