"""Rebuilds a vocabulary's merges from its tiktoken file: ``python tiktoken_files.py FILE JSON``."""

import base64
import json
import sys
from itertools import pairwise
from pathlib import Path

from transformers.convert_slow_tokenizer import bytes_to_unicode


def read_ranks(path):
    """Return the ids of the tokens by their bytes."""
    return {base64.b64decode(token): int(rank) for token, rank in map(bytes.split, path.read_bytes().splitlines())}


def _last_merge(token, ids):
    """Return the two parts into which the earlier merges cut a token, or None if they do not lead to it."""
    parts = list(token)
    while len(parts) > 2:
        rank, at = min((ids.get(first + second, len(ids)), at) for at, (first, second) in enumerate(pairwise(parts)))
        if rank >= ids[token]:
            return None
        parts[at : at + 2] = [parts[at] + parts[at + 1]]
    return " ".join(parts) if len(parts) == 2 else None


def main():
    letters = bytes_to_unicode()
    ids = {token.decode("latin-1").translate(letters): rank for token, rank in read_ranks(Path(sys.argv[1])).items()}
    tokens = sorted(ids, key=ids.get)
    Path(sys.argv[2]).write_text(json.dumps({"tokens": tokens, "merges": [_last_merge(one, ids) for one in tokens]}))


if __name__ == "__main__":
    main()
