"""The commands ``meshmoe bench lifecycle``, ``meshmoe bench rivals`` and ``meshmoe bench start``."""

from __future__ import annotations

import shlex
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from meshmoe.cli.lab.bench.console import EXISTING, turns_option
from meshmoe.cli.options import PATH, option
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir, is_usable
from meshmoe.core.system import system
from meshmoe.lab.bench.output import show_figures, show_progress

_RIVALS_ROWS = (
    "start",
    "restart",
    "packing",
    "prefill",
    "decode",
    "concurrent",
    "threads",
    "burst",
    "apart",
    "pipeline",
    "memory",
)


@click.command()
@click.argument(
    "scenario",
    type=click.Choice(["start", "change", "refetch", "paged", "unequal", "slow-disk", "slower-disk", "slowdown"]),
)
@click.option(
    "--layers", type=click.IntRange(2), help="Use a model with this many layers, and machines smaller in proportion."
)
@option("--seconds", type=click.FloatRange(0), default=180.0, help="How long to send requests after each event.")
@click.option(
    "--directory",
    type=PATH,
    metavar="DIR",
    help="Where to keep the model and the logs. Up to 45 GB are needed.  [default: in the cache directory]",
)
@click.option("--program", type=EXISTING, metavar="FILE", help="Measure this other installation's meshmoe command.")
@click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")
def lifecycle(
    scenario: str, layers: int | None, seconds: float, directory: Path | None, program: Path | None, as_json: bool
) -> None:
    """Time the start, growth, crash and restart of a mesh at a real model's size.

    The weights are random. Each node has one thread, its own directories and its own memory limit, which needs root on
    Linux.

    \b
      start    two machines of 10 GiB get gpt-oss-20b from one file, and restart after a power cut
      change   two machines of 7 GiB serve 24 layers of Qwen3-30B-A3B; a third joins, and the second crashes
      refetch  one of those two crashes, and the other must fetch its experts from a third machine's disk
      paged    two machines of 7 GiB serve all of Qwen3-30B-A3B (17 GiB), and read experts from disk

    In the other scenarios, a second machine joins a fast one of 4 GiB, which pages 12 layers of Qwen3-30B-A3B.

    \b
      unequal      the second is slow
      slow-disk    the second is as fast, and the first one's disk halves its decode speed
      slower-disk  the second is slow, and that disk leaves a fifth of the speed
      slowdown     the second is as fast, and drops to a fifth of a core for a while
    """
    _require_linux()
    from meshmoe.lab.bench.lifecycle.scenarios import SCENARIOS
    from meshmoe.lab.bench.lifecycle.unequal import SETUP, UNEQUAL_SCENARIOS, Unequal

    play, setup = SCENARIOS[scenario] if scenario in SCENARIOS else (UNEQUAL_SCENARIOS[scenario], SETUP)
    command = [sys.executable, "-m", "meshmoe"] if program is None else [str(program.absolute())]
    directory = (directory or cache_dir() / "lifecycle").absolute()
    with ExitStack() as cleanup:
        run = Unequal(setup.with_layers(layers or setup.layers), command, directory, seconds, cleanup)
        play(run)
    table = "\n".join(f"{name:28} {value}" for name, value in run.figures.items())
    show_figures(run.figures, table, as_json, f"the model and the logs are in {directory}\n")


@click.command()
@click.argument("model", type=EXISTING)
@click.option(
    "--program",
    type=EXISTING,
    multiple=True,
    metavar="DIR",
    help="The build/bin of llama.cpp or of ik_llama.cpp. Repeat it for both. Without it, only meshmoe runs.",
)
@click.option(
    "--row", "rows", type=click.Choice(_RIVALS_ROWS), multiple=True, help="Measure only this row. Can be repeated."
)
@option(
    "--link",
    "links",
    type=click.Choice(["loopback", "gbe", "none"]),
    multiple=True,
    default=("loopback", "gbe"),
    help="A link between two machines; gbe is 1 Gbit/s, 50 µs each way. With none, only one machine is measured.",
)
@option("--threads", type=click.IntRange(1), default=1, help="Compute threads of each machine.")
@option("--tokens", "prompt_tokens", type=click.IntRange(1), default=1024, help="Length of the long prompt.")
@option("--max-tokens", "response_tokens", type=click.IntRange(1), default=96, help="Length of each response.")
@turns_option(3)
@option("--seconds", "settle_s", type=click.FloatRange(0), default=75.0, help="Longest wait for nodes to settle.")
@click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join` for every node.")
@click.option("--meshmoe", "other", type=EXISTING, metavar="FILE", help="Measure this other installation's command.")
@click.option(
    "--directory",
    type=PATH,
    metavar="DIR",
    help="Where to keep the logs, and for a while up to twice the model's size.  [default: in the cache directory]",
)
@click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")
def rivals(
    program: Path | tuple[Path, ...] | None,
    links: tuple[str, ...],
    join: str,
    directory: Path | None,
    as_json: bool,
    rows: tuple[str, ...] = (),
    other: Path | None = None,
    **options: Any,
) -> None:
    """Compare start-up, memory and speed with llama.cpp and ik_llama.cpp, on the CPUs of one machine and of two.

    MODEL is a GGUF file, which meshmoe treats as a download. Each of two machines has memory for two thirds of it,
    which needs root on Linux. The other programs run in several ways, and each one's best result counts for each
    figure. For two machines they need -DGGML_RPC=ON. Build them on this machine, because generic builds are far slower.

    \b
    Rows:
      start       the first start, which is timed once, and the disk space
      restart     a restart with an empty page cache, with its CPU time and the bytes read
      packing     responses in the 30 s after a first start with --packed-copy on, against later ones
      prefill     one long prompt
      decode      one response
      concurrent  four responses at once
      threads     the chosen ones of those three speeds, on one machine with twice the threads
      burst       six requests at one of two nodes that both hold the model and form no group
      apart       the limit of that: three requests at each of two nodes that form no mesh
      pipeline    the prefill of two nodes, against the same with --groups off
      memory      the context of 512 MiB of KV cache per node, alone and in a pipeline, and each machine's RAM
    """
    _require_linux()
    from meshmoe.lab.bench.lifecycle.llama import cpu_features, find_builds
    from meshmoe.lab.bench.llama_builds import IK_LLAMA, LLAMA

    links = tuple(link for link in dict.fromkeys(links) if link != "none")
    if "pipeline" in rows and not links:
        raise ConfigError("--row pipeline needs two machines: choose another --link than none")
    if "threads" in rows and not {"prefill", "decode", "concurrent"} & set(rows):
        raise ConfigError("--row threads repeats other rows: add --row prefill, --row decode or --row concurrent")
    builds = find_builds([program] if isinstance(program, Path) else program or ())
    flags = _split_flags("--join", join)
    directory = (directory or cache_dir() / "rivals").absolute()
    if not is_usable(directory):
        raise ConfigError(f"{directory} cannot be written: choose another with --directory")
    from meshmoe.lab.bench.lifecycle.rival_table import rivals_table
    from meshmoe.lab.bench.lifecycle.rivals import Contest, Rivals

    contest = Contest(
        llama=builds.get(LLAMA),
        ik_llama=builds.get(IK_LLAMA),
        command=[sys.executable, "-m", "meshmoe"] if other is None else [str(other.absolute())],
        join_flags=flags,
        directory=directory,
        links=links,
        rows=rows or [row for row in _RIVALS_ROWS if links or row not in ("threads", "burst")],
        **options,
    )
    figures = Rivals(contest).run()
    features = {project: cpu_features(programs.server) for project, programs in builds.items()}
    lines = [f"{project} was built with: {found or 'unknown'}\n" for project, found in features.items()]
    note = f"{''.join(lines)}the logs are in {directory}\n"
    totals = {"llama_features": features.get(LLAMA, ""), "ik_llama_features": features.get(IK_LLAMA, "")}
    show_figures(figures, rivals_table(figures), as_json, note, **totals)


@click.command()
@click.argument("model", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--program", type=EXISTING, metavar="DIR", help="llama.cpp's build/bin. Without it, only meshmoe runs.")
@click.option("--join", default="", metavar="FLAGS", help="Further flags of `meshmoe join`.")
@option("--llama-flags", default="-c 16384", metavar="FLAGS", help="Further flags of llama.cpp's server.")
@turns_option(3)
@option("--seconds", "rest_s", type=click.FloatRange(0), default=5.0, help="Pause before each measurement.")
@click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")
def start(
    model: Path, program: Path | None, join: str, llama_flags: str, turns: int, rest_s: float, as_json: bool
) -> None:
    """Time the first token of a model that is not loaded, beside the start of llama.cpp's server.

    MODEL is a GGUF file. The rows are a node's first start, a later start, and a request to a running node that has
    unloaded the model. The page cache stays warm. The node's packed copy of the model goes into $TMPDIR for a while.
    """
    if system.name == "Windows":
        raise ConfigError("this benchmark needs Unix sockets: run it on Linux or macOS")
    from meshmoe.lab.bench.lifecycle.llama import find_llama
    from meshmoe.lab.bench.lifecycle.loading import loading_table, measure_loading

    ours = [sys.executable, "-m", "meshmoe", "join", *_split_flags("--join", join)]
    theirs = [] if program is None else [str(find_llama(program).server), *_split_flags("--llama-flags", llama_flags)]
    with tempfile.TemporaryDirectory(prefix="meshmoe-") as home:
        costs = measure_loading(
            model.absolute(), ours, theirs, Path(home), turns=turns, rest_s=rest_s, progress=show_progress
        )
    show_figures({row: cost._asdict() for row, cost in costs.items()}, loading_table(costs), as_json)


def _split_flags(name: str, text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from None


def _require_linux() -> None:
    if system.name != "Linux":
        raise ConfigError("this benchmark limits each node's memory with a cgroup: run it on Linux")
