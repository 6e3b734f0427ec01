"""Lets one member read the files of another's model, for ``meshmoe pull``. The requests travel as forwarded ones.

A node offers only what it would also answer requests with, so ``--local-memory off`` keeps its files to itself.
The files of a private or gated model stay here until its owner shares it with the mesh.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterable, Mapping
from typing import Annotated

import msgspec
import trio
from msgspec import Meta

from meshmoe.core.errors import MeshmoeError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.nesting import parse_json
from meshmoe.library.matching import NAME_CHARS_MAX, is_among
from meshmoe.library.offers import RANGE_BYTES_MAX, Offer, OwnOffer, offer_of
from meshmoe.model.files.names import LIBRARY_HOST
from meshmoe.node.local.catalog import CatalogEntry, Weights
from meshmoe.node.local.forwarding import Forwarding, Output, Write
from meshmoe.transport.messages import RequestHead, ResponseHead

logger = logging.getLogger(__name__)

FILES_PATH = "/mesh/files"

_ANSWER_S_MAX = 600.0
"""How long a member may take for one answer. It may have to hash a model whose digests were not recorded."""


class FileRequest(msgspec.Struct, frozen=True):
    """Asks for the `Offer` of a model with this name on a hub, or with ``node`` and ``file`` for a part of a file."""

    name: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    node: str = ""
    file: str = ""
    offset_bytes: Annotated[int, Meta(ge=0, lt=1 << 50)] = 0
    length_bytes: Annotated[int, Meta(ge=0, le=RANGE_BYTES_MAX)] = 0


async def ask_member(forwarding: Forwarding, peer: NodeId, asked: FileRequest) -> bytes:
    """Return a member's answer, which is empty if it lacks the model. Raises `PeerError`."""
    body = msgspec.json.encode(asked)
    data = bytearray()
    with trio.move_on_after(_ANSWER_S_MAX):
        async with forwarding.request(peer, RequestHead(FILES_PATH, "", len(body)), body) as read:
            output = await read()
            is_refused = output.head is None or output.head.status != 200
            data += output.data
            while output.more and len(data) <= RANGE_BYTES_MAX:
                output = await read()
                data += output.data
        if is_refused:
            raise PeerError(f"{peer} cannot give its copy: {data[:300].decode(errors='replace')}")
        return bytes(data)
    raise PeerError(f"{peer} did not answer within {_ANSWER_S_MAX:.0f} s")


async def offers_of(forwarding: Forwarding, peers: Iterable[NodeId], name: str) -> list[Offer]:
    """Ask members for a model, all at once. Returns the offers in the order of ``peers``."""
    found: dict[NodeId, Offer | None] = dict.fromkeys(peers)

    async def ask(peer: NodeId) -> None:
        try:
            if answer := await ask_member(forwarding, peer, FileRequest(name)):
                found[peer] = msgspec.structs.replace(parse_json(answer, Offer), node=peer)
        except (MeshmoeError, msgspec.MsgspecError) as error:
            logger.warning("%s is not taken from %s: %s", name, peer, error)

    async with trio.open_nursery() as nursery:
        for peer in found:
            nursery.start_soon(ask, peer)
    return list(filter(None, found.values()))


class FileServer:
    """Answers the members' requests for this node's files."""

    def __init__(self) -> None:
        self._offers: dict[CatalogEntry, OwnOffer] = {}
        """The latest offer of each model. Only its files can be read."""
        self._public: set[CatalogEntry] = set()

    async def serve(
        self, entries: Mapping[str, CatalogEntry], shared: Container[Weights], body: bytes, write: Write
    ) -> None:
        """Answer one `FileRequest`, given the models on this node's disk, and those that the mesh shares."""
        status = 200
        try:
            asked = parse_json(body, FileRequest)
            data = await trio.to_thread.run_sync(self._answer, entries, shared, asked, abandon_on_cancel=True)
        except (MeshmoeError, OSError, msgspec.MsgspecError) as error:
            status = 409
            data = str(error).encode(errors="replace")
        await write(Output(ResponseHead(status, []), data, more=False))

    def _answer(self, entries: Mapping[str, CatalogEntry], shared: Container[Weights], asked: FileRequest) -> bytes:
        from meshmoe.library.hub.visibility import is_public  # imports the hub's client

        entry = next((entry for entry in entries.values() if _has_hub_name(entry, asked.name)), None)
        if entry is None:
            return b""
        if not asked.file or entry not in self._offers:
            self._offers[entry] = offer_of(entry.name, entry.path)
            self._public.discard(entry)
        own = self._offers[entry]
        if entry.weights not in shared and entry not in self._public:
            if not is_public(own):
                raise PeerError(f"{entry.name} is not known to be public, and its owner has not shared it")
            self._public.add(entry)
        if not asked.file:
            return msgspec.json.encode(own.offer)
        if asked.file not in own.paths:
            raise PeerError(f"{entry.name} has no file {asked.file[:80]!r}")
        with own.paths[asked.file].open("rb") as file:
            file.seek(asked.offset_bytes)
            return file.read(asked.length_bytes)


def _has_hub_name(entry: CatalogEntry, name: str) -> bool:
    """Return whether a model is the one that a download with this name would get."""
    if entry.place == "ollama":
        return is_among(name, [f"{LIBRARY_HOST}/{entry.name}"])
    return entry.place in ("fetched", "hub cache") and is_among(name, [entry.name])
