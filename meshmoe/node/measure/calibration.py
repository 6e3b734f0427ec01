"""Measures how fast this node computes. Placement and routing use the results.

Three things are timed on the resident weights: a single expert, the experts of one layer after another, and whole
layers. The last two read memory as serving does. They are needed because an expert that is called repeatedly comes from
the CPU's caches, twice as fast as from memory.

The shortest time of many calls, made at several moments, is the one that counts. A machine that is starting or fetching
weights is busy, and other work can only make a call slower. So measurements are provisional until one has been made on
an idle machine, and that one is the last.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import cycle, islice, pairwise
from statistics import median
from typing import NamedTuple

import torch
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import NoBlocksError, Row
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.mesh.placement.cost.inputs import COMPACT_SLOWER
from meshmoe.network.peers import Peers
from meshmoe.node.measure.cpu_contention import CpuTimes, read_cpu_times, taken_percent

logger = logging.getLogger(__name__)

_SAMPLED_MAX = 4096
"""The most experts among which those to time are chosen. It leaves more in each layer than a token uses."""

TRIES = 7
MOMENTS = 3
PAUSE_S = 0.3
"""Pause between two moments of measurement."""

_FILLING_S = 10.0
_FILLED_BYTES = 256 << 20
"""The first measurement waits for a whole layer, or for more experts than the CPU's caches hold, but not for longer."""

_IDLE_S = 1.0
"""A machine is idle if neither requests nor other programs have used its cores for this long."""

_AGAIN_S_MAX = 128.0
"""The longest pause after a measurement that has failed or was disturbed. Pauses double until then."""

_POLL_S = 0.25
"""The interval at which a waiting measurement checks whether weights still move."""

_LOADED_S = 1.0
"""A node has loaded its experts when none has arrived for this long."""

TOKENS = 5
"""Number of tokens for which layers are timed at each moment."""

_ROWS = 16
"""Number of prefill rows with which each expert is timed."""

_LAYERS_MAX = 8
"""Number of layers timed at once: more than the caches hold, but only a short wait for concurrent requests."""

TRIAL_ERRORS = MeshmoeError, NoBlocksError, MemoryError, PipelineError
"""Work that serves no request fails if an expert is dropped meanwhile, the node is busy, or its GPU has failed."""


class ExpertTimes(NamedTuple):
    """The shortest measured compute times, in seconds.

    Attributes:
        call_s: One call of one expert for one row, including the handoff to the compute thread and back.
        byte_s: Time per byte of expert weights in RAM, for one row.
        layer_s: One whole layer for one row; infinite if no layer is fully resident.
        gpu_byte_s: Time per byte of expert weights on a GPU, for one row; infinite if there are none.
        row_byte_s: Time per byte and per row in a batch of many rows, on the faster device.
    """

    call_s: float
    byte_s: float
    layer_s: float = math.inf
    gpu_byte_s: float = math.inf
    row_byte_s: float = math.inf

    def least(self, other: ExpertTimes) -> ExpertTimes:
        """Combine two measurements by taking the minimum of each time, which is the less disturbed one."""
        return ExpertTimes(*map(min, self, other))


class Measurement(NamedTuple):
    """The times, and whether nothing has disturbed them."""

    times: ExpertTimes
    is_final: bool = False


async def provisional_times(engine: Engine, peers: Peers, is_moving: Callable[[], bool]) -> AsyncIterator[ExpertTimes]:
    """Yield the times as soon as this node has experts, even if requests are running, because routes wait for them.

    Weights that move make a measurement several times too slow, and routes would then avoid this node. So one that was
    disturbed is repeated when this node's experts have arrived, and again when the peers' have.
    """
    while not engine.pool.used_bytes:
        await peers.wait_changed()
    with trio.move_on_after(_FILLING_S):
        while engine.pool.used_bytes < _FILLED_BYTES and not whole_run(engine):
            await peers.wait_changed()
    while not peers.serving():  # A lone node has no routes to choose, and its first response should not wait.
        await trio.sleep(_IDLE_S)
        if not engine.is_computing(within_s=_IDLE_S):
            break
    held_bytes = engine.pool.used_bytes
    yield await _measure_until_done(engine)
    if engine.pool.used_bytes != held_bytes:
        await _wait_until_loaded(engine)
        yield await _measure_until_done(engine)
    if is_moving():
        while is_moving():  # noqa: ASYNC110 - no event marks the end
            await trio.sleep(_POLL_S)
        yield await _measure_until_done(engine)


async def idle_times(
    engine: Engine, is_busy: Callable[[], bool], cpu_times: Callable[[], CpuTimes] = read_cpu_times
) -> AsyncIterator[Measurement]:
    """Yield a measurement whenever the machine is idle, until it has stayed idle throughout one.

    ``is_busy`` returns whether this node has work other than requests, such as weights that move.
    """
    threads = engine.backend.threads.size if engine.backend.gpu is None else 1

    def is_idle(since: CpuTimes) -> bool:
        return not (is_busy() or engine.is_computing(within_s=_IDLE_S) or taken_percent(since, cpu_times(), threads))

    pause_s = _IDLE_S
    while True:
        since = cpu_times()
        await trio.sleep(pause_s)
        if not is_idle(since):
            continue
        since = cpu_times()
        times = await _measure_until_done(engine)
        is_final = is_idle(since)
        yield Measurement(times, is_final)
        if is_final:
            return
        pause_s = min(_AGAIN_S_MAX, 2 * pause_s)


async def _measure_until_done(engine: Engine) -> ExpertTimes:
    """Measure the times. That is tried again if it fails, or while the node has no experts."""
    pause_s = _IDLE_S
    while True:
        try:
            if engine.pool.used_bytes:
                return await measure_experts(engine)
        except TRIAL_ERRORS as error:
            logger.info("expert speed was not measured: %s", error)
        await trio.sleep(pause_s)
        pause_s = min(_AGAIN_S_MAX, 2 * pause_s)


async def _wait_until_loaded(engine: Engine) -> None:
    held_bytes = None
    while held_bytes != engine.pool.used_bytes:
        held_bytes = engine.pool.used_bytes
        await trio.sleep(_LOADED_S)


async def measure_experts(engine: Engine) -> ExpertTimes:
    """Measure the times, in about a second. At least one expert must be resident."""
    resident = engine.pool.resident
    ((layer, _),) = _counts_by_layer(resident).most_common(1)
    index = resident.in_layer(layer).lowest().index
    hidden = torch.zeros(1, engine.model.shape.expert_input_size, dtype=engine.model.dtype)
    best = ExpertTimes(math.inf, math.inf)
    run = whole_run(engine)[:_LAYERS_MAX]
    for moment in range(MOMENTS):
        if moment:
            await trio.sleep(PAUSE_S)
        for _ in range(TRIES):
            began_s = time.perf_counter()
            await engine.compute_experts(layer, [(index, [0])], hidden, decode=False, deadline=math.inf)
            best = best._replace(call_s=min(best.call_s, time.perf_counter() - began_s))
        best = best.least(await engine.compute.run(Priority.PREFILL, _read_experts, engine))
        if run:
            layer_s = await engine.compute.run(Priority.PREFILL, _compute_run, engine, run)
            best = best._replace(layer_s=min(best.layer_s, layer_s))
    return best


async def measure_ram_rows(engine: Engine) -> float:
    """Return the prefill time per byte and row of the experts that are not on a GPU; infinite if there are none."""

    def measure(_: Job) -> float:
        placed = engine.backend.placed
        sizes = {expert: engine.model.expert_bytes[expert.layer] for expert in engine.pool.experts()}
        return _byte_times(engine, [expert for expert in sizes if expert not in placed], sizes)[1]

    with suppress(MeshmoeError, MemoryError):
        return await engine.compute.run(Priority.PREFILL, measure)
    return math.inf


def whole_run(engine: Engine) -> range:
    """Return the longest range of layers whose experts are all resident, outside a loop, which runs only whole.

    Layers that the routes do not expect on this node's GPU are left out, because their trunk would displace experts.
    """
    counts = _counts_by_layer(engine.pool.resident)
    lacks = [moe >= 0 and counts[moe] < engine.model.layers[moe].n_experts for moe in engine.backend.sizes.moe]
    if any(shares := engine.backend.routes.gpu_shares):
        lacks = [
            lack or (moe >= 0 and not shares[moe]) for lack, moe in zip(lacks, engine.backend.sizes.moe, strict=True)
        ]
    for at in engine.model.native.loop if engine.model.native else ():
        lacks[at] = True
    ends = [-1, *(at for at, lack in enumerate(lacks) if lack), len(lacks)] if engine.model.divisible else [-1, 0]
    return max((range(before + 1, end) for before, end in pairwise(ends)), key=len)


def _counts_by_layer(experts: ExpertSet) -> Counter[int]:
    return Counter({layer: bits.bit_count() for layer, bits in experts.layers().items()})


def _read_experts(_: Job, engine: Engine) -> ExpertTimes:
    """Measure the per-byte times. Runs on the compute thread."""
    weights = engine.pool.weights()
    # A sample of a large model is enough, unless it might miss the few experts that a GPU holds.
    step = 1 if engine.backend.gpu is not None else 1 + len(weights) // _SAMPLED_MAX
    resident = {expert: one.size_bytes for expert, one in islice(weights.items(), None, None, step)}
    sizes = {expert: engine.model.expert_bytes[expert.layer] for expert in resident}
    # Plans take the speed of expanded experts, and add the cost of compact ones themselves.
    least_bytes = engine.model.least_expert_bytes
    expanded = {one: size for one, size in sizes.items() if not resident[one] <= least_bytes[one.layer] < size}
    sizes = expanded or sizes
    placed = engine.backend.placed
    there, here = ([expert for expert in sizes if (expert in placed) == on_gpu] for on_gpu in (True, False))
    (byte_s, row_s), (gpu_byte_s, gpu_row_s) = (_byte_times(engine, some, sizes) for some in (here, there))
    byte_s = byte_s if expanded else byte_s / COMPACT_SLOWER
    return ExpertTimes(math.inf, byte_s, math.inf, gpu_byte_s, min(row_s, gpu_row_s))


def _byte_times(engine: Engine, some: Collection[ExpertId], sizes: Mapping[ExpertId, int]) -> tuple[float, float]:
    """Time as many experts as a token uses, in several layers.

    Returns the median seconds per byte for a single row, and per byte and row for a batch.
    """
    by_layer = defaultdict[int, list[ExpertId]](list)
    took_s = [] if some else [(math.inf, math.inf)]
    for expert in some:
        by_layer[expert.layer].append(expert)
    hidden = torch.zeros(_ROWS, engine.model.shape.expert_input_size, dtype=engine.model.dtype)
    layers = random.sample(list(by_layer.values()), min(_LAYERS_MAX, len(by_layer)))
    calls = [random.sample(experts, min(len(experts), engine.backend.sizes.top_k)) for experts in layers]

    def byte_s(called: list[ExpertId], count: int) -> float:
        layer = called[0].layer
        rows, held = engine.prepare_call(layer, [(expert.index, []) for expert in called], hidden[:count])
        began = time.perf_counter()
        engine.backend.serve(layer, held, rows, hidden[:count])
        return (time.perf_counter() - began) / sum(sizes[expert] for expert in called) / count

    with engine.backend.measuring():
        for called in calls:  # The first use of a mapped expert takes page faults, and is four times as slow.
            byte_s(called, 1)
        took_s += [(byte_s(called, 1), byte_s(called, _ROWS)) for called in calls]
    return median(one for one, _ in took_s), median(many for _, many in took_s)


def _compute_run(job: Job, engine: Engine, run: range) -> float:
    """Return the median seconds per layer for one token. Runs on the compute thread.

    It is infinite if the layers are not whole. Their trunk may have been released, and must not be loaded again.
    """
    took_s = []
    with trial_passes(job, engine, run) as compute:
        for _ in range(TOKENS):
            if not set(run) <= set(whole_run(engine)):
                return math.inf
            took_s.append(compute(1) / len(run))
    return median(took_s)


@contextmanager
def trial_passes(
    job: Job, engine: Engine, layers: range, count: int = 1, *, logit_rows: int = 0, alone: bool = True
) -> Iterator[Callable[[int], float]]:
    """Open ``count`` sequences that serve no request, for some resident layers. Runs on the compute thread.

    Only the last ``logit_rows`` of a sequence in each pass get logits. For ``alone``, see `Batch`.

    Yields:
        A function that adds so many tokens to each sequence in one pass, and returns the seconds that the layers took.
    """
    backend = engine.backend
    sizes = backend.sizes
    stats = GenerationStats()
    tokens = cycle(range(sizes.vocabulary))

    def compute(length: int) -> float:
        rows = [
            Row(sequence, next(tokens), stats, logits=length - at <= logit_rows)
            for sequence in sequences
            for at in range(length)
        ]
        # The input is random, so that each token uses other experts.
        hidden = [torch.randn(len(rows), sizes.hidden).to(sizes.dtype)] if layers.start else []
        batch.compute_layers(rows, layers.start, layers.stop, hidden)
        return batch.computed_s

    with ExitStack() as stack:
        sequences = [stack.enter_context(closing(backend.sequence())) for _ in range(count)]
        batch = stack.enter_context(closing(backend.batch(job)))
        batch.alone = alone
        with backend.measuring():
            yield compute
