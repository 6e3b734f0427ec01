"""Reads ``tokenizer.json`` for transformers, in less time than the tokenizers library alone takes.

transformers parses the whole file in Python only for its added tokens, and the library then copies the vocabulary into
a generic JSON tree before it builds the model. Here the file is parsed once, and both get what they would have found.

Building a large vocabulary's tables takes over a second, and the library cannot store them. So the latest ones stay in
memory, for the next load of the same model and for the check of the request that waits for it.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from tokenizers import AddedToken, Tokenizer
from tokenizers.models import BPE
from transformers import AutoTokenizer, TokenizersBackend
from transformers.models.auto.tokenization_auto import (
    MODELS_WITH_INCORRECT_HUB_TOKENIZER_CLASS,
    TOKENIZER_MAPPING_NAMES,
)

from meshmoe.core.checksums import new_checksum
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


class _Tables(NamedTuple):
    """The vocabulary and the merges of the ``tokenizer.json`` with a checksum, and that file's other sections."""

    checksum: bytes
    model: BPE
    sections: dict[str, msgspec.Raw]


_latest = list[_Tables]()
_parsing = threading.Lock()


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
        with _parsing:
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
    checksum = new_checksum(content).digest()
    tables = next((one for one in _latest if one.checksum == checksum), None)
    if tables is None:
        _latest.clear()
        check_json(content)
    sections = _SECTIONS.decode(content) if tables is None else tables.sections
    config = json.loads((directory / "tokenizer_config.json").read_bytes())
    added = {token.pop("id"): AddedToken(**token) for token in msgspec.json.decode(sections["added_tokens"])}
    arguments = dict[str, Any]()
    if _has_plain_class(directory, config):
        _latest[:] = [tables or _build_tables(checksum, sections)]
        arguments["tokenizer_object"] = Uncopied(_backend(_latest[0], added))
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


def _build_tables(checksum: bytes, sections: dict[str, msgspec.Raw]) -> _Tables:
    """Raises `msgspec.ValidationError` unless the file has a BPE model."""
    fields = msgspec.structs.asdict(_BPE.decode(sections["model"]))
    model = BPE(**{name: value for name, value in fields.items() if value is not None})
    # A section that is not copied would keep the whole file in memory.
    return _Tables(checksum, model, {name: section.copy() for name, section in sections.items() if name != "model"})


def _backend(tables: _Tables, added: dict[int, AddedToken]) -> Tokenizer:
    """Return what ``Tokenizer.from_file`` does. All results for one file share its model."""
    others = {**tables.sections, "model": _Bpe({}, []), "added_tokens": []}
    backend: Tokenizer = Tokenizer.from_buffer(msgspec.json.encode(others))
    backend.model = tables.model
    backend.add_tokens(list(added.values()))
    return backend
