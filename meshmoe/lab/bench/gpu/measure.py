"""Checks that a GPU matches the CPU bit for bit, for tiny models of all families and for real models."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import torch
from torch import Tensor

from meshmoe.core.errors import ConfigError
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import GpuShare, reserve_bytes
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, Row
from meshmoe.engine.loaded_model import LoadedModel, Rounding, load_model
from meshmoe.engine.runtime.job import Job
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.models.tiny import TINY_FAMILIES, TINY_VARIANTS, make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import Device
from meshmoe.native.library import ThreadPool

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

BITS_PASSES = (1, 2, 4, 16, 700)
"""The row counts of the forward passes that are compared bit for bit. A single token follows each."""

BITS_FAR = 4096
"""A later position in the sequence at which single tokens are also compared."""

_KV_BYTES = 16 << 20


def chosen_families(names: Sequence[str]) -> Sequence[str]:
    """Return the families that the values of ``--family`` select. Raises `ConfigError` for an unknown one."""
    chosen = () if list(names) == ["none"] else names or GPU_FAMILIES
    if unknown := sorted(set(chosen) - set(GPU_FAMILIES)):
        raise ConfigError(f"--family: GPUs do not support {unknown[0]}: give one of {', '.join(GPU_FAMILIES)}")
    return chosen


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


def kv_cache_bytes(model: LoadedModel, tokens: int) -> int:
    """Size a KV cache for ``tokens`` tokens, and for the states and snapshots of 20 sequences, which get half of it."""
    state_bytes = 0 if model.native is None else model.native.state_bytes
    return 2 * (model.cache.bytes_for(tokens) + 40 * state_bytes)


def passes(residents: ResidentExperts, model: LoadedModel, threads: int) -> Iterator[tuple[str, Tensor, Tensor]]:
    """Run forward passes of all sizes, and yield the name, logits and hidden states of each."""
    rng = random.Random(2)
    room_bytes = kv_cache_bytes(model, BITS_FAR + 2 * sum(BITS_PASSES) + 20 * BLOCK_TOKENS)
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
