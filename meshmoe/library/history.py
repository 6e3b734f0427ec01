"""The file ``models.msgpack`` in a node's state directory: the mesh's ledger of switches, and the models seen so far.

A node has no such file until it is given a model's files or its mesh switches. This module does not import torch.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import at_home, gguf_files, model_path
from meshmoe.mesh.switching.records import Ledger, ModelRef
from meshmoe.model.files.local import is_unfinished

logger = logging.getLogger(__name__)

HISTORY_FILE = "models.msgpack"

_MODELS_MAX = 256
"""The number of models that a node remembers."""


def absolute_path(text: str) -> Path | None:
    """Return a user's text as the history would store it if it were a model's path. None if it cannot be a path."""
    with suppress(OSError, ValueError):  # a URL may be longer than a file name can be
        return model_path(at_home(text))
    return None


_OUTCOME_OF_STAGE = {"preparing": None, "loading": None, "refused": "failed", "reverted": "failed"}


class KnownModel(msgspec.Struct, frozen=True):
    """A model that this node has served or prepared for. ``path`` is empty if its weights came from peers.

    ``ollama_name`` is the name in Ollama's store whose Modelfile is part of the model, if any.
    """

    ref: ModelRef
    path: str = ""
    ollama_name: str = ""

    def has_files(self) -> bool:
        """Return whether there is still a model at its path. One that is being downloaded there again is none."""
        path = Path(self.path)
        with suppress(OSError):
            if self.path and path.is_dir():
                return ((path / "config.json").exists() or bool(gguf_files(path))) and not is_unfinished(path)
            return path.is_file()
        return False


class Choice(msgspec.Struct, frozen=True):
    """The model that the user chose for a mesh of one node, which serves its ``--model`` for lack of those files.

    ``ledger`` is the one that the node had until then. It is empty if the mesh was started with the model.
    """

    model: ModelRef
    ledger: Ledger


class ModelHistory(msgspec.Struct, frozen=True):
    """The file's contents. ``models`` has the most recently used model last.

    ``shares_none`` is whether the node last ran without a shared model, whatever its custody file says.
    """

    ledger: Ledger = Ledger()
    models: tuple[KnownModel, ...] = ()
    choice: Choice | None = None
    shares_none: bool = False

    def with_choice_restored(self) -> ModelHistory:
        """Return the history with the ledger that the node had before it served a replacement, if it has done so."""
        return self if self.choice is None else msgspec.structs.replace(self, ledger=self.choice.ledger)

    def is_current(self, path: Path) -> bool:
        """Return whether the model that the node's mesh serves was last at a path, as far as the node knows."""
        known = self.at(absolute_path(str(path)))
        return bool(known) and known[-1].ref.digest == (self.ledger.model or self.models[-1].ref).digest

    def of_digest(self, digest: str) -> KnownModel | None:
        """Return the model with this digest, if it is known."""
        return next((known for known in self.models if known.ref.digest == digest), None)

    def at(self, path: Path | None) -> list[KnownModel]:
        """Return the models that were served from an `absolute_path`, the most recent last."""
        return [known for known in self.models if known.path and Path(known.path) == path]

    def with_model(self, ref: ModelRef, path: Path | None = None, ollama_name: str = "") -> ModelHistory:
        """Return the history with this model as the most recent one. A path or hub name that was known is kept.

        ``path`` must be a `model_path`.
        """
        before = self.of_digest(ref.digest) or KnownModel(ref)
        if not ref.revision and ref.hub_name in ("", before.ref.hub_name):
            ref = msgspec.structs.replace(ref, hub_name=before.ref.hub_name, revision=before.ref.revision)
        if not ref.files.weights:
            ref = msgspec.structs.replace(ref, files=before.ref.files)
        known = msgspec.structs.replace(before, ref=ref)
        if path is not None:
            known = KnownModel(ref, str(path), ollama_name)
        others = [other for other in self.models if other.ref.digest != ref.digest]
        return msgspec.structs.replace(self, models=(*others, known)[-_MODELS_MAX:])


def log_following(named: str, wanted: ModelRef) -> None:
    """Tell the user that ``--model`` is out of date."""
    logger.warning(
        "--model names %s, but this mesh has switched to %s: following the mesh "
        "(`meshmoe model use NAME` switches back)",
        named,
        wanted.name,
    )


def log_using_peers(error: Exception | str) -> None:
    """Tell the user that the files of ``--model`` cannot be used at this start."""
    logger.warning("--model cannot be used, so this node gets the model from its mesh: %s", error)


def read_history(state_dir: Path) -> ModelHistory:
    """Read a state directory's history. A damaged file counts as empty, because members send the ledger again."""
    path = state_dir / HISTORY_FILE
    try:
        return msgspec.convert(_with_outcomes(msgspec.msgpack.decode(path.read_bytes())), ModelHistory)
    except (FileNotFoundError, NotADirectoryError):
        return ModelHistory()
    except (OSError, msgspec.MsgspecError, ValueError) as error:
        logger.warning("%s cannot be read (%s): this node takes the model from its mesh", path, error)
        return ModelHistory()


def _with_outcomes(stored: object) -> object:
    """Replace the stages that earlier releases stored in a file's switches by their outcomes."""
    match stored:
        case {"choice": {"ledger": _} as choice}:
            _with_outcomes(choice)
    match stored:
        case {"ledger": [*switches]}:
            for switch in switches[:2]:
                if isinstance(switch, list) and len(switch) > 5 and isinstance(switch[5], str):
                    switch[5] = _OUTCOME_OF_STAGE.get(switch[5], switch[5])
    return stored


def encode_history(history: ModelHistory) -> bytes:
    """Return the file's content. Raises `CheckpointError` if a path is not text."""
    try:
        return msgspec.msgpack.encode(history)
    except UnicodeError as error:
        raise CheckpointError(f"the path of a model is not UTF-8 text ({error}): rename it") from None
