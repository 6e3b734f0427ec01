"""Decode speed when a model does not fit in memory.

Run it with ``python -m tests.benchmarks.engine.half_memory FILE.gguf LLAMA_BENCH``.

A cgroup limits each program in turn to half of the file's size plus 512 MiB, so the rest is read from disk. Decode
speed without a limit is measured too. Packed weights are created first and removed afterwards. Needs root.

Under the limit llama.cpp runs with ``--repack 0``, because repacking copies the weights and gets it killed.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path

TOKENS, WARM = 24, 8
THREADS = 1
OWN_BYTES = 512 << 20


def written_per_s(model_path, packed):
    """Load the model with memory-mapped experts, and measure its decode rate."""
    import trio

    from meshmoe.engine.backends.expert_pool import ExpertPool
    from meshmoe.engine.engine import open_engine
    from meshmoe.engine.generation import GenerationRequest, SamplingParams
    from meshmoe.engine.limits import EngineLimits
    from meshmoe.engine.loaded_model import load_model
    from meshmoe.engine.speculative import OFF
    from meshmoe.model.checkpoint import Checkpoint
    from meshmoe.native.packed_files import PackedFiles

    checkpoint = Checkpoint.open(model_path)
    model = load_model(checkpoint, files=partial(PackedFiles, packed, "half", "0" * 16))
    pool = ExpertPool(1 << 50)
    for expert in model.experts:
        pool.add(expert, model.load_expert(checkpoint, expert))

    async def main():
        limits = EngineLimits(threads=THREADS, drafts=OFF, kv_cache_bytes=64 << 20)
        sampling = SamplingParams(max_tokens=WARM + TOKENS, ignore_eos=True, temperature=1.0, seed=1)
        arrived_s = []
        async with open_engine(model, pool, limits=limits) as engine:
            request = GenerationRequest(prompt_ids=(5, 6, 7), sampling=sampling)
            async with engine.generate(request) as events:
                async for _ in events:
                    arrived_s.append(time.perf_counter())
        return TOKENS / (arrived_s[WARM + TOKENS - 1] - arrived_s[WARM - 1])

    return trio.run(main)


@contextmanager
def limited(memory_bytes):
    """A cgroup of version 1 or 2; yields what a process does to enter it."""
    old = Path("/sys/fs/cgroup/memory")
    group = (old if old.is_dir() else old.parent) / f"meshmoe-half-{os.getpid()}"
    group.mkdir()
    (group / ("memory.limit_in_bytes" if old.is_dir() else "memory.max")).write_text(str(memory_bytes))
    try:
        yield lambda: (group / "cgroup.procs").write_text(str(os.getpid()))
    finally:
        group.rmdir()


def forget(paths):
    """Evict files from the page cache, so that the next process to read them is charged for the memory."""
    for path in paths:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def main():
    model, program = Path(sys.argv[1]), sys.argv[2]
    with tempfile.TemporaryDirectory(dir=Path.home(), prefix=".meshmoe-half-") as packed:
        ours = [sys.executable, "-m", "tests.benchmarks.engine.half_memory", "--write", str(model), packed]
        theirs = [program, "-m", str(model), "-t", str(THREADS), "-p", "0", "-n", str(TOKENS), "-r", "1", "-o", "json"]

        def rates(memory, *more, **how):
            def run(command):
                forget([model, *(path for path in Path(packed).rglob("*") if path.is_file())] if how else [])
                return json.loads(subprocess.run(command, capture_output=True, check=True, **how).stdout)

            our = run(ours)
            print(f"| {memory} | {our:.2f} |", end="", flush=True)  # the other may take minutes
            their = run([*theirs, *more])[0]["avg_ts"]
            print(f" {their:.2f} | {our / their:.2f} |", flush=True)

        subprocess.run(ours, capture_output=True, check=True)  # packs
        print("| memory | meshmoe, tok/s | llama.cpp, tok/s | ratio |\n|---|---|---|---|", flush=True)
        rates("all")
        with limited(model.stat().st_size // 2 + OWN_BYTES) as enter:
            rates("half", "--repack", "0", preexec_fn=enter)


if __name__ == "__main__":
    if sys.argv[1] == "--write":
        print(written_per_s(Path(sys.argv[2]), Path(sys.argv[3])))
    else:
        main()
