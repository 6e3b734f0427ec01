"""The commands' client for this machine's node: HTTP over its local socket, with readable errors.

It uses the standard library's ``http.client``, because importing httpx2 (with trio, h2 and half of rich) would take two
thirds of the run time of ``meshmoe status``.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.client.answer", "meshmoe.client.failover", "meshmoe.status.schema"]

import http.client
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from meshmoe.client.answer import places_of
from meshmoe.client.failover import Nodes
from meshmoe.core import local_socket
from meshmoe.core.errors import NoNodeError, raise_for, raise_if_error
from meshmoe.core.files import check_length
from meshmoe.core.process.starting import crash_log, no_node_error
from meshmoe.status.schema import NodeStatus

_CONNECT_S_MAX = 5.0
STATUS_S_MAX = 15.0

_EXIT_S = 0.1
"""A dying process closes its sockets shortly before it counts as ended."""


class NodeClient:
    """An HTTP client for the node at a socket.

    Raises:
        ConfigError: The path is too long for a socket.
    """

    def __init__(self, socket_path: Path) -> None:
        check_length(socket_path)
        self.socket_path = socket_path

    def get(self, path: str, method: str = "GET") -> bytes:
        """Send ``GET path``, or another method without a request body, and return the response body.

        Raises:
            MeshmoeError: There is no node, or it answers with an error.
        """
        with self._answer(method, path, None, STATUS_S_MAX) as response, self._socket_errors():
            return response.read()

    def status(self) -> NodeStatus:
        """Return the node's status. Raises as `get`."""
        return msgspec.json.decode(self.get("/mesh/status"), type=NodeStatus)

    def post(self, path: str, body: Any = None, method: str = "POST") -> bytes:
        """Send ``POST path`` with a JSON body, and wait for the response body without a timeout. Raises as `get`."""
        with self._answer(method, path, body, None) as response, self._socket_errors():
            return response.read()

    def post_steps(self, path: str, body: Any = None) -> Iterator[dict[str, Any]]:
        """``POST path`` and decode its lines of JSON as they arrive. Raises as `get`, also if a line is an error."""
        for line in self._lines("POST", path, body, None):
            step = msgspec.json.decode(line)
            raise_if_error(step)
            yield step

    def post_events(self, path: str, body: Any) -> Iterator[dict[str, Any]]:
        """``POST path`` and decode its server-sent events.

        Raises:
            MeshmoeError: An event is an error, or the stream ends early.
        """
        for line in self._lines("POST", path, body, None):
            if not line.startswith("data: "):
                continue
            data = line.removeprefix("data: ")
            if data == "[DONE]":
                return
            event = msgspec.json.decode(data)
            raise_if_error(event)
            yield event
        raise self._loss("broke off its response")

    def events(self, path: str) -> Iterator[tuple[str, Any]]:
        """Follow the server-sent events of ``GET path``, yielding the name and the data of each.

        Raises:
            MeshmoeError: There is no node, or it answers with an error, times out or stops.
        """
        name = ""
        for line in self._lines("GET", path, None, STATUS_S_MAX):
            if line.startswith("event: "):
                name = line.removeprefix("event: ")
            elif line.startswith("data: "):
                yield name, msgspec.json.decode(line.removeprefix("data: "))
        raise self._loss("has stopped")

    def _loss(self, what: str) -> NoNodeError:
        """Return the error for a response that has ended early, which names the log if the node has crashed."""
        time.sleep(_EXIT_S)
        if crash_log(self.socket_path) is not None:
            return no_node_error(self.socket_path)
        return NoNodeError(f"the node at {self.socket_path} {what}")

    @contextmanager
    def _answer(self, method: str, path: str, body: Any, timeout_s: float | None) -> Iterator[http.client.HTTPResponse]:
        content = None if body is None else msgspec.json.encode(body)
        connection = _LocalConnection(self.socket_path)
        try:
            with self._socket_errors():
                connection.connect()
                connection.sock.settimeout(timeout_s)
                connection.request(method, path, content, {"content-type": "application/json"})
                response = connection.getresponse()
                if response.status >= 400:
                    raise_for(response.status, response.read())
            yield response
        finally:
            connection.close()

    @contextmanager
    def _socket_errors(self) -> Iterator[None]:
        """Turn socket errors into `NoNodeError`. Wrap only socket calls: a broken pipe may also be standard output."""
        try:
            yield
        except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
            raise no_node_error(self.socket_path) from None
        except PermissionError:
            raise NoNodeError(f"{self.socket_path} belongs to another user") from None
        except (TimeoutError, BlockingIOError):
            raise NoNodeError(f"the node at {self.socket_path} does not answer") from None
        except (http.client.HTTPException, OSError) as error:
            raise self._loss(f"went away while it answered ({error})") from None

    def _lines(self, method: str, path: str, body: Any, timeout_s: float | None) -> Iterator[str]:
        with self._answer(method, path, body, timeout_s) as response, self._socket_errors():
            for line in response:
                yield line.decode().rstrip("\r\n")


class FailoverClient(NodeClient):
    """A context manager whose responses continue at another node. It imports httpx2 only if the mesh has one."""

    _nodes: Nodes | None = None

    def __enter__(self) -> FailoverClient:
        return self

    def __exit__(self, *error: object) -> None:
        if self._nodes is not None:
            self._nodes.close()

    def get(self, path: str, method: str = "GET") -> bytes:
        """Like `NodeClient.get`. Only ``GET`` goes on to another node."""
        nodes = self._find_nodes()
        return nodes.get(path) if nodes is not None and method == "GET" else super().get(path, method)

    def post_events(self, path: str, body: Any) -> Iterator[dict[str, Any]]:
        """Stream a completion or a chat completion. Raises `MeshmoeError`."""
        nodes = self._find_nodes()
        post = super().post_events if nodes is None else nodes.post_events
        yield from post(path, body)

    def _find_nodes(self) -> Nodes | None:
        if self._nodes is None and super().get("/mesh/fallbacks") != b"[]":
            self._nodes = Nodes(places_of(self.socket_path, None), learns=True)
        return self._nodes


class _LocalConnection(http.client.HTTPConnection):
    """An HTTP connection over a node's local socket."""

    def __init__(self, path: Path) -> None:
        super().__init__("localhost", timeout=_CONNECT_S_MAX)
        self._path = path

    def connect(self) -> None:
        self.sock = local_socket.connect(self._path, _CONNECT_S_MAX)
