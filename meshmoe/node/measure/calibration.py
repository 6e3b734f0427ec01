"""Measures how fast this node computes, and how long calls to its peers take. Placement and routing use the results.

Three things are timed on the resident weights: a single expert, the experts of one layer after another, and whole
layers. The last two read memory as serving does. They are needed because an expert that is called repeatedly comes from
the CPU's caches, twice as fast as from memory.

The shortest time of many calls, made at several moments, is the one that counts. A machine that is starting or fetching
weights is busy, and other work can only make a call slower.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import cycle, islice, pairwise
from statistics import median
from typing import NamedTuple

import torch
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import NoBlocksError, Row
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.mesh.gossip.roster import held_bitmaps
from meshmoe.mesh.placement.cost.inputs import COMPACT_SLOWER
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.network.peers import Peers
from meshmoe.sharing.remote.client import Client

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

AGAIN_S = (0.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0)
"""Pause before each full measurement. It is repeated because a machine may be busy at any one time."""

_POLL_S = 0.25
"""The interval at which a waiting measurement checks whether the node is idle."""

_LOADED_S = 1.0
"""A node has loaded its experts when none has arrived for this long."""

_DECODING_S = 0.5
"""A repeated measurement would hold up requests for a second, so it waits until none has run for this long."""

_DECODING_S_MAX = 60.0
"""The longest that it waits for that."""

TOKENS = 5
"""Number of tokens for which layers are timed at each moment."""

_ROWS = 16
"""Number of prefill rows with which each expert is timed."""

_LAYERS_MAX = 8
"""Number of layers timed at once: more than the caches hold, but only a short wait for concurrent requests."""

_PEERS_MAX = 4
CALL_S_MAX = 1.0
"""The number of peers whose calls are timed, and the timeout of each call."""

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

    def improved(self, later: ExpertTimes) -> ExpertTimes:
        """Like `least`, but ignore gains below the margin, because all nodes route again for any new figure."""
        pairs = zip(self, later, strict=True)
        return ExpertTimes(*(new_s if SETTINGS.is_faster(new_s, old_s) else old_s for old_s, new_s in pairs))


async def measurements(
    engine: Engine, peers: Peers, client: Client, is_moving: Callable[[], bool] = bool
) -> AsyncIterator[ExpertTimes]:
    """Yield improving measurements over the first few minutes, and time calls to peers after each one.

    Weights that move make a measurement several times too slow, and routes would then avoid this node. So one that was
    disturbed is repeated as soon as this node's experts have arrived, and again when the peers' have, even if requests
    are running. All later ones wait until the node is idle.
    """
    while not engine.pool.used_bytes:
        await peers.wait_changed()
    with trio.move_on_after(_FILLING_S):
        while engine.pool.used_bytes < _FILLED_BYTES and not whole_run(engine):
            await peers.wait_changed()
    best = None
    gpu = engine.backend.gpu is not None
    was_loading = True
    was_moving = True
    pauses_s = deque(AGAIN_S)
    while (due := bool(pauses_s)) or gpu:
        await trio.sleep(pauses_s.popleft() if due else AGAIN_S[-1])
        if gpu and engine.backend.gpu is None:  # the GPU has failed, so earlier measurements no longer apply
            best = None
            gpu = False
            due = True
            pauses_s = deque(AGAIN_S[1:])
        if due and best is not None:
            if was_loading:
                await _wait_until_loaded(engine)
            else:
                await _wait_until_idle(engine, is_moving, 0.0 if was_moving else _DECODING_S_MAX)
        if not due or not engine.pool.used_bytes:
            continue
        held_bytes = engine.pool.used_bytes
        try:
            times = await measure_experts(engine)
        except TRIAL_ERRORS as error:
            logger.info("expert speed was not measured: %s", error)
            continue
        # Only one repetition follows the loading, because the gaps of a slow download would otherwise use up all.
        was_loading = was_loading and best is None and engine.pool.used_bytes != held_bytes
        was_moving = was_moving and is_moving()
        best = times if best is None else best.improved(times)
        logger.debug("here a layer takes %.3g ms, an expert %.3g ms", 1e3 * best.layer_s, 1e3 * best.call_s)
        yield best
        if not is_moving():  # Calls that wait behind weights would make this node seem far from all others.
            await _time_calls(engine, peers, client)


async def _wait_until_loaded(engine: Engine) -> None:
    held_bytes = None
    while held_bytes != engine.pool.used_bytes:
        held_bytes = engine.pool.used_bytes
        await trio.sleep(_LOADED_S)


async def _wait_until_idle(engine: Engine, is_moving: Callable[[], bool], requests_s_max: float) -> None:
    while is_moving():  # noqa: ASYNC110 - no event marks the end
        await trio.sleep(_POLL_S)
    with trio.move_on_after(requests_s_max):
        while engine.is_computing(within_s=_DECODING_S):  # noqa: ASYNC110 - no event marks a pause
            await trio.sleep(_POLL_S)


async def _time_calls(engine: Engine, peers: Peers, client: Client) -> None:
    """Call one expert on each nearby peer several times, so that call times are known before the first request."""
    held: dict[NodeId, ExpertId] = {}
    for peer, view in peers.view.nodes.items():
        if peer != peers.node and (experts := ExpertSet.of_bitmaps(held_bitmaps(view))):
            held[peer] = experts.lowest()
    hidden = torch.zeros(1, engine.model.shape.expert_input_size, dtype=engine.model.dtype)
    for peer in peers.nearest_first(held)[:_PEERS_MAX] * TRIES:
        with trio.move_on_after(CALL_S_MAX), suppress(MeshmoeError):
            await client.recompute(peer, held[peer], hidden)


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
