"""Reads a shared model's experts from the hub. Custody asks for those that no node has any more."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.library.hub.parts"]

from collections.abc import Sequence

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.library.hub.parts import HubParts, open_parts
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import digest_of


class HubUnits:
    """A store's model on the hub.

    Attributes:
        failure: Why a read has failed, after which it supplies nothing more. Empty until then.
    """

    def __init__(self, origin: str, store: PartialStore, name: str = "", weights_digest: bytes = b"") -> None:
        """Look ``owner/name[:tag]@commit`` up, and read its headers into the store's directory. Blocks for seconds.

        The other arguments find the weights if that commit is gone; see `look_up_again`.

        Raises:
            MeshmoeError: The hub is unreachable, or does not have this model.
        """
        self.failure = ""
        self._origin = origin
        self._manifest = store.manifest
        self._parts: HubParts = open_parts(origin, store.directory, name, weights_digest)
        if self._parts.layout_digest != store.manifest.layout_digest:
            self.close()
            raise CheckpointError(f"{origin} has other experts than the mesh's model")

    def close(self) -> None:
        """End all reading, and delete the headers."""
        self._parts.close()

    async def read_experts(self, layer: int, indices: Sequence[int]) -> list[memoryview] | None:
        """Download and verify some experts of one layer. Returns None after a `failure`."""
        if not self.failure:
            try:
                return await trio.to_thread.run_sync(self._read, layer, indices, abandon_on_cancel=True)
            except MeshmoeError as error:
                self.failure = str(error)
        return None

    def _read(self, layer: int, indices: Sequence[int]) -> list[memoryview]:
        units = self._parts.read_experts(layer, indices)
        if list(map(digest_of, units)) != list(map(self._manifest.layers[layer].digest_of, indices)):
            raise CheckpointError(f"the hub has other weights than the mesh for {self._origin}")
        return units
