"""Runs forward passes directly on a backend, without the scheduler."""

from __future__ import annotations

import random

from meshmoe.engine.backends.batch import Batch
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.scheduler.request import block_digests
from meshmoe.native.library import ThreadPool

IDS = random.Random(9).choices(range(3, 288), k=400)


def digests_of(ids):
    return block_digests(ids, [])


class NoJob:
    stop = None

    def checkpoint(self):
        pass


class Bench:
    """An engine without threads around it."""

    def __init__(self, model, pool, kv_bytes=64 << 20, threads=1):
        self.threads = ThreadPool(threads)
        self.threads.__enter__()
        self.engine = NativeBackend(ResidentExperts(model.native, pool), None, kv_bytes, self.threads)
        self.batch: Batch = self.engine.batch(NoJob())
        self.stats = GenerationStats()
        self.calls = sum(layer.top_k for layer in model.native.layers if layer.moe >= 0)

    def rows(self, sequence, ids, **kind):
        return [Row(sequence, token, self.stats, **kind) for token in ids]

    def read(self, sequence, ids, **kind):
        return self.batch.forward(self.rows(sequence, ids, **kind))

    def __del__(self):
        self.batch.close()
        self.threads.__exit__()
