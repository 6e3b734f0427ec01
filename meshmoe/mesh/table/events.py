"""What `meshmoe.mesh.table.machine.ModelTable` receives, and what it asks its driver to do."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.mesh.switching.records import SwitchId
from meshmoe.mesh.switching.target import Reason, RunnerReport, Unloading


class ModelKey(Protocol):
    """Identifies one revision of a model. It is hashable."""

    @property
    def name(self) -> str:
        """The model's name in messages."""


@dataclass(frozen=True, slots=True)
class SharedModel:
    """The key of a model that the mesh shares."""

    digest: str
    name: str = field(compare=False)


@dataclass(frozen=True, slots=True, eq=False)
class Request:
    """One use of a model, from its arrival to its end.

    Attributes:
        key: Its model. None for a request that waits for the mesh to settle, and only then chooses one.
        may_wait: Whether it waits for memory that models in use hold, or is refused with `MemoryInUseError`.
    """

    key: ModelKey | None
    may_wait: bool = True


class MemoryInUseError(CapacityError):
    """A model would fit, but models in use hold the memory, and its requests may not wait."""


class ModelsChangedError(NotReadyError):
    """A user has changed the shared models while a request waited, so its name may mean another one now."""


# -- events ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Asked:
    """A request has arrived. Its ``keep_alive_s`` holds until the model closes, and None keeps the previous time."""

    request: Request
    keep_alive_s: float | None = None


@dataclass(frozen=True, slots=True)
class Ended:
    """A request has ended or given up. The keep-alive time restarts only if it ``is_use``."""

    request: Request
    is_use: bool = True


@dataclass(frozen=True, slots=True)
class Stopped:
    """A model is to close as soon as it is idle: a user has asked for that, or its files are gone."""

    key: ModelKey
    reason: Reason = Reason.STOPPED


@dataclass(frozen=True, slots=True)
class Needs:
    """An opening model asks for RAM, or an open one for more. It gets `Grant` or `Refuse`.

    Attributes:
        key: The model.
        total_bytes: The RAM that it wants in all.
        least_bytes: The RAM with which it can do if no more can be had.
    """

    key: ModelKey
    total_bytes: int
    least_bytes: int


@dataclass(frozen=True, slots=True)
class NeedsVram:
    """An opening model is short of VRAM. Its `Grant` has the bytes that closing one idle model has freed, if any."""

    key: ModelKey


class ModelMemory(NamedTuple):
    """The memory of an open model.

    Attributes:
        booked_bytes: The RAM that it has taken or has been promised.
        vram_bytes: Its memory on GPUs.
        lendable_bytes: The RAM that its KV cache could still give up for a small model.
        lent_bytes: The RAM that it has given up.
    """

    booked_bytes: int
    vram_bytes: int = 0
    lendable_bytes: int = 0
    lent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Measured:
    """The answer to `Measure`.

    Attributes:
        free_bytes: The RAM that is free, less what the open local models and the requests' bodies may still take.
        promised_bytes: The part of it that the shared model may still take.
        models: The accounts of the open models.
        is_limited: Whether ``--memory`` limits what is free.
    """

    free_bytes: int
    promised_bytes: int = 0
    models: Mapping[ModelKey, ModelMemory] = field(default_factory=dict)
    is_limited: bool = False


@dataclass(frozen=True, slots=True)
class Booked:
    """A model's RAM has turned out to be more or less than it was granted."""

    key: ModelKey
    total_bytes: int


@dataclass(frozen=True, slots=True)
class Resized:
    """The answer to `Lend`."""

    key: ModelKey


@dataclass(frozen=True, slots=True)
class Opened:
    """A model has loaded."""

    key: ModelKey


@dataclass(frozen=True, slots=True)
class Closing:
    """An open model takes no more requests. Unless it has got a `Close`, it has failed. It still has its memory."""

    key: ModelKey


@dataclass(frozen=True, slots=True)
class Closed:
    """A model's memory is free. ``error`` is why it could not be opened, or why it has failed since."""

    key: ModelKey
    error: MeshmoeError | None = None


@dataclass(frozen=True, slots=True)
class MeshState:
    """What the node knows about the models of a slot. For the mesh's, it is an event whenever it may have changed.

    Attributes:
        models: The models that the mesh shares, the default one first.
        current: The one whose turn it is.
        attached: The one that this node has the trunk of, and may have open. It lags behind `current` in a switch.
        switch: The last decided switch, if there has been one.
        peers: The present peers' reports; see `meshmoe.mesh.gossip.roster.runner_reports`.
        seeks_model: Whether the node is starting, and does not know the mesh's models yet.
        shares_none: Whether it has found that there are none.
        lacks_trunk: Whether it has no files of `current`.
        lacks_files: Whether files that it needs to open `attached` again are gone.
        is_loading: Whether a request for the model has to wait, because the mesh is still loading it.
        is_settling: Whether weights are moving.
        is_switching: Whether a switch or a turn is in progress, from its proposal on.
        is_turn: Whether the last decided switch was a turn.
        is_outdated: Whether the node has chosen another model than that switch has left the mesh with.
        must_load: Whether the outcome of that switch depends on loading its model.
        is_leaving: Whether the node is leaving.
        may_sleep: Whether the model was shared on the terms that it sleeps when it is idle.
    """

    models: tuple[SharedModel, ...] = ()
    current: ModelKey | None = None
    attached: ModelKey | None = None
    switch: SwitchId | None = None
    peers: Mapping[NodeId, RunnerReport] = field(default_factory=dict)
    seeks_model: bool = False
    shares_none: bool = False
    lacks_trunk: bool = False
    lacks_files: bool = False
    is_loading: bool = False
    is_settling: bool = False
    is_switching: bool = False
    is_turn: bool = False
    is_outdated: bool = False
    must_load: bool = False
    is_leaving: bool = False
    may_sleep: bool = False


@dataclass(frozen=True, slots=True)
class BeganAsleep:
    """The starting node leaves its shared model unloaded, unless the mesh turns out to be awake."""


@dataclass(frozen=True, slots=True)
class TurnEnded:
    """The answer to `TakeTurn`. ``error`` is why the mesh cannot load that model, if that is so."""

    key: SharedModel
    error: MeshmoeError | None = None


@dataclass(frozen=True, slots=True)
class Tick:
    """The time from `ModelTable.next_deadline` has come."""


type TableEvent = (
    (Asked | Ended | Stopped)
    | (Needs | NeedsVram | Measured | Booked | Resized | Opened | Closing | Closed)
    | (MeshState | BeganAsleep | TurnEnded | Tick)
)


# -- effects -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Admit:
    """Let a request use its model, which stays open until `Ended`."""

    request: Request


@dataclass(frozen=True, slots=True)
class Reject:
    """End a request with an error."""

    request: Request
    error: MeshmoeError


@dataclass(frozen=True, slots=True)
class Open:
    """Begin to load a model."""

    key: ModelKey


@dataclass(frozen=True, slots=True)
class Close:
    """Unload a model, or end its load."""

    key: ModelKey
    unloading: Unloading


@dataclass(frozen=True, slots=True)
class Lend:
    """Have a model's KV cache give up so much more RAM, or take it back if that is negative, and report `Resized`."""

    key: ModelKey
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Measure:
    """Report the memory with `Measured`."""


@dataclass(frozen=True, slots=True)
class Grant:
    """Let a model go on loading. ``spare_bytes`` is the RAM that remains, which is negative if it has got less."""

    key: ModelKey
    spare_bytes: int


@dataclass(frozen=True, slots=True)
class Refuse:
    """End the load of a model that does not fit."""

    key: ModelKey
    error: CapacityError


@dataclass(frozen=True, slots=True)
class TakeTurn:
    """Have the mesh change to another of its shared models."""

    key: SharedModel


type TableEffect = Admit | Reject | Open | Close | Lend | Measure | Grant | Refuse | TakeTurn
