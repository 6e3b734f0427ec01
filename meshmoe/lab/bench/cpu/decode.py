"""The row ``backends`` of ``meshmoe bench kernels``: decode on both backends, against the roofline."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
import torch
import trio

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import FinishEvent, GenerationRequest, GenerationStats, SamplingParams, TokenEvent
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import Decode, LoadedModel, load_model
from meshmoe.engine.speculative import OFF
from meshmoe.lab.bench.cpu.bandwidth import readers
from meshmoe.lab.bench.output import Progress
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
