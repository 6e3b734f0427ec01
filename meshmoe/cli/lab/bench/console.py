"""The options that the benchmark commands share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import click

from meshmoe.cli.options import Command, option

EXISTING = click.Path(exists=True, path_type=Path)


def turns_option(default: int = 5) -> Callable[[Command], Command]:
    """Return the option ``--turns``."""
    return option(
        "--turns", type=click.IntRange(1), default=default, help="Number of repetitions. The median is reported."
    )
