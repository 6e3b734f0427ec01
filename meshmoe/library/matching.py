"""The one function that decides which model a name means, for every command, API and node: `resolve`. It does no I/O.

A model that has exactly the name always wins, wherever it is stored.

Letter case does not matter, and neither do Ollama's ``hf.co/`` prefix and ``:latest`` suffix. A model that Ollama has
named, or that was created, answers to that name alone. For one from Hugging Face, the owner and the tag may be left
out, but one that is given must be right: ``Other/Name`` is never answered by ``Owner/Name``. A name without a revision
means the main branch. As a last resort, a name is read as one from Ollama's library, where ``qwen3:4b`` means
``Qwen3-4B`` in any format. A recommended name never means another quantization than its own.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import IntEnum
from pathlib import Path
from typing import Literal

from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.library.created import CreatedModel
from meshmoe.library.recommended import RecommendedModel, full_name, recommended_model
from meshmoe.model.files import names as hub
from meshmoe.model.files.names import LIBRARY_HOST, USUAL, AmbiguousModelError, HubName, listed, quantization_of
from meshmoe.model.files.ollama import is_registry_off

type Place = Literal[
    "fetched", "created", "served", "hub cache", "ollama", "lm studio", "bundled", "peers", "mesh", "member", "former"
]
"""Where a model is. ``served`` are the user's own files, and ``peers`` are weights that a node has received.

The last three are only names: of a shared model, of another member's model, and of one that was shared earlier.
"""

DEFAULT_NAME = "default"
"""Means the shared model, or else the one that was last run. So does an empty name."""

NAME_CHARS_MAX = 200

_LIBRARY = f"{LIBRARY_HOST}/"

_HOST = re.compile(r"\A(?:https?://)?(?:hf\.co|huggingface\.co)/", re.IGNORECASE)

_LIBRARY_PREFIX = re.compile(r"\A(?:https?://)?(?:ollama\.com|registry\.ollama\.ai)/(?:library/)?")

_OLLAMA_LIBRARY = {
    "all-minilm": "all-minilm-l6-v2",
    "bge-large": "bge-large-en-v1.5",
    "embeddinggemma": "embeddinggemma-300m",
    "granite-embedding": "granite-embedding-30m-english",
    "granite-embedding:30m": "granite-embedding-30m-english",
    "granite-embedding:278m": "granite-embedding-278m-multilingual",
    "mxbai-embed-large": "mxbai-embed-large-v1",
    "nomic-embed-text": "nomic-embed-text-v1.5",
    "snowflake-arctic-embed2": "snowflake-arctic-embed-l-v2.0",
}
"""The models behind Ollama's names. A similar name is not enough: another version's vectors do not fit an index."""

_FORMAT = re.compile(r"([-._](gguf|b?f(p?16|32)|i?q\d\w*))+\Z")


class Match(IntEnum):
    """How closely a name matches a model, from the closest on."""

    EXACT = 0
    FULL = 1
    """With or without ``:latest``, or by the short name of a recommended model."""
    ALIAS = 2
    """By another way to write its tag or revision, or by one of its `Copy.aliases`."""
    NO_OWNER = 3
    NO_TAG = 4
    SIMILAR = 5


@dataclass(frozen=True)
class Copy:
    """A model in one place, under one name.

    Attributes:
        place: The kind of place.
        name: Its full name. For one from a hub, that is a `HubName`.
        path: What to open: its directory or its first GGUF file. For a created model, that is its source's.
        directory: The directory with its files.
        is_complete: Whether its name selects a model of which no file is known to be missing.
        is_exact: Whether neither the owner nor the tag of its name may be left out.
        short_name: The recommended model's name with which it was downloaded, if any.
        aliases: The names of its directory.
        hub_name: The name under which it was requested from a hub, if it was.
        origin: The repository and the commit that it came from, if they are known.
        unsure: Missing files that would change the output if the model has them, which only the hub knows.
        branches: In Hugging Face's cache, the branches and git tags at that commit. The main branch is empty.
        is_superseded: In that cache, whether no branch is at its commit while the main branch is at another.
        ggufs: The GGUF files among which a tag may select, relative to ``directory``.
        digests: The digests that nodes have computed for the models in ``directory``.
        pointer: The pointer from a download's name to its directory, if there is one.
        state: For weights from peers, the state directory of the node that received them.
        created: The record of a created model.
        digest: For a name of a shared or former model, that model's digest.
        precedes_shared: Whether it is Ollama's, and the mesh shares its weights without its Modelfile.
    """

    place: Place
    name: str
    path: Path = Path()
    directory: Path = Path()
    is_complete: bool = True
    is_exact: bool = False
    short_name: str = ""
    aliases: tuple[str, ...] = ()
    hub_name: HubName | None = None
    origin: HubName | None = None
    unsure: tuple[str, ...] = ()
    branches: tuple[str, ...] = ()
    is_superseded: bool = False
    ggufs: tuple[str, ...] = ()
    digests: frozenset[str] = field(default=frozenset(), compare=False)
    pointer: Path | None = None
    state: Path | None = None
    created: CreatedModel | None = None
    digest: str = ""
    precedes_shared: bool = False

    @property
    def listed_name(self) -> str:
        """The name that the user knows it by. For a model from Ollama's registry, that is Ollama's if it is free."""
        if not self.name.startswith(_LIBRARY):
            return self.short_name or self.name
        tagged = self.name if re.search("[:@]", self.name) else f"{self.name}:latest"
        short = tagged.removeprefix(_LIBRARY) if self.name.count("/") == 1 else tagged
        return self.name if recommended_model(short) else short


def without_host(name: str) -> str:
    """Remove the hub's host from the start of a name."""
    return _HOST.sub("", name.strip())


def _normalized(name: str) -> str:
    """Return the form in which names are compared."""
    return _LIBRARY_PREFIX.sub(_LIBRARY, without_host(name).lower().removesuffix(":latest"))


def exact_form(name: str) -> str:
    """Return the form in which two names are the same. A file's ``mine`` is not Ollama's ``mine:latest``."""
    return _normalized(name) if "/" in without_host(name) else name.strip().lower()


def is_default(name: str | None) -> bool:
    """Return whether a name means the mesh's model, whichever that is."""
    return _normalized(name or "") in ("", DEFAULT_NAME)


def is_among(name: str, names: Iterable[str]) -> bool:
    """Return whether a name is one of ``names`` in full."""
    return _normalized(name) in map(_normalized, names)


def _forms(copy: Copy) -> Iterator[tuple[Match, str]]:
    """Yield the ways to write a model's name."""
    whole = _normalized(copy.name)
    is_pulled = whole.startswith(_LIBRARY)
    names = [copy.name, copy.listed_name]
    if copy.created or copy.precedes_shared or (is_pulled and copy.listed_name != copy.name):
        names.append(_normalized(copy.listed_name).removeprefix(_LIBRARY))
    yield from ((Match.EXACT, exact_form(name)) for name in names)
    yield Match.FULL, whole
    is_ollamas = copy.is_exact or copy.name.endswith(":latest") or (":" in whole and "/" not in whole)
    if is_pulled or (is_ollamas and not _HOST.match(copy.name)):
        return
    yield from ((Match.ALIAS, _normalized(alias)) for alias in copy.aliases)
    yield Match.NO_OWNER, whole.partition("/")[2]
    yield Match.NO_OWNER, whole.partition("/")[2].replace(":", "-")  # the name of a download's directory
    if "@" not in whole:
        repository = whole.partition(":")[0]
        short = repository.split("/", 1)[-1]
        yield from ((Match.NO_TAG, repository), (Match.NO_TAG, short), (Match.SIMILAR, _FORMAT.sub("", short)))


class Names:
    """Models in falling precedence, indexed by every way to write their names. Keep it to resolve many names."""

    def __init__(self, copies: Iterable[Copy] = ()) -> None:
        self.copies: list[Copy] = []
        self.by_form: dict[tuple[Match, str], list[Copy]] = {}
        for copy in copies:
            self.add(copy)

    def add(self, copy: Copy) -> None:
        """Add a model. If it is incomplete or its name has an `owner`, only its tag or revision can select it."""
        self.copies.append(copy)
        # A node remembers a download under the name of its directory, which must lead to the download's update.
        is_remembered = copy.place in ("peers", "former") or (copy.place == "served" and bool(copy.digests))
        is_alias = is_remembered and (Match.ALIAS, _normalized(copy.name)) in self.by_form
        if copy.is_complete and not is_alias and self.owner(copy.name) is None:
            for form in set(_forms(copy)):
                self.by_form.setdefault(form, []).append(copy)

    def owner(self, name: str) -> Copy | None:
        """Return the model that has taken a name, so that no other can be listed under it."""
        return next(iter(self.by_form.get((Match.EXACT, exact_form(name)), ())), None)


def resolve(
    asked: str,
    models: Names | Iterable[Copy],
    loosest: Match = Match.SIMILAR,
    among: Callable[[Copy], bool] = lambda _: True,
) -> Copy | None:
    """Return the model that a name or a URL means, or None. The closest match wins, and then the earliest place.

    Raises:
        RequestError: Several models in one place match equally well.
        AmbiguousModelError: The name fits several files in Hugging Face's cache.
    """
    names = models if isinstance(models, Names) else Names(models)
    model = recommended_model(_normalized(asked))
    for match, candidates in _candidates(asked, names):
        if match > loosest:
            break
        found = [copy for copy in candidates if among(copy) and (model is None or _may_be(model, copy.name))]
        rivals = {copy.digest or copy.name: copy.name for copy in found if copy.place == found[0].place}
        if len(rivals) > 1 and match > Match.ALIAS:
            what = f"the name {asked!r} fits several models: use one of {listed(rivals.values())}"
            raise RequestError(what, param="model", code="model_ambiguous")
        if found:
            return found[0]
    return None


def loosest_for_command(text: str) -> Match:
    """Return how loosely a command matches a name. One that says what to download never means a similar model."""
    return Match.NO_OWNER if "/" in full_name(text) else Match.SIMILAR


def _candidates(asked: str, names: Names) -> Iterator[tuple[Match, Iterable[Copy]]]:
    """Yield the models that a name may mean, the closest matches first."""

    def written_as(match: Match, text: str) -> tuple[Match, Iterable[Copy]]:
        return match, names.by_form.get((match, text), ()) if text else ()

    whole = _normalized(asked)
    yield written_as(Match.EXACT, exact_form(asked))
    yield written_as(Match.FULL, whole)
    yield written_as(Match.FULL, _normalized(full_name(whole)))
    yield Match.ALIAS, _by_hub_name(full_name(asked), names.copies)
    yield from (written_as(match, whole) for match in (Match.ALIAS, Match.NO_OWNER, Match.NO_TAG))
    yield written_as(Match.SIMILAR, _OLLAMA_LIBRARY.get(whole, whole.replace(":", "-")))


def _may_be(model: RecommendedModel, name: str) -> bool:
    """Return False if the quantization in a name shows that it is not a recommended model."""
    own = model.hub_name.partition(":")[2].lower()
    file = _normalized(name).partition("@")[0].rpartition("/")[2].replace(":", "-")
    stated = quantization_of(file).removesuffix("-gguf").removeprefix("ud-")
    return not stated or stated in ([own.removeprefix("ud-")] if own else map(str.lower, USUAL))


def _by_hub_name(text: str, copies: Iterable[Copy]) -> Iterator[Copy]:
    """Yield the copy with the tag and the revision of a hub's name, or else those that the hub may have to complete.

    Where Hugging Face's cache lacks files of the main branch, an earlier snapshot stands in.
    """
    name = None
    with suppress(CheckpointError):  # the URL of something else names no model
        name = hub.parse_hub_name(text)
    if name is None:
        return
    unsure = []
    for copy in sorted(of_repository(name, copies), key=lambda one: one.is_superseded):
        is_earlier = copy.is_superseded and not name.revision
        if (found := _with_tag(copy, name) if is_earlier or _is_revision(copy, name.revision) else None) is None:
            continue
        if is_earlier:
            found = replace(found, name=str(name), unsure=(*found.unsure, "the changes of a newer revision"))
        if not found.unsure:
            yield found
            return
        unsure.append(found)
    yield from unsure


def of_repository(name: HubName, copies: Iterable[Copy]) -> list[Copy]:
    """Return all downloads from a name's repository, whatever their tags and revisions, even unfinished ones."""
    wanted = name.repository.lower()
    return [
        one for one in copies if one.place != "peers" and one.hub_name and one.hub_name.repository.lower() == wanted
    ]


def _is_revision(copy: Copy, revision: str) -> bool:
    assert copy.hub_name is not None
    if len(revision) >= hub.COMMIT_CHARS_MIN and copy.origin and copy.origin.revision.startswith(revision):
        return True
    return revision.lower() in map(str.lower, (copy.hub_name.revision, *copy.branches))


def _with_tag(copy: Copy, name: HubName) -> Copy | None:
    """Match a name's tag. A download with another tag must have that very file, as the hub may have a closer match."""
    assert copy.hub_name is not None
    if copy.place == "hub cache" and (name.tag or not copy.is_complete):
        return _in_snapshot(copy, name)
    tag = name.tag or (USUAL[0] if copy.place == "lm studio" and copy.hub_name.tag else "")
    has_file = not name.is_in_library and any(_is_exact(tag, file) for file in copy.ggufs[:1])
    return copy if copy.is_complete and (has_file or tag.lower() == copy.hub_name.tag.lower()) else None


def _is_exact(tag: str, file: str) -> bool:
    """Return whether a tag names a GGUF file exactly, unlike ``Q4_K_M`` for ``UD-Q4_K_M``."""
    return bool(tag) and tag.lower() in map(str.lower, (file, hub.stem_of(file), quantization_of(file)))


def _in_snapshot(copy: Copy, name: HubName) -> Copy | None:
    try:
        file = hub.choose_gguf(name.repository, copy.ggufs, name.tag)[0]
    except AmbiguousModelError:
        raise
    except CheckpointError:
        return None
    unsure = tuple(filter(hub.is_mmproj, copy.unsure))
    if not _is_exact(name.tag, file):
        unsure += (f"a closer match for {name.tag}",)
    found = replace(copy, name=str(name), path=copy.directory / file, is_complete=True, unsure=unsure)
    return found if name.tag else None


def not_found(asked: str, mesh_name: str, others: Collection[str] = ()) -> RequestError:
    """Build the error for a name that matches no model."""
    known = f"this mesh serves {mesh_name!r}" + (f", and its nodes have {listed(others)}" if others else "")
    if not mesh_name:
        known = f"the models are {listed(others)}" if others else "there is no model yet"
    advice = f"download {'another' if mesh_name or others else 'one'} with `meshmoe pull OWNER/NAME`"
    if hub.library_name(asked) is not None and not is_registry_off():
        advice += f", or one of Ollama's library with `meshmoe pull {asked.strip()}`"
    if (model := recommended_model(asked)) is not None:
        advice = f"download it ({model.download}) with `meshmoe pull {model.name}`"
    return RequestError(
        f"the model {asked[:NAME_CHARS_MAX]!r} does not exist here: {known}; {advice}",
        param="model",
        code="model_not_found",
        http_status=404,
    )
