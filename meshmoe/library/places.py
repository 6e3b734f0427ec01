"""Lists the models on this machine for `meshmoe.library.matching`, and chooses the directory for a download.

The places are meshmoe's downloads (in the data directory, in ``storage``, or wherever ``--to`` has put them), Hugging
Face's cache, Ollama's and LM Studio's stores, and the files that nodes have served or received. A download describes
itself, so it is found after a move. This module does not import torch.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import get_args
from urllib.parse import quote, unquote

import msgspec

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import CheckpointError, ConfigError, UnknownModelError
from meshmoe.core.files import at_home, model_path
from meshmoe.core.system import system
from meshmoe.library import hub_cache
from meshmoe.library.created import read_created
from meshmoe.library.finding import DIGEST_CHARS
from meshmoe.library.history import KnownModel, ModelHistory, read_history
from meshmoe.library.hub.reuse import Stock
from meshmoe.library.lm_studio import lm_studio_dirs, lm_studio_models
from meshmoe.library.matching import NAME_CHARS_MAX, Copy, Match, Place, loosest_for_command, of_repository, resolve
from meshmoe.library.pinning import download_roots, locate, pin_roots
from meshmoe.library.recommended import full_name, name_to_pull, recommended_as, recommended_model
from meshmoe.mesh.switching.records import FileDigests
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files import local, ownership
from meshmoe.model.files.names import (
    AmbiguousModelError,
    HubName,
    is_optional,
    listed,
    parse_hub_name,
    quantization_of,
    short_name_of,
    stem_of,
)
from meshmoe.model.files.ollama import ollama_dirs, ollama_models, read_modelfile
from meshmoe.model.files.replacements import replacement_of
from meshmoe.model.store.unit_names import MANIFEST_NAME, ORIGIN_FILE
from meshmoe.state.paths import (
    MODELS,
    USERS,
    data_dir,
    download_dirs,
    download_name,
    is_absent,
    name_of_store,
    state_dirs,
    stores_of,
)

logger = logging.getLogger(__name__)


class Note(msgspec.Struct):
    """Says that the node with this state directory has used a directory's model, and which digest that has."""

    state_dir: str
    digest: str


def notes_in(directory: Path) -> list[Note]:
    """Read the notes in a directory's `USERS`."""
    notes = []
    for path in (directory / USERS).glob("*.json"):
        with suppress(OSError, msgspec.MsgspecError):
            notes.append(msgspec.json.decode(path.read_bytes(), type=Note))
    return notes


# -- the listing -------------------------------------------------------------------------------------------------------


def own_models_dir() -> Path | None:
    """Return the directory that `remember` writes to. None for a user without a home directory."""
    with suppress(ConfigError):
        return data_dir() / MODELS
    return None


def list_copies(state: Path | None = None) -> list[Copy]:
    """List all models on this machine in falling precedence, if they can be read. ``state`` is a further node's."""
    bundled = bundled_model_dir()
    found = copies_in(own_models_dir(), (), hub_cache.folders(), ollama_dirs(), lm_studio_dirs())
    found.append(Copy("bundled", bundled.name, bundled, bundled))
    for one in dict.fromkeys(path.resolve() for path in (state, *state_dirs()) if path is not None):
        with suppress(OSError):
            found += _of_node(one)
    return found


def copies_in(
    models: Path | None,
    own: Sequence[Copy] = (),
    cached: Sequence[Path] = (),
    ollama: Sequence[Path] = (),
    lm_studio: Sequence[Path] = (),
) -> list[Copy]:
    """List the downloads, created models, the user's ``own``, and Hugging Face's, Ollama's and LM Studio's models."""
    found = [*([] if models is None else downloads(models)), *own]
    for folder in cached:
        with suppress(OSError):
            found += _of_cache(folder)
    found += [Copy("ollama", name, path, path.parent, is_exact=True) for name, path in ollama_models(ollama).items()]
    for name, path in lm_studio_models(lm_studio).items():
        found.append(Copy("lm studio", name, path, path if path.is_dir() else path.parent, hub_name=_hub_name(name)))
    paths = {copy.name: copy.path for copy in reversed(found) if copy.is_complete}
    for one in read_created(models):
        found.append(Copy("created", one.name, paths.get(one.source, Path(one.path)), is_exact=True, created=one))
    found.sort(key=lambda copy: get_args(Place.__value__).index(copy.place))
    others = [copy for copy in found if copy.place != "ollama" and copy.is_complete]
    return [replace(copy, is_complete=False) if _hides_another(copy, others) else copy for copy in found]


def _hides_another(copy: Copy, others: Sequence[Copy]) -> bool:
    """Return whether a copy is Ollama's and cannot be served, while its name also stands for a known replacement."""
    if copy.place != "ollama":
        return False
    repositories = (other.name.partition(":")[0].lower() for other in others)
    has_another = recommended_model(copy.name) is not None or replacement_of(copy.name).lower() in repositories
    return has_another and not _can_serve(copy.path)


def replacement_for(name: str, path: Path) -> str:
    """Return the download that is known to replace one of Ollama's models, if that cannot be served."""
    replacement = replacement_of(name)
    return replacement if replacement and not _can_serve(path) else ""


def _can_serve(blob: Path) -> bool:
    from meshmoe.model.gguf.screening import is_servable  # imports NumPy, which most listings do not need

    return is_servable(blob)


def downloads(models: Path) -> list[Copy]:
    """List the downloads, given the directory that `remember` writes to.

    Whole models come before those with only some experts, and then those that a pointer leads to come first.
    """
    roots = download_roots(models)
    named: dict[tuple[str, Path], Path | None] = {}
    for name, directory, link in _pointed(roots):
        named.setdefault((name, directory), link)
    own = []
    for path in (path for root in roots for path in sorted(root.glob("*"))):
        with suppress(OSError):
            directory = Path(os.path.realpath(path))  # `Path.resolve` raises `RuntimeError` for a loop of links
            taken = {name.lower() for name, other in named if other == directory}
            names = list(local.read_record(directory))
            if not names and not taken and (origin := local.origin_of(directory)) is not None:
                names = [str(HubName(origin.repository, origin.tag))]
            named |= {(name, directory): None for name in names if name.lower() not in taken}
            if not names and not taken and directory.is_dir() and not local.is_unfinished(directory):
                own.append(Copy("served", path.name, directory, directory))
    found = []
    for (name, directory), pointer in named.items():
        with suppress(OSError, CheckpointError):
            if (parsed := parse_hub_name(name)) is not None:
                found.append(_download(parsed, directory, pointer))
    found.sort(key=lambda copy: os.path.exists(copy.directory / MANIFEST_NAME))  # noqa: PTH110 - it never raises
    return found + own


def _pointed(roots: Sequence[Path]) -> Iterator[tuple[str, Path, Path]]:
    """Yield the name, the directory and the pointer of each download that a pointer leads to."""
    for pointer in (pointer for root in roots for pointer in sorted(root.glob("*/*"))):
        with suppress(OSError, CheckpointError):
            owner = pointer.parent
            if owner.is_symlink() or (owner / ORIGIN_FILE).exists() or (owner / MANIFEST_NAME).exists():
                continue  # a model's directory
            name = parse_hub_name(f"{owner.name}/{unquote(pointer.name)}")
            if name is None or (place := system.read_pointer(pointer)) is None:
                continue
            moved = owner.parent / place.name  # pointers are absolute, and may have been moved with their directories
            if not place.exists() and place.parent.name == MODELS:
                origin = local.origin_of(moved)
                place = moved.resolve() if origin is None or origin.repository == name.repository else place
            if place.is_dir():
                yield str(name), place, pointer


def _download(name: HubName, directory: Path, pointer: Path | None) -> Copy:
    path = None
    with suppress(AmbiguousModelError):  # no record says which of several models it is
        path = local.fetched_model(directory, name)
    files = local.read_record(directory).get(str(name), ())
    origin = local.origin_of(directory)
    if origin is not None and origin.tag != name.tag and stem_of(origin.tag) != stem_of(name.tag):
        origin = HubName(origin.repository)  # the commit is that of another model in the directory
    model = recommended_as(str(name))
    return Copy(
        "fetched",
        str(name),
        path or directory,
        directory,
        is_complete=path is not None,
        short_name=model.name if model is not None and local.pulled_as(directory) == model.name else "",
        aliases=(directory.name, download_name(directory)),
        hub_name=name,
        origin=origin,
        ggufs=tuple(file for file in files if file.lower().endswith(".gguf")),
        digests=frozenset(note.digest for note in notes_in(directory)),
        pointer=pointer,
    )


def _recorded(path: Path) -> tuple[str, list[str]]:
    """Return the name under which a model's directory or first GGUF file was downloaded, and its files."""
    is_file = path.is_file()
    record = local.read_record(path.parent if is_file else path)
    found = [(name, files) for name, files in record.items() if not is_file or path.name in files]
    return found[0] if len(found) == 1 or (found and is_file) else ("", [])


def full_name_of(path: Path) -> str:
    """Return the name in the catalog of the model at a path, or nothing if it is the user's own or Ollama's. Blocks."""
    path = model_path(path)
    if name := _recorded(path)[0] or (name_of_store(path) if local.is_store(path) else ""):
        return name
    if (snapshot := path if local.is_snapshot(path) else local.snapshot_of(path)) is not None:
        repository = hub_cache.repository_of_folder(snapshot.parents[1])
        tag = "" if path == snapshot else quantization_of(path.name) or stem_of(path.name)
        return str(HubName(repository, tag, min(hub_cache.branches_of(snapshot), default="")))
    in_lm_studio = lm_studio_models(place for place in lm_studio_dirs() if path.is_relative_to(place))
    return next((name for name, model in in_lm_studio.items() if model == path), "")


def file_digests_of(path: Path) -> FileDigests:
    """Return what the publisher listed for the download at a path. It is empty for any other model. Blocks."""
    written = ownership.written_digests(path.parent if path.is_file() else path)
    digests = {file: written.get(file, "") for file in _recorded(path)[1]}
    weights = [file for file in digests if file.lower().endswith((".gguf", ".safetensors")) and not is_optional(file)]
    if not weights or not all(digests[file] for file in weights):
        return FileDigests()
    others = [digest for file, digest in digests.items() if file not in weights]
    return FileDigests.of([digests[file] for file in weights], others)


def note_pulled(text: str, directory: Path) -> None:
    """Have lists show a download under the recommended model's name ``text``. Any other text changes nothing."""
    if (model := recommended_model(text)) is not None:
        with suppress(OSError):
            (directory / local.PULLED_FILE).write_text(model.name, "utf-8")


def served_copies(history: ModelHistory) -> list[Copy]:
    """List the models that a node has served from files which are still there, the most recent first."""
    found = []
    for known in filter(KnownModel.has_files, reversed(history.models)):
        path = Path(known.path)
        if "/" in known.ref.name and not known.ollama_name:  # Its own place lists it, under the name that it has now.
            continue
        directory = path.parent if path.is_file() else path
        found.append(Copy("served", known.ref.name, path, directory, digests=frozenset({known.ref.digest})))
    return found


def _of_node(state: Path) -> Iterator[Copy]:
    yield from served_copies(read_history(state))
    yield from stores_in(state)


def stores_in(state: Path) -> Iterator[Copy]:
    """Yield the weights that a node has received from its mesh, and its parts of unfinished downloads."""
    history = read_history(state)
    for store in stores_of(state):
        is_whole = re.fullmatch("[0-9a-f]{40}", store.name) is not None and (store / MANIFEST_NAME).is_file()
        origin = None if is_whole else local.origin_of(store)  # of this node's part of a download
        if store.is_symlink() or not (is_whole or origin):
            continue
        seen = history.of_digest(store.name)
        on_hub = HubName(origin.repository, origin.tag) if origin else parse_hub_name(seen.ref.hub_name if seen else "")
        aliases = (store.name[:DIGEST_CHARS], *([seen.ref.name] if seen is not None else []))
        name = name_of_store(store) or aliases[0]
        if "@" in name:
            on_hub = parse_hub_name(name)
        elif origin is not None and "/" not in name:  # An earlier release has begun it, and left the owner out.
            name = str(on_hub)
        yield Copy("peers", name, store, store.resolve(), is_whole, aliases=aliases, hub_name=on_hub, state=state)


def _of_cache(folder: Path) -> Iterator[Copy]:
    repository = hub_cache.repository_of_folder(folder)
    for snapshot in hub_cache.list_snapshots(folder):
        branches = hub_cache.branches_of(snapshot)
        path = None
        with suppress(AmbiguousModelError):  # a tag may select one
            path = hub_cache.model_in_snapshot(snapshot, "", repository)
        name = HubName(repository, "", min(branches, default=snapshot.name[:12]))
        yield Copy(
            "hub cache",
            str(name),
            path or snapshot,
            snapshot,
            is_complete=path is not None,
            unsure=hub_cache.unsure_files(snapshot),
            hub_name=name,
            origin=HubName(repository, "", snapshot.name),
            branches=branches,
            is_superseded=not branches and (folder / "refs/main").is_file(),
            ggufs=tuple(file for file in local.visible_files(snapshot) if file.lower().endswith(".gguf")),
        )


def stock_for(directory: Path) -> Stock:
    """Collect the files that a download into a directory need not get from the hub.

    In a directory of the user's choice they are copied, because the user may go on to change them.
    """
    files = [blob for ollama in ollama_dirs() for blob in ollama.glob("blobs/sha256-*")]
    if (models := own_models_dir()) is not None:
        files += [file for root in pin_roots(models) for file in root.glob("[!.]*/[!.]*")]
    for place in dict.fromkeys(
        one.directory for one in list_copies() if one.place in ("fetched", "hub cache", "lm studio")
    ):
        files += [place / name for name in local.visible_files(place)] if local.is_snapshot(place) else place.glob("*")
        if place != directory.resolve():  # an update may have been staged there before a mesh began to need the place
            files += place.glob(f"{local.STAGING}/[!.]*")
    return Stock(files, may_link=_is_our_choice(directory))


# -- from a command's argument to a path -------------------------------------------------------------------------------


def repository_of(named: str) -> str:
    """Convert a hub URL to the form ``owner/name[:tag][@revision]``. Any other text is only stripped."""
    return str(parse_hub_name(named) or named.strip())


def is_short_name(text: str) -> bool:
    """Return whether an argument can only be a name without an owner, and not a path (existing or not) or a URL."""
    is_word = re.fullmatch(r"\w[^/\\]*", text) is not None and not text.lower().endswith(".gguf")
    return is_word and not any(os.path.lexists(at_home(part)) for part in (text, text.rpartition(":")[0] or text))


def _copies_for(text: str) -> list[Copy]:
    """List the models that an argument may mean. A name on a hub means all files, and not a node's part of them."""
    return [copy for copy in list_copies() if copy.place != "peers" or "/" not in full_name(text)]


def find_part(text: str) -> Copy | None:
    """Find the weights that a node on this machine has received of the model with some name."""
    return resolve(text, [copy for copy in list_copies() if copy.place == "peers"], loosest_for_command(text))


def find_named(text: str, loosest: Match | None = None) -> Copy | None:
    """`resolve` a command's argument among the models on this machine."""
    return resolve(text, _copies_for(text), loosest_for_command(text) if loosest is None else loosest)


def modelfile_named(name: str, weights: Path) -> Modelfile | None:
    """Return the Modelfile that a name has in Ollama's store, if it is one of the names of these weights. Blocks.

    Raises:
        MeshmoeError: It is damaged, or the name fits several of them.
    """
    if not name or weights.parent.name != "blobs":
        return None
    found = resolve(name, copies_in(None, ollama=[weights.parents[1]]), among=lambda one: one.path.name == weights.name)
    return None if found is None else read_modelfile(found.name, weights)


def find_model(named: str) -> Path:
    """Resolve a model argument to a path: as a path, as ``DIRECTORY:TAG``, or else as a name.

    An unfinished download is returned if there is nothing else, because opening it reports what is missing.

    Raises:
        CheckpointError: The name is ambiguous, no such model is on this machine, or the path is not valid UTF-8.
    """
    if "\N{REPLACEMENT CHARACTER}" in os.fsencode(named).decode("utf-8", "replace"):
        raise CheckpointError(
            f"{ascii(os.fsencode(named))[1:]} is not UTF-8 text, as the path of a model must be: rename it"
        )
    if (on_disk := _split_path(named)) is not None:
        return _model_at(*on_disk)
    name = parse_hub_name(named)
    if name is None and not is_short_name(named):
        return at_home(named)
    copies = _copies_for(named)
    if (found := resolve(named, copies, loosest_for_command(named))) is not None:
        if found.is_superseded and found.unsure:
            warn_unsure(found, f"`meshmoe pull {found.name}` updates it")
        return _weights_of(found)
    if name is None:
        if (model := recommended_model(named)) is None:
            raise unknown_name(named)
        name = _hub_name(model.hub_name)
    for copy in of_repository(name, copies):
        if copy.name.lower() == str(name).lower() and local.is_unfinished(copy.directory):
            return copy.directory
    raise CheckpointError(
        f"there is no directory {named}, and no such model was fetched: `meshmoe pull {named}` gets it"
        + _other_copies(name, copies)
    )


def _weights_of(copy: Copy) -> Path:
    path = copy.path if copy.created is None else locate(data_dir() / MODELS, copy.created, copy.path)
    if path is None:
        raise CheckpointError(f"the weights of {copy.name} are not on this machine: give the model that it came from")
    return path


def why_not_shared(name: str, weights: Path) -> str:
    """Explain why a created model cannot be a mesh's model, which would lack its preset."""
    return (
        f"{name} is a created model, whose Modelfile only requests for that name get: give its weights, "
        f"{system.shell_word(str(weights))}, which those requests then use"
    )


def name_to_download(named: str, *, unless_unsure: bool = False) -> str | None:
    """Return the name to ask the hub for, or None if a model argument needs nothing from there.

    A copy that may lack files is completed from the hub, except in offline mode or with ``unless_unsure``.

    Raises:
        CheckpointError: The name is a created model's, or fits several here, or in offline mode only other revisions.
    """
    name = parse_hub_name(named)
    if _split_path(named) is not None or (name is None and not is_short_name(named)):
        return None
    copies = _copies_for(named)
    try:
        found = resolve(named, copies, loosest_for_command(named))
    except AmbiguousModelError:
        if name is None or name.tag or hub_cache.is_offline():
            raise
        return str(name)  # the hub may have the default quantization, which is not among those in the cache
    if found is not None and found.created and not unless_unsure:
        raise CheckpointError(why_not_shared(found.name, _weights_of(found)))
    if found is None and name is None and (recommended_model(named) or not hub_cache.is_offline()):
        name = name_to_pull(named)
    if found is not None and found.unsure and not unless_unsure:
        if not hub_cache.is_offline():
            return str(name or found.name)
        if not found.is_superseded:  # `find_model` warns of that
            warn_unsure(found, "$HF_HUB_OFFLINE is set")
    if found is not None or name is None:
        return None
    if hub_cache.is_offline() and (others := _other_copies(name, copies)):
        raise CheckpointError(f"{name} is not complete on this machine: unset $HF_HUB_OFFLINE to download it{others}")
    return str(name)


def needs_download(named: str) -> bool:
    """Return whether a model argument names a model on the hub of which this machine has no complete copy."""
    return name_to_download(named, unless_unsure=True) is not None


def warn_unsure(copy: Copy, why: object) -> None:
    """Tell the user that a copy is used although the hub could not be asked whether it has all files."""
    logger.warning("using %s without %s, which the hub may have: %s", copy.path, " and ".join(copy.unsure), why)


def unknown_name(text: str, elsewhere: str = "") -> CheckpointError:
    """Build the error for a short name that no model has. ``elsewhere`` says where else it is missing."""
    from meshmoe.library.choosing import what_fits  # too slow to import for a name that is known

    names = {copy.name for copy in list_copies() if copy.is_complete}
    where = f"on this machine {elsewhere}".strip()
    return UnknownModelError(
        f"no model named {text[:NAME_CHARS_MAX]!r} is {where}: give a path, one of {listed(names)}, or a model "
        f"to download, by its OWNER/NAME on Hugging Face, its name in Ollama's library or a recommended name; "
        f"{what_fits()}"
    )


def _other_copies(name: HubName, copies: Sequence[Copy]) -> str:
    others = {copy.name for copy in of_repository(name, copies) if copy.is_complete}
    return f"; this machine has {listed(others)}" if others else ""


def _split_path(named: str) -> tuple[Path, str] | None:
    """Split ``PATH`` or ``DIRECTORY:TAG`` into path and tag. Returns None if the path does not exist."""
    directory, _, tag = named.rpartition(":")
    with suppress(OSError):  # a URL may be longer than a file name can be
        if at_home(named).exists():
            return at_home(named), ""
        if directory and tag and not tag.startswith(("/", "\\")) and at_home(directory).is_dir():
            return at_home(directory), tag
    return None


def _model_at(path: Path, tag: str) -> Path:
    """Select the model at a path, which may be a folder of the hub's cache."""
    local.finish_commit(path)
    snapshots = [] if (path / "config.json").exists() else hub_cache.list_snapshots(path)
    for snapshot in snapshots:
        if (found := hub_cache.model_in_snapshot(snapshot, tag, str(path))) is not None:
            return found
    place = snapshots[0] if snapshots else path
    return local.gguf_in(place, tag, str(path)) if tag else place


# -- where a download goes ---------------------------------------------------------------------------------------------


def place_for(named: str) -> Path:
    """Return the directory for a model from the hub: the one that it is already in, or one that no other model uses."""
    models = download_dirs()[0]
    name = _hub_name(named)
    copies = [copy for copy in downloads(data_dir() / MODELS) if copy.place == "fetched"]
    if own := [copy for copy in copies if copy.name.lower() == str(name).lower()]:
        return min(own, key=lambda copy: not copy.is_complete).directory
    owner, _, short = name.repository.rpartition("/")
    owner = owner.replace("/", "-")
    words = [stem_of(name.tag)] if name.tag.lower().endswith(".gguf") else [short, name.tag]
    plain = re.sub(r"[^\w.-]+", "-", "-".join(filter(None, [*words, name.revision])))
    taken = {*map(system.read_pointer, (data_dir() / MODELS).glob("*/*")), *(copy.directory for copy in copies)}
    taken.discard(system.read_pointer(_pointer_of(name)))
    # A directory's name selects its model too, so it must not be a short name that means another one.
    is_misleading = name.is_in_library and (short_name_of(name) == str(name) or recommended_model(plain) is not None)
    for place in (models / plain, models / f"{owner}-{plain}")[is_misleading:]:
        if place.resolve() not in taken:
            return place
    return models / f"{owner}-{plain}-{hashlib.sha256(str(name).encode()).hexdigest()[:8]}"


def place_beside(named: str, directory: Path) -> Path | None:
    """Return where to download an update while its directory is needed, or None if the user has chosen that one."""
    if not _is_our_choice(directory):
        return None
    name = str(_hub_name(named)).lower()
    begun = {copy.directory for copy in downloads(data_dir() / MODELS) if copy.name.lower() == name}
    begun.discard(directory.resolve())
    places = (download_dirs()[0] / f"{download_name(directory.resolve())}+{number}" for number in count(2))
    return next(place for place in places if is_absent(place) or local.is_unfinished(place) or place.resolve() in begun)


def keep_as_revision(named: str, directory: Path) -> str:
    """Name a download after its commit, because an update has taken over its name. Returns the new name."""
    name = _hub_name(named)
    origin = local.origin_of(directory)
    commit = origin.revision[:12] if origin is not None else ""
    kept = str(HubName(name.repository, name.tag, commit or "earlier"))
    ownership.rename(directory, str(name), kept)
    remember(kept, directory)
    shutil.rmtree(directory / local.STAGING, ignore_errors=True)
    return kept


def require_mounted(named: str) -> None:
    """Refuse to download a model again that was fetched to a drive which does not seem to be mounted now.

    That is so if its directory is an empty mount point, or if the directory above it is missing or empty.

    Raises:
        CheckpointError: The model's name leads to such a place.
    """
    place = system.read_pointer(_pointer_of(_hub_name(named)))
    if place is None or any(place.is_relative_to(root.resolve()) for root in download_dirs()):
        return
    if is_absent(place if place.exists() else place.parent):
        raise CheckpointError(
            f"{named} was fetched to {place}, which is missing: mount its drive, or download it again with "
            f"`meshmoe pull {named}`"
        )


def fetched_into(directory: Path, named: str) -> Path | None:
    """Return the complete model that was downloaded into a directory under a name, or None."""
    return local.fetched_model(directory, _hub_name(named))


def remember(named: str, directory: Path) -> None:
    """Let `find_model` find a downloaded model by its name. Does nothing if the data directory is not writable."""
    with suppress(OSError, ConfigError):
        pointer = _pointer_of(_hub_name(named))
        pointer.parent.mkdir(parents=True, exist_ok=True)
        system.write_pointer(pointer, directory)


def own_pointer(named: str, directory: Path) -> Path | None:
    """Return the pointer from a model's name to a directory, if that is a directory which meshmoe has chosen."""
    with suppress(ConfigError):  # a user without a home directory
        for copy in downloads(data_dir() / MODELS) if _is_our_choice(directory) else ():
            if (copy.name.lower(), copy.directory) == (named.lower(), directory.resolve()):
                return copy.pointer
    return None


def _is_our_choice(directory: Path) -> bool:
    with suppress(ConfigError):  # a user without a home directory
        return directory.resolve().parent in map(Path.resolve, download_dirs())
    return False


def _hub_name(named: str) -> HubName:
    return parse_hub_name(named) or HubName(named)


def _pointer_of(name: HubName) -> Path:
    """Return the pointer, a symbolic link where there are such, from a model's name to its directory."""
    owner, _, rest = str(name).partition("/")
    link = data_dir() / MODELS / owner / system.file_name(quote(rest, safe=":@"))
    # The hub ignores letter case, so another spelling must not become a second download.
    spellings = (one for one in link.parent.parent.glob("*/*") if str(one).lower() == str(link).lower())
    return link if os.path.lexists(link) else next(spellings, link)
