"""``meshmoe list``, ``ps``, ``stop`` and ``rm``, which work as Ollama's commands of these names."""

from __future__ import annotations

import math
import sys
import time
from contextlib import suppress
from datetime import MAXYEAR, datetime
from pathlib import Path

import click
import msgspec

from meshmoe.cli.advice import addressed
from meshmoe.cli.chat.models import available_name, describe
from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import PATH, socket_option
from meshmoe.cli.starting.upgrades import warn_about_node
from meshmoe.cli.views.layout import Row, cell, table
from meshmoe.core.errors import CheckpointError, ConfigError, MeshmoeError, NoNodeError, RequestError
from meshmoe.core.ids import in_words
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.library import inventory
from meshmoe.library.dependents import notes_of
from meshmoe.library.inventory import ModelRow, directory_bytes
from meshmoe.library.matching import Copy, Match, is_among, resolve
from meshmoe.library.places import find_named, list_copies, own_models_dir, replacement_for
from meshmoe.model.files.ollama import read_modelfile
from meshmoe.native.packed_cache import PackedModel
from meshmoe.status.schema import NodeStatus

_SOURCES = {
    "fetched": "downloaded",
    "ollama": "Ollama's download",
    "lm studio": "LM Studio's download",
    "served": "your own files",
    "hub cache": "Hugging Face's cache",
    "peers": "copied from the mesh",
    "bundled": "bundled test model",
    "packed": "only a cache",
    "mesh": "served by the mesh",
}
"""The description of each `ModelRow.place`. That of a model which only other nodes have is its own."""

_STATES = {"downloading": "being downloaded", "waiting": "waiting for its turn", "asleep": "asleep"}

_EXPIRY_SLACK_S = 6
"""Nodes round the end of a keep-alive time up by less than this, which must not turn five minutes into six."""


@click.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with paths and exact sizes.")
@socket_option
def list_models(as_json: bool, socket_path: Path) -> None:
    """List the models on this machine, also interrupted downloads, and those of the mesh if a node runs.

    Commands that take a model accept these names. `meshmoe disk` lists all that meshmoe keeps on disk.
    """
    status = None
    with suppress(NoNodeError):
        status = _status(socket_path)
    models = [row for row in inventory.list_models(status, list_copies()) if row.place != "leftover"]
    if as_json:
        click.echo(msgspec.json.encode(models).decode())
    else:
        _print([{"NAME": one.name, "SIZE": format_size(one.size_bytes), "WHERE": _where(one)} for one in models])


def _where(model: ModelRow) -> str:
    where = _SOURCES.get(model.place, model.place)
    if model.source:
        where = f"created from {model.source}"
    elif model.is_interrupted:
        where = f"unfinished download: `{model.resume_command}` resumes it"
    elif model.place == "ollama":
        where += _ollama_note(model.full_name, Path(model.path))
    packed = f"{format_size(model.packed_bytes)} packed" if model.packed_bytes else ""
    state = f"unavailable without {in_words(model.needs)}" if model.needs else _STATES.get(model.state)
    return ", ".join(filter(None, (where, state, model.revision, packed)))


def _ollama_note(name: str, path: Path) -> str:
    """Return what to add to the row of one of Ollama's models if it cannot be served."""
    try:
        read_modelfile(name, path)
    except CheckpointError:
        return ", damaged"
    return f", not supported: use {replacement}" if (replacement := replacement_for(name, path)) else ""


@click.command()
@socket_option
def ps(socket_path: Path) -> None:
    """List the models that are loaded, and the nodes that run them. Say why others have been unloaded."""
    status = _status(socket_path)
    served = status.model if status.phase != "asleep" else None
    rows = []
    for row in inventory.list_models(status):
        if served is not None and row.shared is not None and row.full_name == served.name:
            until = _shared_until(socket_path, status) if status.serving.ready else "not serving yet"
            rows.append(_running(row.name, status.model_bytes, served.context_tokens, row.nodes, until))
        loaded = (one for one in row.copies if one.memory_bytes)
        rows += [
            _running(row.name, one.memory_bytes, one.context_tokens, [one.node], _until(one.expires_s))
            for one in loaded
        ]
    if rows:
        _print(rows)
    elif status.serving.ready:
        click.echo("no model is loaded: the next request loads one")
    else:
        click.echo(addressed("no model is loaded yet: see `meshmoe status`"))
    for row in inventory.list_models(status):
        causes = [one.unloaded_because for one in (row.shared, *row.copies) if one is not None]
        if row.state not in ("loaded", "loading") and (cause := next(filter(None, causes), "")):
            click.echo(f"{row.name} was unloaded, because {cause}", err=True)


def _running(name: str, size_bytes: int, tokens: int, nodes: list[str], until: str) -> dict[str, str]:
    size = format_size(size_bytes)
    return {"NAME": name, "SIZE": size, "CONTEXT": str(tokens or "-"), "NODES": ", ".join(nodes), "UNTIL": until}


def _may_sleep(status: NodeStatus) -> bool:
    return any(model.may_sleep for model in status.shared_models)


def _shared_until(socket_path: Path, status: NodeStatus) -> str:
    """Say until when the shared model, which ``/api/ps`` lists first, stays loaded."""
    if not _may_sleep(status):
        return "`meshmoe model use`"
    loaded = msgspec.json.decode(NodeClient(socket_path).get("/api/ps"))["models"]
    expiry = datetime.fromisoformat(loaded[0]["expires_at"]) if loaded else None
    return _until(None if expiry is None or expiry.year == MAXYEAR else int(expiry.timestamp()))


def _until(expires_s: int | None) -> str:
    if expires_s is None:
        return "`meshmoe stop`"
    left_s = expires_s - time.time() - _EXPIRY_SLACK_S
    return f"{max(1, math.ceil(left_s / 60))} min from now"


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
    is_waiting = any(one.name == model and not one.is_current for one in status.shared_models)
    is_awake = is_shared and not is_waiting and status.coverage is not None
    if is_awake and not _may_sleep(status):
        raise ConfigError(
            f"{model} is the mesh's model, which stays loaded: replace it with `meshmoe model use NAME`, let it sleep "
            "with `meshmoe settings set shared-keep-alive 5m` and a restart, or stop the node with `meshmoe leave`"
        )
    own = (one for one in status.local_models if (one.name, one.node) == (model, status.node))
    if is_awake or any(one.memory_bytes or one.context_tokens for one in own):
        raise MeshmoeError(f"{model} is answering requests: try again when they have finished")


@click.command()
@click.argument("names", nargs=-1, required=True, metavar="MODEL...")
@click.option("--state", type=PATH, metavar="DIR", help="Also look in the state directory that a node was given.")
@click.option("--force", is_flag=True, help="Delete it even if the mesh of a stopped node may need it.")
@click.option("--everywhere", is_flag=True, help="Stop sharing it, and delete it on all machines of the mesh.")
@socket_option
def rm(names: tuple[str, ...], state: Path | None, force: bool, everywhere: bool, socket_path: Path) -> None:
    """Unload and delete models that meshmoe has downloaded.

    MODEL is a name from `meshmoe list`, or a directory from `meshmoe disk`. The download, the weights that nodes
    received from peers and the packed copies are deleted. Ollama's files, your own and those that you have changed are
    never deleted, and neither is a model that is in use or, without --force, one that a mesh needs.

    With --everywhere, a machine that is off deletes the model when it returns.
    """
    if everywhere and (force or state):
        raise ConfigError("--everywhere asks the running mesh, so it takes neither --force nor --state")
    status = None
    with suppress(MeshmoeError):  # Deleting here needs no node.
        status = NodeClient(socket_path).status()
    left = list(dict.fromkeys(name.strip() for name in names))
    try:
        for name in left:
            if everywhere:
                NodeClient(socket_path).post("/mesh/model", {"name": name, "everywhere": True, "check": True}, "DELETE")
            else:
                _require_deletable(name, state, status, force=force)
        while left:
            if everywhere:
                _delete_everywhere(NodeClient(socket_path), left[0])
            else:
                _delete_here(NodeClient(socket_path), left[0], state, status, force=force)
            del left[0]
    except MeshmoeError:
        if len(left) > 1:
            click.echo(f"not deleted: {', '.join(left)}", err=True)
        raise


def _delete_here(client: NodeClient, name: str, state: Path | None, status: NodeStatus | None, *, force: bool) -> None:
    row = _row_of(name, status)
    is_own = row is not None and status is not None and any(copy.node == status.node for copy in row.copies)
    if is_own and not _created_name(name):  # other names may have a created model's weights
        with suppress(MeshmoeError):  # deleting will say why the model is in use
            _unload(client, name)
    delete_model(name, state, force=force)
    with suppress(MeshmoeError):  # A listing makes the node search its disk, and so tell its peers at once.
        client.get("/v1/models")
    if elsewhere := _elsewhere(name, status):
        click.echo(addressed(f"{name} is also {elsewhere}"))


def _delete_everywhere(client: NodeClient, name: str) -> None:
    answer = msgspec.json.decode(client.post("/mesh/model", {"name": name, "everywhere": True}, "DELETE"))
    model = answer["model"]
    status = client.status()
    if done := [peer.node for peer in status.peers if peer.last_seen_s is None and peer.node not in answer["left"]]:
        click.echo(f"meshmoe no longer stores {model} on {in_words(done)}")
    if keeping := [copy.node for copy in status.local_models if copy.name == model and copy.node in done]:
        click.echo(f"it stays on {in_words(keeping)}, in files that meshmoe has not downloaded")
    if absent := [node for node, problem in answer["left"].items() if not problem]:
        click.echo(f"it will be deleted on {in_words(absent)} at the next start there")
    if problems := [f"on {node}, {problem}" for node, problem in answer["left"].items() if problem]:
        raise MeshmoeError(f"{model} is not deleted yet, and the nodes keep trying: {'; '.join(problems)}")


def _row_of(name: str, status: NodeStatus | None) -> ModelRow | None:
    """Find the model that a name means among those that the mesh knows of."""
    rows = inventory.list_models(status)
    for peer in [] if status is None else status.peers:
        rows += [ModelRow(stored, stored) for stored in peer.stored_models]
    by_name = {one: row for row in reversed(rows) for one in row.names}
    with suppress(RequestError):  # it fits several
        if (found := resolve(name, [Copy("member", one) for one in by_name], Match.NO_TAG)) is not None:
            return by_name[found.name]
    return None


def _elsewhere(name: str, status: NodeStatus | None) -> str:
    """Say which other machines have a model, and how to delete it there. Returns nothing if none has."""
    if status is None or (row := _row_of(name, status)) is None:
        return ""
    nodes = {copy.node for copy in row.copies}
    nodes |= {peer.node for peer in status.peers if {*peer.stored_models, *peer.only_models} & set(row.names)}
    if not (others := sorted(nodes - {status.node})):
        return ""
    return f"on {in_words(others)}: `meshmoe rm --everywhere {system.shell_word(row.name)}` deletes it on all machines"


def _created_name(name: str) -> str:
    """Return the full name of the created model that a name means, or nothing."""
    found = find_named(name, Match.FULL)
    return found.name if found is not None and found.created else ""


def _require_deletable(name: str, state: Path | None, status: NodeStatus | None, *, force: bool) -> None:
    """Raise `RequestError` unless a name is that of exactly one model of which meshmoe may delete something now."""
    from meshmoe.library.removal import find_removable, require_unneeded

    if _created_name(name):
        return
    try:
        copies = find_removable(name, state)
    except RequestError as error:
        if _only_packed(name):
            return
        found = find_named(name) if error.code == "model_not_found" else None
        if found is not None and found.place == "lm studio":
            raise RequestError(
                f"{found.name} belongs to LM Studio, whose files meshmoe never changes: delete it there"
            ) from None
        if found is not None and found.place == "ollama":
            raise RequestError(
                f"{found.name} belongs to Ollama, whose files meshmoe never changes: delete it with `ollama rm`; "
                "`meshmoe disk --clean` deletes meshmoe's packed copy"
            ) from None
        if error.code == "model_not_found" and (elsewhere := _elsewhere(name, status)):
            raise RequestError(f"{name} is not on this machine, but {elsewhere}") from None
        raise
    digests = {note.digest for copy in copies for note in notes_of(copy)}
    for shared in [] if status is None else status.shared_models:
        is_meant = any(is_among(copy.name, [shared.name, *shared.aliases]) for copy in copies)
        if shared.digest in digests and is_meant and (shared.is_current or not force):
            word = system.shell_word(shared.name)
            raise RequestError(
                f"the mesh shares {shared.name}: stop that with `meshmoe model unshare {word}`, or delete it on all "
                f"machines with `meshmoe rm --everywhere {word}`",
                http_status=409,
            )
    require_unneeded(copies, force=force)


def delete_model(name: str, state: Path | None, *, force: bool) -> None:
    """Delete a model that is not loaded, and say what has gone. Raises as `remove_model`."""
    from meshmoe.library.removal import remove_created, remove_model

    if created := _created_name(name):
        remove_created(own_models_dir(), created)
        click.echo(f"deleted {name.strip()}")
        return
    try:
        deleted = remove_model(name, state, force=force)
    except RequestError:
        if not (packed := _only_packed(name)):
            raise
        for folder in packed:
            remove_packed(folder)
        return
    for removed in deleted:
        kept = "; other files in it were kept" if any(Path(removed.path).glob("*")) else ""
        if removed.kept:
            kept = f"; kept {', '.join(removed.kept)}, which you have changed or put there"
        if removed.shared_bytes:
            kept += f"; {format_size(removed.shared_bytes)} stay on disk for another model with the same files"
        click.echo(f"deleted {format_size(removed.size_bytes)} ({removed.kind}) in {removed.path}{kept}")


def _only_packed(name: str) -> list[Path]:
    """List the packed copies of a model of which meshmoe has nothing else, unless they are in use."""
    from meshmoe.library.removal import is_locked

    named: dict[Path, str] = {}
    for row in inventory.list_models(None, list_copies()):
        is_named = name == row.name and row.place not in ("ollama", "lm studio")
        named |= {Path(path): kind for path, kind in row.folders.items() if is_named or name == path}
    return list(named) if all(kind == "packed" and not is_locked(path) for path, kind in named.items()) else []


def remove_packed(folder: Path) -> None:
    """Delete a packed copy unless a node has begun to use it, and say which happened."""
    size = format_size(directory_bytes(folder))
    is_removed = PackedModel(folder, 0.0).remove()
    click.echo(f"{'deleted' if is_removed else 'kept'} {size} (packed) in {folder}")


def _unload(client: NodeClient, name: str) -> tuple[str, bool]:
    """Unload a model if it is idle and need not stay. Returns its full name, and whether it is the shared one."""
    about = describe(client, available_name(client, name) or name)
    client.post("/api/generate", {"model": about["id"], "keep_alive": 0})
    return str(about.get("meshmoe", {}).get("full_name", about["id"])), "node" not in about.get("meshmoe", {})


def _status(socket_path: Path) -> NodeStatus:
    status = NodeClient(socket_path).status()
    warn_about_node(socket_path, status.software)
    return status


def _print(rows: list[dict[str, str]]) -> None:
    """Print a table. Names are never cut, because the user passes them to other commands."""
    cells: list[Row] = [{heading: cell(text) for heading, text in row.items()} for row in rows]
    for line in table(cells, sys.maxsize):
        click.echo(line.plain)
