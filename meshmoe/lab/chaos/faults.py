"""Injects a plan's faults into real node processes.

Some faults are peers that send garbage: without a key, with a key but no token, or as an admitted member. For real
partitions (``--netns``), every node gets its own network namespace and interface, and a bridge connects them to each
other and to the run itself. That needs Linux, root, and iproute2's ``ip``.
"""

from __future__ import annotations

import os
import resource
import shutil
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

import httpx2
import trio
import trio.lowlevel

from meshmoe import __version__
from meshmoe.core.errors import ConfigError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.core.token import Contact, parse_peer
from meshmoe.lab.chaos.plan import KINDS, Fault
from meshmoe.lab.emulation.wires.namespaces import exec_prefix, ip, require_namespaces
from meshmoe.lab.local_mesh import LocalNode, NodeFailedError
from meshmoe.mesh.admission.member_list import admission_proof
from meshmoe.transport.base import QueueFullError
from meshmoe.transport.codec import CODEC, Frame
from meshmoe.transport.keyring import KeyPair, Keyring, new_key_pair
from meshmoe.transport.messages import CallCancel, ExpertCall, ExpertRows, Hello, JoinProof
from meshmoe.transport.zmq.transport import ZmqTransport, open_zmq_transport

_LINK = {"rtt": "1.2ms", "rate": "500Mbit/s", "jitter": "0.2ms", "loss": "0%"}
"""The shape of a healthy link."""

_LATE_S_MAX = 60.0
"""A fault that removes a resource waits at most this long for the previous one to end; after that it is skipped."""

_CUE_S_MAX = 2.0
"""A fault waits at most this long for its cue."""

_DELAY_MS = 40.0

START_S_MAX = 400.0
"""Starting a node can take minutes on a machine that runs five of them on two cores."""


class Faults:
    """Injects the faults of a plan, and records when each one happened."""

    def __init__(
        self,
        nodes: dict[str, LocalNode],
        directory: Path,
        word: Callable[[], str],
        now_s: Callable[[], float],
        rng: Random,
        spaces: Namespaces | None,
        rtt_ms: float = 1.2,
    ) -> None:
        """Create the injector and write the initial links file.

        Args:
            nodes: The mesh's nodes, by name.
            directory: The directory for the links file.
            word: Returns the token that a restarted node joins with.
            now_s: The run's clock.
            rng: The source of randomness for garbage messages.
            spaces: The nodes' network namespaces. With None, partitions are emulated.
            rtt_ms: The round trip of a healthy link.
        """
        self._nodes = nodes
        self._word = word
        self._now_s = now_s
        self._rng = rng
        self._spaces = spaces
        self._rtt_ms = rtt_ms
        self._partitioned: set[str] = set()
        self._keys = new_key_pair()
        self._links_path = directory / "links.toml"
        self._bad: list[tuple[str, dict[str, str] | None]] = []
        """The faults of links that are in effect: a node, and the change to all of its links."""
        self.injected: Counter[str] = Counter()
        """Faults that happened, by kind."""
        self.left_out = 0
        """Planned faults that were skipped, because their node was down or earlier faults took too long."""
        self.spans: list[tuple[Fault, float, float]] = []
        """The injected faults, with their actual start and end times."""
        self._down_since_s: dict[str, float] = {}
        self._down_until_s: dict[str, float] = {}
        self.garbage_parcels = 0
        self.failures: list[str] = []
        """One message for each node that did not come back."""
        self._taking_away = trio.Lock()
        self.write_links()

    def gone_since(self, node: str, since_s: float) -> bool:
        """Whether a node was stopped, killed or left at some time since then."""
        return node in self._down_since_s or self._down_until_s.get(node, -1.0) >= since_s

    def is_cut_off(self, node: str) -> bool:
        """Whether a node is down or partitioned now."""
        return node in self._down_since_s or node in self._partitioned

    async def run(self, plan: list[Fault], cue: Callable[[], Awaitable[None]]) -> None:
        """Carry out the whole plan. A fault that removes a resource first waits for ``cue``, up to `_CUE_S_MAX`."""
        async with trio.open_nursery() as nursery:
            for fault in plan:
                await trio.sleep(max(0.0, fault.at_s - self._now_s()))
                nursery.start_soon(self._in_turn, fault, cue)

    async def _in_turn(self, fault: Fault, cue: Callable[[], Awaitable[None]]) -> None:
        if not KINDS[fault.kind].takes_away:
            await self._one(fault)
            return
        # On a slow machine a node may take longer to come back than the plan allows.
        async with self._taking_away:
            if self._now_s() < fault.at_s + _LATE_S_MAX:
                with trio.move_on_after(_CUE_S_MAX):
                    await cue()
                await self._one(fault)
            else:
                self.left_out += 1

    async def _one(self, fault: Fault) -> None:
        node = self._nodes[fault.node]
        began_s = self._now_s()
        if fault.node in self._down_since_s or node.exit_code is not None:
            self.left_out += 1
            return
        match fault.kind:
            case "kill" | "wipe" | "leave":
                await self._restart(fault, node)
            case "stop":
                self._down_since_s[fault.node] = began_s
                node.send_signal(signal.SIGSTOP)
                await trio.sleep(fault.lasts_s)
                node.send_signal(signal.SIGCONT)
                self._up(fault.node)
            case "partition":
                self._partitioned.add(fault.node)
                await self._partition(fault)
                self._partitioned.remove(fault.node)
            case "loss":
                await self._change_links(fault, {"loss": "5%"})
            case "delay":
                await self._change_links(fault, {"rtt": f"{self._rtt_ms + _DELAY_MS}ms"})
            case "disk-full":
                _limit_files(node, 4096)
                await trio.sleep(fault.lasts_s)
                _limit_files(node, resource.RLIM_INFINITY)
            case _:
                if not await self._send_garbage(fault):
                    self.left_out += 1
                    return
        self.injected[fault.kind] += 1
        self.spans.append((fault, began_s, self._now_s()))

    async def _partition(self, fault: Fault) -> None:
        if self._spaces is None:
            await self._change_links(fault, None)
            return
        self._spaces.pull(fault.node)
        await trio.sleep(fault.lasts_s)
        self._spaces.plug(fault.node)

    async def _change_links(self, fault: Fault, change: dict[str, str] | None) -> None:
        """Change a node's links for as long as a fault lasts, or with None remove them."""
        entry = fault.node, change
        self._bad.append(entry)
        self.write_links()
        await trio.sleep(fault.lasts_s)
        self._bad.remove(entry)
        self.write_links()

    async def _restart(self, fault: Fault, node: LocalNode) -> None:
        self._down_since_s[fault.node] = self._now_s()
        if fault.kind == "leave":
            node.send_signal(signal.SIGTERM)
            if await node.wait(60) is None:
                await node.stop()
        else:
            await node.stop()
        if fault.kind == "wipe":
            shutil.rmtree(node.directory / "state" / "models", ignore_errors=True)
            (node.directory / "state" / "custody.msgpack").unlink(missing_ok=True)
        await trio.sleep(fault.lasts_s)
        node.start("--peer", self._word())
        try:
            await node.wait_status(lambda status: bool(status["serving"]["ready"]), "serving again", START_S_MAX)
        except NodeFailedError as error:
            self.failures.append(f"after {fault.kind}: {error}")
        self._up(fault.node)
        self.write_links()  # they may have changed while it started

    def _up(self, node: str) -> None:
        self._down_since_s.pop(node, None)
        self._down_until_s[node] = self._now_s()

    async def _send_garbage(self, fault: Fault) -> bool:
        try:
            status = await self._nodes[fault.node].status()
            token = await self._nodes[fault.node].own_token()
        except httpx2.HTTPError:
            return False  # the node is frozen or down
        if not status["peers"] or not token:
            return False  # it has been restarted meanwhile
        host, _, port = status["peers"][0]["address"].rpartition(":")
        endpoints = Endpoints(host, int(port), int(port) + 1, int(port) + 2)
        contact = parse_peer(token)
        if fault.kind == "noise":
            await _send_noise(endpoints, fault.lasts_s, self._rng)
        else:
            member_keys = None if fault.kind == "stranger" else self._keys
            self.garbage_parcels += await _flood(contact, endpoints, member_keys, fault.lasts_s, self._rng)
        return True

    def write_links(self) -> None:
        """Write the current links to the file, and signal the nodes to reread it."""
        names = list(self._nodes)
        lines = [f"[nodes.{name}]" for name in names]
        for i, a in enumerate(names):
            for b in names[i + 1 :]:
                bad = [change for node, change in self._bad if node in (a, b)]
                if None in bad:
                    continue  # no link: a partition
                link = _LINK | {"rtt": f"{self._rtt_ms}ms"}
                for change in bad:
                    link.update(change or {})
                values = "".join(f'{key} = "{value}"\n' for key, value in link.items())
                lines.append(f'[[links]]\nbetween = ["{a}", "{b}"]\n{values}')
        # Replace the file atomically: a node that is starting, or handling an earlier SIGHUP, must not read half of it.
        written = self._links_path.with_suffix(".new")
        written.write_text("\n".join(lines), encoding="utf-8")
        written.replace(self._links_path)
        for node in self._nodes.values():
            node.send_signal(signal.SIGHUP)


def _limit_files(node: LocalNode, size_bytes: int) -> None:
    """Limit the size of a process's files, which looks like a full disk to it."""
    try:
        _, hard = resource.prlimit(node.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (size_bytes, hard))
    except ProcessLookupError:
        pass  # it has been killed meanwhile
    except PermissionError as error:
        raise ConfigError("disk-full: this user may not set limits of its own processes") from error


_TARGET = NodeId("target")


async def _send_noise(endpoints: Endpoints, lasts_s: float, rng: Random) -> None:
    """Send random bytes to all three ports, sometimes after a ZMTP greeting."""
    with trio.move_on_after(lasts_s):
        while True:
            with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
                stream = await trio.open_tcp_stream(endpoints.host, endpoints.port(rng.choice(list(Lane))))
                with trio.move_on_after(1.0):
                    async with stream:
                        if rng.random() < 0.5:
                            await stream.send_all(b"\xff" + bytes(8) + b"\x7f\x03\x01CURVE" + bytes(48))
                        for _ in range(20):
                            await stream.send_all(rng.randbytes(rng.randrange(1, 4096)))
            await trio.sleep(0.02)


async def _flood(
    contact: Contact, endpoints: Endpoints, member_keys: KeyPair | None, lasts_s: float, rng: Random
) -> int:
    """Send damaged messages at full speed, and return the number of parcels sent.

    With ``member_keys``, the sender joins with a token. Otherwise it has only the node's public key.
    """
    name = "stranger" if member_keys is None else "garbage"
    keys = member_keys or new_key_pair()
    shown = None
    if member_keys is not None:
        ticket = contact.ticket
        assert ticket is not None
        shown = JoinProof(ticket.token, ticket.expires_s, admission_proof(ticket, keys.public, name))
    assert contact.key is not None
    keyring = Keyring(keys)
    keyring.assign({_TARGET: contact.key})
    generation = time.time_ns() // 1_000_000
    sent = 0
    async with open_zmq_transport(NodeId(name), generation, keyring=keyring) as transport:
        transport.connect(_TARGET, endpoints)
        hello = Hello(
            node=name, generation=generation, endpoints=transport.endpoints, software=__version__, proof=shown
        )
        _try_post(transport, Lane.CONTROL, CODEC.encode(hello))
        await trio.sleep(0.5)
        with trio.move_on_after(lasts_s):
            while True:
                for _ in range(16):
                    sent += _try_post(transport, rng.choice(list(Lane)), _damaged(rng))
                await trio.lowlevel.checkpoint()
    return sent


def _try_post(transport: ZmqTransport, lane: Lane, frames: Sequence[Frame]) -> int:
    try:
        transport.post(_TARGET, lane, frames)
    except (PeerError, QueueFullError):
        return 0
    return 1


def _damaged(rng: Random) -> list[bytes]:
    message = rng.choice(
        [
            CallCancel(id=rng.randrange(1 << 40)),
            ExpertCall(id=rng.randrange(1 << 40), layer=rng.randrange(64), experts=[ExpertRows(3)], budget_ms=1000),
        ]
    )
    frames = [bytearray(frame) for frame in CODEC.encode(message)]
    for _ in range(rng.randrange(1, 8)):
        frame = rng.choice(frames)
        frame[rng.randrange(len(frame))] = rng.randrange(256)
    return [bytes(frame) for frame in frames]


class Namespaces:
    """Made by `open_namespaces`."""

    def __init__(self, names: Sequence[str]) -> None:
        self._tag = f"mm{os.getpid() % 100_000}"  # names of interfaces have 15 characters at most
        self._net = f"10.213.{os.getpid() % 250}"
        self._number = {name: i + 1 for i, name in enumerate(names)}

    def host(self, name: str) -> str:
        """The address of a node."""
        return f"{self._net}.{self._number[name]}"

    def command(self, name: str) -> list[str]:
        """Return the prefix that runs a command in a node's namespace."""
        return exec_prefix(self._space(name))

    def pull(self, name: str) -> None:
        """Take a node off the network, both ways."""
        _ip("link", "set", self._cable(name), "down")

    def plug(self, name: str) -> None:
        """Reconnect a node to the network."""
        _ip("link", "set", self._cable(name), "up")

    def make(self) -> None:
        """Make bridge, namespaces and cables."""
        bridge = f"{self._tag}br"
        _ip("link", "add", bridge, "type", "bridge")
        _ip("addr", "add", f"{self._net}.254/24", "dev", bridge)
        _ip("link", "set", bridge, "up")
        for name in self._number:
            space = self._space(name)
            cable = self._cable(name)
            _ip("netns", "add", space)
            _ip("link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", space)
            _ip("link", "set", cable, "master", bridge, "up")
            _ip("-n", space, "addr", "add", f"{self.host(name)}/24", "dev", "eth0")
            _ip("-n", space, "link", "set", "eth0", "up")
            _ip("-n", space, "link", "set", "lo", "up")

    def remove(self) -> None:
        """Remove the namespaces, the cables and the bridge, as far as they exist."""
        for name in self._number:
            _ip("netns", "del", self._space(name), check=False)
            _ip("link", "del", self._cable(name), check=False)
        _ip("link", "del", f"{self._tag}br", check=False)

    def _space(self, name: str) -> str:
        return f"{self._tag}-{self._number[name]}"

    def _cable(self, name: str) -> str:
        return f"{self._tag}v{self._number[name]}"


@contextmanager
def open_namespaces(names: Sequence[str]) -> Iterator[Namespaces]:
    """Namespaces for nodes of these names, gone when the block ends.

    Raises:
        ConfigError: This user or this machine cannot make them.
    """
    require_namespaces("--netns")
    spaces = Namespaces(names)
    try:
        spaces.make()
        yield spaces
    finally:
        spaces.remove()


def _ip(*words: str, check: bool = True) -> None:
    ip(*words, check=check, asked_by="--netns")
