"""``meshmoe model use`` and ``manifest``."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import click
import msgspec
from rich.console import Console

from meshmoe.cli.client import NodeClient
from meshmoe.cli.manage.pull import fetched
from meshmoe.cli.manage.served import named_or_served
from meshmoe.cli.options import MODEL_OR_NAME, socket_option
from meshmoe.cli.progress import showing, switch_steps
from meshmoe.core.errors import CheckpointError, MeshmoeError, NoNodeError, RequestError
from meshmoe.core.files import cache_dir
from meshmoe.library.matching import Match
from meshmoe.library.places import find_named, is_short_name
from meshmoe.status.findings.serving import switch_step
from meshmoe.status.schema import NodeStatus, SwitchStatus


@click.group()
def model() -> None:
    """Switch or unshare the mesh's model, or print a model's digest."""


@model.command()
@click.argument("name")
@socket_option
@click.option("--force", is_flag=True, help="Skip the check that the model fits into the mesh's memory.")
def use(name: str, socket_path: Path, force: bool) -> None:
    """Switch the whole mesh to another model.

    NAME is a local path, OWNER/NAME[:TAG] on Hugging Face, a name from `meshmoe list`, or a model that the mesh
    has served before. If no node has it, each downloads only its part, and the same command resumes that. The old
    model serves until the new one is ready, and stays if the new one does not load or fit. Members, keys and tokens do
    not change.

    Ctrl-C does not stop a switch that the nodes are preparing. To cancel it, use the current model again.

    \b
      meshmoe model use ibm-granite/granite-3.1-1b-a400m-instruct
      meshmoe model use ~/models/Qwen3-30B-A3B-Q4_K_M.gguf
    """
    client = NodeClient(socket_path)
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    status = client.status()
    name = name.strip()
    unusable = None
    is_on_peer = False
    try:
        wanted = MODEL_OR_NAME.convert(name, None, None)
    except CheckpointError as error:
        found = find_named(name, Match.FULL)
        if not name or (found is not None and found.created):  # a switch would drop its Modelfile
            raise
        wanted = name
        unusable = error
    if unusable is None and is_short_name(name) and (found := find_named(name)) is not None and found.place == "peers":
        _switch(client, {"name": found.name, "force": force}, console)  # other nodes have the rest of its weights
        return
    if not isinstance(wanted, Path):
        try:
            _switch(client, {"name": name, "force": force}, console)
        except MeshmoeError as error:
            is_unknown = isinstance(error, RequestError) and error.code not in ("model_on_peer", "model_files_missing")
            lacks_files = isinstance(error, RequestError) and error.code == "model_files_missing"
            if not is_unknown and (unusable is not None or not lacks_files):
                raise
            if unusable is not None:
                raise unusable from None
            is_on_peer = isinstance(error, RequestError) and error.code == "model_on_peer"
        else:
            return
    if isinstance(wanted, str) and has_peers(status) and not is_on_peer:
        _switch(client, {"name": wanted, "download": True, "force": force}, console)
        return
    path = fetched(wanted, console, asked=name)
    assert path is not None
    # Several names in Ollama's store share a file, and each has its own Modelfile.
    asked = {"asked": name} if path.parent.name == "blobs" else {}
    _switch(client, {"path": str(path.absolute()), "force": force, **asked}, console)


@model.command()
@click.argument("name")
@socket_option
def unshare(name: str, socket_path: Path) -> None:
    """Stop sharing a model across the mesh.

    Its files stay on each machine until `meshmoe rm NAME`. Running requests finish first. A download of it stops.
    """
    answer = msgspec.json.decode(NodeClient(socket_path).post("/mesh/model", {"name": name.strip()}, "DELETE"))
    click.echo(f"the mesh no longer shares {answer['model']}")


def has_peers(status: NodeStatus) -> bool:
    """Return whether other nodes run, which would take parts of a download."""
    return any(peer.state in ("alive", "joining") and not peer.is_self for peer in status.peers)


def switch_on_demand(socket_path: Path, model: str | Path, *, download: bool = False) -> str:
    """Share a listed model, or one at a path, that sleeps when it is idle. Returns its name. Raises `MeshmoeError`.

    With ``download``, it is one on the hub, of which each node downloads its part.
    """
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    body = {"path" if isinstance(model, Path) else "name": str(model), "may_sleep": True, "download": download}
    return str(_follow_switch(NodeClient(socket_path), body, console)["model"])


def _switch(client: NodeClient, body: dict[str, object], console: Console) -> None:
    answer = _follow_switch(client, body, console)
    click.echo(f"the mesh {'now' if answer['switched'] else 'already'} serves {answer['model']}")


def _follow_switch(client: NodeClient, body: Mapping[str, object], console: Console) -> dict[str, object]:
    """Ask the node for a switch, and show its progress. Returns the last line of its response."""
    shown = ""
    with showing(console) as show:
        for answer in client.post_steps("/mesh/model", body):
            if "done" in answer:
                return answer
            switch = msgspec.convert(answer, SwitchStatus)
            step = f"{switch.model}: {switch_step(switch, amounts=False)}"
            if step != shown and not switch.failure:
                console.print(f"{step} ...", markup=False)
                shown = step
            show(switch_steps(switch))
    raise NoNodeError("the node went away during the switch: see `meshmoe status` on another node")


@model.command()
@click.argument("directory", required=False, metavar="[MODEL]")
@socket_option
def manifest(directory: str | None, socket_path: Path) -> None:
    """Print the digest of a model's manifest, by which nodes identify the model.

    MODEL is as for `meshmoe show`. A checkpoint is read in full unless its digests are cached.

    \b
      meshmoe model manifest ~/models/Qwen3-30B-A3B
    """
    path = named_or_served(directory, socket_path)
    from meshmoe.model.store.partial import PartialStore, open_model

    source = open_model(path, cache_dir())
    found = source.manifest if isinstance(source, PartialStore) else source.manifest(cache_dir=cache_dir())
    click.echo(found.model_digest)
