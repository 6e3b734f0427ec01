"""A stand-in for Ollama's registry on loopback. tests/model/ollama checks it with the real Ollama."""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

_FIXTURE = Path(__file__).parents[2] / "model" / "gguf_fixtures/llama-Q8_0.gguf"

LLAMA = _FIXTURE.read_bytes().replace(b"tokenizer.chat_template", b"tokenizer.unused_string")
"""A tiny model without a chat template."""

TEMPLATE = b"{{ .System }} Q: {{ .Prompt }} A: "

_MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"


@dataclass
class Registry:
    """The models, and how the server misbehaves.

    Attributes:
        cuts: So many of the next large responses break off halfway.
        is_damaging: Whether the last byte of each large blob is sent wrong.
        stalls: Whether large responses stop halfway, which sets ``stalled``, until ``released``.
        ranges: The first and the last byte of each request for a large blob.
        keys: The Authorization headers that have arrived.
    """

    url: str = ""
    manifests: dict[str, bytes] = field(default_factory=dict)
    blobs: dict[str, bytes] = field(default_factory=dict)
    cuts: int = 0
    is_damaging: bool = False
    stalls: bool = False
    stalled: threading.Event = field(default_factory=threading.Event)
    released: threading.Event = field(default_factory=threading.Event)
    ranges: list[tuple[int, int]] = field(default_factory=list)
    keys: list[str] = field(default_factory=list)

    def publish(self, name: str, **layers: bytes) -> str:
        """Add or update ``[NAMESPACE/]MODEL[:TAG]``, and return the SHA-256 of its manifest."""
        model, _, tag = name.partition(":")
        config = json.dumps({"model_format": "gguf", "model_family": "llama"}).encode()
        manifest = {
            "schemaVersion": 2,
            "mediaType": _MANIFEST_TYPE,
            "config": self._layer("application/vnd.docker.container.image.v1+json", config),
            "layers": [self._layer(f"application/vnd.ollama.image.{kind}", data) for kind, data in layers.items()],
        }
        content = json.dumps(manifest).encode()
        self.manifests[f"/v2/{model if '/' in model else f'library/{model}'}/manifests/{tag or 'latest'}"] = content
        return hashlib.sha256(content).hexdigest()

    def _layer(self, media_type: str, data: bytes) -> dict[str, object]:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        self.blobs[digest] = data
        return {"mediaType": media_type, "digest": digest, "size": len(data)}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    registry: Registry

    def log_message(self, *_arguments: object) -> None:
        pass

    def do_GET(self) -> None:
        registry = self.registry
        registry.keys += self.headers.get_all("Authorization", [])
        digest = self.path.rpartition("/")[2]
        if self.path in registry.manifests:
            self._send(200, registry.manifests[self.path], {"Content-Type": "text/plain"})  # as the real one does
        elif digest not in registry.blobs:
            self._send(404, b'{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}')
        elif self.path.startswith("/v2/") and self.command == "GET":  # the real one sends clients to another host
            self._send(307, b"", {"Location": f"{registry.url.replace('127.0.0.1', 'localhost')}/storage/{digest}"})
        else:
            self._send_blob(registry.blobs[digest])

    do_HEAD = do_GET  # noqa: N815

    def _send_blob(self, data: bytes) -> None:
        registry = self.registry
        if "Range" not in self.headers:
            self._send(200, data)
            return
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        is_large = len(data) > 10_000
        if is_large:
            registry.ranges.append((first, last))
            data = data[:-1] + bytes([data[-1] ^ registry.is_damaging])
        part = data[first : last + 1]
        headers = {"Content-Range": f"bytes {first}-{last}/{len(data)}"}
        if not is_large or not (registry.cuts or registry.stalls):
            self._send(206, part, headers)
            return
        self._send(206, part[: len(part) // 2], headers | {"Content-Length": str(len(part))})
        self.close_connection = True
        if registry.stalls:
            registry.stalled.set()
            registry.released.wait(120)
        else:
            registry.cuts -= 1

    def _send(self, status: int, data: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(data))} | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(data)


@contextmanager
def open_registry() -> Iterator[Registry]:
    registry = Registry()
    with ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (_Handler,), {"registry": registry})) as server:
        server.daemon_threads = True
        server.handle_error = lambda *_: None  # killed clients are part of the tests
        registry.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield registry
        finally:
            registry.released.set()
            server.shutdown()
            thread.join()
