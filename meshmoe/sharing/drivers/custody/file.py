"""The file in which a node keeps its custody claims across restarts."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from meshmoe.core.errors import CheckpointError, MeshmoeError, should_log
from meshmoe.core.files import write_whole
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.records import CustodyState, check_state, decode_state
from meshmoe.state.paths import CUSTODY_FILE, EARLIER_CUSTODY

_logger = logging.getLogger(__name__)


class CustodyFile:
    """The file ``custody.msgpack`` in a node's state directory. It is read at startup and replaced atomically.

    A file that is damaged, or belongs to another model or node, is ignored with a warning. The node then rejoins empty,
    which the custody rule allows. A failed write is logged and counted, but does not stop the node.

    Attributes:
        state: The state that was last read or written, for whichever model; None if there is none.
    """

    def __init__(self, directory: Path) -> None:
        """Read the state of the previous run, without writing anything. The state directory need not exist."""
        self.path = directory / CUSTODY_FILE
        self.write_failures = 0
        self.state = self._read()

    def change_to(self, model_digest: str) -> None:
        """Set the claims on another model aside, and take up those from the last time that this one was served. Blocks.

        Claims thus keep rising when a mesh switches back, and a node loads first what it had in custody.
        """
        if self.state is None or self.state.model_digest == model_digest:
            return
        aside = self.path.with_name(EARLIER_CUSTODY)
        with suppress(MeshmoeError):  # without them the node rejoins empty, which the custody rule allows
            write_whole(aside / self.state.model_digest, self.state.encode())
        self.state = None
        with suppress(OSError, CheckpointError):
            self.state = decode_state((aside / model_digest).read_bytes())

    def state_for(self, model_digest: str, node: NodeId) -> CustodyState | None:
        """Return the saved state if it belongs to this model and node. A mismatch is logged and gives None."""
        if self.state is None:
            return None
        try:
            check_state(self.state, model_digest=model_digest, node=node)
        except CheckpointError as error:
            _logger.warning("%s: %s", self.path, error)
            return None
        return self.state

    def write(self, state: CustodyState) -> None:
        """Replace the file durably; blocks. A failure is logged and counted."""
        self.state = state
        try:
            write_whole(self.path, state.encode())
        except MeshmoeError as error:
            self.write_failures += 1
            if should_log(self.write_failures):
                _logger.error("the custody state cannot be kept (%d times so far): %s", self.write_failures, error)

    def _read(self) -> CustodyState | None:
        try:
            return decode_state(self.path.read_bytes())
        except FileNotFoundError:
            pass
        except OSError as error:
            _logger.warning("%s cannot be read (%s): rejoining without it", self.path, error.strerror)
        except CheckpointError as error:
            _logger.warning("%s: %s", self.path, error)
        return None
