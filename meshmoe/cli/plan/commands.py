"""Flags and help of ``meshmoe plan`` and ``meshmoe trace``. Their implementations load on first use."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.library.matching", "meshmoe.library.places"]

import os
from pathlib import Path
from typing import Any

import click

from meshmoe.cli.options import FILE, MODEL, MODEL_OR_NAME, option, socket_option
from meshmoe.core.files import at_home, is_gguf
from meshmoe.core.units import parse_tokens
from meshmoe.library.matching import Match
from meshmoe.library.places import find_named
from meshmoe.library.recommended import recommended_model
from meshmoe.state.paths import shipped_names


@click.command()
@click.argument("topology", required=False, metavar="[TOPOLOGY]")
@click.argument("named", required=False, metavar="[MODEL]")
@click.option(
    "--model",
    type=MODEL_OR_NAME,
    metavar="NAME|DIR",
    help="The same as MODEL.  [default: the mesh's, or the bundled one]",
)
@click.option(
    "--trace",
    metavar="FILE",
    help="Expert routing recorded for the model with `meshmoe trace`.  [default: edge-12m if it fits, else uniform]",
)
@click.option(
    "--context",
    metavar="TOKENS",
    help="Plan for nodes that are started with this --context, such as 128k.  [default: as for `meshmoe join`]",
)
@option(
    "--add",
    "added",
    multiple=True,
    metavar="MACHINE",
    help='Imagine a further machine: a profile, or keys such as "ram=32GB,gpu=RTX 4070,link=wifi".',
)
@click.option("--typical", is_flag=True, help="Compare typical machines, even if a node is running.")
@click.option("-v", "--verbose", is_flag=True, help="Add the placement, the groups, and other placement policies.")
@click.option("--json", "as_json", is_flag=True, help="Print the prediction as JSON.")
@click.option("--graph", type=FILE, metavar="FILE.svg", help="Draw the placement into this file.")
@socket_option
def plan(
    topology: str | None, model: Path | str | None, named: str | None, context: str | None, **options: Any
) -> None:
    """Predict what some machines would do with a model, before you buy or download anything.

    MODEL is a path, a recommended model, or OWNER/NAME on Hugging Face, of which only the headers are read. TOPOLOGY is
    a name such as two-gpu-pcs, or a file that describes the machines. Without it, the running mesh's measured machines
    and links are used, and its model is the default. If no node is running, typical machines are compared.

    \b
      meshmoe plan gemma4:26b
      meshmoe plan gemma4:26b --add "ram=32GB,gpu=RTX 4070"
      meshmoe plan home.toml ggml-org/gpt-oss-120b-GGUF

    Speeds are for requests at this machine, or at the first one of the file:

    \b
      [nodes.pc]
      ram = "64GB"
      gpu = "RTX 4070"    # or a size, such as "12GB"
      [nodes.laptop]
      ram = "32GB"
      link = "wifi"
    """
    if topology is not None and model is None and _is_model(topology) and not (named and _is_model(named)):
        topology, named = named, topology
    if named is not None:
        if model is not None:
            raise click.UsageError("the model is given twice: keep either MODEL or --model")
        model = _model_of(named)
    if options["typical"] and (topology is not None or options["added"]):
        raise click.UsageError("--typical compares single machines: leave out TOPOLOGY and --add")
    context_tokens = None if context is None else parse_tokens(context)
    from meshmoe.cli.plan.prediction import run_plan

    run_plan(topology, model, context_tokens=context_tokens, **options)


def _is_model(text: str) -> bool:
    """Return whether an argument of ``plan`` names a model rather than a topology."""
    path = at_home(text)
    if os.path.isfile(path):  # noqa: PTH113 - unlike pathlib, it accepts names that are too long
        return is_gguf(path)
    if text.lower().endswith(".toml") or text.lower() in shipped_names("topology"):
        return False
    if recommended_model(text) is not None or "/" in text or ":" in text or path.suffix.lower() == ".gguf":
        return True
    return os.path.exists(path) or find_named(text) is not None  # noqa: PTH110


def _model_of(text: str) -> Path | str:
    """Resolve a model argument. A created model is planned for like any other, because only its weights matter."""
    found = find_named(text, Match.FULL)
    return (MODEL if found is not None and found.created else MODEL_OR_NAME).convert(text, None, None)


@click.command()
@click.option("--out", type=FILE, required=True, metavar="FILE.npz", help="The file to write. It is overwritten.")
@option("--window", type=click.IntRange(2, 512), default=64, metavar="N", help="Tokens per window.")
@click.option(
    "--kind",
    metavar="NAME",
    help="A name for this workload, matching `domain` in topology files.  [default: the node's name]",
)
@click.option("--add", is_flag=True, help="Add to the file instead, to combine the traces of several nodes.")
@socket_option
def trace(**options: Any) -> None:
    """Record which experts this node's requests use.

    Saves the expert routing of recently generated tokens, by window, token and layer, for `meshmoe plan --trace`. The
    file contains no text.
    """
    from meshmoe.cli.plan.recording import record_trace

    record_trace(**options)
