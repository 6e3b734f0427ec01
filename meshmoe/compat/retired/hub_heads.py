"""A released check of a GGUF model's headers. meshmoe itself uses `meshmoe.model.hub.download.write_heads`."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from meshmoe.core.errors import CheckpointError
from meshmoe.core.system import system
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.model.hub.download import HEAD_BYTES, ReadRange, _open, fill_config_tensors


def check_heads(heads: Sequence[tuple[Path, str, int]], directory: Path, read: ReadRange | None = None) -> None:
    """Check a GGUF model by its headers, before its weights are downloaded.

    Args:
        heads: For each shard in order, a file with its first bytes, its name, and its full size.
        directory: Where to create temporary sparse files.
        read: Reads the small tensors that the configuration depends on, which may come after the first bytes.

    Raises:
        CheckpointError: The model is not supported.
    """
    with tempfile.TemporaryDirectory(dir=directory, prefix=".heads-") as made:
        for begun, name, size_bytes in heads:
            with begun.open("rb") as file, (Path(made) / name).open("wb") as out:
                out.write(file.read(HEAD_BYTES))
                out.flush()
                system.extend(out.fileno(), size_bytes)
        try:
            paths = tuple(Path(made) / name for _, name, _ in heads)
            if read is not None:
                fill_config_tensors(GgufFiles(paths), read)
            _open(paths[0])
        except CheckpointError as error:
            raise CheckpointError(str(error).replace(f"{made}{os.sep}", "")) from None
