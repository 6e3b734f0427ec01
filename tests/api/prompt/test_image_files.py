"""Files of pictures that requests name by an address: only from where the node was told to take them."""

from __future__ import annotations

import http.server
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from meshmoe.api.prompt.files.image_files import image_file, parse_image_source
from meshmoe.core.errors import ConfigError, RequestError


class Quiet(http.server.SimpleHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/photos/elsewhere":
            self.send_response(302)
            self.send_header("Location", "/private.png")
            self.end_headers()
        else:
            super().do_GET()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "a cat.png").write_bytes(b"cat")
    (tmp_path / "private.png").write_bytes(b"private")
    (tmp_path / "photos" / "link.png").symlink_to(tmp_path / "private.png")
    return tmp_path


@pytest.fixture
def site(root: Path) -> Iterator[str]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(Quiet, directory=str(root))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def asked(address: str, *places: str) -> bytes:
    return image_file({"type": "image_url", "image_url": {"url": address}}, places)


def test_files_of_a_directory(root: Path) -> None:
    place = parse_image_source(str(root / "photos"))
    assert asked(f"{place}/a%20cat.png", place) == b"cat"
    for other in ("/../private.png", "/link.png", "x/a.png"):
        with pytest.raises(RequestError, match="not fetched from that URL"):
            asked(place + other, place)
    for other in ("/no.png", ""):
        with pytest.raises(RequestError, match="names no file"):
            asked(place + other, place)
    with pytest.raises(RequestError, match="not fetched from that URL"):
        asked(f"{place}/a%20cat.png")


def test_files_of_a_site(site: str) -> None:
    place = parse_image_source(f"{site}/photos")
    assert asked(f"{site}/photos/a%20cat.png", place) == b"cat"
    for other in (f"{site}/private.png", f"{site}/photos/../private.png", f"{site}/photos/%2e%2e/private.png"):
        with pytest.raises(RequestError, match="not fetched from that URL"):
            asked(other, place)
    with pytest.raises(RequestError, match="status 302"):
        asked(f"{site}/photos/elsewhere", place)
    with pytest.raises(RequestError, match="status 404"):
        asked(f"{site}/photos/no.png", place)
    with pytest.raises(RequestError, match="not fetched from that URL"):
        asked(f"{site}/photos/a%20cat.png", "http://127.0.0.1:1/photos/")


@pytest.mark.parametrize("text", ["https://", "photos-that-are-not-there", "ftp://example.org/"])
def test_places_that_are_none(text: str) -> None:
    with pytest.raises(ConfigError, match="--images-from"):
        parse_image_source(text)
