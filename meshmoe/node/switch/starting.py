"""Decides which model a run of a node brings to its mesh, from ``--model``, the ledger and the files on disk."""

from __future__ import annotations

from typing import NamedTuple

from meshmoe.core.errors import JoinError
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.node.model_history import log_following
from meshmoe.node.model_source import ModelSource, Progress, open_last_model, open_model
from meshmoe.node.settings import NodeSettings
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.switching.records import ModelRef


class StartingModel(NamedTuple):
    """The model that a run begins with.

    Attributes:
        source: Its weights; None if they must come from the mesh.
        is_foreign: Whether ``--model`` names one that this node has never served with its mesh. Such a node does not
            follow the mesh to another model: it is welcomed or refused.
    """

    source: ModelSource | None
    is_foreign: bool = False


async def open_starting_model(
    settings: NodeSettings,
    switcher: SwitchDriver,
    last_digest: str | None,
    progress: Progress,
    *,
    is_member: bool,
    has_company: bool,
) -> StartingModel:
    """Open the model for the first run of a process.

    Args:
        settings: The node's settings.
        switcher: Has the ledger and the earlier models.
        last_digest: The model in the custody file, if there is one.
        progress: Receives the progress of computing digests.
        is_member: Whether the node starts in its own mesh, and is not joining another one.
        has_company: Whether that mesh has other members, which can supply the model.

    Raises:
        CheckpointError: The model of ``--model`` is not usable.
    """
    wanted = switcher.ledger.model
    if settings.model is not None:
        named = await open_model(settings.model, settings.cache_dir, progress)
        digest = named.manifest.model_digest
        was_served = digest == last_digest or (wanted is not None and switcher.history.of_digest(digest) is not None)
        if not (is_member and was_served):
            return StartingModel(named, is_foreign=True)
        await switcher.remember(named)
        if wanted is None or wanted.digest == digest:
            return StartingModel(named)
        log_following(named.name, wanted)
    if wanted is not None:
        found = await switcher.open_known(wanted)
        if found is None and not (has_company or settings.peers or settings.insecure):
            raise JoinError(
                f"the files of {wanted.name} are gone, and this node has no peers to fetch them from: start it with "
                "`meshmoe join --new-mesh --model NAME`"
            )
        return StartingModel(found)
    if settings.peers:
        return StartingModel(None)
    if last_digest is not None:
        found = await open_last_model(settings, last_digest)
        if found is not None or has_company:
            return StartingModel(found)
    return StartingModel(await open_model(bundled_model_dir(), settings.cache_dir, progress))


def foreign_model_error(own: ModelSource, wanted: ModelRef) -> JoinError:
    """Refuse a member that starts with a new model while no other member is running."""
    return JoinError(
        f"this node's mesh serves {wanted.name}, and --model names {own.name}: start without --model and switch the "
        "mesh with `meshmoe model use`, or start a new mesh with `meshmoe join --new-mesh`"
    )
