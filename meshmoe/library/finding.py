"""Decides which files a model's name stands for, and which model a node starts with. Nothing here does I/O.

Every command looks at the same listing of all models on this machine (`meshmoe.library.places`):

    find            a name -> the copy to use                   join, pull, use, run, show
    choose_model    flags and history -> what to start with     join
    paths_of        a model of the history -> where it is now   a restart, a switch back
    removable       a name -> the copies to delete              rm

A copy counts only if it is the revision that was asked for, and a name without a revision means the main branch.
Where Hugging Face's cache lacks files of that branch, an earlier snapshot stands in until the hub can be reached.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple, get_args

from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.library.history import KnownModel, ModelHistory
from meshmoe.library.matching import Names, best_match, is_among, is_taken
from meshmoe.library.recommended import full_name, recommended_as, recommended_model
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.files.names import (
    COMMIT_CHARS_MIN,
    USUAL,
    AmbiguousModelError,
    HubName,
    choose_gguf,
    is_mmproj,
    parse_hub_name,
    quantization_of,
    stem_of,
)

type Place = Literal["bundled", "fetched", "served", "hub cache", "ollama", "lm studio", "peers", "created"]
"""Where a copy is, in falling precedence. ``served`` are the user's own files, and ``peers`` came from a mesh.

A ``created`` model precedes all others, but only under its exact name. `meshmoe.library.pinning` finds its files.
"""

DIGEST_CHARS = 16
"""The length of a digest that names a model."""

_DIGEST_CHARS_MIN = 12


@dataclass(frozen=True, slots=True)
class Copy:
    """A model's files in one place.

    Attributes:
        place: The kind of place.
        name: The name under which it is listed. For one from a hub, that is a `HubName`.
        path: What to open: its directory or its first GGUF file.
        directory: The directory with its files.
        is_complete: Whether its name selects a model of which no file is known to be missing.
        unsure: Missing files that would change the output if the model has them, which only the hub knows.
        aliases: Further short names.
        origin: The repository and the commit that it came from, if they are known.
        branches: In Hugging Face's cache, the branches and git tags at that commit. The main branch is empty.
        ggufs: The GGUF files among which a tag may select, relative to ``directory``.
        digests: The digests that nodes have computed for the models in ``directory``.
        pointer: The pointer from a download's name to its directory, if there is one.
        state: For weights from peers, the state directory of the node that received them.
        is_superseded: In Hugging Face's cache, whether no branch is at its commit while the main branch is at another.
        pulled_as: The short name with which a download was requested, if it was.
    """

    place: Place
    name: str
    path: Path
    directory: Path
    is_complete: bool = True
    unsure: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    origin: HubName | None = None
    branches: tuple[str, ...] = ()
    ggufs: tuple[str, ...] = ()
    digests: frozenset[str] = frozenset()
    pointer: Path | None = None
    state: Path | None = None
    is_superseded: bool = False
    pulled_as: str = ""

    @property
    def listed_name(self) -> str:
        """The name that the user knows it by, and that selects it."""
        return self.pulled_as or self.name

    @property
    def hub_name(self) -> HubName | None:
        """The name under which it was requested from a hub, if it was."""
        return parse_hub_name(self.name) if self.place in ("fetched", "hub cache") else self.origin


def find(text: str, copies: Sequence[Copy]) -> Copy | None:
    """Return the complete copy that a name stands for, or None. The name is a short one, a `HubName` or a URL.

    Raises:
        CheckpointError: The name fits several files of a repository, or is a URL of something else.
        RequestError: A short name fits several models.
    """
    created = (copy for copy in copies if copy.place == "created")
    if own := next((one for one in created if is_among(text, [one.name]) or is_taken(one.name, [text])), None):
        return own
    name = parse_hub_name(text)
    if name is None:
        model = recommended_model(text)
        own = _by_short_name(text, [copy for copy in copies if copy.is_complete], is_strict=model is not None)
        return own if own is not None or model is None else find(model.hub_name, copies)
    found = list(_by_hub_name(name, text.strip().lower(), copies))
    found = found or list(_superseded(name, copies))
    return min(found, key=lambda copy: (bool(copy.unsure), copy.name.lower() != str(name).lower()), default=None)


def _by_short_name(text: str, copies: Sequence[Copy], *, is_strict: bool = False) -> Copy | None:
    """Match a name without an owner by the API's rules. A download that was pulled by Ollama's name wins over it."""
    is_ollamas = is_among(text, (copy.name for copy in copies if copy.place == "ollama"))
    groups = []
    for place in get_args(Place.__value__):
        here = [copy for copy in reversed(copies) if copy.place == place]
        groups.append({copy.name: copy for copy in here if "@" in text or "@" not in copy.name})
        groups.append({alias: copy for copy in here for alias in copy.aliases if not is_ollamas})
    exact = {copy.name for copy in copies if copy.place in ("ollama", "created")}
    if (match := best_match(text, [Names(group, exact) for group in groups], is_strict=is_strict)) is None:
        return None
    found = groups[match[0]][match[1]]
    if found.place == "ollama":
        downloads = (copy for copy in copies if copy.place == "fetched")
        return next((copy for copy in downloads if is_taken(found.name, [copy.name, copy.pulled_as])), found)
    return found


def _by_hub_name(name: HubName, text: str, copies: Sequence[Copy]) -> Iterator[Copy]:
    is_downloaded = False
    for copy in copies:
        if copy.place == "ollama":
            if copy.name.lower() in (text, f"{text}:latest"):
                yield copy
            elif name.tag and copy.name.lower() == f"hf.co/{name}".lower():
                yield replace(copy, unsure=("mmproj",))
        elif copy.place == "lm studio":
            if copy.name.lower() == str(name).lower() or _is_default_file(copy, name):
                yield copy
        elif copy.place == "fetched" and copy.is_complete and _is_revision(copy, name):
            if (found := _in_download(copy, name.tag)) is not None:
                is_downloaded = True
                yield found
        elif copy.place == "hub cache" and not is_downloaded and _is_revision(copy, name):
            yield from _in_snapshot(copy, name)


def _is_default_file(copy: Copy, name: HubName) -> bool:
    """Return whether one of LM Studio's files is the one that a name without a tag would download."""
    return not name.tag and copy.name.lower() == f"{name}:{USUAL[0]}".lower()


def _superseded(name: HubName, copies: Sequence[Copy]) -> Iterator[Copy]:
    """Yield the models of a name in snapshots that the main branch has moved on from, newest first."""
    if name.revision:
        return
    for copy in of_repository(name, copies):
        if copy.is_superseded:
            for found in _in_snapshot(copy, name):
                yield replace(found, name=str(name), unsure=(*found.unsure, "the changes of a newer revision"))


def _is_revision(copy: Copy, name: HubName) -> bool:
    own = copy.hub_name
    if own is None or own.repository.lower() != name.repository.lower():
        return False
    if len(name.revision) >= COMMIT_CHARS_MIN and copy.origin and copy.origin.revision.startswith(name.revision):
        return True
    return name.revision.lower() in map(str.lower, (own.revision, *copy.branches))


def _in_download(copy: Copy, tag: str) -> Copy | None:
    """Match a tag to a download. One with another tag must have that very file, as the hub may have a closer match."""
    assert copy.hub_name is not None
    if copy.hub_name.tag.lower() == tag.lower():
        return copy
    if copy.hub_name.is_in_library:
        return None
    return copy if copy.ggufs and _is_exact(tag, copy.ggufs[0]) else None


def _is_exact(tag: str, file: str) -> bool:
    """Return whether a tag names a GGUF file exactly, unlike ``Q4_K_M`` for ``UD-Q4_K_M``."""
    return bool(tag) and tag.lower() in map(str.lower, (file, stem_of(file), quantization_of(file)))


def _in_snapshot(copy: Copy, name: HubName) -> Iterator[Copy]:
    if copy.is_complete and not name.tag:
        yield copy
        return
    try:
        file = choose_gguf(name.repository, copy.ggufs, name.tag)[0]
    except AmbiguousModelError:
        raise
    except CheckpointError:
        return
    if name.tag:
        tagged = str(HubName(name.repository, name.tag, name.revision))
        unsure = tuple(filter(is_mmproj, copy.unsure))
        if not _is_exact(name.tag, file):
            unsure += (f"a closer match for {name.tag}",)
        yield replace(copy, name=tagged, path=copy.directory / file, is_complete=True, unsure=unsure)


def of_repository(name: HubName, copies: Sequence[Copy]) -> list[Copy]:
    """Return all copies from a name's repository, whatever their tags and revisions, even unfinished ones."""
    from_hub = [copy for copy in copies if copy.place in ("fetched", "hub cache")]
    return [one for one in from_hub if one.hub_name and one.hub_name.repository.lower() == name.repository.lower()]


def revision_note(copy: Copy, copies: Sequence[Copy]) -> str:
    """Say which revision a download is, or nothing if this machine has no other revision of its model."""
    name = copy.hub_name
    if copy.place != "fetched" or name is None:
        return ""
    same = [one for one in of_repository(name, copies) if one.place == "fetched" and one.is_complete]
    if len({one.directory for one in same if one.hub_name and one.hub_name.tag.lower() == name.tag.lower()}) < 2:
        return ""
    commit = copy.origin.revision[:12] if copy.origin is not None else ""
    if name.revision:
        is_commit = commit.startswith(name.revision[:12])
        return f"earlier revision {commit}" if is_commit else f"revision {name.revision}"
    return f"latest revision {commit}".strip()


# -- the model of an earlier run ---------------------------------------------------------------------------------------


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
    for text in filter(None, (known.ref.hub_name, known.ref.name)):
        with suppress(CheckpointError, RequestError):
            if (copy := find(text, public)) is not None:
                found.append(copy.path)
    return list(dict.fromkeys(found))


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
    called = [known for known in history.models if known.is_named(flags.model, flags.path, is_on_disk=flags.is_on_disk)]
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
    with suppress(CheckpointError, RequestError):
        if paths and ((named := find(text, copies)) is None or named.path not in paths):
            return paths[0]
    return None


# -- deleting ----------------------------------------------------------------------------------------------------------


def removable(text: str, path: Path | None, copies: Sequence[Copy]) -> list[Copy]:
    """Return the download of the one model that a text names, and the copies from peers, complete or not.

    Names are matched more strictly than by `find`, because a mistake cannot be undone. ``path`` is the text as a
    resolved path, if that exists.

    Raises:
        RequestError: There is no such model (404), or there are several, or it is not meshmoe's (409).
    """
    ours = [copy for copy in copies if copy.place in ("fetched", "peers")]
    found = [copy for copy in ours if text and _is_called(copy, text)]
    found = [copy for copy in found if str(copy.hub_name).lower() == text.lower()] or found
    if not found and path is not None:
        found = [copy for copy in ours if copy.directory == path]
        if not found:
            raise RequestError(
                f"{text} was not fetched by meshmoe, so it is not deleted: remove it yourself", http_status=409
            )
    if not found and "/" in text and (same := find(text, ours)) is not None:
        found = [same]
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


def _is_called(copy: Copy, text: str) -> bool:
    """Return whether a text names a copy: in any case, and with or without owner and tag."""
    if copy.place == "peers" and len(text) >= _DIGEST_CHARS_MIN and copy.directory.name.startswith(text.lower()):
        return True
    names = {name.lower() for name in (copy.name, *copy.aliases)}
    if copy.hub_name is not None:
        full = {str(copy.hub_name).lower()}
        if not copy.hub_name.is_in_library and not (recommended_model(text) or recommended_as(text)):
            full.add(copy.hub_name.repository.lower())
        names |= full | {name.partition("/")[2] for name in full}
        if copy.hub_name.is_in_library and recommended_model(text) is not None:
            return False
    texts = (str(parse_hub_name(text) or text), full_name(text))
    return any(one.lower().removesuffix(":latest") in names for one in texts)
