"""What the parts of the KV cache exchange share: the view of the peers, the record formats, and calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from typing import Protocol

import trio

from meshmoe.core.errors import PeerError, WireError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import CallMessage, Lane
from meshmoe.engine.kvcache.records import RecordFormat
from meshmoe.engine.kvcache.store import KvStore
from meshmoe.network.transfers.calls import CallTable
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded, Frame
from meshmoe.transport.kv_messages import KvData, KvHeld, KvPulled
from meshmoe.transport.link_rates import LinkRates
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.pacer import BackgroundPacer

STALL_S = 5.0
"""How long a peer may take to answer one message. After that, another source is tried or the tokens are recomputed."""


class KvPeers(Protocol):
    """The view of the mesh that transfers of the KV cache need."""

    @property
    def node(self) -> NodeId:
        """This node's name."""

    @property
    def alone(self) -> bool:
        """Whether this node has no peers. Safe on any thread."""

    def sources(self) -> list[NodeId]:
        """Return the reachable peers that have loaded the model, nearest first."""

    def keepers(self) -> list[NodeId]:
        """Return those of the `sources` that are not leaving."""

    def rtt_s(self, peer: NodeId) -> float:
        """Return the round-trip time to a peer."""


class KvLink:
    """Connects a node's KV cache to its peers. Use it on the trio thread.

    Attributes:
        messenger: Sends and receives messages.
        peers: The view of the mesh.
        store: This node's blocks.
        basis: The digest of this node's weights and arithmetic.
        formats: The format of KV blocks, and that of recurrent states. Index it with ``state``.
        decoding: Returns whether this node is generating tokens, for itself or for a peer.
        computing: Returns whether it computes for any request, in prefill too.
        prefilling_on_gpu: Returns whether a GPU computes a prompt here, or is about to get its next chunk.
        rates: The node's table of the bandwidth to each peer.
        pacer: The node's queue of background transfers.
        counts: ``sent_bytes``, ``received_bytes`` and ``rejected`` since the node started.
    """

    def __init__(
        self,
        messenger: Messenger,
        calls: CallTable,
        peers: KvPeers,
        store: KvStore,
        decoding: Callable[[], bool],
        rates: LinkRates | None = None,
        pacer: BackgroundPacer | None = None,
        *,
        computing: Callable[[], bool] = lambda: False,
        prefilling_on_gpu: Callable[[], bool] = lambda: False,
    ) -> None:
        self.pacer = pacer or BackgroundPacer()
        self.rates = rates or LinkRates()
        self.messenger = messenger
        self.peers = peers
        self.store = store
        self.decoding = decoding
        self.computing = computing
        self.prefilling_on_gpu = prefilling_on_gpu
        self._calls = calls
        self.basis = calls.basis
        self.formats = [RecordFormat(self.basis.hex(), store.layout(state=one), state=one) for one in (False, True)]
        self.counts: Counter[str] = Counter()
        self._nursery: trio.Nursery | None = None
        for reply in (KvData, KvHeld, KvPulled):
            messenger.on(reply, self._settle)

    async def run(self) -> None:
        """Own the tasks that `start` starts, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None  # Here, because other tasks run between the nursery's closing and its exit.

    def start(self, fn: Callable[..., Coroutine[object, object, None]], *args: object) -> bool:
        """Start a task. Returns False if the node is not running."""
        if self._nursery is not None:
            self._nursery.start_soon(fn, *args)
        return self._nursery is not None

    async def call[Reply: (KvData, KvHeld, KvPulled)](
        self,
        peer: NodeId,
        lane: Lane,
        message: Callable[[int], CallMessage],
        kind: type[Reply],
        *payload: Frame,
        wait_s: float = 0.0,
    ) -> tuple[Reply, Sequence[Frame]]:
        """Send the message that ``message`` builds from a call id, and return the reply with its frames.

        Raises:
            PeerError: The peer is gone, sends another kind of reply, or takes `STALL_S` longer than ``wait_s``.
            OverloadedError: This node has too many calls in flight.
        """
        call = self._calls.open(peer, "KV cache")
        try:
            with trio.move_on_after(STALL_S + wait_s):
                await self.messenger.send(peer, lane, message(call.id), *payload)
                answer = await call.answer()
                if not isinstance(answer.message, kind):
                    raise WireError(f"{peer} answered with a {type(answer.message).__name__}")
                return answer.message, answer.payload
            raise PeerError(f"{peer} did not answer in time")
        finally:
            self._calls.end(call.id)

    def _settle(self, parcel: Parcel, decoded: Decoded[CallMessage]) -> None:
        self._calls.settle(decoded.message.id, parcel.sender, decoded)  # Late replies are normal: probes end early.
