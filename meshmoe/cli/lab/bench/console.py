"""The options that the benchmark commands share."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from meshmoe.cli.options import PATH, option
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir, is_usable
from meshmoe.lab.bench.llama_builds import LlamaBuild, find_build

EXISTING = click.Path(exists=True, path_type=Path)

json_option = click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")

directory_option = click.option(
    "--directory",
    type=PATH,
    metavar="DIR",
    help="Where to keep the logs, and for a while the nodes' files.  [default: in the cache directory]",
)


def usable_directory(directory: Path | None, name: str) -> Path:
    """Return the value of ``--directory``, or else the cache's folder ``name``. Raises `ConfigError`."""
    directory = (directory or cache_dir() / name).absolute()
    if not is_usable(directory):
        raise ConfigError(f"{directory} cannot be written: choose another with --directory")
    return directory


def turns_option[Command: Callable[..., Any]](default: int = 5) -> Callable[[Command], Command]:
    """Return the option ``--turns``."""
    return option(
        "--turns", type=click.IntRange(1), default=default, help="Number of repetitions. The median is reported."
    )


def split_flags(name: str, flags: str) -> list[str]:
    """Split the value of the option ``name`` as a shell would. Raises `ConfigError`."""
    try:
        return shlex.split(flags)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from None


def builds_of(programs: Sequence[Path], options: Sequence[str], needed: str) -> list[LlamaBuild]:
    """Pair each --program with its --program-options. Raises `ConfigError` if one lacks the ``needed`` program."""
    if len(options) > 1 and len(options) != len(programs):
        raise ConfigError(f"--program-options is given {len(options)} times: give it once, or once for each --program")
    if len(options) <= 1:
        options = ["".join(options)] * len(programs)
    pairs = zip(programs, options, strict=True)
    return [find_build(program, needed, split_flags("--program-options", text)) for program, text in pairs]
