"""What `meshmoe.mesh.table.machine.ModelTable` receives, and what it asks its driver to do."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.mesh.switching.sleep import SleepReport, SleepStage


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


@dataclass(frozen=True, slots=True)
class Measured:
    """The answer to `Measure`.

    Attributes:
        free_bytes: The RAM that is free, less what the open local models may still take.
        promised_bytes: The part of it that the shared model may still take.
        booked_bytes: The RAM that the open models have taken or have been promised.
        vram_bytes: The memory that the open models take on GPUs.
        is_limited: Whether ``--memory`` limits what is free.
    """

    free_bytes: int
    promised_bytes: int = 0
    booked_bytes: Mapping[ModelKey, int] = field(default_factory=dict)
    vram_bytes: Mapping[ModelKey, int] = field(default_factory=dict)
    is_limited: bool = False


@dataclass(frozen=True, slots=True)
class Booked:
    """A model's RAM has turned out to be more or less than it was granted."""

    key: ModelKey
    total_bytes: int


@dataclass(frozen=True, slots=True)
class Opened:
    """A model has loaded."""

    key: ModelKey


@dataclass(frozen=True, slots=True)
class Closing:
    """A model takes no more requests, perhaps without a `Close`. It still has its memory."""

    key: ModelKey


@dataclass(frozen=True, slots=True)
class Closed:
    """A model's memory is free. ``error`` is why it could not be opened, after which a shared model sleeps."""

    key: ModelKey
    error: MeshmoeError | None = None


@dataclass(frozen=True, slots=True)
class MeshState:
    """What the node knows about its mesh. It is an event whenever it may have changed.

    Attributes:
        models: The models that the mesh shares, the default one first.
        current: The one whose turn it is.
        attached: The one that this node has the trunk of, and may have open. It lags behind `current` in a switch.
        peers: The present peers' reports; see `meshmoe.mesh.gossip.roster.sleep_reports`.
        is_loading: Whether a request for the model has to wait, because the mesh is still loading it.
        is_unsettled: Whether the node is starting or switching, so that it does not know all models.
        is_switching: Whether a switch or a change of turns is in progress.
        is_turn_due: Whether the nodes are finishing their requests, because another model's turn has come.
        is_leaving: Whether the node is leaving.
        is_running: Whether the model generates for a program that has not come through the table.
        is_settling: Whether weights are moving.
        may_sleep: Whether the model was shared on the terms that it sleeps when it is idle.
        lacks_files: Whether files that this node needs to open the attached model are gone.
    """

    models: tuple[SharedModel, ...] = ()
    current: SharedModel | None = None
    attached: SharedModel | None = None
    peers: Mapping[NodeId, SleepReport] = field(default_factory=dict)
    is_loading: bool = False
    is_unsettled: bool = False
    is_switching: bool = False
    is_turn_due: bool = False
    is_leaving: bool = False
    is_running: bool = False
    is_settling: bool = False
    may_sleep: bool = False
    lacks_files: bool = False


@dataclass(frozen=True, slots=True)
class Entered:
    """The node begins with a shared model, or with none. It is ``waking`` if another model's turn has come."""

    stage: SleepStage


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
    | (Needs | NeedsVram | Measured | Booked | Opened | Closing | Closed)
    | (MeshState | Entered | TurnEnded | Tick)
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


type TableEffect = Admit | Reject | Open | Close | Measure | Grant | Refuse | TakeTurn
