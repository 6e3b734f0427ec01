"""Asking a hub that speaks Hugging Face's protocol, by the library huggingface_hub: patiently, and for parts of files.

A hub limits how often it is asked (429), and is down now and then (5xx). The library gives up after a few seconds, or
at once; here every request of every thread waits as long as the hub says, so that a model of a hundred gigabytes
arrives in the end.

Parts of files come by HTTP byte ranges. A hub's answer to a file's name is a redirection to a signed address that soon
goes stale, so the address is looked up once a file, and again when it is refused. A server that does not know ranges
would send the whole file: that is seen in the answer's head, and nothing of it is read.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any, BinaryIO

import httpx2  # the HTTP library of huggingface_hub 2
import socksio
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

from meshmoe.core.errors import CheckpointError, ConfigError

logger = logging.getLogger(__name__)

PASSING = frozenset({408, 425, 429, 500, 502, 503, 504})
"""Answers that mean "later"."""

STALE = frozenset({401, 403, 410})
"""Answers of an address that was signed too long ago."""

TOLD_S_MAX = 3600.0
"""One request waits no longer than that in all where the hub says how long; its windows are of five minutes."""

UNTOLD_S_MAX = 300.0
"""The same where it does not say."""

PAUSE_S = 0.5
"""Before the second try where nobody says how long; doubled before each further one."""

TRIES_MAX = 5
"""How often one range is asked for in vain; each time only for what is still missing of it."""

TIMEOUT_S = 30.0
"""Silence after which a connection is given up."""

FIRST_BYTE_S_MAX = 600.0
"""The same before the first byte: a cache may have to get a large file itself before it sends any of it.

Each try waits twice as long as the one before, up to that.
"""

RANGE_BYTES_MAX = 10 << 30
"""The largest part of a file that is asked for at once: the servers behind hubs send at most 50 GB in one answer."""

_GIVE_KEY = "put a key of an account that may read it into $HF_TOKEN"


class PatientClient(httpx2.Client):
    """Asks again when the hub says "later"."""

    def __init__(self, stop: threading.Event) -> None:
        """Make one; all waiting ends once ``stop`` is set."""
        super().__init__(follow_redirects=True, timeout=TIMEOUT_S)
        self._stop = stop
        self._lock = threading.Lock()
        self._closed_until_s = 0.0

    def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        """Send a request, and again where the hub asks for patience; httpx2's other methods call this one.

        Raises:
            CheckpointError: It was stopped.
        """
        waited_s, tries = 0.0, 0
        while True:
            self._wait()
            try:
                answer = super().send(request, **options)
            except httpx2.ReadTimeout:
                self._wait_longer(request)
                continue
            except socksio.ProtocolError as error:  # the one that httpx2 lets through
                raise httpx2.ProxyError(f"the proxy does not speak SOCKS 5 ({error})") from None
            if answer.status_code not in PASSING:
                return answer
            told_s = retry_after_s(answer)
            pause_s = told_s if told_s is not None else min(60.0, PAUSE_S * 2**tries)
            waited_s, tries = waited_s + pause_s, tries + (told_s is None)
            if waited_s > (UNTOLD_S_MAX if told_s is None else TOLD_S_MAX):
                return answer
            answer.close()
            self._close_for(pause_s, f"{answer.status_code} {answer.reason_phrase}")

    def _wait_longer(self, request: httpx2.Request) -> None:
        """Give an address that was silent twice the time for its next answer.

        Raises:
            CheckpointError: It had time enough.
        """
        waited_s = float(request.extensions["timeout"]["read"])
        if 2 * waited_s > FIRST_BYTE_S_MAX or self._stop.is_set():
            raise CheckpointError(
                f"{request.url.host} has not answered for {waited_s / 60:.0f} minutes: the same command goes on later"
            )
        logger.warning("%s has sent nothing for %.0f s: it is asked again", request.url.host, waited_s)
        request.extensions["timeout"] = {**request.extensions["timeout"], "read": 2 * waited_s}

    def _close_for(self, pause_s: float, reason: str) -> None:
        """Nobody asks for so long: who is told to wait and asks beside it is told to wait longer."""
        until_s = time.monotonic() + pause_s
        with self._lock:
            news = until_s > self._closed_until_s + 1
            self._closed_until_s = max(self._closed_until_s, until_s)
        if news and pause_s >= 1:
            logger.warning("the hub says %s: it is asked again in %.0f s", reason, pause_s)

    def _wait(self) -> None:
        while (left_s := self._closed_until_s - time.monotonic()) > 0:
            if self._stop.wait(left_s):
                raise CheckpointError("stopped: the same command goes on later")


def use_patient_client(stop: threading.Event) -> None:
    """Have all requests of this process's huggingface_hub wait when they are told to, until ``stop`` is set.

    Raises:
        ConfigError: The environment names no hub that can be asked.
    """
    if constants.is_offline_mode():
        raise ConfigError("$HF_HUB_OFFLINE is set, so no hub is asked: unset it to fetch a model")
    if not constants.ENDPOINT.startswith(("http://", "https://")):
        raise ConfigError(
            f"$HF_ENDPOINT: {constants.ENDPOINT!r} is not an address: write it like https://huggingface.co"
        )
    key = get_token()
    if key is not None and not (key.isascii() and key.isprintable()):
        raise ConfigError("the hub's key ($HF_TOKEN, or what `hf auth login` has kept) is damaged: copy it anew")
    for name, proxy in os.environ.items():
        if name.lower().endswith("_proxy") and proxy.startswith("socks://"):  # as desktops write it
            os.environ[name] = proxy.replace("socks", "socks5", 1)
    try:
        PatientClient(stop).close()
    except (ValueError, ImportError, httpx2.InvalidURL) as error:
        raise ConfigError(
            f"the environment names a proxy that cannot be used ({error}): write $HTTPS_PROXY and $ALL_PROXY like "
            "http://10.0.0.1:3128 or socks5://10.0.0.1:1080"
        ) from None
    constants.HF_HUB_DISABLE_TELEMETRY = True  # else it asks for one thing more, and tells what runs here
    library_log.set_verbosity_error()  # type: ignore[no-untyped-call]  # it warns of every try
    set_client_factory(lambda: PatientClient(stop))


def retry_after_s(answer: httpx2.Response) -> float | None:
    """How long the hub tells to wait; None if it does not."""
    limit = parse_ratelimit_headers(answer.headers)
    if limit is not None and limit.remaining == 0:
        return float(limit.reset_in_seconds)
    told = answer.headers.get("Retry-After", "").strip()
    if told.isdecimal():
        return float(told)
    try:
        return max(0.0, (parsedate_to_datetime(told) - datetime.now(UTC)).total_seconds())
    except (TypeError, ValueError):
        return None


@contextmanager
def translate_errors(name: str) -> Iterator[None]:
    """Around whatever talks to the hub."""
    try:
        yield
    except errors.GatedRepoError:
        raise CheckpointError(
            f"{name} is given only to those who agreed to its terms: agree on its page, then {_GIVE_KEY}"
        ) from None
    except errors.RepositoryNotFoundError:
        raise CheckpointError(f"there is no model {name} on the hub, or it is private: then {_GIVE_KEY}") from None
    except errors.RevisionNotFoundError:
        raise CheckpointError(f"{name} has no such revision: leave --revision out for the main branch") from None
    except errors.HFValidationError:
        raise CheckpointError(f"{name!r} is not the name of a model: write it like Qwen/Qwen3-30B-A3B") from None
    except (errors.HfHubHTTPError, errors.LocalEntryNotFoundError, errors.FileMetadataError, httpx2.HTTPError) as error:
        answer = getattr(error, "response", None)
        if answer is not None and answer.status_code in (401, 403):
            if get_token():
                raise CheckpointError(
                    f"the hub does not give {name} to the key that it was shown: {_GIVE_KEY}"
                ) from None
            told = " ".join((getattr(error, "server_message", None) or answer.reason_phrase).split())[:200]
            raise CheckpointError(
                f"the hub, or a proxy, refuses {name} ({told}): if it is private, {_GIVE_KEY}"
            ) from None
        wait_s = retry_after_s(answer) if answer is not None else None
        if wait_s is not None:
            reason = f"the hub asks to come back in {wait_s / 60:.0f} minutes"
        elif isinstance(error, httpx2.ConnectError):
            reason = f"{constants.ENDPOINT} cannot be reached ({error})"
        else:
            reason = " ".join(str(error).split())[:200]
        raise CheckpointError(f"{name} cannot be fetched now: {reason}: the same command goes on later") from None
    except OSError as error:
        raise CheckpointError(f"{name} cannot be fetched: {error.strerror or error}") from None


@dataclass(frozen=True)
class _Source:
    url: str
    location: str
    size_bytes: int


class RangeReader:
    """Reads parts of a repository's files; may be used from any thread."""

    def __init__(self, name: str, commit: str, stop: threading.Event | None = None) -> None:
        """Make one.

        Args:
            name: ``owner/name``.
            commit: The revision, so that all parts are of the same.
            stop: Once it is set, nothing more is asked for.
        """
        self.name, self.commit = name, commit
        self._stop = stop or threading.Event()
        self._sources: dict[str, _Source] = {}
        self._lock = threading.Lock()

    def size_bytes(self, file: str) -> int:
        """The size of a file; raises as `read_into`."""
        return self._source(file).size_bytes

    def read_into(self, file: str, offset_bytes: int, out: memoryview) -> None:
        """Fill ``out`` with the file's bytes from ``offset_bytes`` on.

        Raises:
            CheckpointError: The server does not know ranges, or sends other ones than asked for.
            httpx2.HTTPError: It cannot be reached, or fails, again and again.
            OSError: As above, from deeper below.
        """
        done = 0

        def read(source: _Source) -> None:
            nonlocal done
            with self._open(file, source, offset_bytes + done, offset_bytes + len(out)) as answer:
                if not answer.headers.get("Content-Range"):
                    raise CheckpointError(
                        f"{self.name}: the server of {file} sends whole files only, no parts: fetch the whole model "
                        "(without --part, --capacity, --profile, --trunk-only)"
                    )
                for chunk in answer.iter_raw():
                    if done + len(chunk) > len(out):
                        raise CheckpointError(f"{self.name}: the server sent more of {file} than it was asked for")
                    out[done : done + len(chunk)] = chunk
                    done += len(chunk)

        self._persist(file, lambda _: len(out) - done, read)

    def append_to(
        self, out: BinaryIO, file: str, advance: Callable[[int], None], until_bytes: int | None = None
    ) -> None:
        """Write what ``out`` lacks of a file, from where ``out`` ends.

        Args:
            out: Open for appending.
            file: Its name on the hub.
            advance: Told of each piece's bytes; of less than none where the server began from the start again.
            until_bytes: How much is wanted; None for all of it.

        Raises:
            As `read_into`, but that a server without ranges sends all again.
        """

        def end(source: _Source) -> int:
            return source.size_bytes if until_bytes is None else min(source.size_bytes, until_bytes)

        def read(source: _Source) -> None:
            there = out.tell()
            with self._open(file, source, there, min(end(source), there + RANGE_BYTES_MAX)) as answer:
                if there and not answer.headers.get("Content-Range"):
                    out.truncate(0)
                    out.seek(0)
                    advance(-there)
                for chunk in answer.iter_raw():
                    out.write(chunk)
                    advance(len(chunk))

        self._persist(file, lambda source: end(source) - out.tell(), read)

    def _persist(self, file: str, missing: Callable[[_Source], int], read: Callable[[_Source], None]) -> None:
        """Read until nothing is missing, past broken connections and addresses gone stale."""
        in_vain = 0
        while True:
            if self._stop.wait(PAUSE_S * 2 ** (in_vain - 1) if in_vain else 0):
                raise CheckpointError("stopped: the same command goes on later")
            source = None
            try:
                source = self._source(file)
                before = missing(source)
                if before <= 0:
                    return
                read(source)
                if missing(source) == before:
                    raise CheckpointError(f"{self.name}: {file} is shorter than the hub says")
                in_vain = 0
            except httpx2.TransportError:
                in_vain = 1 if source is not None and missing(source) < before else in_vain + 1
                if in_vain == TRIES_MAX:
                    raise
            except httpx2.HTTPStatusError as error:
                in_vain += 1
                if error.response.status_code not in STALE or in_vain == TRIES_MAX:
                    raise
                with self._lock:  # unless another thread has looked it up again meanwhile
                    if self._sources.get(file) is source:
                        del self._sources[file]

    @contextmanager
    def _open(self, file: str, source: _Source, begin: int, end: int) -> Iterator[httpx2.Response]:
        """Ask for the bytes from ``begin`` to ``end``; a server may send the whole file instead, without a range."""
        hosts = {str(httpx2.URL(url).join("/")) for url in (source.url, source.location)}
        headers = build_hf_headers() if len(hosts) == 1 else {}  # no key for other hosts
        headers |= {"Range": f"bytes={begin}-{end - 1}", "Accept-Encoding": "identity"}
        with get_session().stream("GET", source.location, headers=headers, timeout=TIMEOUT_S) as answer:
            answer.raise_for_status()
            told = answer.headers.get("Content-Range", "")
            whole = answer.status_code == httpx2.codes.OK and not told
            if not whole and told != f"bytes {begin}-{end - 1}/{source.size_bytes}":
                raise CheckpointError(f"{self.name}: asked for {file}, the server sent {told[:80]!r} of it")
            yield answer

    def _source(self, file: str) -> _Source:
        with self._lock:
            known = self._sources.get(file)
        if known is None:
            url = hf_hub_url(self.name, file, revision=self.commit)
            metadata = get_hf_file_metadata(url)
            if metadata.size is None:
                raise CheckpointError(f"{self.name}: the hub does not tell the size of {file}")
            known = _Source(url, metadata.location, metadata.size)
            with self._lock:
                self._sources[file] = known
        return known
