"""Manages the connections of the C relay (`meshmoe.engine.backends.native.relay`), which exchanges decode steps with
peers without Python.
"""

from __future__ import annotations

import logging
import math
import os
from functools import partial

import trio

from meshmoe.core.ids import NodeId, in_words
from meshmoe.core.process.installer import install_advice
from meshmoe.core.system import system
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.relay import Relay, RelayAnswer
from meshmoe.engine.engine import Engine
from meshmoe.engine.runtime.job import Priority
from meshmoe.network.network import Network
from meshmoe.sharing.remote.client import Client
from meshmoe.sharing.remote.direct import DirectCalls
from meshmoe.transport.base import RelayConnection, ThreadedTransport

LOOK_S = 1.0
"""Interval at which missing connections are retried."""

PAUSE_S = 0.05
"""Pause between two checks for changes. While a node loads, thousands of experts arrive one after another."""

_UNREACHED_S = 10.0
"""A connection that is missing for so long is reported."""

logger = logging.getLogger(__name__)


class RelayLinks:
    """Keeps the relay's connections and its list of admitted peers up to date. Use it only on the trio thread."""

    def __init__(
        self, network: Network, transport: ThreadedTransport, relay: Relay, engine: Engine, direct: DirectCalls
    ) -> None:
        self._network = network
        self._transport = transport
        self._relay = relay
        self._direct = direct
        self._missing_since_s: dict[NodeId, float] = {}
        self._compute = engine.compute
        assert isinstance(engine.backend, NativeBackend)
        self._backend = engine.backend
        self._sockets: dict[NodeId, RelayConnection] = {}
        self._keyring = transport.keyring
        self._banned = False
        """Whether a banned member was left out of the last list of admitted peers."""

    async def run(self) -> None:
        """Connect to peers that relay, until cancelled."""
        self._admit()
        if self._keyring is not None:
            self._keyring.on_change(self._key_changed)
        self._compute.submit(Priority.PEER_DECODE, self._relay.serve, ended=lambda _: None)
        self._transport.receive_by(self._relay.receive)
        try:
            while True:
                if self._banned:
                    self._admit()
                complete = self._follow()
                self._compute.job_loop.tell(lambda _: self._backend.refresh(), None)
                with trio.move_on_after(math.inf if complete else LOOK_S):
                    await self._network.peers.wait_changed()
                await trio.sleep(PAUSE_S)
        finally:
            for peer in list(self._sockets):
                self._drop(peer)
            self._transport.receive_by(None)
            if self._keyring is not None:
                self._keyring.forget_listener(self._key_changed)

    def slow_paths(self) -> list[str]:
        """Name the peers whose decode steps go through Python although they have a relay, and say what to do."""
        found = []
        now_s = trio.current_time()
        if missing := sorted(peer for peer, since_s in self._missing_since_s.items() if now_s > since_s + _UNREACHED_S):
            text = f"the C relay has no connection to {in_words(missing)}, so decode steps there go through Python"
            found.append(f"{text}: run `meshmoe doctor` to check the ports")
        serving = self._network.peers.serving()
        if refusing := self._direct.refusing(serving.keys()):
            text = f"relayed decode steps on {in_words(refusing)} keep being refused or late, so they go through Python"
            found.append(f"{text}: look at `meshmoe status` there, and raise --capacity if experts are missing")
        return found

    def _key_changed(self, _: NodeId) -> None:
        self._admit()

    def _follow(self) -> bool:
        """Connect to all peers that relay, and return whether every connection is open."""
        serving = self._network.peers.serving()
        wanted = {name for name, view in serving.items() if view.info is not None and view.info.relays}
        for peer, socket in list(self._sockets.items()):
            if peer not in wanted or not socket.current:
                self._drop(peer)
        for peer in wanted - self._sockets.keys():
            opened = self._transport.open_relay(peer)
            if opened is not None:
                self._sockets[peer] = opened
                if not self._relay.follow(peer, opened.socket):
                    self._drop(peer)
        now_s = trio.current_time()
        self._missing_since_s = {peer: self._missing_since_s.get(peer, now_s) for peer in wanted - self._sockets.keys()}
        return not self._missing_since_s

    def _drop(self, peer: NodeId) -> None:
        self._relay.follow(peer, None)
        self._sockets.pop(peer).close()

    def _admit(self) -> None:
        """Let the relay accept only members that are not banned."""
        if self._keyring is None:
            return
        now_s = trio.current_time()
        keys = {node: self._keyring.key_of(node) for node in self._keyring.members}
        members = [(key.hex(), node) for node, key in keys.items() if key is not None]
        admitted = [(key, node) for key, node in members if not self._keyring.is_banned(key, now_s)]
        self._banned = len(admitted) < len(members)
        self._relay.admit(admitted)


def open_relay(network: Network, engine: Engine, client: Client) -> RelayLinks | None:
    """Start the relay, so that plain decode steps bypass Python. Returns None if this node cannot use it."""
    transport = network.messenger.threaded
    backend = engine.backend
    if transport is None or not isinstance(backend, NativeBackend) or network.basis is None:
        return None
    if os.environ.get("MESHMOE_RELAY") == "off":  # to measure what the relay gains
        backend.relay_warning = "MESHMOE_RELAY=off makes decode steps between nodes go through Python: unset it"
        return None
    job_loop = engine.compute.job_loop
    calls = network.calls
    messenger = network.messenger
    try:
        relay = Relay(network.peers.node, network.basis.digest, job_loop)
    except OSError as error:
        logger.info("the C relay is unavailable, so decode steps go through Python: %s", error)
        advice = "run the node in WSL2" if system.name == "Windows" else install_advice("pyzmq", again=True)
        text = "decode steps between nodes go through Python, because the C relay cannot use this build of pyzmq"
        backend.relay_warning = f"{text}: to avoid that, {advice}"
        return None

    def answered(answer: RelayAnswer) -> None:
        calls.settle(answer.call, answer.sender, answer)

    def blame(peer: NodeId) -> None:
        messenger.on_trio(messenger.blame, peer, "bad_message", "neither a step nor an answer to one")

    relay.answered = answered
    relay.blame = blame
    relay.attach(backend)
    backend.relay = relay
    direct = DirectCalls(relay, client, messenger, calls, network.peers)
    backend.direct = direct
    job_loop.tell(partial(setattr, job_loop, "beside"), relay)
    return RelayLinks(network, transport, relay, engine, direct)
