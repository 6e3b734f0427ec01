"""The rules that turn a model's name, tag or URL into files.

The rules look at file names only, so the same ones apply to a repository on the hub, a snapshot in the hub's cache and
a local directory. A name that fits several models is refused with the candidates. This module does not import torch.

As in transformers, the file or index that ``config.json`` names in ``transformers_weights`` comes first, then
``model.safetensors``, then its index. An index that names none of the existing shards is ignored. Drafters, projectors,
importance matrices and adapters beside a GGUF model are not mistaken for it.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePosixPath
from urllib.parse import parse_qs, unquote, urlsplit

from meshmoe.core.errors import CheckpointError

SINGLE_FILE = "model.safetensors"
PICKLE_FILE = "pytorch_model.bin"
INDEX_FILE = "model.safetensors.index.json"

USUAL = ("Q4_K_M", "MXFP4", "MXFP4_MOE", "Q4_0")
"""The quantizations that a name without a tag selects, in order of preference."""

COMMIT_CHARS_MIN = 7
"""The shortest start of a commit that names a revision."""

_DRAFTER = re.compile(r"(?:^|/)(?:mtp-|(?:dflash|dspark|eagle3)[-/])", re.IGNORECASE)
"""Matches the prefixes that llama.cpp reserves for drafters, and folders of those names."""

NO_MODEL = re.compile(
    rf"mmproj|imatrix|(?:^|[/._-])(?:draft|lora|mtp-only)(?:[/._-]|\Z)|{_DRAFTER.pattern}", re.IGNORECASE
)
"""Matches GGUF files that accompany a model: vision encoders, importance matrices, adapters and draft models."""

_NAME = re.compile(r"(\w[\w.-]*/[\w.-]+)(?::([^@]+))?(?:@([\w./-]+))?")
_URL = re.compile(r"https?://|hf://|(?:www\.)?(?:huggingface\.co|hf\.co)/", re.IGNORECASE)
_VIEW = re.compile(r"(?:blob|resolve|raw|blame|tree|commit)/(refs/pr/\d+|[^/]+)(?:/(.*))?")
_SHARD = re.compile(r"(.+)-(\d{5,6})-of-(\d{5,6})(\.gguf|\.safetensors)", re.IGNORECASE)
_CHECKPOINT_FILE = re.compile(r"[^/]+\.(?:json|md|txt|jinja|model)|(?:model|consolidated)(?:-\d+-of-\d+)?\.safetensors")
_FORMAT = re.compile(
    r"(?<![a-z0-9])(?:[it]?q\d(?:_[a-z0-9]+)*|b?fp?(?:16|32)|(?:mx|nv)fp4(?:_moe)?|ud|i1|imat)(?![a-z0-9])"
)
"""Matches the words of a lower-case file name that describe its quantization."""

_FILLERS = frozenset({"", "mmproj", "model", "ggml", "gguf"})
_MMPROJ_FORMATS = ("bf16", "f16", "fp16", "f32", "fp32")
"""The preferred formats of one vision encoder. BF16 is what most encoders are trained in."""

_LISTED_MAX = 40

LIBRARY_HOST = "ollama.com"
"""Stands in the place of the owner in the full name of a model from Ollama's registry: ``ollama.com/llama3.2:1b``."""

_LIBRARY_WORD = r"\w[\w.-]{0,79}"
_LIBRARY_NAME = re.compile(rf"((?:[\w-]{{1,80}}/)?{_LIBRARY_WORD})(?::({_LIBRARY_WORD}))?(?:@(\w+))?/?", re.ASCII)
_LIBRARY_PREFIX = re.compile(
    r"(?:https?://)?(?:(?:www\.)?ollama\.com|registry\.ollama\.ai)/(?:library/)?", re.IGNORECASE
)


class AmbiguousModelError(CheckpointError):
    """A name fits several sets of files. The message lists them."""


@dataclass(frozen=True, slots=True)
class HubName:
    """A model on a hub, written ``owner/name[:tag][@revision]``.

    Attributes:
        repository: ``owner/name``.
        tag: Selects one GGUF model: its quantization, its name, or a path in the repository. May be empty.
        revision: A branch, git tag or commit. Empty for the main branch.
    """

    repository: str
    tag: str = ""
    revision: str = ""

    def __str__(self) -> str:
        tag = f":{self.tag}" if self.tag else ""
        revision = f"@{self.revision}" if self.revision else ""
        return self.repository + tag + revision

    @property
    def is_in_library(self) -> bool:
        """Whether the model is in Ollama's registry. Its tag then names one model, and an empty one is ``latest``."""
        return self.repository.startswith(f"{LIBRARY_HOST}/")


def parse_hub_name(text: str) -> HubName | None:
    """Parse a model's name, or the URL of its page or of one of its files. Returns None for anything else.

    Raises:
        CheckpointError: The text is a URL, but not that of a model.
    """
    text = text.strip()
    if prefix := _LIBRARY_PREFIX.match(text):
        if (name := _parse_library_name(text[prefix.end() :])) is None:
            raise CheckpointError(f"{text} is not the URL of a model: give its name, such as llama3.2:1b")
        return name
    if _URL.match(text):
        return _parse_url(text)
    match = _NAME.fullmatch(text)
    return None if match is None else _hub_name(match[1], match[2] or "", match[3] or "")


def library_name(text: str) -> HubName | None:
    """Read a name without an owner as one from Ollama's library. Returns None if it cannot be one."""
    return None if "/" in text or text.lower().endswith(".gguf") else _parse_library_name(text.strip())


def _parse_library_name(text: str) -> HubName | None:
    match = _LIBRARY_NAME.fullmatch(text)
    if match is None:
        return None
    tag = match[2] or ""
    return HubName(f"{LIBRARY_HOST}/{match[1].lower()}", "" if tag.lower() == "latest" else tag, match[3] or "")


def short_name_of(name: HubName) -> str:
    """Write a name as users do. One from Ollama's own library needs no host, unlike those of its users."""
    return str(name).removeprefix(f"{LIBRARY_HOST}/") if name.repository.count("/") == 1 else str(name)


def library_file_name(name: HubName, kind: str) -> str:
    """Name the file for a layer of a model from Ollama's registry: ``STEM.gguf``, ``STEM.template`` and so on."""
    stem = "-".join(filter(None, (name.repository.rpartition("/")[2], name.tag)))
    return {"model": f"{stem}.gguf", "projector": f"mmproj-{stem}.gguf"}.get(kind, f"{stem}.{kind}")


def _hub_name(repository: str, tag: str, revision: str) -> HubName:
    is_default = tag == "latest" or _CHECKPOINT_FILE.fullmatch(tag) is not None  # Ollama's default tag is "latest"
    return HubName(repository, "" if is_default else tag, "" if revision == "main" else revision)


def _parse_url(text: str) -> HubName:
    refusal = CheckpointError(f"{text} is not the URL of a model: give its name, such as Qwen/Qwen3-30B-A3B")
    endpoint = os.environ.get("HF_ENDPOINT", "").rstrip("/") + "/"
    try:
        url = urlsplit(text if "://" in text else f"https://{text}")
    except ValueError:
        raise refusal from None
    path = url.netloc + url.path if url.scheme == "hf" else url.path
    if text.startswith(endpoint):  # a mirror may serve the hub below a path
        path = path.removeprefix(urlsplit(endpoint).path)
    first, _, rest = path.strip("/").partition("/")
    second, _, rest = rest.partition("/")
    name = _NAME.fullmatch(unquote(f"{first}/{second}"))
    if name is None or first in ("datasets", "spaces", "collections", "api"):
        raise refusal
    tag = name[2] or ""
    revision = name[3] or ""
    if url.scheme == "hf":
        tag = unquote(rest) or tag
    elif view := _VIEW.fullmatch(rest):
        revision = unquote(view[1])
        tag = unquote(view[2] or "")
    elif rest.endswith(".gguf"):
        tag = unquote(rest)
    return _hub_name(name[1].removesuffix(".git"), parse_qs(url.query).get("show_file_info", [tag])[0], revision)


def listed(names: Iterable[str]) -> str:
    """Join candidates for an error message."""
    ordered = sorted(names)
    more = f" and {len(ordered) - _LISTED_MAX} more" if len(ordered) > _LISTED_MAX else ""
    return ", ".join(ordered[:_LISTED_MAX]) + more


# -- weights in one file or in numbered shards -------------------------------------------------------------------------


def stem_of(file: str) -> str:
    """Return a weight file's name without its directory, shard number and ``.gguf`` extension."""
    name = PurePosixPath(file).name
    shard = _SHARD.fullmatch(name)
    return shard[1] if shard else re.sub(r"\.gguf\Z", "", name, flags=re.IGNORECASE)


def shards_of(file: str) -> list[str]:
    """Return the names of all shards in the set that a file belongs to, or just the file if it is not a shard."""
    shard = _SHARD.fullmatch(file)
    if shard is None or int(shard[3]) == 0:
        return [file]
    stem, number, count, extension = shard.groups()
    return [f"{stem}-{at:0{len(number)}d}-of-{count}{extension}" for at in range(1, int(count) + 1)]


def require_shards(where: str, shards: Sequence[str], files: Collection[str], advice: str) -> None:
    """Raise `CheckpointError`, with ``advice`` at the end of its message, unless all shards are among the files."""
    missing = [shard for shard in shards if shard not in files]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        raise CheckpointError(f"{where} lacks {missing[0]}{more}{advice}")


def is_pickled(files: Collection[str]) -> bool:
    """Return whether files are a sentence-transformers model whose only weights are a `PICKLE_FILE`."""
    has_others = any(name.lower().endswith((".safetensors", ".gguf")) for name in files if "Dense" not in name)
    return PICKLE_FILE in files and "modules.json" in files and not has_others


def is_index(file: str) -> bool:
    """Return whether a file is named like the list of a safetensors checkpoint's shards."""
    return file.endswith(".safetensors.index.json")


def choose_entry(files: Collection[str], configured: str = "") -> str:
    """Select the file that holds or lists a safetensors checkpoint's weights. Empty if there is none.

    As in transformers, the ``configured`` name from config.json comes first, then ``model.safetensors``, then its
    index. Conversions keep the configuration of their source, so a configured file that does not exist is ignored.
    """
    return next((name for name in (configured, SINGLE_FILE, INDEX_FILE) if name in files), "")


def choose_safetensors(where: str, files: Collection[str], indexed: Collection[str], entry: str = "") -> list[str]:
    """Select the weights of a safetensors checkpoint. Returns an empty list if there are none.

    Some conversions keep the index of the model that they were made from, so an index is ignored if none of its shards
    exists and another set is complete.

    ``entry`` is the result of `choose_entry`. If that is an index, ``indexed`` has the shards that it names. ``where``
    names the place in messages.

    Raises:
        CheckpointError: Shards are missing, or several sets are complete and no index selects one.
    """
    entry = entry or choose_entry(files)
    if entry and not is_index(entry):
        return [entry]
    if not any(shard in files for shard in indexed):
        if SINGLE_FILE in files:
            return [SINGLE_FILE]
        first = [file for file in files if re.fullmatch(r"model-0+1-of-\d+\.safetensors", file)]
        complete = [shards for shards in map(shards_of, first) if all(shard in files for shard in shards)]
        if len(complete) > 1:
            candidates = listed(shards[0] for shards in complete)
            raise AmbiguousModelError(f"{where} has several sets of weights ({candidates}): keep only one")
        if complete:
            zeroth = complete[0][0].replace("1-of-", "0-of-")  # some publishers count from 0
            return [zeroth, *complete[0]] if zeroth in files else complete[0]
    require_shards(where, sorted(indexed), files, f", named in {entry or INDEX_FILE}; download the rest")
    return sorted(indexed)


# -- GGUF --------------------------------------------------------------------------------------------------------------


def gguf_models(files: Collection[str]) -> dict[str, list[str]]:
    """Group GGUF files into models, keyed by path without shard number and extension.

    A model that is published both whole and in shards is represented by a complete set, and by the whole file if
    possible. The shards of an incomplete model are listed even if they do not exist.
    """
    sets: dict[str, set[tuple[str, ...]]] = defaultdict(set)
    for file in files:
        sets[str(PurePosixPath(file).with_name(stem_of(file) or "model"))].add(tuple(shards_of(file)))

    def rank(shards: tuple[str, ...]) -> tuple[bool, int, tuple[str, ...]]:
        return not all(shard in files for shard in shards), len(shards), shards

    return {key: list(min(map(rank, found))[-1]) for key, found in sorted(sets.items())}


def choose_gguf(repository: str, files: Iterable[str], tag: str) -> list[str]:
    """Select one GGUF model. Returns its files in the order of the shards.

    Args:
        repository: The repository or directory, for messages.
        files: The paths of its files.
        tag: A path, a model's name, or a quantization such as ``Q4_K_M``, in any case. If it is empty, the first of
            `USUAL` that exists is selected, or the only model.

    Raises:
        AmbiguousModelError: Several models fit.
        CheckpointError: No model fits, or shards are missing.
    """
    ggufs = {file for file in files if file.lower().endswith(".gguf")}
    named = {file for file in ggufs if not NO_MODEL.search(file)}
    # A model may have "imatrix" or "lora" in its own name.
    quantized = {file for file in ggufs if "mmproj" not in file.lower() and quantization_of(file)}
    models = gguf_models(named or {file for file in quantized if not is_drafter(file)} or quantized)
    if not models:
        what = f"no GGUF model {tag}" if tag else "no weights in safetensors or GGUF: other formats are not supported"
        raise CheckpointError(f"{repository} has {what}")
    found = _tagged(models, tag) if tag else _default(list(models))
    if len(found) == 1:
        require_shards(repository, models[found[0]], ggufs, ": all parts of a split model are needed")
        return models[found[0]]
    tags = _shortest_tags(models)
    advice = f"write {repository}:TAG with a TAG of {listed(tags[key] for key in found or models)}"
    if not found:
        raise CheckpointError(f"{repository} has no GGUF model {tag}: {advice}")
    raise AmbiguousModelError(f"{repository} has several GGUF models{f' that match {tag}' if tag else ''}: {advice}")


def _default(keys: list[str]) -> list[str]:
    return next((found for tag in USUAL if (found := _ending_with(keys, tag))), keys)


def _tagged(models: dict[str, list[str]], tag: str) -> list[str]:
    """Return the keys of the models that fit a tag. An exact match hides looser ones."""
    keys = list(models)
    wanted = tag.lower()
    if wanted.endswith(".gguf"):
        by_path = [key for key in keys if key in gguf_models([tag])]
        return by_path or [key for key in keys if "/" not in tag and stem_of(key).lower() == stem_of(wanted)]
    inside = [key for key in keys if key.lower().startswith(wanted.rstrip("/") + "/")]
    word = re.compile(rf"[-.]{re.escape(wanted)}[-.]")
    return (
        [key for key in keys if key == tag]
        or [key for key in keys if wanted in (key.lower(), stem_of(key).lower())]
        or _ending_with(keys, tag)
        or _default(inside)
        or [key for key in keys if word.search(stem_of(key).lower())]
    )


def _ending_with(keys: list[str], tag: str) -> list[str]:
    """Return the keys that end with a tag. ``X-UD-Q4_0`` counts as ``Q4_0`` only if there is no ``X-Q4_0``."""
    ending = re.compile(rf"(?:^|[-._/]){re.escape(tag)}\Z", re.IGNORECASE)
    found = [key for key in keys if ending.search(key)]
    plain = [key for key in found if len(_FORMAT.findall(stem_of(key).lower())) == 1]
    return plain if plain and len(set(map(base_name, found))) == 1 else found


def _shortest_tags(models: dict[str, list[str]]) -> dict[str, str]:
    """Return a short tag for each model that selects it and no other."""
    stems = Counter(stem_of(key).lower() for key in models)
    tags = {}
    for key, files in models.items():
        short = quantization_of(key)
        if short and _tagged(models, short) == [key]:
            tags[key] = short
        else:
            tags[key] = stem_of(key) if stems[stem_of(key).lower()] == 1 else files[0]
    return tags


def quantization_of(file: str) -> str:
    """Return the end of a name from its first word about quantization on, such as ``UD-Q4_K_XL``."""
    stem = stem_of(file)
    match = _FORMAT.search(stem.lower())
    return stem[match.start() :] if match else ""


def base_name(file: str) -> tuple[str, ...]:
    """Return the words that identify a model, which all its quantizations and its mmproj files have in common."""
    words = re.split(r"[^\w.]|_|(?<!\d)\.|\.(?!\d)", _FORMAT.sub("", stem_of(file).lower()))
    return tuple(word for word in words if word not in _FILLERS)


def is_mmproj(file: str) -> bool:
    """Return whether a file is named like the vision encoder of a GGUF model."""
    return "mmproj" in PurePosixPath(file).name.lower()


def is_mtp(file: str) -> bool:
    """Return whether a file is named like the multi-token prediction layer of a GGUF model."""
    return PurePosixPath(file).name.lower().startswith("mtp-") and file.lower().endswith(".gguf")


def is_drafter(file: str) -> bool:
    """Return whether a GGUF file is named like an MTP layer, or like a DFlash, DSpark or EAGLE-3 drafter."""
    return _DRAFTER.search(file) is not None


def is_optional(file: str) -> bool:
    """Return whether a GGUF model is complete without this file, which is downloaded with it."""
    return is_mmproj(file) or is_mtp(file)


def choose_mtp(model: str, others: Sequence[str], files: Sequence[str]) -> str | None:
    """Select a GGUF model's ``mtp-*.gguf`` among ``files``, as `choose_mmproj` does. None if it is not clear which."""
    return choose_drafter(model, others, list(filter(is_mtp, files)))


def choose_drafter(model: str, others: Sequence[str], drafters: Sequence[str]) -> str | None:
    """Select a GGUF model's drafter by the name after its prefix, as `choose_mtp` does."""
    plain = {str(PurePosixPath(file).with_name(_DRAFTER.sub("", PurePosixPath(file).name))): file for file in drafters}
    # Quantized files come first, because they are smaller and float weights would be quantized anyway.
    for names in ([name for name in plain if not re.search("f(?:p?16|32)", name.lower())], list(plain)):
        with suppress(AmbiguousModelError):
            if (chosen := choose_mmproj(model, others, names)) is not None:
                return plain[chosen]
    return None


def choose_mmproj(model: str, others: Iterable[str], mmprojs: Sequence[str], *, published: bool = False) -> str | None:
    """Select the vision encoder of a GGUF model. Returns None if there are no candidates.

    An mmproj file belongs to the model whose name it has. A file with part of that name or with none, such as
    ``mmproj-F16.gguf``, belongs to the model only if it could not be another model's.

    Args:
        model: The model's first file.
        others: Files of the models in the same place. Other quantizations of the same model are ignored.
        mmprojs: The candidates.
        published: Whether the files are those of one repository. The encoder of its only model may have any name.

    Raises:
        AmbiguousModelError: The names do not show which candidate is the model's, if any.
    """
    if not mmprojs:
        return None
    own = base_name(model)
    rivals = set(map(base_name, others)) - {own}

    def fits(file: str, name: tuple[str, ...]) -> bool:
        return not name or set(base_name(file)) <= set(name)

    found = [file for file in mmprojs if base_name(file) == own and (own or not rivals)]
    found = found or [file for file in mmprojs if fits(file, own) and not any(fits(file, name) for name in rivals)]
    if not found and published and not rivals:
        found = list(mmprojs)
    if len(set(map(base_name, found))) != 1:
        name = PurePosixPath(model).name
        raise AmbiguousModelError(
            f"cannot tell which mmproj file belongs to {name}, if any ({listed(found or mmprojs)}): rename the right "
            f"one to mmproj-{stem_of(name)}.gguf"
        )

    def rank(file: str) -> tuple[bool, int, str]:
        formats = _FORMAT.findall(stem_of(file).lower())
        preference = next((at for at, one in enumerate(_MMPROJ_FORMATS) if one in formats), len(_MMPROJ_FORMATS))
        return PurePosixPath(file).parent != PurePosixPath(model).parent, preference, file

    return min(found, key=rank)
