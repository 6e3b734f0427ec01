"""The merges of a GGUF model's BPE vocabulary, which are most of the work of converting its tokenizer.

They are kept apart from the tokenizers library until the tokenizer is used: building its tables and serializing them
again would take longer than everything else on a small model's first load.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from itertools import chain, filterfalse
from operator import itemgetter
from pathlib import Path
from typing import cast

import msgspec
from tokenizers import Tokenizer
from tokenizers.models import BPE

type Merges = list[tuple[str, str]]
"""Pairs of tokens, the first to be merged first."""

_NO_MERGES = b'"merges": []'


def derived_merges(scores: Mapping[str, float]) -> Merges:
    """Return every way to cut a token into two others, in the order of transformers' slower ``generate_merges``."""
    vocabulary = set(scores)
    cuts = [
        (score, cut, len(token), token[:cut], token[cut:])
        for token, score in scores.items()
        for cut in range(len(token) - 1, 0, -1)
        if token[cut:] in vocabulary and token[:cut] in vocabulary
    ]
    cuts.sort(key=itemgetter(0, 1, 2), reverse=True)
    return list(map(itemgetter(3, 4), cuts))


def checked_merges(vocabulary: Set[str], pairs: Sequence[tuple[str, ...]]) -> Merges:
    """Return a file's merges as the tokenizers library keeps them: a repeated one counts where it comes last.

    Raises:
        ValueError: The library would refuse them.
    """
    if set(map(len, pairs)) - {2}:
        raise ValueError("a merge does not have two parts")
    for token in filterfalse(vocabulary.__contains__, chain(chain.from_iterable(pairs), map("".join, pairs))):
        raise ValueError(f"a merge needs the token {token!r}, which is not in the vocabulary")
    return cast(Merges, list(dict.fromkeys(reversed(pairs)))[::-1])


def add_merges(backend: Tokenizer, merges: Merges) -> None:
    """Give merges to a tokenizer that has none."""
    if merges:
        names = "unk_token", "fuse_unk", "byte_fallback", "ignore_merges"
        options = {name: value for name in names if (value := getattr(backend.model, name)) is not None}
        backend.model = BPE(backend.get_vocab(with_added_tokens=False), merges, **options)


def add_merges_to_file(path: Path, merges: Merges) -> None:
    """Turn the ``tokenizer.json`` of a tokenizer without merges into what it would save after `add_merges`."""
    if merges:
        before, _, after = path.read_bytes().rpartition(_NO_MERGES)
        lines = msgspec.json.format(msgspec.json.encode(merges), indent=2).replace(b"\n", b"\n    ")
        with path.open("wb") as file:
            file.writelines((before, _NO_MERGES.removesuffix(b"[]"), lines, after))
