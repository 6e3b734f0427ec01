"""``meshmoe bench``: measurements that anyone can repeat. What they need is imported in the call: it takes seconds."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
import msgspec

from meshmoe.cli.options import MODEL, RenamedOption, hidden_alias
from meshmoe.lab.bench.engine import calls, cuda, decode, draft_cells, drafts, gpu, kernels, llama, make_model

if TYPE_CHECKING:
    from meshmoe.lab.placement.compare import Gap, Score

Command = TypeVar("Command", bound=Callable[..., Any])


def _contest_options(command: Command) -> Command:
    """What all three have in common."""
    for option in reversed(
        (
            click.option(
                "--model",
                type=click.Path(exists=True, path_type=Path),
                metavar="DIR",
                help="Checkpoint.  [default: the bundled one]",
            ),
            click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join` for the nodes."),
            click.option(
                "--compare",
                multiple=True,
                metavar="FLAGS",
                help="Measure nodes with these flags besides, in turns; may be repeated.",
            ),
            click.option(
                "--against",
                multiple=True,
                metavar="URL",
                help="Measure another OpenAI-compatible server with the same requests, in turns; may be repeated.",
            ),
            click.option("--turns", type=click.IntRange(1), default=5, show_default=True, help="Medians of this many."),
            click.option("--json", "as_json", is_flag=True, help="All numbers, for programs."),
        )
    ):
        command = option(command)
    return command


@click.group()
def bench() -> None:
    """Measurements that anyone can repeat."""


@bench.command()
@click.option("--quick", is_flag=True, help="A few cells, in a minute.")
@click.option("--json", "as_json", is_flag=True, help="All numbers, for programs.")
@click.option("--optimum/--no-optimum", default=True, help="Compare with simulated annealing, too.")
def placement(quick: bool, as_json: bool, optimum: bool) -> None:
    """Compare placement policies on recorded routing.

    Three nodes, each asked for one kind of text; policies are fitted to one half of the text and scored on the other.
    """
    from meshmoe.lab.placement.compare import SHAPES, compare, gaps
    from meshmoe.lab.placement.recorded import load_recorded
    from meshmoe.lab.placement.tables import gap_table, score_tables, verdicts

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
    click.echo("rounds / hit ratio / KiB / ms / p99 ms, a token, by redundancy\n")
    click.echo(score_tables(scores))
    click.echo("\n" + verdicts(scores))
    if distances:
        click.echo("\n" + gap_table(distances))


for command in (calls, gpu, cuda, decode, draft_cells, drafts, kernels, llama, make_model):
    bench.add_command(command)
bench.add_command(hidden_alias(gpu, "card"))


@bench.command()
@click.option("--trace", default="edge-12m", show_default=True, help="Or edge-28m, granite-3.1-1b-a400m.")
def bound(trace: str) -> None:
    """Show how far policies are from the best placement that simulated annealing finds."""
    from meshmoe.lab.placement.compare import gaps
    from meshmoe.lab.placement.recorded import load_recorded
    from meshmoe.lab.placement.tables import gap_table

    click.echo(gap_table(list(gaps(load_recorded(trace)))))


@bench.command()
@click.option("--requests", default=15, show_default=True, type=click.IntRange(1), help="To each server.")
@click.option("--json", "as_json", is_flag=True, help="All numbers, for programs.")
@click.option("--sweep", is_flag=True, help="Other links, more servers, recorded tasks, instead of the paper's own.")
def paper(requests: int, as_json: bool, sweep: bool) -> None:
    """Simulate the setting of DanceMoE's experiment, as far as it is known."""
    from meshmoe.lab.placement.paper import run_paper, run_sweep
    from meshmoe.lab.placement.tables import paper_table

    outcomes = []
    for one in run_sweep(requests) if sweep else run_paper(requests):
        outcomes.append(one)
        click.echo(f"{one.model} {one.servers} {one.mbit_per_s} {one.arrival_s:g} {one.policy}", err=True)
    if as_json:
        sys.stdout.write(msgspec.json.encode(outcomes).decode() + "\n")
    else:
        click.echo(paper_table(outcomes))


@bench.command()
@click.option("--topology", default="three-rooms", show_default=True, metavar="FILE", help="A file, or a name.")
@click.option("--model", type=MODEL, metavar="DIR", help="Another model than the bundled one.")
@click.option("--seconds", type=click.FloatRange(10.0), default=120.0, show_default=True, help="Of either part.")
@click.option("--half-life", "half_life_s", type=float, default=60.0, show_default=True, help="Of the nodes' demand.")
@click.option("--max-tokens", type=click.IntRange(4), default=48, show_default=True, help="Of each text.")
@click.option("--drafts", default="off", show_default=True, help="As of join; without them rounds show places alone.")
@click.option("--json", "as_json", is_flag=True, help="All numbers, for programs.")
def live(**options: Any) -> None:
    """Serve texts on a mesh of processes while experts move to where they are used.

    Every node is asked for texts of its own domain, from an even start; then for its neighbour's domain. Prints
    rounds a token over time, and how far the experts' places are from a fresh plan for what the nodes have recorded.
    Ends after five minutes and twice the seconds, come what may.
    """
    from meshmoe.lab.bench.live import run_live

    run_live(**options)


@bench.command()
@click.argument("hosts", nargs=-1, metavar="[HOST[:PORT]]...")
@click.option("--listen", metavar="HOST:PORT", is_flag=False, flag_value="0.0.0.0:7340", help="Answer others.")
@click.option("--json", "as_json", is_flag=True, help="All numbers, for programs.")
def links(**options: Any) -> None:
    """Measure the links from this box to others: round trip of an expert call, and bulk rate each way.

    \b
      meshmoe bench links --listen                    on the other boxes
      meshmoe bench links 192.168.1.21 192.168.1.22   on this one

    A measurement fills a link for six seconds. The last lines are for a topology file.
    """
    from meshmoe.lab.bench.links import run_links

    run_links(**options)


@bench.command()
@_contest_options
@click.option("--tokens", type=click.IntRange(1), multiple=True, help="Of the prompt; may be repeated.  [default: 256]")
@click.option(
    "--machines",
    "--boxes",
    cls=RenamedOption,
    type=click.IntRange(1, 16),
    default=1,
    show_default=True,
    help="With more than one: measure a mesh of so many nodes with an equal part of the experts each besides.",
)
def prefill(**options: Any) -> None:
    """Measure how fast a node that holds the whole model reads prompts, one at a time, to their first token."""
    from meshmoe.lab.bench.serving import run_prefill

    run_prefill(**options)


@bench.command()
@click.option("--model", type=MODEL, metavar="DIR", help="Another model than the bundled one.")
@click.option("--nodes", type=click.IntRange(2, 16), multiple=True, help="In a chain; may be repeated. [default: 2, 3]")
@click.option(
    "--split",
    type=click.Choice(["layers", "experts"]),
    default="layers",
    show_default=True,
    help="With experts, each node has a part of every layer's, and all compute at once.",
)
@click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join` for the nodes.")
@click.option("--max-tokens", type=click.IntRange(2), default=128, show_default=True, help="Of each answer.")
@click.option("--turns", type=click.IntRange(1), default=5, show_default=True, help="Medians of this many.")
@click.option("--json", "as_json", is_flag=True, help="All numbers, for programs.")
def chain(**options: Any) -> None:
    """Measure one text on nodes with an equal part of the layers each, beside one node that has them all.

    All nodes run on this box, and on its card if it has one, without drafts. The first and the last node of each chain
    are asked in turns, and their tokens are compared with the single node's.
    """
    from meshmoe.lab.bench.chain import run_chain

    run_chain(**options)


@bench.command()
@_contest_options
@click.option("--rate", type=click.FloatRange(0.001), default=4.0, show_default=True, help="Requests a second.")
@click.option("--requests", type=click.IntRange(1), default=40, show_default=True, help="In a turn.")
@click.option("--streams", type=click.IntRange(1), help="So many requests at once, instead of --rate and --requests.")
@click.option("--max-tokens", type=click.IntRange(2), default=64, show_default=True, help="Of each answer.")
@click.option("--prefill", type=click.IntRange(0), default=0, help="Read prompts of so many tokens beside the streams.")
@click.option("--seed", type=int, default=0, show_default=True, help="Of the arrivals.")
def serve(**options: Any) -> None:
    """Put a load on a node that holds the whole model.

    Requests arrive at random moments (Poisson), whatever became of the earlier ones; with --streams all at once. The
    prompts are short beginnings of texts of five kinds.
    """
    from meshmoe.lab.bench.serving import run_serve

    run_serve(**options)


@bench.command()
@_contest_options
@click.option("--topology", default="three-edge-servers", show_default=True, metavar="FILE")
@click.option(
    "--links",
    type=click.Choice(["emulated", "namespaces"]),
    default="emulated",
    show_default=True,
    help="In the nodes' own transport, or of real packets between network namespaces (root).",
)
@click.option(
    "--against-command",
    "against_commands",
    multiple=True,
    metavar="COMMAND",
    help="Start another OpenAI-compatible server in a namespace, with {host}, {port} and {workers} filled in, and "
    "measure it in turns; may be repeated.",
)
@click.option("--against-node", default="", metavar="NAME", help="In whose namespace.  [default: the first node's]")
@click.option(
    "--worker-command",
    default="",
    metavar="COMMAND",
    help="Run in every other node's namespace before, with {host} and {port} filled in.",
)
@click.option(
    "--streams",
    type=click.IntRange(0),
    multiple=True,
    help="On each node at once; may be repeated. 0 for no more than one in all.  [default: 1, 4]",
)
@click.option("--max-tokens", type=click.IntRange(2), default=64, show_default=True, help="Of each answer.")
@click.option(
    "--prompt", "prompt_tokens", type=click.IntRange(0), default=0, help="About so many tokens in each prompt."
)
@click.option(
    "--adapt",
    "adapt_s",
    type=click.FloatRange(0),
    default=120.0,
    show_default=True,
    metavar="SECONDS",
    help="How long each mesh is used before at most, until experts stand where they are used; 0 for not at all.",
)
@click.option("--on-every-disk", is_flag=True, help="Each node has --model's files; else they fetch it from the first.")
@click.option(
    "--settle",
    "settle_s",
    type=click.FloatRange(0, min_open=True),
    metavar="SECONDS",
    help="Measure after so long although experts still move.  [default: fail if they do after minutes]",
)
@click.option(
    "--policy",
    "policies",
    multiple=True,
    metavar="NAME",
    help="Measure a mesh besides whose experts stand where this policy puts them (uniform, EPLB global, DanceMoE ...); "
    "may be repeated.",
)
@click.option("--trace", default="edge-12m", show_default=True, metavar="FILE", help="By which policies place experts.")
@click.option(
    "--drafts", multiple=True, metavar="MODE", help="Ask each mesh in turns with drafts auto, off, lookup or a number."
)
def mesh(**options: Any) -> None:
    """Put a load on a mesh over a topology file's links, all of it on this box.

    Each node is asked for texts of its domain: until experts have moved to where they are used, then one stream at a
    time, then --streams on every node at once. What the links cost is rounds a
    token times their round trip; everything else is computing and overhead. Servers given with --against get all
    streams of all nodes.
    """
    from meshmoe.lab.bench.serving import run_mesh

    run_mesh(**options)


@bench.command()
@click.option("--watchers", default=50, show_default=True, type=click.IntRange(0), help="That follow the status.")
@click.option("--pages", default=20, show_default=True, type=click.IntRange(0), help="Open topology pages.")
@click.option("--topology", metavar="FILE", help="Of the mesh.  [default: one node that holds everything]")
@click.option("--streams", default=4, show_default=True, type=click.IntRange(1), help="On the node that is watched.")
@click.option("--max-tokens", default=1500, show_default=True, type=click.IntRange(2), help="Of each.")
@click.option("--turns", default=7, show_default=True, type=click.IntRange(1), help="Medians of this many.")
@click.option("--json", "as_json", is_flag=True, help="All numbers, for programs.")
def watchers(**options: Any) -> None:
    """Measure tokens of one node with and without people who look on.

    The same node is measured in turns, alone and watched. Watchers are connected before a turn's load begins, and take
    what the node sends without drawing it.
    """
    from meshmoe.lab.bench.watchers import run_watchers

    run_watchers(**options)
