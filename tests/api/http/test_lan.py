"""Clients on other machines: trusted networks and TLS."""

import shutil
import socket
import ssl
import subprocess

import httpx2
import pytest
import trio
from click.testing import CliRunner

from meshmoe.api.http.lan import load_tls, parse_network
from meshmoe.api.http.middleware import Gate
from meshmoe.api.http.owner import OwnerAccess
from meshmoe.cli.join import join
from meshmoe.core.errors import ConfigError
from tests.api.scripted import ScriptedService
from tests.api.serving import Served, events

KEY = "a-key-of-sixteen-characters"
HOME = (parse_network("192.168.1.7/24"), parse_network("fd00::/8"))
INSIDE, OUTSIDE = "192.168.1.30", "192.168.2.30"


def status(peer, path="/api/chat", *, key=None, networks=HOME, **headers):
    """Pass a request through the gate as if it came from ``peer``."""
    sent = []

    async def app(_scope, _receive, send):
        await send({"type": "http.response.start", "status": 200})

    async def send(message):
        sent.append(message)

    async def receive():
        return {"type": "http.disconnect"} if sent else {"type": "http.request"}

    headers = {"host": "192.168.1.2:11434"} | {name.replace("_", "-"): value for name, value in headers.items()}
    scope = {"type": "http", "http_version": "1.1", "method": "POST", "path": path, "client": (peer, 50_000)}
    scope["headers"] = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope["state"] = {"over_tcp": True, "connection": type("Connection", (), {"abort": lambda _: None})()}
    node = ScriptedService()
    owner = OwnerAccess(node.settings.state_dir)
    gate = Gate(app, node, owner, key, ("https://llm.example.org",), networks, needs_key=key is not None)
    trio.run(gate, scope, receive, send)
    return sent[0]["status"]


@pytest.mark.parametrize(("key", "refused"), [(None, 403), (KEY, 401)])
def test_a_trusted_network_may_run_inference_and_nothing_else(key, refused):
    for peer in (INSIDE, f"::ffff:{INSIDE}", "fd00::5%eth0"):
        for path in ("/", "/api/chat", "/api/tags", "/api/embed", "/v1/chat/completions", "/infill"):
            assert status(peer, path, key=key) == 200
    assert status(INSIDE, key=key, authorization="Bearer whatever the client insists on") == 200
    for path in ("/api/pull", "//api/delete/", "/mesh/status", "/mesh/tokens", "/mesh/leave", "/metrics"):
        assert status(INSIDE, path, key=key) == refused
    assert status(OUTSIDE, key=key) == refused
    assert status(OUTSIDE, key=key, x_forwarded_for=INSIDE, x_real_ip=INSIDE, forwarded=f"for={INSIDE}") == refused


def test_the_key_and_loopback_work_as_without_trusted_networks():
    assert status(OUTSIDE, "/mesh/status", key=KEY, x_api_key=KEY) == 200
    assert status(INSIDE, key=KEY, networks=()) == 401
    assert status("127.0.0.1", key=KEY, host="localhost") == 401
    assert status("127.0.0.1", "/mesh/status", host="localhost") == 200
    assert status("127.0.0.1", host="desk.lan") == 403


@pytest.mark.parametrize("host", ["0.0.0.0:11434", "[::]:11434"])
def test_the_listening_address_names_this_machine_except_to_web_pages(host):
    assert status("127.0.0.1", host=host) == 200
    assert status("127.0.0.1", host=host, origin="http://other.example") == 403
    assert status("127.0.0.1", host=host, sec_fetch_site="cross-site") == 403
    assert status(OUTSIDE, host=host) == 403


@pytest.mark.parametrize("key", [None, KEY])
def test_web_pages_in_a_trusted_network_are_kept_out(key):
    for host in ("desk:11434", "desk.local", "desk.lan", "[fd00::1]:11434", "llm.example.org"):
        assert status(INSIDE, key=key, host=host) == 200
    for host in ("rebound.example", "192.168.1.2.example", "desk.local.example", ""):
        assert status(INSIDE, key=key, host=host) == 403
    assert status(INSIDE, key=key, origin="http://other.example") == 403
    assert status(INSIDE, key=key, sec_fetch_site="cross-site") == 403
    assert status(INSIDE, key=key, origin="https://llm.example.org") == 200


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("--http 8080 --trust-network home", "is not a network"),
        ("--http 8080 --trust-network 0.0.0.0/0", "would trust everybody"),
        ("--trust-network 10.0.0.0/8", "needs a port"),
        ("--http 0.0.0.0:8080", "--trust-network"),
        ("--http 8080 --tls-key key.pem", "needs --tls-cert"),
        ("--http 8080 --tls-cert nowhere.pem", "cannot read it"),
    ],
)
def test_bad_flags_are_refused(flags, words, tmp_path):
    result = CliRunner().invoke(join, [*flags.split(), "--state", str(tmp_path)])
    assert isinstance(result.exception, ConfigError)
    assert words in str(result.exception)


def make_certificate(directory, *protection):
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    directory.mkdir()
    command = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=test -keyout key.pem -out cert.pem"
    options = ["-addext", "subjectAltName=IP:127.0.0.1", *(protection or ["-nodes"])]
    subprocess.run(["openssl", *command.split(), *options], cwd=directory, check=True, capture_output=True)
    return directory / "cert.pem", directory / "key.pem"


def test_unusable_certificates_are_refused(tmp_path):
    certificate, key = make_certificate(tmp_path / "one")
    locked = make_certificate(tmp_path / "two", "-passout", "pass:secret")
    for files, words in (
        (locked, "the key is encrypted"),
        ((locked[0], key), "belongs to another certificate"),
        ((key, certificate), "no certificate in PEM format"),
        ((certificate, None), "--tls-key"),
    ):
        with pytest.raises(ConfigError, match=words):
            load_tls(*files)
    both = tmp_path / "both.pem"
    both.write_text(certificate.read_text() + key.read_text(), "utf-8-sig", newline="\r\n")
    assert load_tls(both, None) is not None


def test_https_streams_and_notices_a_client_that_leaves(service, tmp_path, caplog):
    certificate, key = make_certificate(tmp_path / "tls")
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0), tls=load_tls(certificate, key)) as served:
        address = served.addresses.http
        with socket.create_connection(address), socket.create_connection(address) as plain:  # one stays silent
            plain.sendall(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
            trust = ssl.create_default_context(cafile=certificate)
            with httpx2.Client(base_url=f"https://127.0.0.1:{address[1]}", verify=trust, timeout=30) as client:
                whole = client.post("/v1/completions", json={"prompt": "x", "max_tokens": 400})
                assert whole.json()["usage"]["completion_tokens"] == 400
                with client.stream("POST", "/v1/completions", json={"prompt": "x", "stream": True}) as response:
                    assert events(response)[-1] == "[DONE]"
                service.stays_at = 2
                with client.stream("POST", "/v1/completions", json={"prompt": "x", "stream": True}) as response:
                    next(response.iter_lines())
                served.wait_until(lambda: service.active == 0)
            with served.client() as local:
                assert local.get("/health").status_code == 200
            assert served.stops_at_once()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
