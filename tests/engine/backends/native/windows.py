"""Compares the logits of a KV cache that keeps only the sliding windows with those of one that keeps everything."""

import copy
import random

import torch

from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.kvcache.layout import ALL_LAYERS, Windows
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.gpu.measure import equal_shares
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.batches import Bench, NoJob, digests_of
from tests.engine.support import pool_of

IDS = random.Random(3).choices(range(3, 250), k=1400)


def logits_of(bench, *, chunk=250):
    """Prefill, decode with rejected drafts, and continue from the prefix cache in a second sequence."""
    found = []
    for end in (1100, len(IDS) - 8):
        sequence = bench.engine.sequence()
        sequence.digests = digests_of(IDS)
        cached = sequence.share(sequence.digests[: end // 32])
        assert cached >= (1024 if found else 0)
        while sequence.length < end:
            bench.read(sequence, IDS[sequence.length : end][:chunk], decode=False, logits=False)
            sequence.publish_new()
        for at in range(end, end + 3):
            found.append(bench.read(sequence, [IDS[at], 5, 6])[0])
            sequence.truncate(at + 1)
        sequence.archive()
        sequence.close()
    return torch.stack(found)


def compare(family, dtype, directory, gpus=()):
    checkpoint = Checkpoint.open(make_tiny_checkpoint(family, directory, seed=5))
    model = load_model(checkpoint, dtype)
    pool = pool_of(checkpoint, model, model.experts)
    layout = model.native.block_layout
    needed_bytes = layout.sequence_bytes(ALL_LAYERS, len(IDS))
    assert needed_bytes < len(IDS) * model.native.token_bytes
    kv_bytes = needed_bytes * len(gpus or [None]) + 6 * model.native.state_bytes
    tight = Bench(model, pool, 2 * kv_bytes if model.native.state_bytes else kv_bytes)
    if gpus:
        residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 2 * pool.used_bytes, *gpus))
        tight.engine = NativeBackend(residents, None, 2 * kv_bytes, tight.threads)
        tight.batch = tight.engine.batch(NoJob())
    else:
        tight.engine.blocks.memory._bytes.fill_(0xFF)  # NaN, if a released page were read
    model.native.block_layout = copy.copy(layout)
    model.native.block_layout.windows = Windows()
    assert torch.equal(logits_of(tight), logits_of(Bench(model, pool), chunk=100))
