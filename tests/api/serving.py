"""Runs the API of a service in a thread of its own, so that ordinary blocking clients can be tested against it."""

from __future__ import annotations

import json
import queue
import socket
import threading
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx2
import pytest
import trio

from meshmoe.api.http import server
from meshmoe.api.http.server import ApiAddresses, serve_api
from meshmoe.client.answer import NO_TLS
from meshmoe.core.errors import cause


class Served:
    """A context manager: inside, the API answers at ``path``."""

    def __init__(
        self,
        service: Any,
        path: Path,
        http: tuple[str, int] | None = None,
        opened: Callable[[], AbstractAsyncContextManager[Any]] = nullcontext,
        api_key: str | None = None,
        origins: tuple[str, ...] = (),
        clock: trio.abc.Clock | None = None,
        **options: Any,
    ) -> None:
        self.service = service
        self.path = path
        self.addresses: ApiAddresses | None = None
        self.error: BaseException | None = None
        self._http = http
        self._opened = opened
        self._clock = clock
        self._options = {"api_key": api_key, "origins": origins, **options}
        self._started: queue.Queue[Any] = queue.Queue()
        self._thread = threading.Thread(target=self._run)
        self._token: trio.lowlevel.TrioToken | None = None
        self._scope = trio.CancelScope()

    def _run(self) -> None:
        try:
            trio.run(self._main, clock=self._clock)
        except BaseException as group:
            self.error = cause(group)
            self._started.put(self.error)

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with self._opened() as opened:
            if opened is not None:
                self.service = opened
            with self._scope:
                async with trio.open_nursery() as nursery:
                    self.addresses = await nursery.start(
                        partial(serve_api, self.service, self.path, self._http, **self._options)
                    )
                    self._started.put(None)

    def __enter__(self) -> Served:
        self._thread.start()
        error = self._started.get(timeout=300)
        if error is not None:
            self._thread.join()
            raise error
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()

    def stop(self) -> float:
        """Cancel the server; returns the seconds that it took."""
        begun_s = time.monotonic()
        if self._thread.is_alive():
            assert self._token is not None
            with suppress(trio.RunFinishedError):  # it may just have ended by itself
                self._token.run_sync_soon(self._scope.cancel)
        self._thread.join(timeout=60)
        assert not self._thread.is_alive(), "the server does not stop"
        if self.error is not None:
            raise self.error
        return time.monotonic() - begun_s

    def stops_at_once(self) -> bool:
        """Whether it stops without its grace, which is long here: so slowness is not taken for waiting."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(server, "STOP_GRACE_S", 50.0)
            return self.stop() < 40

    def call[Result](self, function: Callable[[], Result]) -> Result:
        """Run ``function`` in the server's thread."""
        return trio.from_thread.run_sync(function, trio_token=self._token)

    def client(self, **options: Any) -> httpx2.Client:
        return httpx2.Client(
            transport=httpx2.HTTPTransport(verify=NO_TLS, uds=str(self.path)),
            base_url="http://localhost",
            timeout=30,
            **options,
        )

    def wait_until(self, condition: Callable[[], bool], timeout_s: float = 30.0) -> float:
        """Wait for ``condition``; returns the seconds that it took."""
        begun_s = time.monotonic()
        while not condition():
            assert time.monotonic() - begun_s < timeout_s, "it does not come about"
            time.sleep(0.005)
        return time.monotonic() - begun_s


def events(response: httpx2.Response) -> list[str]:
    """The data of a response's server-sent events."""
    return [line.removeprefix("data: ") for line in response.iter_lines() if line.startswith("data: ")]


def raw_request(served: Served, body: dict[str, Any]) -> socket.socket:
    raw = socket.socket(socket.AF_UNIX)
    raw.settimeout(30)
    raw.connect(str(served.path))
    return send_request(raw, body)


def send_request(raw: socket.socket, body: dict[str, Any]) -> socket.socket:
    data = json.dumps(body).encode()
    raw.sendall(b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(data) + data)
    return raw
