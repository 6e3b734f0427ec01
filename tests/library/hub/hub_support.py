"""A local server that speaks the hub's protocol, and the command that fetches from it."""

from __future__ import annotations

import hashlib
import json
import mmap
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from meshmoe.lab.local_mesh import Running
from tests.certificates import NO_AUTHORITIES
from tests.forked import fork, run

COMMIT = "0123456789abcdef0123456789abcdef01234567"
REPO = "org/tiny-moe"
LARGE_BYTES = 64 << 20


@dataclass
class Hub:
    """A repository, and what was asked of it.

    Attributes:
        stall_after_bytes: Longer answers stop there until ``released``.
        damaged: A file whose last byte is sent wrong.
        knows_ranges: Or it sends whole files always.
        breaks: So many answers with ranges break off halfway.
        spoiled: A file, and a byte of it that is sent wrong.
        sent_bytes: Of bodies.
        elsewhere: Weights are at a signed address on another host (localhost in place of 127.0.0.1).
        stale_after: So many answers such an address gives; then it is refused.
        signed: Signed addresses given out.
        keys: Host and key of requests that brought one.
        refusals: Status and ``Retry-After`` of the next answers, before any other is given; "" for no such header.
        former: A name that it had, and is redirected from.
        lists_sizes: Or its list tells names alone, as those of caches do.
        silent_s: Each of the next answers comes so late.
        pause_s: Every answer comes so late.
        gated: What its description says about terms that users must accept.
        private: Who brings no good key is told that there is nothing; others are sent to another address of this host.
    """

    directory: Path
    name: str = REPO
    url: str = ""
    stall_after_bytes: int | None = None
    damaged: str = ""
    knows_ranges: bool = True
    breaks: int = 0
    spoiled: tuple[str, int] = ("", -1)
    sent_bytes: int = 0
    elsewhere: bool = False
    stale_after: int = 10
    signed: int = 0
    keys: list[tuple[str, str]] = field(default_factory=list)
    refusals: list[tuple[int, str]] = field(default_factory=list)
    former: str = ""
    lists_sizes: bool = True
    silent_s: list[float] = field(default_factory=list)
    pause_s: float = 0.0
    private: bool = False
    gated: bool | str = False
    stalled: threading.Event = field(default_factory=threading.Event)
    released: threading.Event = field(default_factory=threading.Event)
    asked: list[tuple[str, str, str]] = field(default_factory=list)

    def gets(self, name: str) -> list[str]:
        """The Range headers of the downloads of a file."""
        return [span for method, path, span in self.asked if method == "GET" and path.endswith(f"/{name}")]


def content_of(file: Path) -> tuple[bytes | memoryview, str]:
    """A file's bytes and SHA-256. A file of a replica is too large to read and hash for every request."""
    state = file.stat()
    if state.st_size < LARGE_BYTES:
        data = file.read_bytes()
        return data, hashlib.sha256(data).hexdigest()
    with file.open("rb") as opened:
        mapped = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
    return memoryview(mapped), _digest(file, state.st_mtime_ns)


@cache
def _digest(file: Path, _modified_ns: int) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


def told_of(file: Path) -> dict[str, object]:
    """What the hub's list says of a file: git's digest, and SHA-256 where git keeps only a pointer to it."""
    data, digest = content_of(file)
    entry = {"rfilename": file.name, "size": len(data)}
    if file.suffix != ".json":
        return {**entry, "lfs": {"size": len(data), "sha256": digest, "pointerSize": 134}}
    return {**entry, "blobId": hashlib.sha1(f"blob {len(data)}\0".encode() + data).hexdigest()}


def handler_of(hub: Hub) -> type[BaseHTTPRequestHandler]:
    uses: dict[str, int] = {}

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *_arguments: object) -> None:
            pass

        def do_HEAD(self) -> None:
            self._answer(body=False)

        def do_GET(self) -> None:
            self._answer(body=True)

        def _answer(self, *, body: bool) -> None:
            path, _, _ = self.path.partition("?")
            span = self.headers.get("Range", "")
            hub.asked.append((self.command, path, span))
            if "Authorization" in self.headers:
                hub.keys.append((self.headers["Host"], self.headers["Authorization"]))
            time.sleep(hub.pause_s)
            if hub.silent_s:
                hub.released.wait(hub.silent_s.pop(0))
            if hub.refusals:
                status, later = hub.refusals.pop(0)
                self._send(status, b"later", body, {"Retry-After": later} if later else {})
                return
            if hub.private and self.headers.get("Authorization") != "Bearer hf_good":
                known = "Authorization" in self.headers
                self._send(401, b"{}", body, {"X-Error-Code": "" if known else "RepoNotFound"})
                return
            if hub.private and path.startswith(f"/{hub.name}/resolve/"):
                self._send(307, b"", body, {"Location": f"/api/resolve-cache/models{path}"})
                return
            path = path.removeprefix("/api/resolve-cache/models")
            if hub.former and path.startswith(f"/api/models/{hub.former}"):
                self._send(307, b"", body, {"Location": path.replace(hub.former, hub.name)})
                return
            if path in (
                f"/api/models/{hub.name}",
                *(f"/api/models/{hub.name}/revision/{one}" for one in ("main", COMMIT)),
            ):
                files = {file.relative_to(hub.directory).as_posix(): file for file in sorted(hub.directory.rglob("*"))}
                siblings = [
                    {**(told_of(file) if hub.lists_sizes else {}), "rfilename": name}
                    for name, file in files.items()
                    if file.is_file()
                ]
                info = {"id": hub.name, "sha": COMMIT, "siblings": siblings, "private": hub.private, "gated": hub.gated}
                self._send(200, json.dumps(info).encode(), body)
                return
            if path.startswith(f"/api/models/{hub.name}/revision/"):
                self._send(404, b"{}", body, {"X-Error-Code": "RevisionNotFound"})
                return
            file = hub.directory / (path.partition(f"/resolve/{COMMIT}/")[2] or path.rsplit("/", 1)[-1])
            if path.startswith("/signed/"):
                _, _, number, left = path.split("/")[:4]
                uses[number] = uses.get(number, 0) + 1
                if uses[number] > hub.stale_after:
                    self._send(403, b"stale", body)
                    return
                path = f"/{hub.name}/resolve/{COMMIT}/{left}"
            elif hub.elsewhere and file.suffix == ".safetensors" and file.is_file():
                hub.signed += 1
                address = hub.url.replace("127.0.0.1", "localhost")
                headers = {
                    "Location": f"{address}/signed/{hub.signed}/{file.name}",
                    "X-Linked-Size": str(file.stat().st_size),
                    "X-Linked-Etag": f'"{hashlib.sha256(file.read_bytes()).hexdigest()}"',
                    "X-Repo-Commit": COMMIT,
                }
                self._send(302, b"", body, headers)
                return
            if not path.startswith(f"/{hub.name}/resolve/{COMMIT}/") or not file.is_file():
                self._send(404, b"{}", body, {"X-Error-Code": "RepoNotFound"})
                return
            data, etag = content_of(file)
            if file.name == hub.damaged:
                data = data[:-1] + b"?"
            if file.name == hub.spoiled[0]:
                at = hub.spoiled[1]
                data = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
            headers = {"ETag": f'"{etag}"', "X-Repo-Commit": COMMIT, "Accept-Ranges": "bytes"}
            if not span or not body or not hub.knows_ranges:
                self._send(200, data, body, headers)
                return
            first, _, last = span.removeprefix("bytes=").partition("-")
            begin, end = int(first), int(last) + 1 if last else len(data)
            headers["Content-Range"] = f"bytes {begin}-{end - 1}/{len(data)}"
            part = data[begin:end]
            if hub.breaks and len(part) > 1000:
                hub.breaks -= 1
                self._send(206, part, False, headers)
                self.wfile.write(part[: len(part) // 2])
                self.close_connection = True
                return
            self._send(206, part, body, headers)

        def _send(self, status: int, data: bytes, body: bool, headers: dict[str, str] | None = None) -> None:
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            for name, value in (headers or {}).items():
                self.send_header(name, value)
            self.end_headers()
            if not body:
                return
            hub.sent_bytes += len(data)
            limit = hub.stall_after_bytes
            if limit is not None and len(data) > limit:
                self.wfile.write(data[:limit])
                self.wfile.flush()
                hub.stalled.set()
                hub.released.wait(60)
                self.close_connection = True
                return
            self.wfile.write(data)

    return Handler


@contextmanager
def open_hub(repository: Path, name: str = REPO) -> Iterator[Hub]:
    made = Hub(repository, name)
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler_of(made))
    server.daemon_threads = True
    server.handle_error = lambda *_: None  # type: ignore[method-assign]  # killed clients are part of the tests
    made.url = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield made
    finally:
        made.released.set()
        server.shutdown()
        server.server_close()
        thread.join()


def environment(hub: Hub, target: Path) -> dict[str, str]:
    return {
        **os.environ,
        **NO_AUTHORITIES,
        "HF_ENDPOINT": hub.url,
        "HF_HOME": str(target.parent / "hf"),
        "XDG_DATA_HOME": str(target.parent / "data"),
        "MESHMOE_DEBUG": "",
    }


def arguments(target: Path, name: str = REPO, *options: str) -> list[str]:
    return ["pull", name, "--to", str(target), *options]


def command(target: Path, name: str = REPO, *options: str) -> list[str]:
    """For tests that end the process before it has done its work."""
    return [sys.executable, "-m", "meshmoe.cli.main", *arguments(target, name, *options)]


def fetching(hub: Hub, target: Path, name: str = REPO, *options: str) -> Running:
    """The same, without importing everything again."""
    said = target.parent / "said"
    return fork(arguments(target, name, *options), environment(hub, target), [said, said])


def wait_for_bytes(directory: Path, pattern: str) -> None:
    """Wait until a matching file has content. What the hub has sent may not have reached the client's disk yet."""
    deadline_s = time.monotonic() + 60
    while not any(path.stat().st_size for path in directory.rglob(pattern)):
        assert time.monotonic() < deadline_s, f"no {pattern} in {directory}"
        time.sleep(0.01)


def fetch(hub: Hub, target: Path, name: str = REPO, *options: str) -> subprocess.CompletedProcess[str]:
    return run(arguments(target, name, *options), environment(hub, target))
