"""Identifies everything that determines a local model's answers, so that only equal copies stand in for each other."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from hashlib import blake2b
from importlib.metadata import version
from pathlib import Path

from meshmoe.core.checksums import file_checksum
from meshmoe.core.system import system
from meshmoe.engine.loaded_model import FINGERPRINT
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import other_files, weight_files
from meshmoe.model.store.manifest import cached_digest, fingerprint
from meshmoe.node.local.catalog import CatalogEntry, modelfile_of
from meshmoe.state.settings import NodeSettings

_CACHED_BYTES_MIN = 32 << 20
"""The checksum of a larger file, which holds an encoder, is cached. Reading it would slow the first request."""


def revision_of(entry: CatalogEntry, settings: NodeSettings) -> str:
    """Return 32 hex digits that are equal for copies with the same weights, tokenizer and chat format.

    It blocks on the disk, and reads all weights unless their digest is cached.

    Raises:
        CheckpointError, OSError: The files cannot be read.
    """
    facts: list[object] = [entry.kind]
    others = other_files(entry.path)
    if entry.kind == "generate":
        with closing(Checkpoint.open(entry.path, cache_dir=settings.cache_dir)) as checkpoint:
            facts.append(checkpoint.manifest(cache_dir=settings.cache_dir).model_digest)
    else:
        others = [*weight_files(entry.path), *others]
    facts += [(path.name, _checksum(path, settings.cache_dir)) for path in others]
    if (modelfile := modelfile_of(entry)) is not None:
        facts.append(modelfile)
    return _digest(facts)


def _checksum(path: Path, cache_dir: Path) -> bytes:
    compute = partial(file_checksum, path)
    if path.stat().st_size < _CACHED_BYTES_MIN:
        return compute()
    return cached_digest(cache_dir / "encoders", (str(path.resolve()), fingerprint([path]), "checksum"), compute)


def identity_of(entry: CatalogEntry, settings: NodeSettings, *, is_native: bool, revision: str) -> str:
    """Return 32 hex digits that are equal for copies whose answers have the same bits.

    Args:
        entry: The model.
        settings: Those of its node.
        is_native: Whether the native backend computes it, whose arithmetic is the same on all machines.
        revision: Its `revision_of`.
    """
    facts: list[object] = [revision, FINGERPRINT, version("transformers"), version("tokenizers")]
    if entry.kind == "generate":
        facts.append(settings.image_tokens)
        if (settings.rounding, settings.dtype) != ("published", "auto"):  # Stored references lack the defaults.
            facts += [settings.rounding, settings.dtype]
    if not is_native:  # The order of torch's sums depends on these.
        facts += [
            version("torch"),
            system.name,
            sorted(system.cpu_flags()),
            max(settings.threads, settings.threads_max),
        ]
    return _digest(facts)


def _digest(facts: list[object]) -> str:
    return blake2b(repr(facts).encode(), digest_size=16).hexdigest()
