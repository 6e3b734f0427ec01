"""Runs conda-forge's Ollama on loopback. It converts local checkpoints, and never contacts the real registry."""

import subprocess
import time
from contextlib import contextmanager, suppress
from hashlib import sha256

import httpx2

from tests.transport.support import free_port

_START_TIMEOUT_S = 100


class Ollama:
    """A running server, which keeps its models in `directory`."""

    def __init__(self, client, directory):
        self._client = client
        self.directory = directory
        self.url = str(client.base_url)

    def post(self, route, **body):
        answer = self._client.post(route, json={"stream": False, **body})
        assert answer.status_code == 200, answer.text
        return answer.json() if answer.content else None

    def create(self, name, checkpoint, **modelfile):
        """Convert the files in a directory, as ``ollama create`` does."""
        files = {}
        for file in checkpoint.iterdir():
            content = file.read_bytes()
            files[file.name] = f"sha256:{sha256(content).hexdigest()}"
            self._client.post(f"/api/blobs/{files[file.name]}", content=content).raise_for_status()
        self.post("/api/create", model=name, files=files, **modelfile)


@contextmanager
def open_ollama(program, home):
    address = f"127.0.0.1:{free_port(1)}"
    environment = {
        "HOME": str(home),
        "OLLAMA_HOST": address,
        "OLLAMA_MODELS": str(home / "models"),
        "OLLAMA_NO_CLOUD": "1",
        "OLLAMA_MAX_LOADED_MODELS": "1",
        "OLLAMA_FLASH_ATTENTION": "0",  # it would add rounding errors
    }
    log = home / "log"
    with (
        httpx2.Client(base_url=f"http://{address}", timeout=200, trust_env=False) as client,
        log.open("wb") as output,
        subprocess.Popen([program, "serve"], env=environment, stdout=output, stderr=output) as process,
    ):
        try:
            _wait_until_ready(client, process, log)
            yield Ollama(client, home / "models")
        finally:
            process.terminate()  # it stops its runners first


def _wait_until_ready(client, process, log):
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline_s:
        with suppress(httpx2.TransportError):
            client.get("/api/version").raise_for_status()
            return
        time.sleep(0.1)
    raise AssertionError(f"Ollama does not serve: {log.read_text(errors='replace')[-2000:]}")
