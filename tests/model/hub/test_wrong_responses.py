"""No response, however wrong, costs the bytes that a download already has."""

import gzip
import hashlib
import random
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core.errors import CheckpointError
from meshmoe.model.hub import client
from meshmoe.model.hub.download import _part, fetch_one
from meshmoe.model.hub.remote import HubFile, HubModel

CONTENT = random.Random(0).randbytes(5000)
FILE = HubFile("a.gguf", len(CONTENT), hashlib.sha256(CONTENT).hexdigest())
PAGE = b"<html>Your sign-in has expired.</html>"
COMMIT = "c" * 40

WRONG = ("page", "page without a length", "page as a range", "range without a length", "too long", "empty", "gzip")
"""The responses that can be told from the file without its digest."""


class Handler(BaseHTTPRequestHandler):
    """Gives the responses that its server's ``script`` names, and then right ones."""

    def log_message(self, *_arguments):
        pass

    def do_HEAD(self):
        is_page = self.server.script[:1] == ["page"] and self.server.script.pop(0)
        self.answer(200, b"", {"Content-Length": len(PAGE if is_page else CONTENT)})

    def do_GET(self):
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        self.server.firsts.append(first)
        part = CONTENT[first : last + 1]
        span = {"Content-Range": f"bytes {first}-{last}/{len(CONTENT)}"}
        responses = {
            "right": (206, part, span | {"Content-Length": len(part)}),
            "whole": (200, CONTENT, {}),
            "noise": (206, random.Random(len(self.server.firsts)).randbytes(len(part)), span),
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
        client.use_patient_client(threading.Event())
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.sampled_from([0, 1, 4500]), st.lists(st.sampled_from([*WRONG, "whole", "noise"]), max_size=6))
@example(4500, ["page"])
@example(4500, ["page"] * 6)
@example(4500, list(WRONG))
@example(4500, ["noise", "noise"])
def test_a_download_resumes_after_any_responses(server, tmp_path_factory, begun_bytes, script):
    directory = tmp_path_factory.mktemp("download")
    _part(FILE, directory, COMMIT).write_bytes(CONTENT[:begun_bytes])
    server.script = list(script)
    server.firsts = []
    while not (directory / FILE.name).exists():
        wrong_count = len(server.script)
        try:
            fetch_one(HubModel("a/b", COMMIT, (FILE,), 0).reader(), FILE, directory)
        except CheckpointError:
            assert len(server.script) < wrong_count
    assert (directory / FILE.name).read_bytes() == CONTENT
    assert set(server.firsts) == {begun_bytes}


def test_a_proxy_that_keeps_sending_its_page_is_named(server, tmp_path):
    server.script = ["page without a length"] * 5
    server.firsts = []
    with pytest.raises(CheckpointError, match=r"38 bytes instead of 5000: check whether .* needs a sign-in"):
        fetch_one(HubModel("a/b", COMMIT, (FILE,), 0).reader(), FILE, tmp_path)
