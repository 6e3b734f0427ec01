"""A hub with several repositories and branches that behaves as Hugging Face documents it, and can be made to misbehave.

Requests to ``/api/`` and ``/resolve/`` count against a rate limit. Weights are at a signed address, which does not.
A client that accepts Xet's description of a file gets that instead of the redirect.
"""

from __future__ import annotations

import hashlib
import json
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

_XET = "application/vnd.xet-fileinfo+json"
_HEADER_BYTES_MAX = 4096
"""A range that begins later is taken to have weights."""


@dataclass
class CatalogHub:
    """The commits, and the faults.

    Attributes:
        limited: The number of rate-limited requests for each file.
        refusals: So many of the next rate-limited requests get status 429.
        stalls: So many of the next requests for weights get no answer until the hub is closed.
        corrupts: Whether the last byte of each file of weights is wrong.
        sent_bytes: How much has been sent of the files of weights.
    """

    url: str = ""
    commits: dict[tuple[str, str], tuple[str, dict[str, bytes], dict[str, str]]] = field(default_factory=dict)
    limited: Counter[str] = field(default_factory=Counter)
    refusals: int = 0
    stalls: int = 0
    corrupts: bool = False
    sent_bytes: int = 0
    closed: threading.Event = field(default_factory=threading.Event)

    def publish(self, name: str, directory: Path, readme: str = "") -> None:
        """Make a commit on the branch of ``owner/name[@branch]``."""
        repository, _, branch = name.partition("@")
        files = {path.name: path.read_bytes() for path in directory.iterdir()} | {"README.md": readme.encode() + b"\n"}
        digests = {file: hashlib.sha256(content).hexdigest() for file, content in files.items()}
        commit = hashlib.sha1(json.dumps(digests, sort_keys=True).encode()).hexdigest()
        self.commits[repository, branch or "main"] = self.commits[repository, commit] = commit, files, digests


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    hub: CatalogHub

    def log_message(self, *_arguments: object) -> None:
        pass

    def do_GET(self) -> None:
        hub = self.hub
        steps = self.path.partition("?")[0].removeprefix("/api/models").strip("/").split("/")
        repository, route, revision, file = "/".join(steps[:2]), steps[2:3], "".join(steps[3:4]), "/".join(steps[4:])
        repository = repository.lower()  # The hub ignores the case of names.
        if (found := hub.commits.get((repository, revision or "main"))) is None:
            self._send(404, b"{}", {"X-Error-Code": "RevisionNotFound" if revision else "RepoNotFound"})
            return
        commit, files, digests = found
        if route != ["signed"]:
            hub.limited[file] += 1
            if hub.refusals > 0:
                hub.refusals -= 1
                self._send(429, b"", {"RateLimit": '"resolvers";r=0;t=0'})
                return
        if not file:
            large = {one: {"size": len(files[one]), "sha256": digests[one], "pointerSize": 1} for one in files}
            rows = [{"rfilename": one, "size": len(files[one]), "lfs": large[one]} for one in files]
            self._send(200, json.dumps({"id": repository, "sha": commit, "siblings": rows}).encode(), {})
        elif route == ["resolve"] and file.endswith(".safetensors"):
            linked = {"X-Repo-Commit": commit, "X-Linked-ETag": digests[file], "X-Linked-Size": len(files[file])}
            signed = f"{hub.url.replace('127.0.0.1', 'localhost')}/{repository}/signed/{commit}/{file}"
            if _XET in self.headers.get("Accept", ""):
                self._send(200, b"{}", linked | {"Content-Type": _XET})
            else:
                self._send(302, b"", linked | {"Location": signed})
        else:
            self._send_file(files[file], {"X-Repo-Commit": commit, "ETag": digests[file]}, route == ["signed"])

    do_HEAD = do_GET  # noqa: N815

    def _send_file(self, content: bytes, headers: dict[str, object], is_weights: bool) -> None:
        if "Range" not in self.headers:
            self._send(200, content, headers)
            return
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        part = bytearray(content[first : last + 1])
        self.hub.sent_bytes += len(part) * is_weights
        if is_weights and self.hub.corrupts and last == len(content) - 1:
            part[-1] ^= 1
        if is_weights and first > _HEADER_BYTES_MAX and self.hub.stalls > 0:
            self.hub.stalls -= 1
            self.hub.closed.wait()
        self._send(206, part, headers | {"Content-Range": f"bytes {first}-{last}/{len(content)}"})

    def _send(self, status: int, body: bytes | bytearray, headers: dict[str, object]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **headers}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)


@contextmanager
def open_catalog_hub():
    hub = CatalogHub()
    kind = type("Server", (ThreadingHTTPServer,), {"request_queue_size": 128, "handle_error": lambda *_: None})
    with kind(("127.0.0.1", 0), type("Handler", (_Handler,), {"hub": hub})) as server:
        hub.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield hub
        finally:
            hub.closed.set()
            server.shutdown()
            thread.join()
