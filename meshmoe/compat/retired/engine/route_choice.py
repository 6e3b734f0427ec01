"""Released attributes that held the choice of a route, which is now `meshmoe.engine.routing.choice.Choice`."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any


def _without_effect(name: str, default: Callable[[], object]) -> Any:
    """Return a property that only stores its value."""

    def read(owner: object) -> object:
        return vars(owner).setdefault(name, default())

    def write(owner: object, value: object) -> None:
        vars(owner)[name] = value

    return property(read, write)


class ReleasedTransferState:
    """The released attributes of a transfer state that the request's route and the record of failures have replaced."""

    prefills_apart = _without_effect("prefills_apart", bool)
    routes_tried = _without_effect("routes_tried", dict)


class ReleasedQueues:
    """The released attribute of a scheduler's queues."""

    @property
    def usual(self: Any) -> Any:
        """The queue of the usual route. It is a new one while that route has no requests."""
        route = self._table.usual
        return self._queues.get(route) or import_module(type(self).__module__).RouteQueue(route, self.chunk_rows(route))

    @usual.setter
    def usual(self: Any, queue: Any) -> None:
        queue.route = self._table.usual
        if queue.requests:
            self._queues[queue.route] = queue
