"""Flags and help of the lab's commands. Their implementations take seconds to import, so they load on first use."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.manage.pull", "meshmoe.planning.topology"]

import math
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from meshmoe.cli.manage.pull import fetched
from meshmoe.cli.options import MODEL, MODEL_OR_NAME, PATH, option
from meshmoe.core.errors import ConfigError
from meshmoe.core.system import system
from meshmoe.lab.chaos.plan import KINDS
from meshmoe.planning.topology import parse_duration


@click.command()
@option(
    "--topology",
    default="three-cities",
    metavar="FILE",
    help="The nodes and links: a topology file, or a name such as three-rooms.",
)
@click.option(
    "--model",
    type=MODEL_OR_NAME,
    metavar="NAME|DIR",
    help="Use this model instead of the bundled one. A Hugging Face model is downloaded if needed.",
)
@option("--max-tokens", type=click.IntRange(1), default=128, metavar="N", help="Tokens per request.")
@click.option("--prompt", metavar="TEXT", help="Send this prompt to every node, instead of one from its domain.")
def demo(model: Path | str | None, **options: Any) -> None:
    """Run a whole mesh on this machine and verify its output.

    Starts each node of a topology file as a process, connects the nodes over emulated links, and sends each one a
    prompt from its domain. It keeps the nodes busy while the experts move to where they are used, and repeats the
    prompts. Then it kills a node during a response. Every token is compared with the output of a single node.
    """
    from meshmoe.lab.demo import run_demo

    run_demo(model=fetched(model, Console(stderr=True, highlight=False)), **options)


@click.command()
@option("--seed", type=int, default=0, metavar="N", help="Random seed for the mesh, the requests and the faults.")
@click.option("--duration", default="120s", show_default=True, metavar="TIME", help="How long to inject faults.")
@option("--nodes", "count", type=click.IntRange(3, 9), default=5, metavar="N", help="Number of nodes.")
@option("--clients", type=click.IntRange(1, 32), default=3, metavar="N", help="The most concurrent clients.")
@option("--tokens", type=click.IntRange(1, 256), default=24, metavar="N", help="Typical tokens per response.")
@click.option("--model", type=MODEL, metavar="DIR", help="Use this model instead of the one that the seed draws.")
@click.option(
    "--join",
    default="",
    metavar="FLAGS",
    help="Extra `meshmoe join` flags for the nodes. They override those that the seed draws.",
)
@click.option(
    "--only",
    metavar="KINDS",
    help=f"Inject only these faults: {', '.join(KINDS)}. `none` injects no faults and sends all kinds of requests.",
)
@click.option("--sleep", "sleeps", is_flag=True, help="Also put the model to sleep amid the faults, again and again.")
@click.option("--switch", "switches", is_flag=True, help="Also switch the model amid the faults, again and again.")
@click.option(
    "--netns", is_flag=True, help="Run each node in a network namespace, so that links can be cut. Needs root."
)
@click.option("--timeline", "image", type=PATH, metavar="FILE", help="Draw a timeline of the run into this SVG file.")
def chaos(**options: Any) -> None:
    """Inject faults into a mesh of real processes while it serves, and check its guarantees.

    The seed draws a model, each node's capacity, KV cache size and drafts, waves of requests, and a schedule on which
    nodes are killed, paused, disconnected, slowed down, wiped, starved of disk space and sent garbage. Every response
    must have the tokens and log probabilities of a single node, no request may hang, and no expert may be lost.
    Afterwards all nodes must agree again, and their KV blocks must be free.
    """
    if system.name != "Linux":
        raise ConfigError("chaos injects its faults with system calls that only Linux has: run it on Linux or in WSL2")
    import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
    from meshmoe.lab.chaos.run import run_chaos

    run_chaos(**options)


@click.command()
@click.option("--seed", default=0, show_default=True, help="The first seed to run.")
@click.option("--count", default=1, show_default=True, type=click.IntRange(min=1), help="Number of seeds to run.")
@click.option("--jobs", default=1, show_default=True, type=click.IntRange(min=1), help="Number of worker processes.")
@click.option("--verbose", is_flag=True, help="Print the events, and a summary of every seed that passes.")
@click.option("--engine", is_flag=True, help="Simulate the real engine with tiny models, instead of the protocols.")
@click.option("--lifecycle", is_flag=True, help="Simulate serving meshes, whose machines join, crash and slow down.")
@click.option("--table", is_flag=True, help="Simulate clients that make nodes load and unload their models.")
@click.option("--switch", is_flag=True, help="Simulate users who switch the shared model.")
@click.option(
    "--nodes",
    type=click.IntRange(3, 256),
    help="Count the searches and the gossip that changes cost a mesh of this size, with 62 layers of 256 experts.",
)
@click.option("--plans-only", is_flag=True, help="With --nodes, leave out custody, which takes most of the time.")
@click.option("--limit", metavar="TIME", help="Start no further seed after this much real time.")
def sim(
    seed: int,
    count: int,
    jobs: int,
    verbose: bool,
    nodes: int | None,
    plans_only: bool,
    limit: str | None,
    **flags: bool,
) -> None:
    """Simulate whole meshes with faults in virtual time, and check their invariants.

    Each seed generates a mesh and its faults. The simulation injects the faults, heals them, and requires that the mesh
    settles. With --engine, the nodes generate tokens: every response must equal a plain node's, every request must end,
    and all KV blocks must be free afterwards.
    """
    chosen = [f"--{name}" for name, is_set in {**flags, "nodes": nodes}.items() if is_set]
    if len(chosen) > 1:
        raise click.UsageError(f"{' and '.join(sorted(chosen))} are different simulations: choose one")
    if plans_only and nodes is None:
        raise click.UsageError("--plans-only works only with --nodes: give the size of the mesh")
    if limit is not None and nodes is not None:
        raise click.UsageError("--limit does not work with --nodes: limit that simulation with --count")
    if flags["engine"]:
        import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
    from meshmoe.lab.sim.run import run_scale_sim, run_sim

    seeds = range(seed, seed + count)
    if nodes is not None:
        run_scale_sim(nodes, seeds, has_custody=not plans_only)
    else:
        run_sim("".join(chosen), seeds, jobs, math.inf if limit is None else parse_duration(limit), verbose=verbose)
