"""Released members of the model history that meshmoe itself does not use."""

from __future__ import annotations

from typing import Any


class ReleasedModelHistory:
    """Members of `meshmoe.node.models.history.ModelHistory`."""

    def is_outdated(self: Any, text: str) -> bool:
        """Return whether a ``--model`` can be ignored, because the mesh has switched away from it."""
        wanted = self.ledger.model
        named = {known.ref.digest: known for known in self.models if known.is_called(text)}
        if wanted is None or not named or wanted.digest in named:
            return False
        new = self.of_digest(wanted.digest)
        return new is None or not new.path or new.has_files() or not any(one.has_files() for one in named.values())
