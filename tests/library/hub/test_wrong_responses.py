"""No response that can be told from the file costs the bytes that a download already has."""

import gzip
import hashlib
import random
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core.errors import CheckpointError
from meshmoe.library.hub import client, lookup
from meshmoe.library.hub.remote import HubFile, HubModel
from meshmoe.library.hub.resuming import fetch_one, part_path

CONTENT = random.Random(0).randbytes(5000)
FILE = HubFile("a.gguf", len(CONTENT), hashlib.sha256(CONTENT).hexdigest())
PAGE = b"<html>Your sign-in has expired.</html>"
COMMIT = "c" * 40

WRONG = (
    *("page", "page without a length", "page as a range", "range without a length", "too long", "empty", "gzip"),
    *("redirect", "later range", "other size"),
)
"""The responses that can be told from the file without its digest."""

USABLE = ("whole", "whole blocks", "short range", "unknown size", "broken")
"""Responses that differ from the requested one, but have right bytes."""


class Handler(BaseHTTPRequestHandler):
    """Gives the responses that its server's ``script`` names, and then right ones."""

    def log_message(self, *_arguments):
        pass

    def do_HEAD(self):
        is_page = self.server.script[:1] == ["page"] and self.server.script.pop(0)
        self.answer(200, b"", {"Content-Length": len(PAGE if is_page else CONTENT)})

    def do_GET(self):
        if self.path == "/sign-in":
            self.answer(200, PAGE, {})
            return
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        self.server.ranges.append((first, last))
        part = CONTENT[first : last + 1]
        span = {"Content-Range": f"bytes {first}-{last}/{len(CONTENT)}"}
        block = first // 1024 * 1024
        half = part[: len(part) // 2 + 1]
        responses = {
            "whole blocks": (206, CONTENT[block:], {"Content-Range": f"bytes {block}-4999/5000"}),
            "short range": (206, half, {"Content-Range": f"bytes {first}-{first + len(half) - 1}/5000"}),
            "unknown size": (206, part, {"Content-Range": f"bytes {first}-{last}/*"}),
            "broken": (206, half, span | {"Content-Length": len(part)}),
            "broken by a page": (206, half + PAGE, span | {"Content-Length": len(part)}),
            "later range": (206, part[1:], {"Content-Range": f"bytes {first + 1}-{last}/5000"}),
            "other size": (206, part[::-1], {"Content-Range": f"bytes {first}-{last}/5001"}),
            "other file": (206, CONTENT[::-1][first : last + 1], span | {"ETag": '"other"'}),
            "redirect": (302, b"", {"Location": "/sign-in"}),
            "right": (206, part, span | {"Content-Length": len(part)}),
            "whole": (200, CONTENT, {}),
            "noise": (206, random.Random(len(self.server.ranges)).randbytes(len(part)), span),
            "page": (200, PAGE, {"Content-Length": len(PAGE)}),
            "page without a length": (200, PAGE, {}),
            "page as a range": (206, PAGE, span | {"Content-Length": len(PAGE)}),
            "range without a length": (206, PAGE, span),
            "too long": (206, PAGE + part, span),
            "empty": (200, b"", {}),
            "gzip": (206, gzip.compress(part)[: len(part)], span | {"Content-Encoding": "gzip"}),
        }
        self.answer(*responses[self.server.script.pop(0) if self.server.script else "right"])

    def answer(self, status, body, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as made, pytest.MonkeyPatch.context() as patch:
        patch.setattr(client, "PAUSE_S", 0.0)
        patch.setattr(client, "hf_hub_url", lambda *_, **__: f"http://127.0.0.1:{made.server_port}/a.gguf")
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        client.use_patient_client()
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.sampled_from([0, 1, 4500]), st.lists(st.sampled_from([*WRONG, *USABLE, "noise"]), max_size=6))
@example(4500, ["page"])
@example(4500, ["page"] * 6)
@example(4500, list(WRONG))
@example(4500, ["noise", "noise"])
@example(4500, ["short range", "unknown size"])
@example(4500, ["broken", "whole blocks"])
@example(4500, ["other file"] * 9)
def test_a_download_resumes_after_any_responses(server, tmp_path_factory, begun_bytes, script):
    directory = tmp_path_factory.mktemp("download")
    resume = begin(server, directory, CONTENT[:begun_bytes], *script)
    while not (directory / FILE.name).exists():
        wrong_count = len(server.script)
        try:
            resume()
        except CheckpointError:
            assert len(server.script) < wrong_count
    assert (directory / FILE.name).read_bytes() == CONTENT
    if not {"noise", "other file"} & set(script):
        assert all(first >= begun_bytes for first, _ in server.ranges), "it never starts over"


def begin(server, directory, content, *script):
    """Leave a partial download, and return a function that resumes it."""
    part_path(FILE, directory, COMMIT).write_bytes(content)
    server.script = list(script)
    server.ranges = []
    return partial(fetch_one, HubModel("a/b", COMMIT, (FILE,), 0).reader(), FILE, directory)


@pytest.mark.parametrize(("begun", "script"), [(CONTENT[:4000], ["broken by a page"]), (bytes(4500), [])], ids=len)
def test_a_resumed_download_that_is_damaged_starts_over(server, tmp_path, begun, script):
    steps = []
    begin(server, tmp_path, begun, *script)(steps.append)
    assert [path.read_bytes() for path in tmp_path.glob("*a.gguf*")] == [CONTENT]
    assert len(begun) + sum(steps) == len(CONTENT)


@pytest.fixture
def pauses_s(monkeypatch):
    """Record the pauses that the default settings give, and skip them."""
    recorded = []
    backoff_s = client._backoff_s
    monkeypatch.setattr(client, "PAUSE_S", 0.5)
    monkeypatch.setattr(client, "_backoff_s", lambda retries: recorded.append(backoff_s(retries)) or 0)
    return recorded


def test_a_broken_connection_gets_five_minutes(server, tmp_path, monkeypatch, pauses_s):
    handle = httpx2.HTTPTransport.handle_request

    def while_offline(transport, request):
        if sum(pauses_s) < 300:
            raise httpx2.ConnectError("the network is unreachable", request=request)
        return handle(transport, request)

    monkeypatch.setattr(httpx2.HTTPTransport, "handle_request", while_offline)
    begin(server, tmp_path, CONTENT[:100])()
    assert (tmp_path / FILE.name).read_bytes() == CONTENT


@pytest.mark.parametrize(
    "header",
    [
        {"Retry-After": "0"},
        {"Retry-After": "Thu, 01 Jan 2015 00:00:00 GMT"},
        {"RateLimit": '"resolvers";r=0;t=0'},
        {},
    ],
)
def test_a_hub_that_asks_for_no_pause_gets_growing_ones(server, monkeypatch, pauses_s, header):
    monkeypatch.setattr(Handler, "do_GET", lambda handler: handler.answer(429, b"", header))
    with client.PatientClient() as patient:
        assert patient.get(f"http://127.0.0.1:{server.server_port}").status_code == 429
    assert pauses_s[:3] == [0.5, 1, 2]
    assert 300 < sum(pauses_s) < 360


@pytest.mark.parametrize("response", ["whole blocks", "short range"])
def test_a_part_is_cut_from_another_range(server, response):
    server.script = [response]
    server.ranges = []
    out = bytearray(100)
    HubModel("a/b", COMMIT, (FILE,), 0).reader().read_into(FILE.name, 1500, memoryview(out))
    assert out == CONTENT[1500:1600]


@pytest.mark.parametrize("name", ["a/b", "llama3.2:1b"])
@pytest.mark.parametrize("body", [PAGE, b'{"error": "sign in"}', b"[]", b"\xe9"])
def test_a_page_instead_of_the_list_of_files_is_blamed_on_the_proxy(server, tmp_path, monkeypatch, name, body):
    monkeypatch.setattr(Handler, "do_GET", lambda handler: handler.answer(200, body, {}))
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", f"http://127.0.0.1:{server.server_port}")
    monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", f"http://127.0.0.1:{server.server_port}")
    with pytest.raises(CheckpointError, match="proxy"):
        lookup.look_up(name if "/" in name else f"ollama.com/{name}", None, tmp_path)


def test_a_proxy_that_keeps_sending_its_page_is_named(server, tmp_path):
    with pytest.raises(CheckpointError, match=r"38 bytes instead of 5000: check whether .* needs a sign-in"):
        begin(server, tmp_path, b"", *["page without a length"] * 5)()
