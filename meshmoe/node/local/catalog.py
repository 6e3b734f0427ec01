"""Selects, from the listing of this machine's models, those that a request may name. It never contacts a hub."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import model_path
from meshmoe.core.nesting import parse_json
from meshmoe.encoders.embedding_files.files import kind_of
from meshmoe.library import hub_cache
from meshmoe.library.created import CreatedModel, read_created
from meshmoe.library.creating import upgrade_created
from meshmoe.library.finding import Copy, Place
from meshmoe.library.matching import NAME_CHARS_MAX, Names
from meshmoe.library.pinning import locate
from meshmoe.library.places import copies_in
from meshmoe.model.files.local import origin_of, other_files, weight_files
from meshmoe.model.files.ollama import manifests_in, modelfile_beside, read_modelfile
from meshmoe.model.kinds import ModelKind
from meshmoe.model.store.unit_names import MANIFEST_NAME
from meshmoe.state.paths import model_name
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Weights:
    """One revision of a model's files. It is their key in the table of loaded models, whatever names they have.

    Attributes:
        name: The first of those names, for logs and metrics.
        path: The directory or the first GGUF file, as `model_path` returns it.
        kind: The requests that they answer.
        size_bytes: The size of the weight files.
        modified_s: The Unix time at which those were last written.
        stamp: 16 hex digits that change when the files do. Hard links to the same files have the same.
    """

    name: str = field(compare=False)
    path: Path
    kind: ModelKind
    size_bytes: int
    modified_s: int
    stamp: str


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """A name, and the weights and the preset that it points to.

    Attributes:
        name: ``owner/name[:tag]`` for a download, Ollama's name, or else the name of its file or directory.
        path: Where its own files are. Its ``weights`` may have the path of hard links to them.
        weights: What is loaded for it.
        stamp: 16 hex digits that change when its files or its Modelfile do.
        place: Whose files they are.
        short_name: The name with which it was pulled, if that is another.
        modelfile: None if it has none, or if that is damaged.
        created: Its record, if it was created from another model.
        has_files: False for a created model whose weights are not on this disk. It runs only if the mesh shares them.
    """

    name: str
    path: Path
    weights: Weights
    stamp: str
    place: Place = "served"
    short_name: str = ""
    modelfile: Modelfile | None = None
    created: CreatedModel | None = None
    has_files: bool = True

    @property
    def kind(self) -> ModelKind:
        """The requests that it answers."""
        return self.weights.kind

    @property
    def is_exact(self) -> bool:
        """Whether neither the owner nor the tag of its name may be left out."""
        return self.place in ("ollama", "created")

    @property
    def modified_s(self) -> int:
        """The Unix time at which it was created, or its files were written."""
        return self.weights.modified_s if self.created is None else self.created.created_s


class Catalog:
    """Finds complete models on disk: downloads in ``models_dir`` unless that is None, and the paths in ``own``.

    A name belongs to the first of these that has it: a download, a model of `meshmoe.library.created`, a path, Hugging
    Face's cache if ``has_hub_cache`` is set, Ollama's store in ``ollama_dirs``, and LM Studio's in ``lm_studio_dirs``.

    Attributes:
        added: Further paths that the user has run. One whose files are gone is left out without a warning.
    """

    def __init__(
        self,
        models_dir: Path | None,
        own: Sequence[Path] = (),
        ollama_dirs: Sequence[Path] = (),
        *,
        has_hub_cache: bool = False,
        lm_studio_dirs: Sequence[Path] = (),
    ) -> None:
        self.added: Sequence[Path] = ()
        self._lm_studio_dirs = lm_studio_dirs
        self._has_hub_cache = has_hub_cache
        self._models_dir = models_dir
        self._own = own
        self._ollama_dirs = ollama_dirs
        self._kinds: dict[tuple[Path, str], ModelKind] = {}
        self._weights: dict[Path, Weights | None] = {}
        self._warned: set[str] = set()

    @classmethod
    def of_node(cls, settings: NodeSettings) -> Catalog:
        """Return a catalog of all places in which a node with these settings looks for models."""
        return cls(
            settings.models_dir,
            settings.local_models,
            settings.ollama_dirs,
            has_hub_cache=settings.offers_hub_cache,
            lm_studio_dirs=settings.lm_studio_dirs,
        )

    def scan(self) -> dict[str, CatalogEntry]:
        """Return the models by name. Blocks on the disk, and leaves out what cannot be read."""
        cached = hub_cache.folders() if self._has_hub_cache else ()
        copies = copies_in(self._models_dir, (), cached, self._ollama_dirs, self._lm_studio_dirs)
        copies = [copy for copy in copies if copy.is_complete]
        self._kinds = {(one.path, one.stamp): one.kind for one in self._weights.values() if one is not None}
        self._weights = {}
        found: dict[str, CatalogEntry] = {}
        own = [*self._own, *filter(os.path.exists, self.added)]
        own_copies = [Copy("served", "", path, path) for path in own]
        for copy in [*(one for one in copies if one.place == "fetched"), *own_copies]:
            try:
                entry = self._entry(
                    replace(copy, name=copy.name or model_name(copy.path)), _pulled_modelfile(copy.path)
                )
            except Exception as error:  # no file, however damaged, may stop the node
                self._warn_once(f"{copy.path} is not offered as a local model: {error}")
                continue
            if entry is None or (
                not copy.name and entry.path.resolve() in (one.path.resolve() for one in found.values())
            ):
                continue
            if (other := found.setdefault(entry.name, entry)) is not entry and not copy.name:
                self._warn_once(
                    f"{copy.path} is not offered as a local model, because {other.path} has its name: rename it"
                )
        for place in ("hub cache", "ollama", "lm studio"):
            found |= self._of_other_program([copy for copy in copies if copy.place == place], _names_of(found.values()))
        if self._models_dir is not None:
            self._add_created(self._models_dir, found)
        return _sharing_weights(found)

    def _add_created(self, models_dir: Path, found: dict[str, CatalogEntry]) -> None:
        sources = dict(found)
        downloads = _names_of(entry for entry in found.values() if entry.place == "fetched")
        others = Names(found)
        places: dict[object, Path | None] = {}
        for created in read_created(models_dir):
            if downloads.takes(created.name):
                continue
            moved_to = [sources[created.source].path] if created.source in sources else []
            entry = None
            try:
                if created.path and not created.files:
                    created = upgrade_created(models_dir, created, moved_to)
                if (key := (created.path, created.source, created.files)) not in places:
                    places[key] = locate(models_dir, created, moved_to)
                if (path := places[key]) is not None:
                    entry = self._entry(Copy("created", created.name, path, path), created.modelfile)
            except Exception as error:  # no file, however damaged, may stop the node
                self._warn_once(f"the weights of {created.name} cannot be used: {error}")
            for name in others.written_as(0, created.name.lower().removesuffix(":latest")):
                found.pop(name, None)
            found[created.name] = replace(entry or _without_files(created), created=created)

    def _of_other_program(self, copies: Sequence[Copy], taken: Names) -> dict[str, CatalogEntry]:
        found = {}
        manifests_of = lru_cache(manifests_in)
        for copy in copies:
            try:
                if taken.takes(copy.name) or (copy.place == "hub cache" and not _is_current(copy)):
                    continue
                modelfile = None
                if copy.place == "ollama":
                    with suppress(CheckpointError):  # a request for the model gets this error
                        modelfile = read_modelfile(copy.name, copy.path, manifests_of(copy.path.parents[1]))
                entry = self._entry(copy, modelfile)
                if entry is not None and _is_language_model(entry):
                    found[copy.name] = entry
            except Exception as error:  # no file, however damaged, may stop the node
                owner = {"ollama": "Ollama's", "lm studio": "LM Studio's"}.get(copy.place, "the cached")
                self._warn_once(f"{owner} {copy.name} is not offered as a local model: {error}")
        return found

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning("%s", text)

    def _entry(self, copy: Copy, modelfile: Modelfile | None) -> CatalogEntry | None:
        if len(copy.name) > NAME_CHARS_MAX:
            return None
        path = model_path(copy.path)
        if path not in self._weights:
            self._weights[path] = self._weights_at(path, copy.name)
        if (weights := self._weights[path]) is None:
            return None
        stamp = _stamp(copy.name, modelfile, weights.stamp)
        return CatalogEntry(copy.name, path, weights, stamp, copy.place, copy.pulled_as, modelfile)

    def _weights_at(self, path: Path, name: str) -> Weights | None:
        stats = [file.stat() for file in weight_files(path)]
        if not stats or (path / MANIFEST_NAME).exists():  # a store has only some of the experts
            return None
        inodes = [(stat.st_dev, stat.st_ino or path) for stat in stats]
        states = [(stat.st_size, stat.st_mtime_ns) for stat in (*stats, *(file.stat() for file in other_files(path)))]
        # The layers that were pulled with the files are loaded with them, unless the name has a Modelfile of its own.
        is_pulled = origin_of(path if path.is_dir() else path.parent) is not None
        stamp = _stamp(inodes, states, path if is_pulled and _pulled_modelfile(path) is None else is_pulled)
        modified_s = max(0, *(int(stat.st_mtime) for stat in stats))
        kind = self._kinds.get((path, stamp)) or kind_of(path)
        return Weights(name, path, kind, sum(stat.st_size for stat in stats), modified_s, stamp)


def _names_of(entries: Iterable[CatalogEntry]) -> Names:
    return Names(name for entry in entries for name in (entry.name, entry.short_name) if name)


def _without_files(created: CreatedModel) -> CatalogEntry:
    stamp = _stamp(created)
    weights = Weights(created.name, Path(created.path), "generate", created.size_bytes, created.created_s, stamp)
    return CatalogEntry(created.name, weights.path, weights, stamp, "created", "", created.modelfile, has_files=False)


def _sharing_weights(entries: dict[str, CatalogEntry]) -> dict[str, CatalogEntry]:
    """Give all names whose files are hard links to each other the same `Weights`, so that they share one load."""
    firsts: dict[str, Weights] = {}
    return {
        name: replace(entry, weights=firsts.setdefault(entry.weights.stamp, entry.weights))
        for name, entry in entries.items()
    }


def _stamp(*facts: object) -> str:
    return sha256(repr(facts).encode()).hexdigest()[:16]


def _pulled_modelfile(path: Path) -> Modelfile | None:
    """Return the Modelfile of a model that was pulled from Ollama's registry, and None for any other."""
    with suppress(CheckpointError):  # a request for the model gets this error
        return next(map(modelfile_beside, weight_files(path)), None)
    return None


def modelfile_of(entry: CatalogEntry) -> Modelfile | None:
    """Return a model's Modelfile, if any. For a damaged one of Ollama's, it blocks and raises `CheckpointError`."""
    is_damaged = entry.place == "ollama" and entry.modelfile is None
    return read_modelfile(entry.name, entry.path) if is_damaged else entry.modelfile


def _is_current(copy: Copy) -> bool:
    """Return whether a snapshot is what its repository's name means, and needs nothing from the hub."""
    return "" in copy.branches and not copy.unsure


def _is_language_model(entry: CatalogEntry) -> bool:
    """Tell the models that requests can use from the cache's others, such as classifiers and speech models."""
    if not (entry.path / "config.json").exists():  # GGUF
        return True
    config: dict[str, Any] = parse_json((entry.path / "config.json").read_text("utf-8-sig"))
    if entry.kind == "embed":
        return (entry.path / "modules.json").exists()
    if entry.kind == "rerank":
        return len(config.get("id2label") or ()) == 1 or (entry.path / "modules.json").exists()
    endings = ("CausalLM", "LMHeadModel", *(["ConditionalGeneration"] if "text_config" in config else []))
    return any(name.endswith(endings) for name in config.get("architectures") or ())
