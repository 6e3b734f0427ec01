"""``python -m tests.benchmarks.meshes.compact_or_paged DIRECTORY``: two ways to fit IQ experts in less memory.

One thread decodes a random model in the shape of Qwen3-30B-A3B: with expanded experts in memory, with compact ones, and
with expanded ones that are paged through as much memory as the compact ones take. Needs Linux and root.
"""

import argparse
import os
import sys
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import trio

from meshmoe.core.disk_speed import read_bytes_per_s
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.speculative import OFF
from meshmoe.lab.bench.servers.limits import Limits
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, make_random_gguf
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles

WARM = 48
TOKENS = 48
LIMITS = EngineLimits(threads=1, drafts=OFF, kv_cache_bytes=16 << 20)
DISKS_BYTES_PER_S = (90_000_000,)


async def tokens_per_s(engine, seed):
    sampling = SamplingParams(max_tokens=WARM + TOKENS, ignore_eos=True, temperature=1.0, seed=seed)
    async with engine.generate(GenerationRequest(prompt_ids=(5, 6, seed), sampling=sampling)) as events:
        arrived_s = [time.perf_counter() async for _ in events]
    return TOKENS / (arrived_s[WARM + TOKENS - 1] - arrived_s[WARM - 1])


async def measure(checkpoint, directory, limits):
    model = load_model(checkpoint, files=partial(PackedFiles, directory, "model", "0" * 16))
    for compact in (True, False):
        pool = ExpertPool(1 << 50)
        for expert in model.experts:
            pool.add(expert, model.load_expert(checkpoint, expert, compact=compact))
        os.sync()
        async with open_engine(model, pool, limits=LIMITS) as engine:
            form = "compact" if compact else "expanded"
            print(f"{form}, {pool.used_bytes / 1e6:.0f} MB: {await tokens_per_s(engine, 7):.1f} tokens/s", flush=True)
            if compact:
                compact_bytes = pool.used_bytes
                continue
            memory = psutil.Process().memory_info()
            limits.limit_memory(memory.rss - memory.shared + checkpoint.trunk_bytes + compact_bytes)
            for seed, rate in enumerate((None, *DISKS_BYTES_PER_S), 8):
                if rate is not None:
                    limits.limit_reads(directory, rate)
                disk = f"{read_bytes_per_s(directory) / 1e6:.0f} MB/s"
                before_bytes = psutil.Process().io_counters().read_bytes
                speed = await tokens_per_s(engine, seed)
                read_mb = (psutil.Process().io_counters().read_bytes - before_bytes) / 1e6 / (WARM + TOKENS)
                print(f"paged from a disk of {disk}: {speed:.1f} tokens/s, {read_mb:.0f} MB per token", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--type", default="IQ2_XXS")
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--skewed", action="store_true", help="let most tokens call the same experts")
    options = parser.parse_args()
    directory = options.directory
    path = directory / f"qwen3-30b-{options.layers}-{options.type}{'' if options.skewed else '-balanced'}.gguf"
    if not path.exists():
        scale = 1.0 if options.skewed else 100.0
        make_random_gguf(path, GGUF_SHAPES["qwen3-30b"], options.type, options.layers, embedding_scale=scale)
    limits = Limits(f"meshmoe-compact-{os.getpid()}", ["memory", "blkio"])
    with TemporaryDirectory(dir=directory) as packed:
        if not os.fork():  # A cgroup can be removed only when it is empty.
            limits.enter(os.getpid())
            trio.run(measure, Checkpoint.open(path), Path(packed), limits)
            os._exit(0)
        _, status = os.wait()
    limits.close()
    sys.exit(status != 0)


if __name__ == "__main__":
    main()
