"""The phases of a node's life. This module imports nothing else, so that any part of the product can use it."""

from enum import StrEnum


class Phase(StrEnum):
    """What a node is doing. It passes through these in order, and begins again when the mesh switches its model.

    It is ``idle`` or ``asleep`` only if there is nothing to load, and is ``loading`` again when the model wakes.
    The values appear in the status and in error messages.
    """

    STARTING = "starting"
    """It reads its keys, and opens its model's files, which includes computing their digest on first use."""

    JOINING = "joining"
    """It listens on its ports, and looks for its peers."""

    FETCHING = "fetching"
    """It receives the model's configuration and trunk from peers, unless it has them."""

    IDLE = "idle"
    """Its mesh shares no model. It answers for the models that single nodes run."""

    ASLEEP = "asleep"
    """The shared model is on disk, and a request loads it."""

    LOADING = "loading"
    """It loads the trunk, and already sends weights to peers."""

    SERVING = "serving"
    """Its engine runs. Requests are answered once every expert has a holder, which may take longer."""

    LEAVING = "leaving"
    """It hands over its experts, finishes its requests, and accepts no new ones."""
