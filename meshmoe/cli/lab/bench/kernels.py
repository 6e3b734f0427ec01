"""``meshmoe bench kernels``. Its rows are imported when they run, because importing torch takes seconds."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.native", "meshmoe.native.gpu", "meshmoe.native.vulkan", "meshmoe.state.settings"]

import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshmoe.cli.lab.bench.console import EXISTING, builds_of, json_option, turns_option
from meshmoe.cli.options import MODEL, option
from meshmoe.core.errors import ConfigError
from meshmoe.core.units import parse_memory_size
from meshmoe.lab.bench.output import Progress, show_figures, show_progress
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.native import cuda
from meshmoe.native.gpu import Device, GpuError
from meshmoe.native.vulkan import device as vulkan
from meshmoe.state.settings import auto_threads

if TYPE_CHECKING:
    from meshmoe.lab.bench.kernels import KernelTrial

_USUAL_ROWS = ("prefill:512", "decode:512")

_OWN_ROWS = {"offload": 4096, "backends": 256, "calls": 1000}
"""The rows that set up an engine of their own, and the default size of each."""

_OFFLOAD_RESPONSE_TOKENS = 128


@click.command()
@click.argument("models", nargs=-1, type=MODEL, metavar="[MODEL]...")
@option("--row", "rows", multiple=True, default=_USUAL_ROWS, metavar="ROW", help="Measure this row.")
@option(
    "--device",
    type=click.Choice(["cpu", "auto", "cuda", "vulkan"]),
    default="cpu",
    help="Where to compute. auto takes any GPU, and prefers CUDA.",
)
@option("--threads", multiple=True, type=click.IntRange(1, 1024), help="CPU threads.  [default: as in meshmoe join]")
@click.option(
    "--shape",
    type=click.Choice(["qwen3-30b", "qwen3.6-35b", "qwen3.8-flash", "gpt-oss-20b"]),
    help="Measure random weights in this architecture.",
)
@option("--type", "kinds", multiple=True, metavar="TYPE", help="Their quantization.  [default: all of --shape]")
@click.option("--layers", type=click.IntRange(1), help="Their number of layers.  [default: all that fit in memory]")
@option("--family", "families", multiple=True, metavar="NAME", help="For bits: compare a tiny model of this family.")
@option(
    "--program",
    "programs",
    type=EXISTING,
    multiple=True,
    metavar="DIR",
    help="Also measure prefill and decode with the llama.cpp or ik_llama.cpp in this directory.",
)
@click.option(
    "--program-options",
    multiple=True,
    metavar="FLAGS",
    help='Flags of llama-bench: once for all, or once for each. Of several values, as in "-fa 0,1", the best counts.',
)
@option("--routing", default="gemma-4-26b", metavar="NAME", help="For offload: whose recorded routing is replayed.")
@click.option("--vram", metavar="SIZE", help="For offload: take all of the GPU's free memory but this much.")
@option("--context", type=click.IntRange(2), default=32_768, help="For offload: size of the KV cache in tokens.")
@turns_option(3)
@json_option
def kernels(models: tuple[Path, ...], rows: tuple[str, ...], device: str, as_json: bool, **options: Any) -> None:
    """Time the engine in this process, without a server. MODEL defaults to the bundled one.

    On a CPU, llama.cpp and ik_llama.cpp get "-ub 1024", and the latter also "-rtr 0,1", unless --program-options has
    other values. The exit code is 1 if the row bits finds a difference.

    \b
    Rows, where N is the length of each prompt, and RxN means R concurrent requests:
      prefill:N                one prompt
      decode:N, decode:RxN     greedy decode; the next three take the same sizes
      drafts                   with speculative decoding
      sampled, top-p           at temperature 1, and with top-p 0.95 too
      replayed:N               with a GPU's drafter and recorded hits
      bits                     compare a GPU with the CPU, on MODEL or else on tiny models of all families
      whole, long, half        a GPU's usual cases, those from 16,000 tokens, and those with half of the experts
      offload[:N]              a GPU that holds some experts, against swapping them every two seconds
      backends[:TOKENS]        decode on one thread, against transformers and the memory's bandwidth
      calls[:ROUNDS]           an 8 KiB expert call on loopback, against a bare round trip over ZeroMQ
    """
    own = _own_rows(rows)
    trial = _trial(models, [row for row in rows if row.partition(":")[0] not in _OWN_ROWS], options)
    if device == "cpu" and (trial.parts or "offload" in own):
        raise ConfigError(f"--row {min([*trial.parts] or ['offload'])} needs a GPU: add --device auto")
    vram_bytes = _vram_bytes(options["vram"])
    import torch

    from meshmoe.lab.bench.kernels import measure_kernels

    tell = show_progress if as_json else click.echo
    if device == "cpu":
        torch.set_num_threads(1)  # its idle threads would spin on the cores that the kernels use
    needs_devices = trial.parts or trial.rows or "offload" in own
    devices = _open_gpus(device) if needs_devices and device != "cpu" else []
    report = measure_kernels(devices, trial, tell)
    figures: list[object] = [*report.figures]
    for model in models or (bundled_model_dir(),):
        if "offload" in own:
            figures += _offload(model, devices[0], own["offload"], vram_bytes, trial, options, tell)
        if "backends" in own:
            figures.append(_backends(model, own["backends"], device, trial.turns, tell))
    if "calls" in own:
        figures.append(_calls(own["calls"], trial.turns, tell))
    if as_json:
        show_figures(figures, "", as_json, differences=report.differences)
    if not report.equal:
        sys.exit(1)


def _own_rows(rows: Sequence[str]) -> dict[str, int]:
    """Return the size of each of the `_OWN_ROWS` that has been chosen."""
    sizes = {}
    for name, has_size, size in (row.partition(":") for row in rows):
        if name in _OWN_ROWS:
            if has_size and not re.fullmatch("[2-9]|[1-9][0-9]{1,6}", size):
                raise ConfigError(f"--row {name}: its size is a number from 2 on, as in {name}:{_OWN_ROWS[name]}")
            sizes[name] = int(size) if size else _OWN_ROWS[name]
    return sizes


def _trial(models: Sequence[Path], rows: Sequence[str], options: dict[str, Any]) -> KernelTrial:
    from meshmoe.lab.bench.gpu.measure import chosen_families
    from meshmoe.lab.bench.kernels import PARTS, KernelTrial, parse_row
    from meshmoe.lab.models.random_gguf import GGUF_SHAPES

    shape = None
    if name := options["shape"]:
        known = GGUF_SHAPES[name].kinds
        if unknown := sorted(set(options["kinds"]) - set(known)):
            raise ConfigError(f"--type: {name} is not available in {unknown[0]}: give {' or '.join(known)}")
        shape = replace(GGUF_SHAPES[name], kinds=options["kinds"] or known)
    has_models = bool(models or shape)
    if not has_models and set(rows) - {"bits"}:
        models = [bundled_model_dir()]
    return KernelTrial(
        families=chosen_families(options["families"]) if options["families"] or not has_models else (),
        models=models if rows else (),
        shape=shape if rows else None,
        layers=options["layers"] or 0,
        threads=options["threads"] or (auto_threads(),),
        turns=options["turns"],
        builds=builds_of(options["programs"], options["program_options"], "llama-bench"),
        parts=[row for row in rows if row in PARTS],
        rows=[parse_row(row) for row in rows if row not in PARTS],
    )


def _vram_bytes(text: str | None) -> int | None:
    try:
        return None if text is None else parse_memory_size(text)
    except ConfigError as error:
        raise ConfigError(f"--vram: {error}") from None


def _open_gpus(device: str) -> list[Device]:
    try:
        return [*vulkan.open_gpus(required=True)] if device == "vulkan" else [*cuda.open_gpus()]
    except GpuError as error:
        if device == "auto" and (others := vulkan.instead_of_cuda(error)):
            return [*others]
        raise


def _offload(
    model: Path,
    gpu: Device,
    tokens: int,
    vram_bytes: int | None,
    trial: KernelTrial,
    options: dict[str, Any],
    tell: Progress,
) -> Sequence[object]:
    from meshmoe.lab.bench.gpu.offload import OffloadTrial, measure_offload

    sizes = options["context"], tokens, _OFFLOAD_RESPONSE_TOKENS
    offload = OffloadTrial(model, options["routing"], vram_bytes, *sizes, max(trial.threads), trial.turns)
    return measure_offload(gpu, offload, tell)


def _backends(model: Path, tokens: int, device: str, turns: int, tell: Progress) -> object:
    from meshmoe.lab.bench.cpu.decode import measure_decode

    figure = measure_decode(model, tokens, turns, device)
    tell(str(figure))
    return figure


def _calls(rounds: int, turns: int, tell: Progress) -> object:
    from meshmoe.lab.bench.cpu.calls import measure_calls

    figure = measure_calls(rounds, turns, show_progress)
    tell(str(figure))
    return figure
