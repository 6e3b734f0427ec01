"""Prints the progress and the results of a benchmark."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import click
import msgspec
import psutil

type Progress = Callable[[str], None]
"""A callback that receives progress messages."""


def show_progress(words: str) -> None:
    """Print a progress message to standard error."""
    click.echo(words, err=True)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    lines = ["| " + " | ".join(header) + " |", "|" + "---|" * len(header)]
    return "\n".join([*lines, *("| " + " | ".join(row) + " |" for row in rows)])


def show_figures(figures: object, text: str, as_json: bool, note: str = "", **totals: object) -> None:
    """Print the machine's load with either the figures and totals as JSON, or their table and a note's lines."""
    load = psutil.getloadavg()
    if as_json:
        click.echo(msgspec.json.encode({"load": load, "figures": figures, **totals}).decode())
    else:
        click.echo(f"{text}\n\n{note}load of this machine: {', '.join(f'{one:.1f}' for one in load)}")
