"""Every ZeroMQ option that meshmoe sets, with its reason. No other module calls ``setsockopt``.

The three lanes are three TCP connections per direction, so that each has its own queues and congestion window. libzmq's
queues are kept short on purpose, because a parcel in them can be neither counted nor withdrawn. Most parcels wait in
our own bounded queue (`meshmoe.transport.base.ParcelQueue`), and libzmq gets just enough to keep its thread busy.
"""

from __future__ import annotations

import errno
import re
import secrets
import sys
from dataclasses import dataclass

import zmq

from meshmoe.core.errors import ConfigError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.core.system import system
from meshmoe.core.tcp import has_listener
from meshmoe.transport.base import LANE_LIMITS, UnreachableError
from meshmoe.transport.codec import ENVELOPE_BYTES_MAX
from meshmoe.transport.keyring import Keyring, zap_domain

# Messages that libzmq queues for one peer (ZMQ_SNDHWM) beyond the kernel's buffer. libzmq reports progress in batches
# of half this number, so it must cover two passes of the event loop (about 0.2 ms each): 16 parcels of 8 KiB last 1 ms
# at 1 Gbit/s, and 4 chunks of 1 MiB last 34 ms. These messages are lost if the connection breaks.
_SEND_HWM = {Lane.CONTROL: 64, Lane.DATA: 16, Lane.BULK: 4}

TUNNEL_BUFFER_BYTES = 256 << 10
"""The kernel's buffers between a socket and its tunnel. Larger ones would delay pings behind data on a slow link."""

TUNNEL_HANDSHAKE_S = 10.0
"""The time for a handshake through a tunnel, which includes the attempts to open that."""

_UNACKNOWLEDGED_MS = 10_000
"""How long the kernel retransmits on the data or bulk lane. A lower value breaks a slow link that also loses packets,
and a higher one notices later that a path drops all large packets."""


@dataclass(frozen=True)
class ZmqKnobs:
    """The limits and timings of a transport.

    Attributes:
        heartbeat_interval_ms: Interval at which the sending side pings on the control lane (ZMQ_HEARTBEAT_IVL).
            libzmq's own thread answers, so a node answers even while its Python threads are busy and messages wait.
        heartbeat_timeout_ms: A peer that is silent this long after a ping is disconnected (ZMQ_HEARTBEAT_TIMEOUT).
            This allows for three lost pings in a row, and detects a frozen machine after interval + timeout = 2.0 s.
            It applies only to the control lane, with which the transport ends the other two.
        data_interval_mult: The data and bulk lanes are pinged this many times less often, which saves CPU time.
        data_timeout_ms: The timeout for the data and bulk lanes, whose pings wait behind megabytes on a slow link. It
            only ends a connection that the receiver has stopped reading for good, as after ZMQ_ROUTER_HANDOVER.
        heartbeat_ttl_ms: The timeout that the receiving side is asked to apply (ZMQ_HEARTBEAT_TTL), so that it notices
            a failure as early as the sender. It is interval + timeout; libzmq rounds it to 100 ms.
        handshake_ms_max: A connection that has not completed its handshake by then is closed (ZMQ_HANDSHAKE_IVL;
            libzmq's default is 30 s). The kernel of a frozen peer still accepts TCP connections, so only the handshake
            reveals the freeze. It also bounds how long a port scanner holds a descriptor. Ten round trips of 200 ms.
        connect_ms_max: Timeout of a TCP connect (ZMQ_CONNECT_TIMEOUT; the kernel's own is 127 s). A peer that comes
            back is found within this time plus the back-off.
        reconnect_ms: First pause before reconnecting (ZMQ_RECONNECT_IVL), to which libzmq adds random jitter. It is
            short, because a restarting peer is back within a second.
        reconnect_ms_max: The pause doubles up to this value (ZMQ_RECONNECT_IVL_MAX), so a dead address costs one SYN
            per lane every two seconds.
        tcp_keepalive_idle_s: Kernel keepalives start after this much silence (ZMQ_TCP_KEEPALIVE_IDLE). They matter only
            if heartbeats are switched off, and then keep NAT mappings alive.
        backlog: Connections that may wait to be accepted (ZMQ_BACKLOG). A whole mesh may reconnect at once.
        sockets_max: Maximum number of ZeroMQ sockets (ZMQ_MAX_SOCKETS; the default of 1023 is enough for 110 peers).
            Each lane to a peer takes three: its connection and two to monitor it. The process's limit on open files
            (four per lane) is reached first.
        farewell_ms: How long the *control* lane may keep sending when the transport closes (ZMQ_LINGER), so that the
            leave message gets out. Everywhere else LINGER is 0, so that closing never waits for a dead peer.
        strangers_max: Maximum number of sender names to keep connections and counters for. A mesh has tens.
    """

    heartbeat_interval_ms: int = 500
    heartbeat_timeout_ms: int = 1500
    data_interval_mult: int = 10
    data_timeout_ms: int = 300_000
    heartbeat_ttl_ms: int = 2000
    handshake_ms_max: int = 2000
    connect_ms_max: int = 3000
    reconnect_ms: int = 100
    reconnect_ms_max: int = 2000
    tcp_keepalive_idle_s: int = 30
    backlog: int = 256
    sockets_max: int = 8192
    farewell_ms: int = 200
    strangers_max: int = 4096

    def apply_receiving(self, raw: zmq.Socket[bytes], lane: Lane, keyring: Keyring | None) -> None:
        """Set the options of the ROUTER that listens on ``lane``. Without a keyring it is not encrypted."""
        self._apply_common(raw, lane)
        if keyring is not None:
            raw.set(zmq.CURVE_SERVER, 1)
            raw.set(zmq.CURVE_SECRETKEY, keyring.own.secret)
            raw.set(zmq.ZAP_DOMAIN, zap_domain(lane))
        raw.set(zmq.BACKLOG, self.backlog)
        # Without this, a ROUTER silently drops messages that it cannot deliver, and a request to call back would not
        # show that its connection is gone.
        raw.set(zmq.ROUTER_MANDATORY, 1)
        # A socket that reconnects before its old connection has timed out has the same identity. Without handover the
        # new connection is ignored, and everything it sends is lost. (With handover, the old connection's unread
        # messages are lost, which is why every socket gets a new identity.)
        raw.set(zmq.ROUTER_HANDOVER, 1)

    def apply_sending(
        self, raw: zmq.Socket[bytes], lane: Lane, identity: bytes, keyring: Keyring | None, peer: NodeId
    ) -> None:
        """Set the options of a DEALER to one peer on ``lane``. With a keyring, the peer must own its key there."""
        self._apply_common(raw, lane)
        if keyring is not None and (peer_key := keyring.key_of(peer)) is not None:
            raw.set(zmq.CURVE_PUBLICKEY, keyring.own.public)
            raw.set(zmq.CURVE_SECRETKEY, keyring.own.secret)
            raw.set(zmq.CURVE_SERVERKEY, peer_key)
        raw.set(zmq.ROUTING_ID, identity)
        raw.set(zmq.SNDHWM, _SEND_HWM[lane])
        is_control = lane is Lane.CONTROL
        raw.set(zmq.HEARTBEAT_IVL, self.heartbeat_interval_ms * (1 if is_control else self.data_interval_mult))
        raw.set(zmq.HEARTBEAT_TIMEOUT, self.heartbeat_timeout_ms if is_control else self.data_timeout_ms)
        raw.set(zmq.HEARTBEAT_TTL, self.heartbeat_ttl_ms if is_control else 0)
        # A ping queues behind any message that a frozen peer does not read, so in that case the kernel has to give up.
        if system.can_limit_retransmission():
            silence_ms = self.heartbeat_interval_ms + self.heartbeat_timeout_ms
            raw.set(zmq.TCP_MAXRT, silence_ms if is_control else max(silence_ms, _UNACKNOWLEDGED_MS))
        # Peers may write only markers and requests to call back to a sending socket, and the transport disconnects one
        # that writes more. Until then libzmq queues all of its messages, so they must be small.
        raw.set(zmq.MAXMSGSIZE, 1024 if is_control else 512)
        # Queue only on established connections. Other parcels wait in our own queue, where they can be counted and
        # dropped, instead of being delivered to any process that appears at that address an hour later.
        raw.set(zmq.IMMEDIATE, 1)
        raw.set(zmq.RECONNECT_IVL, self.reconnect_ms)
        raw.set(zmq.RECONNECT_IVL_MAX, self.reconnect_ms_max)
        raw.set(zmq.CONNECT_TIMEOUT, self.connect_ms_max)

    def _apply_common(self, raw: zmq.Socket[bytes], lane: Lane) -> None:
        raw.set(zmq.LINGER, 0)
        # With any limit here, a peer's ping can abort the process. `meshmoe.transport.zmq.window` limits the queue.
        raw.set(zmq.RCVHWM, 0)
        # Encrypting a chunk takes 2 to 3 ms, which would delay the other lanes if they shared its I/O thread.
        raw.set(zmq.AFFINITY, 2 if lane is Lane.BULK else 1)
        # A longer message closes the connection that carries it, before memory is allocated for it.
        raw.set(zmq.MAXMSGSIZE, LANE_LIMITS[lane].parcel_bytes_max + ENVELOPE_BYTES_MAX)
        raw.set(zmq.HANDSHAKE_IVL, self.handshake_ms_max)
        raw.set(zmq.TCP_KEEPALIVE, 1)
        raw.set(zmq.TCP_KEEPALIVE_IDLE, self.tcp_keepalive_idle_s)
        # Names and addresses of both families; IPv4 keeps working.
        raw.set(zmq.IPV6, 1)


DEFAULT_KNOBS = ZmqKnobs()


def connect_to_tunnel(raw: zmq.Socket[bytes], address: str, identity: bytes, lane: Lane) -> None:
    """Connect a DEALER to the local end of a tunnel. Its other connections keep their options."""
    handshake_ms = raw.get(zmq.HANDSHAKE_IVL)
    assert isinstance(handshake_ms, int)
    options: dict[int, int | bytes] = {
        zmq.ROUTING_ID: identity,
        zmq.SNDBUF: TUNNEL_BUFFER_BYTES,
        zmq.HANDSHAKE_IVL: max(handshake_ms, round(1000 * TUNNEL_HANDSHAKE_S)),
    }
    if lane is not Lane.CONTROL:
        options[zmq.TCP_MAXRT] = 0  # The tunnel stops reading for as long as a slow link further on needs.
    before = {option: raw.get(option) for option in options}
    for option, value in options.items():
        raw.set(option, value)
    try:
        raw.connect(address)  # A connection copies the options that are set at this moment.
    finally:
        for option, former in before.items():
            raw.set(option, former)


_PORT_MAX = 65535

SEGMENT_BYTES_MAX = 1220
"""Maximum TCP segment size for incoming connections: IPv6's minimum MTU of 1,280 bytes, less 60 bytes of headers.

Tunnels have a smaller MTU than Ethernet's 1,500 bytes. If a firewall drops the ICMP message that reports this, large
packets are lost forever: a node joins, but no request is served. On other networks the limit costs 1 % of throughput.
"""

# Names, IPv4 and IPv6 addresses (with a zone). ZeroMQ gives meaning to other characters, such as ``;`` for the source
# address, and hosts come from the network.
_HOST = re.compile(r"[0-9A-Za-z._:-]+(%[0-9A-Za-z._-]+)?\Z")
_IPV4 = re.compile(r"[0-9.]+\Z")


def zmq_address(host: str, port: int | str) -> str:
    """``tcp://host:port``, with brackets around IPv6.

    Raises:
        UnreachableError: ``host`` is neither a name nor an address.
    """
    if not _HOST.match(host):
        raise UnreachableError(f"{host[:100]!r} is neither a host name nor an address")
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def bind_lanes(
    context: zmq.Context[zmq.Socket[bytes]], host: str, port: int | Endpoints, knobs: ZmqKnobs, keyring: Keyring | None
) -> tuple[Endpoints, dict[Lane, zmq.Socket[bytes]]]:
    """Bind one ROUTER per lane: control on ``port``, data and bulk on the next two, or free ports if ``port`` is 0.

    If ``port`` is the result of an earlier call, each lane gets its port again.

    Raises:
        ConfigError: One of them cannot be listened on; none is left open then.
    """
    if isinstance(port, int) and port and port + len(Lane) - 1 > _PORT_MAX:
        raise ConfigError(
            f"cannot listen on port {port}: three in a row are needed, so {_PORT_MAX - len(Lane) + 1} is the last"
        )
    bound: dict[Lane, zmq.Socket[bytes]] = {}
    try:
        for lane in Lane:
            raw = bound[lane] = context.socket(zmq.ROUTER)
            knobs.apply_receiving(raw, lane, keyring)
            _bind(raw, host, port.port(lane) if isinstance(port, Endpoints) else port and port + lane, lane)
        (heard_at, control_port), (_, data_port), (_, bulk_port) = (_bound_to(raw) for raw in bound.values())
    except BaseException:
        for raw in bound.values():
            raw.close()
        raise
    # Report the bound address, not the requested host: a name may have several addresses, and only one is bound.
    return Endpoints(heard_at, control_port, data_port, bulk_port), bound


def _bind(raw: zmq.Socket[bytes], host: str, port: int, lane: Lane) -> None:
    channel = f"inproc://listening-{secrets.token_hex(8)}"
    if _IPV4.match(host):  # macOS lets any number of IPv6 sockets bind one port of ::ffff:0.0.0.0
        raw.set(zmq.IPV6, 0)
    try:
        if has_listener(host, port):
            raise zmq.ZMQError(zmq.EADDRINUSE)
        raw.monitor(channel, zmq.EVENT_LISTENING)
        with raw.context.socket(zmq.PAIR) as monitor:
            monitor.connect(channel)
            try:
                raw.bind(zmq_address(host, port or "*"))
                if monitor.poll(1000):  # ZeroMQ has no option for the segment size, but its event names the socket
                    listener = int.from_bytes(monitor.recv_multipart()[0][2:6], sys.byteorder)
                    system.limit_segment_size(listener, SEGMENT_BYTES_MAX)
            finally:
                raw.monitor(None, 0)
    except UnreachableError as error:
        raise ConfigError(f"cannot listen: {error}") from None
    except zmq.ZMQError as error:
        where = f"port {port} of {host} ({lane.name.lower()} lane)" if port else f"{host}"
        raise ConfigError(f"cannot listen on {where}: {_advice(error)}") from None


def _bound_to(raw: zmq.Socket[bytes]) -> tuple[str, int]:
    endpoint = raw.get(zmq.LAST_ENDPOINT)
    assert isinstance(endpoint, bytes)
    host, _, port = endpoint.rstrip(b"\0").decode().removeprefix("tcp://").rpartition(":")
    return host.strip("[]").removeprefix("::ffff:"), int(port)


def _advice(error: zmq.ZMQError) -> str:
    match error.errno:
        case zmq.EADDRINUSE:
            return "another program has it; stop that one, or listen on another port (three in a row are needed)"
        case errno.EACCES:
            return "this user may not; ports from 1024 on are free for all"
        case zmq.EADDRNOTAVAIL | errno.ENODEV | errno.EINVAL:
            return "this machine has no such address; 0.0.0.0 listens on all that it has"
        case _:
            return str(error)
