"""The rules by which the name in a request selects a model.

A model that has exactly the name always wins, wherever it is stored.

Letter case does not matter, and neither do Ollama's ``hf.co/`` prefix and ``:latest`` suffix. A model that Ollama has
named, or that was created, answers to that name alone. For one from Hugging Face, the owner and the tag may be left
out, but one that is given must be right: ``Other/Name`` is never answered by ``Owner/Name``. As a last resort, a name
is read as the short name of a recommended model, or as one from Ollama's library, where ``qwen3:4b`` means ``Qwen3-4B``
in any format. A recommended name never means another quantization than its own.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache

from meshmoe.core.errors import RequestError
from meshmoe.library.recommended import RecommendedModel, full_name, recommended_model
from meshmoe.model.files.names import LIBRARY_HOST, USUAL, library_name, listed, quantization_of
from meshmoe.model.files.ollama import is_registry_off

DEFAULT_NAME = "default"
"""Means the shared model, or else the one that was last run. So does an empty name."""

NAME_CHARS_MAX = 200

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


def without_host(name: str) -> str:
    """Remove the hub's host from the start of a name."""
    return _HOST.sub("", name.strip())


def _normalized(name: str) -> str:
    """Return the form in which names are compared."""
    plain = without_host(name).lower().removesuffix(":latest")
    return _LIBRARY_PREFIX.sub(f"{LIBRARY_HOST}/", plain)


@lru_cache(maxsize=4096)
def _forms(name: str, is_exact: bool) -> tuple[str, ...]:
    """Return the ways to write a model's name, most specific first. One that ``is_exact`` cannot be shortened."""
    whole = _normalized(name)
    if whole.startswith(f"{LIBRARY_HOST}/"):
        return whole, whole.removeprefix(f"{LIBRARY_HOST}/")
    is_ollamas = is_exact or name.endswith(":latest") or (":" in name and "/" not in name)
    if is_ollamas and not _HOST.match(name):
        return (whole,)
    repository = re.split("[:@]", whole)[0]
    owner, slash, _ = repository.partition("/")
    start = len(owner) + 1 if slash else 0
    return whole, whole[start:], repository, repository[start:], _FORMAT.sub("", repository[start:])


def is_default(name: str | None) -> bool:
    """Return whether a name means the mesh's model, whichever that is."""
    return _normalized(name or "") in ("", DEFAULT_NAME)


def is_among(name: str, names: Iterable[str]) -> bool:
    """Return whether a name is one of ``names`` in full."""
    return _normalized(name) in map(_normalized, names)


def is_taken(name: str, names: Iterable[str]) -> bool:
    """Return whether one of ``names`` is exactly a model's name, so that the model cannot be listed beside it.

    A name that only resembles it takes nothing away. Nor does ``mine`` from Ollama's ``mine:latest``.
    """
    return any(_exact_name(name) in exact_names(other) for other in names)


def _exact_name(name: str) -> str:
    plain = without_host(name).lower()
    return _normalized(plain) if "/" in plain else plain


@lru_cache(maxsize=4096)
def exact_names(name: str) -> tuple[str, ...]:
    """Return the names that a model has in full. One from Ollama's registry also has those that Ollama gives it."""
    whole = _exact_name(name)
    if not whole.startswith(f"{LIBRARY_HOST}/"):
        return (whole,)
    short = whole.removeprefix(f"{LIBRARY_HOST}/")
    return (whole, short) if ":" in short else (whole, short, f"{short}:latest")


class Names(Collection[str]):
    """The names of some models, indexed by every way to write them. Keep it to match many names."""

    def __init__(self, names: Iterable[str], exact: Collection[str] = ()) -> None:
        """``exact`` has those that are Ollama's or were created, which ``OWNER/NAME:TAG`` alone does not show."""
        self._names = dict.fromkeys(names)
        self._by_form: dict[tuple[int | None, str], list[str]] = {}
        for name in self._names:
            for key in (*((None, one) for one in exact_names(name)), *enumerate(_forms(name, name in exact))):
                self._by_form.setdefault(key, []).append(name)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def written_as(self, level: int | None, text: str) -> list[str]:
        """Return the names that have some text as one of their `_forms`, or for None as an exact name."""
        return self._by_form.get((level, text), [])

    def exactly(self, asked: str) -> list[str]:
        """Return the names that a text gives in full."""
        return [*self.written_as(None, _exact_name(asked)), *self.written_as(0, _normalized(asked))]

    def takes(self, name: str) -> bool:
        """Return whether a name `is_taken` by these."""
        return bool(self.written_as(None, _exact_name(name)))


def best_match(asked: str, groups: Sequence[Collection[str]], *, is_strict: bool = False) -> tuple[int, str] | None:
    """Select a model. The closest match wins, and among equally close ones the earliest group.

    ``groups`` has the names of the mesh's model, followed by groups with one name for each model. With
    ``is_strict``, a name from Ollama's library does not stand for a similar model from Hugging Face.

    Returns:
        The index of the group and the name in it, or None if no name matches.

    Raises:
        RequestError: Several models of one group match equally well.
    """
    whole = _normalized(asked)
    in_ollama = _OLLAMA_LIBRARY.get(whole, whole.replace(":", "-"))
    model = recommended_model(whole)
    indexes = [names if isinstance(names, Names) else Names(names) for names in groups]
    # Each attempt compares with one of the `_forms`, after the first, which looks for the exact name.
    attempts = [(None, _exact_name(asked)), (0, whole), (0, _normalized(full_name(whole))), (1, whole)]
    if model is None or not is_strict:
        attempts += [(2, whole), (3, whole)]
    if not is_strict:
        attempts.append((4, in_ollama))
    for level, wanted in attempts:
        for index, names in enumerate(indexes):
            found = [name for name in names.written_as(level, wanted) if model is None or _may_be(model, name)]
            if len(found) > 1 and index > 0 and asked not in found:
                raise RequestError(
                    f"the name {asked!r} fits several models: use one of {listed(found)}",
                    param="model",
                    code="model_ambiguous",
                )
            if found:
                return index, asked if asked in found else found[0]
    return None


def _may_be(model: RecommendedModel, name: str) -> bool:
    """Return False if a name shows that it is not a recommended model: by its quantization, or by its registry."""
    whole = _normalized(name)
    own = model.hub_name.partition(":")[2].lower()
    stated = quantization_of(whole.partition("@")[0].rpartition("/")[2].replace(":", "-")).removesuffix("-gguf")
    is_same = not stated or stated.removeprefix("ud-") in ([own.removeprefix("ud-")] if own else map(str.lower, USUAL))
    return is_same and not whole.startswith(f"{LIBRARY_HOST}/")


def not_found(asked: str, mesh_name: str, others: Collection[str] = ()) -> RequestError:
    """Build the error for a name that matches no model."""
    known = f"this mesh serves {mesh_name!r}" + (f", and its nodes have {listed(others)}" if others else "")
    if not mesh_name:
        known = f"the models are {listed(others)}" if others else "there is no model yet"
    advice = f"download {'another' if mesh_name or others else 'one'} with `meshmoe pull OWNER/NAME`"
    if library_name(asked) is not None and not is_registry_off():
        advice += f", or one of Ollama's library with `meshmoe pull {asked.strip()}`"
    if (model := recommended_model(asked)) is not None:
        advice = f"download it ({model.download}) with `meshmoe pull {model.name}`"
    return RequestError(
        f"the model {asked[:NAME_CHARS_MAX]!r} does not exist here: {known}; {advice}",
        param="model",
        code="model_not_found",
        http_status=404,
    )
