"""``meshmoe bench make-model``."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.model.bundled"]

from dataclasses import replace
from pathlib import Path

import click

from meshmoe.cli.options import option
from meshmoe.model.bundled import bundled_model_dir


@click.command("make-model")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@option(
    "--shape",
    "name",
    type=click.Choice(["bench-1.7b", "qwen3-30b", "qwen3.6-35b", "glm-4.7-flash"]),
    default="bench-1.7b",
    help="The architecture. bench-1.7b takes 3.1 GiB, and the others take 56 to 65 GiB.",
)
@click.option("--experts", type=click.IntRange(8), help="Experts per layer.  [default: as in the architecture]")
@click.option(
    "--tokenizer",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Copy the tokenizer from this checkpoint.  [default: the bundled one]",
)
def make_model(directory: Path, name: str, experts: int | None, tokenizer: Path | None) -> None:
    """Write a model with random weights to DIRECTORY, for benchmarks."""
    from meshmoe.lab.models.random_checkpoint import BENCH_SHAPES, make_bench_checkpoint

    shape = BENCH_SHAPES[name]
    experts = experts or shape.experts
    make_bench_checkpoint(directory, replace(shape, experts=experts), tokenizer_from=tokenizer or bundled_model_dir())
