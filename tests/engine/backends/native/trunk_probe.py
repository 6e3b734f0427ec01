"""Load a model with a mapped trunk, and print the most memory that this has added to the process.

python -m tests.engine.backends.native.trunk_probe MODEL PACKED_DIRECTORY
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles
from tests.model.memory_probe import rss_bytes


def main(directory: Path, packed: Path) -> None:
    with TemporaryDirectory() as tiny:  # so that the baseline includes the code that loading imports
        load_model(Checkpoint.open(make_tiny_checkpoint("qwen3_moe", Path(tiny))))
    checkpoint = Checkpoint.open(directory)
    baseline = rss_bytes()
    load_model(checkpoint, files=partial(PackedFiles, packed, "model", "0" * 40), map_trunk=True)
    sys.stdout.write(str(rss_bytes("VmHWM") - baseline))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
