"""Decode speed through meshmoe's own generation loop: the native backend, the transformers backend and the roofline.

It also compares one node with llama.cpp and ik_llama.cpp on a GGUF file, at several thread counts and context lengths.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
import torch
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine, EngineLimits, open_engine
from meshmoe.engine.generation import FinishEvent, GenerationRequest, GenerationStats, SamplingParams, TokenEvent
from meshmoe.engine.loaded_model import Decode, LoadedModel, load_model
from meshmoe.engine.speculative import OFF
from meshmoe.lab.bench.cpu.bandwidth import read_bandwidth, readers
from meshmoe.lab.bench.cpu.llama_bench import BestSpeed, LlamaRunner
from meshmoe.lab.bench.llama_builds import LLAMA
from meshmoe.lab.bench.turns import Progress
from meshmoe.model.checkpoint import Checkpoint


class DecodeFigure(msgspec.Struct, frozen=True):
    """Decode throughput for a single request on one thread, with all experts resident.

    Attributes:
        model: The name of the checkpoint's directory.
        dtype: The compute dtype.
        tokens: Tokens generated per turn by the native backend.
        context: The prompt length in tokens.
        lean: The median tokens/s of the native backend, or None if it does not support the family.
        generic: The median tokens/s of the transformers backend.
        token_bytes: The bytes of weights read per token.
        read: The memory read bandwidth during the same turns, in bytes/s.
        agree: The number of generated tokens before the two backends first differ.
        compared: The number of tokens that both backends generated.
    """

    model: str
    dtype: str
    tokens: int
    context: int
    lean: float | None
    generic: float
    token_bytes: int
    read: float
    agree: int
    compared: int

    @property
    def roofline(self) -> float:
        """The tokens/s that would be reached if only reading the weights took time."""
        return self.read / self.token_bytes


def measure_decode(
    directory: Path,
    dtype: torch.dtype | None,
    *,
    tokens: int,
    context: int,
    turns: int,
    progress: Progress,
    device: str = "cpu",
) -> DecodeFigure:
    """Measure one model.

    Args:
        directory: A checkpoint.
        dtype: The compute dtype, or None for the checkpoint's own.
        tokens: Tokens to generate per turn. The slower transformers backend generates a quarter as many.
        context: The prompt length in tokens.
        turns: The number of turns to take the median over.
        progress: Receives progress messages.
        device: The native backend's device, see `load_model`. The roofline always refers to host memory.
    """
    checkpoint = Checkpoint.open(directory)
    progress("loading")
    models: dict[Decode, LoadedModel] = {}
    for path in ("lean", "generic"):
        lean = path == "lean"
        model = load_model(checkpoint, dtype, "auto" if lean else "generic", device if lean else None)
        if path == "generic" or model.native is not None:
            models[path] = model
    generic = models["generic"]
    pool = resident_pool(generic, checkpoint)
    prompt = tuple(3 + 7 * i % min(250, generic.vocabulary_size - 3) for i in range(context))
    rates, texts, read = trio.run(_in_turns, models, pool, prompt, tokens, turns, progress)
    one = texts["generic"]
    other = texts.get("lean", [])
    agree = next((i for i, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1]), len(one))
    return DecodeFigure(
        model=directory.name,
        dtype=str(generic.dtype).removeprefix("torch."),
        tokens=tokens,
        context=context,
        lean=median(rates["lean"]) if "lean" in rates else None,
        generic=median(rates["generic"]),
        token_bytes=token_bytes(generic),
        read=read,
        agree=agree if other else 0,
        compared=min(len(one), len(other)),
    )


async def _in_turns(
    models: dict[Decode, LoadedModel],
    pool: ExpertPool,
    prompt: tuple[int, ...],
    tokens: int,
    turns: int,
    progress: Progress,
) -> tuple[dict[Decode, list[float]], dict[Decode, list[int]], float]:
    read = readers()
    rates: dict[Decode, list[float]] = {path: [] for path in models}
    texts: dict[Decode, list[int]] = {}
    bandwidths: dict[str, list[float]] = {name: [] for name in read}
    for turn in range(turns + 1):
        progress(f"turn {turn} of {turns}" if turn else "warming up")
        for path, model in models.items():
            async with open_engine(model, pool, limits=EngineLimits(drafts=OFF)) as engine:
                count = tokens if path == "lean" else max(2, tokens // 4)
                texts[path], stats = await write_text(engine, prompt, count)
            if turn:
                rates[path].append(stats.decode_tokens / stats.decode_s)
        for name, measure in read.items():
            figure = measure()
            if turn:
                bandwidths[name].append(figure)
    return rates, texts, max(median(figures) for figures in bandwidths.values())


def resident_pool(model: LoadedModel, checkpoint: Checkpoint) -> ExpertPool:
    """Load all experts of a model, with one thread per CPU."""
    pool = ExpertPool(1 << 50)
    with ThreadPoolExecutor(os.cpu_count()) as workers:
        loaded = workers.map(lambda expert: model.load_expert(checkpoint, expert), model.experts)
        for expert, weights in zip(model.experts, loaded, strict=True):
            pool.add(expert, weights)
    return pool


async def write_text(
    engine: Engine, prompt: tuple[int, ...], tokens: int, **sampling: Any
) -> tuple[list[int], GenerationStats]:
    """Generate ``tokens`` tokens, greedily unless ``sampling`` differs. Returns them with the statistics."""
    request = GenerationRequest(
        prompt_ids=prompt, sampling=SamplingParams(max_tokens=tokens, ignore_eos=True, **sampling)
    )
    ids: list[int] = []
    async with engine.generate(request) as events:
        async for event in events:
            if isinstance(event, TokenEvent):
                ids.append(event.token_id)
            elif isinstance(event, FinishEvent):
                return ids, event.stats
    raise AssertionError("no finish event")


def token_bytes(model: LoadedModel) -> int:
    """Return the bytes of weights that a decode step reads: the trunk without embeddings, head and chosen experts."""
    each = [(layer.top_k or 0) * size for layer, size in zip(model.layers, model.expert_bytes, strict=True)]
    if (native := model.native) is not None:
        layers = zip(native.moe, native.visits, strict=True)
        return native.token_trunk_bytes + sum(visits * each[moe] for moe, visits in layers if moe >= 0)
    experts = sum(each)
    trunk = {parameter.data_ptr(): parameter.nbytes for parameter in model.trunk.parameters()}
    embedding = model.trunk.get_input_embeddings().weight  # type: ignore[operator]
    head = model.trunk.get_output_embeddings().weight  # type: ignore[operator]
    if embedding.data_ptr() != head.data_ptr():
        del trunk[embedding.data_ptr()]
    return sum(trunk.values()) + experts


def decode_table(figures: list[DecodeFigure]) -> str:
    """Format the results as a Markdown table."""
    columns = (
        "native, tok/s",
        "transformers, tok/s",
        "native / transformers",
        "roofline, tok/s",
        "native / roofline",
        "same tokens",
    )
    lines = [f"| model | dtype | context | {' | '.join(columns)} |", "|---" * (3 + len(columns)) + "|"]
    for f in figures:
        head = f"| {f.model} | {f.dtype} | {f.context} "
        roof = f"{f.roofline:,.0f}"
        if f.lean is None:
            lines.append(f"{head}| | {f.generic:,.1f} | | {roof} | | |")
        else:
            lines.append(
                f"{head}| {f.lean:,.1f} | {f.generic:,.1f} | {f.lean / f.generic:.1f} | {roof} "
                f"| {f.lean / f.roofline:.2f} | {f.agree} of {f.compared} |"
            )
    return "\n".join(lines)


WRITTEN = 32
"""Tokens generated per turn."""

_WARMING = 64
"""The maximum length of the warm-up prompt in tokens. Long prompts take llama.cpp minutes."""


class LlamaFigure(msgspec.Struct, frozen=True):
    """One comparison with another program, as medians over the turns.

    Attributes:
        file: The model's file name without its extension.
        threads: The number of threads that each program used.
        what: ``read`` for prefill, ``write`` for decode.
        tokens: The prompt length.
        ours: meshmoe's tokens/s.
        theirs: The other program's tokens/s.
        bandwidth_share: The bytes of weights and KV cache that meshmoe decodes per second, as a fraction of what that
            many threads can read from memory. None for prefill, and on a GPU.
        program: llama.cpp or ik_llama.cpp.
        setting: The main options of that program's fastest run.
    """

    file: str
    threads: int
    what: str
    tokens: int
    ours: float
    theirs: float
    bandwidth_share: float | None = None
    program: str = LLAMA
    setting: str = ""


def quantised(directory: Path, kind: str, program: Path, converter: Path, into: Path) -> Path:
    """Convert a checkpoint to GGUF the way publishers do, with llama.cpp's converter and ``llama-quantize``.

    Args:
        directory: The checkpoint.
        kind: The quantization format, such as ``Q4_0``.
        program: The path of ``llama-bench``. ``llama-quantize`` must be in the same directory.
        converter: The path of ``convert_hf_to_gguf.py`` in llama.cpp's sources.
        into: The output directory. A conversion made for another format is reused.

    Raises:
        ConfigError: The converter or the quantizer failed.
    """
    whole = into / "BF16.gguf"
    file = into / f"{directory.name}-{kind}.gguf"
    commands = [[str(program.with_name("llama-quantize")), str(whole), str(file), kind]]
    if not whole.exists():
        convert = [sys.executable, str(converter), str(directory), "--outtype", "bf16", "--outfile", str(whole)]
        commands.insert(0, convert)
    for command in commands:
        try:
            subprocess.run(command, capture_output=True, text=True, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            told = (getattr(error, "stderr", "") or str(error)).strip().splitlines()[-1]
            raise ConfigError(f"{' '.join(command[:2])} could not convert {directory} to GGUF: {told}") from None
    return file


def measure_llama(
    model_path: Path,
    program: Path | Sequence[Sequence[str]],
    threads: int | Sequence[int],
    lengths: tuple[int, ...],
    turns: int,
    progress: Progress,
    device: str = "cpu",
    *,
    contexts: Sequence[int] = (),
    options: Sequence[str] = (),
) -> list[LlamaFigure]:
    """Measure one file. The programs alternate case by case, and each case covers all thread counts.

    Args:
        model_path: A GGUF file.
        program: The ``llama-bench`` of llama.cpp or ik_llama.cpp, or several as commands with their own options.
        threads: The numbers of threads for each program.
        lengths: The prompt lengths at which prefill and decode are measured.
        turns: The number of turns to take the median over, after one warm-up prompt.
        progress: Receives progress messages.
        device: See `load_model`. With a GPU, the other programs also run all layers on it.
        contexts: The prompt lengths at which only decode is measured. See `LlamaRunner.decode`.
        options: More arguments for every program. If they multiply its cases, the fastest counts.

    Raises:
        ConfigError: A program failed.
        CheckpointError: The file cannot be loaded.
    """
    counts = sorted({threads} if isinstance(threads, int) else set(threads), reverse=True)
    depths = sorted({*lengths, *contexts})
    checkpoint = Checkpoint.open(model_path)
    progress("loading")
    model = load_model(checkpoint, device=device)
    pool = resident_pool(model, checkpoint)
    commands = [[str(program)]] if isinstance(program, os.PathLike) else program
    runners = [LlamaRunner([*one, *options], model_path, progress, on_gpu=bool(model.gpus)) for one in commands]
    bandwidths = {} if model.gpus else {count: read_bandwidth(count) for count in counts}

    async def main() -> list[LlamaFigure]:
        figures = []
        room_bytes = 2 * model.cache.bytes_for(depths[-1] + 2 * WRITTEN)
        limits = EngineLimits(threads=counts[0], drafts=OFF, kv_cache_bytes=room_bytes)
        async with open_engine(model, pool, limits=limits) as engine:
            await write_text(engine, _prompt(model, min(depths[0], _WARMING), "warming"), WRITTEN + 1)
            cases = [*(("read", length) for length in lengths), *(("write", depth) for depth in depths)]
            for what, tokens in cases:
                progress(_case_name(what, tokens))
                ours = await _ours(engine, what, tokens, counts, turns)
                theirs = [await trio.to_thread.run_sync(_theirs, one, what, tokens, counts, turns) for one in runners]
                read_bytes = token_bytes(model) + model.cache.bytes_for(tokens)
                for count in reversed(counts):
                    case = model_path.stem, count, what, tokens
                    share = ours[count] * read_bytes / bandwidths[count] if bandwidths and what == "write" else None
                    for runner, speeds in zip(runners, theirs, strict=True):
                        rate, setting = speeds[count]
                        figures.append(LlamaFigure(*case, ours[count], rate, share, runner.project, setting))
        return figures

    return trio.run(main)


def _prompt(model: LoadedModel, length: int, seed: str) -> tuple[int, ...]:
    rng = random.Random(f"{length} {seed}")
    return tuple(rng.randrange(3, model.vocabulary_size) for _ in range(length))


async def _ours(engine: Engine, what: str, tokens: int, counts: Sequence[int], turns: int) -> dict[int, float]:
    """Return meshmoe's median tokens/s by thread count. ``counts`` begins with the largest."""
    rates: dict[int, list[float]] = {count: [] for count in counts}
    for turn in range(turns):
        for count in counts:
            engine.backend.threads.use(count)
            if what == "read":  # a new prompt each time, so that prefix caching does not skip the prefill
                _, stats = await write_text(engine, _prompt(engine.model, tokens, f"{count} {turn}"), 1)
                rates[count].append(tokens / stats.prefill_s)
            else:  # the same prompt each time, so that it does
                _, stats = await write_text(engine, _prompt(engine.model, tokens, "context"), WRITTEN + 1)
                rates[count].append(stats.decode_tokens / stats.decode_s)
    return {count: median(figures) for count, figures in rates.items()}


def _theirs(runner: LlamaRunner, what: str, tokens: int, counts: Sequence[int], turns: int) -> dict[int, BestSpeed]:
    if what == "read":
        return runner.prefill(tokens, counts, turns)
    return runner.decode(tokens, WRITTEN, counts, turns)


def _case_name(what: str, tokens: int) -> str:
    return f"prefill of {tokens:,} tokens" if what == "read" else f"decode after {tokens:,} tokens"


def llama_table(figures: list[LlamaFigure]) -> str:
    """Format the results as a Markdown table."""
    lines = [
        "| model | threads | | meshmoe, tok/s | other, tok/s | ratio | meshmoe / memory bandwidth | other program |",
        "|---" * 8 + "|",
    ]
    for f in figures:
        speeds = f"{f.ours:,.1f} | {f.theirs:,.1f} | {f.ours / f.theirs:.2f}"
        share = "" if f.bandwidth_share is None else f"{f.bandwidth_share:.0%}"
        other = f"{f.program} {f.setting}".strip()
        lines.append(f"| {f.file} | {f.threads} | {_case_name(f.what, f.tokens)} | {speeds} | {share} | {other} |")
    return "\n".join(lines)
