"""``meshmoe pull``, ``list``, ``ps``, ``show``, ``stop`` and ``rm``, which work as Ollama's commands of these names."""

from __future__ import annotations

import math
import sys
import time
from contextlib import suppress
from datetime import MAXYEAR, datetime
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from meshmoe.cli.advice import addressed
from meshmoe.cli.chat.models import available_name, describe
from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import socket_option
from meshmoe.cli.starting.upgrades import warn_about_node
from meshmoe.cli.views.status_summary import Row, cell, table
from meshmoe.core.errors import CheckpointError, ConfigError, MeshmoeError, NoNodeError
from meshmoe.core.files import require_intact_blob
from meshmoe.core.ids import in_words
from meshmoe.core.units import format_size
from meshmoe.library.created import read_created
from meshmoe.library.finding import revision_note
from meshmoe.library.places import can_serve, find_in_ollama, list_copies, own_models_dir
from meshmoe.model.files.local import weight_files
from meshmoe.model.files.ollama import read_modelfile
from meshmoe.model.files.replacements import replacement_of
from meshmoe.status.schema import NodeStatus

_SOURCES = {
    "fetched": "downloaded",
    "ollama": "Ollama's download",
    "lm studio": "LM Studio's download",
    "served": "your own files",
    "hub cache": "Hugging Face's cache",
    "peers": "copied from the mesh",
    "bundled": "bundled test model",
}
"""The places of `list_copies`, in this order, with their descriptions."""


class _Listed(NamedTuple):
    name: str
    size_bytes: int
    where: str
    path: Path | None = None
    full_name: str = ""
    revision: str = ""


@click.command()
@click.argument("name")
@click.pass_context
def pull(context: click.Context, name: str) -> None:
    """Download or update a model from Hugging Face or from Ollama's library.

    NAME is a recommended model, any other name from Ollama's library, OWNER/NAME on Hugging Face, or OWNER/NAME:TAG for
    one of several GGUF models. A model that Ollama has on this machine is used as it is. `meshmoe model fetch` has more
    options.

    \b
      meshmoe pull qwen3.5:4b
      meshmoe pull llama3.2:1b
      meshmoe pull ibm-granite/granite-3.1-1b-a400m-instruct
      meshmoe pull hf.co/unsloth/Qwen3-4B-GGUF:Q4_K_M
    """
    name = name.strip()
    found = find_in_ollama(name)
    if found is not None and found.is_complete and not _replacement(found.name, found.path):
        require_intact_blob(found.path)
        click.echo(f"Ollama has downloaded {found.name} already, and meshmoe uses that file: {found.path}")
    else:
        from meshmoe.cli.model_fetch import fetch

        context.invoke(fetch, name=name)


@click.command("list")
@socket_option
def list_models(socket_path: Path) -> None:
    """List the models on this machine, and those of the mesh if a node runs.

    `meshmoe disk` shows the space that they take, and `meshmoe model list --json` is for programs.
    """
    models = _on_this_machine()
    with suppress(NoNodeError):
        models = _with_mesh(models, _status(socket_path))
    _print([{"NAME": one.name, "SIZE": format_size(one.size_bytes), "WHERE": _where(one)} for one in models])


def _where(model: _Listed) -> str:
    return f"{model.where}, {model.revision}" if model.revision else model.where


def _on_this_machine() -> list[_Listed]:
    copies = [copy for copy in list_copies() if copy.is_complete or copy.place == "ollama"]
    bundled = {copy.name for copy in copies if copy.place == "bundled"}
    found: list[_Listed] = []
    for place, where in _SOURCES.items():
        earlier = {one.path for one in found}  # one place may have several names for a file, which are all listed
        for copy in (copy for copy in copies if copy.place == place):
            is_repeated = any((one.full_name, one.where) == (copy.name, where) for one in found)
            is_bundled = place != "bundled" and copy.name in bundled
            with suppress(OSError):  # it has just been deleted
                if copy.path.resolve() not in earlier and not is_repeated and not is_bundled:
                    note = _ollama_note(copy.name, copy.path) if place == "ollama" else ""
                    size_bytes = _size_bytes(copy.path)
                    revision = revision_note(copy, copies)
                    path = copy.path.resolve()
                    found.append(_Listed(copy.listed_name, size_bytes, where + note, path, copy.name, revision))
    created = read_created(own_models_dir())
    return found + [_Listed(one.name, one.size_bytes, f"created from {one.source}") for one in created]


def _ollama_note(name: str, path: Path) -> str:
    """Return what to add to the row of one of Ollama's models if it cannot be served."""
    try:
        read_modelfile(name, path)
    except CheckpointError:
        return ", damaged"
    return f", not supported: use {replacement}" if (replacement := _replacement(name, path)) else ""


def _replacement(name: str, path: Path) -> str:
    """Return the download that is known to replace one of Ollama's models, if that cannot be served."""
    replacement = replacement_of(name)
    return replacement if replacement and not can_serve(path) else ""


def _size_bytes(path: Path) -> int:
    files = weight_files(path) if path.is_file() else path.rglob("*")
    return sum(file.stat().st_size for file in files if file.is_file())


def _with_mesh(models: list[_Listed], status: NodeStatus) -> list[_Listed]:
    """Put the mesh's model first, and add the local models that only a node knows of."""
    if (served := status.model) is not None:
        path = Path(served.path).resolve()
        own = next((one for one in models if one.path in (path, path.parent)), _Listed(served.name, 0, ""))
        mesh = own._replace(size_bytes=served.trunk_bytes + served.expert_bytes_total, where="served by the mesh")
        models = [mesh, *(one for one in models if one.name != mesh.name)]
    for shared in status.shared_models:
        if all(shared.name != one.name for one in models):
            models.append(_Listed(shared.name, shared.size_bytes, "shared by the mesh"))
    holders: dict[tuple[str, int], list[str]] = {}
    for local in status.local_models:
        if all(local.name not in (one.name, one.full_name) for one in models):
            holders.setdefault((local.name, local.size_bytes), []).append(local.node)
    return models + [_Listed(*model, f"on {in_words(nodes)}") for model, nodes in holders.items()]


@click.command()
@socket_option
def ps(socket_path: Path) -> None:
    """List the models that are loaded, and the nodes that run them."""
    status = _status(socket_path)
    pulled = [copy for copy in list_copies() if copy.pulled_as]
    rows = []
    if (served := status.model) is not None and status.phase != "asleep":
        path = Path(served.path).resolve()
        name = next((copy.pulled_as for copy in pulled if copy.path in (path, path.parent)), served.name)
        nodes = [peer.node for peer in status.peers if peer.state == "alive" and (peer.experts_held or peer.is_self)]
        until = _shared_until(socket_path) if status.serving.ready else "not serving yet"
        size_bytes = served.trunk_bytes + served.expert_bytes_total
        rows.append(_running(name, size_bytes, served.context_tokens, nodes or [status.node], until))
    for local in status.local_models:
        if local.memory_bytes:
            until = _until(local.expires_s)
            name = next((copy.pulled_as for copy in pulled if copy.name == local.name), local.name)
            rows.append(_running(name, local.memory_bytes, local.context_tokens, [local.node], until))
    if rows:
        _print(rows)
    elif status.serving.ready:
        click.echo("no model is loaded: the next request loads one")
    else:
        click.echo(addressed("no model is loaded yet: see `meshmoe status`"))


def _running(name: str, size_bytes: int, tokens: int, nodes: list[str], until: str) -> dict[str, str]:
    size = format_size(size_bytes)
    return {"NAME": name, "SIZE": size, "CONTEXT": str(tokens), "NODES": ", ".join(nodes), "UNTIL": until}


def _shared_until(socket_path: Path) -> str:
    """Say until when the shared model, which ``/api/ps`` lists first, stays loaded."""
    loaded = msgspec.json.decode(NodeClient(socket_path).get("/api/ps"))["models"]
    expiry = datetime.fromisoformat(loaded[0]["expires_at"]) if loaded else None
    return "`meshmoe model use`" if expiry is None or expiry.year == MAXYEAR else _until(int(expiry.timestamp()))


def _until(expires_s: int | None) -> str:
    if expires_s is None:
        return "`meshmoe stop`"
    return f"{max(1, math.ceil((expires_s - time.time()) / 60))} min from now"


@click.command()
@click.argument("name", required=False, metavar="[MODEL]")
@socket_option
def show(name: str | None, socket_path: Path) -> None:
    """Describe a model, by default the shared or the last one, and say whether it fits. It need not be downloaded."""
    from meshmoe.cli.model import show_model

    show_model(name, socket_path, as_json=False, with_profiles=False)


@click.command()
@click.argument("name", metavar="MODEL")
@socket_option
def stop(name: str, socket_path: Path) -> None:
    """Unload a model. The next request loads it again.

    A shared model that `meshmoe join --model NAME` or `meshmoe model use NAME` has named stays loaded, unless the
    setting shared-keep-alive lets it sleep.
    """
    model, is_shared = _unload(NodeClient(socket_path), name)
    status = _status(socket_path)
    if is_shared and status.coverage is not None:
        raise ConfigError(
            f"{model} is the mesh's model, which stays loaded: replace it with `meshmoe model use NAME`, let it sleep "
            "with `meshmoe settings set shared-keep-alive 5m` and a restart, or stop the node with `meshmoe leave`"
        )
    if any(one.memory_bytes for one in status.local_models if (one.name, one.node) == (model, status.node)):
        raise MeshmoeError(f"{model} is answering requests: try again when they have finished")


@click.command()
@click.argument("names", nargs=-1, required=True, metavar="MODEL...")
@socket_option
@click.pass_context
def rm(context: click.Context, names: tuple[str, ...], socket_path: Path) -> None:
    """Unload and delete models that meshmoe has downloaded. Ollama's files and your own are never deleted."""
    from meshmoe.cli.model_admin import remove

    for name in names:
        with suppress(MeshmoeError):  # no node runs, or deleting will say why the model is in use
            _unload(NodeClient(socket_path), name)
        context.invoke(remove, name=name)
        with suppress(MeshmoeError):  # A listing makes the node search its disk, and so tell its peers at once.
            NodeClient(socket_path).get("/v1/models")


def _unload(client: NodeClient, name: str) -> tuple[str, bool]:
    """Unload a model if it is idle and need not stay. Returns its full name, and whether it is the shared one."""
    about = describe(client, available_name(client, name) or name)
    with client.post("/api/generate", {"model": about["id"], "keep_alive": 0}) as lines:
        list(lines)
    return str(about["id"]), "node" not in about.get("meshmoe", {})


def _status(socket_path: Path) -> NodeStatus:
    status = msgspec.json.decode(NodeClient(socket_path).get("/mesh/status"), type=NodeStatus)
    warn_about_node(socket_path, status.software)
    return status


def _print(rows: list[dict[str, str]]) -> None:
    """Print a table. Names are never cut, because the user passes them to other commands."""
    cells: list[Row] = [{heading: cell(text) for heading, text in row.items()} for row in rows]
    for line in table(cells, sys.maxsize):
        click.echo(line.plain)
