"""The page's own port serves the machine's owner, and nobody else."""

import hashlib
import hmac
import itertools
import re
import socket
import stat
from pathlib import Path
from urllib.request import url2pathname

import httpx2
import pytest
import trio
from click.testing import CliRunner

from meshmoe.api.http import owner, page_address
from meshmoe.api.http.app import ROUTES
from meshmoe.cli.main import cli
from meshmoe.state.paths import MESH_FILE, state_dir
from tests.api.scripted import ScriptedService
from tests.api.serving import Served

API_KEY = "0123456789abcdef"


def link_of(served):
    with httpx2.Client(transport=httpx2.HTTPTransport(uds=str(served.path))) as client:
        return client.post("http://node/mesh/page").json()


def redeem(link):
    return httpx2.post(f"{link['url']}/mesh/session", json={"secret": link["secret"]})


def bearer(key):
    return {"authorization": f"Bearer {key}"}


@pytest.fixture
def served(tmp_path):
    with Served(ScriptedService(), tmp_path / "m.sock") as running:
        yield running


def test_without_a_key_only_the_pages_files_are_served(served):
    link = link_of(served)
    answered = set()
    with httpx2.Client(base_url=link["url"]) as client:
        for route in ROUTES:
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
    assert httpx2.get(f"{link['url']}/v1/models", headers=bearer(key)).status_code == 200
    assert redeem(link).status_code == 403
    monkeypatch.setattr(owner, "SECRET_S_MAX", -1)
    assert redeem(link_of(served)).status_code == 403


def test_the_key_serves_no_other_site_and_does_not_replace_the_socket(served):
    link = link_of(served)
    with httpx2.Client(base_url=link["url"], headers=bearer(redeem(link).json()["key"])) as client:
        for foreign in ({"origin": "http://127.0.0.1:1"}, {"host": "site.example"}, {"sec-fetch-site": "same-site"}):
            assert client.get("/v1/models", headers=foreign).status_code == 403
        for path in ("/mesh/page", "/mesh/tokens"):
            assert client.post(path).json()["error"]["code"] == "socket_only"
        assert "mm1-" not in client.get("/mesh/status").text


def test_idle_connections_to_the_port_do_not_crowd_out_the_socket(served, monkeypatch):
    monkeypatch.setattr("meshmoe.api.http.server._PAGE_CONNECTIONS_MAX", 1)
    url = httpx2.URL(link_of(served)["url"])
    with socket.socket(socket.AF_UNIX) as own, socket.create_connection((url.host, url.port), 60) as first:
        own.connect(str(served.path))
        first.sendall(b"HEAD / HTTP/1.1\r\nhost: localhost\r\n\r\n")
        assert b" 200 " in first.recv(10_000)
        while httpx2.get(url).status_code != 200:  # until the first response has ended
            pass
        assert first.recv(1) == b""
        own.sendall(b"GET /health HTTP/1.0\r\n\r\n")
        assert b" 200 " in own.recv(100)


def test_with_a_port_of_http_the_owner_needs_no_api_key(tmp_path):
    with Served(ScriptedService(), tmp_path / "m.sock", ("127.0.0.1", 0), api_key=API_KEY) as served:
        link = link_of(served)
        assert link["url"] == f"http://127.0.0.1:{served.addresses.http[1]}"
        assert httpx2.get(f"{link['url']}/v1/models").status_code == 401
        assert httpx2.get(f"{link['url']}/v1/models", headers=bearer(redeem(link).json()["key"])).status_code == 200


def test_a_node_keeps_its_port_even_if_that_was_taken_once(tmp_path):
    with page_address.listen_for_page(tmp_path) as first, page_address.listen_for_page(tmp_path) as second:
        address = first.getsockname()
        assert second.getsockname() != address
    with page_address.listen_for_page(tmp_path) as again:
        assert again.getsockname() == address


def page_port(state, api_port, *, is_public=False):
    """Return the port to which a link leads after a start with an API port, or with None for none."""
    url = f"http://127.0.0.1:{api_port}" if api_port else ""
    if page_address.is_page_at_api(state, url, is_public=is_public):
        return api_port
    with page_address.listen_for_page(state) as listener:
        return listener.getsockname()[1]


@pytest.mark.parametrize("kind", ["new", "released", "public"])
def test_the_page_keeps_its_address_through_all_changes_of_the_apis(tmp_path, kind):
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        ports = [None, one.getsockname()[1], other.getsockname()[1]]
    for number, starts in enumerate(itertools.product(ports, repeat=3)):
        state = tmp_path / str(number)
        state.mkdir()
        if kind == "released":
            (state / MESH_FILE).touch()
        first = page_port(state, starts[0], is_public=kind == "public")
        assert (first == starts[0]) == (kind != "new" and starts[0] is not None)
        (state / MESH_FILE).touch()
        assert [page_port(state, port) for port in starts[1:]] == [first, first]


def test_a_released_node_keeps_its_page_when_the_api_gets_its_first_port(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    state = state_dir("laptop")
    with page_address.listen_for_page(state) as listener:
        before = listener.getsockname()[1]
    (state / MESH_FILE).touch()
    assert "chats" not in CliRunner().invoke(cli, ["settings", "set", "http", "127.0.0.1:11434"]).output
    assert page_port(state, 11434) == before
    assert "port 11434 directly" in CliRunner().invoke(cli, ["settings", "set", "http", "8080"]).stderr


def signature(key, challenge):
    return hmac.digest(hashlib.sha256(key.encode()).digest(), challenge.encode(), "sha256").hex()


def is_owner(access, sent, port=20_000):
    return access.recognize({"headers": [(b"authorization", f"Bearer {sent}".encode())], "server": ("127.0.0.1", port)})


def test_a_browser_keeps_its_access_through_restarts_but_nothing_that_it_has_sent_does(tmp_path):
    async def two_keys():
        return before.redeem(before.new_secret(), 20_000), before.redeem(before.new_secret())

    before = owner.OwnerAccess(tmp_path)
    browsers, agents = trio.run(two_keys)
    sent = [browsers, agents, signature(browsers, before.challenge)]
    assert all(is_owner(before, one) for one in sent)
    after = owner.OwnerAccess(tmp_path)
    assert not any(is_owner(after, one) for one in [*sent, "", signature(agents, after.challenge)])
    assert is_owner(after, signature(browsers, after.challenge))
    assert not is_owner(after, signature(browsers, after.challenge), port=20_001)
    assert browsers not in (tmp_path / "page-keys").read_text()
    after.revoke()
    for access in (after, owner.OwnerAccess(tmp_path)):
        assert not is_owner(access, signature(browsers, access.challenge))


def test_a_key_of_the_earlier_release_stays_valid_at_the_port_where_it_is_next_used(tmp_path):
    (tmp_path / "page-keys").write_text(f"\n{hashlib.sha256(b'old').hexdigest()}\n")
    access = owner.OwnerAccess(tmp_path)
    assert is_owner(access, signature("old", access.challenge))
    assert not is_owner(access, hmac.digest(b"", access.challenge.encode(), "sha256").hex())
    access = owner.OwnerAccess(tmp_path)
    assert not is_owner(access, signature("old", access.challenge), port=20_001)
    assert is_owner(access, signature("old", access.challenge))


def test_a_session_stands_for_an_api_key_until_the_process_ends(tmp_path):
    def status_with(sent):
        return httpx2.get(f"{url}/v1/models", headers=bearer(sent)).status_code

    with Served(ScriptedService(), tmp_path / "m.sock", ("127.0.0.1", 0), api_key=API_KEY) as served:
        url = link_of(served)["url"]
        assert httpx2.post(f"{url}/mesh/session/key", json={}, headers=bearer("wrong")).status_code == 401
        session = httpx2.post(f"{url}/mesh/session/key", json={}, headers=bearer(API_KEY)).json()["session"]
        assert status_with(session) == 200
    with Served(ScriptedService(), tmp_path / "m.sock", ("127.0.0.1", 0), api_key=API_KEY) as served:
        url = link_of(served)["url"]
        assert status_with(session) == 401


def test_the_command_revokes_keys_and_links(served):
    link = link_of(served)
    key = redeem(link_of(served)).json()["key"]
    assert httpx2.delete(f"{link['url']}/mesh/page", headers=bearer(key)).status_code == 403
    assert CliRunner().invoke(cli, ["open", "--revoke", "--socket", str(served.path)]).exit_code == 0
    assert httpx2.get(f"{link['url']}/v1/models", headers=bearer(key)).status_code == 401
    assert redeem(link).status_code == 403


def test_the_secret_is_not_on_the_browsers_command_line(served, tmp_path, monkeypatch):
    opened = []
    monkeypatch.setenv("BROWSER", "any")
    monkeypatch.setattr("webbrowser.open", opened.append)
    monkeypatch.setattr("meshmoe.cli.starting.page.private_dir", lambda: tmp_path / "private")
    address = CliRunner().invoke(cli, ["open", "--socket", str(served.path)]).stdout.strip()
    file = Path(url2pathname(opened[0].removeprefix("file://")))
    assert address in file.read_text()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
