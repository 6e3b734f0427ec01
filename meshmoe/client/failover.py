"""Moves a request to another node when its own fails.

The next node gets the same request with the same seed and date, and therefore generates the same tokens. The client
compares them with those that it has already received, and passes on only the rest (`meshmoe.api.replay`).

The client picks a seed unless the user does. If the tokens differ, as after a switch of the model, the request fails.
Unless nodes are named, the client asks the node at its socket for the others. It can use one on the same machine, and
one that admits it by a trusted network, or by a key that its own node has too or that is in $MESHMOE_API_KEY. If no
node qualifies, the error says why.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

import httpx2
import msgspec

from meshmoe.api.replay import Delivered
from meshmoe.client.answer import CONNECT_S_MAX, Endpoint, event_of, place_of, translate_errors
from meshmoe.client.transport import transport_to
from meshmoe.core.errors import ConfigError, MeshmoeError, NoNodeError, RequestError, raise_for
from meshmoe.status import fallbacks

SILENCE_S_MAX = 25.0
"""How long a node may be silent if there are others. One that works sends something at least every 15 s."""

LEARN_S_MAX = 2.0
"""How long to wait for a node's list of other nodes."""

_NODE_CODES = frozenset(
    {
        "invalid_api_key",
        "forbidden_address",
        "forbidden_host",
        "forbidden_origin",
        "forbidden_route",
        "model_not_found",
        "request_timeout",
        "unknown_url",
    }
)
"""The codes of refusals that depend on a node's settings, models, version or connection."""

_FALLBACKS = msgspec.json.Decoder(list[fallbacks.Fallback])
_RANDOM_SEEDS = (None, -1)


class Connection[Http: (httpx2.Client, httpx2.AsyncClient)](NamedTuple):
    """A node's address, and the HTTP client for it."""

    place: Endpoint
    http: Http


def is_nodes_fault(error: MeshmoeError) -> bool:
    """Return whether another node may succeed after an error. Only a request that is itself wrong fails everywhere."""
    if isinstance(error, RequestError):
        return error.code in _NODE_CODES
    return not isinstance(error, ConfigError)


def client_options(place: Endpoint, places: Sequence[Endpoint]) -> dict[str, Any]:
    """Return the keyword arguments for the httpx2 client of one of a mesh's addresses."""
    options = place.client
    silence_s = options["timeout"].read if len(places) == 1 else SILENCE_S_MAX
    return options | {
        # A connection that outlived its request would be shared with forked processes, and tied to one event loop.
        "headers": place.headers | {"connection": "close"},
        # Waiting for the program's own other requests to end says nothing about the node.
        "timeout": httpx2.Timeout(silence_s, connect=CONNECT_S_MAX, pool=None),
    }


class Directory[Http: (httpx2.Client, httpx2.AsyncClient)]:
    """The nodes that a client knows. Threads may share it, and it survives a fork and pickling.

    Args:
        places: The addresses that the user has given.
        open_client: Creates the httpx2 client for one of some addresses.
        learns: Whether a single socket's node is asked for the addresses of the others.

    Attributes:
        connections: The nodes, in the order in which they are tried.
        opened: All connections so far. One to a node that has left may still carry a response.
        home: The node that is asked for the others; None if none is.
        obstacles: Why a response cannot continue at the nodes that are not in ``connections``.
    """

    def __init__(
        self, places: Sequence[Endpoint], open_client: Callable[[Endpoint, Sequence[Endpoint]], Http], *, learns: bool
    ) -> None:
        self._open_client: Callable[[Endpoint, Sequence[Endpoint]], Http] = open_client
        self._is_local = learns and len(places) == 1 and places[0].socket_path is not None
        self._home_place = places[0]
        self._is_alone = False
        """Whether the home node's latest list had no node that can be used."""
        self.connections: list[Connection[Http]] = []
        self.obstacles: list[str] = []
        self._open(places)

    def _open(self, places: Sequence[Endpoint]) -> None:
        """Create the HTTP clients and the lock for this process."""
        self._lock = threading.Lock()
        self.opened: list[Connection[Http]] = [Connection(one, self._open_client(one, places)) for one in places]
        self.connections[:] = self.opened
        homes = (one for one in self.opened if self._is_local and one.place == self._home_place)
        self.home: Connection[Http] | None = next(homes, None)
        self._process_id = os.getpid()

    def __getstate__(self) -> dict[str, Any]:
        state = {name: value for name, value in vars(self).items() if name not in ("_lock", "opened", "home")}
        return state | {"connections": [connection.place for connection in self.connections]}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, connections=[])
        self._open(state["connections"])

    def leave_parent(self) -> None:
        """After a fork, abandon the parent's HTTP clients: its other threads may have held their locks and sockets."""
        if self._process_id != os.getpid():
            self._open([connection.place for connection in self.connections])

    def learn(self, response: httpx2.Response) -> None:
        """Replace the other nodes by those that the home node lists, and try the home node first again.

        A node that is starting or leaving lists none, so the known ones stay until `confirm` shows that it serves.
        """
        assert self.home is not None
        try:
            listed = _FALLBACKS.decode(response.content)
        except msgspec.DecodeError:  # an error's body
            return
        found: list[Endpoint | str] = [_place_or_obstacle(self.home.place, fallback) for fallback in listed]
        others = [one for one in found if isinstance(one, Endpoint)]
        with self._lock:
            self.obstacles = [one for one in found if isinstance(one, str)]
            self._is_alone = not others
            self._use(others or [one.place for one in self.connections if one is not self.home])

    def confirm(self, connection: Connection[Http]) -> None:
        """Record that a node has generated a response."""
        with self._lock:
            if connection is self.home and self._is_alone:
                self._use([])

    def demote(self, failed: Connection[Http]) -> None:
        """Move a node to the end of the order."""
        with self._lock:
            self.connections[:] = sorted(self.connections, key=lambda connection: connection is failed)

    def _use(self, others: Sequence[Endpoint]) -> None:
        assert self.home is not None
        places = [self.home.place, *others]
        for place in places:
            if all(connection.place != place for connection in self.opened):
                self.opened.append(Connection(place, self._open_client(place, places)))
        self.connections[:] = sorted(
            (connection for connection in self.opened if connection.place in places),
            key=lambda connection: connection.place != self._home_place,
        )
        self.home.http.timeout = client_options(self.home.place, places)["timeout"]


def _place_or_obstacle(home: Endpoint, fallback: fallbacks.Fallback) -> Endpoint | str:
    """Return the endpoint of another node, or the reason why there is none."""
    if not fallback.address:
        return f"{fallback.node} {fallback.reason}"
    given = home.headers.get("authorization", "").removeprefix("Bearer ")
    keys = filter(None, (fallback.api_key, given, os.environ.get("MESHMOE_API_KEY")))
    key = None
    if fallback.signatures:
        key = next((one for one in keys if fallbacks.url_signature(one, fallback.address) in fallback.signatures), None)
        if key is None:
            return f"{fallback.node} needs its API key: set $MESHMOE_API_KEY, or give all nodes the same key"
    try:
        place = place_of(fallback.address, key)
        httpx2.URL(place.base_url)
    except (ConfigError, httpx2.InvalidURL):
        return f"{fallback.node} has an address that cannot be used ({fallback.address})"
    return place


class Attempts[Http: (httpx2.Client, httpx2.AsyncClient)]:
    """One request's way through the nodes. It tries each node once, and moves those that fail to the list's end."""

    def __init__(self, directory: Directory[Http]) -> None:
        self._directory: Directory[Http] = directory
        self._untried: list[Connection[Http]] = list(directory.connections)
        self._obstacles = list(directory.obstacles)
        self._errors: list[MeshmoeError] = []

    @property
    def current(self) -> Connection[Http]:
        """The node to ask now."""
        return self._untried[0]

    @property
    def has_others(self) -> bool:
        """Whether another node is left to ask if the current one fails."""
        return len(self._untried) > 1

    def succeed(self) -> None:
        """Record that the current node has generated the response."""
        self._directory.confirm(self.current)

    def fail(self, error: MeshmoeError) -> None:
        """Go on to the next node.

        Raises:
            MeshmoeError: The request is at fault, or no node is left. It then has the class of a node's own error if
                any has answered, and all messages.
        """
        # The home node refuses no client, and knows the models of all nodes that it has listed.
        if not is_nodes_fault(error) or (isinstance(error, RequestError) and self.current is self._directory.home):
            raise error
        self._directory.demote(self._untried.pop(0))
        self._errors.append(error)
        if self._untried:
            return
        messages = list(dict.fromkeys(map(str, self._errors)))
        if self._obstacles:
            messages.append(f"the request cannot continue at another node, because {'; '.join(self._obstacles)}")
        if len(messages) == 1:
            raise error
        answered = next((one for one in self._errors if not isinstance(one, NoNodeError)), error)
        raise type(answered)("; ".join(messages)) from None


class Replay:
    """Removes from a repeated response what an earlier node has already delivered.

    Attributes:
        body: The request. If it may be repeated, it has a seed and a date.
    """

    def __init__(self, body: dict[str, Any], *, may_repeat: bool) -> None:
        needs_seed = may_repeat and body.get("seed") in _RANDOM_SEEDS
        self.body = body | {"seed": secrets.randbits(63)} if needs_seed else body
        if may_repeat:  # a chat template may print the date, and midnight may pass before the next node is asked
            today = {"date": datetime.now(UTC).date().isoformat()}
            self.body = self.body | {"meshmoe": today | body.get("meshmoe", {})}
        self._delivered = defaultdict[str, Delivered[Any]](Delivered)
        """The characters or token ids so far, by the name of their field."""
        self._is_complete = False
        self._process_id = os.getpid()

    def require_own_process(self) -> None:
        """Raise `ConfigError` in a process that was forked during the response, before it takes the parent's data."""
        if self._process_id != os.getpid():
            raise ConfigError("this stream was opened before a fork: read it in the process that opened it")

    def restart(self) -> None:
        """Expect the response from its beginning again."""
        for delivered in self._delivered.values():
            delivered.restart()
        self._is_complete = False

    def event_of(self, line: str) -> dict[str, Any] | None:
        """Decode a line of the stream like `meshmoe.client.answer.event_of`, leaving only what is new in the chunk.

        Raises:
            MeshmoeError: The line is an error, or it contradicts what has been delivered.
        """
        event = event_of(line)
        if event is None or "choices" not in event:  # a proxy may add events of its own
            return None
        for choice in event["choices"]:
            delta = choice.get("delta", choice)
            for name in ("text", "content", "reasoning_content"):
                if delta.get(name):
                    delta[name] = "".join(self._delivered[name].add(delta[name]))
            if token_ids := choice.get("meshmoe", {}).get("token_ids"):
                choice["meshmoe"]["token_ids"] = self._delivered["token_ids"].add(token_ids)
        if "meshmoe" in event:  # the report, which ends a response
            for delivered in self._delivered.values():
                delivered.finish()
            self._is_complete = True
        return event

    def require_whole(self, place: Endpoint) -> None:
        """Raise `NoNodeError` unless the current node's stream has reached its end."""
        if not self._is_complete:
            where = place.socket_path or place.base_url
            raise NoNodeError(f"the node at {where} ended the stream before the answer was complete")


def _open_client(place: Endpoint, places: Sequence[Endpoint]) -> httpx2.Client:
    return httpx2.Client(transport=transport_to(place), **client_options(place, places))


class Nodes:
    """Sends synchronous requests to the first of some nodes that works. `Directory` explains the arguments."""

    def __init__(self, places: Sequence[Endpoint], *, learns: bool = False) -> None:
        self._directory = Directory(places, _open_client, learns=learns)

    def close(self) -> None:
        """Close the connections."""
        self._directory.leave_parent()
        for connection in self._directory.opened:
            connection.http.close()

    def _learn(self) -> None:
        home = self._directory.home
        if home is not None:
            with suppress(httpx2.HTTPError):
                self._directory.learn(home.http.get(fallbacks.PATH, timeout=LEARN_S_MAX))

    def get(self, path: str) -> bytes:
        """Return the body of the response to ``GET path``. Raises `MeshmoeError`."""
        self._directory.leave_parent()
        attempts = Attempts(self._directory)
        while True:
            place, http = attempts.current
            try:
                with translate_errors(place):
                    response = http.get(path)
                if attempts.current is self._directory.home:
                    self._learn()
                if not response.is_success:
                    raise_for(response.status_code, response.content)
                return response.content
            except MeshmoeError as error:
                attempts.fail(error)

    def post_events(self, path: str, body: dict[str, Any]) -> Generator[dict[str, Any]]:
        """Yield the chunks of a streamed completion or chat completion with one choice. Raises `MeshmoeError`."""
        self._directory.leave_parent()
        self._learn()
        attempts = Attempts(self._directory)
        replay = Replay(body, may_repeat=attempts.has_others)
        while True:
            place, http = attempts.current
            try:
                with translate_errors(place), http.stream("POST", path, json=replay.body) as response:
                    if not response.is_success:
                        raise_for(response.status_code, response.read())
                    for event in filter(None, map(replay.event_of, response.iter_lines())):
                        yield event
                        replay.require_own_process()
                replay.require_whole(place)
                attempts.succeed()
                return
            except MeshmoeError as error:
                attempts.fail(error)
                replay.restart()
