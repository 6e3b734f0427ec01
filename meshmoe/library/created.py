"""The records of the models that users have created from others, by giving them a name and a Modelfile.

A record is a JSON file in ``created-models``, beside the downloads. It holds the whole preset, and identifies the
weights by their digests, so nothing that happens to the source changes it. `meshmoe.library.creating` writes the
records. This module does not import torch.
"""

from __future__ import annotations

import logging
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

import msgspec

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.nesting import parse_json

logger = logging.getLogger(__name__)


class FileRecord(msgspec.Struct, frozen=True, array_like=True):
    """A file of a model: its path within the model's directory, its digest, and its size, time and inode back then."""

    name: str
    digest: str
    state: tuple[int, int, int]


class CreatedModel(msgspec.Struct, frozen=True):
    """A model that was created from another.

    Attributes:
        modelfile: All its layers, including those that it has inherited, and its name.
        source: The name of the model whose weights it has taken. That is never a created one.
        path: Their file or directory back then. Empty if they are the shared model's, and came from peers.
        size_bytes: Their size.
        created_s: The Unix time of its creation.
        shared_digest: The source's digest if the mesh shared it then, and otherwise empty.
        files: The files at ``path`` back then. Records of earlier releases lack them.
        license: The texts of its licenses.
    """

    modelfile: Modelfile
    source: str
    path: str
    size_bytes: int
    created_s: int
    shared_digest: str = ""
    files: tuple[FileRecord, ...] = ()
    license: str = ""

    @property
    def name(self) -> str:
        """The name under which it is listed."""
        return self.modelfile.name


def read_created(models_dir: Path | None) -> list[CreatedModel]:
    """List the created models, given the directory of downloads. A damaged record is left out, with one warning."""
    found = []
    for path in sorted(created_dir(models_dir).glob("*.json")) if models_dir is not None else ():
        try:
            found.append(parse_json(path.read_bytes(), CreatedModel))
        except FileNotFoundError:  # it has just been deleted
            continue
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            warn_once(f"a created model is left out, because {path} is damaged ({error}): create it again")
    return found


def created_dir(models_dir: Path) -> Path:
    """Return the directory with the records, given that of the downloads."""
    return models_dir.with_name(f"created-{models_dir.name}")


def record_path(models_dir: Path, name: str) -> Path:
    """Return the file with the record of a model."""
    return created_dir(models_dir) / f"{sha256(name.lower().encode()).hexdigest()[:32]}.json"


@lru_cache(maxsize=256)  # a node lists the models again and again
def warn_once(text: str) -> None:
    """Log a problem with a model's files, unless that has been done."""
    logger.warning("%s", text)
