"""Reads the cache of Hugging Face's own library. Its files are only ever read.

A repository's folder, such as ``models--Qwen--Qwen3-30B-A3B``, has ``snapshots/COMMIT`` with the files that some
program has asked for, and ``refs/BRANCH`` with a branch's commit. ``trees/COMMIT.json`` may list all files of a commit,
and ``.no_exist/COMMIT`` some that it does not have. This module does not import torch.
"""

from __future__ import annotations

__lazy_modules__ = ["huggingface_hub"]

import re
from contextlib import suppress
from pathlib import Path

import msgspec
from huggingface_hub import constants

from meshmoe.core.nesting import parse_json
from meshmoe.model.files import local
from meshmoe.model.files.names import USUAL, is_mmproj, quantization_of
from meshmoe.model.store.unit_names import MODEL_FILES, PROCESSOR_FILES

_TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "spiece.model", "tiktoken.model")


class _Tree(msgspec.Struct):
    files: dict[str, msgspec.Raw]


def folders() -> list[Path]:
    """List the folders of all cached repositories."""
    return sorted(Path(constants.HF_HUB_CACHE).glob("models--*--*"))


def is_offline() -> bool:
    """Return whether the user has turned the hub off."""
    return constants.is_offline_mode()


def repository_of_folder(folder: Path) -> str:
    """Return ``owner/name`` for one of the `folders`."""
    return folder.name.removeprefix("models--").replace("--", "/", 1)


def list_snapshots(folder: Path) -> list[Path]:
    """List a repository's cached snapshots: the main branch, and then the newest."""
    found = [path for path in folder.glob("snapshots/*") if path.is_dir()]
    return sorted(found, key=lambda path: ("" not in branches_of(path), -path.stat().st_mtime))


def branches_of(snapshot: Path) -> tuple[str, ...]:
    """Return the branches and git tags that were at a snapshot's commit when last seen. The main branch is empty."""
    refs = snapshot.parents[1] / "refs"
    found = []
    for ref in sorted(refs.rglob("*")):
        with suppress(OSError, ValueError):
            if ref.is_file() and ref.read_text("utf-8-sig").strip() == snapshot.name:
                name = ref.relative_to(refs).as_posix()
                found.append("" if name == "main" else name)
    return tuple(found)


def model_in_snapshot(snapshot: Path, tag: str, where: str) -> Path | None:
    """Find a model of which no file is known to be missing. Returns and raises as `local.model_in`."""
    found = local.model_in(snapshot, tag, where)
    if found is None or tag:
        return found
    if found == snapshot:
        wanted = (_published_files(snapshot) or set()) & {*MODEL_FILES, *PROCESSOR_FILES, "modules.json"}
        present = {path.name for path in snapshot.iterdir() if path.is_file()}
        return found if present.intersection(_TOKENIZER_FILES) and wanted <= present else None
    return local.as_directory(snapshot, found)


def unsure_files(snapshot: Path) -> tuple[str, ...]:
    """List the files that a snapshot lacks, that the hub may have, and that would change the output.

    For a checkpoint, these have its stop tokens and its chat template. For GGUF models, they are the vision encoder,
    and the quantization that a name without a tag prefers.
    """
    published = _published_files(snapshot)
    if not local.has_safetensors(snapshot) and not local.has_pickle(snapshot):
        present = local.visible_files(snapshot)
        lacking = [] if any(map(is_mmproj, present)) or not any(map(is_mmproj, published or ())) else ["mmproj"]
        is_usual = any(quantization_of(name).lower() == USUAL[0].lower() for name in present)
        return (*lacking, *(() if is_usual else (USUAL[0],)))
    if published is not None:
        return ()
    wanted = ["generation_config.json", "tokenizer_config.json", "chat_template.jinja"]
    with suppress(OSError):
        if (snapshot / "chat_template.json").is_file() or b'"chat_template"' in (snapshot / wanted[1]).read_bytes():
            wanted.pop()
    absent = snapshot.parents[1] / ".no_exist" / snapshot.name
    return tuple(name for name in wanted if not (snapshot / name).is_file() and not (absent / name).exists())


def _published_files(snapshot: Path) -> set[str] | None:
    with suppress(OSError, msgspec.MsgspecError, UnicodeError):
        tree = snapshot.parents[1] / "trees" / f"{snapshot.name}.json"
        return set(parse_json(tree.read_bytes(), _Tree).files)
    return None


def cached_repository(path: Path) -> str:
    """Return ``owner/name`` for a path in the hub library's cache, and otherwise an empty string."""
    found = re.search(r"/models--([^/]+?)--([^/]+)/snapshots/", path.as_posix())
    return f"{found[1]}/{found[2]}" if found else ""
