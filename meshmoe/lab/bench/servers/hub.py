"""A hub on loopback with one repository, from which a benchmark's node downloads its model."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import msgspec

from meshmoe.lab.bench.servers.machines import LOOPBACK
from meshmoe.model.files.names import shards_of

REPOSITORY = "bench/model"

_COMMIT = "0" * 40


@contextmanager
def serving(model: Path) -> Iterator[str]:
    """Publish a model's directory or GGUF file as `REPOSITORY`, and yield the hub's URL. It first hashes the files."""
    paths = model.iterdir() if model.is_dir() else map(model.with_name, shards_of(model.name))
    with _Hub({path.name: path for path in paths if path.is_file()}) as hub:
        thread = threading.Thread(target=hub.serve_forever, name="meshmoe-hub")
        thread.start()
        try:
            yield f"http://{LOOPBACK}:{hub.server_port}"
        finally:
            hub.shutdown()
            thread.join()


@cache
def _describe(path: Path) -> dict[str, object]:
    size_bytes = path.stat().st_size
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return {"rfilename": path.name, "size": size_bytes, "lfs": {"size": size_bytes, "sha256": digest, "pointerSize": 0}}


class _Hub(ThreadingHTTPServer):
    def __init__(self, files: Mapping[str, Path]) -> None:
        siblings = list(map(_describe, files.values()))
        self.files = files
        self.listing = msgspec.json.encode({"id": REPOSITORY, "sha": _COMMIT, "siblings": siblings})
        super().__init__((LOOPBACK, 0), _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: _Hub

    def do_GET(self) -> None:
        """Send the repository's listing, or a range of one of its files."""
        route = unquote(urlsplit(self.path).path)
        path = self.server.files.get(route.removeprefix(f"/{REPOSITORY}/resolve/{_COMMIT}/"))
        if route.startswith(f"/api/models/{REPOSITORY}"):
            self._send_head(HTTPStatus.OK, len(self.server.listing), {})
            self.wfile.write(self.server.listing)
        elif path is None:
            self.send_error(HTTPStatus.NOT_FOUND)
        else:
            self._send_range(path)

    def do_HEAD(self) -> None:
        """Send the headers of a file."""
        self.do_GET()

    def _send_range(self, path: Path) -> None:
        size_bytes = path.stat().st_size
        first, _, last = self.headers.get("Range", "0-").removeprefix("bytes=").partition("-")
        begin = int(first)
        end = min(size_bytes, int(last) + 1) if last else size_bytes
        status = HTTPStatus.PARTIAL_CONTENT if "Range" in self.headers else HTTPStatus.OK
        headers = {"Content-Range": f"bytes {begin}-{end - 1}/{size_bytes}", "X-Repo-Commit": _COMMIT, "ETag": '"0"'}
        self._send_head(status, end - begin, headers)
        if self.command == "HEAD":
            return
        with path.open("rb") as file, suppress(ConnectionError):  # A client that wants only a header hangs up.
            self.connection.sendfile(file, begin, end - begin)

    def _send_head(self, status: HTTPStatus, length_bytes: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(length_bytes), **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Log nothing."""
