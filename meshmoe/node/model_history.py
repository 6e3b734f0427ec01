"""The file ``models.msgpack`` in a node's state directory: the mesh's ledger of switches, and the models seen so far.

A mesh that has never switched has no such file, like the state directories of the first release. This module does not
import torch.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.core.files import at_home, write_whole
from meshmoe.model.hub.names import parse_hub_name
from meshmoe.switching.records import Ledger, ModelRef

logger = logging.getLogger(__name__)

HISTORY_FILE = "models.msgpack"

MODELS_MAX = 256
"""The number of models that a node remembers."""


class KnownModel(msgspec.Struct, frozen=True):
    """A model that this node has served or prepared for.

    Attributes:
        ref: Its description.
        path: Its files on this machine, if a user gave them. Empty if its weights came from peers.
    """

    ref: ModelRef
    path: str = ""

    def is_called(self, text: str) -> bool:
        """Return whether a user's text is the model's path, its listed name or its name on the hub, in any case."""
        with suppress(OSError, ValueError):  # a URL may be longer than a file name can be
            if self.path and at_home(text).resolve() == Path(self.path):
                return True
            if at_home(text).exists():
                return False
        on_hub = parse_hub_name(text)
        if on_hub is None:
            return text.strip().lower() == self.ref.name.lower()
        return str(on_hub).lower() == self.ref.hub_name.lower()


class ModelHistory(msgspec.Struct, frozen=True):
    """The file's contents. ``models`` has the most recently used model last."""

    ledger: Ledger = Ledger()
    models: tuple[KnownModel, ...] = ()

    def of_digest(self, digest: str) -> KnownModel | None:
        """Return the model with this digest, if it is known."""
        return next((known for known in self.models if known.ref.digest == digest), None)

    def called(self, text: str) -> KnownModel | None:
        """Return the most recent model that a user's text names; see `KnownModel.is_called`."""
        return next((known for known in reversed(self.models) if known.is_called(text)), None)

    def is_outdated(self, text: str) -> bool:
        """Return whether a ``--model`` names a model that the mesh has switched away from."""
        wanted = self.ledger.model
        named = {known.ref.digest for known in self.models if known.is_called(text)}
        return wanted is not None and bool(named) and wanted.digest not in named

    def with_model(self, ref: ModelRef, path: Path | None = None) -> ModelHistory:
        """Return the history with this model as the most recent one. A path or hub name that was known is kept."""
        before = self.of_digest(ref.digest) or KnownModel(ref)
        ref = msgspec.structs.replace(ref, hub_name=ref.hub_name or before.ref.hub_name)
        known = KnownModel(ref, str(path.resolve()) if path is not None else before.path)
        others = [other for other in self.models if other.ref.digest != ref.digest]
        return ModelHistory(self.ledger, (*others, known)[-MODELS_MAX:])


def log_following(named: str, wanted: ModelRef) -> None:
    """Tell the user that ``--model`` is out of date."""
    logger.warning(
        "--model names %s, but this mesh has switched to %s: following the mesh (`meshmoe model use` switches back)",
        named,
        wanted.name,
    )


def read_history(state_dir: Path) -> ModelHistory:
    """Read a state directory's history. A damaged file counts as empty, because members send the ledger again."""
    path = state_dir / HISTORY_FILE
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=ModelHistory)
    except (FileNotFoundError, NotADirectoryError):
        return ModelHistory()
    except (OSError, msgspec.MsgspecError, ValueError) as error:
        logger.warning("%s cannot be read (%s): this node takes the model from its mesh", path, error)
        return ModelHistory()


def write_history(state_dir: Path, history: ModelHistory) -> None:
    """Replace a state directory's history durably.

    Raises:
        MeshmoeError: The file cannot be written.
    """
    write_whole(state_dir / HISTORY_FILE, msgspec.msgpack.encode(history))
