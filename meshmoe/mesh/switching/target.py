"""The mesh's one record of which model should be loaded, and what each node reports about following it.

Every node has a copy of the `Target`, and any node may change it. A decided switch or turn begins a new one. Sleeping
and waking count its ``changes`` up, and copies merge by taking the greater count, so the nodes agree after any
partition. `meshmoe.mesh.table.slot` has the rules for changing and following it.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.core.messages import Digest, Generation
from meshmoe.mesh.switching.records import Name, SwitchId

type RunnerState = Literal["closed", "opening", "open", "drained", "closing"]
"""The state of one model on one node; see `meshmoe.mesh.table.machine`."""


class Use(IntEnum):
    """How much a node needs a model. ``BLOCKS_SLEEP`` is a load in progress, a switch or a departure."""

    IDLE = 0
    KEEP_ALIVE = 1
    REQUESTS = 2
    BLOCKS_SLEEP = 3


class Reason(StrEnum):
    """Why a model is unloaded."""

    IDLE = "idle"
    STOPPED = "stopped"
    FILES = "files"
    MEMORY = "memory"
    TURN = "turn"
    SWITCH = "switch"
    UNSHARED = "unshared"
    LEAVING = "leaving"
    FAILED = "failed"

    @property
    def overrides(self) -> Use:
        """The greatest use that does not keep the model loaded."""
        return {Reason.IDLE: Use.IDLE, Reason.MEMORY: Use.REQUESTS}.get(self, Use.KEEP_ALIVE)


_WORDS = {
    Reason.IDLE: "it was idle for its keep-alive time",
    Reason.STOPPED: "it was stopped on {node}",
    Reason.FILES: "its files were deleted or replaced",
    Reason.MEMORY: "{other} needed its memory on {node}",
    Reason.TURN: "a request asked for {other}, with which it takes turns",
    Reason.SWITCH: "the mesh switched to {other}",
    Reason.UNSHARED: "the mesh stopped sharing it",
    Reason.LEAVING: "{node} was leaving or restarting",
    Reason.FAILED: "it failed on {node}, whose log has the error",
}


class Unloading(msgspec.Struct, frozen=True, array_like=True):
    """The cause of an unloading. As a string, it is a clause that can follow "because".

    Attributes:
        reason: Its kind.
        node: The node on which it arose.
        other: The model that the unloaded one gives way to, if there is one.
    """

    reason: Reason
    node: Name = ""
    other: Name = ""

    def __str__(self) -> str:
        return _WORDS[self.reason].format(node=self.node or "this node", other=self.other)


class Target(msgspec.Struct, frozen=True, array_like=True):
    """Which model should be loaded, or none.

    Attributes:
        switch: The last decided switch or turn; None if there has been none.
        model: The model that this has left the mesh with; None if there is none, or if it is not known.
        changes: 1 at first, and one more for each sleep and each wake. A node that starts asleep begins with 0, which
            every other copy overrides.
        unloading: Why no model should be loaded; None if ``model`` should be.
    """

    switch: SwitchId | None = None
    model: Digest | None = None
    changes: Generation = 1
    unloading: Unloading | None = None

    @property
    def version(self) -> tuple[object, ...]:
        """Equal for copies that ask for the same, if perhaps for different reasons."""
        return self.switch, self.model, self.changes

    @property
    def loaded_model(self) -> str | None:
        """The digest of the model that should be loaded, if there is one."""
        return self.model if self.unloading is None else None

    def changed(self, unloading: Unloading | None) -> Target:
        """Return the next record, which unloads the model, or with None loads it."""
        return Target(self.switch, self.model, self.changes + 1, unloading)

    def merged(self, other: Target) -> Target:
        """Return the later of two copies. One that follows another switch is ignored, because the ledger decides."""
        if other == self or (other.switch, other.model) != (self.switch, self.model):
            return self
        return max(self, other, key=Target._rank)

    def _rank(self) -> tuple[int, int, bytes]:
        strength = -1 if self.unloading is None else self.unloading.reason.overrides
        return self.changes, strength, msgspec.msgpack.encode(self.unloading)


class RunnerReport(msgspec.Struct, frozen=True, array_like=True):
    """One node's part in loading and unloading the shared model. Its gossip key is ``runner``.

    Attributes:
        target: Its copy of the record, which the other fields already reflect.
        model: The digest of the shared model that it has the files of, and may have loaded.
        state: That model's state.
        use: How much it needs that model. Requests count as `Use.KEEP_ALIVE`, so that they cause no gossip.
        lacks_trunk: Whether it has no shared model, or has yet to fetch the trunk. No peer waits for it.
        cannot_wake: Whether its files are gone, or it has just failed to load them. No peer waits for it.
        is_dormant: Whether it has started, and its model sleeps, wakes or takes its turn, or there is none.
        is_lending: Whether its KV cache has given way to other models.
        keep_alive_s: Its ``--shared-keep-alive``, which may be infinite; None if it was not given one.
        turns_waited: 0 unless its requests wait for another shared model, and one more for each turn that passes them.
        expires_s: The Unix time at which its own keep-alive time ends; 0 if that has passed, and None for never.
    """

    target: Target = Target()
    model: Digest | None = None
    state: RunnerState = "closed"
    use: Use = Use.IDLE
    lacks_trunk: bool = False
    cannot_wake: bool = False
    is_dormant: bool = False
    is_lending: bool = False
    keep_alive_s: Annotated[float, Meta(ge=0)] | None = None
    turns_waited: Generation = 0
    expires_s: Annotated[int, Meta(ge=0, lt=1 << 37)] | None = 0

    @property
    def takes_part(self) -> bool:
        """Whether it loads the model when the record asks for that."""
        return not self.lacks_trunk and not self.cannot_wake

    @property
    def is_resting(self) -> bool:
        """Whether it has started, and has no shared model that it is about to load."""
        is_unwanted = self.target.loaded_model is None or self.cannot_wake
        return self.is_dormant and self.state in ("closed", "closing") and is_unwanted
