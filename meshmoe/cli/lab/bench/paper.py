"""``meshmoe bench paper``: run one of the experiments that compare with DanceMoE, and show its results."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import click
import msgspec

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.placement.paper import PaperScore, run_paper, run_sweep
from meshmoe.lab.bench.placement.paper_grid import grid_table, run_grid
from meshmoe.lab.bench.placement.paper_shift import run_shift, shift_charts, shift_table
from meshmoe.lab.bench.placement.plot import Chart, charts_svg
from meshmoe.lab.bench.placement.tables import paper_table


def run_experiment(requests: int, as_json: bool, sweep: bool, shift: bool, grid: bool, plot: Path | None) -> None:
    """Run ``meshmoe bench paper``. Its ``--help`` describes the arguments.

    Raises:
        ConfigError: The options contradict each other, or the plot cannot be written.
    """
    if sweep + shift + grid > 1:
        raise ConfigError("--sweep, --shift and --grid are separate experiments: pass only one of them")
    if plot is not None and not (sweep or shift):
        raise ConfigError("--plot needs --sweep or --shift")
    charts: list[Chart] = []
    if shift:
        periods = _collected(run_shift(requests))
        _show(periods, shift_table(periods), as_json)
        charts = shift_charts(periods)
    elif grid:
        cells = _collected(run_grid(requests))
        _show(cells, grid_table(cells), as_json)
    else:
        scores = _collected(run_sweep(requests) if sweep else run_paper(requests))
        _show(scores, paper_table(scores), as_json)
        charts = sweep_charts(scores) if sweep else []
    if plot is not None:
        try:
            plot.write_text(charts_svg(charts), encoding="utf-8")
        except OSError as error:
            raise ConfigError(f"--plot: cannot write {plot}: {error.strerror}") from None


def sweep_charts(scores: Sequence[PaperScore]) -> list[Chart]:
    """Plot each policy's latency by the number of servers, with one line per link. DanceMoE's is at home.

    All charts have the same axes, so that the policies can be compared.
    """
    servers = list(dict.fromkeys(str(score.servers) for score in scores))
    longest_s = max((score.home_mean_s or score.mean_s for score in scores), default=0.0)
    charts = []
    for policy in dict.fromkeys(score.policy for score in scores):
        own = [score for score in scores if score.policy == policy]
        lines: dict[str, list[float]] = {}
        for score in own:
            lines.setdefault(f"{score.mbit_per_s:,} Mbit/s", []).append(score.home_mean_s or score.mean_s)
        charts.append(Chart(f"{policy}: seconds per request", "servers", servers, lines, longest_s))
    return charts


def _collected[Result: msgspec.Struct](results: Iterable[Result]) -> list[Result]:
    """Gather results, and report each one's first fields as progress."""
    found = []
    for result in results:
        found.append(result)
        fields = msgspec.structs.astuple(result)[:6]
        click.echo(" ".join(f"{one:.4g}" if isinstance(one, float) else str(one) for one in fields), err=True)
    return found


def _show(results: Sequence[msgspec.Struct], text: str, as_json: bool) -> None:
    sys.stdout.write((msgspec.json.encode(results).decode() if as_json else text) + "\n")
