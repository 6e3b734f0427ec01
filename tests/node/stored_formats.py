"""State directories that earlier releases have written. They share one archive, because they have the same weights.

``release_1/model`` is the tiny model ``t-qwen3``. ``release_1/state`` and ``release_1/state-2`` have two nodes that
share it in format 1: ``b`` had fetched its half from ``a``, which has the checkpoint. Format 2 has ``format_2/state``,
``format_2/packed`` and ``format_2/digests``. Their content must never change.
"""

import tarfile
from pathlib import Path

_ARCHIVE = Path(__file__).with_suffix(".tar.xz")


def unpack(name, directory):
    """Write the model and one of the archive's directories into ``directory``."""
    with tarfile.open(_ARCHIVE) as archive:
        for member in archive:
            for prefix in ("release_1/model/", f"{name}/"):
                if member.name.startswith(prefix):
                    archive.extract(member.replace(name=member.name.removeprefix(prefix)), directory, filter="data")
