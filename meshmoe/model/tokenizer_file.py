"""Reads ``tokenizer.json`` for transformers, in less time than the tokenizers library alone takes.

transformers parses the whole file in Python only for its added tokens, and the library then copies the vocabulary into
a generic JSON tree before it builds the model. Here the file is parsed once, and both get what they would have found.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
from tokenizers import AddedToken, Tokenizer
from tokenizers.models import BPE
from transformers import AutoTokenizer, TokenizersBackend
from transformers.models.auto.tokenization_auto import (
    MODELS_WITH_INCORRECT_HUB_TOKENIZER_CLASS,
    TOKENIZER_MAPPING_NAMES,
)

from meshmoe.core.nesting import NestingError, check_json

_PLAIN_CLASSES = ("TokenizersBackend", "PreTrainedTokenizerFast")
"""The names of the class that uses the file as it is. A family's own class builds another tokenizer from its parts."""

_OTHER_TOKEN_FILES = ("special_tokens_map.json", "added_tokens.json")
"""transformers reads these only if it is not given the added tokens."""


class _Bpe(msgspec.Struct, forbid_unknown_fields=True, tag_field="type", tag="BPE"):
    """The arguments of `BPE`."""

    vocab: dict[str, int]
    merges: list[tuple[str, str]]
    dropout: float | None = None
    unk_token: str | None = None
    continuing_subword_prefix: str | None = None
    end_of_word_suffix: str | None = None
    fuse_unk: bool | None = None
    byte_fallback: bool | None = None
    ignore_merges: bool | None = None


# Created at import, because msgspec crashes if two threads use a type for the first time at once.
_SECTIONS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_BPE = msgspec.json.Decoder(_Bpe)


class Uncopied:
    """Hands a tokenizer to transformers, whose own copy of it would be serialized and parsed again."""

    def __init__(self, backend: Tokenizer) -> None:
        self._backend = backend

    def __deepcopy__(self, _memo: object) -> Tokenizer:
        return self._backend


def from_pretrained(directory: Path) -> Any:
    """Return what ``AutoTokenizer.from_pretrained`` does for a directory, without remote code, and raise as it does."""
    options: dict[str, Any] = {"local_files_only": True, "trust_remote_code": False}
    try:
        parsed = _parsed_arguments(directory)
    except NestingError:
        raise
    except Exception:  # transformers reads other kinds of files, and reports damaged ones
        parsed = {}
    tokenizer = AutoTokenizer.from_pretrained(directory, **options, **parsed)
    if "tokenizer_object" in parsed and type(tokenizer) is not TokenizersBackend:
        return AutoTokenizer.from_pretrained(directory, **options)
    return tokenizer


def _parsed_arguments(directory: Path) -> dict[str, Any]:
    """Return the arguments with which transformers need not parse ``tokenizer.json``."""
    content = (directory / "tokenizer.json").read_bytes()
    check_json(content)
    sections = _SECTIONS.decode(content)
    config = json.loads((directory / "tokenizer_config.json").read_bytes())
    added = {token.pop("id"): AddedToken(**token) for token in msgspec.json.decode(sections["added_tokens"])}
    arguments = dict[str, Any]()
    if _has_plain_class(directory, config):
        arguments["tokenizer_object"] = Uncopied(_backend(sections, added))
        # The backend has them all. transformers copies the others several times, and uses only those with a role.
        named = set(_texts_in(config))
        added = {number: token for number, token in added.items() if token.content in named}
    if "added_tokens_decoder" not in config and not any((directory / name).exists() for name in _OTHER_TOKEN_FILES):
        arguments["added_tokens_decoder"] = added
    return arguments


def _texts_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts_in(item)


def _has_plain_class(directory: Path, config: dict[str, Any]) -> bool:
    """Predict whether transformers chooses one of `_PLAIN_CLASSES`."""
    family = json.loads((directory / "config.json").read_bytes()).get("model_type")
    if family in MODELS_WITH_INCORRECT_HUB_TOKENIZER_CLASS:
        return TOKENIZER_MAPPING_NAMES[family] in _PLAIN_CLASSES
    return config.get("tokenizer_class") in _PLAIN_CLASSES


def _backend(sections: dict[str, msgspec.Raw], added: dict[int, AddedToken]) -> Tokenizer:
    """Return what ``Tokenizer.from_file`` does. Raises `msgspec.ValidationError` unless the file has a BPE model."""
    model = msgspec.structs.asdict(_BPE.decode(sections["model"]))
    others = {**sections, "model": _Bpe({}, []), "added_tokens": []}
    backend: Tokenizer = Tokenizer.from_buffer(msgspec.json.encode(others))
    backend.model = BPE(**{name: value for name, value in model.items() if value is not None})
    backend.add_tokens(list(added.values()))
    return backend
