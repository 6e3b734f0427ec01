"""The options of the retired benchmarks. Each imports its implementation when it runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from meshmoe.cli.options import MODEL, option
from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.console import EXISTING, show_figures, show_progress, turns_option
from meshmoe.lab.topology import LINK_PRESETS

_MAX_TOKENS = "Tokens to generate per request."
_TOPOLOGY = "The nodes and links: a topology file, or a name such as three-rooms."

_json = click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")
_draft_modes = option(
    "--drafts",
    "modes",
    multiple=True,
    default=("off", "2", "4", "6", "lookup", "auto"),
    help="A speculative decoding mode to measure, as in `meshmoe join`.",
)


@click.command(hidden=True)
@turns_option()
@option("--pool-mib", type=click.IntRange(1), default=512, help="MiB of weights to cycle through.")
@_json
def kernels(turns: int, pool_mib: int, as_json: bool) -> None:
    """Compare the expert kernels with torch and with memory bandwidth, on one thread."""
    import torch

    from meshmoe.compat.retired.bench.kernels import SHAPES, kernel_table, measure_kernels

    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    figures = measure_kernels(turns, pool_mib << 20, SHAPES, show_progress)
    show_figures(figures, kernel_table(figures), as_json)


@click.command(hidden=True)
@click.option("--model", type=EXISTING, metavar="DIR", help="Use this model instead of the bundled one.")
@option(
    "--share", type=click.FloatRange(0.0, 1.0), default=0.4, help="The fraction of the experts that the node holds."
)
@option(
    "--rtt-ms",
    "rtts_ms",
    type=float,
    multiple=True,
    default=(0.3, 1.2, 5.0, 20.0),
    help="A round-trip time to measure, in milliseconds.",
)
@_draft_modes
@option("--tokens", type=click.IntRange(8), default=128, help="Tokens to generate per prompt.")
@turns_option()
@_json
def drafts(model: Path | None, as_json: bool, **options: Any) -> None:
    """Measure speculative decoding at several round-trip times.

    Each mode is compared with plain decoding, for two placements that give the node the same share of the experts.
    """
    import torch

    from meshmoe.compat.retired.bench.drafts import drafts_table, measure_drafts
    from meshmoe.model.bundled import bundled_model_dir

    torch.set_num_threads(1)
    figures = measure_drafts(model or bundled_model_dir(), progress=show_progress, **options)
    show_figures(figures, drafts_table(figures), as_json)


@click.command("draft-cells", hidden=True)
@option(
    "--link",
    "links",
    multiple=True,
    type=click.Choice(list(LINK_PRESETS)),
    help="A kind of link to measure.  [default: all]",
)
@click.option(
    "--redundancy",
    "redundancies",
    multiple=True,
    type=click.FloatRange(1.0, 3.0),
    default=(1.2, 1.5),
    help="The nodes' total capacity, as a multiple of the size of all experts. Can be repeated.",
)
@_draft_modes
@option("--policy", "policies", multiple=True, default=("meshmoe",), help="A placement policy to measure.")
@option("--texts", type=click.IntRange(1), default=8, help="Requests on each of three nodes.")
@option("--tokens", type=click.IntRange(8), default=64, help="Tokens to generate per request.")
@_json
def draft_cells(links: tuple[str, ...], policies: tuple[str, ...], as_json: bool, **options: Any) -> None:
    """Compare speculative decoding modes across links and redundancies.

    The bundled model's experts are placed by the planner. Link delays are calculated instead of waited for, and
    computation is measured in CPU time, so other load on the machine hardly affects the results.
    """
    import torch

    from meshmoe.compat.retired.bench.draft_cells import DraftCells, draft_cells_table, measure_draft_cells
    from meshmoe.lab.plan.forecast import OURS
    from meshmoe.lab.plan.policies import all_policies
    from meshmoe.model.bundled import bundled_model_dir

    policies = tuple(OURS if name == "for drafts" else name for name in policies)  # a released name of this policy
    known = [*(policy.name for policy in all_policies()), OURS]
    if unknown := sorted(set(policies) - set(known)):
        raise ConfigError(f"--policy: there is no {unknown[0]}: give one of {', '.join(known)}")
    torch.set_num_threads(1)
    wanted = DraftCells(links or tuple(LINK_PRESETS), policies=policies, **options)
    figures = measure_draft_cells(bundled_model_dir(), "edge-12m", wanted, show_progress)
    show_figures(figures, draft_cells_table(figures), as_json)


@click.command(hidden=True)
@option("--topology", default="three-rooms", metavar="FILE", help=_TOPOLOGY)
@click.option("--model", type=MODEL, metavar="DIR", help="Use this model instead of the bundled one.")
@option("--seconds", type=click.FloatRange(10.0), default=120.0, help="Length of each phase.")
@option(
    "--half-life", "half_life_s", type=float, default=60.0, help="Half-life of the nodes' usage statistics, in seconds."
)
@option("--max-tokens", type=click.IntRange(4), default=48, help=_MAX_TOKENS)
@option(
    "--drafts",
    default="off",
    help="Speculative decoding, as in `meshmoe join`. With it off, round trips reflect placement alone.",
)
@_json
def live(**options: Any) -> None:
    """Watch placement adapt while a mesh of real processes serves requests.

    Starting from a uniform placement, each node first gets prompts from its own domain, and then from its neighbor's.
    Prints the round trips per token over time, and how far the placement is from a fresh plan for the recorded demand.
    The run is stopped after five minutes plus twice --seconds at the latest.
    """
    from meshmoe.compat.retired.bench.live import run_live

    run_live(**options)


@click.command(hidden=True)
@option("--watchers", default=50, type=click.IntRange(0), help="Number of status watchers.")
@option("--pages", default=20, type=click.IntRange(0), help="Number of open web pages.")
@click.option("--topology", metavar="FILE", help=f"{_TOPOLOGY}  [default: one node that holds the whole model]")
@option("--streams", default=4, type=click.IntRange(1), help="Concurrent requests on the watched node.")
@option("--max-tokens", default=1500, type=click.IntRange(2), help=_MAX_TOKENS)
@turns_option(7)
@_json
def watchers(**options: Any) -> None:
    """Measure how much status watchers slow down a node.

    The same node is measured alternately with and without watchers. They connect before the load begins, and read what
    the node sends without rendering it.
    """
    from meshmoe.compat.retired.bench.watchers import run_watchers

    run_watchers(**options)


RETIRED_COMMANDS = (kernels, drafts, draft_cells, live, watchers)
