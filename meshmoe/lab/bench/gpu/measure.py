"""``meshmoe bench gpu``: check that a GPU matches the CPU bit for bit, then measure its speed.

The check covers all families and real models. Each result is reported as soon as it is known.
"""

from __future__ import annotations

import gc
import random
import re
import sys
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from time import perf_counter
from uuid import uuid4

import msgspec
import torch
import trio
from torch import Tensor

from meshmoe.core.errors import CapacityError, ConfigError
from meshmoe.core.files import gguf_files
from meshmoe.core.resources import memory
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import GpuShare, names_of, reserve_bytes
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.engine import Engine, EngineLimits, open_engine
from meshmoe.engine.generation import GenerationRequest, GenerationStats, SamplingParams, TokenEvent
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, Row
from meshmoe.engine.loaded_model import LoadedModel, Rounding, load_model
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.speculative import AUTO, OFF
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.api import Write, open_api
from meshmoe.lab.bench.gpu.llama import LlamaBench, RowName
from meshmoe.lab.bench.gpu.replay import drafts_on_gpu, replayed_drafts
from meshmoe.lab.bench.openai_stream import ServerError
from meshmoe.lab.bench.turns import Progress
from meshmoe.lab.emulation.replay_drafter import HITS
from meshmoe.lab.models.random_gguf import GgufShape, make_random_gguf
from meshmoe.lab.models.tiny import TINY_FAMILIES, TINY_VARIANTS, make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import Device, GpuError, GpuMemory
from meshmoe.native.library import ThreadPool
from meshmoe.node.measure.warm_up import warm_up
from meshmoe.node.node import SWITCH_S

_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
_NOT_ON_GPUS = {"bailing_hybrid", "deepseek_v4", "hy_v4", "mistral_large4_text"}
_WITH_STREAMS = ("glm5_next_text", "qwen4_exp_text", "qwen4_moe_text", "inkling2_text", "inkling2_loop_text")
GPU_FAMILIES = (
    *sorted(FAMILIES.keys() & set(TINY_FAMILIES) - {*_NOT_ON_GPUS, *_WITH_STREAMS}),
    *TINY_VARIANTS,
    *_WITH_STREAMS,
)
"""The families that run on GPUs. A family's place selects the dtype and the quantization that it is compared in."""

_FAR_SEEING = {"deepseek_v32", "glm_moe_dsa", "glm5_next_text", "llama4_text", "minimax_m3_vl_text", "qwen4_exp_text"}
"""The families that compute long contexts differently from short ones."""

WRITTEN = 64
STREAMS = ((1, 64), (1, 1000), (1, 4096), (2, 64), (4, 64), (16, 64))
"""The decode cases: the number of concurrent requests and the prompt length of each."""

API_STREAMS = ((1, 64), (16, 64))
"""The decode cases that are also measured through the API."""

PROMPTS = (512, 2048, 4096, 8000)
LONG_ROWS = (("read", 1, 16_000), ("read", 1, 32_000), ("write", 1, 32_000))
"""The cases that run separately, because their KV cache leaves less memory for experts."""

SAMPLING = {"sampled": SamplingParams(temperature=1.0), "top-p": SamplingParams(temperature=1.0, top_p=0.95)}
SAMPLED_STREAMS = ((1, 64), (16, 64))
"""The decode cases that are also measured with each kind of `SAMPLING`."""

PART_STREAMS = ((1, 64), (4, 64))
PART_PROMPTS = (2048,)
"""The decode cases and prompt lengths for a GPU that has memory for half of the experts."""

BITS_PASSES = (1, 2, 4, 16, 700)
"""The row counts of the forward passes that are compared bit for bit. A single token follows each."""

BITS_FAR = 4096
"""A later position in the sequence at which single tokens are also compared."""

_KV_BYTES = 16 << 20

_MEMORY_SHARE = 0.7
"""The share of free host memory that a random model may use."""


@dataclass(frozen=True)
class GpuTrial:
    """The checks and measurements to run on a GPU.

    Attributes:
        families: The families to compare bit for bit, using tiny models.
        models: Model files to compare and measure.
        shape: The shape of the random models, or None to use none.
        layers: The number of layers in a random model. 0 means as many as fit in host memory.
        threads: The number of CPU threads.
        turns: The number of turns to take the median over.
        llama: The directory of llama.cpp's programs, to measure the same cases with them. None skips this.
        skip: The parts to skip: ``bits``, ``whole`` (all experts on the GPU), ``api``, ``long``, ``half``.
        rows: The only cases to measure, with all experts on the GPU. If empty, those of the parts are measured.
    """

    families: Sequence[str] = ()
    models: Sequence[Path] = ()
    shape: GgufShape | None = None
    layers: int = 0
    threads: int = 1
    turns: int = 3
    llama: Path | None = None
    skip: Collection[str] = ()
    rows: Sequence[RowName] = ()


def chosen_families(names: Sequence[str]) -> Sequence[str]:
    """Return the families that the values of ``--family`` select. Raises `ConfigError` for an unknown one."""
    chosen = () if list(names) == ["none"] else names or GPU_FAMILIES
    if unknown := sorted(set(chosen) - set(GPU_FAMILIES)):
        raise ConfigError(f"--family: GPUs do not support {unknown[0]}: give one of {', '.join(GPU_FAMILIES)}")
    return chosen


def parse_row(text: str) -> RowName:
    """Parse a case such as ``prefill:4096`` or ``decode:16x64``. Raises `ConfigError`."""
    found = re.fullmatch(r"(prefill|decode|drafts|replayed|sampled|top-p):(?:([1-9][0-9]?)x)?([1-9][0-9]{0,6})", text)
    if found is None or (found[1] in ("prefill", "replayed") and found[2]):
        raise ConfigError(
            f"--row: {text!r:.40} is not a row: give prefill:TOKENS, replayed:TOKENS, or decode, drafts, sampled or "
            "top-p with :TOKENS or :REQUESTSxTOKENS, as in decode:16x64"
        )
    return {"prefill": "read", "decode": "write"}.get(found[1], found[1]), int(found[2] or 1), int(found[3])


@dataclass
class GpuReport:
    """The results of a `GpuTrial`.

    Attributes:
        differences: The mismatches by model or family. A list is empty if the outputs were bit-identical.
        figures: The measurements, in table order.
    """

    differences: dict[str, list[str]] = field(default_factory=dict)
    figures: list[GpuFigure] = field(default_factory=list)

    @property
    def equal(self) -> bool:
        """Whether all outputs were bit-identical."""
        return not any(self.differences.values())


class GpuFigure(msgspec.Struct, frozen=True):
    """A row of the table.

    Attributes:
        model: The model's file name.
        what: ``read`` for prefill, ``write`` for greedy decode, ``api`` for that as an API client sees it,
            ``drafts`` for that with the default speculative decoding, ``replayed`` for that with the model's own
            drafter and recorded hits, or a key of `SAMPLING`.
        texts: The number of concurrent requests.
        tokens: The length of each prompt.
        rate: The total tokens/s of all requests, as the median over the turns.
        there: The share of the experts that was on the GPU.
        first_s: The time until every request had its first token.
        theirs: llama.cpp's rate, or None if it was not measured.
        engine: For ``api`` and sampled decode, the engine's rate of greedy decode.
    """

    model: str
    what: str
    texts: int
    tokens: int
    rate: float
    there: float
    first_s: float = 0.0
    theirs: float | None = None
    engine: float | None = None

    def __str__(self) -> str:
        requests = "one request" if self.texts == 1 else f"{self.texts} requests"
        what = f"prefill of {self.tokens:,}" if self.what == "read" else f"decode of {requests} after {self.tokens:,}"
        parts = [f"{self.rate:,.1f} tokens/s"]
        if self.there != 1:
            parts.append(f"{self.there:.0%} of the experts on the GPU")
        if self.engine is not None and self.what != "api":
            parts.append(f"{self.rate / self.engine:.1%} of greedy decode")
        elif self.engine is not None:
            parts += [f"{self.rate / self.engine:.1%} of the engine's", f"first token after {self.first_s:.3f} s"]
        if self.theirs is not None:
            parts += [f"llama.cpp {self.theirs:,.1f}", f"ratio {self.rate / self.theirs:.2f}"]
        how = {"api": " over the API", "sampled": " at temperature 1", "top-p": " at temperature 1 with top-p 0.95"}
        how |= {"drafts": " with drafts", "replayed": " with replayed drafts"}
        return f"{self.model}: {what} tokens{how.get(self.what, '')}: {', '.join(parts)}"


# -- bits ------------------------------------------------------------------------------------------------------------


class _Alone:
    """A stand-in job for a batch that does not share its thread."""

    stop = None

    def checkpoint(self) -> None:
        pass


def outputs(residents: ResidentExperts, ids: Sequence[int], chunks: int = 0) -> Iterator[Tensor]:
    """Yield the logits and hidden states after a prompt, after single tokens, and after a rollback.

    Args:
        residents: The model, on a GPU or on the CPU.
        ids: At least 40 token ids.
        chunks: The number of extra 256-token chunks to prefill.
    """
    with ThreadPool(1) as threads:
        engine = NativeBackend(residents, None, _KV_BYTES, threads)
        job: Job = _Alone()  # type: ignore[assignment]
        batch = engine.batch(job)
        text = engine.sequence()

        def read(some: Sequence[int]) -> Tensor:
            return batch.forward([Row(text, token, GenerationStats()) for token in some])

        try:
            for begin, end in ((0, 19), (19, 20), (20, 21)):
                yield read(ids[begin:end])
                yield batch.outcome()
            text.truncate(20)
            yield read(ids[30:34])
            for _ in range(2 * chunks):
                yield read([ids[at % len(ids)] for at in range(text.length, text.length + 128)])[-1]
            yield read(ids[:1])
        finally:
            batch.close()


def equal_shares(model: NativeModel, room_bytes: int, *devices: Device) -> list[GpuShare]:
    """Give every GPU the same number of layers and the same memory for experts."""
    count = len(model.layers)
    cuts = range(len(devices) + 1)
    cuts_at = [at * count // len(devices) for at in cuts]
    return [
        GpuShare(device, range(*pair), room_bytes // len(devices))
        for device, pair in zip(devices, pairwise(cuts_at), strict=True)
    ]


def differences(family: str, *devices: Device, chunks: int = 0) -> list[str]:
    """Describe where GPUs differ from the CPU for a tiny model of a family. The list is empty if they match."""
    number = GPU_FAMILIES.index(family)
    found = list[str]()
    chunks = chunks or int(family in _FAR_SEEING)
    rng = random.Random(9)
    ids = [rng.randrange(3, 288) for _ in range(400)]
    with tempfile.TemporaryDirectory() as directory:
        checkpoint = Checkpoint.open(make_tiny_checkpoint(family, Path(directory), seed=5))
        weights: Rounding = "published" if number % 2 else "4bit"
        model = load_model(checkpoint, _DTYPES[number % 3], "lean", weights=weights)
        assert model.native is not None
        pool = resident_pool(model, checkpoint)
        expected = list(outputs(ResidentExperts(model.native, pool), ids, chunks))
        for where, room_bytes in (("", 2 * pool.used_bytes), (" with half of the experts", pool.used_bytes // 2)):
            residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, room_bytes, *devices))
            while fill(residents):
                pass
            pairs = zip(outputs(residents, ids, chunks), expected, strict=True)
            found += [f"output {at}{where}" for at, (ours, theirs) in enumerate(pairs) if not torch.equal(ours, theirs)]
            if not residents.placed or (len(residents.placed) < len(model.experts)) != bool(where):
                found.append(f"{len(residents.placed)} of {len(model.experts)} experts on the GPU{where}")
    return found


def _kv_bytes(model: LoadedModel, tokens: int) -> int:
    """Size a KV cache for ``tokens`` tokens, and for the states and snapshots of 20 sequences, which get half of it."""
    assert model.native is not None
    return 2 * (model.cache.bytes_for(tokens) + 40 * model.native.state_bytes)


def passes(residents: ResidentExperts, model: LoadedModel, threads: int) -> Iterator[tuple[str, Tensor, Tensor]]:
    """Run forward passes of all sizes, and yield the name, logits and hidden states of each."""
    rng = random.Random(2)
    room_bytes = _kv_bytes(model, BITS_FAR + 2 * sum(BITS_PASSES) + 20 * BLOCK_TOKENS)
    with ThreadPool(threads) as pool:
        engine = NativeBackend(residents, None, room_bytes, pool)
        job: Job = _Alone()  # type: ignore[assignment]
        batch = engine.batch(job)
        long = engine.sequence()
        texts = [engine.sequence() for _ in range(16)]

        def read(name: str, *counts: int) -> tuple[str, Tensor, Tensor]:
            rows = [
                Row(text, rng.randrange(3, model.vocabulary_size), GenerationStats(), logits=count - at <= 16)
                for text, count in zip(texts if len(counts) > 1 else [long], counts, strict=False)
                for at in range(count)
            ]
            most = engine.rows_max
            some = (rows[at : at + most] for at in range(0, len(rows), most))
            logits, hidden = zip(*((batch.forward(one), batch.outcome()) for one in some), strict=True)
            return name, torch.cat(logits), torch.cat(hidden)

        try:
            for rows in BITS_PASSES:
                yield read(f"a prompt of {rows}", rows)
                yield read(f"a token after {long.length}", 1)
            for rows in (2, 4, 16):
                yield read(f"{rows} texts", *[1] * rows)
                yield read(f"{rows} texts", *[1] * rows)
            yield read(f"a prompt up to {BITS_FAR}", BITS_FAR - long.length)
            yield read(f"a token after {long.length}", 1)
        finally:
            batch.close()


def model_differences(model: LoadedModel, pool: ExpertPool, threads: int) -> list[str]:
    """Like `differences`, for a full-size model."""
    assert model.native is not None
    room_bytes = sum(device.free_bytes() - reserve_bytes(device) for device in model.gpus)
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, room_bytes, *model.gpus))
    try:
        while fill(residents):
            pass
        ours = list(passes(residents, model, threads))
    finally:
        residents.close()
    theirs = passes(ResidentExperts(model.native, pool), model, threads)
    return [
        name
        for (name, *found), (_, *expected) in zip(ours, theirs, strict=True)
        if not all(torch.equal(*pair) for pair in zip(found, expected, strict=True))
    ]


def fill(residents: ResidentExperts) -> bool:
    """Upload experts to the GPU. Returns whether more uploads may follow."""
    before = len(residents.placed)
    residents.refresh()
    if len(residents.placed) > before:
        return True
    # On a busy machine, the time for filling can end before the first upload.
    return isinstance(residents, GpuResidentExperts) and any(one.filling for one in residents.gpus)


# -- speed -----------------------------------------------------------------------------------------------------------


class _Trial:
    """Runs the measurements for one engine on a GPU."""

    def __init__(self, engine: Engine, name: str, turns: int, theirs: Mapping[RowName, float]) -> None:
        self._engine = engine
        self._name = name
        self._turns = turns
        self._theirs = theirs
        self._rng = random.Random(1)
        self._ours = dict[RowName, float]()
        self._generated = list[int]()

    async def row(self, what: str, texts: int, tokens: int, write: Write | None = None) -> GpuFigure:
        """Measure one case with uncached prompts, generating with ``write`` if given and otherwise the engine."""
        model = self._engine.model
        rates = list[float]()
        firsts_s = list[float]()
        vocabulary = range(3, min(model.vocabulary_size, model.tokenizer.vocab_size))
        write = self._replay if what == "replayed" else write
        write = write or partial(self._write, SAMPLING.get(what, SamplingParams()))
        # Random weights repeat themselves, so drafts would be right far more often than for a real model.
        self._engine.backend.drafts = AUTO if what in ("read", "drafts") else OFF
        for turn in range(self._turns + 1):
            prompts = [self._rng.choices(vocabulary, k=tokens) for _ in range(texts)]
            times = await write(prompts, 1 if what == "read" else WRITTEN)
            if turn:  # the first pass of a new size includes one-time setup
                firsts_s.append(max(own[0] for own in times))
                rates.append(tokens / firsts_s[-1] if what == "read" else decode_rate(times))
        gpu = self._engine.backend.gpu
        like = ("read" if what == "read" else "write", texts, tokens)
        there = 0 if gpu is None else gpu.experts / len(model.experts)
        is_plain = what not in (*SAMPLING, "replayed")  # llama-bench neither samples nor drafts
        beside = self._theirs.get(like) if is_plain else None, self._ours.get(like)
        rate = self._ours[what, texts, tokens] = median(rates)
        return GpuFigure(self._name, what, texts, tokens, rate, there, median(firsts_s), *beside)

    async def _replay(self, prompts: list[list[int]], written: int) -> list[list[float]]:
        """Implement `Write` for one request whose drafts are right where a real model's were in prose."""
        backend = self._engine.backend
        backend.drafts = OFF
        await self._write(SamplingParams(), prompts, written)
        expected = self._generated
        backend.drafts = AUTO
        with replayed_drafts(backend, prompts[0] + expected, HITS["prose"][0]):
            times = await self._write(SamplingParams(), prompts, written)
        if self._generated != expected:
            raise GpuError(f"{self._name}: the GPU generates other tokens with drafts than without")
        return times

    async def _write(self, how: SamplingParams, prompts: list[list[int]], written: int) -> list[list[float]]:
        """Implement `Write` directly on the engine."""
        times, self._generated = await timed_tokens(self._engine, how, prompts, written)
        return times


async def timed_tokens(
    engine: Engine, how: SamplingParams, prompts: list[list[int]], written: int
) -> tuple[list[list[float]], list[int]]:
    """Run concurrent requests. Returns the seconds at which each one's tokens arrived, and all tokens."""
    sampling = msgspec.structs.replace(how, max_tokens=written, ignore_eos=True)
    times = [list[float]() for _ in prompts]
    generated = list[int]()
    began_s = perf_counter()

    async def write(prompt: list[int], own: list[float]) -> None:
        # With a salt of its own, a repeated prompt is prefilled again, so that the MTP layer sees it.
        request = GenerationRequest(prompt_ids=tuple(prompt), sampling=sampling, cache_salt=uuid4().hex)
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


def try_gpus(open_gpus: Callable[[], list[Device]], trial: GpuTrial, tell: Progress) -> GpuReport:
    """Compare the GPUs' outputs with the CPU's bit for bit, then measure their speed.

    Args:
        open_gpus: Opens all GPUs of this machine.
        trial: The checks and measurements to run.
        tell: Receives each line of output.

    Raises:
        GpuError: The GPUs cannot be used.
        CheckpointError: A model cannot be loaded.
        CapacityError: There is not enough memory for a random model.
    """
    devices = open_gpus()
    report = GpuReport()
    tell(f"{names_of(devices)}, {sum(device.free_bytes() for device in devices) / 2**30:.1f} GiB free")

    def compared(name: str, found: list[str]) -> None:
        report.differences[name] = found
        tell(f"{name}: {'DIFFERENT: ' + ', '.join(found) if found else 'the same bits'}")

    if "bits" not in trial.skip:
        for family in trial.families:
            compared(family, differences(family, *devices))

    def measure(path: Path) -> None:
        checkpoint = Checkpoint.open(path)
        model = load_model(checkpoint, device=devices, mtp=True)
        pool = resident_pool(model, checkpoint)
        if "bits" not in trial.skip:
            compared(path.stem, model_differences(model, pool, trial.threads))
        for part, rows in _parts(trial).items():
            try:
                report.figures += _measure(path, model, pool, trial, tell, rows, half=part == "half")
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


def _parts(trial: GpuTrial) -> dict[str, Sequence[RowName]]:
    """Return the cases of each engine that a trial starts. Greedy decode precedes the cases that it is the base of."""
    if trial.rows:
        greedy = [("write", texts, tokens) for what, texts, tokens in trial.rows if what != "read"]
        return {"chosen": list(dict.fromkeys([*greedy, *trial.rows]))}

    def rows(what: str, streams: Iterable[tuple[int, int]], prompts: Iterable[int] = ()) -> list[RowName]:
        return [*((what, *pair) for pair in streams), *(("read", 1, tokens) for tokens in prompts)]

    sampled = [row for what in SAMPLING for row in rows(what, SAMPLED_STREAMS)]
    api = rows("api", () if "api" in trial.skip else API_STREAMS)
    parts = {"whole": [*rows("write", STREAMS, PROMPTS), *sampled, *api], "long": list[RowName](LONG_ROWS)}
    parts = {} if "whole" in trial.skip else parts
    parts["half"] = rows("write", PART_STREAMS, PART_PROMPTS)
    return {part: found for part, found in parts.items() if part not in trial.skip}


def _layers_with_room(shape: GgufShape, weights: str) -> int:
    """Return how many of a model's layers fit in host memory, in addition to its embedding and head."""
    outside, whole = (shape.size_bytes(weights, layers) for layers in (0, shape.layers))
    room = (memory().available_bytes * _MEMORY_SHARE - outside) / (whole - outside)
    if room * shape.layers < 1:
        raise CapacityError("this machine has no memory for a layer of a real model: free some, or pass --model")
    return min(shape.layers, int(room * shape.layers))


def _measure(
    path: Path,
    model: LoadedModel,
    pool: ExpertPool,
    trial: GpuTrial,
    tell: Progress,
    rows: Sequence[RowName],
    *,
    half: bool,
) -> list[GpuFigure]:
    """Measure and report the cases for a GPU that holds all experts, or ``half`` of them."""
    assert model.native is not None
    asked = rows
    rows = [row for row in rows if row[2] + (1 if row[0] == "read" else WRITTEN) <= model.context_length]
    if len(rows) < len(asked):
        tell(f"{path.stem}: rows beyond its context of {model.context_length:,} tokens are left out")
    if not rows:
        return []
    kv_bytes = _kv_bytes(model, max(texts * (tokens + WRITTEN + BLOCK_TOKENS) for _, texts, tokens in rows))
    limits = EngineLimits(threads=trial.threads, kv_cache_bytes=kv_bytes)
    theirs = dict[RowName, float]()
    figures = list[GpuFigure]()

    def keep(figure: GpuFigure) -> None:
        figures.append(figure)
        tell(str(figure))

    async def run(stack: ExitStack) -> None:
        began_s = perf_counter()
        async with open_engine(model, pool, limits=limits) as engine:
            if isinstance(engine.backend, NativeBackend) and isinstance(engine.backend.residents, GpuResidentExperts):
                stack.callback(engine.backend.residents.close)  # the next measurement needs the GPU memory
            await warm_up(engine)
            tell(f"{path.stem}: ready after {perf_counter() - began_s:.1f} s")
            measured = _Trial(engine, path.stem, trial.turns, theirs)
            for row in rows:
                if row[0] == "replayed" and not drafts_on_gpu(engine.backend):
                    tell(f"{path.stem}: no drafts are replayed, because the GPU has no MTP layer or assistant")
                elif row[0] != "api":
                    keep(await measured.row(*row))
            if over_api := [row for row in rows if row[0] == "api"]:
                async with open_api(engine) as write:
                    try:
                        for row in over_api:
                            keep(await measured.row(*row, write))
                    except ServerError as error:
                        tell(f"{path.stem}: {error}")

    needed_bytes = model.native.token_trunk_bytes + kv_bytes + pool.used_bytes // 2
    rooms = [device.free_bytes() - reserve_bytes(device) for device in model.gpus]
    if half and sum(rooms) <= needed_bytes and "whole" not in trial.skip:
        return []  # the ``whole`` run already had at most half of the experts on the GPU
    if trial.llama is not None:  # runs first, while the GPU is free
        offloaded = len(model.native.layers) // 2 if half else 0
        file = path if path.is_file() else next(iter(gguf_files(path)), path)
        llama = LlamaBench(trial.llama, file, trial.threads, offloaded, trial.turns, tell)
        streams = [(texts, tokens) for what, texts, tokens in rows if what == "write"]
        theirs = llama.rates(streams, [tokens for what, _, tokens in rows if what == "read"], WRITTEN)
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
