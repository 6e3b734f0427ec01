"""Finds the model that a command means, which by default is the one that this machine's node serves."""

from __future__ import annotations

import os
from pathlib import Path

from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import MODEL
from meshmoe.core.errors import NoNodeError
from meshmoe.core.files import at_home
from meshmoe.library.matching import is_among
from meshmoe.library.places import is_short_name
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.status.schema import NodeStatus


def status_if_running(socket_path: Path) -> NodeStatus | None:
    """Return the status of this machine's node, or None if none runs."""
    try:
        return NodeClient(socket_path).status()
    except NoNodeError:
        return None


def named_or_served(text: str | None, socket_path: Path) -> Path:
    """Resolve a model argument. Without one, return the model that the node serves, or else the bundled one."""
    served = None
    is_name = text is None or is_short_name(text) or ("/" in text and not os.path.lexists(at_home(text)))
    if is_name and (status := status_if_running(socket_path)) is not None:
        served = status.model
    if served is not None and (text is None or is_among(text, [served.name])):
        text = served.path if os.path.lexists(served.path) else served.name  # the node may be in a container
    return bundled_model_dir() if text is None else MODEL.convert(text, None, None)
