"""Gets the bytes of an image: from the request itself, or from a URL or directory that the node may fetch from.

What a client can expect of images, which a text-only model rejects:

- The formats are PNG, JPEG, WebP and the first frame of a GIF. The EXIF orientation is applied, and transparent areas
  become white, or black or gray if white would hide what is drawn.
- An image may have at most 20 MiB and 51 million pixels, and a message at most 32 images. Larger or damaged images are
  rejected.
- An image is scaled down to 1,280 tokens (1.3 megapixels with Qwen), or to the model's own limit if that is lower.
  ``meshmoe join --image-max-tokens N`` sets another limit: more keeps finer detail, but encoding takes much longer.
  Gemma 4 uses 280 by default, and up to 1,120.
- A URL or a path is rejected unless it lies under a location given with ``--images-from https://HOST/`` or
  ``--images-from DIR``. Redirects are not followed.
- Images need the chat template, so ``/v1/completions`` and ``/api/generate`` with ``raw`` reject them.
- A rejected image causes an error unless the model has answered after it, or a tool has returned it. A short note
  then replaces it, so that the conversation can continue, and the response reports that in ``meshmoe.dropped``.
- The ``context`` field of Ollama's ``/api/generate`` does not keep images. Use ``/api/chat`` for follow-up questions.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Any
from urllib.parse import unquote, urlsplit

import httpx2

from meshmoe.chat.content import ContentPart
from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.documents.data_urls import file_bytes
from meshmoe.documents.document import UnreadableFileError
from meshmoe.encoders.vision.images import IMAGE_BYTES_MAX

_FETCH_TIMEOUT_S = 20.0
"""The timeout for each chunk of a download."""

_FETCH_S_MAX = 60.0
"""The timeout for a whole download."""

_SEND = "send the file itself, as a data: URL in base64"

_FILE_FIELDS = ("image_url", "source", "image", "url", "data", "file_data")
"""Fields that hold an image's data or URL, or an object that does."""


def parse_image_source(text: str) -> str:
    """Parse an allowed image source: a web URL, or a directory, which is converted to a ``file:`` URL.

    Raises:
        ConfigError: It is neither.
    """
    if re.match(r"https?://", text, re.IGNORECASE):
        try:
            url = httpx2.URL(text)
        except httpx2.InvalidURL as error:
            raise ConfigError(f"--images-from {text}: {error}") from None
        if not url.host:
            raise ConfigError(f"--images-from {text}: the host is missing, as in https://example.org/photos/")
        return text if url.path.endswith("/") else f"{text}/"
    directory = Path(unquote(text.removeprefix("file://"))).expanduser()
    if not directory.is_dir():
        raise ConfigError(f"--images-from {text} is neither a directory nor a URL that begins with https://")
    return directory.resolve().as_uri()


def image_file(image: ContentPart, places: Sequence[str] = ()) -> bytes:
    """Return the file of an image that `meshmoe.chat.content.images_in` found. Blocks while it downloads.

    ``places`` are the URL prefixes that may be fetched; see `parse_image_source`.

    Raises:
        RequestError: The request does not contain the file, and it cannot be fetched.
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
        standard = unquote(found.rpartition(",")[2]).replace("-", "+").replace("_", "/")
        joined = re.sub(r"\s*\n\s*", "", standard).strip().rstrip("=")
        return file_bytes(joined + "=" * (-len(joined.rpartition("=")[2]) % 4))
    except UnreadableFileError:
        raise RequestError(f"an image is not valid base64: {_SEND}") from None


def _refused() -> RequestError:
    return RequestError(f"images are not fetched from that URL: {_SEND}, or restart the node with `--images-from URL`")


def _file(address: str, places: Sequence[str]) -> bytes:
    path = Path(unquote(urlsplit(address).path)).resolve()  # follows links, which may lead out of the directory
    directories = [Path(unquote(urlsplit(place).path)) for place in places if place.startswith("file:")]
    if not any(map(path.is_relative_to, directories)):
        raise _refused()
    try:
        if not path.is_file():  # reading a pipe would block
            raise RequestError("an image's file: URL names no file")
        with path.open("rb") as file:
            return file.read(IMAGE_BYTES_MAX + 1)
    except OSError as error:
        raise RequestError(f"an image's file cannot be read: {error.strerror}") from None


def _fetched(address: str, places: Sequence[str]) -> bytes:
    try:
        url = httpx2.URL(address)
        if not any(_is_below(url, httpx2.URL(place)) for place in places):
            raise _refused()
        content = b""
        until_s = monotonic() + _FETCH_S_MAX
        # Redirects are not followed, because their target is not among the allowed sources.
        with httpx2.stream("GET", url, timeout=_FETCH_TIMEOUT_S, follow_redirects=False) as response:
            if response.status_code != 200:
                raise RequestError(f"an image's URL answered with status {response.status_code}")
            for part in response.iter_bytes():
                content += part
                if len(content) > IMAGE_BYTES_MAX:
                    break
                if monotonic() > until_s:
                    raise RequestError(f"an image was not downloaded within {_FETCH_S_MAX:.0f} s: {_SEND}")
    except (httpx2.HTTPError, httpx2.InvalidURL) as error:
        raise RequestError(f"an image cannot be fetched: {type(error).__name__} {error}") from None
    return content


def _is_below(url: httpx2.URL, place: httpx2.URL) -> bool:
    own = (url.scheme, url.host, url.port)
    path = unquote(url.path)
    return own == (place.scheme, place.host, place.port) and path.startswith(place.path) and ".." not in path
