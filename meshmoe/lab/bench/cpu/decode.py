"""Times an engine's requests. The row ``backends`` of ``meshmoe bench kernels`` does so on both backends."""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from time import perf_counter
from uuid import uuid4

import msgspec
import trio

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.engine.speculative import OFF
from meshmoe.lab.bench.cpu.bandwidth import read_bandwidth
from meshmoe.lab.bench.output import show_progress, table
from meshmoe.model.checkpoint import Checkpoint

_PROMPT_TOKENS = 16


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
        read: The memory's read bandwidth, in bytes/s.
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

    def __str__(self) -> str:
        roofline = self.read / self.token_bytes  # the speed if only reading the weights took time
        cells = {"model": self.model, "dtype": self.dtype, "context": str(self.context)}
        cells["transformers, tok/s"] = f"{self.generic:,.1f}"
        cells["roofline, tok/s"] = f"{roofline:,.0f}"
        if self.lean is not None:
            cells["native, tok/s"] = f"{self.lean:,.1f}"
            cells["native / transformers"] = f"{self.lean / self.generic:.1f}"
            cells["native / roofline"] = f"{self.lean / roofline:.2f}"
            cells["same tokens"] = f"{self.agree} of {self.compared}"
        return table(list(cells), [list(cells.values())])


def measure_decode(directory: Path, tokens: int, turns: int, device: str) -> DecodeFigure:
    """Measure one model on both backends, in turns.

    Args:
        directory: A checkpoint.
        tokens: Tokens to generate per turn. The slower transformers backend generates a quarter as many.
        turns: The number of turns to take the median over.
        device: The native backend's device, see `load_model`. The roofline always refers to host memory.
    """
    checkpoint = Checkpoint.open(directory)
    show_progress("loading")
    lean = load_model(checkpoint, device=device)
    generic = load_model(checkpoint, decode="generic")
    pool = resident_pool(generic, checkpoint)
    prompt = [3 + 7 * at % min(250, generic.vocabulary_size - 3) for at in range(_PROMPT_TOKENS)]

    async def generate(model: LoadedModel, count: int, rates: list[float]) -> list[int]:
        async with open_engine(model, pool, limits=EngineLimits(drafts=OFF)) as engine:
            times, ids = await timed_tokens(engine, SamplingParams(), [prompt], count)
        rates.append(decode_rate(times))
        return ids

    lean_rates: list[float] = []
    generic_rates: list[float] = []
    for turn in range(turns + 1):
        show_progress(f"turn {turn} of {turns}" if turn else "warming up")
        lean_ids = [] if lean.native is None else trio.run(generate, lean, tokens, lean_rates)
        generic_ids = trio.run(generate, generic, max(2, tokens // 4), generic_rates)
    equal = [ours == theirs for ours, theirs in zip(lean_ids, generic_ids, strict=False)]
    return DecodeFigure(
        model=directory.name,
        dtype=str(generic.dtype).removeprefix("torch."),
        tokens=tokens,
        context=_PROMPT_TOKENS,
        lean=median(lean_rates[1:]) if lean_rates else None,
        generic=median(generic_rates[1:]),
        token_bytes=token_bytes(generic),
        read=read_bandwidth(1),
        agree=len(equal) if all(equal) else equal.index(False),
        compared=len(equal),
    )


def resident_pool(model: LoadedModel, checkpoint: Checkpoint) -> ExpertPool:
    """Load all experts of a model, with one thread per CPU."""
    pool = ExpertPool(1 << 50)
    with ThreadPoolExecutor(os.cpu_count()) as workers:
        loaded = workers.map(lambda expert: model.load_expert(checkpoint, expert), model.experts)
        for expert, weights in zip(model.experts, loaded, strict=True):
            pool.add(expert, weights)
    return pool


async def timed_tokens(
    engine: Engine, how: SamplingParams, prompts: list[list[int]], written: int, salt: str = ""
) -> tuple[list[list[float]], list[int]]:
    """Run concurrent requests. Returns the seconds at which each one's tokens arrived, and all tokens.

    Only calls with the same ``salt`` share a prefix cache.
    """
    sampling = msgspec.structs.replace(how, max_tokens=written, ignore_eos=True)
    times = [list[float]() for _ in prompts]
    generated = list[int]()
    began_s = perf_counter()

    async def write(prompt: list[int], own: list[float]) -> None:
        # With a salt of its own, a repeated prompt is prefilled again, so that the MTP layer sees it.
        request = GenerationRequest(prompt_ids=tuple(prompt), sampling=sampling, cache_salt=salt or uuid4().hex)
        async with engine.generate(request) as events:
            async for event in events:
                if isinstance(event, TokenEvent):
                    own.append(perf_counter() - began_s)
                    generated.append(event.token_id)

    async with trio.open_nursery() as nursery:
        for pair in zip(prompts, times, strict=True):
            nursery.start_soon(write, *pair)
    return times, generated


def decode_rate(times: Sequence[Sequence[float]]) -> float:
    """Compute tokens/s from token arrival times, from when all requests had started until all had finished."""
    begin = max(own[0] for own in times)
    end = max(own[-1] for own in times)
    begin = begin if begin < end else 0.0
    return sum(at > begin for own in times for at in own) / (end - begin)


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
