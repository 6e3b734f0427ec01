"""``meshmoe bench scale``."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import click

from meshmoe.cli.lab.bench.console import EXISTING, directory_option, json_option, usable_directory
from meshmoe.cli.options import option
from meshmoe.core.errors import ConfigError

_ROWS = ("idle", "decode", "power cut", "crash", "join")


@click.command("scale")
@option("--nodes", type=click.IntRange(2, 64), default=8, help="The number of nodes, which all share the same cores.")
@option(
    "--shape",
    "shapes",
    multiple=True,
    default=["62x256x32"],
    metavar="LxExW",
    help="Layers, experts per layer, and an expert's width. Repeat it to compare shapes.",
)
@option("--copies", type=click.FloatRange(1), default=1.5, help="The mesh's capacity, in copies of the experts.")
@click.option(
    "--checkout", "checkouts", type=EXISTING, multiple=True, metavar="DIR", help="Also measure this other checkout."
)
@click.option(
    "--row", "rows", type=click.Choice(_ROWS), multiple=True, help="What to measure after the start.  [default: all]"
)
@option("--idle", "idle_s", type=click.FloatRange(0.1), default=15.0, metavar="SECONDS", help="How long to be idle.")
@option("--max-tokens", type=click.IntRange(8, 1024), default=200, help="Tokens to generate per request.")
@option("--limit", "limit_s", type=click.FloatRange(1), default=420.0, metavar="SECONDS", help="Limit for each wait.")
@directory_option
@json_option
def scale(nodes: int, **options: Any) -> None:
    """Measure what the numbers of nodes and of experts cost a mesh.

    The model is narrow and random, so that nearly all of the time is bookkeeping. Only the first node has its file.
    """
    import trio

    from meshmoe.lab.bench.output import show_figures
    from meshmoe.lab.bench.servers.machines import Hardware, divide_cores
    from meshmoe.lab.bench.servers.mesh_server import MeshOptions, MeshServer
    from meshmoe.lab.bench.servers.scale import ScaleWorkload, measure_scale
    from meshmoe.lab.bench.servers.timing import results_table

    directory = usable_directory(options["directory"], "scale")
    (cores,) = divide_cores(1, None)
    hardware = Hardware(nodes, [cores] * (nodes + 1))
    capacity_percent = min(100, 100 * options["copies"] / nodes)
    flags = ["--threads", "1", "--device", "cpu", "--context", "2k", "--capacity", f"{capacity_percent:.1f}%"]
    servers = []
    for shape in options["shapes"]:
        model = _model_of(shape, directory)
        for checkout in (None, *options["checkouts"]):
            name = shape if checkout is None else f"{shape} in {checkout.absolute().name}"
            server = MeshServer(name, model, hardware, MeshOptions([flags], owner=0, checkout=checkout))
            server.start_s_max = options["limit_s"]
            server.health_poll_s = 0.5
            servers.append(server)
    workload = ScaleWorkload(options["rows"] or _ROWS, directory, options["idle_s"], options["max_tokens"])
    results = trio.run(measure_scale, servers, workload)
    table = results_table(f"all nodes on {len(cores)} cores", results)
    note = f"the logs are in {directory}\n"
    show_figures(results.figures, table, options["as_json"], note, other_tokens=results.other_tokens)


def _model_of(shape: str, directory: Path) -> Path:
    """Return the model of a ``--shape``, and write it unless an earlier run has. Raises `ConfigError`."""
    from meshmoe.lab.models.random_gguf import make_random_gguf, narrow_shape

    found = re.fullmatch(r"([1-9]\d{0,2})x([1-9]\d{0,3})x([1-9]\d{0,4})", shape)
    layers, experts, width = map(int, found.groups()) if found else (0, 0, 0)
    if experts < 8 or width % 32:
        raise ConfigError(f"--shape: {shape!r} is not like 62x256x32, with 8 experts or more and a multiple of 32")
    path = directory / f"{shape}.gguf"
    if not path.exists():
        make_random_gguf(path.with_suffix(".part"), narrow_shape(experts, width), "Q4_0", layers).replace(path)
    return path
