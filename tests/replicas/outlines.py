"""Writes the sizes of the recommended models, as their replicas give them: ``python -m tests.replicas.outlines``."""

from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from meshmoe.lab.models.random_gguf import byte_vocabulary
from meshmoe.library import choosing
from meshmoe.library.recommended import RECOMMENDED
from meshmoe.model.checkpoint import Checkpoint
from tests.replicas.models import REPLICAS

FILE = Path(choosing.__file__).with_name("recommended.json")


def full_size(replica, directory):
    """Open a replica of the published size, whose weights are holes in its files."""
    # A published vocabulary takes seconds to write and convert, and adds less than 0.02 GB to a file.
    quick = replace(replica, vocabulary=partial(byte_vocabulary, 300))
    return Checkpoint.open(quick.write(directory, replica.published, sparse=True))


def encode_outlines(outlines):
    """Return the contents of ``recommended.json``, with one line for each short name."""
    entries = (msgspec.json.encode({name: outline}, enc_hook=_encode)[1:-1] for name, outline in outlines.items())
    return b"{\n" + b",\n".join(entries) + b"\n}\n"


def _encode(value):
    """Encode a range by its ends, and an array by its runs of equal numbers."""
    if isinstance(value, range):
        return [value.start, value.stop]
    runs = [(number, len(list(run))) for number, run in groupby(value.ravel().tolist())]
    return {"shape": value.shape, "runs": runs}


def main():
    replicas = {replica.name: replica for replica in REPLICAS.values()}
    outlines = {}
    for model in RECOMMENDED:
        with TemporaryDirectory() as directory:
            outlines[model.name] = choosing.read_outline(full_size(replicas[model.hub_name], Path(directory)))
    FILE.write_bytes(encode_outlines(outlines))


if __name__ == "__main__":
    main()
