"""Stores the models that users have created from others, by giving them a name and a Modelfile.

Such a model has no weights of its own. Its record is a JSON file in ``created-models``, beside the downloads. The files
of its source, which may be Ollama's, are never changed. This module does not import torch.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

import msgspec

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import RequestError
from meshmoe.core.files import write_whole
from meshmoe.core.nesting import parse_json
from meshmoe.library.matching import is_among, is_default
from meshmoe.model.files.names import listed

logger = logging.getLogger(__name__)

_NAME = re.compile(r"(?:\w[\w-]{0,31}/)?\w[\w.-]{0,79}(:\w[\w.-]{0,79})?", re.ASCII)


class CreatedModel(msgspec.Struct, frozen=True):
    """A model that was created from another.

    Attributes:
        modelfile: All its layers, including those that it has inherited, and its name.
        source: The name of the model whose weights it uses. That is never a created one.
        path: Their file or directory. Empty if they are the shared model's, and came from peers.
        size_bytes: Their size.
        created_s: The Unix time of its creation.
        shared_digest: The source's digest if the mesh shared it then, and otherwise empty.
    """

    modelfile: Modelfile
    source: str
    path: str
    size_bytes: int
    created_s: int
    shared_digest: str = ""

    @property
    def name(self) -> str:
        """The name under which it is listed."""
        return self.modelfile.name


def name_for_created(text: str, param: str) -> str:
    """Return a new model's name with its tag, as Ollama lists it. Raises `RequestError` for the field ``param``."""
    match = _NAME.fullmatch(text.strip())
    if match is None or is_default(text):
        form = "[OWNER/]NAME[:TAG], of letters, digits, '_', '-' and '.'"
        raise RequestError(
            f"{param}: {text[:80]!r} cannot be a model's name: use {form}, other than 'default'", param=param
        )
    return match[0] if match[1] else f"{match[0]}:latest"


def read_created(models_dir: Path | None) -> list[CreatedModel]:
    """List the created models, given the directory of downloads. A damaged record is left out, with one warning."""
    found = []
    for path in sorted(_directory(models_dir).glob("*.json")) if models_dir is not None else ():
        try:
            found.append(parse_json(path.read_bytes(), CreatedModel))
        except FileNotFoundError:  # it has just been deleted
            continue
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            _warn_once(f"a created model is left out, because {path} is damaged ({error}): create it again")
    return found


def save_created(models_dir: Path, model: CreatedModel) -> None:
    """Store a model, in place of any created one with its name. Raises as `write_whole`."""
    write_whole(_path_of(models_dir, model.name), msgspec.json.encode(model), 0o600)


def find_created(models_dir: Path | None, name: str) -> CreatedModel | None:
    """Return the created model with exactly this name, or None."""
    return next((model for model in read_created(models_dir) if is_among(name, [model.name])), None)


def remove_created(models_dir: Path | None, name: str) -> bool:
    """Delete the created model with exactly this name. Returns False if there is none."""
    if models_dir is None or (model := find_created(models_dir, name)) is None:
        return False
    _path_of(models_dir, model.name).unlink(missing_ok=True)
    return True


def require_no_created(models_dir: Path | None, paths: Iterable[Path], name: str) -> None:
    """Raise `RequestError` (409) if created models use the files at or below these paths, which have this name."""
    places = [path.resolve() for path in paths]
    users = [
        model.name
        for model in read_created(models_dir)
        if model.path and any(Path(model.path).resolve().is_relative_to(place) for place in places)
    ]
    if users:
        raise RequestError(f"{name} has the weights of {listed(users)}: delete that first", http_status=409)


def _directory(models_dir: Path) -> Path:
    return models_dir.with_name(f"created-{models_dir.name}")


def _path_of(models_dir: Path, name: str) -> Path:
    return _directory(models_dir) / f"{sha256(name.lower().encode()).hexdigest()[:32]}.json"


@lru_cache(maxsize=256)  # a node lists the models again and again
def _warn_once(text: str) -> None:
    logger.warning("%s", text)
