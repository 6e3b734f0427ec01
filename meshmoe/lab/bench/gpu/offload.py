"""The row ``offload`` of ``meshmoe bench kernels``: the speed of a GPU that holds only some of the experts.

A model with random weights routes evenly, and no policy can gain there. So one row replays a trained model's recorded
routing through the real engine. Its tokens are meaningless, and are not compared.

The experts are mapped from files, and pinned if the RAM holds them, as in a node.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter

import msgspec
import numpy as np
import trio
from numpy.typing import NDArray

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.offload.policy import ExpertPolicy, Moves
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.speculative import OFF
from meshmoe.lab.bench.cpu.decode import decode_rate, resident_pool, timed_tokens
from meshmoe.lab.bench.kernels import as_in_a_node
from meshmoe.lab.bench.output import Progress
from meshmoe.memory.division import MEMORY_SHARE
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import Device, GpuMemory
from meshmoe.native.packed_files import PackedFiles
from meshmoe.node.measure.warm_up import warm_up
from meshmoe.planning.responses import RECORDED_EXPERTS, Exchange, Routing, load_exchanges

_SHORT_PROMPT_TOKENS = 64
_REQUESTS = 4


@dataclass(frozen=True)
class OffloadTrial:
    """What to measure.

    Attributes:
        model: The model's file or directory.
        routing: The name of the recorded routing.
        vram_bytes: The GPU memory to leave free for the engine; None for all.
        context_tokens: The size of the KV cache.
        prompt_tokens: The length of the prompt whose prefill is timed.
        response_tokens: The most tokens of a response.
        threads: The number of CPU threads.
        turns: The number of turns to take the median over.
    """

    model: Path
    routing: str
    vram_bytes: int | None
    context_tokens: int
    prompt_tokens: int
    response_tokens: int
    threads: int
    turns: int


class OffloadFigure(msgspec.Struct, frozen=True):
    """A row of the results.

    Attributes:
        what: The workload.
        rate: Its tokens/s.
        served_share: In decode, the share of the expert calls that the GPU served.
        baseline_rate: In decode, the tokens/s with a policy that swaps experts every two seconds.
        baseline_served_share: That policy's share.
    """

    what: str
    rate: float
    served_share: float | None = None
    baseline_rate: float | None = None
    baseline_served_share: float | None = None

    def __str__(self) -> str:
        if self.baseline_rate is None:
            return f"{self.what}: {self.rate:,.0f} tokens/s"
        return (
            f"{self.what}: {self.rate:,.1f} tokens/s, with {self.served_share:.0%} of the calls on the GPU; "
            f"swapping every two seconds gives {self.baseline_rate:,.1f} and {self.baseline_served_share:.0%}; "
            f"ratio {self.rate / self.baseline_rate:.2f}"
        )


class _PeriodicPolicy(ExpertPolicy):
    """The baseline. Every two seconds it swaps up to 64 experts, by counts that halve in a minute."""

    def __init__(self, layers: int, experts: int) -> None:
        super().__init__(layers, experts)
        self._calls = np.zeros((layers, experts))
        self._swapped_s = -np.inf

    @property
    def scores(self) -> NDArray[np.float64]:
        return self._calls

    def note(self, chosen: NDArray[np.int32], first: int, prompt_rows: NDArray[np.bool_] | None = None) -> None:
        places = (chosen + self._calls.shape[1] * np.arange(first, first + len(chosen))[:, None, None])[chosen >= 0]
        self._calls += np.bincount(places, minlength=self._calls.size).reshape(self._calls.shape)

    def moves(self, inside: NDArray[np.bool_], outside: NDArray[np.bool_], *_limits: object, **_named: object) -> Moves:
        if perf_counter() - self._swapped_s < 2:
            return Moves([], [])
        self._swapped_s = perf_counter()
        self._calls *= 0.5 ** (1 / 30)
        calls = self._calls.ravel()
        order = np.argsort(calls)
        worst = order[inside.ravel()[order]][:64]
        best = order[outside.ravel()[order]][::-1][: len(worst)]
        worst = worst[: len(best)]
        pays = calls[best] > 1.5 * calls[worst] + 1
        return Moves(worst[pays].tolist(), best[pays].tolist())


def _fitted(exchange: Exchange, shape: tuple[int, int, int], rng: np.random.Generator) -> Routing:
    """Return a request's routing for a model of ``(MoE layers, experts, top k)``, with the experts shuffled.

    Each turn then calls other experts, as the first response on a new topic does.
    """
    layers, experts, top_k = shape
    recorded = np.concatenate(exchange)
    recorded = recorded[:, np.arange(layers) % recorded.shape[1], :top_k]
    numbers = np.array([[*rng.permutation(experts), -1] for _ in range(layers)], np.int32)
    renumbered = numbers[np.arange(layers)[:, None], recorded]
    routing = np.full((len(recorded), layers, top_k), -1, np.int32)
    # The router lists a row's experts in ascending order, and then the unused places.
    routing[..., : recorded.shape[2]] = np.sort(renumbered.view(np.uint32), axis=2).view(np.int32)
    return routing


class _Measurement:
    """Times requests on an engine whose GPU offloads experts."""

    def __init__(self, engine: Engine, residents: GpuResidentExperts, trial: OffloadTrial) -> None:
        self._engine = engine
        self._residents = residents
        self._trial = trial
        self._rng = np.random.default_rng(1)
        self._replayed: Routing | None = None

    async def decode(self, what: str, requests: int, exchanges: Sequence[Exchange] = ()) -> OffloadFigure:
        """Time both policies in turns, with the model's own routing unless there are ``exchanges``."""
        shape = (*self._residents.addresses.shape, self._residents.native.top_k)
        found = {kind: list[tuple[float, float]]() for kind in (ExpertPolicy, _PeriodicPolicy)}
        for turn in range(self._trial.turns):
            for kind, results in found.items():
                prompt_tokens = _SHORT_PROMPT_TOKENS
                tokens = self._trial.response_tokens
                routing = None
                if exchanges:
                    exchange = exchanges[turn % len(exchanges)]
                    prompt_tokens = len(exchange.prompt)
                    tokens = min(tokens, len(exchange.response))
                    routing = _fitted(exchange, shape, self._rng)
                await self._engine.compute.run(Priority.PREFILL, self._begin, kind, routing)
                times = await self._generate(requests, prompt_tokens, tokens)
                results.append((decode_rate(times), self._residents.served.share or 0.0))
        await self._engine.compute.run(Priority.PREFILL, self._begin, ExpertPolicy, None)
        return OffloadFigure(what, *(median(column) for rows in found.values() for column in zip(*rows, strict=True)))

    async def prefill(self) -> OffloadFigure:
        """Time a long prompt. A short response follows each, after which the experts have their VRAM back."""
        tokens = self._trial.prompt_tokens
        seconds = [(await self._generate(1, tokens, 16))[0][0] for _ in range(1 + self._trial.turns)]
        return OffloadFigure(f"prefill of {tokens:,} tokens", tokens / median(seconds[1:]))

    def _begin(self, _job: Job, kind: type[ExpertPolicy], routing: Routing | None) -> None:
        residents = self._residents
        residents.policy = kind(*residents.addresses.shape)
        residents.served.clear()
        if routing is not None or self._replayed is not None:
            address = 0 if routing is None else routing.ctypes.data
            residents.gpus[0].gpu.replay(address, 0 if routing is None else len(routing))
        self._replayed = routing

    async def _generate(self, requests: int, prompt_tokens: int, tokens: int) -> list[list[float]]:
        model = self._engine.model
        vocabulary = min(model.vocabulary_size, model.tokenizer.vocab_size)
        prompts = self._rng.integers(3, vocabulary, (requests, prompt_tokens)).tolist()
        times, _ = await timed_tokens(self._engine, SamplingParams(temperature=1.0), prompts, tokens)
        return times


def _pin(_job: Job, residents: GpuResidentExperts) -> int:
    """Wait until the experts are pinned, and return their size."""
    layers = residents.gpus[0]
    residents.keep_in_ram(layers)
    layers.experts.pinned.wait()
    return layers.experts.pinned.size_bytes


async def _measure(engine: Engine, trial: OffloadTrial, tell: Progress) -> list[OffloadFigure]:
    backend = engine.backend
    assert isinstance(backend, NativeBackend)
    residents = backend.residents
    assert isinstance(residents, GpuResidentExperts)
    backend.drafts = OFF
    await warm_up(engine)
    pinned_bytes = await engine.compute.run(Priority.PREFILL, _pin, residents)
    share = len(residents.placed) / len(engine.model.experts)
    tell(f"{share:.0%} of the experts are on the GPU, and {format_size(pinned_bytes)} are pinned in RAM")
    measurement = _Measurement(engine, residents, trial)
    exchanges = list(load_exchanges(trial.routing).values())
    figures = []
    for row in (
        measurement.prefill,
        partial(measurement.decode, f"decode with the replayed routing of {trial.routing}", 1, exchanges),
        partial(measurement.decode, "decode with the model's own routing", 1),
        partial(measurement.decode, f"decode of {_REQUESTS} requests with the model's own routing", _REQUESTS),
    ):
        figures.append(await row())
        tell(str(figures[-1]))
    return figures


def _require_fit(model: LoadedModel, trial: OffloadTrial) -> None:
    assert model.native is not None
    counts = {int(layer.expert_count) for layer in model.native.layers if layer.moe >= 0}
    if counts != {RECORDED_EXPERTS[trial.routing]}:
        raise ConfigError(
            f"--routing: {trial.routing} has {RECORDED_EXPERTS[trial.routing]} experts per layer, and "
            f"{trial.model.name} has {max(counts)}: give a model with as many"
        )


def measure_offload(device: Device, trial: OffloadTrial, tell: Progress) -> list[OffloadFigure]:
    """Measure one GPU, and report each figure as soon as it is known.

    Raises:
        ConfigError: The routing is unknown, or does not fit the model.
        GpuError: The GPU cannot be used.
        CheckpointError: The model cannot be loaded.
    """
    load_exchanges(trial.routing)
    checkpoint = Checkpoint.open(trial.model)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=cache_dir(), ignore_cleanup_errors=True)))
        if trial.vram_bytes is not None and device.free_bytes() > trial.vram_bytes:
            stack.enter_context(closing(GpuMemory(device, device.free_bytes() - trial.vram_bytes)))
        ram_bytes = int(MEMORY_SHARE * memory().available_bytes)
        model = load_model(checkpoint, device=device, files=partial(PackedFiles, directory, "model", "0" * 64))
        _require_fit(model, trial)
        pool = resident_pool(model, checkpoint)
        pool.ram_bytes = ram_bytes
        limits = EngineLimits(threads=trial.threads, context_tokens=trial.context_tokens)

        async def run() -> list[OffloadFigure]:
            async with open_engine(model, pool, limits=limits) as engine:
                return await _measure(engine, trial, tell)

        with as_in_a_node():
            return trio.run(run)
