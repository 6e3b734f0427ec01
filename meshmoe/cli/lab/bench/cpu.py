"""The engine's benchmarks: ``meshmoe bench decode``, ``llama``, ``gpu``, ``calls`` and others."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from meshmoe.cli.lab.bench.console import EXISTING, turns_option
from meshmoe.cli.options import MODEL_OR_NAME, PATH, option
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import at_home, gguf_files
from meshmoe.lab.bench.output import show_figures, show_progress

# Each command imports its implementation when it runs, because importing torch takes seconds.


_json = click.option("--json", "as_json", is_flag=True, help="Print all results as JSON.")
_device = option(
    "--device",
    type=click.Choice(["auto", "cpu", "cuda", "vulkan"]),
    default="cpu",
    help="Where to compute, as in `meshmoe join`.",
)


@click.command()
@option(
    "--model",
    "models",
    multiple=True,
    type=EXISTING,
    metavar="DIR",
    help="The model to measure.  [default: the bundled one]",
)
@option(
    "--dtype",
    type=click.Choice(["auto", "bfloat16", "float16", "float32"]),
    default="auto",
    help="The dtype for computation. auto is the checkpoint's own.",
)
@option("--tokens", type=click.IntRange(8), default=256, help="Tokens to generate per run.")
@option("--context", type=click.IntRange(1), default=16, help="Prompt length in tokens.")
@_device
@turns_option()
@_json
def decode(models: tuple[Path, ...], dtype: str, as_json: bool, **options: Any) -> None:
    """Compare the native backend's decoding with transformers and with memory bandwidth, on one thread."""
    import torch

    from meshmoe.lab.bench.cpu.decode import decode_table, measure_decode
    from meshmoe.model.bundled import bundled_model_dir

    torch.set_num_threads(1)
    number_type = None if dtype == "auto" else getattr(torch, dtype)
    figures = [
        measure_decode(directory, number_type, progress=show_progress, **options)
        for directory in models or (bundled_model_dir(),)
    ]
    show_figures(figures, decode_table(figures), as_json)


class _Program(click.ParamType[Path]):
    """A program, found as a shell finds it: a value with a slash is a path, and any other is looked up in PATH."""

    name = "path"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """Return an absolute path, because `Path` drops a leading ``./``, which would turn a path into a name."""
        text = os.fspath(value)
        found = shutil.which(at_home(text).absolute() if os.sep in text else text)
        if found is None:
            self.fail(f"{text} is not a program that can be run: give the path of llama.cpp's llama-bench", param, ctx)
        return Path(found).absolute()


@click.command()
@click.argument("models", nargs=-1, required=True, type=MODEL_OR_NAME, metavar="FILE.gguf|NAME...")
@option(
    "--program",
    type=_Program(),
    multiple=True,
    default=("llama-bench",),
    help="The llama-bench of llama.cpp or of ik_llama.cpp.",
)
@option(
    "--type",
    "kinds",
    multiple=True,
    default=("Q8_0", "Q4_0"),
    metavar="TYPE",
    help="The quantization type to convert a non-GGUF model to.",
)
@option(
    "--converter",
    type=PATH,
    default=Path("convert_hf_to_gguf.py"),
    help="llama.cpp's conversion script. Its output is quantized with the llama-quantize next to the first --program.",
)
@option("--threads", multiple=True, type=click.IntRange(1, 256), default=(1,), help="Threads for each program.")
@option(
    "--length", "lengths", multiple=True, type=click.IntRange(1), default=(512, 4096), help="Prompt length in tokens."
)
@click.option(
    "--context",
    "contexts",
    multiple=True,
    type=click.IntRange(1),
    help="Also measure decode after a prompt of this length. Can be repeated.",
)
@click.option(
    "--program-options",
    multiple=True,
    metavar="TEXT",
    help="More options for llama-bench: once for all programs, or once for each. "
    'With several values, as in "-fa 0,1", its fastest counts.',
)
@_device
@turns_option()
@_json
def llama(
    models: tuple[Path | str, ...],
    program: Path | tuple[Path, ...],
    kinds: tuple[str, ...],
    converter: Path,
    threads: int | tuple[int, ...],
    lengths: tuple[int, ...],
    device: str,
    turns: int,
    as_json: bool,
    contexts: tuple[int, ...] = (),
    program_options: str | tuple[str, ...] = (),
) -> None:
    """Compare prefill and decode speed with llama.cpp and ik_llama.cpp, on one machine and the same files.

    On a CPU, both get "-ub 1024", and ik_llama.cpp also "-rtr 0,1", unless --program-options has other values.

    A Hugging Face model or a checkpoint directory is converted to GGUF first:

    \b
      meshmoe bench llama HuggingFaceTB/SmolLM2-135M-Instruct \\
        --program llama.cpp/build/bin/llama-bench \\
        --converter llama.cpp/convert_hf_to_gguf.py
    """
    commands = _commands(program, program_options)
    first = Path(commands[0][0])
    import torch

    from meshmoe.cli.manage.pull import fetched
    from meshmoe.lab.bench.cpu.decode import llama_table, measure_llama, quantised

    torch.set_num_threads(1)
    figures = []
    for model in models:
        path = fetched(model, Console(stderr=True, highlight=False))
        assert path is not None
        with tempfile.TemporaryDirectory(prefix="meshmoe-") as made:
            files = [path] if path.is_file() else gguf_files(path)[:1]
            for file in files or (quantised(path, kind, first, converter, Path(made)) for kind in kinds):
                show_progress(file.stem)
                figures += measure_llama(
                    file, commands, threads, lengths, turns, show_progress, device, contexts=contexts
                )
    show_figures(figures, llama_table(figures), as_json)


def _commands(programs: Path | tuple[Path, ...], options: str | tuple[str, ...]) -> list[list[str]]:
    """Pair each --program with its --program-options. Raises `ConfigError` if their numbers do not match."""
    programs = (programs,) if isinstance(programs, Path) else programs
    options = (options,) if isinstance(options, str) else options or ("",)
    if len(options) == 1:
        options *= len(programs)
    if len(options) != len(programs):
        raise ConfigError(f"--program-options is given {len(options)} times: give it once, or once for each --program")
    return [[str(program), *text.split()] for program, text in zip(programs, options, strict=True)]


@click.command()
@option(
    "--model",
    "models",
    multiple=True,
    type=EXISTING,
    metavar="FILE",
    help="The model to measure.  [default: random weights in the architecture of --shape]",
)
@option(
    "--shape",
    type=click.Choice(["qwen3-30b", "qwen3.6-35b", "qwen3.8-flash", "gpt-oss-20b", "none"]),
    default="qwen3-30b",
    help="The architecture of the random models, or `none` to use none.",
)
@option(
    "--type",
    "kinds",
    multiple=True,
    metavar="TYPE",
    help="The quantization type of the random models.  [default: all types of --shape]",
)
@click.option(
    "--program",
    type=PATH,
    help="Also measure llama.cpp. Give the directory with llama-bench and llama-batched-bench, or one of the two.",
)
@option(
    "--skip",
    multiple=True,
    type=click.Choice(["bits", "whole", "api", "long", "half"]),
    help="Skip a part: the comparison with the CPU (bits), or the measurements with all experts on the GPU (whole), "
    "over the API (api), at 16,000 tokens and more (long) or with half of the experts on the GPU (half).",
)
@option(
    "--row",
    "rows",
    multiple=True,
    metavar="KIND:SIZE",
    help="Measure only these rows, as in prefill:32000 or decode:16x64 (requests x context). The other kinds are "
    "drafts (decode with speculative decoding), replayed (with the model's drafter and recorded hits), "
    "sampled (decode at temperature 1) and top-p (with top-p 0.95 too).",
)
@click.option(
    "--layers", type=click.IntRange(1), help="Number of layers of the random models.  [default: all that fit in memory]"
)
@option(
    "--family",
    "families",
    multiple=True,
    metavar="NAME",
    help="Compare tiny models of this family only, or of no family with `none`.  [default: all]",
)
@click.option(
    "--threads", type=click.IntRange(1, 1024), metavar="N", help="Number of CPU threads.  [default: as in meshmoe join]"
)
@turns_option(3)
@_json
@option(
    "--device",
    type=click.Choice(["auto", "cuda", "vulkan"]),
    default="auto",
    help="The GPU API to measure. auto prefers CUDA.",
)
def gpu(
    models: tuple[Path, ...],
    shape: str,
    kinds: tuple[str, ...],
    program: Path | None,
    skip: tuple[str, ...],
    layers: int | None,
    families: tuple[str, ...],
    threads: int | None,
    turns: int,
    as_json: bool,
    rows: tuple[str, ...] = (),
    device: str = "auto",
) -> None:
    """Check that this machine's GPU matches the CPU bit for bit, and measure its speed.

    The check uses tiny models of every family, and full-size models at all batch sizes. The full-size models are then
    timed with all experts on the GPU, over the API, and with half of the experts on the GPU. The exit code is 1 if any
    bits differ.
    """
    from meshmoe.lab.bench.gpu.llama import llama_directory
    from meshmoe.lab.bench.gpu.measure import GpuTrial, chosen_families, parse_row, try_gpus
    from meshmoe.lab.models.random_gguf import GGUF_SHAPES
    from meshmoe.native.cuda import open_gpus
    from meshmoe.native.gpu import Device, GpuError
    from meshmoe.native.vulkan import device as vulkan
    from meshmoe.state.settings import auto_threads

    chosen = chosen_families(families)
    random = None
    if shape != "none":
        known = GGUF_SHAPES[shape].kinds
        if unknown := sorted(set(kinds) - set(known)):
            raise ConfigError(f"--type: {shape} is not available in {unknown[0]}: give {' or '.join(known)}")
        random = None if models else replace(GGUF_SHAPES[shape], kinds=kinds or known)
    directory = None if program is None else llama_directory(program)
    only = [parse_row(row) for row in rows]
    trial = GpuTrial(chosen, models, random, layers or 0, threads or auto_threads(), turns, directory, skip, only)

    def open_devices() -> list[Device]:
        try:
            return [*vulkan.open_gpus(required=True)] if device == "vulkan" else open_gpus()
        except GpuError as error:
            if device == "auto" and (others := vulkan.instead_of_cuda(error)):
                return [*others]
            raise

    report = try_gpus(open_devices, trial, show_progress if as_json else click.echo)
    if as_json:
        show_figures(report.figures, "", as_json, differences=report.differences)
    if not report.equal:
        sys.exit(1)


@click.command()
@turns_option()
@option("--rounds", type=click.IntRange(100), default=1000, help="Round trips per repetition.")
@_json
def calls(turns: int, rounds: int, as_json: bool) -> None:
    """Time an 8 KiB expert call on loopback, at each level from raw ZeroMQ up to two full nodes."""
    import torch

    from meshmoe.lab.bench.cpu.calls import call_table, measure_calls

    torch.set_num_threads(1)
    figure = measure_calls(rounds, turns, show_progress)
    show_figures([figure], call_table(figure), as_json)


@click.command("make-model")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@option(
    "--shape",
    "name",
    type=click.Choice(["bench-1.7b", "qwen3-30b", "qwen3.6-35b", "glm-4.7-flash"]),
    default="bench-1.7b",
    help="The architecture. bench-1.7b takes 3.1 GiB, and the others take 56 to 65 GiB.",
)
@click.option("--experts", type=click.IntRange(8), help="Experts per layer.  [default: as in the architecture]")
@click.option(
    "--tokenizer",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Copy the tokenizer from this checkpoint.  [default: the bundled one]",
)
def make_model(directory: Path, name: str, experts: int | None, tokenizer: Path | None) -> None:
    """Write a model with random weights to DIRECTORY, for benchmarks."""
    from meshmoe.lab.models.random_checkpoint import BENCH_SHAPES, make_bench_checkpoint
    from meshmoe.model.bundled import bundled_model_dir

    shape = BENCH_SHAPES[name]
    experts = experts or shape.experts
    make_bench_checkpoint(directory, replace(shape, experts=experts), tokenizer_from=tokenizer or bundled_model_dir())
