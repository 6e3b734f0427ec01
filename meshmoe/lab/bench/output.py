"""Prints the progress and the results of a benchmark."""

from __future__ import annotations

from collections.abc import Callable

import click
import msgspec
import psutil

type Progress = Callable[[str], None]
"""A callback that receives progress messages."""


def show_progress(words: str) -> None:
    """Print a progress message to standard error."""
    click.echo(words, err=True)


def show_figures(figures: object, table: str, as_json: bool, note: str = "", **totals: object) -> None:
    """Print the machine's load with either the figures and totals as JSON, or their table and a note's lines."""
    load = psutil.getloadavg()
    if as_json:
        click.echo(msgspec.json.encode({"load": load, "figures": figures, **totals}).decode())
    else:
        click.echo(f"{table}\n\n{note}load of this machine: {', '.join(f'{one:.1f}' for one in load)}")
