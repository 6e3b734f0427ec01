"""Chooses where a model runs: on this machine if it fits, and otherwise shared by the mesh if the user agrees."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.model", "meshmoe.cli.options", "meshmoe.library.places"]

import os
from pathlib import Path

import click
import msgspec

from meshmoe.cli.chat.output import warn
from meshmoe.cli.client import NodeClient
from meshmoe.cli.model import switch_on_demand
from meshmoe.cli.options import MODEL
from meshmoe.cli.starting.terminal import can_ask
from meshmoe.core.errors import ConfigError, NotReadyError
from meshmoe.core.files import at_home
from meshmoe.core.system import system
from meshmoe.library.places import find_model, find_named


class Place(msgspec.Struct):
    """The response of ``POST /mesh/place``, which `meshmoe.api.placing` describes."""

    model: str
    place: str
    text: str


def files_of(name: str) -> Path | None:
    """Return the files that a path or a name means on this machine, whether or not a node lists them.

    Raises:
        CheckpointError: It is a path, but not a model's.
    """
    if os.path.lexists(at_home(name)):
        return MODEL.convert(at_home(name), None, None).absolute()
    found = find_named(name)
    return found.path.absolute() if found is not None and found.place not in ("peers", "created") else None


def ask_place(socket_path: Path, model: str | Path, *, download: bool = False) -> Place | None:
    """Ask the node where a model would run. Returns None if it does not know its mesh yet.

    With ``download``, the node looks the name up on the hub.

    Raises:
        MeshmoeError: There is no node or no such model, or its files cannot be used.
    """
    body = {"path": str(model)} if isinstance(model, Path) else {"model": model, "download": download}
    try:
        return msgspec.json.decode(NodeClient(socket_path).post("/mesh/place", body), type=Place)
    except NotReadyError:
        return None


def place_model(socket_path: Path, model: str | Path, *, is_agreed: bool = False) -> str | None:
    """Prepare a listed model, or one at a path, for requests. Returns its name for them, or None as `ask_place` does.

    ``is_agreed`` says that the user has already agreed to a switch of the mesh.

    Raises:
        MeshmoeError: As for `ask_place`; or only the mesh can hold it, and the switch is not agreed or fails.
    """
    found = ask_place(socket_path, model)
    if found is None:
        return None
    if found.place == "nowhere":
        warn(f"{found.text}. It is paged from disk if that is possible, which is slow.")
    if found.place != "mesh":
        return found.model
    if not (is_agreed or (can_ask() and click.confirm(f"{found.text}. Switch the mesh to it?", err=True))):
        raise ConfigError(f"{found.text}: `meshmoe model use {system.shell_word(str(model))}` switches to it")
    if (named := find_named(found.model)) is not None and named.created is not None:
        switch_on_demand(socket_path, find_model(named.name))  # Its Modelfile comes with its own name.
        return found.model
    return switch_on_demand(socket_path, model if isinstance(model, Path) else found.model)
