"""Gets what every node needs of the mesh's model from its peers: the manifest, the small files and the trunk."""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from meshmoe.core.errors import CheckpointError, JoinError, MeshmoeError, PeerError
from meshmoe.core.files import write_whole
from meshmoe.core.ids import NodeId
from meshmoe.loading.closing import closed_on_error
from meshmoe.loading.source import ModelSource, open_checkpoint, protect_and_verify
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.store.encoder_unit import ENCODER, expect_digest, expected_digest
from meshmoe.model.store.manifest import MANIFEST_BYTES_MAX, Manifest, decode_manifest, has_manifest
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.network import Network
from meshmoe.network.transfers.transfer import UnitClient, from_any_peer
from meshmoe.state.paths import NAME_FILE, store_for
from meshmoe.state.settings import NodeSettings
from meshmoe.transport.messages import Welcome

logger = logging.getLogger(__name__)

_OUTAGE_S = 60.0
"""How long a node that has no model yet waits for an absent peer. One that is loading a large model on a busy machine
can be silent for long enough to be declared dead."""


async def model_of_mesh(
    welcome: Welcome, own: ModelSource | None, network: Network, settings: NodeSettings
) -> ModelSource:
    """Return the mesh's model: this machine's own files if they have the same digest, or else a store filled by peers.

    Raises:
        MeshmoeError: No peer supplies the files that are needed.
    """
    if own is None:
        with suppress(CheckpointError):
            own = await open_checkpoint(bundled_model_dir(), settings.cache_dir, lambda *_: None)
    if own is not None and own.manifest.model_digest == welcome.model_digest:
        own = await trio.to_thread.run_sync(_with_encoder_digest, own, welcome.encoder_digest)
        return own if welcome.model_digest.startswith(welcome.model_name) else replace(own, name=welcome.model_name)
    first = NodeId(welcome.node)

    def peers() -> list[NodeId]:
        """Return the node that answered the join request, and then the others, nearest first."""
        others = network.peers.nearest_first(network.peers.serving())
        return [first, *(peer for peer in others if peer != first)]

    store_dir = (await trio.to_thread.run_sync(store_for, settings.state_dir, welcome.model_digest)).parent
    return await fetch_model(welcome, store_dir, network.unit_client, peers, settings.cache_dir)


async def fetch_model(
    described: Welcome | ModelRef,
    store_dir: Path,
    unit_client: UnitClient,
    peers: Callable[[], Sequence[NodeId]],
    cache_dir: Path | None = None,
) -> ModelSource:
    """Fetch the configuration, tokenizer and trunk of the mesh's model, resuming any earlier transfer.

    Args:
        described: The model.
        store_dir: The parent directory of this node's stores.
        unit_client: Performs the transfers.
        peers: Returns the nodes to try, best first.
        cache_dir: Keeps the checksums of a verified trunk, so that no later start computes its digest again.

    Raises:
        JoinError: No peer could supply the files.
        CheckpointError: The store on disk has damage that fetching cannot repair.
    """
    if isinstance(described, ModelRef):
        model_digest = described.digest
        name = described.name
        origin = described.origin
    else:
        model_digest = described.model_digest
        name = described.model_name
        origin = described.model_origin
    directory = store_dir / model_digest
    try:
        if not await trio.to_thread.run_sync(has_manifest, directory):
            manifest = await _fetch_manifest(model_digest, described.manifest_bytes, unit_client, peers)
            store = await trio.to_thread.run_sync(PartialStore, directory, manifest)
        else:
            store = await trio.to_thread.run_sync(PartialStore.open, directory, model_digest)
        with closed_on_error(store):
            await trio.to_thread.run_sync(protect_and_verify, store, cache_dir)
            with suppress(MeshmoeError):  # not essential: the mesh sends the name again at the next join
                await trio.to_thread.run_sync(write_whole, directory / NAME_FILE, name.encode())
            for unit in store.missing():
                await unit_client.fetch(store, unit, peers, outage_s=_OUTAGE_S)
            await trio.to_thread.run_sync(store.verify_trunk, cache_dir)  # It only stores the checksums by now.
    except PeerError as error:
        raise JoinError(f"cannot get the model of the mesh: {error}; start this node again to resume") from error
    except OSError as error:
        reason = error.strerror or type(error).__name__
        raise CheckpointError(
            f"cannot use {directory} for the model: {reason}: choose another directory with --state"
        ) from error
    await trio.to_thread.run_sync(lambda: store.layout)  # takes seconds for thousands of experts, once
    source = ModelSource(store, store.manifest, name, whole=False, origin=origin)
    return await trio.to_thread.run_sync(_with_encoder_digest, source, described.encoder_digest)


def _with_encoder_digest(model: ModelSource, digest: str | None) -> ModelSource:
    """Store the mesh's encoder digest, so that an encoder from a peer is checked against it, also after a restart.

    A node with the model's own files keeps the encoder in them, and refuses images if that is another one.
    """
    model = replace(model, mesh_encoder_digest=digest or "")
    if model.store is None:
        return model
    place = model.source.directory / ENCODER
    if digest is not None and model.source.layout.gguf is None:  # peers do not send a GGUF model's encoder
        expect_digest(place, digest)
    return replace(model, encoder_digest=expected_digest(place))


async def _fetch_manifest(
    model_digest: str, manifest_bytes: int, unit_client: UnitClient, peers: Callable[[], Sequence[NodeId]]
) -> Manifest:
    unit = UnitName("manifest")

    async def fetch(peer: NodeId) -> Manifest:
        out = io.BytesIO()
        await unit_client.fetch_to(peer, unit, out, min(manifest_bytes, MANIFEST_BYTES_MAX))
        return decode_manifest(out.getvalue(), model_digest)

    return await from_any_peer(unit, peers, fetch, _OUTAGE_S)
