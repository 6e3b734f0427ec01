"""``meshmoe bench``: reproducible benchmarks. Their implementations take seconds to import, so they load on use."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click
import msgspec

from meshmoe.cli.lab.bench.console import EXISTING, json_option, turns_option
from meshmoe.cli.lab.bench.gpu_report import gpu_report, gpu_serve, gpu_split
from meshmoe.cli.lab.bench.http import http, start
from meshmoe.cli.lab.bench.kernels import kernels
from meshmoe.cli.lab.bench.scale import scale
from meshmoe.cli.options import option

if TYPE_CHECKING:
    from meshmoe.lab.bench.placement.compare import Gap, Score


_TOPOLOGY = "The nodes and links: a topology file, or a name such as three-rooms."


@click.group()
def bench() -> None:
    """Benchmark servers, kernels, links or placement."""


@bench.command()
@click.option("--quick", is_flag=True, help="Run only a few configurations, in about a minute.")
@json_option
@click.option("--optimum/--no-optimum", default=True, help="Also compare with simulated annealing.")
def placement(quick: bool, as_json: bool, optimum: bool) -> None:
    """Compare placement policies on recorded routing.

    Each of three nodes serves one kind of text. Policies are fitted to one half of the text and scored on the other.
    """
    from meshmoe.lab.bench.placement.compare import SHAPES, compare, gaps
    from meshmoe.lab.bench.placement.tables import gap_table, score_tables, verdicts
    from meshmoe.planning.recorded import load_recorded

    recorded = [load_recorded(name) for name in (list(SHAPES)[:1] if quick else SHAPES)]
    scores: list[Score] = []
    for cell in compare(recorded, quick=quick):
        scores += cell
        one = cell[0]
        click.echo(f"{one.trace} {one.redundancy:g} {one.capacity} {one.link}", err=True)
    distances: list[Gap] = list(gaps(recorded[0], (1.2,) if quick else (1.0, 1.2, 1.5))) if optimum else []
    if as_json:
        sys.stdout.write(msgspec.json.encode({"scores": scores, "gaps": distances}).decode() + "\n")
        return
    click.echo("rounds / hit ratio / KiB / ms / p99 ms / ms at home per token, by redundancy\n")
    click.echo(score_tables(scores))
    click.echo("\n" + verdicts(scores))
    if distances:
        click.echo("\n" + gap_table(distances))


for command in (http, start, scale, kernels, gpu_report, gpu_serve, gpu_split):
    bench.add_command(command)


@bench.command()
@click.argument("hosts", nargs=-1, metavar="[HOST[:PORT]]...")
@click.option(
    "--listen",
    metavar="HOST:PORT",
    is_flag=False,
    flag_value="0.0.0.0:7340",
    help="Answer measurements from other machines.",
)
@json_option
def links(**options: Any) -> None:
    """Measure the latency and bandwidth from this machine to others.

    Reports the round-trip time of an expert call, and the bandwidth in each direction.

    \b
      meshmoe bench links --listen                    on the other machines
      meshmoe bench links 192.168.1.21 192.168.1.22   on this one

    A measurement saturates a link for six seconds. The last lines of the output can be pasted into a topology file.
    """
    from meshmoe.lab.bench.meshes.links import run_links

    run_links(**options)


@bench.command()
@click.option("--model", type=EXISTING, metavar="DIR", help="Use this model instead of the bundled one.")
@click.option("--join", default="", metavar="FLAGS", help="Extra `meshmoe join` flags for the nodes.")
@option("--compare", multiple=True, metavar="FLAGS", help="Also measure nodes with these flags, in alternation.")
@option(
    "--against",
    multiple=True,
    metavar="URL",
    help="Also send the same requests to this OpenAI-compatible server, in alternation.",
)
@turns_option()
@json_option
@option("--topology", default="three-edge-servers", metavar="FILE", help=_TOPOLOGY)
@option(
    "--links",
    type=click.Choice(["emulated", "namespaces"]),
    default="emulated",
    help="Emulate the links in the nodes' transport, or shape real packets between network namespaces (needs root).",
)
@option(
    "--streams",
    type=click.IntRange(0),
    multiple=True,
    help="Concurrent requests per node; 0 runs only one request at a time in all.  [default: 1, 4]",
)
@option("--max-tokens", type=click.IntRange(2), default=64, help="Tokens to generate per request.")
@click.option("--prompt", "prompt_tokens", type=click.IntRange(0), default=0, help="Approximate tokens per prompt.")
@option(
    "--adapt",
    "adapt_s",
    type=click.FloatRange(0),
    default=120.0,
    metavar="SECONDS",
    help="Use each mesh for up to this long before measuring, so that placement can adapt. 0 skips this.",
)
@click.option(
    "--on-every-disk",
    is_flag=True,
    help="Give every node the files of --model. Otherwise they fetch the weights from the first node.",
)
@click.option(
    "--settle",
    "settle_s",
    type=click.FloatRange(0, min_open=True),
    metavar="SECONDS",
    help="Start measuring after this long even if experts are still moving. By default, that fails after some minutes.",
)
@option(
    "--policy",
    "policies",
    multiple=True,
    metavar="NAME",
    help="Also measure a mesh whose experts are placed by this policy, such as uniform, 'EPLB global', DanceMoE or "
    "'layer ranges'. All but the last keep every layer at home, unless the name ends in ' with pipelines'.",
)
@click.option("--swap", is_flag=True, help="Then give each node the next one's domain, adapt and measure again.")
@option("--trace", default="edge-12m", metavar="FILE", help="The recorded routing that --policy uses.")
@option(
    "--drafts",
    multiple=True,
    metavar="MODE",
    help="Measure each mesh with this speculative decoding mode: auto, off, lookup or a number.",
)
def mesh(**options: Any) -> None:
    """Load-test a mesh that runs on this machine over a topology file's links.

    Each node gets prompts from its domain: first until placement has adapted, then one request at a time, then
    --streams concurrent requests on every node. The cost of the links is the round trips per token times the round-trip
    time; the rest is computation and overhead. A server given with --against gets the requests of all nodes.
    """
    from meshmoe.lab.bench.meshes.serving import run_mesh

    run_mesh(**options)
