"""The options of ``meshmoe bench http``."""

from __future__ import annotations

import shlex
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import msgspec

from meshmoe.cli.lab.bench.console import EXISTING, turns_option
from meshmoe.cli.options import PATH, option
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir, is_usable
from meshmoe.lab.bench.output import show_figures

_ROWS = ("prefill", "decode", "burst", "restart")
_FURTHER_ROWS = ("pause", "image", "embed")


@click.command("http")
@click.argument("model", type=EXISTING)
@option("--nodes", type=click.IntRange(1, 16), default=1, help="Number of nodes. With --program, RPC servers join one.")
@click.option("--cores", type=click.IntRange(1), help="Cores of each node.  [default: an equal share of all]")
@option(
    "--link",
    type=click.Choice(["loopback", "gbe"]),
    default="loopback",
    help="The link between the nodes; gbe is 1 Gbit/s, 50 µs each way, and needs root on Linux.",
)
@click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join` for every node.")
@click.option("--checkout", type=EXISTING, metavar="DIR", help="Run the nodes from this other checkout of meshmoe.")
@click.option("--program", type=EXISTING, metavar="DIR", help="Measure llama.cpp's server in this directory instead.")
@click.option("--program-options", default="", metavar="FLAGS", help="Further flags of llama.cpp's server.")
@click.option(
    "--row",
    "rows",
    type=click.Choice([*_ROWS, *_FURTHER_ROWS]),
    multiple=True,
    help="Measure only this row. Can be repeated.",
)
@option("--tokens", "prompt_tokens", type=click.IntRange(1), default=4096, help="Length of the long prompt.")
@option("--max-tokens", "response_tokens", type=click.IntRange(1), default=128, help="Length of each response.")
@option("--streams", type=click.IntRange(1, 64), default=8, help="Concurrent requests of a burst.")
@click.option("--fields", default="{}", metavar="JSON", help='Further fields of each request, as {"temperature": 0}.')
@turns_option()
@option("--restarts", type=click.IntRange(1), default=1, help="Number of restarts. The median is reported.")
@option("--seconds", "warm_up_s", type=click.FloatRange(0), default=10.0, help="Use the server for this long first.")
@click.option(
    "--directory",
    type=PATH,
    metavar="DIR",
    help="Where to keep the logs, and for a while the nodes' files.  [default: in the cache directory]",
)
@click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")
def http(
    model: Path,
    nodes: int,
    cores: int | None,
    link: str,
    join: str,
    checkout: Path | None,
    program: Path | None,
    program_options: str,
    rows: tuple[str, ...],
    fields: str,
    directory: Path | None,
    as_json: bool,
    **options: Any,
) -> None:
    """Start a server for MODEL, and time it through HTTP as a client would.

    The first start has empty caches, so it hashes the model and compiles a GPU's kernels. A start ends with the first
    response, and speeds are measured once all experts are loaded. Requests use the server's default sampling, and each
    figure counts the whole request. Speculative decoding is off unless --join turns it on, because random weights
    repeat themselves.

    \b
    Rows:
      prefill  a long prompt and one token
      decode   a prompt of one token and a response
      burst    concurrent requests with prompts of 128 tokens, counted in generated tokens
      pause    the longest wait for a next token in a greedy burst; not by default
      image    the first token after an image of 1024 × 768 pixels; not by default
      embed    96 texts of 60 words in one request; the only row for an embedding model
      restart  a start with the first one's caches
    """
    import trio

    from meshmoe.lab.bench.lifecycle.llama import find_llama
    from meshmoe.lab.bench.meshes.http_servers import LlamaServer, MeshServer, Server, divide_cores, node_name
    from meshmoe.lab.bench.meshes.http_timing import Workload, figures_table, measure
    from meshmoe.lab.emulation.wires.wires import open_gigabit

    if program is not None and (join or checkout):
        raise click.UsageError("--program replaces meshmoe, so give its flags with --program-options")
    if program is not None and link != "loopback":
        raise click.UsageError("--link is only for meshmoe: omit it, or use the benchmark `rivals`")
    if program is None and program_options:
        raise click.UsageError("--program-options needs --program")
    if "embed" in rows and (set(rows) != {"embed"} or nodes > 1):
        raise ConfigError("--row embed is for an embedding model on one node, so it goes without other rows")
    try:
        workload = Workload(rows or _ROWS, msgspec.json.decode(fields, type=dict[str, Any]), **options)
    except msgspec.MsgspecError as error:
        raise ConfigError(f"--fields is not a JSON object: {error}") from None
    directory = (directory or cache_dir() / "http").absolute()
    if not is_usable(directory):
        raise ConfigError(f"{directory} cannot be written: choose another with --directory")
    shares = divide_cores(nodes, cores)
    server: Server
    if program is None:
        server = MeshServer(model.absolute(), shares, directory, _split("--join", join), checkout)
    else:
        flags = ["-np", str(workload.streams), "-kvu", "-c", str(workload.context_tokens)]
        if "embed" in rows:
            flags = ["--embeddings", "-ub", "1024"]
        if "image" in rows and (mmproj := min(model.parent.glob("mmproj*.gguf"), default=None)):
            flags += ["--mmproj", str(mmproj.absolute())]
        flags += _split("--program-options", program_options)
        server = LlamaServer(model.absolute(), shares, directory, flags, find_llama(program))
    server.embeds = "embed" in rows
    with ExitStack() as cleanup:
        if isinstance(server, MeshServer) and link == "gbe":
            server.wires = cleanup.enter_context(open_gigabit(map(node_name, range(nodes))))
        figures = trio.run(measure, server, workload)
    sys.stderr.writelines(f"{line}\n" for line in server.notable_lines())
    title = f"{server.name}, {model.stem}, {nodes} × {len(shares[0])} cores"
    show_figures(figures, figures_table(title, figures), as_json, f"the logs are in {directory}\n")


def _split(name: str, flags: str) -> list[str]:
    try:
        return shlex.split(flags)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from None
