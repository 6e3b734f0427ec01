"""HTTP access to a Hugging Face hub through huggingface_hub, with long retries and byte-range reads.

A hub limits the request rate (429) and is sometimes down (5xx). huggingface_hub gives up after a few seconds at most.
Here the requests of all threads wait as long as the hub asks, so that a download of 100 GB eventually completes.

A hub redirects a file's URL to a signed one that soon expires. That URL is looked up once per file, and again when it
is rejected. A server without range support would send the whole file, which is detected from the response headers
before any of the body is read. A cache may send another range than the requested one, which is used if it has the first
missing byte. Any other response, such as a proxy's sign-in page, is never written, and counts as a failed attempt.

After a 429 or 5xx response, retries go on for up to an hour if the hub names a time, and otherwise for five minutes.
A download whose connection breaks gets the same five minutes. The library's ``http_backoff`` cannot be used for this,
because it cannot be interrupted, and pauses only the thread that was refused.

The timeout for a silent hub, such as a cache that must first get the file itself, is 30 s and doubles with each
attempt.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, BinaryIO

import httpx2
from huggingface_hub import (
    constants,
    errors,
    get_hf_file_metadata,
    get_session,
    get_token,
    hf_hub_url,
    set_client_factory,
)
from huggingface_hub.utils import build_hf_headers, parse_ratelimit_headers  # type: ignore[attr-defined]  # not listed
from huggingface_hub.utils import logging as library_log

from meshmoe.core.errors import CheckpointError, ConfigError, HubAccessError, UnknownModelError
from meshmoe.model.files.names import LIBRARY_HOST

logger = logging.getLogger(__name__)

_PASSING = frozenset({408, 425, 429, 500, 502, 503, 504})
"""The status codes of temporary failures, which are retried."""

STALE = frozenset({401, 403, 410})
"""The status codes of an expired signed URL."""

_TOLD_S_MAX = 3600.0
"""The longest total wait for one request if the hub specifies the delay. Its rate limit windows last five minutes."""

PAUSE_S = 0.5
"""The delay before the first retry if the hub specifies none. It doubles with each further retry, up to 16 s."""

_RETRIES_MAX = 24
"""The number of such retries, which take five minutes."""

_WRONG_RESPONSES_MAX = 5
"""The number of unusable responses for one range. Each attempt requests only the bytes that are still missing."""

_TIMEOUT_S = 30.0
"""A connection is abandoned after this long without data, and so is an attempt to connect."""

FIRST_BYTE_S_MAX = 600.0
"""The longest wait for a response's first byte. A caching proxy may download a large file before it sends any of it.

Each attempt waits twice as long as the previous one, up to this limit.
"""

RANGE_BYTES_MAX = 10 << 30
"""The largest range per request. The servers behind hubs send at most 50 GB in one response."""

_PAGE_BYTES_MAX = 1 << 20
"""So much of a response that does not state its length is held back, in case it turns out to be an error page."""

_EARLY_BYTES_MAX = 16 << 20
"""How long before the requested range a response may begin. Some caches send only whole blocks."""

_CONTENT_RANGE = re.compile(r"bytes (\d{1,19})-(\d{1,19})/(\d+|\*)", re.ASCII)

_CLIENT_VARIABLE = re.compile(r"_proxy\Z|\ASSL_CERT_", re.IGNORECASE)

_SPACE_ADVICE = ": free some space and try again to resume the download, or delete it with `meshmoe rm NAME`"

PROXY_ADVICE = "check whether your network or proxy needs a sign-in, and try again to resume the download"

_ACCESS_ADVICE = "set $HF_TOKEN to the access token of an account that may read it"


class RevisionGoneError(CheckpointError):
    """The hub has a model, but not in the requested revision."""


class PatientClient(httpx2.Client):
    """An HTTP client that retries after rate limits and temporary failures."""

    def __init__(self) -> None:
        super().__init__(follow_redirects=True, timeout=_TIMEOUT_S)
        self._lock = threading.Lock()
        self._closed_until_s = 0.0

    def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        """Send a request, retrying temporary failures. httpx2's other methods all call this one.

        Raises:
            CheckpointError: The event in the request's extension ``stop`` was set, or the server never answered.
        """
        # $HF_HUB_ETAG_TIMEOUT may be years, which overflows the system call that waits for a connection.
        # Other requests of huggingface_hub have no timeout at all, and would wait for a silent proxy forever.
        timeouts = request.extensions["timeout"]
        request.extensions["timeout"] = {**timeouts, "connect": _TIMEOUT_S, "read": timeouts["read"] or _TIMEOUT_S}
        stop = request.extensions.get("stop") or threading.Event()
        waited_s = 0.0
        tries = 0
        while True:
            self._wait(stop)
            try:
                answer = super().send(request, **options)
            except httpx2.ReadTimeout:
                self._wait_longer(request, stop)
                continue
            if answer.status_code not in _PASSING:
                return answer
            delay_s = _retry_after_s(answer)
            pause_s = delay_s or _backoff_s(tries)
            waited_s = waited_s + pause_s
            tries = tries + (delay_s is None)
            if tries > _RETRIES_MAX or waited_s > _TOLD_S_MAX:
                return answer
            answer.close()
            self._close_for(pause_s, f"{answer.status_code} {answer.reason_phrase}")

    def _wait_longer(self, request: httpx2.Request, stop: threading.Event) -> None:
        """Double the read timeout of a request that has timed out.

        Raises:
            CheckpointError: The timeout has reached its limit.
        """
        waited_s = float(request.extensions["timeout"]["read"])
        if 2 * waited_s > FIRST_BYTE_S_MAX or stop.is_set():
            raise CheckpointError(
                f"{request.url.host} has not answered for {waited_s / 60:.0f} minutes: try again to resume the download"
            )
        logger.warning("%s has sent nothing for %.0f s: retrying", request.url.host, waited_s)
        request.extensions["timeout"] = {**request.extensions["timeout"], "read": 2 * waited_s}

    def _close_for(self, pause_s: float, reason: str) -> None:
        """Pause the requests of all threads, because a hub extends its limit for clients that keep sending."""
        until_s = time.monotonic() + pause_s
        with self._lock:
            news = until_s > self._closed_until_s + 1
            self._closed_until_s = max(self._closed_until_s, until_s)
        if news and pause_s >= 1:
            logger.warning("the hub answered %s: retrying in %.0f s", reason, pause_s)

    def _wait(self, stop: threading.Event) -> None:
        while (left_s := self._closed_until_s - time.monotonic()) > 0:
            if stop.wait(left_s):
                raise CheckpointError("stopped: try again to resume the download")


def use_patient_client() -> None:
    """Make huggingface_hub use `PatientClient` in this process.

    Raises:
        ConfigError: The hub's settings in the environment are unusable, or offline mode is on.
    """
    if constants.is_offline_mode():
        raise ConfigError("$HF_HUB_OFFLINE is set, so the hub is not contacted: unset it to download a model")
    if not constants.ENDPOINT.startswith(("http://", "https://")):
        raise ConfigError(f"$HF_ENDPOINT: {constants.ENDPOINT!r} is not a URL: write it like https://huggingface.co")
    key = get_token()
    if key is not None and not (key.isascii() and key.isprintable()):
        raise ConfigError("the hub's access token ($HF_TOKEN, or from `hf auth login`) is damaged: copy it again")
    for name, proxy in os.environ.items():
        if name.lower().endswith("_proxy") and proxy.startswith("socks://"):  # the spelling of desktop settings
            os.environ[name] = proxy.replace("socks", "socks5", 1)
    try:
        variables = [(name, text) for name, text in os.environ.items() if _CLIENT_VARIABLE.search(name)]
        _install_client(frozenset(variables))
    except (ValueError, ImportError, httpx2.InvalidURL) as error:
        raise ConfigError(
            f"the environment names a proxy that cannot be used ({error}): write $HTTPS_PROXY and $ALL_PROXY like "
            "http://10.0.0.1:3128 or socks5://10.0.0.1:1080"
        ) from None
    constants.HF_HUB_DISABLE_TELEMETRY = True  # telemetry costs a request and reports the software that runs here
    library_log.set_verbosity_error()  # type: ignore[no-untyped-call]  # it warns at every retry


@lru_cache(maxsize=1)
def _install_client(_variables: frozenset[tuple[str, str]]) -> None:
    """Replace the client, only if its settings have changed, because that breaks the requests of other threads."""
    PatientClient().close()
    set_client_factory(PatientClient)


def _backoff_s(retries: int) -> float:
    """Return the pause that follows a failure after so many earlier ones."""
    return PAUSE_S * (1 << min(retries, 5))


def _retry_after_s(answer: httpx2.Response) -> float | None:
    """Return the delay that a response asks for, or None if it specifies none. Less than a second counts as none."""
    limit = parse_ratelimit_headers(answer.headers)
    reported = answer.headers.get("Retry-After", "").strip()
    delay_s = 0.0
    if limit is not None and limit.remaining == 0:
        delay_s = float(limit.reset_in_seconds)
    elif reported.isdecimal():
        delay_s = float(reported)
    else:
        with suppress(TypeError, ValueError):
            delay_s = (parsedate_to_datetime(reported) - datetime.now(UTC)).total_seconds()
    return delay_s if delay_s >= 1 else None


@contextmanager
def translate_errors(name: str) -> Iterator[None]:
    """Convert the errors of requests to the hub into `CheckpointError` messages about the model ``name``."""
    try:
        yield
    except errors.GatedRepoError:
        raise HubAccessError(f"{name} is gated: accept its terms on its page, then {_ACCESS_ADVICE}") from None
    except errors.RepositoryNotFoundError:
        raise UnknownModelError(
            f"there is no model {name} on the hub, or it is private: if so, {_ACCESS_ADVICE}. "
            f"If it is a user's model in Ollama's registry, put {LIBRARY_HOST}/ before its name"
        ) from None
    except errors.RevisionNotFoundError:
        raise RevisionGoneError(f"{name} has no such revision: omit the revision to get the main branch") from None
    except errors.HFValidationError:
        raise CheckpointError(f"{name!r} is not the name of a model: write it like Qwen/Qwen3-30B-A3B") from None
    except (errors.HfHubHTTPError, errors.LocalEntryNotFoundError, errors.FileMetadataError, httpx2.HTTPError) as error:
        answer = getattr(error, "response", None)
        if answer is not None and answer.status_code in (401, 403) and not name.startswith(f"{LIBRARY_HOST}/"):
            if get_token():
                raise HubAccessError(f"the hub denies this token access to {name}: {_ACCESS_ADVICE}") from None
            reported = " ".join((getattr(error, "server_message", None) or answer.reason_phrase).split())[:200]
            raise HubAccessError(
                f"the hub, or a proxy, refuses {name} ({reported}): if it is private, {_ACCESS_ADVICE}"
            ) from None
        wait_s = _retry_after_s(answer) if answer is not None else None
        if wait_s is not None:
            reason = f"the hub asks to come back in {wait_s / 60:.0f} minutes"
        elif isinstance(error, httpx2.ProxyError):
            reason = f"the proxy in $HTTPS_PROXY or $ALL_PROXY has failed ({error})"
        elif isinstance(error, httpx2.ConnectError | httpx2.ConnectTimeout):
            server = "Ollama's registry" if name.startswith(f"{LIBRARY_HOST}/") else constants.ENDPOINT
            reason = f"{server} cannot be reached ({error})"
        else:
            reason = " ".join(str(error).split())[:200]
        kind = HubAccessError if isinstance(error, httpx2.ProxyError) else CheckpointError
        raise kind(f"{name} cannot be fetched now: {reason}: try again to resume the download") from None
    except RecursionError:  # huggingface_hub decodes the answers itself.
        reason = "the hub's answer is nested too deeply"
        raise CheckpointError(f"{name} cannot be fetched now: {reason}: {PROXY_ADVICE}") from None
    except json.JSONDecodeError:
        raise CheckpointError(f"{name} cannot be fetched now: the hub's answer is not JSON: {PROXY_ADVICE}") from None
    except OSError as error:
        advice = _SPACE_ADVICE if error.errno in (errno.ENOSPC, errno.EDQUOT) else ""
        raise CheckpointError(f"{name} cannot be fetched: {error.strerror or error}{advice}") from None


class _WrongResponseError(CheckpointError):
    """The server, or a proxy, has answered with something other than the requested bytes."""

    def __init__(self, name: str, file: str, what: str) -> None:
        super().__init__(f"{name}: asked for {file}, the server sent {what}: {PROXY_ADVICE}")


@dataclass(frozen=True)
class _Source:
    url: str
    location: str
    size_bytes: int


class RangeReader:
    """Reads byte ranges of a repository's files. Thread-safe.

    Attributes:
        copies: Local files with the content of the hub's, or its beginning. `read_into` uses them where it can.
        listed_bytes: The sizes of files according to the hub's listing. A response that contradicts one is refused.
        received_bytes: How much has arrived from the hub so far.
    """

    def __init__(
        self,
        name: str,
        commit: str,
        stop: threading.Event | None = None,
        locations: Mapping[str, tuple[str, int]] | None = None,
    ) -> None:
        """Create a reader of ``owner/name``, fixed to one ``commit``. It makes no requests once ``stop`` is set.

        ``locations`` has the URL and the size in bytes of files that are not on the hub, and so never get its token.
        """
        self._locations = locations or {}
        self.name = name
        self.commit = commit
        self.copies: dict[str, Path] = {}
        self.listed_bytes: dict[str, int] = {}
        self.received_bytes = 0
        self._stop = stop or threading.Event()
        self._sources: dict[str, _Source] = {}
        self._lock = threading.Lock()
        self._lookups = defaultdict[str, threading.Lock](threading.Lock)

    def size_bytes(self, file: str) -> int:
        """Return a file's size. Raises as `read_into`."""
        return self._source(file).size_bytes

    def read_into(self, file: str, offset_bytes: int, out: memoryview) -> None:
        """Fill ``out`` with the file's bytes from ``offset_bytes`` on.

        Raises:
            CheckpointError: The server does not support ranges, or sends a different range.
            httpx2.HTTPError: The server is unreachable or keeps failing.
            OSError: The same, from a lower layer.
        """
        if file in self.copies:
            with suppress(OSError), self.copies[file].open("rb") as copy:
                copy.seek(offset_bytes)
                if copy.readinto(out) == len(out):
                    return
        done = 0

        def read(source: _Source) -> None:
            nonlocal done
            with self._open(file, source, offset_bytes + done, offset_bytes + len(out)) as (answer, sent):
                if _is_whole(answer):
                    next(self._content(file, answer, len(sent)), None)  # raises if it is only a page
                    raise CheckpointError(
                        f"{self.name}: the server of {file} sends whole files only, no parts: download the whole "
                        "model with `meshmoe pull NAME`"
                    )
                for chunk in _after(offset_bytes + done - sent.start, self._content(file, answer, len(sent))):
                    wanted = chunk[: len(out) - done]
                    out[done : done + len(wanted)] = wanted
                    done += len(wanted)
                    if len(wanted) < len(chunk) or self._stop.is_set():
                        return

        self._persist(file, lambda _: len(out) - done, read)

    def append_to(
        self, out: BinaryIO, file: str, advance: Callable[[int], None], until_bytes: int | None = None
    ) -> None:
        """Append the rest of a file to a partial download, which never shrinks.

        Args:
            out: The partial download, open for appending.
            file: The file's path on the hub.
            advance: Receives the size of each chunk.
            until_bytes: Where to stop. None for the end of the file.

        Raises:
            As `read_into`, except that a server without range support is no error: its first bytes are skipped.
        """

        def end(source: _Source) -> int:
            return source.size_bytes if until_bytes is None else min(source.size_bytes, until_bytes)

        def read(source: _Source) -> None:
            begin = out.tell()
            stop = min(end(source), begin + RANGE_BYTES_MAX)
            with self._open(file, source, begin, stop) as (answer, sent):
                for chunk in _after(begin - sent.start, self._content(file, answer, len(sent))):
                    out.write(chunk)
                    advance(len(chunk))
                    if self._stop.is_set():
                        return

        self._persist(file, lambda source: end(source) - out.tell(), read)

    def _persist(self, file: str, missing: Callable[[_Source], int], read: Callable[[_Source], None]) -> None:
        """Read until nothing is missing, retrying after broken connections and expired URLs."""
        failures = 0
        wrong_responses = 0
        while True:
            if self._stop.wait(_backoff_s(failures - 1) if failures else 0):
                raise CheckpointError("stopped: try again to resume the download")
            source = None
            try:
                source = self._source(file)
                before = missing(source)
                if before <= 0:
                    return
                read(source)
                if missing(source) == before:
                    raise _WrongResponseError(self.name, file, "none of the missing bytes")
                failures = 0
                wrong_responses = 0
            except httpx2.TransportError as error:
                failures = 1 if source is not None and missing(source) < before else failures + 1
                if failures > _RETRIES_MAX:
                    raise
                if failures == 3:
                    logger.warning("the connection to the hub is broken (%s): retrying for five minutes", error)
            except (httpx2.HTTPStatusError, _WrongResponseError) as error:
                failures += 1
                wrong_responses += 1
                is_final = isinstance(error, httpx2.HTTPStatusError) and error.response.status_code not in STALE
                if is_final or wrong_responses == _WRONG_RESPONSES_MAX:
                    raise
                with self._lock:  # unless another thread has looked it up again meanwhile
                    if self._sources.get(file) is source:
                        self._sources.pop(file, None)

    @contextmanager
    def _open(self, file: str, source: _Source, begin: int, end: int) -> Iterator[tuple[httpx2.Response, range]]:
        """Request the bytes from ``begin`` to ``end``. Yields the response and its offsets, which include ``begin``."""
        hosts = {str(httpx2.URL(url).join("/")) for url in (source.url, source.location)}
        is_on_hub = len(hosts) == 1 and file not in self._locations
        headers = build_hf_headers() if is_on_hub else {}  # never send the token to another host
        headers |= {"Range": f"bytes={begin}-{end - 1}", "Accept-Encoding": "identity"}
        options: dict[str, Any] = {"headers": headers, "timeout": _TIMEOUT_S, "extensions": {"stop": self._stop}}
        with get_session().stream("GET", source.location, **options) as answer:
            answer.raise_for_status()
            reported = answer.headers.get("Content-Range", "")
            sent = range(source.size_bytes) if _is_whole(answer) else _range_of(reported, source.size_bytes)
            if not _is_whole(answer) and (begin not in sent or begin - sent.start > _EARLY_BYTES_MAX):
                raise _WrongResponseError(self.name, file, f"the range {reported[:80]!r}")
            wanted_bytes = str(len(sent))
            if (stated_bytes := answer.headers.get("Content-Length", wanted_bytes)) != wanted_bytes:
                raise _WrongResponseError(self.name, file, f"{stated_bytes[:20]} bytes instead of {wanted_bytes}")
            if (encoding := answer.headers.get("Content-Encoding", "identity")) != "identity":
                raise _WrongResponseError(self.name, file, f"data in the encoding {encoding[:20]!r}")
            yield answer, sent

    def _content(self, file: str, answer: httpx2.Response, size_bytes: int) -> Iterator[bytes]:
        """Yield the chunks of a response that should have ``size_bytes``. It may break off, but not within a page."""
        held_bytes_max = 0 if "Content-Length" in answer.headers else _PAGE_BYTES_MAX
        held = []
        done_bytes = 0
        for chunk in answer.iter_raw():
            done_bytes += len(chunk)
            with self._lock:
                self.received_bytes += len(chunk)
            if done_bytes > size_bytes:
                raise _WrongResponseError(self.name, file, f"more than {size_bytes} bytes")
            held.append(chunk)
            if done_bytes > held_bytes_max:
                yield from held
                held = []
        if held and done_bytes < size_bytes:
            raise _WrongResponseError(self.name, file, f"{done_bytes} bytes instead of {size_bytes}")
        yield from held

    def _source(self, file: str) -> _Source:
        if file in self._locations:
            url, size_bytes = self._locations[file]
            return _Source(url, url, size_bytes)
        with self._lock:
            lookup = self._lookups[file]
        with lookup:  # Each lookup counts against the hub's rate limit, so threads share one.
            with self._lock:
                known = self._sources.get(file)
            known = known or self._look_up(file)
            with self._lock:
                self._sources[file] = known
        return known

    def _look_up(self, file: str) -> _Source:
        url = hf_hub_url(self.name, file, revision=self.commit)
        # By default, the library asks for Xet's description of the file, which lacks the signed URL.
        metadata = get_hf_file_metadata(url, headers={"Accept": "*/*"})
        if metadata.size is None:
            raise _WrongResponseError(self.name, file, "no size")
        if (listed_bytes := self.listed_bytes.get(file)) and metadata.size != listed_bytes:
            raise _WrongResponseError(self.name, file, f"a size of {metadata.size} bytes instead of {listed_bytes}")
        return _Source(url, metadata.location, metadata.size)


def _range_of(content_range: str, size_bytes: int) -> range:
    """Return the offsets that a ``Content-Range`` names. There are none if it is not about a file of this size."""
    found = _CONTENT_RANGE.fullmatch(content_range)
    if found is None or found[3] not in ("*", str(size_bytes)) or int(found[2]) >= size_bytes:
        return range(0)
    return range(int(found[1]), int(found[2]) + 1)


def _after(skipped_bytes: int, chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield a response's chunks without its first bytes."""
    for chunk in chunks:
        if rest := chunk[skipped_bytes:]:
            yield rest
        skipped_bytes = max(0, skipped_bytes - len(chunk))


def _is_whole(answer: httpx2.Response) -> bool:
    """Return whether a response to a range request claims to be the whole file."""
    return answer.status_code == httpx2.codes.OK and not answer.headers.get("Content-Range")
