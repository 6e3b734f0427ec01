"""Speculative decoding for every combination of link and redundancy, with planned placements and modeled link times.

Three nodes, each with its own domain, hold what the placement policy gives them. The real engine generates each node's
requests in every draft mode. Remote experts are computed by a second engine that holds everything. The link is modeled
rather than waited for: a call costs its round trip, the handling at both ends, and the transfer time of its bytes.

The node's own compute is counted in CPU time. Other work on the machine therefore hardly affects the results, and the
``auto`` mode decides by the same clock that it is scored by. Two effects are not modeled: local experts being computed
while a call is in flight, and other nodes being busy.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from time import thread_time
from typing import NamedTuple

import msgspec
import numpy as np
import trio
from torch import Tensor

from meshmoe.api.streaming import report
from meshmoe.compat.retired.bench.drafts import part_of
from meshmoe.core.config import LinkShape
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine, EngineLimits, open_engine
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.engine.remote_interface import LayerCall
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.bench.cpu.decode import resident_pool, write_text
from meshmoe.lab.bench.placement.compare import CALL_S, KINDS, Cell, setting_of_cell
from meshmoe.lab.bench.turns import Progress, short_prompt
from meshmoe.lab.plan.forecast import placements
from meshmoe.lab.plan.recorded import load_recorded
from meshmoe.lab.topology import LINK_PRESETS
from meshmoe.model.checkpoint import Checkpoint

_BEGINNING_TOKENS = 24
"""Tokens sampled at random before each request. A small model's greedy output soon repeats, which favors drafts."""

_WARM_TEXTS = 2
"""Warm-up requests per node, during which ``auto`` learns how long forward passes take."""


_IDLE_LOOK_S = 0.0001


class DraftCell(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one draft mode in one cell, over the requests of all nodes.

    Attributes:
        link: A key of `LINK_PRESETS`.
        redundancy: The total expert capacity of all nodes divided by the model's experts.
        policy: The placement policy.
        mode: The speculative decoding mode.
        tokens_per_s: Decoded tokens per second of modeled time.
        own_ms: CPU time per token.
        link_ms: The modeled time of remote calls per token.
        rounds_per_token: Network rounds per decoded token.
        tokens_per_pass: Tokens produced per forward pass through the mesh.
        drafted_per_pass: Draft tokens per forward pass (K).
        acceptance: The share of draft tokens that were accepted, or None if there were none.
        same: Whether all outputs matched those of a single node.
    """

    link: str
    redundancy: float
    policy: str
    mode: str
    tokens_per_s: float
    own_ms: float
    link_ms: float
    rounds_per_token: float
    tokens_per_pass: float
    drafted_per_pass: float
    acceptance: float | None
    same: bool


class _Reckoned:
    """An emulated peer with all experts. It adds the link's time to a virtual clock instead of waiting."""

    def __init__(self, engine: Engine, link: LinkShape) -> None:
        self._engine = engine
        self._link = link
        self._random = random.Random(0)
        self.link_s = 0.0
        self.decode_s = 0.0
        self.node: Engine | None = None

    def now_s(self) -> float:
        """Return the modeled time. Must be called on the node's compute thread."""
        return thread_time() + self.link_s

    async def compute(self, call: LayerCall) -> dict[int, Tensor]:
        outputs = await self._engine.answer(call, deadline=trio.current_time() + 60.0)
        sent = len({number for numbers in call.rows.values() for number in numbers})
        row_bytes = call.hidden.shape[1] * call.hidden.element_size()
        jitter_s = self._link.jitter_s * (self._random.random() + self._random.random())
        wire_s = (sent + sum(map(len, call.rows.values()))) * row_bytes / self._link.rate_bytes_per_s
        took_s = self._link.rtt_s + jitter_s + CALL_S + wire_s
        # The node must already be waiting, or it would attribute the link's time to its own experts.
        while self.node is not None and not self.node.compute.job_loop.idle:  # noqa: ASYNC110  # the thread tells nobody
            await trio.sleep(_IDLE_LOOK_S)
        self.link_s += took_s
        self.decode_s += took_s if call.decode else 0.0
        return outputs


@dataclass(frozen=True)
class _AskedText:
    prompt: tuple[int, ...]
    right: tuple[int, ...]


@dataclass(frozen=True)
class DraftCells:
    """Which cells to measure, and how.

    Attributes:
        links: Names of presets.
        redundancies: See `DraftCell`.
        policies: Names of placement policies.
        modes: Values of `meshmoe join --drafts`.
        texts: Requests per node, not counting the warm-up.
        tokens: Tokens to generate per request.
    """

    links: Sequence[str]
    redundancies: Sequence[float]
    policies: Sequence[str]
    modes: Sequence[str]
    texts: int
    tokens: int


def measure_draft_cells(directory: Path, trace: str, wanted: DraftCells, progress: Progress) -> list[DraftCell]:
    """Measure every mode in every cell.

    Args:
        directory: The checkpoint that ``trace`` was recorded with. The native backend must support its family.
        trace: The recorded routing that placements are fitted to.
        wanted: The cells.
        progress: Receives progress messages.
    """
    checkpoint = Checkpoint.open(directory)
    progress("loading")
    model = load_model(checkpoint, decode="lean")
    whole = resident_pool(model, checkpoint)
    return trio.run(_measure, model, whole, trace, wanted, progress)


async def _measure(
    model: LoadedModel, whole: ExpertPool, trace: str, wanted: DraftCells, progress: Progress
) -> list[DraftCell]:
    recorded = load_recorded(trace)
    found = []
    texts = range(_WARM_TEXTS + wanted.texts)
    async with open_engine(model, whole, limits=EngineLimits(drafts=OFF)) as alone:
        asked = [[await _text(alone, kind, number, wanted.tokens) for number in texts] for kind in KINDS]
        for redundancy in wanted.redundancies:
            for link in wanted.links:
                found_by = placements(setting_of_cell(recorded, Cell(trace, redundancy, "equal", link)))
                for policy in wanted.policies:
                    pools = [part_of(whole, np.argwhere(held).tolist()) for held in found_by[policy]]
                    for mode in wanted.modes:
                        progress(f"redundancy {redundancy:g}, {link}, {policy}, drafts {mode}")
                        of = _Cell(link, redundancy, policy, mode)
                        found.append(await _measure_cell(model, pools, alone, asked, of))
    return found


class _Cell(NamedTuple):
    link: str
    redundancy: float
    policy: str
    mode: str


async def _measure_cell(
    model: LoadedModel,
    pools: Sequence[ExpertPool],
    alone: Engine,
    asked: Sequence[Sequence[_AskedText]],
    cell: _Cell,
) -> DraftCell:
    finished = list[GenerationStats]()
    same = True
    link_s = 0.0
    for pool, texts in zip(pools, asked, strict=True):
        far = _Reckoned(alone, LINK_PRESETS[cell.link])
        limits = EngineLimits(drafts=parse_draft_mode(cell.mode))
        async with open_engine(model, pool, far, limits, far.now_s) as engine:
            far.node = engine
            for number, text in enumerate(texts):
                before_s = far.decode_s
                written, stats = await write_text(engine, text.prompt, len(text.right))
                same &= tuple(written) == text.right
                if number >= _WARM_TEXTS:
                    finished.append(stats)
                    link_s += far.decode_s - before_s
    told = report(finished)
    decode_s = sum(stats.decode_s for stats in finished)
    return DraftCell(
        **cell._asdict(),
        tokens_per_s=told.decode_tokens / decode_s,
        own_ms=1e3 * (decode_s - link_s) / told.decode_tokens,
        link_ms=1e3 * link_s / told.decode_tokens,
        rounds_per_token=told.rounds_per_token,
        tokens_per_pass=told.tokens_per_pass,
        drafted_per_pass=told.drafted_per_pass,
        acceptance=told.acceptance,
        same=same,
    )


async def _text(alone: Engine, kind: str, number: int, tokens: int) -> _AskedText:
    opening = tuple(alone.model.tokenizer(short_prompt(kind, number)).input_ids)
    drawn, _ = await write_text(alone, opening, _BEGINNING_TOKENS, temperature=1.0, seed=number)
    prompt = (*opening, *drawn)
    return _AskedText(prompt, tuple((await write_text(alone, prompt, tokens))[0]))


def draft_cells_table(cells: Sequence[DraftCell]) -> str:
    """Format the results as a Markdown table. A second table compares ``auto`` with ``off`` and the best other mode."""
    columns = ("tok/s", "speedup", "own ms", "link ms", "rounds/token", "tokens/pass", "K", "accepted", "same text")
    lines = [f"| redundancy | link | placed by | drafts | {' | '.join(columns)} |", "|---" * (4 + len(columns)) + "|"]
    for c in cells:
        figures = (
            f"{c.tokens_per_s:.1f}",
            _ratio(c.tokens_per_s, _rate(cells, c, "off")),
            f"{c.own_ms:.2f} | {c.link_ms:.2f} | {c.rounds_per_token:.2f} | {c.tokens_per_pass:.2f}",
            f"{c.drafted_per_pass:.2f}",
            "" if c.acceptance is None else f"{c.acceptance:.0%}",
            "yes" if c.same else "no",
        )
        lines.append(f"| {c.redundancy:g} | {c.link} | {c.policy} | {c.mode} | {' | '.join(figures)} |")
    autos = [c for c in cells if c.mode == "auto"]
    if autos:
        lines += ["", "| redundancy | link | placed by | best other | auto / best | auto / off |", "|---" * 6 + "|"]
    for auto in autos:
        others = [c for c in cells if _place(c) == _place(auto) and c is not auto]
        if others:
            best = max(others, key=lambda c: c.tokens_per_s)
            ratios = (_ratio(auto.tokens_per_s, base) for base in (best.tokens_per_s, _rate(cells, auto, "off")))
            lines.append(f"| {auto.redundancy:g} | {auto.link} | {auto.policy} | {best.mode} | {' | '.join(ratios)} |")
    return "\n".join(lines)


def _rate(cells: Sequence[DraftCell], like: DraftCell, mode: str) -> float | None:
    return next((c.tokens_per_s for c in cells if _place(c) == _place(like) and c.mode == mode), None)


def _place(cell: DraftCell) -> tuple[str, float, str]:
    return cell.link, cell.redundancy, cell.policy


def _ratio(rate: float, base: float | None) -> str:
    return "" if base is None else f"{rate / base:.2f}"
