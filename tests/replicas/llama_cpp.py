"""Runs llama.cpp on the files that meshmoe reads."""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx2

from tests.replicas.tools import downloaded

_START_TIMEOUT_S = 200


def read_vocabularies(paths, text):
    """Return what `llama_cpp_tokens.describe` finds in each file."""
    script = Path(__file__).with_name("llama_cpp_tokens.py")
    command = [sys.executable, script, downloaded("llama.cpp/lib/libllama.so"), text, *paths]
    done = subprocess.run(command, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:].decode(errors="replace")
    return json.loads(done.stdout)


@contextmanager
def open_server(model):
    """Start llama-server on a Unix socket. Yields a function that posts a body to a route, and returns the answer."""
    with tempfile.TemporaryDirectory() as directory:
        socket = f"{directory}/llama.sock"
        log = Path(directory, "log")
        command = [downloaded("llama.cpp/bin/llama-server"), "--model", model, "--host", socket, "--offline"]
        command += ["--ctx-size", "2048", "--parallel", "1", "--threads", "1", "--device", "none", "--fit", "off"]
        command += ["--no-warmup", "--no-repack", "--cache-ram", "0"]
        client = httpx2.Client(transport=httpx2.HTTPTransport(uds=socket), base_url="http://localhost", timeout=200)

        def post(route, **body):
            answer = client.post(route, json=body)
            assert answer.status_code == 200, answer.text
            return answer.json()

        with client, log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                _wait_until_ready(client, process, log)
                yield post
            finally:
                process.kill()


def _wait_until_ready(client, process, log):
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline_s:
        with suppress(httpx2.TransportError):
            if client.get("/health").status_code == 200:
                return
        time.sleep(0.1)
    raise AssertionError(f"llama-server does not serve: {log.read_text(errors='replace')[-2000:]}")
