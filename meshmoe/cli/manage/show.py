"""``meshmoe show``: describes a model from its headers, on this machine or on a hub."""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec
from rich.console import Console
from rich.table import Table

from meshmoe.cli.chat.models import describe as describe_listed
from meshmoe.cli.client import NodeClient
from meshmoe.cli.failures import import_node
from meshmoe.cli.manage.served import named_or_served, status_if_running
from meshmoe.cli.options import socket_option
from meshmoe.core.config import Profile, parse_profile
from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.core.files import PACKED, cache_dir
from meshmoe.core.resources import is_memory_limited
from meshmoe.core.units import format_size
from meshmoe.library.matching import is_among
from meshmoe.library.mesh_fit import MeshFit, machine_fit, running_fit, shared_fit, shared_options
from meshmoe.library.places import find_part, needs_download
from meshmoe.library.recommended import name_to_pull
from meshmoe.memory.needs import ModelNeeds
from meshmoe.model.store.unit_names import UnitName
from meshmoe.state.paths import model_name, name_of_store, read_data_file, shipped_names
from meshmoe.status.schema import NodeStatus

if TYPE_CHECKING:
    from meshmoe.encoders.embedding_files.files import EncoderSummary
    from meshmoe.model.store.source import WeightSource


class ProfileFit(msgspec.Struct):
    """How a model fits a machine profile.

    Attributes:
        profile: The profile's name in nodes/.
        description: The profile's description.
        capacity_bytes: The memory that such a machine has for experts.
        trunk_fits: Whether its layers' trunk fits in the remaining memory. None if the profile has no memory size.
        share: The fraction of all experts that one machine holds.
        nodes_one_copy: The number of machines needed to hold every expert once. None if the trunk does not fit.
        nodes_two_copies: The number needed to hold every expert twice, so that any one machine may fail.
    """

    profile: str
    description: str
    capacity_bytes: int
    trunk_fits: bool | None
    share: float
    nodes_one_copy: int | None
    nodes_two_copies: int | None


class ModelInfo(msgspec.Struct):
    """The output of ``meshmoe show``. Sizes are as stored, except for those in memory.

    ``formats`` lists the weight formats, largest share first, and ``weight_bits`` includes scales. ``experts_here``
    counts the experts in the directory, which is all of them except in a partial store. For a ``dense`` model, the
    fields about experts describe the slices of its feed-forward layers. All experts take ``memory_bytes`` once they are
    packed, or ``compact_memory_bytes`` on CPU nodes that are short of memory, and the trunk takes
    ``trunk_memory_bytes``. These sizes are for the mesh's options. ``mesh`` is None without a running node.
    """

    directory: str
    family: str
    dtype: str
    moe_layers: int
    experts_per_layer: list[int]
    top_k: int | None
    expert_bytes: list[int]
    expert_bytes_total: int
    experts_here: int
    experts_here_bytes: int
    trunk_here: bool
    trunk_bytes: int
    touched_bytes: int
    context_tokens: int
    fits: list[ProfileFit]
    formats: list[str]
    weight_bits: float
    dense: bool = False
    mesh: MeshFit | None = None
    memory_bytes: int = 0
    compact_memory_bytes: int = 0
    trunk_memory_bytes: int = 0


@click.command()
@click.argument("directory", required=False, metavar="[MODEL]")
@click.option("--profiles", "with_profiles", is_flag=True, help="Also show how many example machines it needs.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@socket_option
def show(directory: str | None, with_profiles: bool, as_json: bool, socket_path: Path) -> None:
    """Describe a model, and say whether it fits the running mesh. It need not be downloaded.

    MODEL is a model's name, a Hugging Face checkpoint, a GGUF file, or a partial download. The default is the shared
    model, the last one, or else the bundled one. Only headers are read.

    \b
      meshmoe show
      meshmoe show Qwen/Qwen3-30B-A3B-GGUF:Q4_K_M --profiles
      meshmoe show ~/models/Qwen3-30B-A3B-Q4_K_M.gguf
    """
    status = None
    with suppress(MeshmoeError):  # the description does not depend on a node
        status = status_if_running(socket_path)
    if directory is None and status is not None and status.phase == "idle":
        with suppress(RequestError):  # no model has been run yet
            directory = describe_listed(NodeClient(socket_path), None)["id"]
    is_served = status is not None and status.model is not None and is_among(directory or "", [status.model.name])
    is_on_hub = directory is not None and not is_served and needs_download(directory)
    part = find_part(directory) if directory is not None and is_on_hub else None
    if directory is not None and is_on_hub and part is None:
        name = str(name_to_pull(directory))
        described = _describe_on_hub(name, status)
    else:
        path = named_or_served(directory, socket_path) if part is None else part.path
        name = str(path)
        described = _describe_files(path, status)
    if not isinstance(described, tuple):
        _show_encoder(name, described, as_json=as_json)
        return
    found, needs = described
    if status is not None and (is_served or directory is None):
        found.mesh = shared_fit(status, needs)
    elif status is not None:
        found.mesh = running_fit(status, needs, is_on_hub=is_on_hub and part is None)
    if as_json:
        sys.stdout.write(msgspec.json.encode(found).decode() + "\n")
    else:
        if found.mesh is None and is_memory_limited():
            import_node()
        _show(found)
        if with_profiles:
            _show_profiles(found)
        click.echo(
            f"mesh     {found.mesh}" if found.mesh else f"this machine alone, without a GPU: {machine_fit(needs)}"
        )


def _describe_files(path: Path, status: NodeStatus | None) -> tuple[ModelInfo, ModelNeeds] | EncoderSummary:
    import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
    from meshmoe.encoders.embedding_files.files import summarize_encoder
    from meshmoe.model.store.partial import PartialStore, open_model
    from meshmoe.model.tokenizer import load_tokenizer

    if encoder := summarize_encoder(path):
        return encoder
    source = open_model(path, cache_dir())
    if not isinstance(source, PartialStore) or not source.missing():
        load_tokenizer(source.directory)  # a node would refuse a model without one, too
    return _describe(source, status)


def _describe_on_hub(name: str, status: NodeStatus | None) -> tuple[ModelInfo, ModelNeeds] | EncoderSummary:
    import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
    from meshmoe.library.hub.parts import HubParts, fetch_encoder_summary, looked_up

    with looked_up(name, cache_dir()) as (listed, work):
        if encoder := fetch_encoder_summary(listed, work):
            return encoder
        found, needs = _describe(HubParts(listed, work).weights, status)
    return msgspec.structs.replace(found, experts_here=0, experts_here_bytes=0, trunk_here=False), needs


def _show_encoder(name: str, found: EncoderSummary, *, as_json: bool) -> None:
    from meshmoe.model.kinds import KIND_NAMES, ROUTES

    if as_json:
        click.echo(msgspec.json.encode(found).decode())
        return
    pooling = f", {' and '.join(found.pooling)} pooling" if found.pooling else ""
    limit = f" for up to {found.context_tokens} tokens" if found.context_tokens else ""
    click.echo(f"{name} is {KIND_NAMES[found.kind]} ({found.family}{pooling}, {format_size(found.size_bytes)}).")
    click.echo(f"It runs on one machine, and answers {ROUTES[found.kind]}{limit}.")


def _describe(checkpoint: WeightSource, status: NodeStatus | None) -> tuple[ModelInfo, ModelNeeds]:
    """Collect the output of ``show`` for the running mesh, if there is one, without reading any weights."""
    from meshmoe.library.needs import needs_of

    here = [expert for expert in checkpoint.experts() if checkpoint.has_expert(expert)]
    layers = checkpoint.layout.layers
    total_bytes = sum(layer.expert_bytes * layer.n_experts for layer in layers)
    needs = needs_of(checkpoint, *shared_options(status))
    top_k = layers[0].top_k
    trunk_bytes = checkpoint.trunk_bytes - checkpoint.table_bytes
    touched = trunk_bytes + sum(layer.expert_bytes * (layer.top_k or 0) for layer in layers)
    found = ModelInfo(
        directory=checkpoint.origin,
        family=checkpoint.family,
        dtype=str(checkpoint.dtype).removeprefix("torch."),
        moe_layers=len(layers),
        experts_per_layer=[layer.n_experts for layer in layers],
        top_k=top_k,
        expert_bytes=[layer.expert_bytes for layer in layers],
        expert_bytes_total=total_bytes,
        experts_here=len(here),
        experts_here_bytes=sum(map(checkpoint.expert_bytes, here)),
        trunk_here=checkpoint.has_unit(UnitName("trunk")),
        trunk_bytes=checkpoint.trunk_bytes,
        touched_bytes=touched,
        context_tokens=checkpoint.context_length,
        fits=[
            _fit(name, parse_profile(*read_data_file("nodes", name, "profile")), needs)
            for name in shipped_names("nodes")
        ],
        formats=checkpoint.formats,
        weight_bits=round(checkpoint.weight_bits, 2),
        dense=checkpoint.architecture.dense,
        memory_bytes=needs.expert_bytes,
        compact_memory_bytes=needs.compact_bytes,
        trunk_memory_bytes=needs.trunk_bytes,
    )
    return found, needs


def _fit(name: str, profile: Profile, needs: ModelNeeds) -> ProfileFit:
    full_bytes = needs.expert_bytes
    total_bytes = full_bytes if profile.gpu_bytes else needs.compact_bytes
    capacity = profile.parsed_capacity()
    capacity_bytes = capacity.resolve(full_bytes) if capacity is not None else 0
    memory_bytes = profile.memory_bytes
    in_ram_bytes = min(capacity_bytes - (0 if profile.unified else profile.gpu_bytes), total_bytes)
    trunk_bytes = needs.trunk_bytes_for(min(1.0, capacity_bytes / total_bytes))
    fits = None if memory_bytes is None else trunk_bytes <= memory_bytes - in_ram_bytes
    usable = capacity_bytes if fits is not False else 0
    share = min(1.0, usable / total_bytes)
    one = math.ceil(total_bytes / usable) if usable else None
    two = max(2, math.ceil(2 * full_bytes / usable)) if usable else None  # second copies are never worth compacting
    return ProfileFit(name, profile.description, capacity_bytes, fits, share, one, two)


def _show(found: ModelInfo) -> None:
    from meshmoe.native.packed_files import are_experts_large

    console = Console(highlight=False)
    experts = sorted(set(found.experts_per_layer))
    each = " or ".join(map(str, experts))
    sizes = " or ".join(format_size(size) for size in sorted(set(found.expert_bytes)))
    stored = f"{' and '.join(found.formats[:3])}, {found.weight_bits:.1f} bits/weight"
    path = Path(found.directory)
    console.print(f"[bold]{name_of_store(path) or model_name(path)}[/]  {found.family} in {stored}")
    console.print(f"context  {found.context_tokens:,} tokens at most, by the model's own limit")
    part = "slice" if found.dense else "expert"
    chosen = "all" if found.dense else found.top_k
    top = f", {chosen} of them for each token" if found.top_k else ""
    total = format_size(found.expert_bytes_total)
    console.print(f"{part + 's':7}  {found.moe_layers} layers x {each}{top}; {sizes} each, {total} in all")
    if found.experts_here < sum(found.experts_per_layer):
        console.print(
            f"here     {found.experts_here} of {sum(found.experts_per_layer)} {part}s, "
            f"{format_size(found.experts_here_bytes)}"
        )
    trunk = f"{format_size(found.trunk_bytes)} of other weights, on every disk"
    if not math.isclose(found.trunk_memory_bytes, found.trunk_bytes, rel_tol=0.05):
        trunk += f"; {format_size(found.trunk_memory_bytes)} in memory"
    console.print(f"trunk    {trunk}{'' if found.trunk_here else '; NOT here yet'}")
    if found.compact_memory_bytes < found.memory_bytes:
        console.print(
            f"memory   {format_size(found.memory_bytes)} of {part}s at full speed, or "
            f"{format_size(found.compact_memory_bytes)} on CPUs that are short of memory"
        )
    elif not math.isclose(found.memory_bytes, found.expert_bytes_total, rel_tol=0.05):
        console.print(f"memory   {format_size(found.memory_bytes)} of {part}s")
    if are_experts_large(max(found.expert_bytes), found.memory_bytes) and not (path / "manifest.msgpack").exists():
        console.print(f"disk     a node also keeps a packed copy in {cache_dir() / PACKED}: see `meshmoe disk`")
    if found.top_k:
        console.print(f"decode   reads {format_size(found.touched_bytes)} of weights per token, across all nodes")


def _show_profiles(found: ModelInfo) -> None:
    part = "slice" if found.dense else "expert"
    title = f"example machines needed to hold every {part} once, or twice to survive a failure"
    caption = "`meshmoe plan MODEL --typical` predicts their speeds, and `meshmoe plan MODEL` those of your mesh."
    table = Table(title=title, title_justify="left", caption=caption, caption_justify="left")
    for heading in ("profile", f"for {part}s", "holds", "once", "twice"):
        table.add_column(heading, justify="left" if heading == "profile" else "right", no_wrap=heading == "profile")
    table.add_column("machine")
    for fit in found.fits:
        if fit.trunk_fits is None:  # a profile without a memory size describes no real machine
            continue
        one = "trunk too large" if fit.nodes_one_copy is None else str(fit.nodes_one_copy)
        two = "-" if fit.nodes_two_copies is None else str(fit.nodes_two_copies)
        size = format_size(fit.capacity_bytes)
        table.add_row(fit.profile, size, f"{math.floor(fit.share * 100)}%", one, two, fit.description)
    Console(highlight=False).print(table)
