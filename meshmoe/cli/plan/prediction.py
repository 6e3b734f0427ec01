"""``meshmoe plan``: predict a mesh's placement and speed before it is built, as tables and as an SVG diagram."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import reduce
from pathlib import Path
from typing import NamedTuple

import click
import msgspec
import numpy as np
from rich.console import Console
from rich.table import Table

from meshmoe.cli.manage.served import status_if_running
from meshmoe.core.config import Profile, parse_profile
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir
from meshmoe.core.ids import NodeId, in_words
from meshmoe.core.units import format_duration, format_size
from meshmoe.library.hub_cache import repository_of_folder
from meshmoe.library.needs import needs_of, placement_sizes
from meshmoe.memory.needs import ModelNeeds
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.mesh.placement.cost.request_time import REPORTED_PROMPT_TOKENS
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files.local import is_snapshot
from meshmoe.model.store.partial import open_model
from meshmoe.model.store.source import WeightSource
from meshmoe.planning.drawing import benefit, svg
from meshmoe.planning.forecast import (
    Forecast,
    Setting,
    SpeedsForecast,
    allow_groups,
    forecast,
    forecast_alone,
    profiles_of,
    setting_of,
)
from meshmoe.planning.policies import POLICIES
from meshmoe.planning.recorded import Recorded, even_use, load_recorded
from meshmoe.planning.running import PresentMachines, running_mesh
from meshmoe.planning.topology import Topology, TopologyNode, parse_machine, parse_topology, with_machine
from meshmoe.state.paths import read_data_file, shipped_names
from meshmoe.status.schema import NodeStatus

_SCOPE = (
    "They are for one request at a time and without speculative decoding. The first token is that after a prompt of "
    f"{REPORTED_PROMPT_TOKENS:,} tokens."
)
_TRUST = f"These are estimates from data sheets. {_SCOPE}"
_CPU_TRUST = "A CPU's speed is an upper limit, because it assumes the memory's peak bandwidth."
_GPU_TRUST = (
    "A GPU's speed is scaled from an H200, where it is within 1.5x of measurements. No other GPU has been measured, "
    "so allow for 2x in decode and 4x in prefill."
)


class _Model(NamedTuple):
    """What a prediction needs to know about a model. ``parts`` is the word for its experts.

    ``title`` has its name and size, and ``is_default`` is whether the user has named no model.
    """

    sizes: ModelBytes
    needs: ModelNeeds
    recorded: Recorded
    parts: str
    title: str
    is_default: bool


class _ProfileForecast(msgspec.Struct, frozen=True):
    """The prediction for one machine of a bundled profile. ``speeds`` is None if it cannot hold the model."""

    profile: str
    description: str
    has_gpu: bool
    speeds: SpeedsForecast | None


def run_plan(
    topology: str | None,
    model: Path | str | None,
    trace: str | None,
    as_json: bool,
    graph: Path | None,
    verbose: bool,
    context_tokens: int | None,
    added: Sequence[str],
    typical: bool,
    socket_path: Path,
) -> None:
    """Run ``meshmoe plan``. Its ``--help`` describes the arguments. A ``model`` that is a string is on the hub."""
    imagined = list(map(parse_machine, added))
    present = None if topology is None else parse_topology(*read_data_file("topology", topology, "TOPOLOGY"))
    status = None if present is not None or typical else status_if_running(socket_path)
    if present is None and status is None and (imagined or graph is not None):
        what = "--add extends" if imagined else "--graph draws"
        raise click.UsageError(f"{what} a mesh: start a node, or give a topology too")
    if present is None and model is None:
        if status is None or status.model is None:
            raise click.UsageError("give a model, a topology file, or both")
        known = _read_model(Path(status.model.path), trace, verbose=verbose or as_json, name=status.model.name)
    else:
        known = _read_model(model, trace, verbose=verbose or as_json)
    if present is not None:
        mesh = PresentMachines(present, {}, {})
    elif status is not None:
        shared = status.model
        is_shared = shared is not None and (model is None or str(model) in (shared.name, shared.path))
        mesh = running_mesh(status, known.sizes, known.needs, context_tokens, is_shared=is_shared)
    else:
        _survey(known, context_tokens, as_json=as_json)
        return
    whole = reduce(with_machine, imagined, mesh.topology)
    setting = _setting(mesh, whole, known, context_tokens)
    found = forecast(setting, POLICIES if verbose or as_json else ())
    if graph is not None:
        graph.write_text(svg(whole, setting, *found[-1]), encoding="utf-8")
    if as_json:
        sys.stdout.write(msgspec.json.encode([one for one, _ in found]).decode() + "\n")
        return
    console = Console(highlight=False, markup=False)
    ours = found[-1][0]
    _show_answer(console, ours, known, context_tokens, _gain(mesh, ours, known, context_tokens) if imagined else "")
    for reason, names in _by_text(mesh.left_out.items()).items():
        console.print(f"{names}: left out, because {reason}")
    if verbose:
        _show_details(console, whole.name, [one for one, _ in found], known.parts)
    console.print(_trust(status, mesh, setting))


def _setting(mesh: PresentMachines, topology: Topology, model: _Model, context_tokens: int | None) -> Setting:
    """Return the setting of a topology, which may extend a mesh. Raises `ConfigError` if the model does not fit."""
    if not topology.nodes:
        reasons = "; ".join(f"{names}: {reason}" for reason, names in _by_text(mesh.left_out.items()).items())
        raise ConfigError(f"cannot plan for {model.title}: {reasons}; try --add MACHINE, or --typical")
    profiles = profiles_of(topology)
    try:
        setting = setting_of(
            topology, profiles, model.sizes, model.recorded, model.needs, context_tokens, mesh.measured
        )
    except ConfigError as error:
        raise ConfigError(f"cannot plan for {model.title}: {error}") from None
    allow_groups(setting.graph)
    return setting


def _gain(mesh: PresentMachines, ours: Forecast, model: _Model, context_tokens: int | None) -> str:
    """Say what the imagined machines add to the present ones."""
    names = in_words([node.node for node in ours.nodes if node.node not in mesh.topology.nodes])
    try:
        ((present, _),) = forecast(_setting(mesh, mesh.topology, model, context_tokens), ())
    except ConfigError:
        return f"Without {names}, the model does not fit."
    before = present.nodes[0]
    after = ours.nodes[0]
    decode = before.token_ms / after.token_ms
    prefill = (before.first_token_s or 1.0) / (after.first_token_s or 1.0)
    return f"With {names}, decode is {decode:.1f}× and prefill {prefill:.1f}× as fast as without."


def _trust(status: NodeStatus | None, mesh: PresentMachines, setting: Setting) -> str:
    """Say where the speeds come from, and how far to trust them."""
    described = np.array([name not in mesh.measured for name in setting.graph])
    limits = [_CPU_TRUST, *([_GPU_TRUST] if setting.mesh().has_gpu[described].any() else [])]
    if status is None:
        return " ".join([_TRUST, *limits])
    if status.model is None or not any(peer.read_bytes_per_s for peer in status.peers):
        source = "this mesh's memory and links. Its nodes measure their speeds only while they share a model"
        return " ".join([f"These are estimates from {source}.", _SCOPE, *limits])
    source = f"this mesh's memory and links, and from the speeds that it has measured with {status.model.name}"
    imagined = ["An imagined machine's speeds are from data sheets.", *limits] if described.any() else []
    return " ".join([f"These are estimates from {source}.", _SCOPE, *imagined])


def _read_model(model: Path | str | None, trace: str | None, *, verbose: bool, name: str = "") -> _Model:
    """Read a model's headers, from the hub if it is not on this machine. ``name`` replaces the name of its path."""
    recorded = load_recorded(trace or "edge-12m")
    source: WeightSource
    with ExitStack() as stack:
        if isinstance(model, str):
            from meshmoe.library.hub.parts import HubParts, looked_up  # slow to import

            source = HubParts(*stack.enter_context(looked_up(model, cache_dir()))).weights
        else:
            source = open_model(model or bundled_model_dir(), cache_dir())
        sizes = placement_sizes(source)
        needs = needs_of(source)
        dense = source.architecture.dense
    if trace is None and not recorded.fits(sizes):
        recorded = even_use(sizes)
        if verbose and not dense:  # in a dense model every token uses all slices anyway
            click.echo("assuming that all experts are used equally: pass --trace FILE for the real routing", err=True)
    size = format_size(needs.trunk_bytes + needs.expert_bytes)
    title = f"the bundled test model edge-12m ({size})" if model is None else f"{name or _name(model)} ({size})"
    return _Model(sizes, needs, recorded, "slices" if dense else "experts", title, is_default=model is None)


def _name(model: Path | str) -> str:
    if isinstance(model, str):
        return model
    path = model.absolute()
    return repository_of_folder(path.parents[1]) if is_snapshot(path) else path.name


def _survey(model: _Model, context_tokens: int | None, *, as_json: bool) -> None:
    """Print what one machine of each bundled profile would do with a model."""
    found = list[_ProfileForecast]()
    for name in shipped_names("nodes"):
        profile = parse_profile(*read_data_file("nodes", name, "profile"))
        if profile.memory is not None:  # the others describe no real machine
            speeds = _speeds_alone(model, name, profile, context_tokens)
            found.append(_ProfileForecast(name, profile.description, profile.gpu is not None, speeds))
    if as_json:
        sys.stdout.write(msgspec.json.encode(found).decode() + "\n")
        return
    console = Console(highlight=False, markup=False)
    fitting = sum(one.speeds is not None and not one.speeds.pages for one in found)
    console.print(f"{model.title} fits in the memory of {fitting} of these {len(found)} typical machines.")
    for has_gpu, title in ((True, "one machine with a GPU"), (False, "one machine on its CPU: upper limits")):
        rows = {one.profile: one.speeds for one in found if one.has_gpu == has_gpu}
        console.print(_speeds_table(title, "profile", rows))
    console.print(f"{_TRUST} {_CPU_TRUST} {_GPU_TRUST}")
    console.print("For your own machines, start a node or describe them in a file: see `meshmoe plan --help`.")


def _speeds_alone(model: _Model, name: str, profile: Profile, context_tokens: int | None) -> SpeedsForecast | None:
    alone = Topology(name=name, description="", nodes={NodeId(name): TopologyNode(profile=name)}, links={})
    try:
        setting = setting_of(alone, {name: profile}, model.sizes, model.recorded, model.needs, context_tokens)
        return forecast_alone(setting)
    except ConfigError:
        if not model.recorded.fits(model.sizes):
            raise
        return None


def _show_answer(console: Console, ours: Forecast, model: _Model, context_tokens: int | None, gain: str) -> None:
    """Say whether the model fits and how fast it is, and then what each machine adds. ``gain`` is from `_gain`."""
    home = ours.nodes[0]
    machines = in_words([node.node for node in ours.nodes])
    title = f"T{model.title[1:]}" if model.is_default else model.title
    if paged_bytes := sum(node.paged_bytes for node in ours.nodes):
        console.print(f"{title} runs on {machines}, but {format_size(paged_bytes)} of it is read from disk.")
    else:
        console.print(f"{title} fits in the memory of {machines}.")
    if note := _context_note(ours.context_tokens, context_tokens, model.needs.context.tokens_max):
        console.print(note)
    first_token = f"{format_duration(home.first_token_s or 0.0)} to the first token"
    console.print(f"Requests at {home.node}: about {1e3 / home.token_ms:,.1f} tokens/s, and {first_token}.")
    if gain:
        console.print(gain)
    if model.is_default:
        console.print("To plan for a real model, name it: meshmoe plan TOPOLOGY OWNER/NAME")
    console.print()
    if len(ours.nodes) > 1:
        console.print(_contributions(ours))
    for node in ours.nodes:
        if node.paged_bytes:
            what = f"{format_size(node.paged_bytes)} of its {model.parts}"
            console.print(f"paging: {node.node} has no memory for {what}, and reads them from its disk")
        if node.standby:
            console.print(f"{node.node} computes nothing for the others, because {node.standby}")
    for notes, names in _by_text((node.node, "; ".join(node.notes)) for node in ours.nodes).items():
        console.print(f"{names}: {notes}")


def _context_note(tokens: int, asked_tokens: int | None, model_tokens: int) -> str:
    """State the predicted context, which is 0 if it is not known, and why it is not that of ``--context``."""
    if not tokens:
        return "" if asked_tokens is None else "--context has no effect, because no machine's ram is given."
    if asked_tokens is None or tokens >= asked_tokens:
        return f"The context is {tokens:,} tokens."
    why = "the model allows no more" if tokens >= model_tokens else "these machines have no memory for more"
    return f"The context is {tokens:,} tokens instead of {asked_tokens:,}, because {why}."


def _show_details(console: Console, name: str, found: list[Forecast], parts: str) -> None:
    ours = found[-1]
    console.print(_placement_table(name, ours, parts))
    console.print("benefit: the mesh's gain from the node. rounds: network round trips per generated token.")
    for group in ours.groups:
        gain = f"{group.speedup:.2f}x as fast, with {group.waited_ms:.2f} ms/token in exchanges"
        console.print(f"group: {', '.join(group.members)} compute layers {group.layers} in parallel, {gain}")
    for reason, names in _by_text((node.node, node.no_group) for node in ours.nodes).items():
        console.print(f"no group for {names}: {reason}")
    if len(ours.nodes) > 1:
        console.print(_policy_table(found))


def _by_text(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """List the nodes that share each non-empty text, given pairs of a node and its text."""
    names = defaultdict[str, list[str]](list)
    for node, text in pairs:
        names[text].append(node)
    return {text: ", ".join(nodes) for text, nodes in names.items() if text}


def _placement_table(name: str, ours: Forecast, parts: str) -> Table:
    table = Table(title=f"{name}: planned placement")
    for column in ("node", "layers", parts, "capacity", "benefit", "per token", "rounds"):
        table.add_column(column, justify="left" if column in ("node", "layers") else "right", no_wrap=column == "node")
    for node in ours.nodes:
        table.add_row(
            node.node,
            node.layers or "none",
            format_size(node.held_bytes),
            format_size(node.capacity_bytes),
            benefit(node),
            f"{node.token_ms:.2f} ms",
            f"{node.rounds:.2f}",
        )
    return table


def _policy_table(found: list[Forecast]) -> Table:
    table = Table(title="cost per generated token by policy, mean over nodes")
    for column in ("policy", "ms", "p99 ms", "rounds", "local calls", "bytes", "prefill ms"):
        table.add_column(column, justify="left" if column == "policy" else "right", no_wrap=column == "policy")
    for one in found:
        table.add_row(
            one.policy,
            f"{one.token_ms:.2f}",
            f"{one.token_p99_ms:.2f}",
            f"{one.rounds:.2f}",
            f"{one.hit:.0%}",
            format_size(one.token_bytes),
            f"{one.prompt_ms:.1f}",
        )
    return table


def _contributions(forecast: Forecast) -> Table:
    """Tabulate the speeds of the first node's requests, with all nodes and without each other one."""
    home = forecast.nodes[0]
    pages = any(node.paged_bytes for node in forecast.nodes)
    together = SpeedsForecast(home.first_token_s or 0.0, 1e3 / home.token_ms, pages, forecast.context_tokens)
    is_failure = any(speeds is not None and speeds.after_failure for speeds in home.without.values())
    label = "just after {} fails" if is_failure else "without {}"
    without = {label.format(name): speeds for name, speeds in home.without.items()}
    return _speeds_table(f"requests at {home.node}", "mesh", {"all nodes": together, **without})


def _speeds_table(title: str, heading: str, rows: Mapping[str, SpeedsForecast | None]) -> Table:
    table = Table(title=title)
    table.add_column(heading)
    table.add_column("first token", justify="right")
    table.add_column("decode", justify="right")
    table.add_column("fits in memory")
    for name, speeds in rows.items():
        if speeds is None:
            table.add_row(name, "does not fit")
        else:
            fits = "no, reads from disk" if speeds.pages else "yes"
            if speeds.context_tokens and not speeds.pages:
                fits += f", with {speeds.context_tokens:,} tokens"
            table.add_row(name, format_duration(speeds.first_token_s), f"{speeds.tokens_per_s:.1f} tokens/s", fits)
    return table
