"""``meshmoe bench kernels``: the speed of an engine without a server, on the CPU or on GPUs, beside llama.cpp's.

Each result is reported as soon as it is known.
"""

from __future__ import annotations

import gc
import random
import re
import sys
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from statistics import median
from time import perf_counter
from uuid import uuid4

import msgspec
import trio

from meshmoe.core.errors import CapacityError, ConfigError
from meshmoe.core.files import gguf_files
from meshmoe.core.resources import memory
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import names_of, reserve_bytes
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.engine.speculative import AUTO, OFF
from meshmoe.lab.bench.cpu.bandwidth import read_bandwidth
from meshmoe.lab.bench.cpu.decode import decode_rate, resident_pool, timed_tokens, token_bytes
from meshmoe.lab.bench.gpu.measure import differences, kv_cache_bytes, model_differences
from meshmoe.lab.bench.gpu.replay import drafts_on_gpu, replayed_drafts
from meshmoe.lab.bench.llama_bench import BestSpeed, LlamaRunner, RowName
from meshmoe.lab.bench.llama_builds import LlamaBuild
from meshmoe.lab.bench.output import Progress
from meshmoe.lab.emulation.replay_drafter import HITS
from meshmoe.lab.models.random_gguf import GgufShape, make_random_gguf
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import Device, GpuError, GpuMemory
from meshmoe.node.measure.warm_up import warm_up
from meshmoe.node.node import SWITCH_S

PARTS = ("bits", "whole", "long", "half")
"""The rows that stand for a whole set of cases on a GPU."""

WRITTEN = 64
STREAMS = ((1, 64), (1, 1000), (1, 4096), (2, 64), (4, 64), (16, 64))
"""The decode cases: the number of concurrent requests and the prompt length of each."""

PROMPTS = (512, 2048, 4096, 8000)
LONG_ROWS = (("read", 1, 16_000), ("read", 1, 32_000), ("write", 1, 32_000))
"""The cases that run separately, because their KV cache leaves less memory for experts."""

SAMPLING = {"sampled": SamplingParams(temperature=1.0), "top-p": SamplingParams(temperature=1.0, top_p=0.95)}
SAMPLED_STREAMS = ((1, 64), (16, 64))
"""The decode cases that are also measured with each kind of `SAMPLING`."""

PART_STREAMS = ((1, 64), (4, 64))
PART_PROMPTS = (2048,)
"""The decode cases and prompt lengths for a GPU that has memory for half of the experts."""

_MEMORY_SHARE = 0.7
"""The share of free host memory that a random model may use."""


@dataclass(frozen=True)
class KernelTrial:
    """The checks and measurements to run.

    Attributes:
        families: The families to compare bit for bit, using tiny models.
        models: Model files to compare and measure.
        shape: The shape of the random models, or None to use none.
        layers: The number of layers in a random model. 0 means as many as fit in host memory.
        threads: The numbers of CPU threads, each of which is measured.
        turns: The number of turns to take the median over.
        builds: Other programs, which measure the same cases.
        parts: Some of `PARTS`: the comparison with the CPU, the usual cases with all experts on the GPU, long contexts,
            and half of the experts on the GPU.
        rows: Further cases.
    """

    families: Sequence[str] = ()
    models: Sequence[Path] = ()
    shape: GgufShape | None = None
    layers: int = 0
    threads: Sequence[int] = (1,)
    turns: int = 3
    builds: Sequence[LlamaBuild] = ()
    parts: Collection[str] = ()
    rows: Sequence[RowName] = ()


def parse_row(text: str) -> RowName:
    """Parse a case such as ``prefill:4096`` or ``decode:16x64``. Raises `ConfigError`."""
    found = re.fullmatch(r"(prefill|decode|drafts|replayed|sampled|top-p):(?:([1-9][0-9]?)x)?([1-9][0-9]{0,6})", text)
    if found is None or (found[1] in ("prefill", "replayed") and found[2]):
        raise ConfigError(
            f"--row: {text!r:.40} is not a row: give one such as prefill:4096 or decode:16x64, and see "
            "`meshmoe bench kernels --help` for the others"
        )
    return {"prefill": "read", "decode": "write"}.get(found[1], found[1]), int(found[2] or 1), int(found[3])


@dataclass
class KernelReport:
    """The results of a `KernelTrial`.

    Attributes:
        differences: The mismatches by model or family. A list is empty if the outputs were bit-identical.
        figures: The measurements, in table order.
    """

    differences: dict[str, list[str]] = field(default_factory=dict)
    figures: list[KernelFigure] = field(default_factory=list)

    @property
    def equal(self) -> bool:
        """Whether all outputs were bit-identical."""
        return not any(self.differences.values())


class KernelFigure(msgspec.Struct, frozen=True):
    """A row of the table.

    Attributes:
        model: The model's file name.
        what: ``read`` for prefill, ``write`` for greedy decode, ``drafts`` for that with the default speculative
            decoding, ``replayed`` for that with the model's own drafter and recorded hits, or a key of `SAMPLING`.
        texts: The number of concurrent requests.
        tokens: The length of each prompt.
        rate: The total tokens/s of all requests, as the median over the turns.
        there: The share of the experts that was on the GPU. None on the CPU.
        first_s: The time until every request had its first token.
        theirs: The best speed of each other program, by its name.
        engine: For sampled and speculative decode, the rate of greedy decode.
        threads: The number of CPU threads.
        bandwidth_share: For one request's decode on the CPU, the bytes of weights and KV cache that it reads per
            second, as a fraction of what its threads can read from memory.
    """

    model: str
    what: str
    texts: int
    tokens: int
    rate: float
    there: float | None
    first_s: float = 0.0
    theirs: dict[str, BestSpeed] = {}
    engine: float | None = None
    threads: int = 1
    bandwidth_share: float | None = None

    def __str__(self) -> str:
        requests = "one request" if self.texts == 1 else f"{self.texts} requests"
        what = f"prefill of {self.tokens:,}" if self.what == "read" else f"decode of {requests} after {self.tokens:,}"
        parts = [f"{self.rate:,.1f} tokens/s"]
        if self.there is None:
            parts[0] += " on one thread" if self.threads == 1 else f" on {self.threads} threads"
        elif self.there != 1:
            parts.append(f"{self.there:.0%} of the experts on the GPU")
        if self.engine is not None:
            parts.append(f"{self.rate / self.engine:.1%} of greedy decode")
        if self.bandwidth_share is not None:
            parts.append(f"{self.bandwidth_share:.0%} of the memory's bandwidth")
        for project, (rate, setting) in self.theirs.items():
            parts += [f"{project} {rate:,.1f}" + (f" ({setting})" if setting else ""), f"ratio {self.rate / rate:.2f}"]
        how = {"sampled": " at temperature 1", "top-p": " at temperature 1 with top-p 0.95"}
        how |= {"drafts": " with drafts", "replayed": " with replayed drafts"}
        return f"{self.model}: {what} tokens{how.get(self.what, '')}: {', '.join(parts)}"


class _Trial:
    """Runs the measurements for one engine."""

    def __init__(
        self, engine: Engine, name: str, threads: int, turns: int, theirs: Mapping[str, Mapping[RowName, BestSpeed]]
    ) -> None:
        self._threads = threads
        self._engine = engine
        self._name = name
        self._turns = turns
        self._theirs = theirs
        self._rng = random.Random(1)
        self._ours = dict[RowName, float]()

    async def row(self, what: str, texts: int, tokens: int) -> KernelFigure:
        """Measure one case."""
        model = self._engine.model
        rates = list[float]()
        firsts_s = list[float]()
        vocabulary = range(3, min(model.vocabulary_size, model.tokenizer.vocab_size))
        # A long prompt takes a CPU minutes, so its decode repeats cached ones. That would flatter a GPU's expert cache.
        salt = uuid4().hex if what == "write" and not model.gpus else ""
        sampling = SAMPLING.get(what, SamplingParams())
        # Random weights repeat themselves, so drafts would be right far more often than for a real model.
        self._engine.backend.drafts = AUTO if what in ("read", "drafts") else OFF
        prompts = list[list[int]]()
        for turn in range(self._turns + 1):
            if not (salt and prompts):
                prompts = [self._rng.choices(vocabulary, k=tokens) for _ in range(texts)]
            if what == "replayed":
                times = await self._replay(prompts)
            else:
                times, _ = await timed_tokens(self._engine, sampling, prompts, 1 if what == "read" else WRITTEN, salt)
            if turn:  # the first pass of a new size includes one-time setup
                firsts_s.append(max(own[0] for own in times))
                rates.append(tokens / firsts_s[-1] if what == "read" else decode_rate(times))
        gpu = self._engine.backend.gpu
        like = ("read" if what == "read" else "write", texts, tokens)
        there = None if gpu is None else gpu.experts / len(model.experts)
        is_plain = what not in (*SAMPLING, "replayed")  # llama-bench neither samples nor drafts
        theirs = {project: speeds[like] for project, speeds in self._theirs.items() if is_plain and like in speeds}
        greedy = self._ours.get(like)
        rate = median(rates)
        self._ours[what, texts, tokens] = rate
        share = None
        if gpu is None and (what, texts) == ("write", 1):
            share = rate * (token_bytes(model) + model.cache.bytes_for(tokens)) / read_bandwidth(self._threads)
        case = self._name, what, texts, tokens
        return KernelFigure(*case, rate, there, median(firsts_s), theirs, greedy, self._threads, share)

    async def _replay(self, prompts: list[list[int]]) -> list[list[float]]:
        """Time one request whose drafts are right where a real model's were in prose."""
        backend = self._engine.backend
        backend.drafts = OFF
        _, expected = await timed_tokens(self._engine, SamplingParams(), prompts, WRITTEN)
        backend.drafts = AUTO
        with replayed_drafts(backend, prompts[0] + expected, HITS["prose"][0]):
            times, generated = await timed_tokens(self._engine, SamplingParams(), prompts, WRITTEN)
        if generated != expected:
            raise GpuError(f"{self._name}: the GPU generates other tokens with drafts than without")
        return times


def measure_kernels(devices: list[Device], trial: KernelTrial, tell: Progress) -> KernelReport:
    """Run a trial's comparisons of GPUs with the CPU, and its measurements.

    Args:
        devices: The GPUs. Without any, the CPU is measured.
        trial: The checks and measurements to run.
        tell: Receives each line of output.

    Raises:
        GpuError: The GPUs cannot be used.
        CheckpointError: A model cannot be loaded.
        CapacityError: There is not enough memory for a random model.
    """
    report = KernelReport()
    if devices:
        tell(f"{names_of(devices)}, {sum(device.free_bytes() for device in devices) / 2**30:.1f} GiB free")

    def compared(name: str, found: list[str]) -> None:
        report.differences[name] = found
        tell(f"{name}: {'DIFFERENT: ' + ', '.join(found) if found else 'the same bits'}")

    if "bits" in trial.parts:
        for family in trial.families:
            compared(family, differences(family, *devices))

    def measure(path: Path) -> None:
        checkpoint = Checkpoint.open(path)
        drafts = bool(devices) or any(what == "drafts" for what, _, _ in trial.rows)
        model = load_model(checkpoint, device=devices or "cpu", mtp=drafts)
        pool = resident_pool(model, checkpoint)
        if "bits" in trial.parts:
            compared(path.stem, model_differences(model, pool, max(trial.threads)))
        for threads, (part, rows) in product(trial.threads, _parts(trial).items()):
            try:
                report.figures += _measure(path, model, pool, trial, tell, rows, threads, half=part == "half")
            except GpuError as error:
                if part != "long":
                    raise
                tell(f"{path.stem}: long contexts are not measured: {error}")
        del model, pool
        gc.collect()  # the next model needs the host memory

    for path in trial.models:
        measure(path)
    if (shape := trial.shape) is not None:
        for weights in shape.kinds:
            layers = trial.layers or _layers_with_room(shape, weights)
            with tempfile.TemporaryDirectory() as directory:
                tell(f"writing {layers} of {shape.layers} layers in {weights}")
                measure(make_random_gguf(Path(directory) / f"{weights}.gguf", shape, weights, layers))
    return report


def _parts(trial: KernelTrial) -> dict[str, list[RowName]]:
    """Return the cases of each engine that a trial starts. Greedy decode precedes the cases that it is the base of."""
    greedy = [("write", texts, tokens) for what, texts, tokens in trial.rows if what != "read"]
    chosen = {"chosen": list(dict.fromkeys([*greedy, *trial.rows]))} if trial.rows else {}

    def rows(what: str, streams: Iterable[tuple[int, int]], prompts: Iterable[int] = ()) -> list[RowName]:
        return [*((what, *pair) for pair in streams), *(("read", 1, tokens) for tokens in prompts)]

    sampled = [row for what in SAMPLING for row in rows(what, SAMPLED_STREAMS)]
    parts = {"whole": [*rows("write", STREAMS, PROMPTS), *sampled], "long": list[RowName](LONG_ROWS)}
    parts["half"] = rows("write", PART_STREAMS, PART_PROMPTS)
    return chosen | {part: found for part, found in parts.items() if part in trial.parts}


def _layers_with_room(shape: GgufShape, weights: str) -> int:
    """Return how many of a model's layers fit in host memory, in addition to its embedding and head."""
    outside, whole = (shape.size_bytes(weights, layers) for layers in (0, shape.layers))
    room = (memory().available_bytes * _MEMORY_SHARE - outside) / (whole - outside)
    if room * shape.layers < 1:
        raise CapacityError("this machine has no memory for a layer of a real model: free some, or give a MODEL")
    return min(shape.layers, int(room * shape.layers))


def _measure(
    path: Path,
    model: LoadedModel,
    pool: ExpertPool,
    trial: KernelTrial,
    tell: Progress,
    rows: Sequence[RowName],
    threads: int,
    *,
    half: bool,
) -> list[KernelFigure]:
    """Measure and report the cases on one engine. With ``half``, its GPUs hold half of the experts."""
    asked = rows
    rows = [row for row in rows if row[2] + (1 if row[0] == "read" else WRITTEN) <= model.context_length]
    if len(rows) < len(asked):
        tell(f"{path.stem}: rows beyond its context of {model.context_length:,} tokens are left out")
    if not rows:
        return []
    kv_bytes = kv_cache_bytes(model, max(texts * (tokens + WRITTEN + BLOCK_TOKENS) for _, texts, tokens in rows))
    limits = EngineLimits(threads=threads, kv_cache_bytes=kv_bytes)
    theirs = dict[str, dict[RowName, BestSpeed]]()
    figures = list[KernelFigure]()

    def keep(figure: KernelFigure) -> None:
        figures.append(figure)
        tell(str(figure))

    async def run(stack: ExitStack) -> None:
        began_s = perf_counter()
        async with open_engine(model, pool, limits=limits) as engine:
            if isinstance(engine.backend, NativeBackend) and isinstance(engine.backend.residents, GpuResidentExperts):
                stack.callback(engine.backend.residents.close)  # the next measurement needs the GPU memory
            if model.gpus:
                await warm_up(engine)
                tell(f"{path.stem}: ready after {perf_counter() - began_s:.1f} s")
            measured = _Trial(engine, path.stem, threads, trial.turns, theirs)
            for row in rows:
                if row[0] == "replayed" and not drafts_on_gpu(engine.backend):
                    tell(f"{path.stem}: no drafts are replayed, because the GPU has no MTP layer or assistant")
                else:
                    keep(await measured.row(*row))

    needed_bytes = (model.native.token_trunk_bytes if model.native else 0) + kv_bytes + pool.used_bytes // 2
    rooms = [device.free_bytes() - reserve_bytes(device) for device in model.gpus]
    if half and sum(rooms) <= needed_bytes and "whole" in trial.parts:
        return []  # the ``whole`` run already had at most half of the experts on the GPU
    for build in trial.builds:  # they run first, while the GPU is free
        file = path if path.is_file() else next(iter(gguf_files(path)), path)
        offloaded = len(model.native.layers) // 2 if half and model.native else 0
        runner = LlamaRunner(build, file, threads, trial.turns, tell, on_gpu=bool(model.gpus), offloaded=offloaded)
        name = build.project if build.project not in theirs else f"{build.project} {len(theirs) + 1}"
        theirs[name] = runner.speeds(rows, WRITTEN)
    with as_in_a_node(), ExitStack() as stack:
        for device, free_bytes in zip(model.gpus, rooms, strict=True):
            if half and free_bytes > needed_bytes:  # emulate other programs using the rest
                stack.enter_context(closing(GpuMemory(device, free_bytes - needed_bytes)))
            needed_bytes -= min(needed_bytes, free_bytes)
        trio.run(run, stack)
    return figures


@contextmanager
def as_in_a_node() -> Iterator[None]:
    """Use a node's settings for thread switching and garbage collection."""
    before_s = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_S)
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        sys.setswitchinterval(before_s)
