"""Identifies everything that determines a local model's answers, so that only equal copies stand in for each other."""

from __future__ import annotations

from hashlib import blake2b
from importlib.metadata import version

from meshmoe.core.checksums import checksum_of
from meshmoe.core.system import system
from meshmoe.engine.loaded_model import FINGERPRINT
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.hub.ollama import read_modelfile
from meshmoe.node.local.catalog import CatalogEntry, model_files
from meshmoe.node.settings import NodeSettings


def identity_of(entry: CatalogEntry, settings: NodeSettings, *, is_native: bool) -> str:
    """Return 32 hex digits that are equal for copies whose answers have the same bits. Blocks on the disk.

    Args:
        entry: The model. One that generates text should have been loaded, so that its digest is cached.
        settings: Those of its node.
        is_native: Whether the native backend computes it, whose arithmetic is the same on all machines.

    Raises:
        CheckpointError, OSError: Its files cannot be read.
    """
    facts: list[object] = [FINGERPRINT, entry.kind, version("transformers"), version("tokenizers")]
    weights, others = model_files(entry.path)
    if entry.kind == "generate":
        checkpoint = Checkpoint.open(entry.path, cache_dir=settings.cache_dir)
        facts.append(checkpoint.manifest(cache_dir=settings.cache_dir).model_digest)
        facts.append(settings.image_tokens)
    else:
        others = [*weights, *others]
    for path in others:
        with path.open("rb") as file:
            facts.append((path.name, checksum_of(file, path.stat().st_size)))
    if entry.is_ollamas:
        facts.append(read_modelfile(entry.name, entry.path))
    if not is_native:  # The order of torch's sums depends on these.
        facts += [version("torch"), system.name, sorted(system.cpu_flags()), settings.threads]
    return blake2b(repr(facts).encode(), digest_size=16).hexdigest()
