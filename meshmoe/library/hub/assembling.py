"""Makes the first store of a model that a mesh has downloaded in parts. Peers get all but the experts from it."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import raise_write_error, write_whole
from meshmoe.core.ids import ExpertId
from meshmoe.core.system import system
from meshmoe.encoders.vision.mmproj import encoder_directory, find_mmproj, mmproj_digest
from meshmoe.library.hub.staging import Staging
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.tensors import SINGLE_FILE
from meshmoe.model.mtp_files import find_mtp
from meshmoe.model.store.encoder_unit import ENCODER, expect_digest
from meshmoe.model.store.manifest import Manifest, make_manifest
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.side_unit import SideUnit
from meshmoe.model.store.unit_names import MTP_NAME
from meshmoe.state.paths import NAME_FILE, store_for

logger = logging.getLogger(__name__)

_CHUNK_BYTES = 4 << 20


def assemble_store(
    heads: Checkpoint, staging: Staging, digests: Mapping[ExpertId, bytes], state_dir: Path, name: str
) -> tuple[Manifest, str]:
    """Compute the manifest, and store the small files, the trunk, the vision encoder and the MTP layer. Blocks.

    Args:
        heads: The result of `HubParts.fetch_other_weights`.
        staging: Has the whole trunk.
        digests: Those of all experts.
        state_dir: The node's state directory.
        name: The name under which the model is listed.

    Returns:
        The manifest, which is that of the whole download, and the digest of the vision encoder, if there is one.

    Raises:
        MeshmoeError: The disk is full, or has failed.
    """
    manifest = make_manifest(heads, staging.trunk_digest(), digests)
    directory = store_for(state_dir, manifest.model_digest)
    try:
        with closing(PartialStore(directory, manifest)) as store:
            write_whole(directory / NAME_FILE, name.encode())
            encoder_digest = _keep_encoder(heads, directory / ENCODER, staging.directory)
            _keep_mtp(heads, directory / MTP_NAME)
            for unit in store.missing():
                if unit.kind == "file":
                    offset_bytes = store.begin(unit)
                    store.append(unit, offset_bytes, heads.read_unit(unit, offset_bytes, store.unit_bytes(unit)))
                    store.finish(unit)
            staging.move_trunk(store)
    except OSError as error:
        raise_write_error(directory, error, 0)
    return manifest, encoder_digest


def _keep_encoder(heads: Checkpoint, place: Path, work: Path) -> str:
    """Store the vision encoder, if there is one. That of a GGUF model is converted, and is only for this node."""
    if (encoder := heads.vision_encoder) is not None:
        expect_digest(place, encoder.digest.hex())
        _write(encoder, place / SINGLE_FILE)
        return encoder.digest.hex()
    try:
        if (mmproj := find_mmproj(heads)) is not None:
            with closing(mmproj.files):
                converted = encoder_directory(mmproj, heads)
            shutil.rmtree(place, ignore_errors=True)
            shutil.move(converted, place)
            digest = mmproj_digest(heads, work).hex()
            expect_digest(place, digest)
            return digest
    except CheckpointError as error:
        logger.warning("the model will take no images: %s", error)
    return ""


def _keep_mtp(heads: Checkpoint, file: Path) -> None:
    try:
        if (found := find_mtp(heads)) is not None:
            with closing(found):
                _write(found.unit(), file)
    except CheckpointError as error:
        logger.info("the model's own drafter is left out, which only costs speed: %s", error)


def _write(unit: SideUnit, file: Path) -> None:
    """Write a unit, which has its own digest and is checked whenever it is loaded."""
    part = file.with_name(f"{file.name}.part")
    with part.open("wb") as out:
        for offset_bytes in range(0, unit.size_bytes, _CHUNK_BYTES):
            out.write(unit.read(offset_bytes, _CHUNK_BYTES))
        out.flush()
        system.sync(out.fileno())
    system.replace(part, file)
