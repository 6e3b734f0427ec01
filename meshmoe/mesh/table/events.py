"""What `meshmoe.mesh.table.machine.ModelTable` receives, and what it asks its driver to do."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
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
        is_forwarded: Whether its response goes to a peer, and so ends when the nodes reconnect.
    """

    key: ModelKey | None
    may_wait: bool = True
    is_forwarded: bool = False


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
class Opening:
    """A model has begun to open, perhaps without a request of this node."""

    key: ModelKey


@dataclass(frozen=True, slots=True)
class Needs:
    """An opening model asks for its turn to load and for RAM, or an open one for more. It gets `Grant` or `Refuse`.

    Attributes:
        key: The model.
        total_bytes: The RAM that it wants in all. With 0 it only waits for its turn.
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
        shared_bytes: The RAM that the shared model has taken or has been promised; None if it is not loaded.
        vram_bytes: The memory that the open models take on GPUs.
    """

    free_bytes: int
    promised_bytes: int = 0
    shared_bytes: int | None = None
    vram_bytes: Mapping[ModelKey, int] = field(default_factory=dict)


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
    """A model's memory is free. ``error`` is why it could not be opened, if that is so."""

    key: ModelKey
    error: MeshmoeError | None = None


@dataclass(frozen=True, slots=True)
class MeshState:
    """What the node knows about its mesh. It is an event whenever it may have changed.

    Attributes:
        models: The models that the mesh shares, the default one first.
        current: The one whose turn it is.
        peers: The reports of the present peers that have this model, or none yet.
        is_connected: Whether the node is in a run that has not begun to end.
        can_wake: Whether that run is waiting to load the model.
        is_loading: Whether a request for the model has to wait, because the mesh is still loading it.
        is_unsettled: Whether the node is starting or switching, so that it does not know all models.
        is_switching: Whether a switch or a change of turns is in progress.
        is_about_to_part: Whether the nodes will reconnect for that as soon as their requests have ended.
        is_leaving: Whether the node is leaving.
        is_running: Whether the model generates for a program that has not come through the table.
        is_settling: Whether weights are moving.
        may_sleep: Whether the model was shared on the terms that it sleeps when it is idle.
    """

    models: tuple[SharedModel, ...] = ()
    current: SharedModel | None = None
    peers: Mapping[NodeId, SleepReport] = field(default_factory=dict)
    is_connected: bool = False
    can_wake: bool = False
    is_loading: bool = False
    is_unsettled: bool = False
    is_switching: bool = False
    is_about_to_part: bool = False
    is_leaving: bool = False
    is_running: bool = False
    is_settling: bool = False
    may_sleep: bool = False

    def disconnected(self) -> MeshState:
        """Return the state once the run has begun to end."""
        return replace(self, is_connected=False, can_wake=False)


@dataclass(frozen=True, slots=True)
class Entered:
    """A run of the node has reached a stage. If it is ``waking``, the run has begun for another model's turn."""

    stage: SleepStage


@dataclass(frozen=True, slots=True)
class WakeFailed:
    """The shared model could not be loaded after a sleep, and sleeps again."""

    error: MeshmoeError


@dataclass(frozen=True, slots=True)
class TurnEnded:
    """The answer to `TakeTurn`. ``error`` is why the mesh cannot load that model, if that is so."""

    key: SharedModel
    error: MeshmoeError | None = None


@dataclass(frozen=True, slots=True)
class Tick:
    """The time from `ModelTable.next_deadline` has come."""


TableEvent = (
    (Asked | Ended | Stopped)
    | (Opening | Needs | NeedsVram | Measured | Booked | Opened | Closing | Closed)
    | (MeshState | Entered | WakeFailed | TurnEnded | Tick)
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
    """Unload a model. For the shared one, that ends the node's run."""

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


TableEffect = Admit | Reject | Open | Close | Measure | Grant | Refuse | TakeTurn
