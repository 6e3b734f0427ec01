"""``meshmoe bench http``, which times servers, and ``bench start``, which is short for its rows about loading."""

from __future__ import annotations

__lazy_modules__ = [
    "meshmoe.lab.bench.servers.llama_server",
    "meshmoe.lab.bench.servers.machines",
    "meshmoe.lab.bench.servers.mesh_server",
    "meshmoe.lab.bench.servers.rows",
    "meshmoe.lab.bench.servers.server",
    "meshmoe.lab.bench.servers.timing",
    "meshmoe.lab.emulation.smaller_gpu",
    "trio",
]

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import msgspec
import trio

from meshmoe.cli.lab.bench.console import (
    EXISTING,
    builds_of,
    directory_option,
    json_option,
    split_flags,
    turns_option,
    usable_directory,
)
from meshmoe.cli.options import option
from meshmoe.core.errors import ConfigError
from meshmoe.core.units import parse_memory_size, parse_rate
from meshmoe.lab.bench.llama_builds import LLAMA, LlamaBuild
from meshmoe.lab.bench.output import show_figures
from meshmoe.lab.bench.servers.llama_server import llama_servers
from meshmoe.lab.bench.servers.machines import Hardware, divide_cores
from meshmoe.lab.bench.servers.mesh_server import MeshOptions, MeshServer
from meshmoe.lab.bench.servers.rows import SCRIPT_FILE, Workload
from meshmoe.lab.bench.servers.server import Server
from meshmoe.lab.bench.servers.timing import measure, results_table
from meshmoe.lab.emulation.smaller_gpu import command_prefix

_USUAL_ROWS = ("prefill", "decode", "burst", "restart")
_FURTHER_ROWS = (
    "concurrent",
    "pause",
    "text",
    "image",
    "embed",
    "memory",
    "reload",
    "noisy",
    "slowed",
    "join",
    "crash",
)
_START_ROWS = ("restart", "reload", "first use", "pull")
_LINKS = ("loopback", "gbe", "lan", "edge", "wifi", "wan")
_NODE = click.IntRange(1, 16)

_REPLAYED_TOKENS_MAX = 128


@click.command("http")
@click.argument("model", type=EXISTING)
@option("--row", "rows", type=click.Choice([*_USUAL_ROWS, *_FURTHER_ROWS]), multiple=True, help="Measure this row.")
@option("--nodes", "counts", type=_NODE, multiple=True, default=(1,), help="Number of machines.")
@option(
    "--link",
    "links",
    type=click.Choice(_LINKS),
    multiple=True,
    default=("loopback",),
    help="The link between them. gbe is 1 Gbit/s with 50 µs each way, and the others are a topology's presets.",
)
@click.option("--cores", type=click.IntRange(1), help="Cores of each machine.  [default: an equal share of all]")
@click.option("--memory", metavar="SIZE", help="Limit each machine's memory. Starts then find an empty page cache.")
@click.option("--disk-rate", metavar="RATE", help="Limit the reads of the first machine's disk, as in 100MB/s.")
@click.option("--vram", metavar="SIZE", help="Give each node a GPU with only this much memory, as in 11.5GiB.")
@click.option("--capacity", metavar="SIZE", help="The capacity of each node, if there are several, as in 60%.")
@click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join` for every node.")
@option("--node", "node_flags", type=(_NODE, str), multiple=True, metavar="N FLAGS", help="Further flags for node N.")
@option("--compare", multiple=True, metavar="FLAGS", help="Also measure nodes with these further flags.")
@click.option("--files", "owner", type=_NODE, metavar="N", help="Only node N has MODEL, and the others fetch it.")
@option("--ask", "asked", type=_NODE, default=1, metavar="N", help="The node that gets the requests.")
@click.option("--unshared", is_flag=True, help="Each node loads MODEL for itself, on request.")
@click.option("--checkout", type=EXISTING, metavar="DIR", help="Run the nodes from this other checkout of meshmoe.")
@option(
    "--program",
    "programs",
    type=EXISTING,
    multiple=True,
    metavar="DIR",
    help="Also measure the llama.cpp or ik_llama.cpp in this directory, with RPC servers on several machines.",
)
@click.option(
    "--program-options", multiple=True, metavar="FLAGS", help="Its further flags: once for all, or once for each."
)
@option("--tokens", "prompt_tokens", type=click.IntRange(1), multiple=True, default=(4096,), help="Prompt length.")
@option("--max-tokens", "response_tokens", type=click.IntRange(1), default=128, help="Length of each response.")
@option("--streams", type=click.IntRange(1, 64), multiple=True, default=(8,), help="Concurrent requests.")
@click.option("--fields", default="{}", metavar="JSON", help='Further fields of each request, as {"temperature": 0}.')
@click.option(
    "--replay",
    "replay_share",
    type=click.FloatRange(0, 1),
    metavar="SHARE",
    help="For the row text with random weights: all meshes but the first replay SmolLM2-135M's recorded drafts for "
    "SmolLM2-1.7B, each at this share of a token's time. That pair takes 0.08.",
)
@turns_option()
@option("--restarts", type=click.IntRange(1), default=1, help="Number of restarts or reloads. The median is reported.")
@option("--seconds", "warm_up_s", type=click.FloatRange(0), default=10.0, help="Use each server for this long first.")
@click.option("--alternate", is_flag=True, help="Run all servers at once, in turns. This evens out a busy computer.")
@directory_option
@json_option
def http(model: Path, **options: Any) -> None:
    """Start servers for MODEL on emulated machines, and time them through HTTP as a client would.

    Each combination of --nodes, --link and --compare is a server, and so is each --program. FLAGS of nodes may begin
    with variables, such as MESHMOE_RELAY=off. Links and limits need root on Linux.

    The first start has empty caches, so it hashes the model and compiles a GPU's kernels. A start ends with the first
    token, and speeds are measured once all experts are loaded. Requests use the server's default sampling, and each
    figure counts the whole request. Speculative decoding is off unless flags turn it on, because random weights repeat
    themselves.

    \b
    Rows, of which the first four are the default:
      prefill     a long prompt and one token
      decode      a short prompt and a response
      burst       concurrent requests with prompts of 128 tokens, in generated tokens
      restart     a start with the first one's caches
      concurrent  concurrent responses to short prompts
      pause       the longest wait for a next token in a greedy burst
      text        decode after real prompts for code and for prose
      image       the first token after an image of 1024 × 768 pixels
      embed       96 texts of 60 words in one request, for an embedding model
      memory      the fullest machine's RAM, and the context
      reload      the first token after a running node has unloaded the model
      noisy       rounds of requests, while other programs use a node's cores now and then for --seconds
      slowed      prefill and decode, --seconds after the last node has dropped to a fifth of a core
      join        decode while one more node joins
      crash       the pause in a response when the last node is killed

    \b
    Two nodes that a model fits only together, against one that has the memory:
      meshmoe bench http MODEL.gguf --nodes 1 --nodes 2 --capacity 60% \\
        --row prefill --row decode --row concurrent --streams 4 --streams 16

    \b
    Two gaming PCs against one, which share a large GPU here:
      meshmoe bench http MODEL.gguf --nodes 1 --nodes 2 --link gbe \\
        --vram 11.5GiB --row prefill --row decode --row burst
    """
    workload = _workload(options)
    mesh = _mesh_options(options, workload)
    builds = builds_of(options["programs"], options["program_options"], "llama-server")
    model = model.absolute()
    servers: list[Server] = []
    for hardware in _hardware(options, workload):
        capacity = ["--capacity", options["capacity"]] if options["capacity"] and hardware.nodes > 1 else []
        for compared in ("", *options["compare"]):
            own = replace(mesh, flags=[capacity, *mesh.flags, split_flags("--compare", compared)])
            if workload.replay_share is not None and servers:
                own = _with_replay(own, model, workload)
            servers.append(_mesh_server(compared, model, hardware, own))
        for build in builds:
            servers += _llama_servers(model, hardware, build, workload)
    _run(servers, workload, alternates=options["alternate"], as_json=options["as_json"])


@click.command()
@click.argument("model", type=EXISTING)
@click.option("--program", type=EXISTING, metavar="DIR", help="llama.cpp's build/bin. Without it, only meshmoe runs.")
@click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join`.")
@option("--llama-flags", default="-c 16384", metavar="FLAGS", help="Further flags of llama.cpp's server.")
@option("--row", "rows", type=click.Choice(_START_ROWS), multiple=True, help="Measure only this row.")
@turns_option(3)
@option("--seconds", "rest_s", type=click.FloatRange(0), default=5.0, help="Pause before each measurement.")
@directory_option
@json_option
def start(
    model: Path,
    program: Path | None,
    join: str,
    llama_flags: str,
    rows: Sequence[str],
    turns: int,
    rest_s: float,
    directory: Path | None,
    as_json: bool,
) -> None:
    """Time the first token of a model that is not loaded, beside the start of llama.cpp's server.

    \b
    Rows, after the first start of a fresh installation:
      restart    a node starts, and has used MODEL before
      reload     a running node has unloaded it
      first use  a node starts, and has never used it
      pull       a running node has just downloaded it from a hub on loopback
    """
    workload = Workload(rows or _START_ROWS, usable_directory(directory, "http"), turns, restarts=turns, rest_s=rest_s)
    hardware = Hardware(1, divide_cores(1, None))
    model = model.absolute()
    servers = [_mesh_server("", model, hardware, MeshOptions([split_flags("--join", join)], is_shared=False))]
    for build in builds_of([program] if program else [], [llama_flags], "llama-server"):
        servers += llama_servers(model, hardware, build, build.options)
    _run(servers, workload, alternates=False, as_json=as_json)


def _workload(options: dict[str, Any]) -> Workload:
    rows = options["rows"] or _USUAL_ROWS
    if "embed" in rows and (set(rows) - {"embed", "memory", "restart", "reload"} or max(options["counts"]) > 1):
        raise ConfigError("--row embed is for an embedding model on one node, so it goes without rows that generate")
    if "crash" in rows and options["asked"] in options["counts"] and options["asked"] > 1:
        raise ConfigError("--row crash kills the last node: choose another with --ask")
    if {"slowed", "join", "crash"} & set(rows) and "reload" in rows:
        raise ConfigError("--row reload is for a model that is not shared: measure it in a run of its own")
    if options["replay_share"] is not None and (
        "text" not in rows or options["response_tokens"] > _REPLAYED_TOKENS_MAX
    ):
        raise ConfigError(f"--replay needs --row text, and --max-tokens of at most {_REPLAYED_TOKENS_MAX}")
    try:
        fields = msgspec.json.decode(options["fields"], type=dict[str, Any])
    except msgspec.MsgspecError as error:
        raise ConfigError(f"--fields is not a JSON object: {error}") from None
    names = "turns", "restarts", "prompt_tokens", "response_tokens", "streams", "warm_up_s", "replay_share"
    return Workload(
        rows, usable_directory(options["directory"], "http"), fields=fields, **{name: options[name] for name in names}
    )


def _mesh_options(options: dict[str, Any], workload: Workload) -> MeshOptions:
    most = max(options["counts"])
    numbers = [options["asked"], options["owner"] or 1, *(number for number, _ in options["node_flags"])]
    if max(numbers) > most:
        raise ConfigError(f"there is no node {max(numbers)}: raise --nodes, or change --ask, --files or --node")
    is_shared = not (options["unshared"] or {"embed", "reload"} & set(workload.rows))
    if options["owner"] and not is_shared:
        raise ConfigError("--files is for a shared model, because the other nodes fetch it from the mesh: omit it")
    try:
        prefix = command_prefix(parse_memory_size(options["vram"])) if options["vram"] else []
    except ConfigError as error:
        raise ConfigError(f"--vram: {error}") from None
    return MeshOptions(
        flags=[split_flags("--join", options["join"])],
        node_flags={number - 1: split_flags("--node", flags) for number, flags in options["node_flags"]},
        is_shared=is_shared,
        owner=options["owner"] - 1 if options["owner"] else None,
        asked=options["asked"] - 1,
        checkout=options["checkout"],
        prefix=prefix,
    )


def _hardware(options: dict[str, Any], workload: Workload) -> Iterator[Hardware]:
    """Yield the machines for each number of nodes and each link. A machine has the same cores in all of them."""
    try:
        memory_bytes = parse_memory_size(options["memory"]) if options["memory"] else None
        disk_bytes_per_s = round(parse_rate(options["disk_rate"])) if options["disk_rate"] else None
    except ConfigError as error:
        raise ConfigError(f"--memory or --disk-rate: {error}") from None
    joining = int("join" in workload.rows)
    cores = divide_cores(max(options["counts"]) + joining, options["cores"])
    for nodes in dict.fromkeys(options["counts"]):
        for link in dict.fromkeys(options["links"] if nodes > 1 else ["loopback"]):
            limits_cpu = "slowed" in workload.rows
            yield Hardware(nodes, cores[: nodes + joining], link, memory_bytes, disk_bytes_per_s, limits_cpu)


def _with_replay(options: MeshOptions, model: Path, workload: Workload) -> MeshOptions:
    from meshmoe.lab.emulation import replay_drafter

    variable = f"{replay_drafter.SCRIPT_VARIABLE}={workload.directory / SCRIPT_FILE}"
    flags = [variable, "--draft-model", str(model), "--drafts", "auto"]
    return replace(options, flags=[flags, *options.flags], module=replay_drafter.__name__)


def _mesh_server(compared: str, model: Path, hardware: Hardware, options: MeshOptions) -> Server:
    program = f"meshmoe in {options.checkout.absolute().name}" if options.checkout else "meshmoe"
    return MeshServer(f"{program} {compared}".strip(), model, hardware, options)


def _llama_servers(model: Path, hardware: Hardware, build: LlamaBuild, workload: Workload) -> list[Server]:
    slots = max(workload.streams)
    if "embed" in workload.rows:
        flags = ["--embeddings", "-ub", "1024"]
    elif build.project == LLAMA:
        flags = ["-np", str(slots), "-kvu", "-c", str(workload.context_tokens)]
    else:  # ik_llama.cpp divides its context among the slots
        flags = ["-np", str(slots), "-c", str(slots * workload.context_tokens)]
    if "image" in workload.rows and (mmproj := min(model.parent.glob("mmproj*.gguf"), default=None)):
        flags += ["--mmproj", str(mmproj)]
    return llama_servers(model, hardware, build, [*flags, *build.options])


def _run(servers: Sequence[Server], workload: Workload, *, alternates: bool, as_json: bool) -> None:
    results = trio.run(lambda: measure(servers, workload, alternates=alternates))
    title = f"{servers[0].model.stem}, cores per node: {len(servers[0].hardware.cores[0])}"
    note = f"the logs are in {workload.directory}\n"
    show_figures(results.figures, results_table(title, results), as_json, note, other_tokens=results.other_tokens)
