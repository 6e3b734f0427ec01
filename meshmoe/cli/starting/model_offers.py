"""Offers models to a user at a terminal: at a first start, for a name that is not downloaded, and in a larger mesh.

Scripts and services are never asked anything.
"""

from __future__ import annotations

__lazy_modules__ = ["trio"]

import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import click
import trio
from rich.console import Console

from meshmoe.cli.advice import addressed, command
from meshmoe.cli.chat.placing import ask_place, place_model
from meshmoe.cli.client import NodeClient
from meshmoe.cli.failures import import_torch
from meshmoe.cli.manage.pull import fetched
from meshmoe.cli.model import has_peers, switch_on_demand
from meshmoe.cli.options import MODEL_OR_NAME
from meshmoe.cli.starting.terminal import can_ask
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import cache_dir
from meshmoe.core.system import system
from meshmoe.library.choosing import best_for, better_than_served, fit_of, outline_of, suggestions, what_fits
from meshmoe.library.history import read_history
from meshmoe.library.mesh_fit import machine_fit, offers_of
from meshmoe.library.places import needs_download
from meshmoe.library.recommended import RECOMMENDED, RecommendedModel, name_to_pull, recommended_model
from meshmoe.memory.needs import MemoryOffer
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.state.paths import CUSTODY_FILE, download_dirs, was_member
from meshmoe.state.settings import NodeSettings
from meshmoe.status.schema import NodeStatus

_ANSWER_S = 120.0
"""How long a first start waits for a choice. Nobody may be at the terminal, as in a container that was given one."""

_BUNDLED = "no download; a test model that cannot answer questions"

_PRESENT_MAX = 8
"""The most downloaded models that a choice lists."""

_LOOK_S = 3.0
"""How often a node looks for machines that have joined."""


# -- a first start -----------------------------------------------------------------------------------------------------


def first_model(settings: NodeSettings, console: Console, note: Callable[[str], None]) -> Path | None:
    """Let the user choose the model of a new mesh, and download it. Returns None for the bundled one.

    A node that has run before is not asked. ``note`` receives what the start is waiting for.

    Raises:
        CheckpointError: The chosen model cannot be downloaded.
    """
    if not can_ask():
        return None
    state = settings.state_dir
    if was_member(state) or (state / CUSTODY_FILE).exists() or read_history(state).models:
        return None
    offer = _own_offer(settings)
    fitting = suggestions(lambda model: machine_fit(outline_of(model).needs, offer), [offer])
    found = [model for model in fitting if _has_disk_space(model)]
    if not found:
        return None
    choices = {found[-1].name: f"{_cost(found[-1])}; the smallest"} if len(found) > 1 else {}
    choices = {found[0].name: f"{_cost(found[0])}; the best that fits this machine", **choices}
    choices[bundled_model_dir().name] = _BUNDLED
    note("it asks which model to serve")
    asked, model = _choose("This machine starts a new mesh. Which model should it serve?", choices)
    path = fetched(model, console, note, asked=asked)
    note("")
    return None if path == bundled_model_dir() else path


def choose_model(socket_path: Path) -> str:
    """Let the user of a running node choose among its models and the recommended ones. Returns a name."""
    status = NodeClient(socket_path).status()
    present = [model for model in status.local_models if model.kind == "generate"][:_PRESENT_MAX]
    choices = {model.name: f"on {model.node}" for model in present}
    for model, why in ((best_for(status), "the best that fits"), (RECOMMENDED[0], "the smallest")):
        if model is not None and needs_download(model.name) and _has_disk_space(model):
            choices.setdefault(model.name, f"{_cost(model)}; {why}")
    choices.pop(bundled_model_dir().name, None)
    choices[bundled_model_dir().name] = _BUNDLED
    return _choose("Which model should answer?", choices)[0]


def _own_offer(settings: NodeSettings) -> MemoryOffer:
    """Return the memory that the node would have for a model, with that of the GPUs that it would use."""
    from meshmoe.state.offers import idle_offer  # it imports torch

    return idle_offer(settings, opens_gpus=True)


def _has_disk_space(model: RecommendedModel) -> bool:
    with suppress(OSError, MeshmoeError):
        target = download_dirs()[0]
        existing = next(place for place in (target, *target.parents) if place.exists())
        return not needs_download(model.name) or shutil.disk_usage(existing).free > 1e9 * model.download_gb
    return False


def _cost(model: RecommendedModel) -> str:
    return f"{model.download} to download" if needs_download(model.name) else "already downloaded"


def _choose(question: str, choices: dict[str, str]) -> tuple[str, Path | str]:
    """Ask for one of some described names, of which the first is the default and the last needs no download.

    Returns:
        The name, and its value as a `MODEL_OR_NAME`.
    """
    names = list(choices)
    click.echo(question, err=True)
    for number, (name, description) in enumerate(choices.items(), 1):
        click.echo(f"  {number}  {name:{max(map(len, names))}}  {description}", err=True)
    answers = {str(number): name for number, name in enumerate(names, 1)}
    answers |= dict.fromkeys(("", "y", "yes"), names[0]) | dict.fromkeys(("n", "no"), names[-1])
    while True:
        click.echo("Number, or any model's name [1]: ", err=True, nl=False)
        if not system.wait_readable(0, _ANSWER_S):
            switch = addressed(f"`meshmoe model use {names[0]}` switches")
            click.echo(f"\nNo answer, so it serves {names[-1]}. {switch}.", err=True)
            return names[-1], bundled_model_dir()
        line = sys.stdin.readline()
        if not line:
            raise click.Abort
        try:
            name = answers.get(line.strip().lower(), line.strip())
            if name.isdigit():
                raise ConfigError(f"Type a number from 1 to {len(names)}.")
            return name, MODEL_OR_NAME.convert(name, None, None)
        except MeshmoeError as error:
            click.echo(str(error), err=True)


# -- a name that is not downloaded -------------------------------------------------------------------------------------


def confirm_download(name: str, settings: NodeSettings, console: Console) -> None:
    """Ask whether to download the model of a node that will start alone.

    Raises:
        MeshmoeError: The user has declined, or there is no such model.
    """
    if not needs_download(name):  # at most a small part of it is missing
        return
    model = recommended_model(name)
    size = _size_on_hub(name, console) if model is None else model.download
    fit = None if model is None else fit_of(model)
    if model is not None and fit is not None and not fit.fits:  # only now are the GPUs worth their slow imports
        fit = machine_fit(outline_of(model).needs, _own_offer(settings))
    fits = fit is None or fit.fits
    if not fits:
        click.echo(f"Until you add a machine, {name} {fit}; {what_fits()}.", err=True)
    _confirm(f"{name} is not on this machine. Download it ({size})?", name, default=fits)


def _confirm(question: str, name: str, *, default: bool) -> None:
    if not click.confirm(question, default=default, err=True):
        raise ConfigError(f"{name} was not downloaded: `meshmoe pull {system.shell_word(name)}` does that")


def offer_download(name: str, status: NodeStatus, socket_path: Path) -> str | None:
    """Ask whether to download a model, and do so. If it needs the mesh, each node downloads its part.

    Returns:
        The name under which the mesh now shares it, or None if this machine has downloaded it.

    Raises:
        MeshmoeError: The user has declined, the model does not fit, or the download has failed.
    """
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    model = recommended_model(name)
    size = _size_on_hub(name, console) if model is None else model.download
    found = None if model is None else ask_place(socket_path, model.name)
    if model is None and has_peers(status):
        with console.status(f"looking up {name}"), suppress(MeshmoeError):  # The download reports what is wrong.
            found = ask_place(socket_path, name, download=True)
    question = f"{name} is not on this machine. Download it ({size})?"
    if model is not None and found is not None and found.place == "nowhere":
        raise ConfigError(
            f"{found.text}: add a machine, or download it anyway with `meshmoe pull {name}`; {what_fits(status)}"
        )
    needs_mesh = found is not None and found.place == "mesh"
    if found is not None and needs_mesh:
        question = f"{found.text}. Download it ({size}), and switch the mesh to it?"
    _confirm(question, name, default=not needs_mesh)
    wanted = MODEL_OR_NAME.convert(name, None, None)
    if needs_mesh and has_peers(status) and isinstance(wanted, str):
        return switch_on_demand(socket_path, wanted, download=True)
    fetched(wanted, console, asked=name)
    return place_model(socket_path, str(name_to_pull(name)), is_agreed=True) if needs_mesh else None


def _size_on_hub(name: str, console: Console) -> str:
    with console.status(f"looking up {name}"):
        import_torch()
        import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
        from meshmoe.library.hub.parts import looked_up

        with looked_up(str(name_to_pull(name)), cache_dir()) as (listed, _):
            size_bytes = listed.size_bytes
    return f"{size_bytes / 1e9:.1f} GB" if size_bytes >= 1e9 else f"{size_bytes / 1e6:.0f} MB"


# -- a mesh that has grown ---------------------------------------------------------------------------------------------


async def suggest_after_joins(read_status: Callable[[], NodeStatus], console: Console) -> None:
    """Name a better model whenever one fits after a machine has joined, until cancelled. Each is named only once."""
    nodes_before = 1
    named = set[RecommendedModel]()
    while True:
        await trio.sleep(_LOOK_S)
        status = read_status()
        offers = offers_of(status)
        if not status.serving.ready or not all(peer.memory_offer for peer, _ in offers):
            continue
        model = better_than_served(status) if len(offers) > nodes_before else None
        nodes_before = len(offers)
        if model is not None and model not in named:
            named.add(model)
            console.print(f"a better model fits these {len(offers)} nodes ({model.download} to download):")
            console.print(f"  {command(f'model use {model.name}')}", style="bold", markup=False)
