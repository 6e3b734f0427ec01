"""Selects, from the listing of this machine's models, those that a request may name. It never contacts a hub."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.core.files import model_path
from meshmoe.core.nesting import parse_json
from meshmoe.encoders.embedding_files.files import kind_of
from meshmoe.library import hub_cache
from meshmoe.library.created import CreatedModel, read_created
from meshmoe.library.finding import Copy
from meshmoe.library.matching import NAME_CHARS_MAX, is_taken
from meshmoe.library.places import copies_in
from meshmoe.model.files.local import other_files, weight_files
from meshmoe.model.files.ollama import manifests_in, modelfile_beside, read_modelfile
from meshmoe.model.kinds import ModelKind
from meshmoe.model.store.unit_names import MANIFEST_NAME
from meshmoe.state.paths import model_name
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """One revision of a model on disk. An update of its files gives a different entry.

    Attributes:
        name: ``owner/name[:tag]`` for a downloaded model, and otherwise the name of its file or directory.
        path: Its directory or first GGUF file, as `model_path` returns it.
        kind: The requests that it answers.
        size_bytes: The size of its weight files.
        modified_s: The Unix time at which they were last written.
        stamp: 16 hex digits that change when its files do. It is not a digest of their contents.
        is_ollamas: Whether Ollama has downloaded it. It has Ollama's name then.
        is_cached: Whether it is in Hugging Face's cache.
        is_lm_studios: Whether LM Studio has downloaded it.
        modelfile: Its Modelfile, which the stamp covers. None if it has none, or if that is damaged.
        created: Its record, if it was created from another model, whose files it uses.
        has_files: False for a created model whose source is not on this disk. It runs only if the mesh shares that.
    """

    name: str
    path: Path
    kind: ModelKind
    size_bytes: int
    modified_s: int
    stamp: str
    is_ollamas: bool = False
    is_cached: bool = False
    is_lm_studios: bool = False
    modelfile: Modelfile | None = None
    created: CreatedModel | None = None
    has_files: bool = True


class Catalog:
    """Finds complete models on disk: downloads in ``models_dir`` unless that is None, and the paths in ``own``.

    Other programs' models come last, and are left out if one of the others has exactly their name: those in Hugging
    Face's cache if ``has_hub_cache`` is set, Ollama's in ``ollama_dirs``, and LM Studio's in ``lm_studio_dirs``.
    The models of `meshmoe.library.created` follow.

    Attributes:
        pulled_as: The short names of the downloads that have one, by their full names, as of the latest scan.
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
        self.pulled_as: dict[str, str] = {}
        self.added: Sequence[Path] = ()
        self._lm_studio_dirs = lm_studio_dirs
        self._has_hub_cache = has_hub_cache
        self._models_dir = models_dir
        self._own = own
        self._ollama_dirs = ollama_dirs
        self._known: dict[str, CatalogEntry] = {}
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
        self.pulled_as = {copy.name: copy.pulled_as for copy in copies if copy.pulled_as}
        fetched: dict[str, Path] = {}
        for copy in copies:
            if copy.place == "fetched":
                fetched.setdefault(copy.name, copy.path)
        found: dict[str, CatalogEntry] = {}
        own = [*self._own, *filter(os.path.exists, self.added)]
        for name, path in [*fetched.items(), *((None, path) for path in own)]:
            try:
                entry = self._entry(name or model_name(path), model_path(path), _pulled_modelfile(path))
            except Exception as error:  # no file, however damaged, may stop the node
                self._warn_once(f"{path} is not offered as a local model: {error}")
                continue
            if entry is None or (name is None and path.resolve() in (one.path.resolve() for one in found.values())):
                continue
            if (other := found.setdefault(entry.name, entry)) is not entry:
                self._warn_once(f"{path} is not offered as a local model, because {other.path} has its name: rename it")
        for place in ("hub cache", "ollama", "lm studio"):
            taken = [*found, *self.pulled_as.values()]
            found |= self._of_other_program([copy for copy in copies if copy.place == place], taken)
        for created in read_created(self._models_dir):
            if not is_taken(created.name, found):
                found[created.name] = self._of_created(created, found)
        self._known = found
        return found

    def _of_created(self, created: CreatedModel, found: Mapping[str, CatalogEntry]) -> CatalogEntry:
        """Find the files of a created model: where they were, or else under the name of its source."""
        source = found.get(created.source)
        paths = [Path(created.path)] if created.path else []
        if source is not None:
            paths.append(source.path)
        for path in paths:
            with suppress(OSError, MeshmoeError):
                if (entry := self._entry(created.name, path, created.modelfile)) is not None:
                    return replace(entry, modified_s=created.created_s, created=created)
        return CatalogEntry(
            created.name,
            Path(created.path),
            "generate",
            created.size_bytes,
            created.created_s,
            _stamp(created),
            modelfile=created.modelfile,
            created=created,
            has_files=False,
        )

    def _of_other_program(self, copies: Sequence[Copy], taken: list[str]) -> dict[str, CatalogEntry]:
        found = {}
        manifests_of = lru_cache(manifests_in)
        for copy in copies:
            is_cached = copy.place == "hub cache"
            try:
                if is_taken(copy.name, taken):
                    continue
                if is_cached and not _is_current(copy):
                    continue
                modelfile = None
                if copy.place == "ollama":
                    with suppress(CheckpointError):  # a request for the model gets this error
                        modelfile = read_modelfile(copy.name, copy.path, manifests_of(copy.path.parents[1]))
                entry = self._entry(copy.name, model_path(copy.path), modelfile)
                if entry is not None and _is_language_model(entry):
                    found[copy.name] = replace(
                        entry,
                        is_ollamas=copy.place == "ollama",
                        is_cached=is_cached,
                        is_lm_studios=copy.place == "lm studio",
                    )
            except Exception as error:  # no file, however damaged, may stop the node
                owner = {"ollama": "Ollama's", "lm studio": "LM Studio's"}.get(copy.place, "the cached")
                self._warn_once(f"{owner} {copy.name} is not offered as a local model: {error}")
        return found

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning("%s", text)

    def _entry(self, name: str, path: Path, modelfile: Modelfile | None) -> CatalogEntry | None:
        if len(name) > NAME_CHARS_MAX or (path / MANIFEST_NAME).exists():  # a store with only some of the experts
            return None
        stats = [file.stat() for file in weight_files(path)]
        if not stats:
            return None
        stamped = [*stats, *(file.stat() for file in other_files(path))]
        stamp = _stamp(name, modelfile, *((stat.st_size, stat.st_mtime_ns) for stat in stamped))
        known = self._known.get(name)
        if known is not None and (known.stamp, known.path) == (stamp, path):
            return known
        modified_s = max(0, *(int(stat.st_mtime) for stat in stats))
        size_bytes = sum(stat.st_size for stat in stats)
        return CatalogEntry(name, path, kind_of(path), size_bytes, modified_s, stamp, modelfile=modelfile)


def _stamp(*facts: object) -> str:
    return sha256(repr(facts).encode()).hexdigest()[:16]


def _pulled_modelfile(path: Path) -> Modelfile | None:
    """Return the Modelfile of a model that was pulled from Ollama's registry, and None for any other."""
    with suppress(CheckpointError):  # a request for the model gets this error
        return next(map(modelfile_beside, weight_files(path)), None)
    return None


def modelfile_of(entry: CatalogEntry) -> Modelfile | None:
    """Return a model's Modelfile, if any. For a damaged one of Ollama's, it blocks and raises `CheckpointError`."""
    return read_modelfile(entry.name, entry.path) if entry.is_ollamas and entry.modelfile is None else entry.modelfile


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


def model_files(path: Path) -> tuple[list[Path], list[Path]]:
    """List a model's weight files, and the other files that determine its answers."""
    return weight_files(path), other_files(path)
