"""Commands of the lab: their flags and their help. What they do is imported when they do it, as it takes seconds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
from rich.console import Console

from meshmoe.cli.options import FILE, MODEL, MODEL_OR_NAME, PATH, socket_option
from meshmoe.lab.chaos.plan import KINDS


@click.command()
@click.option(
    "--topology", default="three-rooms", show_default=True, metavar="FILE", help="A file, or a name in topology/."
)
@click.option(
    "--model",
    type=MODEL_OR_NAME,
    metavar="NAME|DIR",
    help="Another model than the bundled one; one of the hub is fetched if it is not here.",
)
@click.option("--max-tokens", type=click.IntRange(1), default=64, show_default=True, metavar="N", help="Of each text.")
@click.option("--prompt", metavar="TEXT", help="Ask every node this, instead of a text of its domain.")
def demo(model: Path | str | None, **options: Any) -> None:
    """Run a whole mesh on this box and check what it writes.

    Starts every node of a topology file as a process with its capacity, joins them over emulated links, asks each one
    for a text, shows who holds which experts, uses the nodes until the mesh is at rest, asks for the same texts again,
    and compares every token with what a single node writes.
    """
    from meshmoe.cli.model_fetch import fetched
    from meshmoe.lab.demo import run_demo

    run_demo(model=fetched(model, Console(stderr=True, highlight=False)), **options)


@click.command()
@click.argument("topology", metavar="TOPOLOGY")
@click.option("--model", type=MODEL, metavar="DIR", help="Another model than the bundled one.")
@click.option(
    "--trace", metavar="FILE", help="Recorded routing of that model.  [default: edge-12m if it fits, else even use]"
)
@click.option("--json", "as_json", is_flag=True, help="For programs.")
@click.option("--graph", type=FILE, metavar="FILE.svg", help="Draw the placement.")
def plan(**options: Any) -> None:
    """Predict what a mesh would do: the plan that its nodes would agree on, and what other policies would give.

    TOPOLOGY is a file, or a name in topology/. Of the model only sizes are read. Plans are made for one half of the
    recorded routing and judged on the other.
    """
    from meshmoe.lab.placement.prediction import run_plan

    run_plan(**options)


@click.command()
@click.option("--seed", type=int, default=0, show_default=True, metavar="N", help="Decides which faults happen when.")
@click.option("--duration", default="120s", show_default=True, metavar="TIME", help="Of faults, such as 120s.")
@click.option("--nodes", "count", type=click.IntRange(3, 9), default=5, show_default=True, metavar="N")
@click.option("--clients", type=click.IntRange(1, 32), default=3, show_default=True, metavar="N", help="At once.")
@click.option("--tokens", type=click.IntRange(1, 256), default=24, show_default=True, metavar="N", help="Of a request.")
@click.option("--model", type=MODEL, metavar="DIR", help="Another model than the bundled one.")
@click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join` for the nodes.")
@click.option("--only", metavar="KINDS", help=f"Of {', '.join(KINDS)}; or `none`, but requests of all kinds.")
@click.option("--netns", is_flag=True, help="Each node in a network namespace, so that cables can be pulled (root).")
@click.option("--timeline", "image", type=PATH, metavar="FILE", help="Draw the run as SVG.")
def chaos(**options: Any) -> None:
    """Do everything bad to a mesh of real processes while it serves, and check every promise.

    Nodes are killed, stopped, cut off, slowed down, wiped, run out of disk, and sent garbage, by a plan that the seed
    decides. Every finished request must have the tokens of one node alone, no expert may be lost, no request may hang,
    and afterwards all nodes must agree again.
    """
    from meshmoe.lab.chaos.run import run_chaos

    run_chaos(**options)


@click.command()
@click.option("--seed", default=0, show_default=True, help="The first seed.")
@click.option("--count", default=1, show_default=True, type=click.IntRange(min=1), help="How many seeds.")
@click.option("--jobs", default=1, show_default=True, type=click.IntRange(min=1), help="Processes to run them in.")
@click.option("--verbose", is_flag=True, help="Print what happens, and what every clean seed was like.")
def sim(**options: Any) -> None:
    """Run whole meshes in virtual time, with faults, and check that no promise is broken.

    Each seed draws a mesh and its faults, lets them happen, heals everything, and demands that the mesh settles.
    """
    from meshmoe.lab.sim.run import run_sim

    run_sim(**options)


@click.command()
@click.option("--out", type=FILE, required=True, metavar="FILE.npz", help="Written anew.")
@click.option("--window", type=click.IntRange(2, 512), default=64, show_default=True, metavar="N", help="Tokens.")
@click.option("--kind", metavar="NAME", help="Of this text, as `domain` in topology files.  [default: the node's name]")
@click.option("--add", is_flag=True, help="Keep what is in the file: traces of several nodes in one.")
@socket_option
def trace(**options: Any) -> None:
    """Record what the node on this box is used for.

    Writes the routing of the tokens that it has written lately, as `meshmoe plan --trace` reads it: experts by window,
    token, layer. No text is in it.
    """
    from meshmoe.lab.placement.recording import record_trace

    record_trace(**options)
