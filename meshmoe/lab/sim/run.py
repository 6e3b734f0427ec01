"""``meshmoe sim``: run the seeds of either simulator; a failure prints the command that replays it."""

from __future__ import annotations

import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from pkgutil import resolve_name

import click

from meshmoe.lab.sim import InvariantError, Outcome
from meshmoe.lab.sim.protocols.weights.scale import change_costs

type _RunSeed = Callable[[int, Callable[[str], None] | None], Outcome]

_SCENARIOS = {
    "": "protocols.weights.seed:run_seed",
    "--lifecycle": "protocols.weights.lifecycle:run_lifecycle_seed",
    "--switch": "protocols.table.world:run_switch_seed",
    "--table": "protocols.table.world:run_table_seed",
    "--engine": "engine.seed:run_seed",
}
"""The function that runs a seed, by the flag that chooses it. Only that one is imported, because some need torch."""


def run_sim(flag: str, seeds: range, jobs: int, limit_s: float, *, verbose: bool) -> None:
    """Run the scenario that a flag of ``meshmoe sim`` chooses. Its ``--help`` describes the other arguments."""
    run = resolve_name(f"meshmoe.lab.sim.{_SCENARIOS[flag]}")
    start_s = time.monotonic()
    passed: list[Outcome] = []
    failed: list[int] = []
    with closing(_results(run, seeds, jobs, verbose=verbose)) as results:
        for seed, result in zip(seeds, results, strict=True):
            if isinstance(result, str):
                failed.append(seed)
                click.echo(f"seed {seed} FAILED: {result}")
            else:
                passed.append(result)
                if verbose:
                    click.echo(f"seed {seed}: {result.subject}, digest {result.digest}")
            if time.monotonic() - start_s > limit_s:
                break
    done = len(passed) + len(failed)
    click.echo(f"{done} seeds, {len(failed)} failed, {60 * done / (time.monotonic() - start_s):.0f} seeds/min")
    if passed:
        _summarize(passed)
    if failed:
        click.echo(f"replay: {f'meshmoe sim {flag}'.rstrip()} --seed {failed[0]} --verbose")
        sys.exit(1)


def _summarize(outcomes: list[Outcome]) -> None:
    subjects = Counter(outcome.subject for outcome in outcomes)
    click.echo(f"simulated: {', '.join(f'{name} ({number:,})' for name, number in sorted(subjects.items()))}")
    counts = sum((outcome.counts for outcome in outcomes), Counter[str]())
    click.echo(f"reached: {', '.join(f'{number:,} {name}' for name, number in sorted(counts.items()))}")
    settled_s = defaultdict[str, list[float]](list)
    for outcome in outcomes:
        for name, at_s in outcome.settled_s.items():
            settled_s[name].append(at_s)
    for name, times_s in settled_s.items():
        times_s.sort()
        median_s = times_s[len(times_s) // 2]
        late_s = times_s[len(times_s) * 99 // 100]
        click.echo(f"{name} settled after {median_s:.1f} s (median), {late_s:.1f} s (p99), {times_s[-1]:.1f} s (max)")


def run_scale_sim(nodes: int, seeds: range, *, has_custody: bool) -> None:
    """Run ``meshmoe sim --nodes``, and print each change's cost as soon as the mesh has settled."""
    for seed in seeds:
        try:
            for cost in change_costs(nodes, seed=seed, has_custody=has_custody):
                click.echo(f"seed {seed}, {cost}")
        except InvariantError as error:
            click.echo(f"seed {seed} FAILED: {error}")
            sys.exit(1)


def _results(run: _RunSeed, seeds: range, jobs: int, *, verbose: bool) -> Generator[Outcome | str, None, None]:
    """Yield each seed's outcome, or its error message, in order. With ``verbose``, a single seed prints its events."""
    if jobs == 1:
        for seed in seeds:
            yield _run(run, seed, verbose=verbose and len(seeds) == 1)
        return
    pool = ProcessPoolExecutor(jobs)
    try:
        yield from pool.map(partial(_run, run), seeds)
    finally:
        pool.shutdown(cancel_futures=True)


def _run(run: _RunSeed, seed: int, *, verbose: bool = False) -> Outcome | str:
    try:
        return run(seed, click.echo if verbose else None)
    except InvariantError as error:
        return str(error)
