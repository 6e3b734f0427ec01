"""Offers the model's MTP layer or assistant to peers, and fetches it for a node that got the model from peers.

A node that has one announces its digest (`NodeInfo.mtp_digest`). Nothing waits for the transfer: it starts once the
mesh can serve, and requests use the layer from the moment that it is loaded.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, PeerError, brief
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.engine.draft_loading import attach_mtp, has_memory_for_mtp
from meshmoe.engine.loaded_model import NO_DRAFTS, load_mtp
from meshmoe.loading.source import ModelSource
from meshmoe.model.mtp_files import MtpFiles, find_mtp
from meshmoe.model.store.side_unit import verify_side_unit
from meshmoe.model.store.unit_names import MTP_NAME, UnitName
from meshmoe.network.network import Network
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.tasks import next_beat

logger = logging.getLogger(__name__)

LOOK_S = 1.0
"""The interval at which a node without the layer looks for a peer that has it."""

_RETRY_S = 60.0
"""The pause after a failed transfer. It doubles each time."""


async def share_mtp(network: Network, model: ModelSource, worker: Worker, server: UnitServer) -> None:
    """Get the layer if necessary and possible, and offer it to peers until cancelled. A failure only costs speed."""
    with ExitStack() as files:
        await _offer(network, model, worker, server, files)
        await trio.sleep_forever()


async def _offer(network: Network, model: ModelSource, worker: Worker, server: UnitServer, files: ExitStack) -> None:
    backend = worker.engine.backend
    source = model.source
    is_wanted = backend.drafts.uses_models and model.store is not None
    is_fetching = False
    try:
        found = await trio.to_thread.run_sync(find_mtp, source, abandon_on_cancel=True)
        is_fetching = found is None and is_wanted and worker.model.mtp is None and worker.model.assistant is None
        if is_fetching:
            found = await _fetch_and_load(network, model, worker)
        if found is not None:
            files.callback(found.close)
            unit = found.unit()
            digest = await trio.to_thread.run_sync(lambda: unit.digest, abandon_on_cancel=True)
            server.mtp = unit
            worker.mtp_digest = digest.hex()
    except Exception as error:  # a newer peer may send a layer in any format
        logger.info("the MTP layer is not shared: %s", error)
        if is_fetching and backend.mtp is None:
            backend.draft_warning = f"the model's own drafter is off: {brief(error)}"


async def _fetch_and_load(network: Network, model: ModelSource, worker: Worker) -> MtpFiles:
    file = model.source.directory / MTP_NAME
    engine = worker.engine
    pause_s = _RETRY_S
    while True:
        await next_beat(LOOK_S)
        if not worker.warm or not (offers := _offers(network, model)):
            continue
        if worker.model.native is None:
            raise CheckpointError(NO_DRAFTS)
        if not has_memory_for_mtp(worker.model):
            raise CapacityError("it would take more than an eighth of the free memory")
        if await _fetch(network, offers, file):
            break
        await trio.sleep(pause_s)
        pause_s *= 2
    found = await trio.to_thread.run_sync(find_mtp, model.source, abandon_on_cancel=True)
    assert found is not None and worker.model.native is not None
    load = partial(load_mtp, model.source, found, worker.model.native, worker.model.files)
    layer = await trio.to_thread.run_sync(load)  # It reads the trunk, which is unmapped when the model closes.
    # The layer shortens a GPU's prefill steps, which must not happen between the planning of a step and its start.
    while engine.backend.gpu is not None and engine.stats().active:  # noqa: ASYNC110
        await trio.sleep(LOOK_S)
    attach_mtp(engine.backend, layer)
    return found


def _offers(network: Network, model: ModelSource) -> dict[NodeId, str]:
    """Return the digests that peers with the same model announce, nearest peer first."""
    views = network.peers.serving()
    offers = dict[NodeId, str]()
    for peer in network.peers.nearest_first(views):
        info = views[peer].info
        if info is not None and info.mtp_digest and info.model_digest == model.manifest.model_digest:
            offers[peer] = info.mtp_digest
    return offers


async def _fetch(network: Network, offers: dict[NodeId, str], file: Path) -> bool:
    """Fetch the layer into a file from the first peer that delivers what it announced. Returns whether one did."""
    arriving = file.with_name(f"{file.name}.part")
    try:
        for peer, digest in offers.items():
            try:
                with arriving.open("wb") as out:
                    await network.unit_client.fetch_to(peer, UnitName("mtp"), out)
                await trio.to_thread.run_sync(verify_side_unit, arriving, digest, "the MTP layer")
            except PeerError as error:
                logger.info("fetching the MTP layer from %s: %s", peer, error)
            else:
                system.replace(arriving, file)
                return True
        return False
    finally:
        system.remove(arriving)
