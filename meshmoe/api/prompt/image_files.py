"""Where the file of a picture is: in the request, or at an address that the node was told to ask
(`parse_image_source`).
"""

from __future__ import annotations

import base64
import re
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Any
from urllib.parse import unquote, urlsplit

import httpx

from meshmoe.api.prompt.content import ContentPart
from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.model.vision.images import IMAGE_BYTES_MAX

FETCH_TIMEOUT_S = 20.0
"""For each part of an answer."""

FETCH_S_MAX = 60.0
"""For all of it."""

_SEND = "send the file itself, as a data: URL in base64"

_FILE_FIELDS = ("image_url", "source", "image", "url", "data", "file_data")
"""Fields that hold an image's data or URL, or an object that does."""


def parse_image_source(text: str) -> str:
    """Read a value of ``--pictures-from``: a web address, or a directory, which becomes one with ``file:``.

    Raises:
        ConfigError: It is neither.
    """
    if re.match(r"https?://", text, re.IGNORECASE):
        try:
            url = httpx.URL(text)
        except httpx.InvalidURL as error:
            raise ConfigError(f"--pictures-from {text}: {error}") from None
        if not url.host:
            raise ConfigError(f"--pictures-from {text}: the host is missing, as in https://example.org/photos/")
        return text if url.path.endswith("/") else f"{text}/"
    directory = Path(unquote(text.removeprefix("file://"))).expanduser()
    if not directory.is_dir():
        raise ConfigError(f"--pictures-from {text} is neither a directory nor an address that begins with https://")
    return directory.resolve().as_uri()


def image_file(image: ContentPart, places: Sequence[str] = ()) -> bytes:
    """The file of a picture that `meshmoe.api.prompt.content.images_in` has found. Takes as long as the network does.

    Args:
        picture: As a client has sent it.
        places: Below which addresses are asked for; see `parse_image_source`.

    Raises:
        RequestError: It was not sent along, and is not to be had from there.
    """
    found: Any = image
    while isinstance(found, dict):
        found = next(filter(None, map(found.get, _FILE_FIELDS)), None)
    if not isinstance(found, str):
        raise RequestError(f"an image has neither data nor a URL: {_SEND}")
    if re.match(r"(?!data:)[a-z]+:", found, re.IGNORECASE):
        try:
            return _file(found, places) if found[:5].lower() == "file:" else _fetched(found, places)
        except (ValueError, RuntimeError):  # a NUL byte, a malformed host name, a loop of symbolic links
            raise RequestError(f"an image's URL is not valid: {_SEND}") from None
    try:
        # The padding may be missing, and the alphabet may be the URL-safe one.
        return base64.urlsafe_b64decode(unquote(found.rpartition(",")[2]) + "==")
    except ValueError:
        raise RequestError(f"an image is not valid base64: {_SEND}") from None


def _refused() -> RequestError:
    return RequestError(
        f"pictures are not fetched from there: {_SEND}, or start the node with --pictures-from for that address"
    )


def _file(address: str, places: Sequence[str]) -> bytes:
    path = Path(unquote(urlsplit(address).path)).resolve()  # also of links that lead elsewhere
    directories = [Path(unquote(urlsplit(place).path)) for place in places if place.startswith("file:")]
    if not any(map(path.is_relative_to, directories)):
        raise _refused()
    try:
        if not path.is_file():  # a pipe would be waited for
            raise RequestError("a picture's file: address names no file")
        with path.open("rb") as file:
            return file.read(IMAGE_BYTES_MAX + 1)
    except OSError as error:
        raise RequestError(f"a picture's file cannot be read: {error.strerror}") from None


def _fetched(address: str, places: Sequence[str]) -> bytes:
    try:
        url = httpx.URL(address)
        if not any(_is_below(url, httpx.URL(place)) for place in places):
            raise _refused()
        content, until_s = b"", monotonic() + FETCH_S_MAX
        # A place that sends elsewhere is not followed there: it was not told to be asked.
        with httpx.stream("GET", url, timeout=FETCH_TIMEOUT_S, follow_redirects=False) as response:
            if response.status_code != 200:
                raise RequestError(f"a picture's address answers with status {response.status_code}, not with a file")
            for part in response.iter_bytes():
                content += part
                if len(content) > IMAGE_BYTES_MAX:
                    break
                if monotonic() > until_s:
                    raise RequestError(f"a picture's address has not sent it within {FETCH_S_MAX:.0f} s: {_SEND}")
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise RequestError(f"a picture cannot be fetched: {type(error).__name__} {error}") from None
    return content


def _is_below(url: httpx.URL, place: httpx.URL) -> bool:
    own, path = (url.scheme, url.host, url.port), unquote(url.path)
    return own == (place.scheme, place.host, place.port) and path.startswith(place.path) and ".." not in path
