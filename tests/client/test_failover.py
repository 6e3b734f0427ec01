"""A client with several addresses, and a proxy in front of several nodes, outlast one of them."""

from __future__ import annotations

import json
import pickle
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest
import trio
from click.testing import CliRunner
from msgspec.structs import replace

import meshmoe
from meshmoe.api.errors import error_response
from meshmoe.cli.client import FailoverClient
from meshmoe.cli.main import cli
from meshmoe.client import Answer, NoNodeError, failover
from meshmoe.client.answer import place_of
from meshmoe.core import errors
from meshmoe.core.errors import ConfigError, MeshmoeError, NotReadyError, RequestError
from meshmoe.mesh.gossip.values import ApiAccess
from meshmoe.status.fallbacks import Fallback, fallback_to, signed
from tests.api.scripted import TEXT, ScriptedService, tokenizer
from tests.api.serving import Served

TOKENS = tokenizer().encode(TEXT)[:8]
type Pair = tuple[Served, Served]


@pytest.fixture(autouse=True)
def patient_learning(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client would skip the list of other nodes if a busy machine delayed it."""
    for module in ("failover", "mesh"):
        monkeypatch.setattr(f"meshmoe.client.{module}.LEARN_S_MAX", 60.0)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with (
        Served(ScriptedService(), tmp_path / "a.sock", ("127.0.0.1", 0), api_key="key") as first,
        Served(ScriptedService(), tmp_path / "b.sock", ("127.0.0.1", 0), api_key="key") as second,
    ):
        yield first, second


def address(served: Served) -> str:
    return f"127.0.0.1:{served.addresses.http[1]}"


def chat(paths: list[Path]) -> Answer:
    with meshmoe.connect(paths) as mesh:
        return mesh.chat("Hello", max_tokens=len(TOKENS))


def chat_async(paths: list[Path]) -> Answer:
    async def main() -> Answer:
        async with meshmoe.connect_async(paths) as mesh:
            return await mesh.chat("Hello", max_tokens=len(TOKENS))

    return trio.run(main)


@pytest.mark.parametrize("ask", [chat, chat_async])
@pytest.mark.parametrize("fault", ["leaves", "sleeps"])
def test_a_response_continues_at_the_next_node(pair, tmp_path, monkeypatch, ask, fault):
    first, second = pair
    if fault == "leaves":
        first.service.fail_after = 4, NotReadyError("leaving")
    else:
        first.service.stays_at = 4
        options = failover.client_options

        def impatient_with_first(place, places):
            return options(place, places) | ({"timeout": 0.5} if place.socket_path == first.path else {})

        for module in ("failover", "mesh"):
            monkeypatch.setattr(f"meshmoe.client.{module}.client_options", impatient_with_first)
    second.service.together = 3  # Its chunks end elsewhere.
    answer = ask([tmp_path / "absent.sock", first.path, second.path])
    assert (answer.token_ids, answer.text) == (TOKENS, tokenizer().decode(TOKENS))
    (seed,) = {request.sampling.seed for served in pair for request in served.service.requests}
    assert seed is not None


@pytest.mark.parametrize("text", ["Something else entirely, and long enough.", tokenizer().decode(TOKENS[:2])])
def test_a_node_that_generates_other_tokens_is_an_error(pair, text):
    first, second = pair
    first.service.fail_after = 5, NotReadyError("leaving")
    second.service.text = text
    second.service.once = True
    with pytest.raises(MeshmoeError, match="generates another response"):
        chat([first.path, second.path])


def test_a_failed_node_is_asked_last_and_a_bad_request_is_not_repeated(pair):
    first, second = pair
    first.service.refuse = NotReadyError("starting")
    with meshmoe.connect([first.path, second.path]) as mesh:
        mesh.complete("The", max_tokens=1, seed=7)
        assert second.service.requests[0].sampling.seed == 7
        second.service.refuse = RequestError("too long")
        with pytest.raises(RequestError):
            mesh.complete("The", max_tokens=1)
    assert len(first.service.requests) == 1


def test_without_any_node_the_error_names_them_all(tmp_path):
    with pytest.raises(NoNodeError, match=r"one\.sock.*two\.sock"):
        chat([tmp_path / "one.sock", tmp_path / "two.sock"])
    with pytest.raises(ConfigError, match="empty"):
        meshmoe.connect([])


def test_run_takes_several_nodes(pair, monkeypatch):
    first, second = pair
    first.service.fail_after = 4, NotReadyError("leaving")
    monkeypatch.setenv("MESHMOE_API_KEY", "key")
    nodes = "--node", address(first), "--node", f"http://{address(second)}"
    result = CliRunner().invoke(cli, ["run", *nodes, "--max-tokens", str(len(TOKENS)), "The"])
    assert (result.exit_code, result.stdout) == (0, tokenizer().decode(TOKENS) + "\n")


MOVES_ON = {
    "MeshmoeError": True,
    "CapacityError": True,
    "CheckpointError": True,
    "ConfigError": False,
    "ExpertUnavailableError": True,
    "HubAccessError": True,
    "JoinError": True,
    "NoNodeError": True,
    "NotReadyError": True,
    "OverloadedError": True,
    "PeerError": True,
    "RequestError": False,
    "SocketInUseError": False,
    "StartAgainError": True,
    "UnknownModelError": True,
    "WireError": True,
}
"""Whether a client tries another node. A client sees any other class as the one here that it derives from."""

REFUSALS = {"invalid_api_key": True, "forbidden_address": True, "model_not_found": True, "unknown_url": True}
REFUSALS |= {"invalid_value": False, "context_length_exceeded": False, "body_too_large": False}


def moves_on(status, body):
    with pytest.raises(MeshmoeError) as raised:
        errors.raise_for(status, body)
    return failover.is_nodes_fault(raised.value)


def test_every_error_class_is_the_nodes_fault_or_the_requests():
    classes = {name: kind for name, kind in vars(errors).items() if name.endswith("Error")}
    assert classes.keys() == MOVES_ON.keys()
    cases = [(classes[name]("why"), wanted) for name, wanted in MOVES_ON.items()]
    cases += [(RequestError("why", code=code), wanted) for code, wanted in REFUSALS.items()]
    for error, wanted in [*cases, (KeyError("a bug"), True)]:
        response = error_response(error, "/v1/completions")
        assert moves_on(response.status_code, response.body) == wanted, error
    for status in (301, 404, 502, 504):
        assert moves_on(status, b"<html>a proxy</html>")


def introduce(served, access):
    """Give a scripted node a peer named b, which it reaches at this machine."""
    view = SimpleNamespace(info=SimpleNamespace(api=access, endpoints=SimpleNamespace(hosts=["127.0.0.1"])))
    transport = SimpleNamespace(address_of=lambda _: "127.0.0.1:7337", connected=lambda *_: True)
    served.service.network = SimpleNamespace(
        gossip=SimpleNamespace(view=SimpleNamespace(nodes={"a": None})),
        peers=SimpleNamespace(serving=lambda: {"b": view}),
        messenger=SimpleNamespace(transport=transport),
    )


def run_bare(path):
    result = CliRunner().invoke(cli, ["run", "--socket", path, "--chat", "--json", "--max-tokens", len(TOKENS), "Hi"])
    if result.exit_code:
        raise MeshmoeError(result.stderr or str(result.exception))
    return Answer(token_ids=json.loads(result.stdout)["token_ids"])


@pytest.mark.parametrize("ask", [chat, chat_async, run_bare])
def test_a_client_learns_the_other_nodes_from_its_own(pair, monkeypatch, ask):
    first, second = pair
    monkeypatch.delenv("MESHMOE_API_KEY", raising=False)
    first.service.fail_after = 4, errors.ExpertUnavailableError("alone")
    port = ApiAccess(host="0.0.0.0", port=second.addresses.http[1], has_key=True)
    for access in (ApiAccess(str(second.path)), signed(port, ["127.0.0.1"], "key")):
        introduce(first, access)
        assert ask(first.path).token_ids == TOKENS
    for access, reason in ((ApiAccess(), "no API port"), (signed(port, ["127.0.0.1"], "other"), "needs its API key")):
        introduce(first, access)
        with pytest.raises(MeshmoeError, match=f"alone; .* cannot continue at another node, because b .*{reason}"):
            ask(first.path)
    assert len(second.service.requests) == 2


def test_a_client_that_has_once_reached_its_node_outlasts_it(pair):
    first, second = pair
    introduce(first, ApiAccess(str(second.path)))
    asynchronous = meshmoe.connect_async(first.path)
    with meshmoe.connect(first.path) as mesh, FailoverClient(first.path) as command:
        mesh.status()
        trio.run(asynchronous.status)
        command.get("/v1/models")
        first.stop()
        for client in (mesh, pickle.loads(pickle.dumps(mesh))):
            assert client.complete("The", max_tokens=len(TOKENS)).token_ids == TOKENS
        assert trio.run(asynchronous.complete, "The").text
        assert list(command.post_events("/v1/completions", {"prompt": "The", "stream": True}))


def test_other_nodes_are_forgotten_only_when_the_own_node_serves_without_them(pair):
    first, second = pair
    introduce(first, ApiAccess(str(second.path)))
    with meshmoe.connect(first.path) as mesh:
        mesh.status()
        first.service.network = None
        first.service.refuse = NotReadyError("starting")
        assert mesh.complete("The").text
        first.service.refuse = None
        mesh.complete("The")
        first.stop()
        with pytest.raises(NoNodeError):
            mesh.complete("The")


def test_other_nodes_and_the_key_are_not_listed_over_tcp(pair):
    url = f"http://{address(pair[0])}/mesh/fallbacks"
    assert httpx2.get(url, headers={"x-api-key": "key"}, trust_env=False).status_code == 403


@pytest.mark.parametrize(
    ("access", "address", "reason"),
    [
        (None, "", "not announced"),
        (ApiAccess(__file__), "", "no API port"),
        (ApiAccess(host="127.0.0.1", port=1), "", "no API port"),
        (ApiAccess(host="0.0.0.0", port=1, trusted_networks=("10.0.1.0/24",)), "", "does not trust"),
        (ApiAccess(host="10.0.0.66", port=1, trusted_networks=("10.0.0.0/24",)), "", "another address"),
        (ApiAccess(host="0.0.0.0", port=1, has_key=True), "", "insecure mesh"),
        (ApiAccess(host="::", port=1, has_tls=True, trusted_networks=("10.0.0.0/24",)), "https://10.0.0.2:1", ""),
    ],
)
def test_a_peer_on_another_machine_is_offered_only_under_its_own_rules(access, address, reason):
    found = fallback_to("b", access, "10.0.0.2", ["10.0.0.9"], ["10.0.0.1"], "key")
    assert reason in found.reason
    assert found == Fallback("b", address, found.reason)


@pytest.mark.parametrize(
    "forged", [{}, {"host": "10.0.0.66"}, {"port": 2}, {"has_tls": False}, {"hosts": ["10.0.0.66"]}]
)
@pytest.mark.parametrize("own_key", ["key", None])
def test_a_key_goes_only_to_a_url_that_is_signed_with_it(monkeypatch, tmp_path, forged, own_key):
    monkeypatch.setenv("MESHMOE_API_KEY", "key")
    access = signed(ApiAccess(host="0.0.0.0", port=1, has_tls=True, has_key=True), ["10.0.0.2"], "key")
    access = replace(access, **{name: value for name, value in forged.items() if name != "hosts"})
    found = fallback_to("b", access, "10.0.0.2", forged.get("hosts", ["10.0.0.2"]), ["10.0.0.1"], own_key)
    place = failover._place_or_obstacle(place_of(tmp_path / "a.sock", None), found)
    if forged:
        assert (found.api_key, "needs its API key" in place) == ("", True)
    else:
        assert place == place_of("https://10.0.0.2:1", "key")


def test_a_socket_that_others_can_use_is_not_offered(pair):
    path = pair[1].path
    path.chmod(0o666)
    assert not fallback_to("b", ApiAccess(str(path)), "127.0.0.1", ["127.0.0.1"], [], None).address


@pytest.mark.parametrize("fault", ["cut", "ends early", "broken chunk", "other chunk"])
def test_a_response_continues_after_a_stream_that_a_proxy_has_damaged(pair, fault):
    first, second = pair

    class Proxy(BaseHTTPRequestHandler):
        def do_POST(self):
            with first.client() as client:
                asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
                events = client.post(self.path, json=asked).content.split(b"\n\n")
            last = {"broken chunk": b'data: {"choi', "other chunk": b'data: {"status": "busy"}'}.get(fault, b"")
            self.send_response(200)
            if fault == "cut":
                self.send_header("content-length", "99999")
            self.end_headers()
            self.wfile.write(b"\n\n".join([*events[:2], last, b""]))

    with HTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        thread = threading.Thread(target=proxy.handle_request)
        thread.start()
        answer = chat([f"http://127.0.0.1:{proxy.server_port}", second.path])
        thread.join()
    assert (answer.token_ids, len(second.service.requests)) == (TOKENS, 1)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("haproxy") is None, reason="needs haproxy")
def test_the_proxy_recipe_outlasts_a_node(pair, tmp_path):
    first, second = pair
    with socket.create_server(("127.0.0.1", 0)) as free:
        front = f"127.0.0.1:{free.getsockname()[1]}"
    recipe = (Path(__file__).parents[2] / "docs/deploy/haproxy.cfg").read_text()
    places = {"127.0.0.1:11435": front, "192.168.1.20:11434": address(first), "192.168.1.21:11434": address(second)}
    for example, real in places.items():
        assert example in recipe
        recipe = recipe.replace(example, real)
    (tmp_path / "haproxy.cfg").write_text(recipe)
    with subprocess.Popen(["haproxy", "-f", tmp_path / "haproxy.cfg"]) as proxy:
        try:
            for _ in range(300):
                with suppress(httpx2.ConnectError):
                    httpx2.get(f"http://{front}/health", trust_env=False)
                    break
                time.sleep(0.1)
            with meshmoe.connect(f"http://{front}", api_key="key") as mesh:
                assert mesh.chat("Hello", max_tokens=len(TOKENS)).token_ids == TOKENS
                first.stop()
                assert mesh.chat("Hello", max_tokens=len(TOKENS)).token_ids == TOKENS
            assert [len(served.service.requests) for served in pair] == [1, 1]
        finally:
            proxy.kill()
