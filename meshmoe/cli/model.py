"""``meshmoe model use`` and ``manifest``."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import click
import msgspec
from rich.console import Console

from meshmoe.cli.client import NodeClient
from meshmoe.cli.manage.pull import ProgressBars, fetched
from meshmoe.cli.manage.served import named_or_served
from meshmoe.cli.options import MODEL_OR_NAME, PATH, socket_option
from meshmoe.cli.views.status_summary import switch_step
from meshmoe.core.errors import (
    CheckpointError,
    ConfigError,
    MeshmoeError,
    NoNodeError,
    RequestError,
    WireError,
    raise_if_error,
)
from meshmoe.core.files import cache_dir, write_whole
from meshmoe.library.places import find_named, is_short_name
from meshmoe.mesh.switching.machine import FILES_MISSING
from meshmoe.model.store.unit_names import TRUNK_NAME
from meshmoe.status.schema import SwitchStatus


@click.group()
def model() -> None:
    """Switch or unshare the mesh's model, or write a manifest."""


@model.command()
@click.argument("name")
@socket_option
@click.option("--force", is_flag=True, help="Skip the check that the model fits into the mesh's memory.")
def use(name: str, socket_path: Path, force: bool) -> None:
    """Switch the whole mesh to another model.

    NAME is a local path, OWNER/NAME[:TAG] on Hugging Face, a name from `meshmoe list`, or a model that the mesh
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
        wanted = MODEL_OR_NAME.convert(name, None, None)
    except CheckpointError as error:
        if not name:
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
            is_unknown = isinstance(error, RequestError) and error.code != "model_on_peer"
            if not is_unknown and (unusable is not None or FILES_MISSING not in str(error)):
                raise
            if unusable is not None:
                raise unusable from None
        else:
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


@model.command()
@click.argument("directory", required=False, metavar="[MODEL]")
@click.option("--to", "target", type=PATH, metavar="FILE", help="File to write.  [default: only print the digest]")
@socket_option
def manifest(directory: str | None, target: Path | None, socket_path: Path) -> None:
    """Print a model's digest, and write its manifest for `meshmoe pull --manifest`.

    The manifest holds the digests of all parts of the model. MODEL is as for `meshmoe show`. A checkpoint is
    read in full unless its digests are cached.

    \b
      meshmoe model manifest ~/models/Qwen3-30B-A3B --to qwen3.manifest
    """
    path = named_or_served(directory, socket_path)
    from meshmoe.model.store.partial import PartialStore, open_model

    if target is not None:
        _require_manifest_or_nothing(target)
    source = open_model(path, cache_dir())
    found = source.manifest if isinstance(source, PartialStore) else source.manifest(cache_dir=cache_dir())
    if target is not None:
        write_whole(target, found.encode())
    click.echo(found.model_digest)


def _require_manifest_or_nothing(target: Path) -> None:
    """Refuse to write a manifest over any other file, or over the manifest that a partial download depends on."""
    from meshmoe.model.store.manifest import MANIFEST_BYTES_MAX, decode_manifest

    for path in filter(os.path.lexists, (target, Path(f"{target}.part"))):  # the second is written first
        with suppress(OSError, WireError):
            is_plain = path.is_file() and not path.is_symlink() and path.stat().st_size <= MANIFEST_BYTES_MAX
            if is_plain and not path.with_name(TRUNK_NAME).exists():
                if content := path.read_bytes():
                    decode_manifest(content)
                continue
        raise ConfigError(f"--to: {path} exists and is not replaced: delete it, or give another file")
