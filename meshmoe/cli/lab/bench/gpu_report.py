"""The options of ``meshmoe bench gpu-report``, and of its steps ``gpu-serve`` and ``gpu-split``."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.lab.bench.gpu.report_steps", "trio"]

import math
import sys
from collections.abc import Sequence
from pathlib import Path

import click
import trio

from meshmoe.cli.lab.bench.console import EXISTING
from meshmoe.cli.options import PATH, option
from meshmoe.core.errors import ConfigError
from meshmoe.core.resources import cores
from meshmoe.lab.bench.gpu.report_steps import PARTS, Report, ReportPlan, check_serving, usable_devices
from meshmoe.lab.bench.llama_builds import find_build

_API = click.Choice(["cuda", "vulkan"])

_RANDOM_MODELS = {"qwen3-30b": "Q4_K_M", "qwen3.6-35b": "Q4_K_M", "gpt-oss-20b": "MXFP4"}
"""The architectures that are measured by default, and the quantization type of each."""


@click.command("gpu-report")
@option("--output", type=PATH, default=Path("gpu-report.txt"), help="Append the report to this file.")
@option("--device", "devices", multiple=True, type=_API, help="The GPU API.  [default: all that work]")
@option(
    "--part",
    "parts",
    multiple=True,
    type=click.Choice(["machine", "serve", "families", "speed", "split", "rest"]),
    help="Run only this part.  [default: all]",
)
@click.option(
    "--model",
    "models",
    multiple=True,
    type=EXISTING,
    metavar="FILE",
    help="The model to measure. Can be repeated; the first is also served.  [default: three with random weights]",
)
@click.option("--family", "families", multiple=True, metavar="NAME", help="Compare only this family. Can be repeated.")
@click.option("--program", type=PATH, help="Also measure llama.cpp, as in `meshmoe bench kernels`.")
@click.option("--minutes", type=click.FloatRange(0, min_open=True), help="Stop after this long.  [default: no limit]")
@click.option(
    "--jobs",
    type=click.IntRange(1),
    help="Number of families to compare at a time.  [default: the number of cores, up to 3]",
)
def gpu_report(
    output: Path,
    devices: Sequence[str],
    parts: Sequence[str],
    models: Sequence[Path],
    families: Sequence[str],
    program: Path | None,
    minutes: float | None,
    jobs: int | None,
) -> None:
    """Test and measure this machine's GPU unattended and offline, and write a report.

    The most important results come first, each is saved at once, and a step that fails or hangs does not stop the
    others. The exit code is 1 unless all steps pass.
    """
    from meshmoe.lab.bench.gpu.measure import chosen_families

    selected: dict[str, Sequence[str]] = {str(path): [str(path.absolute())] for path in models}
    served = ["--model", str(models[0])] if models else []
    selected = selected or {name: ["--shape", name, "--type", kind] for name, kind in _RANDOM_MODELS.items()}
    options = [] if program is None else ["--program", str(find_build(program, "llama-bench").directory)]
    compared = chosen_families(families)
    plan = ReportPlan(devices or usable_devices(), parts or PARTS, compared, selected, options, served)
    try:
        file = output.open("a", encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--output: cannot write {output}: {error.strerror}; give another file") from None
    with file:
        report = Report(file, click.echo, jobs or min(3, cores()), 60 * (minutes or math.inf))
        trio.run(report.run, plan.stages())
    click.echo(f"The report is in {output}.")
    if set(report.outcomes.values()) - {"passed"}:
        sys.exit(1)


@click.command("gpu-serve", hidden=True)
@click.option("--device", type=_API, required=True, help="The GPU API.")
@click.option("--model", type=EXISTING, metavar="FILE", help="Use this model instead of the bundled one.")
def gpu_serve(device: str, model: Path | None) -> None:
    """Check that a node on the GPU passes its self-test, and generates the same tokens as a node on the CPU."""
    trio.run(check_serving, device, model, click.echo)


@click.command("gpu-split", hidden=True)
@click.option("--device", type=_API, required=True, help="The GPU API.")
@click.option("--model", type=EXISTING, metavar="FILE", help="Use this model instead of one with random weights.")
@option("--tokens", type=click.IntRange(1), default=8000, metavar="N", help="The length of the prompts.")
def gpu_split(device: str, model: Path | None, tokens: int) -> None:
    """Compare two nodes that share the GPU, each with memory for about half of the experts, with one such node."""
    from meshmoe.lab.bench.gpu.split import compare_split

    trio.run(compare_split, device, model, tokens, click.echo)
