"""Selects, from the listing of this machine's models, those that a request may name. It never contacts a hub."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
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
from meshmoe.library.created import CreatedModel, warn_once
from meshmoe.library.creating import upgraded
from meshmoe.library.matching import NAME_CHARS_MAX, Copy, Names
from meshmoe.library.pinning import locate
from meshmoe.library.places import copies_in
from meshmoe.model.files.local import origin_of, other_files, weight_files
from meshmoe.model.files.ollama import manifests_in, modelfile_beside, read_modelfile
from meshmoe.model.kinds import ModelKind
from meshmoe.model.store.unit_names import MANIFEST_NAME
from meshmoe.state.paths import model_name
from meshmoe.state.settings import NodeSettings

_OWNERS = {"ollama": "Ollama's", "lm studio": "LM Studio's", "hub cache": "the cached"}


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


@dataclass(frozen=True, kw_only=True)
class CatalogEntry(Copy):
    """A name, and the weights and the preset that it points to. Its ``path`` is a `model_path`.

    Attributes:
        weights: What is loaded for it. They may have the path of hard links to its own files.
        stamp: 16 hex digits that change when its files or its Modelfile do.
        real_path: Its path with all links resolved, which would otherwise touch the disk at each comparison.
        modelfile: None if it has none, or if that is damaged.
        has_files: False for a created model whose weights are not on this disk. It runs only if the mesh shares them.
    """

    weights: Weights
    stamp: str
    real_path: Path = Path()
    modelfile: Modelfile | None = None
    has_files: bool = True

    @property
    def kind(self) -> ModelKind:
        """The requests that it answers."""
        return self.weights.kind

    @property
    def modified_s(self) -> int:
        """The Unix time at which it was created, or its files were written."""
        return self.weights.modified_s if self.created is None else self.created.created_s


def has_files(copy: Copy) -> bool:
    """Return whether one of the names that a switch may be asked for has its weights on this disk."""
    return copy.has_files if isinstance(copy, CatalogEntry) else copy.place == "served"


@dataclass
class Catalog:
    """Finds the complete models on disk. A name belongs to the first of `copies_in` that has it.

    Attributes:
        models_dir: The directory of downloads, if any.
        own: The paths that the user has given to the node.
        ollama_dirs, has_hub_cache, lm_studio_dirs: Which other programs' models are offered.
        added: Further paths that the user has run. One whose files are gone is left out without a warning.
    """

    models_dir: Path | None
    own: Sequence[Path] = ()
    ollama_dirs: Sequence[Path] = ()
    has_hub_cache: bool = False
    lm_studio_dirs: Sequence[Path] = ()
    added: Sequence[str] = ()
    _weights: dict[str, Weights] = field(default_factory=dict)
    _kinds: dict[str, ModelKind] = field(default_factory=dict)

    @classmethod
    def of_node(cls, settings: NodeSettings) -> Catalog:
        """Return a catalog of all places in which a node with these settings looks for models."""
        others = settings.ollama_dirs, settings.offers_hub_cache, settings.lm_studio_dirs
        return cls(settings.models_dir, settings.local_models, *others)

    def scan(self) -> dict[str, CatalogEntry]:
        """Return the models by name. Blocks on the disk, and leaves out what cannot be read."""
        self._kinds = {stamp: weights.kind for stamp, weights in self._weights.items()}
        self._weights = {}
        own = []
        for path in (*self.own, *map(Path, filter(os.path.exists, self.added))):
            with _reporting(str(path)):
                own.append(Copy("served", model_name(path), path, path))
        cached = hub_cache.folders() if self.has_hub_cache else ()
        manifests_of = lru_cache(manifests_in)
        names = Names()
        found: dict[str, CatalogEntry] = {}
        for copy in copies_in(self.models_dir, own, cached, self.ollama_dirs, self.lm_studio_dirs):
            with _reporting(f"{_OWNERS[copy.place]} {copy.name}" if copy.place in _OWNERS else str(copy.path)):
                if not _is_offered(copy) or (copy.place == "served" and (copy not in own or _is_listed(copy, found))):
                    continue
                if (owner := names.owner(copy.name)) is not None and copy.place == "served":
                    raise CheckpointError(f"{owner.name} in {owner.path} has its name: rename it")
                if owner is None and (entry := self._entry(copy, manifests_of)) is not None:
                    names.add(entry)
                    found[entry.name] = entry
        return found

    def _entry(self, copy: Copy, manifests_of: Callable[[Path], dict[str, Path]]) -> CatalogEntry | None:
        if copy.created is not None:
            return self._of_created(copy, copy.created)
        modelfile = _pulled_modelfile(copy.path)
        if copy.place == "ollama":
            with suppress(CheckpointError):  # a request for the model gets this error
                modelfile = read_modelfile(copy.name, copy.path, manifests_of(copy.path.parents[1]))
        elif copy.place == "hub cache":
            copy = replace(copy, ggufs=())  # no tag may select the snapshot's other files
        entry = self._with_weights(copy, modelfile)
        return entry if entry is None or copy.place not in _OWNERS or _is_language_model(entry) else None

    def _of_created(self, copy: Copy, created: CreatedModel) -> CatalogEntry:
        assert self.models_dir is not None
        with _reporting(created.name):
            created = upgraded(self.models_dir, created, copy.path)
            path = locate(self.models_dir, created, copy.path)
            if path and (entry := self._with_weights(replace(copy, path=path, created=created), created.modelfile)):
                return entry
        stamp = _stamp(created)
        weights = Weights(created.name, copy.path, "generate", created.size_bytes, created.created_s, stamp)
        return CatalogEntry(**vars(copy), weights=weights, stamp=stamp, modelfile=created.modelfile, has_files=False)

    def _with_weights(self, copy: Copy, modelfile: Modelfile | None) -> CatalogEntry | None:
        """Describe a model's files. All names whose files are hard links to each other get the same `Weights`."""
        path = model_path(copy.path)
        stats = [file.stat() for file in weight_files(path)]
        if not stats or (path / MANIFEST_NAME).exists():  # a store has only some of the experts
            return None
        inodes = [(stat.st_dev, stat.st_ino or path) for stat in stats]
        states = [(stat.st_size, stat.st_mtime_ns) for stat in (*stats, *(file.stat() for file in other_files(path)))]
        # The layers that were pulled with the files are loaded with them, unless the name has a Modelfile of its own.
        is_pulled = origin_of(path if path.is_dir() else path.parent) is not None
        key = _stamp(inodes, states, path if is_pulled and _pulled_modelfile(path) is None else is_pulled)
        if key not in self._weights:
            modified_s = max(0, *(int(stat.st_mtime) for stat in stats))
            kind = self._kinds.get(key) or kind_of(path)
            self._weights[key] = Weights(copy.name, path, kind, sum(stat.st_size for stat in stats), modified_s, key)
        stamp = _stamp(copy.name, modelfile, key)
        entry = CatalogEntry(**vars(copy), weights=self._weights[key], stamp=stamp, modelfile=modelfile)
        return replace(entry, path=path, real_path=path.resolve())


@contextmanager
def _reporting(what: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # no file, however damaged, may stop the node
        warn_once(f"{what} is not offered as a local model: {error}")


def _is_offered(copy: Copy) -> bool:
    """Return whether a model is complete. A snapshot must be what its repository's name means, and lack nothing."""
    is_current = copy.place != "hub cache" or ("" in copy.branches and not copy.unsure)
    return copy.is_complete and is_current and len(copy.name) <= NAME_CHARS_MAX


def _is_listed(copy: Copy, entries: dict[str, CatalogEntry]) -> bool:
    return model_path(copy.path).resolve() in (one.real_path for one in entries.values() if not one.created)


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
