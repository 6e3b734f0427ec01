"""Sends an image to the node that encodes it soonest, and encodes the images of peers.

Only the C library's encoders take part, because their rows have the same bits on every node. A peer also has to find
the same `PreparedImage.identity`. If it refuses, fails or is late, this node encodes the image itself.

A node announces the speed of its recent images. Before the first one, it estimates that from the speed of its experts.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import fmean
from typing import NamedTuple, Protocol

import torch
import trio
from torch import Tensor

from meshmoe.chat.images import PreparedImage
from meshmoe.core.errors import MeshmoeError, PeerError, WireError, brief
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.encoders.vision.images import IMAGE_BYTES_MAX
from meshmoe.mesh.gossip.messages import ImageOffer
from meshmoe.model.layout import Layout
from meshmoe.network.network import Network
from meshmoe.network.peers import RATE_UNKNOWN_BYTES_PER_S
from meshmoe.network.transfers.calls import is_finite
from meshmoe.node.serving.vision import VisionService
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded, Frame
from meshmoe.transport.image_messages import ImageCancel, ImageFile, ImageRefused, ImageRows
from meshmoe.transport.messages import CHUNK_BYTES

logger = logging.getLogger(__name__)

_SHARE_OF_EXPERTS_SPEED = 1 / 3
"""An assumption: an encoder multiplies floats, and quantized experts multiply 8-bit integers."""

_LOAD_BYTES_PER_S = 300e6
"""The assumed rate at which a node verifies and packs an encoder's weights."""

_GAIN_SHARE_MIN = 0.2
_GAIN_S_MIN = 0.25
"""A peer must be this much sooner, relatively and absolutely. A smaller gain is within the error of the prediction."""

_PATIENCE_S = 30.0
"""A peer may take this much longer than this node would have. Its first image includes compiling a GPU's kernels."""

_AVOIDED_S = 300.0
"""A peer gets no images for this long after it has failed to deliver one."""

_CALLS_MAX = 8
"""The most images that one peer may have under way here."""

_CALL_S_MAX = 900.0
"""A peer's image is dropped after this long, in case its cancellation is lost."""


class ExpertRate(Protocol):
    """A node's measured speed."""

    @property
    def expert_rows_per_s(self) -> int:
        """The prefill throughput of one expert; 0 until it is measured."""


class Candidate(NamedTuple):
    """A node that could encode an image, and the link to it."""

    offer: ImageOffer
    rtt_s: float = 0.0
    link_bytes_per_s: float = math.inf

    def time_s(self, work: float, moved_bytes: int, weight_bytes: int) -> float:
        """Predict the time until an image's rows are here. ``moved_bytes`` counts its file and its rows."""
        offer = self.offer
        if offer.encoder == "absent":
            moved_bytes += weight_bytes
        load_s = 0.0 if offer.encoder == "loaded" else weight_bytes / _LOAD_BYTES_PER_S
        return self.rtt_s + moved_bytes / self.link_bytes_per_s + load_s + (offer.queued_work + work) / offer.work_per_s


def soonest_peer(own_s: float, peers_s: dict[NodeId, float]) -> NodeId | None:
    """Return the peer with the shortest time, or None unless that is clearly shorter than this node's."""
    peer = min(sorted(peers_s), key=peers_s.__getitem__, default=None)
    if peer is None or own_s - peers_s[peer] < max(_GAIN_S_MIN, _GAIN_SHARE_MIN * own_s):
        return None
    return peer


@dataclass
class _Arrival:
    """A file or rows that arrive in pieces."""

    size_bytes: int
    data: bytearray = field(default_factory=bytearray)

    def add(self, offset: int, frames: list[Frame]) -> bool:
        """Append a piece, and return whether it was the last. Raises `WireError` if it does not fit."""
        if len(frames) != 1 or offset != len(self.data) or not 0 < len(frames[0]) <= self.size_bytes - offset:
            raise WireError("a piece of an image is missing or too long")
        self.data += frames[0]
        return len(self.data) == self.size_bytes


@dataclass
class _PeersImage:
    """An image that a peer has begun to send."""

    file: _Arrival
    has_arrived: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class ImageSharing:
    """A node's part in encoding the mesh's images. Call its methods from the trio thread."""

    def __init__(
        self, network: Network, vision: VisionService, rates: ExpertRate, layout: Layout, *, sends: bool
    ) -> None:
        """Accept the images of peers, and with ``sends`` let ``vision`` pass its own on."""
        self._messenger = network.messenger
        self._calls = network.calls
        self._peers = network.peers
        self._vision = vision
        self._rates = rates
        self._expert_weights = fmean(
            sum(math.prod(shape) for shape in layer.parameters.values()) for layer in layout.layers
        )
        self._nursery: trio.Nursery | None = None
        self._accepted = dict[tuple[NodeId, int], _PeersImage]()
        self._awaited = dict[tuple[NodeId, int], _Arrival]()
        self._sent_work = Counter[NodeId]()
        """The work that each peer has from this node, which its offer shows only a moment later."""
        self._avoided_until_s = dict[NodeId, float]()
        self._messenger.on(ImageFile, self._file_received)
        self._messenger.on(ImageCancel, self._cancel_received)
        self._messenger.on(ImageRows, self._rows_received)
        self._messenger.on(ImageRefused, self._refusal_received)
        if sends:
            vision.encode_elsewhere = self._encode_elsewhere

    async def run(self) -> None:
        """Own the tasks that encode the images of peers, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def offer(self) -> ImageOffer | None:
        """Return what this node announces, or None if it cannot encode images or does not know its speed yet."""
        vision = self._vision
        estimate = _SHARE_OF_EXPERTS_SPEED * self._rates.expert_rows_per_s * self._expert_weights
        work_per_s = round(vision.work_per_s or estimate)
        if vision.unsupported_reason or not work_per_s:
            return None
        return ImageOffer(work_per_s, vision.queued_work, vision.encoder_state)

    # -- this node's images ------------------------------------------------------------------------------------------

    async def _encode_elsewhere(self, look: PreparedImage, weight_bytes: int) -> tuple[NodeId, Tensor] | None:
        """Return a peer and the rows that it has computed, or None if this node should encode it."""
        own = self.offer()
        file = look.file  # a thread empties it if it finds the rows on the disk
        if own is None or not look.work or not file:
            return None
        sizes = look.work, len(file) + 4 * look.row_count * look.row_floats, weight_bytes
        own_s = Candidate(own).time_s(*sizes)
        peer = soonest_peer(own_s, {peer: candidate.time_s(*sizes) for peer, candidate in self._candidates()})
        if peer is None:
            return None
        self._sent_work[peer] += look.work
        try:
            with trio.fail_after(own_s + _PATIENCE_S):
                return peer, await self._ask(peer, look, file)
        except (MeshmoeError, trio.TooSlowError) as error:
            logger.warning("%s did not encode an image, so this node does: %s", peer, str(error) or "it is late")
            self._avoided_until_s[peer] = trio.current_time() + _AVOIDED_S
            return None
        finally:
            self._sent_work[peer] -= look.work

    def _candidates(self) -> Iterator[tuple[NodeId, Candidate]]:
        for peer, view in self._peers.serving().items():
            offer = None if view.load is None else view.load.images
            if offer is None or view.suspect or trio.current_time() < self._avoided_until_s.get(peer, -math.inf):
                continue
            offer = ImageOffer(offer.work_per_s, max(offer.queued_work, self._sent_work[peer]), offer.encoder)
            rate = self._peers.rate_bytes_per_s(peer) or RATE_UNKNOWN_BYTES_PER_S
            yield peer, Candidate(offer, self._peers.rtt_s(peer), rate)

    async def _ask(self, peer: NodeId, look: PreparedImage, file: bytes) -> Tensor:
        """Raises `MeshmoeError` if the peer is gone, refuses, or sends something else than the rows."""
        rows = _Arrival(4 * look.row_count * look.row_floats)
        call = self._calls.open(peer, "an image")
        self._awaited[peer, call.id] = rows
        try:
            for offset, piece in _pieces(memoryview(file)):
                await self._messenger.send(peer, Lane.BULK, ImageFile(call.id, offset, len(file), look.identity), piece)
            await call.answer()
        finally:
            del self._awaited[peer, call.id]
            if self._calls.end(call.id):
                self._messenger.try_post(peer, Lane.BULK, ImageCancel(call.id))
        found = torch.frombuffer(rows.data, dtype=torch.float32).view(look.row_count, -1).clone()
        if not is_finite(found):
            raise WireError("its rows contain NaN or infinite values")
        return found

    def _rows_received(self, parcel: Parcel, decoded: Decoded[ImageRows]) -> None:
        piece = decoded.message
        if (rows := self._awaited.get((parcel.sender, piece.id))) is None:
            return
        try:
            if rows.add(piece.offset, decoded.payload):
                self._calls.settle(piece.id, parcel.sender, decoded)
        except WireError as error:
            self._calls.settle(piece.id, parcel.sender, error)

    def _refusal_received(self, parcel: Parcel, decoded: Decoded[ImageRefused]) -> None:
        if (parcel.sender, decoded.message.id) in self._awaited:
            self._calls.settle(decoded.message.id, parcel.sender, PeerError(decoded.message.reason))

    # -- the images of peers -----------------------------------------------------------------------------------------

    def _file_received(self, parcel: Parcel, decoded: Decoded[ImageFile]) -> None:
        piece = decoded.message
        key = parcel.sender, piece.id
        if piece.offset == 0 and key not in self._accepted:
            is_busy = sum(sender == parcel.sender for sender, _ in self._accepted) >= _CALLS_MAX
            if self._nursery is None or is_busy or self.offer() is None or piece.size_bytes > IMAGE_BYTES_MAX:
                self._refuse(*key, "it cannot take this image now")
                return
            self._accepted[key] = _PeersImage(_Arrival(piece.size_bytes))
            self._nursery.start_soon(self._answer, *key, piece.identity)
        if (image := self._accepted.get(key)) is None:
            return
        try:
            if image.file.add(piece.offset, decoded.payload):
                image.has_arrived.set()
        except WireError as error:
            image.scope.cancel()
            self._refuse(*key, str(error))

    def _cancel_received(self, parcel: Parcel, decoded: Decoded[ImageCancel]) -> None:
        if (image := self._accepted.get((parcel.sender, decoded.message.id))) is not None:
            image.scope.cancel()

    async def _answer(self, peer: NodeId, call: int, identity: bytes) -> None:
        image = self._accepted[peer, call]
        try:
            with image.scope, trio.move_on_after(_CALL_S_MAX):
                await image.has_arrived.wait()
                look = await self._vision.look(bytes(image.file.data))
                if look.identity != identity:
                    self._refuse(peer, call, "its encoder, its --image-tokens or its image libraries differ")
                    return
                rows = await self._vision.encode_here(look)
                with suppress(PeerError):
                    for offset, piece in _pieces(rows.contiguous().numpy().data.cast("B")):
                        await self._messenger.send(peer, Lane.BULK, ImageRows(call, offset), piece)
        except Exception as error:  # whatever a peer's image causes, this node goes on
            self._refuse(peer, call, brief(error))
        finally:
            del self._accepted[peer, call]

    def _refuse(self, peer: NodeId, call: int, reason: str) -> None:
        self._messenger.try_post(peer, Lane.BULK, ImageRefused(call, reason))


def _pieces(data: memoryview) -> Iterator[tuple[int, memoryview]]:
    for offset in range(0, len(data), CHUNK_BYTES):
        yield offset, data[offset : offset + CHUNK_BYTES]
