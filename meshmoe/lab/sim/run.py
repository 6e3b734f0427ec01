"""``meshmoe sim``: run the simulator; a failure prints the command that replays it."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable, Generator
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import click

from meshmoe.lab.sim import InvariantError, Outcome, run_seed
from meshmoe.lab.sim.scale import change_costs


def run_sim(seed: int, count: int, jobs: int, verbose: bool, lifecycle: bool = False) -> None:
    """Run ``meshmoe sim``. Its ``--help`` describes the arguments."""
    start_s = time.monotonic()
    settled_s: dict[str, list[float]] = {}
    moves: list[int] = []
    failed: list[int] = []
    seeds = range(seed, seed + count)
    run: Callable[..., Outcome] = run_seed
    if lifecycle:
        from meshmoe.lab.sim.lifecycle import run_lifecycle_seed  # Its nodes' drivers import torch.

        run = run_lifecycle_seed
    results = seed_results(run, seeds, jobs, verbose=verbose)
    for number, result in zip(seeds, results, strict=True):
        if isinstance(result, str):
            failed.append(number)
            click.echo(f"seed {number} FAILED: {result}")
            continue
        if verbose:
            click.echo(f"seed {number}: {result}")
        moves += result.moves
        for name, at_s in result.settled_s.items():
            settled_s.setdefault(name, []).append(at_s)
    took_s = time.monotonic() - start_s
    click.echo(f"{count} seeds, {len(failed)} failed, {60 * count / took_s:.0f} seeds/min")
    for name, times_s in settled_s.items():
        times_s.sort()
        median_s = times_s[len(times_s) // 2]
        late_s = times_s[len(times_s) * 99 // 100]
        click.echo(f"{name} settled after {median_s:.1f} s (median), {late_s:.1f} s (p99), {times_s[-1]:.1f} s (max)")
    if moves:
        click.echo(f"custody moves per node after the faults: {sum(moves) / len(moves):.1f} (mean), {max(moves)} (max)")
    if failed:
        click.echo(f"replay: meshmoe sim{' --lifecycle' * lifecycle} --seed {failed[0]} --verbose")
        sys.exit(1)


def run_scale_sim(nodes: int, seeds: range, *, has_custody: bool) -> None:
    """Run ``meshmoe sim --nodes``, and print each change's cost as soon as the mesh has settled."""
    gc.set_threshold(200_000)  # A large mesh has so many messages in flight that collections take a third of the time.
    for seed in seeds:
        try:
            for cost in change_costs(nodes, seed=seed, has_custody=has_custody):
                click.echo(f"seed {seed}, {cost}")
        except InvariantError as error:
            click.echo(f"seed {seed} FAILED: {error}")
            sys.exit(1)


def seed_results[T](run: Callable[..., T], seeds: range, jobs: int, *, verbose: bool) -> Generator[T | str, None, None]:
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


def _run[T](run: Callable[..., T], seed: int, *, verbose: bool = False) -> T | str:
    try:
        return run(seed, say=click.echo if verbose else None)
    except InvariantError as error:
        return str(error)
