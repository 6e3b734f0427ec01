"""Decides which model a node starts with, and which files ``rm`` deletes. Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.library.history import KnownModel, ModelHistory
from meshmoe.library.matching import Copy, Match, loosest_for_command, resolve
from meshmoe.library.recommended import full_name, recommended_as
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.files.names import parse_hub_name

DIGEST_CHARS = 16
"""The length of a digest that names a model."""

_DIGEST_CHARS_MIN = 12


def former_names(models: Iterable[KnownModel]) -> list[Copy]:
    """Return the names of some models of a history, for `resolve`."""
    return [
        Copy("former", name, aliases=(known.path,), digest=known.ref.digest)
        for known in models
        for name in known.ref.names
    ]


def paths_of(known: KnownModel, copies: Sequence[Copy]) -> list[Path]:
    """Return where the files that a node has served are now: at their path, or where the user has moved them.

    They may have been updated or edited since. A directory that has received another repository's model is left out.
    """
    if not known.path:
        return []
    old = Path(known.path)
    hub_name = parse_hub_name(known.ref.hub_name)
    origins = {copy.directory: copy.origin for copy in copies if copy.place == "fetched" and copy.origin}
    found = []
    for copy in copies:
        origin = origins.get(copy.directory)
        if hub_name and origin and origin.repository.lower() != hub_name.repository.lower():
            continue
        if copy.place == "hub cache" and copy.directory.name in old.parts:  # which is named after its commit
            inside = "/".join(old.parts[old.parts.index(copy.directory.name) + 1 :])
            if inside in copy.ggufs or (copy.is_complete and not inside):
                found.append(copy.directory / inside)
        elif copy.place == "ollama" and copy.path.name == old.name:  # which is named after its digest
            found.append(copy.path)
        elif copy.place in ("fetched", "served") and copy.is_complete and known.ref.digest in copy.digests:
            if copy.place == "fetched" and old.name in copy.ggufs:
                found.append(copy.directory / old.name)
            elif copy.place == "served" or old.suffix.lower() != ".gguf":
                found.append(copy.path)
    return sorted(dict.fromkeys(found), key=lambda path: path != old)


def candidates_for(known: KnownModel, copies: Sequence[Copy]) -> list[Path]:
    """Return `paths_of` a model, and then other copies with its names. Only their digests show which are the same."""
    found = paths_of(known, copies)
    public = [copy for copy in copies if copy.place in ("fetched", "hub cache", "ollama", "lm studio")]
    found += filter(None, (_path_of(name, public) for name in reversed(known.ref.names)))
    return list(dict.fromkeys(found))


def _path_of(text: str, copies: Sequence[Copy]) -> Path | None:
    with suppress(CheckpointError, RequestError):  # it fits several models
        if (copy := resolve(text, copies, loosest_for_command(text))) is not None:
            return copy.path
    return None


class Flags(NamedTuple):
    """What ``meshmoe join`` was given.

    Attributes:
        model: The text of ``--model``.
        path: That text as an absolute path, or None if it cannot be one.
        is_on_disk: Whether that path exists.
        new_mesh: Whether ``--new-mesh`` was given.
        has_peers: Whether ``--peer`` was given.
        is_returning: Whether the node returns to a mesh with other members.
    """

    model: str
    path: Path | None
    is_on_disk: bool
    new_mesh: bool = False
    has_peers: bool = False
    is_returning: bool = False


class Start(NamedTuple):
    """What a node does with its ``--model``.

    Attributes:
        model: The name or path to open. None if the mesh has switched away from it, so that it may have been deleted
            and must not be downloaded again.
        is_optional: Whether peers supply the model if its files cannot be used.
        follows: The model that the mesh has switched to instead.
    """

    model: str | None
    is_optional: bool = False
    follows: ModelRef | None = None


def choose_model(flags: Flags, history: ModelHistory, copies: Sequence[Copy], *, knows_members: bool = False) -> Start:
    """Decide what ``--model`` means to a node with this history.

    The first node of an insecure mesh does not count as returning, because it cannot fetch the model from its peers.
    If it ``knows_members``, it still keeps to their revision.
    """
    text = "" if flags.is_on_disk else flags.model
    at_path = history.at(flags.path)
    called = [one for one in history.models if one in at_path or resolve(text, former_names([one]), Match.NO_OWNER)]
    if not called:
        return Start(flags.model)
    is_moved = not flags.is_on_disk and Path(called[-1].path) == flags.path
    model = next(map(str, paths_of(called[-1], copies)), flags.model) if is_moved else flags.model
    if flags.new_mesh:
        return Start(model)
    wanted = history.ledger.model
    is_same_mesh = flags.is_returning or not flags.has_peers
    if wanted is not None and is_same_mesh and all(known.ref.digest != wanted.digest for known in called):
        new = history.of_digest(wanted.digest)
        is_lost = new is not None and bool(new.path) and not paths_of(new, copies)
        if not is_lost or not any(paths_of(known, copies) for known in called):
            return Start(None, follows=wanted)
    is_shared = flags.is_returning or (knows_members and not flags.has_peers)
    if is_shared and not flags.is_on_disk and (kept := _kept_revision(flags.model, called, history, copies)):
        return Start(str(kept), is_optional=flags.is_returning)
    is_current = called[-1].ref.digest == (wanted or history.models[-1].ref).digest
    return Start(model, is_optional=is_current and flags.is_returning)


def _kept_revision(
    text: str, called: Sequence[KnownModel], history: ModelHistory, copies: Sequence[Copy]
) -> Path | None:
    """Return the files of the mesh's model if their name now means an update, which the mesh would refuse."""
    ledger = history.ledger
    served = ledger.model or (ledger.proposed.previous if ledger.proposed is not None else history.models[-1].ref)
    paths = [path for known in called if known.ref.digest == served.digest for path in paths_of(known, copies)]
    return paths[0] if paths and _path_of(text, copies) not in paths else None


def removable(text: str, path: Path | None, copies: Sequence[Copy]) -> list[Copy]:
    """Return the download of the one model that a text names, and the copies from peers, complete or not.

    A name must fit no other model, because a mistake cannot be undone. ``path`` is the text as a resolved path, if that
    exists.

    Raises:
        RequestError: There is no such model (404), or there are several, or it is not meshmoe's (409).
    """
    ours = [copy for copy in copies if copy.place in ("fetched", "peers")]
    is_ollamas = resolve(text, [copy for copy in copies if copy.place == "ollama"], Match.FULL) is not None
    loosest = Match.NO_OWNER if recommended_as(full_name(text)) else Match.NO_TAG
    found = [copy for copy in ours if _is_called(copy, text, Match.FULL if is_ollamas else loosest)]
    found = [copy for copy in found if str(copy.hub_name).lower() == text.lower()] or found
    if not found and path is not None:
        found = [copy for copy in ours if copy.directory == path]
        if not found:
            raise RequestError(
                f"{text} was not fetched by meshmoe, so it is not deleted: remove it yourself", http_status=409
            )
    if not found:
        raise RequestError(
            f"no model named {text[:200]!r} was fetched: `meshmoe list` shows those that were",
            code="model_not_found",
            http_status=404,
        )
    names = sorted({str(copy.hub_name) for copy in found if copy.hub_name is not None})
    digests = sorted({copy.directory.name[:DIGEST_CHARS] for copy in found if copy.place == "peers"})
    for several in (names, digests):
        if len(several) > 1:
            raise RequestError(f"{text} fits several models: give one of {', '.join(several)}", http_status=409)
    return found


def _is_called(copy: Copy, text: str, loosest: Match) -> bool:
    if copy.place == "peers" and len(text) >= _DIGEST_CHARS_MIN and copy.directory.name.startswith(text.lower()):
        return True
    names = (copy.name, str(copy.hub_name or copy.name))
    return resolve(text, [replace(copy, name=name, is_complete=True) for name in names], loosest) is not None
