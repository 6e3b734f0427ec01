"""Speculative decoding against plain decoding, for one node that holds a share of the experts, in one process.

The remote side is a second engine with every expert, and each reply takes at least the link's round trip. This leaves
out the cost of the wire and of the peer's queue (`meshmoe bench mesh` includes them), so it isolates the cost of
network rounds. The node holds either the experts that its prompts use most in each layer (*spread*) or whole layers
(*layers*). The former gives better drafts, and the latter needs fewer rounds per forward pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Literal

import msgspec
import numpy as np
import trio
from torch import Tensor

from meshmoe.api.streaming import report
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine, EngineLimits, open_engine
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.engine.remote_interface import LayerCall
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.bench.cpu.decode import resident_pool, write_text
from meshmoe.lab.bench.turns import Progress
from meshmoe.model.checkpoint import Checkpoint

Held = Literal["spread", "layers"]

PROMPTS = (
    "The server process is started by the administrator. When a client connects, it",
    "def read_lines(path):\n    with open(path) as file:\n        for line in",
    "lantern, noun: a lamp with",
)

_WARM_TOKENS = 48
"""Tokens generated before the measurement, so that ``auto`` has measured the link."""


class DraftFigure(msgspec.Struct, frozen=True, kw_only=True):
    """Sums and medians over the prompts.

    Attributes:
        rtt_ms: The link's round-trip time.
        held: Which experts the node holds.
        mode: The speculative decoding mode.
        tokens_per_s: The decode throughput of one stream, as the median over the turns.
        rounds_per_token: Network rounds per decoded token.
        tokens_per_pass: Tokens produced per forward pass through the mesh.
        acceptance: The share of draft tokens that were accepted, or None if there were none.
        same: Whether all outputs matched those generated without drafts.
    """

    rtt_ms: float
    held: Held
    mode: str
    tokens_per_s: float
    rounds_per_token: float
    tokens_per_pass: float
    acceptance: float | None
    same: bool


class _Far:
    """An emulated peer that holds all experts behind a link."""

    def __init__(self, engine: Engine, rtt_s: float) -> None:
        self._engine = engine
        self._rtt_s = rtt_s

    async def compute(self, call: LayerCall) -> dict[int, Tensor]:
        arrives_s = trio.current_time() + self._rtt_s
        outputs = await self._engine.answer(call, deadline=trio.current_time() + 60.0)
        await trio.sleep_until(max(arrives_s, trio.current_time()))
        return outputs


def measure_drafts(
    directory: Path,
    *,
    share: float,
    rtts_ms: Sequence[float],
    modes: Sequence[str],
    tokens: int,
    turns: int,
    progress: Progress,
) -> list[DraftFigure]:
    """Measure every mode on every link, in turns.

    Args:
        directory: A checkpoint of a family that the native backend supports.
        share: The share of the experts that the node holds.
        rtts_ms: The round-trip times to measure.
        modes: Values of `meshmoe join --drafts`.
        tokens: Tokens to generate per prompt.
        turns: The number of turns to take the median over.
        progress: Receives progress messages.
    """
    checkpoint = Checkpoint.open(directory)
    progress("loading")
    model = load_model(checkpoint, decode="lean")
    whole = resident_pool(model, checkpoint)
    prompts = [tuple(model.tokenizer(text).input_ids) for text in PROMPTS]

    async def measure() -> list[DraftFigure]:
        figures = []
        async with open_engine(model, whole, limits=EngineLimits(drafts=OFF)) as far:
            pools = []
            for prompt in prompts:
                far.routing.take()
                await write_text(far, prompt, 256)
                sets = np.concatenate([step.sets for step in far.routing.take() if step.decode])
                called = (sets[:, at].ravel() for at in range(len(model.layers)))
                used = [
                    np.bincount(experts[experts >= 0], minlength=layer.n_experts)
                    for experts, layer in zip(called, model.layers, strict=True)
                ]
                pools.append({held: _pool(model, whole, used, share, held) for held in ("spread", "layers")})
            texts = [(await write_text(far, prompt, tokens))[0] for prompt in prompts]
            for rtt_ms in rtts_ms:
                for held in ("spread", "layers"):
                    progress(f"{rtt_ms:g} ms, {held}")
                    rates: dict[str, list[float]] = {mode: [] for mode in modes}
                    stats: dict[str, list[GenerationStats]] = {mode: [] for mode in modes}
                    same = dict.fromkeys(modes, True)
                    for _ in range(turns):
                        for mode in modes:
                            took_s = 0.0
                            for prompt, pool, text in zip(prompts, pools, texts, strict=True):
                                limits = EngineLimits(drafts=parse_draft_mode(mode))
                                async with open_engine(model, pool[held], _Far(far, rtt_ms / 1e3), limits) as engine:
                                    await write_text(engine, prompt, _WARM_TOKENS)
                                    found, finished = await write_text(engine, prompt, tokens)
                                took_s += finished.decode_s
                                same[mode] &= found == text
                                stats[mode].append(finished)
                            rates[mode].append((tokens - 1) * len(prompts) / took_s)
                    figures += [_figure(rtt_ms, held, mode, rates[mode], stats[mode], same[mode]) for mode in modes]
        return figures

    return trio.run(measure)


def _figure(
    rtt_ms: float, held: Held, mode: str, rates: list[float], stats: list[GenerationStats], same: bool
) -> DraftFigure:
    told = report(stats)
    return DraftFigure(
        rtt_ms=rtt_ms,
        held=held,
        mode=mode,
        tokens_per_s=median(rates),
        rounds_per_token=told.rounds_per_token,
        tokens_per_pass=told.tokens_per_pass,
        acceptance=told.acceptance,
        same=same,
    )


def _pool(model: LoadedModel, whole: ExpertPool, used: Sequence[object], share: float, held: Held) -> ExpertPool:
    """Build a pool with a share of the experts: the most used of each layer, or whole layers and one partial layer."""
    places = list[tuple[int, int]]()
    left = round(share * len(model.experts))
    for at, layer in enumerate(model.layers):
        order = [int(index) for index in used[at].argsort()[::-1]]  # type: ignore[attr-defined]  # arrays
        count = round(share * layer.n_experts) if held == "spread" else min(left, layer.n_experts)
        left -= count
        places += [(at, index) for index in order[:count]]
    return part_of(whole, places)


def part_of(whole: ExpertPool, places: Sequence[Sequence[int]]) -> ExpertPool:
    """Build a pool with some experts of another, each given by its layer and its index."""
    pool = ExpertPool(1 << 50)
    for layer, index in places:
        weights = whole.get(ExpertId(layer, index))
        assert weights is not None
        pool.add(ExpertId(layer, index), weights)
    return pool


def drafts_table(figures: Sequence[DraftFigure]) -> str:
    """Format the results as a Markdown table. The speedup is relative to the same holdings without drafts."""
    columns = ("tok/s", "speedup", "rounds/token", "tokens/pass", "accepted", "same text")
    lines = [f"| RTT | holds | drafts | {' | '.join(columns)} |", "|---" * (3 + len(columns)) + "|"]
    off = {(f.rtt_ms, f.held): f.tokens_per_s for f in figures if f.mode == "off"}
    for f in figures:
        base = off.get((f.rtt_ms, f.held))
        times = f"{f.tokens_per_s / base:.2f}" if base else ""
        right = "" if f.acceptance is None else f"{f.acceptance:.0%}"
        lines.append(
            f"| {f.rtt_ms:g} ms | {f.held} | {f.mode} | {f.tokens_per_s:.1f} | {times} | {f.rounds_per_token:.2f} "
            f"| {f.tokens_per_pass:.2f} | {right} | {'yes' if f.same else 'no'} |"
        )
    return "\n".join(lines)
