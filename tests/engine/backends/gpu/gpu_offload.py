"""Runs passes on a GPU whose experts keep coming and going, and compares their bits with the CPU's."""

from __future__ import annotations

import random
from contextlib import closing
from functools import partial

import numpy as np
import pytest
import torch

from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.offload.policy import ExpertPolicy, Moves
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import _Alone, equal_shares
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import ThreadPool
from meshmoe.native.packed_files import PackedFiles


class RestlessPolicy(ExpertPolicy):
    """Swaps random experts after every step, whatever they cost."""

    def __init__(self, layers, experts, seed=0):
        super().__init__(layers, experts)
        self._rng = random.Random(seed)
        self.uploads = 0

    def moves(self, inside, outside, *_):
        evicted = np.flatnonzero(inside).tolist()
        uploaded = np.flatnonzero(outside).tolist()
        count = min(len(evicted), len(uploaded), self._rng.randint(1, 6))
        self.uploads += count
        return Moves(self._rng.sample(evicted, count), self._rng.sample(uploaded, count))


def mapped_model(path, directory, **how):
    """Load a model whose experts are mapped from files, as a node with a GPU has them."""
    checkpoint = Checkpoint.open(path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("meshmoe.native.packed_files.SIZE_BYTES_MIN", 0)
        model = load_model(checkpoint, files=partial(PackedFiles, directory, "test", "0" * 64), **how)
        pool = resident_pool(model, checkpoint)
    assert all(weights.up.mapped_range for weights in pool.weights().values())
    return model, pool


def offloading(model, pool, gpu, share=0.5):
    """Return residents with a share of the experts on the GPU, which streams the others whenever it may."""
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, int(share * pool.used_bytes), gpu))
    residents.gpus[0].gpu.measures.send_s = 1e-15
    return residents


def run_passes(residents, passes, between=lambda residents: None):
    """Yield the outputs of passes, each given as the rows of every sequence. Those of one row each are decode steps."""
    rng = random.Random(3)
    with ThreadPool(2) as threads:
        backend = NativeBackend(residents, None, 256 << 20, threads)
        sequences = [backend.sequence() for _ in range(4)]
        with closing(backend.batch(_Alone())) as batch:
            for counts in passes:
                rows = [
                    Row(sequence, rng.randrange(3, 272), GenerationStats(), max(counts) == 1, at == count - 1)
                    for sequence, count in zip(sequences, counts, strict=False)
                    for at in range(count)
                ]
                yield torch.cat([batch.forward(rows).ravel(), batch.outcome().ravel()])
                between(residents)


def pin_now(residents):
    residents._looked_s = -np.inf
    residents.refresh()
    residents.gpus[0].experts.pinned.wait()


def differing_passes(residents, model, pool, passes, between=lambda residents: None):
    ours = list(run_passes(residents, passes, between))
    theirs = run_passes(ResidentExperts(model.native, pool), passes)
    return [at for at, pair in enumerate(zip(ours, theirs, strict=True)) if not torch.equal(*pair)]
