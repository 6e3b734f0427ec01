"""``meshmoe model use``, ``rm`` and ``list``: switch the mesh's model, and manage the models on this machine."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import click
import msgspec
from rich.console import Console

from meshmoe.cli.advice import addressed, command
from meshmoe.cli.client import NodeClient
from meshmoe.cli.model_fetch import ProgressBars, fetched
from meshmoe.cli.options import MODEL_OR_NAME, PATH, socket_option
from meshmoe.cli.views.status_summary import switch_step
from meshmoe.core.errors import CheckpointError, MeshmoeError, NoNodeError, RequestError, raise_if_error
from meshmoe.core.files import PACKED
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.library.created import remove_created
from meshmoe.library.finding import DIGEST_CHARS, revision_note
from meshmoe.library.places import downloads, find_in_ollama, find_named, is_short_name, own_models_dir
from meshmoe.mesh.switching.machine import FILES_MISSING
from meshmoe.native.packed_cache import PackedModel
from meshmoe.state.paths import MODELS, cache_dirs, data_dir, name_of_store, state_dirs, stores_of
from meshmoe.status.schema import SwitchStatus


@click.command()
@click.argument("name")
@socket_option
@click.option("--force", is_flag=True, help="Skip the check that the model fits into the mesh's memory.")
def use(name: str, socket_path: Path, force: bool) -> None:
    """Switch the whole mesh to another model.

    NAME is a local path, OWNER/NAME[:TAG] on Hugging Face, a name from `meshmoe model list`, or a model that the mesh
    has served before. It is downloaded to this machine if no node has it, and the other nodes copy it from here. The
    old model serves until the new one is ready, and stays if the new one does not load or fit. Members, keys and tokens
    do not change.

    Ctrl-C does not stop a switch that the nodes are preparing. To cancel it, use the current model again.

    \b
      meshmoe model use ibm-granite/granite-3.1-1b-a400m-instruct
      meshmoe model use ~/models/Qwen3-30B-A3B-Q4_K_M.gguf
    """
    client = NodeClient(socket_path)
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    client.get("/mesh/status")  # fail before a download if there is no node
    name = name.strip()
    unusable = None
    try:
        model = MODEL_OR_NAME.convert(name, None, None)
    except CheckpointError as error:
        if not name:
            raise
        model = name
        unusable = error
    if unusable is None and is_short_name(name) and (found := find_named(name)) is not None and found.place == "peers":
        _switch(client, {"name": found.name, "force": force}, console)  # other nodes have the rest of its weights
        return
    if not isinstance(model, Path):
        try:
            _switch(client, {"name": name, "force": force}, console)
        except MeshmoeError as error:
            is_unknown = isinstance(error, RequestError) and error.code != "model_on_peer"
            if not is_unknown and (unusable is not None or FILES_MISSING not in str(error)):
                raise
            if unusable is not None:
                raise unusable from None
        else:
            return
    path = fetched(model, console, asked=name)
    assert path is not None
    # Several names in Ollama's store share a file, and each has its own Modelfile.
    asked = {"asked": name} if path.parent.name == "blobs" else {}
    _switch(client, {"path": str(path.absolute()), "force": force, **asked}, console)


@click.command()
@click.argument("name")
@socket_option
def unshare(name: str, socket_path: Path) -> None:
    """Stop sharing a model across the mesh.

    Its files stay on each machine until `meshmoe rm NAME`. Running requests finish first.
    """
    with NodeClient(socket_path).post("/mesh/model", {"name": name.strip()}, "DELETE") as lines:
        answer = msgspec.json.decode("".join(lines))
    click.echo(f"the mesh no longer shares {answer['model']}")


def switch_on_demand(socket_path: Path, model: str | Path) -> str:
    """Share a listed model, or one at a path, that sleeps when it is idle. Returns its name. Raises `MeshmoeError`."""
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    body = {"path" if isinstance(model, Path) else "name": str(model), "may_sleep": True}
    return str(_follow_switch(NodeClient(socket_path), body, console)["model"])


def _switch(client: NodeClient, body: dict[str, object], console: Console) -> None:
    answer = _follow_switch(client, body, console)
    click.echo(f"the mesh {'now' if answer['switched'] else 'already'} serves {answer['model']}")


def _follow_switch(client: NodeClient, body: Mapping[str, object], console: Console) -> dict[str, object]:
    """Ask the node for a switch, and show its progress. Returns the last line of its response."""
    shown = ""
    with client.post("/mesh/model", body) as lines, ProgressBars(console) as bars:
        for line in lines:
            answer = msgspec.json.decode(line)
            raise_if_error(answer)
            if "done" in answer:
                return dict(answer)
            switch = msgspec.convert(answer, SwitchStatus)
            step = f"{switch.model}: {switch_step(switch, amounts=False)}"
            if step != shown and not switch.failure:
                bars.say(f"{step} ...")
                shown = step
            if switch.done_bytes < switch.total_bytes:
                bars("hashing" if switch.stage == "checking" else "copying", switch.done_bytes, switch.total_bytes)
    raise NoNodeError("the node went away during the switch: see `meshmoe status` on another node")


@click.command("rm")
@click.argument("name")
@click.option("--state", type=PATH, metavar="DIR", help="Also look in the state directory that a node was given.")
@click.option("--force", is_flag=True, help="Delete it even if the mesh of a stopped node may need it.")
def remove(name: str, state: Path | None, force: bool = False) -> None:
    """Delete a model that meshmoe has fetched to this machine.

    NAME is a model's name on the hub, or a name or directory from `meshmoe model list`. The download, the weights that
    nodes received from peers and the packed copies are deleted. Your own files and those that you have changed are
    never deleted, and neither is a model that is in use or, without --force, one that a mesh needs.

    \b
      meshmoe model rm HuggingFaceTB/SmolLM2-135M-Instruct
      meshmoe model rm Qwen3-30B-A3B-GGUF:Q4_K_M
    """
    from meshmoe.library.removal import remove_model

    if remove_created(own_models_dir(), name):
        click.echo(f"deleted {name.strip()}, and kept the model whose weights it used")
        return
    try:
        deleted = remove_model(name, state, force=force)
    except RequestError as error:
        if _remove_packed(name):
            return
        if error.code == "model_not_found" and (found := find_named(name)) is not None and found.place == "lm studio":
            raise RequestError(
                f"{found.name} belongs to LM Studio, whose files meshmoe never changes: delete it there"
            ) from None
        if error.code == "model_not_found" and (found := find_in_ollama(name.strip())) is not None:
            raise RequestError(
                f"{found.name} belongs to Ollama, whose files meshmoe never changes: delete it with `ollama rm`; "
                "`meshmoe disk --clean` deletes meshmoe's packed copy"
            ) from None
        raise
    for removed in deleted:
        kept = "; other files in it were kept" if any(Path(removed.path).glob("*")) else ""
        if removed.kept:
            kept = f"; kept {', '.join(removed.kept)}, which you have changed or put there"
        if removed.shared_bytes:
            kept += f"; {format_size(removed.shared_bytes)} stay on disk for another model with the same files"
        click.echo(f"deleted {format_size(removed.size_bytes)} ({removed.kind}) in {removed.path}{kept}")


def _remove_packed(name: str) -> bool:
    """Delete the unused packed copies of a model of which meshmoe has nothing else. Returns whether there were any."""
    named = [folder for folder in folders() if name in (folder.name, folder.directory)]
    if not named or any(folder.kind != "packed" or not folder.can_be_freed for folder in named):
        return False
    for folder in named:
        remove_packed(folder)
    return True


def remove_packed(folder: Folder) -> None:
    """Delete a packed copy unless a node has begun to use it, and say which happened."""
    is_removed = PackedModel(Path(folder.directory), 0.0).remove()
    click.echo(f"{'deleted' if is_removed else 'kept'} {format_size(folder.size_bytes)} (packed) in {folder.directory}")


class Folder(msgspec.Struct):
    """A folder with weights.

    Attributes:
        model: A name, or the start of the digest for weights from peers.
        kind: See `show_list`.
        size_bytes: The size of its files.
        directory: Its path.
        name: The model's name, or ``model`` if that is not known.
        can_be_freed: Whether it can be deleted now.
        advice: How to delete it, or what prevents that.
        revision: Which revision it is, if this machine has several of the model.
    """

    model: str
    kind: str
    size_bytes: int
    directory: str
    name: str = ""
    can_be_freed: bool = False
    advice: str = ""
    revision: str = ""


@click.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def show_list(as_json: bool) -> None:
    """List the models on this machine, their disk usage, and how to free it.

    fetched: downloaded from a hub. peers: weights that a node received from its mesh. packed: a copy in the layout that
    the kernels use, which a node rebuilds when needed.

    Commands that take a model accept these names. `meshmoe model rm` deletes a model from all three places.
    """
    found = sorted(folders(), key=lambda folder: (folder.kind, folder.name))
    if as_json:
        sys.stdout.write(msgspec.json.encode(found).decode() + "\n")
        return
    if not found:
        click.echo("no models but the bundled one: download others with `meshmoe model fetch NAME`")
        return
    wide = max(len(folder.name) for folder in found)
    for folder in found:
        click.echo(f"{folder.kind:8} {folder.name:{wide}} {format_size(folder.size_bytes):>10}  {folder.directory}")
        click.echo(f"{'':8} {'; '.join(filter(None, (folder.revision, folder.advice)))}")
    total = format_size(folders_bytes(found))
    free = format_size(folders_bytes(folder for folder in found if folder.can_be_freed))
    click.echo(f"{total} in all, of which {free} can be freed now; `meshmoe disk` shows the caches too")


def folders() -> Iterator[Folder]:
    """Yield the folders in which meshmoe keeps weights."""
    from meshmoe.library.removal import is_locked

    copies = downloads(data_dir() / MODELS)
    for path in dict.fromkeys(copy.directory for copy in copies):
        is_unique = {copy.directory for copy in copies if path.name in copy.aliases} <= {path}
        word = path.name if is_unique else next(copy.name for copy in copies if copy.directory == path)
        folder = Folder(path.name, "fetched", directory_bytes(path), str(path), path.name)
        folder.revision = revision_note(next(copy for copy in copies if copy.directory == path), copies)
        yield _removable(folder, word)
    for path in [store for state in state_dirs() for store in stores_of(state) if store.is_dir()]:
        digest = path.name[:DIGEST_CHARS]
        yield _removable(Folder(digest, "peers", directory_bytes(path), str(path), name_of_store(path) or digest))
    clean = command("disk --clean")
    for path in [path for cache in cache_dirs() for path in _directories(cache / PACKED, "*")]:
        name = path.name.rsplit("-", 3)[0]
        is_used = is_locked(path)
        advice = "in use by a node" if is_used else f"to free it: {clean}; a node rebuilds it if necessary"
        if size_bytes := directory_bytes(path):
            yield Folder(name, "packed", size_bytes, str(path), name, not is_used, advice)


def _removable(folder: Folder, word: str = "") -> Folder:
    """Add whether `meshmoe model rm` would delete a folder. ``word`` is its name there, if not its ``model``."""
    from meshmoe.library.removal import removal_obstacle

    obstacle = removal_obstacle(folder.directory)
    folder.can_be_freed = not obstacle
    removal = command(f"model rm {system.shell_word(word or folder.model)}")
    folder.advice = addressed(obstacle) or f"to free it: {removal}"
    return folder


def _directories(root: Path, pattern: str) -> list[Path]:
    return [path for path in root.glob(pattern) if path.is_dir() and not path.is_symlink()]


def directory_bytes(directory: Path) -> int:
    """Return the size of all files under a directory."""
    return _files_bytes(directory.rglob("*"))


def folders_bytes(some: Iterable[Folder]) -> int:
    """Return the disk space of several folders, which may share files."""
    return _files_bytes(path for folder in some for path in Path(folder.directory).rglob("*"))


def _files_bytes(paths: Iterable[Path]) -> int:
    """Add up the sizes of files. One that has several names counts once, where the file system shows that."""
    sizes = {}
    for path in paths:
        with suppress(FileNotFoundError):  # a running node renames and deletes experts
            if path.is_file():
                status = path.stat()
                sizes[status.st_dev, status.st_ino or path] = status.st_size
    return sum(sizes.values())
