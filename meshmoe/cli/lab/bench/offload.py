"""The options of ``meshmoe bench offload``."""

from __future__ import annotations

from pathlib import Path

import click

from meshmoe.cli.lab.bench.console import EXISTING, turns_option
from meshmoe.cli.options import option
from meshmoe.core.errors import ConfigError
from meshmoe.core.units import parse_memory_size
from meshmoe.lab.bench.output import show_figures, show_progress

_COUNT = click.IntRange(2)


@click.command()
@click.argument("model", type=EXISTING)
@option("--routing", default="gemma-4-26b", metavar="NAME", help="The model whose recorded routing is replayed.")
@click.option("--vram", metavar="SIZE", help="Take all of the GPU's free memory but this much.  [default: none]")
@option("--context", type=_COUNT, default=32_768, help="Size of the KV cache in tokens.")
@option("--tokens", type=_COUNT, default=4096, help="Length of the long prompt.")
@option("--max-tokens", type=_COUNT, default=128, help="Length of each response.")
@click.option("--threads", type=click.IntRange(1, 1024), help="Number of CPU threads.  [default: as in meshmoe join]")
@option("--device", type=click.Choice(["cuda", "vulkan"]), default="cuda", help="The GPU API.")
@turns_option(3)
@click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")
def offload(
    model: Path,
    routing: str,
    vram: str | None,
    context: int,
    tokens: int,
    max_tokens: int,
    threads: int | None,
    device: str,
    turns: int,
    as_json: bool,
) -> None:
    """Measure a GPU that holds only some of MODEL's experts.

    Decode is compared with a policy that swaps experts every two seconds. One row replays the routing of a trained
    model, because random weights route evenly. Tokens are not compared with the CPU's.
    """
    from meshmoe.lab.bench.gpu.offload import OffloadTrial, measure_offload
    from meshmoe.native import cuda
    from meshmoe.native.gpu import Device
    from meshmoe.native.vulkan import device as vulkan
    from meshmoe.state.settings import auto_threads

    try:
        vram_bytes = None if vram is None else parse_memory_size(vram)
    except ConfigError as error:
        raise ConfigError(f"--vram: {error}") from None

    def open_gpu() -> Device:
        return vulkan.open_gpus(required=True)[0] if device == "vulkan" else cuda.open_gpus()[0]

    trial = OffloadTrial(model, routing, vram_bytes, context, tokens, max_tokens, threads or auto_threads(), turns)
    figures = measure_offload(open_gpu, trial, show_progress if as_json else click.echo)
    if as_json:
        show_figures(figures, "", as_json)
