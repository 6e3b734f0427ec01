"""The stages of a run, each with the parts of a node that exist in it. `meshmoe.node.node` passes through them."""

from __future__ import annotations

from dataclasses import dataclass, field

import trio

from meshmoe.network.network import Network
from meshmoe.node.arrival import Arrival
from meshmoe.node.handshake import JoinClient
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.status.schema import TransferStatus


@dataclass
class Joining:
    """A run that listens. ``nursery`` holds the tasks that end with the run."""

    network: Network
    greeter: JoinClient
    nursery: trio.Nursery


@dataclass
class Loading(Joining):
    """A run that has its model's trunk on disk, and sends weights to peers."""

    model_source: ModelSource
    unit_server: UnitServer


@dataclass
class Running(Loading):
    """A run whose model is loaded. ``worker`` has the engine, custody and placement."""

    worker: Worker


@dataclass
class Run:
    """The time that a node spends in its mesh with one generation and one model.

    Attributes:
        arrival: Chooses its model and finds the mesh.
        stage: The parts that it has so far; None until it listens.
        reading: The progress of computing its model's digest.
        over: Set when it is to end.
        starting: Cancelled if it is to end before it serves.
    """

    arrival: Arrival
    stage: Joining | None = None
    reading: list[TransferStatus] = field(default_factory=list)
    over: trio.Event = field(default_factory=trio.Event)
    starting: trio.CancelScope = field(default_factory=trio.CancelScope)
